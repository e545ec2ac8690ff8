//! Settings of a node.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use ::node::cpu::SoftwareModel;
use ::node::{CpuChoice, NetworkSettings, StorageSettings};
use control::Timing;

/// Settings of a node.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Path of the API's Unix socket.
    pub socket: PathBuf,
    /// Data directory, which no other node may use.
    pub data: PathBuf,
    /// CPU backend that runs guests.
    pub cpu: CpuChoice,
    /// Model of the templates that are built on the software CPU without a choice, instead of the cluster's.
    pub default_cpu_model: Option<SoftwareModel>,
    /// Work that is done in advance of forks.
    pub preparation: ::node::kvm::Preparation,
    /// Whether machines are saved to a standby unless their forks decline that.
    pub survives_by_default: bool,
    /// Users of the host who may use the socket, besides root and the node's own user.
    pub allowed_uids: Vec<u32>,
    /// Connections to other nodes, and the network of guests.
    pub network: NetworkSettings,
    /// Limits on the store and on the disks of machines, and the idle timeout of images.
    pub storage: StorageSettings,
    /// Bucket that is the durable tier of the store, if any.
    pub store_bucket: Option<bucket::BucketUrl>,
    /// Number of cluster nodes that store each template and snapshot.
    pub template_copies: u8,
    /// Keys whose signatures are accepted on pulled templates. If there are none, no signature is needed.
    pub template_keys: Vec<artifact::PublicKey>,
    /// Directory with the guest kernel and the agent, for builds.
    pub guests: PathBuf,
    /// Whether builds of all users may download from private and loopback addresses.
    pub build_private_addresses: bool,
    /// Labels for placement in a cluster, as keys and values.
    pub labels: Vec<(String, String)>,
    /// Memory limit for all machines and images, in bytes. Default: 90 % of the host's memory in a cluster, otherwise none.
    pub machine_memory_bytes: Option<u64>,
    /// CPU time that placement counts for each vCPU, in thousandths of a CPU.
    pub vcpu_millis: u64,
    /// Time after which an idle guest whose memory has grown is asked to drop its page cache; `None` is never.
    pub drop_caches_after: Option<Duration>,
    /// The time in which the node moves or pauses its machines before it stops. `None` if it kills them.
    pub preserve_timeout: Option<Duration>,
    /// Number of processors that the node offers and sizes its limits by, instead of the host's.
    pub cores: Option<u16>,
    /// Maximum number of connections to each listener, instead of the one that follows from the host.
    pub connections_max: Option<u32>,
    /// Timers of the cluster's failure detection.
    pub timing: Timing,
    /// Path of the file with the passphrase of the cluster's CA key. On a cluster member this must be set, although the file
    /// need not exist.
    pub passphrase_file: Option<PathBuf>,
    /// Host names of the cluster's voters.
    pub voters: Vec<::node::NodeAddress>,
    /// Path of the file with the secret that admits workers.
    pub join_secret_file: Option<PathBuf>,
    /// Address for probes and metrics, if any.
    pub monitor: Option<SocketAddr>,
    /// HTTPS listener for users of the cluster, if any.
    pub https: Option<HttpsSettings>,
    /// Listener for E2B's SDKs, if any.
    pub gateway: Option<GatewaySettings>,
    /// Format of the log on standard error.
    pub log_format: LogFormat,
    /// Whether to run detached: the node starts a new session, and waits for its parent to send a byte on standard input.
    pub is_detached: bool,
    /// Network namespace for the traffic between nodes. All other sockets, and guests' interfaces, stay in the process's own.
    pub peer_namespace: Option<PathBuf>,
    /// Options of a fake engine, which replaces the real one in tests.
    #[cfg(feature = "testing")]
    pub fake_engine: Option<::node::fake::FakeOptions>,
}

/// Settings of the HTTPS listener.
#[derive(Clone, Debug)]
pub struct HttpsSettings {
    /// Address to listen on.
    pub address: SocketAddr,
    /// Certificate to present instead of the node's own.
    pub certificate: Option<CertificateFiles>,
}

/// Settings of the listener for E2B's SDKs.
#[derive(Clone, Debug)]
pub struct GatewaySettings {
    /// Address to listen on.
    pub address: SocketAddr,
    /// Certificate for TLS. Without one, the address must be a loopback address unless `allows_plain_http` is set.
    pub certificate: Option<CertificateFiles>,
    /// Whether to accept plain HTTP from other hosts, such as a load balancer that terminates TLS.
    pub allows_plain_http: bool,
    /// Domain under which clients reach the ports of sandboxes. Default: derived from the request or the certificate.
    pub domain: Option<String>,
}

/// PEM files of a TLS certificate. They are read again on SIGHUP, and when they have changed.
#[derive(Clone, Debug)]
pub struct CertificateFiles {
    /// Certificate chain.
    pub chain: PathBuf,
    /// Private key.
    pub key: PathBuf,
}

/// Format of a node's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}
