//! `farfork node`: its arguments, and their conversion to the daemon's settings.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use ::node::cpu::{SoftwareModel, TranslatorMode};
use ::node::guest_network::{GuestRange, GuestRangeError, GuestSettings, HostService, HttpProxy, Ipv4Net, PolicySettings};
use ::node::{IdleTimeouts, NetworkSettings, NodeAddress, StorageSettings};
use clap::{ArgGroup, Args, ValueEnum};
use control::Timing;
use hyper::http::uri::Authority;
use server::daemon::{self, CertificateFiles, GatewaySettings, HttpsSettings, LogFormat, Settings, StartError};
use types::Secret;

use super::cpu::CpuArguments;
use super::error::{CliError, CommandError};
use super::lifetime::{TimeOrNone, on_or_off, time_or_none};
use super::{nodes, paths, size};

/// Default of `--preserve-timeout`.
pub(super) const PRESERVE_TIMEOUT: &str = "5m";

/// Run a node: the daemon that runs machines on this host, and serves the other subcommands
///
/// The node logs to standard error, and logs `ready` once it serves requests. SIGTERM and SIGINT stop it: it moves its machines to
/// other nodes or saves them until its next start, and gives requests in flight up to 10 s to finish. With --on-stop kill, it
/// kills the machines. A second signal makes it exit immediately. FARFORK_LOG sets the log filter, for example `debug`.
///
/// With --listen, trusted nodes (`farfork trust`) and members of its cluster may read its images and fork machines on it.
/// Without --listen, other nodes cannot reach it.
///
/// The subcommands below list and manage the nodes of a cluster (`farfork cluster`).
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "\
Examples:
  farfork node
  farfork node --socket /tmp/ff.sock --data /tmp/ff-data --log json
  farfork node --allow-uid 1000
  farfork node --cpu soft                                          # its images run on every x86-64 host
  farfork node --guest-router                                      # machines may use the internet; needs no root
  farfork node --guest-router --guest-open-host 127.0.0.1:5432     # and this port, at host.farfork.internal
  farfork node --guest-router --guest-proxy http://proxy.example:3128
  farfork node --guest-network 10.90.0.0/16 --guest-nat            # each machine has a tap on this host
  farfork node --listen 192.0.2.7:7117                             # others may fork from and to this node
  farfork node --listen 0.0.0.0:7117 --advertise node-7.example:7117"
)]
#[command(group(ArgGroup::new("guest_policy").args(["guest_nat", "guest_router"])))]
pub struct Arguments {
    #[command(subcommand)]
    pub(super) command: Option<nodes::Command>,
    /// Print the number of this program's log format, and exit. All nodes of a cluster must have the same
    #[arg(long)]
    print_log_format: bool,
    /// Data directory, which no other node may use [default: $XDG_STATE_HOME/farfork; for root: /var/lib/farfork]
    #[arg(long, env = "FARFORK_DATA", value_name = "PATH")]
    data: Option<PathBuf>,
    #[command(flatten)]
    cpu: CpuArguments,
    /// On the software CPU, let each machine decode and translate its code itself. Children start more slowly, but cannot
    /// tell by timing which code of their template the others have run
    #[arg(long)]
    no_shared_code: bool,
    /// Whether the software CPU translates hot code to host code
    #[arg(long, env = "FARFORK_TRANSLATOR", value_name = "MODE", value_enum, default_value_t)]
    translator: TranslatorMode,
    /// Maximum number of children of a recently forked template that get their identity in advance and wait for the next fork.
    /// With 0, the hooks of a main process run only after the request
    #[arg(long, env = "FARFORK_SPARE_CHILDREN", value_name = "COUNT", default_value_t = 4, value_parser = clap::value_parser!(u64).range(..=64))]
    spare_children: u64,
    /// Time after which a small idle machine gives up its process, until a request, a packet or a timer wakes it. With `none`,
    /// every machine has a process from its fork on
    #[arg(long, env = "FARFORK_PARK_AFTER", value_name = "TIME|none", default_value = "5s", value_parser = time_or_none)]
    park_after: TimeOrNone,
    /// Whether machines survive the loss of this node, unless their fork has its own --survive. Should be the same on all nodes of a
    /// cluster
    #[arg(long, env = "FARFORK_SURVIVE", value_name = "on|off", default_value = "on", value_parser = on_or_off, action = clap::ArgAction::Set)]
    survive: bool,
    /// On the software CPU, the model of templates that are built without --cpu-model. Should be the same on all nodes of a cluster [default: x86-64-v3 if the cluster was created with it, otherwise x86-64-v2]
    #[arg(long, env = "FARFORK_DEFAULT_CPU_MODEL", value_name = "MODEL", value_enum)]
    default_cpu_model: Option<SoftwareModel>,
    /// Time after which an idle guest whose memory has grown by 32MiB drops its page cache, or `none`
    #[arg(long, env = "FARFORK_DROP_CACHES_AFTER", value_name = "TIME|none", default_value = "30s", value_parser = time_or_none)]
    drop_caches_after: TimeOrNone,
    /// Also allow this user of the host, who needs access to the socket file as well; may be repeated
    #[arg(long, value_name = "UID")]
    allow_uid: Vec<u32>,
    /// Listen for other nodes at this address, over UDP [default: do not listen]
    #[arg(long, value_name = "ADDRESS:PORT", help_heading = "Remote forks")]
    listen: Option<SocketAddr>,
    /// Address at which other nodes reach this one [default: the --listen address]
    #[arg(long, value_name = "HOST:PORT", requires = "listen", help_heading = "Remote forks")]
    advertise: Option<NodeAddress>,
    /// Time that a machine may wait for memory from another node before it is killed with PAGE_SOURCE_LOST
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = size::duration, help_heading = "Remote forks")]
    page_deadline: Duration,
    /// Total memory limit for images that are still being fetched from other nodes [default: the host's memory]
    #[arg(long, value_name = "SIZE", value_parser = size::parse, help_heading = "Remote forks")]
    host_image_memory: Option<u64>,
    /// IPv4 range for machines that are forked with --network, each of which uses four addresses. Needs CAP_NET_ADMIN
    #[arg(long, env = "FARFORK_GUEST_NETWORK", value_name = "RANGE", value_parser = guest_network)]
    guest_network: Option<GuestRange>,
    /// Give machines internet access with DNS, and isolate them from one another, this host and private networks. Needs nftables
    #[arg(long, requires = "guest_network")]
    guest_nat: bool,
    /// Give machines internet access with DNS and the same isolation, through a router in user space. Needs no root, and changes nothing on this host
    #[arg(long, conflicts_with = "guest_network")]
    guest_router: bool,
    /// Private IPv4 range that machines may reach despite that isolation; it never opens this host. May be repeated
    #[arg(long, value_name = "RANGE", requires = "guest_policy")]
    guest_open: Vec<Ipv4Net>,
    /// Address of this host, or one TCP and UDP port of it, that machines may reach. They reach 127.0.0.1 as host.farfork.internal. May be repeated
    #[arg(long, value_name = "ADDRESS[:PORT]", requires = "guest_policy")]
    guest_open_host: Vec<HostService>,
    /// Additional IPv4 range that machines may not reach; may be repeated
    #[arg(long, value_name = "RANGE", requires = "guest_policy")]
    guest_close: Vec<Ipv4Net>,
    /// DNS server for machines; may be repeated [default: those of this host]
    #[arg(long, value_name = "ADDRESS:PORT", requires = "guest_policy")]
    guest_dns: Vec<SocketAddr>,
    /// Send machines' TCP connections to the internet through this HTTP proxy, `http://[USER:PASSWORD@]HOST[:PORT]`. Needs --guest-router. Give a password in the variable, because other users can read a command line
    #[arg(long, env = "FARFORK_GUEST_PROXY", hide_env_values = true, value_name = "URL")]
    guest_proxy: Option<Secret>,
    /// Send the proxy host names instead of addresses, for proxies that filter by name. The proxy must then refuse internal addresses itself
    #[arg(long)]
    guest_proxy_by_name: bool,
    /// Let the builds of all users pull images and ADD URLs from private and loopback addresses [default: only admins of all tenants]
    #[arg(long, env = "FARFORK_BUILD_PRIVATE_ADDRESSES")]
    build_private_addresses: bool,
    /// Label that jobs can select, as KEY=VALUE; nodes with the same `zone` are near one another. May be repeated
    #[arg(long = "node-label", value_name = "KEY=VALUE", value_parser = label, help_heading = "Cluster")]
    label: Vec<(String, String)>,
    /// Total memory limit for machines and images. Near it, idle machines are paged out. Forks beyond it are refused, and machines that grow past it are killed [default: 90 % of the host's or container's memory in a cluster, otherwise no limit]
    #[arg(long, value_name = "SIZE", value_parser = size::parse, help_heading = "Cluster")]
    machine_memory: Option<u64>,
    /// Number of vCPUs that placement admits for each CPU of the host, 1 to 1000. Should be the same on all nodes of a cluster
    #[arg(long, env = "FARFORK_VCPU_OVERCOMMIT", value_name = "RATIO", default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=1000), help_heading = "Cluster")]
    vcpu_overcommit: u64,
    /// Stop placing new machines on a node that has not responded for this long, and treat it as lost after three times that. Must be the same on all nodes of a cluster; raise it for slow links
    #[arg(long, env = "FARFORK_SUSPECT_AFTER", value_name = "TIME", default_value = "5s", value_parser = suspect_after, help_heading = "Cluster")]
    suspect_after: Timing,
    /// Fate of the running machines when the node is stopped
    #[arg(long, env = "FARFORK_ON_STOP", value_enum, value_name = "ACTION", default_value_t = OnStop::Preserve, help_heading = "Cluster")]
    on_stop: OnStop,
    /// Time for --on-stop preserve, such as 90s on a spot instance. Machines with a higher number in the label `priority` go first, then the older ones; the rest are killed
    #[arg(long, env = "FARFORK_PRESERVE_TIMEOUT", value_name = "TIME", default_value = PRESERVE_TIMEOUT, value_parser = size::duration, help_heading = "Cluster")]
    preserve_timeout: Duration,
    /// Number of processors that the node offers to the cluster, and sizes its limits by [default: all that it may use]
    #[arg(long, env = "FARFORK_CORES", value_name = "N", value_parser = clap::value_parser!(u16).range(1..=4096), help_heading = "Cluster")]
    cores: Option<u16>,
    /// Maximum number of connections to the API, and of commands that run through it [default: a quarter of the limit on open files, if memory allows; at least 1024]
    #[arg(long, env = "FARFORK_MAX_CONNECTIONS", value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1 << 24), help_heading = "Cluster")]
    max_connections: Option<u32>,
    /// File with the passphrase of the cluster's certificate authority, which lets a voter sign certificates [default: ~/.config/farfork/ca-passphrase; for root: /etc/farfork/ca-passphrase]
    #[arg(long, env = "FARFORK_CA_PASSPHRASE_FILE", value_name = "PATH", help_heading = "Cluster")]
    ca_passphrase_file: Option<PathBuf>,
    /// Host name with the addresses of voters, by which the node finds them after those have changed; may be repeated
    #[arg(long, value_name = "HOST:PORT", help_heading = "Cluster")]
    voters: Vec<NodeAddress>,
    /// On a voter, admit the nodes of `farfork cluster form`: workers that know the secret in this file, and voters that know the CA's passphrase
    #[arg(long, value_name = "PATH", help_heading = "Cluster")]
    join_secret_file: Option<PathBuf>,
    /// Serve /livez, /readyz and /metrics at this address, over plain HTTP and to anyone [default: off]
    #[arg(long, value_name = "ADDRESS:PORT")]
    monitor: Option<SocketAddr>,
    #[command(flatten)]
    storage: StorageArguments,
    #[command(flatten)]
    https: HttpsArguments,
    #[command(flatten)]
    gateway: GatewayArguments,
    /// Fetch only the pages that children touch, so that images never settle
    #[arg(long, hide = true)]
    no_stream: bool,
    /// Do not prefetch the pages that children touched first on other nodes
    #[arg(long, hide = true)]
    no_replay: bool,
    /// Use one connection for both demand fetches and prefetching
    #[arg(long, hide = true)]
    one_connection: bool,
    /// Leave the session of `farfork up`, and start once it has recorded this process
    #[arg(long, hide = true)]
    detached: bool,
    /// Reach other nodes through this network namespace, which `farfork up` has created
    #[arg(long, hide = true, value_name = "PATH")]
    peer_namespace: Option<PathBuf>,
    /// Log format
    #[arg(long, value_enum, default_value_t = Log::Text)]
    log: Log,
    /// Run without KVM, on a fake engine
    #[cfg(feature = "testing")]
    #[arg(long, hide = true, value_name = "OPTIONS", num_args = 0..=1, default_missing_value = "")]
    fake_engine: Option<::node::fake::FakeOptions>,
}

