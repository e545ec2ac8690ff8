//! `farfork node`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use ::node::guest::network::{GuestNetwork, GuestNetworkError};
use ::node::nat::{Ipv4Net, NatSettings};
use ::node::{NetworkSettings, NodeAddress};
use clap::{Args, ValueEnum};
use control::Timing;
use hyper::http::uri::Authority;
use server::daemon::{self, CertificateFiles, GatewaySettings, HttpsSettings, LogFormat, Settings, StartError};

use super::cpu::CpuArguments;
use super::error::{CliError, CommandError};
use super::{nodes, paths, size};

/// Run a node: the daemon that runs machines on this host, and that other verbs ask
///
/// It logs to standard error, and logs `ready` once it serves requests. SIGTERM and SIGINT stop it: it takes no more requests,
/// lets those in flight finish for up to 10 s, and ends every machine. A second signal ends it at once. FARFORK_LOG sets what is
/// logged, for example `debug`.
///
/// With --listen other nodes that it trusts (`farfork trust`), or that are in its cluster, may read its images and fork machines
/// here. Without it the node cannot be reached from other hosts.
///
/// The verbs below list and manage the nodes of a cluster (`farfork cluster`).
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "\
Examples:
  farfork node
  farfork node --socket /tmp/ff.sock --data /tmp/ff-data --log json
  farfork node --allow-uid 1000
  farfork node --cpu soft                                          # its images run on every x86-64 host
  farfork node --guest-network 10.90.0.0/16                        # machines may have a network
  farfork node --listen 192.0.2.7:7117                             # others may fork from and to this node
  farfork node --listen 0.0.0.0:7117 --advertise node-7.example:7117"
)]
pub struct Arguments {
    #[command(subcommand)]
    pub(super) command: Option<nodes::Command>,
    /// The data directory, which no other node may use [default: $XDG_STATE_HOME/farfork; of root: /var/lib/farfork]
    #[arg(long, env = "FARFORK_DATA", value_name = "PATH")]
    data: Option<PathBuf>,
    #[command(flatten)]
    cpu: CpuArguments,
    /// Also serve this user of the host, who needs access to the socket's file as well; may be given several times
    #[arg(long, value_name = "UID")]
    allow_uid: Vec<u32>,
    /// Listen for other nodes at this address, over UDP [default: do not listen]
    #[arg(long, value_name = "ADDRESS:PORT", help_heading = "Remote forks")]
    listen: Option<SocketAddr>,
    /// The address at which other nodes reach this one [default: where it listens]
    #[arg(long, value_name = "HOST:PORT", requires = "listen", help_heading = "Remote forks")]
    advertise: Option<NodeAddress>,
    /// How long a machine may wait for memory from another node before it is ended with PAGE_SOURCE_LOST
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = size::duration, help_heading = "Remote forks")]
    page_deadline: Duration,
    /// The most memory for images that are still being fetched from other nodes, all together [default: what the host has]
    #[arg(long, value_name = "SIZE", value_parser = size::parse, help_heading = "Remote forks")]
    host_image_memory: Option<u64>,
    /// IPv4 range for machines that are forked with --network, each of which uses four addresses. Needs CAP_NET_ADMIN
    #[arg(long, env = "FARFORK_GUEST_NETWORK", value_name = "RANGE", value_parser = guest_network)]
    guest_network: Option<GuestNetwork>,
    /// Give those machines the internet, names included, and keep them from one another, this host and private networks. Needs nftables
    #[arg(long, requires = "guest_network")]
    guest_nat: bool,
    /// A private range that they may reach all the same; may be given several times
    #[arg(long, value_name = "RANGE", requires = "guest_nat")]
    guest_open: Vec<Ipv4Net>,
    /// A further range that they may not reach; may be given several times
    #[arg(long, value_name = "RANGE", requires = "guest_nat")]
    guest_close: Vec<Ipv4Net>,
    /// A name server for them; may be given several times [default: those of this host]
    #[arg(long, value_name = "ADDRESS:PORT", requires = "guest_nat")]
    guest_dns: Vec<SocketAddr>,
    /// A label that jobs can ask for, as KEY=VALUE; nodes with the same `zone` are near one another. May be given several times
    #[arg(long, value_name = "KEY=VALUE", value_parser = label, help_heading = "Cluster")]
    label: Vec<(String, String)>,
    /// The most memory that machines and images may use together. Forks beyond it are refused, and machines that grow past it are killed [default: nine tenths of the host's in a cluster, otherwise no limit]
    #[arg(long, value_name = "SIZE", value_parser = size::parse, help_heading = "Cluster")]
    machine_memory: Option<u64>,
    /// Stop placing new machines on a node that was silent for this long, and treat it as lost after three times that. Must be the same on all nodes of a cluster; larger for slow links
    #[arg(long, env = "FARFORK_SUSPECT_AFTER", value_name = "TIME", default_value = "5s", value_parser = suspect_after, help_heading = "Cluster")]
    suspect_after: Timing,
    /// File with the passphrase of the cluster's certificate authority, which lets a voter sign certificates [default: ~/.config/farfork/ca-passphrase; of root: /etc/farfork/ca-passphrase]
    #[arg(long, env = "FARFORK_CA_PASSPHRASE_FILE", value_name = "PATH", help_heading = "Cluster")]
    ca_passphrase_file: Option<PathBuf>,
    #[command(flatten)]
    https: HttpsArguments,
    #[command(flatten)]
    gateway: GatewayArguments,
    /// Fetch only what children touch: images never settle
    #[arg(long, hide = true)]
    no_stream: bool,
    /// Do not fetch ahead what children touched first elsewhere
    #[arg(long, hide = true)]
    no_replay: bool,
    /// Demands and what is read ahead on one connection
    #[arg(long, hide = true)]
    one_connection: bool,
    /// Leave the session of `farfork up`, and begin once that has written down who this is
    #[arg(long, hide = true)]
    detached: bool,
    /// The format of the log
    #[arg(long, value_enum, default_value_t = Log::Text)]
    log: Log,
    /// Run without KVM, on an engine that only pretends
    #[cfg(feature = "testing")]
    #[arg(long, hide = true, value_name = "OPTIONS", num_args = 0..=1, default_missing_value = "")]
    fake_engine: Option<::node::fake::FakeOptions>,
}

