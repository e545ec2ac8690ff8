//! `farfork cluster form`, which creates or joins a cluster without a token.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use ::node::quic::{self, Credentials};
use ::node::{DataDirectory, NodeAddress};
use clap::{ArgGroup, Args};
use membership::files::{Member, MemberFilesError};
use membership::formation::{Candidate, Outcome};
use membership::join::{Admitted, JoinError};
use membership::seal::Passphrase;
use rustix::fs::Mode;
use types::Name;

use super::error::CliError;
use super::member::NewMember;
use super::output::Output;
use super::{paths, size};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Create or join a cluster with shared secrets instead of tokens; run this on each host before its node starts
///
/// Voters share the CA's passphrase, and workers a join secret; each is a file with at least 16 random characters. If all
/// expected voters report that they have no cluster, the one with the first name creates it. Start each voter's node with
/// --join-secret-file, so that it admits the others. A data directory that belongs to a cluster is left as it is.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("role").required(true), after_help = "\
Examples:
  farfork cluster form --name voter-1 --voters voters.example:7117 --expect-voters 3 --listen 192.0.2.1:7117
  farfork cluster form --name worker-1 --voters voters.example:7117 --join-secret-file /etc/farfork/join-secret")]
pub(super) struct Arguments {
    /// Name of this node in the cluster
    #[arg(long, value_parser = Name::parse)]
    name: Name,
    /// Address of a voter, or a host name with the addresses of all; may be repeated
    #[arg(long, value_name = "HOST:PORT", required = true)]
    voters: Vec<NodeAddress>,
    /// Make this node a voter, of a cluster that starts with this many
    #[arg(long, value_name = "COUNT", group = "role", requires = "listen", value_parser = clap::value_parser!(u8).range(1..=9))]
    expect_voters: Option<u8>,
    /// Address of this voter, as later given to `farfork node`
    #[arg(long, value_name = "ADDRESS:PORT", conflicts_with = "join_secret_file")]
    listen: Option<SocketAddr>,
    /// Make this node a worker, with the secret in this file
    #[arg(long, value_name = "PATH", group = "role")]
    join_secret_file: Option<PathBuf>,
    /// File with a voter's CA passphrase [default: as for `farfork node`]
    #[arg(long, env = "FARFORK_CA_PASSPHRASE_FILE", value_name = "PATH")]
    ca_passphrase_file: Option<PathBuf>,
    /// Data directory of the node [default: as for `farfork node`]
    #[arg(long, env = "FARFORK_DATA", value_name = "PATH")]
    data: Option<PathBuf>,
    /// Fail after waiting this long for the voters [default: keep waiting]
    #[arg(long, value_name = "TIME", value_parser = size::long_duration)]
    timeout: Option<Duration>,
}

pub(super) fn run(arguments: &Arguments, output: Output) -> Result<ExitCode, CliError> {
    rustix::process::umask(Mode::from(0o077));
    let data = DataDirectory::open(&arguments.data.clone().map_or_else(paths::data, Ok)?)?;
    let member = match Member::open(&data)? {
        Some(member) => member,
        None => form(arguments, &data)?,
    };
    let (role, flags) = if member.sealed.is_some() { ("voter", " --join-secret-file PATH") } else { ("learner", "") };
    let next = format!("farfork node --listen ADDRESS:PORT --voters HOST:PORT{flags}");
    NewMember::new(&data, &member.place.name, role).answer(output, &next)
}

fn form(arguments: &Arguments, data: &DataDirectory) -> Result<Member, CliError> {
    let Arguments { name, listen, join_secret_file, ca_passphrase_file, .. } = arguments;
    let file = join_secret_file.as_ref().or(ca_passphrase_file.as_ref()).cloned().map_or_else(paths::passphrase, Ok)?;
    let secret = || Passphrase::read(&file).map_err(MemberFilesError::from);
    let identity = Credentials::open(data, None)?.identity;
    let candidate =
        Candidate::new(identity.clone(), name.clone(), arguments.expect_voters, &secret()?.without_byte_order_mark());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(CliError::Runtime)?;
    let admitted = runtime.block_on(async {
        let _server = listen.map(|address| candidate.listen(address)).transpose().map_err(quic::JoinError::from)?;
        wait_for_voters(arguments, &candidate).await
    })?;
    Ok(match admitted {
        Some(Admitted { certificate, root, sealed, seeds }) => Member::join(data, name, seeds, &certificate, &root, sealed)?,
        None => Member::begin(data, &identity, name, &listen.expect("a voter listens").to_string(), &secret()?)?,
    })
}

/// Returns this node's credentials, or `None` if it has to create the cluster.
async fn wait_for_voters(arguments: &Arguments, candidate: &Candidate) -> Result<Option<Admitted>, CliError> {
    let began = Instant::now();
    let mut reported = String::new();
    loop {
        match candidate.poll(&arguments.voters).await {
            Outcome::Join(admitted) => return Ok(Some(*admitted)),
            Outcome::Create => return Ok(None),
            Outcome::Wait(cause) if arguments.timeout.is_some_and(|timeout| began.elapsed() >= timeout) => {
                let remedy = "start all voters, check their secrets and their UDP port, and retry".to_owned();
                return Err(JoinError::Refused { message: format!("timed out waiting for the voters: {cause}"), remedy }.into());
            }
            Outcome::Wait(cause) if cause == reported => {}
            Outcome::Wait(cause) => {
                stderr_line!("waiting: {cause}");
                reported = cause;
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