/// Flags of `farfork node` for the store.
#[derive(Clone, Debug, Args)]
struct StorageArguments {
    /// Maximum disk space for templates, snapshots and paused machines, after sharing and compression [default: no limit]
    #[arg(long, env = "FARFORK_STORE_LIMIT", value_name = "SIZE", value_parser = size::parse, help_heading = "Storage")]
    store_limit: Option<u64>,
    /// S3 bucket that keeps the cluster's templates, volumes, checkpoints and paused machines, so that the node's disk is only a cache. The endpoint and credentials come from the AWS_* variables
    #[arg(long, env = "FARFORK_STORE_BUCKET", value_name = "s3://BUCKET/PREFIX", help_heading = "Storage")]
    store_bucket: Option<bucket::BucketUrl>,
    /// Maximum host disk space for the data that one machine writes to its disk. Further writes fail in the guest [default: no limit]
    #[arg(long, env = "FARFORK_MACHINE_DISK", value_name = "SIZE", value_parser = size::parse, help_heading = "Storage")]
    machine_disk: Option<u64>,
    /// Free the memory of a stored image after it has been unused for this long. Its next fork reads it from the store again [default: 60s, or 10m for an image that has had several children]
    #[arg(long, env = "FARFORK_IMAGE_IDLE_TIMEOUT", value_name = "TIME", value_parser = size::long_duration, help_heading = "Storage")]
    image_idle_timeout: Option<Duration>,
    /// Verify and repair the whole store in the background, at 16 MiB/s, this long after the last scrub
    #[arg(long, env = "FARFORK_SCRUB_INTERVAL", value_name = "TIME", default_value = "7d", value_parser = size::long_duration, help_heading = "Storage")]
    scrub_interval: Duration,
    /// Number of nodes that store each template and snapshot. The largest value among the cluster's nodes applies
    #[arg(long, env = "FARFORK_TEMPLATE_COPIES", value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=16), help_heading = "Storage")]
    template_copies: u8,
    /// Pull only templates that this public key has signed (`farfork template key`); may be repeated. Should be the same on all nodes of a cluster [default: no signature is needed]
    #[arg(long, env = "FARFORK_TEMPLATE_KEYS", value_name = "KEY", value_delimiter = ',', help_heading = "Storage")]
    template_key: Vec<identity::template_key::PublicKey>,
}

