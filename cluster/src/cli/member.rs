//! `farfork cluster init` and `join`, which make the node of a data directory a member of a cluster.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use rustix::fs::Mode;
use serde::Serialize;
use types::{Name, Secret};

use super::error::CliError;
use super::output::{Output, shell_quote};
use super::{paths, text};
use ::node::quic::Credentials;
use ::node::{DataDirectory, NodeAddress, NodeError};
use membership::files::{Member, MemberFilesError};
use membership::join;
use membership::seal::Passphrase;
use membership::token::{JoinToken, TokenError};

/// Create a cluster with this data directory's node as its first voter; the node must not be running
///
/// This creates the cluster's certificate authority (CA). The CA key is stored encrypted, with the passphrase in a separate
/// file. Copy that file to the other voters so that they can also sign node certificates.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork cluster init --name node-1 --advertise 192.0.2.1:7117
  farfork cluster init --name a --advertise 10.0.0.1:7117 --data /srv/farfork --ca-passphrase-file /root/ca-passphrase")]
pub(super) struct Init {
    /// Name of this node in the cluster
    #[arg(long, value_parser = Name::parse)]
    name: Name,
    /// Address at which other nodes reach this node, as later given to `farfork node` with --listen or --advertise
    #[arg(long, value_name = "HOST:PORT")]
    advertise: NodeAddress,
    #[command(flatten)]
    places: PathArguments,
}

/// Join a cluster with the node of this data directory, which must not be running
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork cluster join ffjoin1-0121...
  ssh node-1 farfork cluster token node-2 | farfork cluster join -   # other users of this host cannot see it
  farfork cluster join --data /srv/farfork \"$TOKEN\"")]
pub(super) struct Join {
    /// The token that `farfork cluster token` or `farfork cluster pool add` printed; `-` reads it from standard input
    token: Secret,
    #[command(flatten)]
    places: PathArguments,
}

#[derive(Debug, Args)]
struct PathArguments {
    /// Data directory of the node [default: as for `farfork node`]
    #[arg(long, env = "FARFORK_DATA", value_name = "PATH")]
    data: Option<PathBuf>,
    /// File with the CA passphrase; created if missing [default: ~/.config/farfork/ca-passphrase; for root:
    /// /etc/farfork/ca-passphrase]
    #[arg(long, env = "FARFORK_CA_PASSPHRASE_FILE", value_name = "PATH")]
    ca_passphrase_file: Option<PathBuf>,
}

/// Output of `cluster init` and `cluster join`.
#[derive(Serialize)]
pub(super) struct NewMember {
    node: uuid::Uuid,
    name: String,
    role: &'static str,
    data: PathBuf,
}

impl PathArguments {
    /// Returns the `--data` and `--ca-passphrase-file` flags that the user gave, which must also be passed to `farfork node`.
    fn repeated_flags(&self) -> String {
        let places = [("--data", &self.data), ("--ca-passphrase-file", &self.ca_passphrase_file)];
        places.iter().filter_map(|(flag, path)| Some(format!(" {flag} {}", shell_quote(path.as_ref()?)))).collect()
    }

    fn directory(&self) -> Result<PathBuf, CliError> {
        Ok(self.data.clone().map_or_else(paths::data, Ok)?)
    }
}

pub(super) fn init(arguments: &Init, output: Output) -> Result<ExitCode, CliError> {
    let (directory, address) = (arguments.places.directory()?, first_address(&arguments.advertise)?);
    let file = arguments.places.ca_passphrase_file.clone().map_or_else(paths::passphrase, Ok)?;
    let (became, is_new) = begin(&directory, &arguments.name, address, &file)?;
    if is_new {
        stderr_line!("the CA passphrase is in {}: copy it to the other voters, and keep a backup", file.display());
    }
    became.answer(output, &format!("farfork node --listen {address}{}", arguments.places.repeated_flags()))
}

pub(super) fn join(arguments: &Join, output: Output) -> Result<ExitCode, CliError> {
    let token = match arguments.token.expose() {
        "-" => parse_token(&text::token(Path::new("-"))?)?,
        token => parse_token(token)?,
    };
    enter(&arguments.places.directory()?, &token)?
        .answer(output, &format!("farfork node --listen ADDRESS:PORT{}", arguments.places.repeated_flags()))
}

/// Creates a cluster in the data directory of a stopped node. Also returns whether a new passphrase was generated.
pub(super) fn begin(directory: &Path, name: &Name, address: SocketAddr, file: &Path) -> Result<(NewMember, bool), CliError> {
    let data = open(directory)?;
    let (passphrase, is_new) = Passphrase::read_or_generate(file).map_err(MemberFilesError::from)?;
    let credentials = Credentials::open(&data, None)?;
    Member::begin(&data, &credentials.identity, name, &address.to_string(), &passphrase)?;
    Ok((NewMember::new(&data, name, "voter"), is_new))
}

/// Parses a join token.
pub(super) fn parse_token(text: &str) -> Result<JoinToken, CliError> {
    text.parse().map_err(|error: TokenError| CliError::Usage { message: error.to_string(), remedy: error.remedy().to_owned() })
}

/// Joins a cluster with the data directory of a stopped node. Must be called on a thread without a Tokio runtime.
pub(super) fn enter(directory: &Path, token: &JoinToken) -> Result<NewMember, CliError> {
    let data = open(directory)?;
    let credentials = Credentials::open(&data, None)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(CliError::Runtime)?;
    let admitted = runtime.block_on(join::ask(&credentials.identity, token))?;
    let join::Admitted { certificate, root, sealed, seeds } = admitted;
    let role = if sealed.is_some() { "voter" } else { "learner" };
    let mut all: Vec<String> = seeds;
    all.extend(token.addresses.iter().map(SocketAddr::to_string));
    all.dedup();
    let name = token.name_for(types::NodeId::from_uuid(data.node()));
    Member::join(&data, &name, all, &certificate, &root, sealed)?;
    Ok(NewMember::new(&data, &name, role))
}

/// Opens the data directory of a stopped node. Fails if the node is already in a cluster.
fn open(directory: &Path) -> Result<DataDirectory, CliError> {
    rustix::process::umask(Mode::from(0o077));
    let data = DataDirectory::open(directory)?;
    match Member::open(&data)? {
        Some(_) => Err(MemberFilesError::Taken { directory: directory.to_owned() }.into()),
        None => Ok(data),
    }
}

impl NewMember {
    pub(super) fn new(data: &DataDirectory, name: &Name, role: &'static str) -> Self {
        Self { node: data.node(), name: name.to_string(), role, data: data.path().to_owned() }
    }

    pub(super) fn answer(&self, output: Output, next: &str) -> Result<ExitCode, CliError> {
        let raw = serde_json::to_vec(self).expect("the value serializes to JSON");
        output.answer(&raw, || format!("{} is a {}; now start it: {next}\n", self.name, self.role))?;
        Ok(types::ExitCode::Ok.into())
    }
}

fn first_address(address: &NodeAddress) -> Result<SocketAddr, CliError> {
    Ok(*address.resolve().map_err(NodeError::from)?.first().expect("a resolved name has an address"))
}