/// The flags of `farfork node` for HTTPS.
#[derive(Clone, Debug, Args)]
struct HttpsArguments {
    /// Serve users of the cluster at this address, over HTTPS (`farfork user`) [default: do not]
    #[arg(long, value_name = "ADDRESS:PORT", help_heading = "Cluster")]
    https: Option<SocketAddr>,
    /// Certificate for HTTPS: a PEM file with the whole chain. The default is the node's own, which only `farfork` can check
    #[arg(long, value_name = "PATH", requires_all = ["https", "https_key"], help_heading = "Cluster")]
    https_certificate: Option<PathBuf>,
    /// Private key of that certificate: a PEM file
    #[arg(long, value_name = "PATH", requires = "https_certificate", help_heading = "Cluster")]
    https_key: Option<PathBuf>,
}

/// The flags of `farfork node` for the gateway.
#[derive(Debug, Args)]
struct GatewayArguments {
    /// Serve E2B's SDKs at this address; their API keys are tokens of the cluster's users [default: do not]
    #[arg(long, value_name = "ADDRESS:PORT", help_heading = "E2B's SDKs")]
    e2b: Option<SocketAddr>,
    /// Certificate for that, for `*.DOMAIN`: a PEM file with the whole chain. Without one the address has to be of the loopback
    #[arg(long, value_name = "PATH", requires_all = ["e2b", "e2b_key"], help_heading = "E2B's SDKs")]
    e2b_certificate: Option<PathBuf>,
    /// Private key of that certificate: a PEM file
    #[arg(long, value_name = "PATH", requires = "e2b_certificate", help_heading = "E2B's SDKs")]
    e2b_key: Option<PathBuf>,
    /// Take plain HTTP from other hosts, too: for a load balancer that ends TLS
    #[arg(long, requires = "e2b", help_heading = "E2B's SDKs")]
    e2b_plain: bool,
    /// Domain under which clients reach the ports of sandboxes [default: from the name that a client uses, or the certificate]
    #[arg(long, value_name = "DOMAIN[:PORT]", requires = "e2b", value_parser = domain, help_heading = "E2B's SDKs")]
    e2b_domain: Option<String>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Log {
    /// Human-readable text
    Text,
    /// One JSON object per line
    Json,
}

/// Parses a label for placement, `key=value`.
fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("write it as KEY=VALUE, for example zone=a")?;
    if key.is_empty() || value.is_empty() || text.len() > 128 {
        return Err("a label has a key and a value, of at most 127 characters together".to_owned());
    }
    Ok((key.to_owned(), value.to_owned()))
}