/// Flags of `farfork node` for HTTPS.
#[derive(Clone, Debug, Args)]
struct HttpsArguments {
    /// Serve users of the cluster at this address, over HTTPS (`farfork user`) [default: off]
    #[arg(long, value_name = "ADDRESS:PORT", help_heading = "Cluster")]
    https: Option<SocketAddr>,
    /// Certificate for HTTPS: a PEM file with the whole chain. The default is the node's own, which only `farfork` can verify
    #[arg(long, value_name = "PATH", requires_all = ["https", "https_key"], help_heading = "Cluster")]
    https_certificate: Option<PathBuf>,
    /// Private key of the certificate: a PEM file
    #[arg(long, value_name = "PATH", requires = "https_certificate", help_heading = "Cluster")]
    https_key: Option<PathBuf>,
}

/// Flags of `farfork node` for the gateway.
#[derive(Debug, Args)]
struct GatewayArguments {
    /// Serve E2B's SDKs at this address; their API keys are tokens of the cluster's users [default: off]
    #[arg(long, value_name = "ADDRESS:PORT", help_heading = "E2B's SDKs")]
    e2b: Option<SocketAddr>,
    /// Certificate for `*.DOMAIN`: a PEM file with the whole chain. Without it, --e2b must be a loopback address
    #[arg(long, value_name = "PATH", requires_all = ["e2b", "e2b_key"], help_heading = "E2B's SDKs")]
    e2b_certificate: Option<PathBuf>,
    /// Private key of the certificate: a PEM file
    #[arg(long, value_name = "PATH", requires = "e2b_certificate", help_heading = "E2B's SDKs")]
    e2b_key: Option<PathBuf>,
    /// Also accept plain HTTP from other hosts, for a load balancer that terminates TLS
    #[arg(long, requires = "e2b", help_heading = "E2B's SDKs")]
    e2b_plain: bool,
    /// Domain under which clients reach the ports of sandboxes [default: from the name that a client uses, or the certificate]
    #[arg(long, value_name = "DOMAIN[:PORT]", requires = "e2b", value_parser = domain, help_heading = "E2B's SDKs")]
    e2b_domain: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum OnStop {
    /// Kill them
    Kill,
    /// Move them to other nodes, or else pause them until the node starts again; takes at most 5 minutes
    Preserve,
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
        return Err("a label needs a key and a value, with at most 127 bytes in total".to_owned());
    }
    Ok((key.to_owned(), value.to_owned()))
}

fn domain(text: &str) -> Result<String, String> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-:".contains(&byte));
    if is_plain && text.parse::<Authority>().is_ok() {
        Ok(text.to_owned())
    } else {
        Err("expected a domain with an optional port, such as sandboxes.example.com or sandboxes.example.com:3000".to_owned())
    }
}

fn suspect_after(text: &str) -> Result<Timing, String> {
    let silence = size::duration(text).map_err(|error| error.to_string())?;
    Timing::suspecting_after(silence).map_err(|error| error.to_string())
}

fn guest_network(text: &str) -> Result<GuestRange, String> {
    text.parse().map_err(|error: GuestRangeError| format!("{error}: {}", error.remedy()))
}

pub(crate) fn run(arguments: &Arguments, socket: Option<PathBuf>) -> Result<ExitCode, CliError> {
    if arguments.print_log_format {
        super::output::print(format!("{}\n", control::state::format::NEWEST).as_bytes())?;
        return Ok(types::ExitCode::Ok.into());
    }

    let settings = arguments.settings(socket)?;

    // The daemon has not set up its log yet.
    if let Some(warning) = arguments.loopback_warning() {
        match arguments.log {
            Log::Text => stderr_line!("warning: {warning}"),
            Log::Json => stderr_line!("{}", serde_json::json!({ "level": "WARN", "fields": { "message": warning } })),
        }
    }

    daemon::run(&settings)?;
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
        let Self { storage, https, gateway, .. } = self;
        let files = |chain: &Option<PathBuf>, key: &Option<PathBuf>| {
            Some(CertificateFiles { chain: chain.clone()?, key: key.clone()? })
        };
        Ok(Settings {
            socket: socket.map_or_else(paths::socket, Ok)?,
            data: self.data.clone().map_or_else(paths::data, Ok)?,
            cpu: self.cpu.cpu,
            preparation: ::node::kvm::Preparation {
                shares_code: !self.no_shared_code,
                translator: self.translator.into(),
                spare_children: self.spare_children,
                park_after: self.park_after.0,
            },
            survives_by_default: self.survive,
            allowed_uids: self.allow_uid.clone(),
            default_cpu_model: self.default_cpu_model,
            network: self.network_settings()?,
            storage: StorageSettings {
                store_limit_bytes: storage.store_limit,
                machine_disk_bytes: storage.machine_disk,
                image_idle_timeouts: storage.image_idle_timeout.map_or(IdleTimeouts::DEFAULT, IdleTimeouts::all),
                scrub_interval: Some(storage.scrub_interval),
            },
            store_bucket: storage.store_bucket.clone(),
            template_copies: storage.template_copies,
            template_keys: storage.template_key.clone(),
            guests: paths::guests().unwrap_or_else(|_| paths::PACKAGED_GUESTS.into()),
            build_private_addresses: self.build_private_addresses,
            labels: self.label.clone(),
            machine_memory_bytes: self.machine_memory,
            vcpu_millis: 1000 / self.vcpu_overcommit,
            drop_caches_after: self.drop_caches_after.0,
            preserve_timeout: (self.on_stop == OnStop::Preserve).then_some(self.preserve_timeout),
            cores: self.cores,
            connections_max: self.max_connections,
            timing: self.suspect_after,
            voters: self.voters.clone(),
            join_secret_file: self.join_secret_file.clone(),
            monitor: self.monitor,
            // A missing default path is not an error here. Only cluster members need the file, and the daemon reports the error
            // then.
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
            peer_namespace: self.peer_namespace.clone(),
            #[cfg(feature = "testing")]
            fake_engine: self.fake_engine.clone(),
        })
    }

    fn network_settings(&self) -> Result<NetworkSettings, CliError> {
        Ok(NetworkSettings {
            listen: self.listen,
            advertise: self.advertise.clone(),
            guests: self.guest_settings()?,
            page_deadline: self.page_deadline,
            host_image_bytes: self.host_image_memory,
            streams: !self.no_stream,
            replays: !self.no_replay,
            has_one_connection: self.one_connection,
        })
    }

    fn guest_settings(&self) -> Result<Option<GuestSettings>, CliError> {
        let proxy = self.proxy()?;
        let policy = PolicySettings {
            opened: self.guest_open.clone(),
            closed: self.guest_close.clone(),
            opened_on_host: self.guest_open_host.clone(),
            name_servers: self.guest_dns.clone(),
        };

        Ok(match self.guest_network {
            Some(range) if self.guest_nat => Some(GuestSettings::Nat(range, policy)),
            Some(range) => Some(GuestSettings::Taps(range)),
            None if self.guest_router => Some(GuestSettings::Router(policy, proxy)),
            None => None,
        })
    }

    /// Parses `--guest-proxy`. clap would quote the URL in its errors, and waives a required flag that conflicts with a given one.
    fn proxy(&self) -> Result<Option<HttpProxy>, CliError> {
        let usage = |message: &str, remedy: &str| CliError::Usage { message: message.to_owned(), remedy: remedy.to_owned() };

        let Some(url) = self.guest_proxy.as_ref().filter(|url| !url.expose().is_empty()) else {
            if self.guest_proxy_by_name {
                return Err(usage("--guest-proxy-by-name needs a proxy", "add --guest-proxy URL, or set FARFORK_GUEST_PROXY"));
            }
            return Ok(None);
        };
        if !self.guest_router {
            let remedy = "use --guest-router, or omit --guest-proxy and unset FARFORK_GUEST_PROXY";
            return Err(usage("a proxy for guests needs --guest-router", remedy));
        }

        match HttpProxy::parse(url.expose(), self.guest_proxy_by_name) {
            Ok(proxy) => Ok(Some(proxy)),
            Err(why) => Err(usage(&format!("invalid --guest-proxy: {why}"), "write it as http://[USER:PASSWORD@]HOST[:PORT]")),
        }
    }

    fn loopback_warning(&self) -> Option<String> {
        let range = self.guest_open.iter().find(|range| range.network().is_loopback())?;
        Some(format!("--guest-open {range} does not open this host's loopback; use --guest-open-host 127.0.0.1[:PORT]"))
    }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    fn parse(line: &str) -> Result<Arguments, clap::Error> {
        let command = Arguments::augment_args(clap::Command::new("node").no_binary_name(true));
        Arguments::from_arg_matches(&command.try_get_matches_from(line.split_whitespace())?)
    }

    fn guests(line: &str) -> Result<Option<GuestSettings>, String> {
        let arguments = parse(line).map_err(|error| error.to_string())?;
        arguments.guest_settings().map_err(|error| error.to_string())
    }

    #[test]
    fn guest_flags_select_taps_nat_or_the_router() {
        assert!(matches!(guests(""), Ok(None)));
        assert!(matches!(guests("--guest-network 10.90.0.0/16"), Ok(Some(GuestSettings::Taps(_)))));

        let nat = guests("--guest-network 10.90.0.0/16 --guest-nat --guest-open-host 127.0.0.1:80");
        assert!(matches!(nat, Ok(Some(GuestSettings::Nat(_, policy))) if policy.opened_on_host.len() == 1));

        let router = guests("--guest-router --guest-open 10.0.0.0/8 --guest-proxy http://192.0.2.1:3128");
        assert!(matches!(router, Ok(Some(GuestSettings::Router(policy, Some(_)))) if policy.opened.len() == 1));
    }

    #[test]
    fn guest_flags_that_would_have_no_effect_are_refused() {
        for line in [
            "--guest-router --guest-network 10.90.0.0/16",
            "--guest-router --guest-nat",
            "--guest-open 10.0.0.0/8",
            "--guest-network 10.90.0.0/16 --guest-open-host 127.0.0.1",
            "--guest-network 10.90.0.0/16 --guest-nat --guest-proxy http://192.0.2.1:3128",
            "--guest-router --guest-proxy-by-name",
        ] {
            assert!(guests(line).is_err(), "{line}");
        }
    }

    #[test]
    fn proxy_password_is_never_shown() {
        let line = "--guest-router --guest-proxy ftp://user:hunter2@192.0.2.1";
        let error = guests(line).err().unwrap();
        assert!(error.contains("--guest-proxy") && !error.contains("hunter2"), "{error}");
        assert!(!format!("{:?}", parse(line).unwrap()).contains("hunter2"));
    }

    #[test]
    fn opening_the_loopback_as_a_range_gets_a_warning() {
        let warning = |range: &str| parse(&format!("--guest-router --guest-open {range}")).unwrap().loopback_warning();
        assert!(warning("127.0.0.1/32").unwrap().contains("--guest-open-host"));
        assert_eq!(warning("10.0.0.0/8"), None);
    }
}