fn domain(text: &str) -> Result<String, String> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-:".contains(&byte));
    if is_plain && text.parse::<Authority>().is_ok() {
        Ok(text.to_owned())
    } else {
        Err("write it as sandboxes.example.com or sandboxes.example.com:3000".to_owned())
    }
}

fn suspect_after(text: &str) -> Result<Timing, String> {
    let silence = size::duration(text).map_err(|error| error.to_string())?;
    Timing::suspecting_after(silence).map_err(|error| error.to_string())
}

fn guest_network(text: &str) -> Result<GuestNetwork, String> {
    text.parse().map_err(|error: GuestNetworkError| format!("{error}: {}", error.remedy()))
}

pub(crate) fn run(arguments: &Arguments, socket: Option<PathBuf>) -> Result<ExitCode, CliError> {
    daemon::run(&arguments.settings(socket)?)?;
    Ok(types::ExitCode::Ok.into())
}

impl CommandError for StartError {
    fn code(&self) -> &'static str {
        StartError::code(self)
    }

    fn remedy(&self) -> String {
        StartError::remedy(self)
    }

    fn exit_code(&self) -> types::ExitCode {
        StartError::exit_code(self)
    }
}

impl Arguments {
    fn settings(&self, socket: Option<PathBuf>) -> Result<Settings, CliError> {
        let Self { https, gateway, .. } = self;
        let files = |chain: &Option<PathBuf>, key: &Option<PathBuf>| {
            Some(CertificateFiles { chain: chain.clone()?, key: key.clone()? })
        };
        Ok(Settings {
            socket: socket.map_or_else(paths::socket, Ok)?,
            data: self.data.clone().map_or_else(paths::data, Ok)?,
            cpu: self.cpu.cpu,
            allowed_uids: self.allow_uid.clone(),
            network: self.network_settings(),
            labels: self.label.clone(),
            machine_memory_bytes: self.machine_memory,
            timing: self.suspect_after,
            // Only a member of a cluster needs this path, so the daemon reports it if there is no default.
            passphrase_file: self.ca_passphrase_file.clone().or_else(|| paths::passphrase().ok()),
            https: https
                .https
                .map(|address| HttpsSettings { address, certificate: files(&https.https_certificate, &https.https_key) }),
            gateway: gateway.e2b.map(|address| GatewaySettings {
                address,
                certificate: files(&gateway.e2b_certificate, &gateway.e2b_key),
                allows_plain_http: gateway.e2b_plain,
                domain: gateway.e2b_domain.clone(),
            }),
            log_format: match self.log {
                Log::Text => LogFormat::Text,
                Log::Json => LogFormat::Json,
            },
            is_detached: self.detached,
            #[cfg(feature = "testing")]
            fake_engine: self.fake_engine.clone(),
        })
    }

    fn network_settings(&self) -> NetworkSettings {
        NetworkSettings {
            listen: self.listen,
            advertise: self.advertise.clone(),
            guests: self.guest_network,
            nat: self.guest_nat.then(|| NatSettings {
                opened: self.guest_open.clone(),
                closed: self.guest_close.clone(),
                name_servers: self.guest_dns.clone(),
            }),
            page_deadline: self.page_deadline,
            host_image_bytes: self.host_image_memory,
            streams: !self.no_stream,
            replays: !self.no_replay,
            has_one_connection: self.one_connection,
        }
    }
}
