//! Errors of a node's operations.

use std::net::SocketAddr;
use std::time::Duration;

use api::ErrorCode;
use thiserror::Error;
use types::id::{DigestError, TenantError};
use types::unit::MemorySizeError;
use types::{MemorySize, NameError, NodeId, Reason, Tenant};
use vm::class::VcpuCountError;

use super::engine::{EngineError, ErrorKind};
use super::peers::HOLDERS_MAX;
use super::trust::TrustError;
use crate::lifecycle::InvalidTransition;
use api::AddressError;
use api::ShortIdError;
use network::RulesError;

/// An error of [`Service`](super::Service). The [code](NodeError::code) is for programs, `Display` for people.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the error messages describe the variants and fields")]
pub enum NodeError {
    #[error("invalid machine count {asked}: must be 1 to {max}")]
    Count { asked: u64, max: u64 },
    #[error(transparent)]
    Memory(#[from] MemorySizeError),
    #[error("invalid size for the in-memory guest disk: {0}")]
    Disk(types::unit::DiskSizeError),
    #[error("invalid number of virtual CPUs {asked}: must be 1 to 8, or up to 32 for a Linux guest on KVM")]
    Vcpus { asked: u64 },
    #[error("the memory limit must not be 0 bytes")]
    Limit,
    #[error("invalid labels ({count} labels, {bytes} bytes): the limit is 64 labels and 16384 bytes, and each needs a name")]
    Labels { count: usize, bytes: usize },
    #[error("the machine's lifetime must not be 0 ms")]
    Lifetime,
    #[error("the idle time must be at least 1 s")]
    IdleTime,
    #[error("{0}")]
    RateLimit(&'static str),
    #[error("cannot mount volume {given}: {why}")]
    Mount { given: String, why: &'static str, remedy: &'static str },
    #[error("machine {id} has no volume at {path:?}")]
    NotMounted { id: String, path: String },
    #[error(transparent)]
    Egress(#[from] RulesError),
    #[error("this node does not manage the machine's outbound traffic")]
    NoNat,
    #[error("cannot join network {given}: {why}")]
    Join { given: String, why: &'static str, remedy: &'static str },
    #[error("cannot publish {given}: {why}")]
    Publish { given: String, why: String },
    #[error("memory and virtual CPUs can only be set for a built-in guest; children of an image inherit both")]
    ClassIsGiven,
    #[error("the request specifies no machines")]
    NothingNamed,
    #[error("the request must specify either machine IDs or all machines, not both")]
    IdsAndAll,
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Id(#[from] ShortIdError),
    #[error(transparent)]
    Digest(#[from] DigestError),
    #[error(transparent)]
    Tenant(#[from] TenantError),
    #[error("machine {id} not found")]
    UnknownMachine { id: String },
    #[error("image {id} not found")]
    UnknownImage { id: String },
    #[error("template {name} not found")]
    UnknownTemplate { name: String },
    #[error("machine {id} is not ready: it does not have its own identity yet, or it has no agent")]
    NotReady { id: String },
    #[error("machine {id} is suspended: its node cannot reach its standby, which may take it over")]
    Suspended { id: String },
    #[error("{given} is ambiguous: it could be {}", candidates.join(", "))]
    Ambiguous { given: String, candidates: Vec<String> },
    #[error("machine {id} has ended: {reason} ({detail})")]
    Ended { id: String, reason: Reason, detail: String },
    #[error(transparent)]
    Transition(#[from] InvalidTransition),
    #[error("machines of image {id} do not support memory verification")]
    NotVerifiable { id: String },
    #[error("machines of image {id} have no network interface")]
    NoNetworkCard { id: String },
    #[error("every fork of a snapshot could read the variables of {machine}: {holder}")]
    VariablesHeld { machine: String, holder: String },
    #[error("invalid number of holders {count}: must be 1 to {HOLDERS_MAX}")]
    Holders { count: usize },
    #[error("an image held by other nodes can only be forked on the node that receives the request")]
    RemoteElsewhere,
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error("image {id} belongs to tenant {owner}, not to {asked}")]
    OtherTenant { id: String, owner: Tenant, asked: Tenant },
    #[error("this node was built without support for connecting to other nodes")]
    NoNetwork,
    #[error("this node does not listen for other nodes, so they cannot read its images")]
    NotListening,
    #[error("this node listens on {listening} and has no advertised address for other nodes")]
    NotAdvertised { listening: SocketAddr },
    #[error("node {node} is not trusted with images of tenant {tenant} on this node")]
    NotTrusted { node: NodeId, tenant: Tenant },
    #[error("the request exceeded its deadline of {} ms", deadline.as_millis())]
    Late { deadline: Duration },
    #[error(transparent)]
    Trust(#[from] TrustError),
    #[error("the node is busy: {queued} requests are already queued")]
    Busy { queued: usize },
    #[error("the node is stopping")]
    Stopping,
    #[error("internal error: the request handler on the node crashed")]
    Panicked,
    #[error(transparent)]
    Engine(#[from] EngineError),
}

impl From<store::StoreError> for NodeError {
    fn from(error: store::StoreError) -> Self {
        Self::Engine(error.into())
    }
}

impl NodeError {
    /// Returns the machine-readable error code. Codes never change their meaning.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Count { .. } => ErrorCode::BadCount,
            Self::Memory(_) | Self::Disk(_) => ErrorCode::BadMemory,
            Self::Vcpus { .. } => ErrorCode::BadVcpus,
            Self::Limit => ErrorCode::BadLimit,
            Self::RateLimit(_) | Self::Mount { .. } | Self::NotMounted { .. } | Self::Join { .. } => ErrorCode::BadRequest,
            Self::Labels { .. } | Self::Lifetime | Self::IdleTime | Self::Egress(_) | Self::Publish { .. } => {
                ErrorCode::BadRequest
            }
            Self::VariablesHeld { .. } => ErrorCode::BadRequest,
            Self::NoNat => ErrorCode::NoGuestNetwork,
            Self::ClassIsGiven | Self::NothingNamed | Self::IdsAndAll | Self::RemoteElsewhere => ErrorCode::BadRequest,
            Self::NoNetworkCard { .. } => ErrorCode::NoNetworkCard,
            Self::Holders { .. } => ErrorCode::BadHolders,
            Self::Address(AddressError::Malformed { .. }) => ErrorCode::BadAddress,
            Self::Address(AddressError::Unknown { .. }) => ErrorCode::Unreachable,
            Self::OtherTenant { .. } => ErrorCode::OtherTenant,
            Self::NoNetwork => ErrorCode::NoNetwork,
            Self::NotListening => ErrorCode::NotListening,
            Self::NotAdvertised { .. } => ErrorCode::NotAdvertised,
            Self::NotTrusted { .. } => ErrorCode::NotTrusted,
            Self::Late { .. } => ErrorCode::DeadlineExceeded,
            Self::Trust(error) => error.code(),
            Self::Name(_) => ErrorCode::BadName,
            Self::Id(_) => ErrorCode::BadId,
            Self::Digest(_) => ErrorCode::BadDigest,
            Self::Tenant(_) => ErrorCode::BadTenant,
            Self::UnknownMachine { .. } => ErrorCode::UnknownMachine,
            Self::UnknownImage { .. } => ErrorCode::UnknownImage,
            Self::UnknownTemplate { .. } => ErrorCode::UnknownTemplate,
            Self::NotReady { .. } | Self::Suspended { .. } | Self::Transition(_) => ErrorCode::NotReady,
            Self::Ambiguous { .. } => ErrorCode::AmbiguousId,
            Self::Ended { .. } => ErrorCode::Ended,
            Self::NotVerifiable { .. } => ErrorCode::NotVerifiable,
            Self::Busy { .. } => ErrorCode::Busy,
            Self::Stopping => ErrorCode::Stopping,
            Self::Panicked => ErrorCode::Internal,
            Self::Engine(error) => engine_code(error.kind),
        }
    }

    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> String {
        let fixed = match self {
            Self::Engine(error) => return error.remedy.clone(),
            Self::Trust(error) => return error.remedy(),
            Self::Address(error) => error.remedy(),
            Self::Holders { .. } => "list the nodes that hold the image, as HOST:PORT",
            Self::RemoteElsewhere => "send the request to the target node, or fork the image on this node first",
            Self::OtherTenant { .. } => "omit the tenant, or specify the image's tenant",
            Self::NoNetwork => "use a farfork build with networking support",
            Self::NotListening => "start the node with --listen ADDRESS:PORT",
            Self::NotAdvertised { .. } => "start the node with --advertise HOST:PORT, an address that other nodes can reach",
            Self::NotTrusted { .. } => "run `farfork trust add FILE --tenant NAME` on the node that rejected the request",
            Self::Late { .. } => "retry: the slow step may have finished in the meantime",
            Self::Count { max, .. } => return format!("request 1 to {max} machines at a time"),
            Self::Disk(_) => return format!("use a multiple of 2 MiB (2097152) up to {} bytes", types::DiskSize::MAX),
            Self::Memory(_) => {
                return format!("use a multiple of 2 MiB (2097152) up to {} bytes", MemorySize::MAX);
            }
            Self::Vcpus { asked } => VcpuCountError { asked: u8::try_from(*asked).unwrap_or(u8::MAX) }.remedy(),
            Self::Limit => "omit the limit, or set it above 0",
            Self::Labels { .. } => "use fewer or shorter labels, or store long values in a file in the machine",
            Self::Mount { remedy, .. } | Self::Join { remedy, .. } => remedy,
            Self::NotMounted { .. } => "`farfork show ID` lists the machine's volumes with their paths",
            Self::RateLimit(_) => "omit the limit, or choose one in that range",
            Self::IdleTime => "choose a longer time, or omit it",
            Self::Lifetime => "omit the lifetime, or stop the machine with `farfork kill`",
            Self::Egress(RulesError::Host(_) | RulesError::Header(_) | RulesError::LargeHeaders) => "see docs/guide/secrets.md",
            Self::Egress(_) => {
                "use addresses or ranges such as 192.0.2.0/24; allow rules also accept example.com or *.example.com"
            }
            Self::NoNat => "start the node with --guest-router or --guest-nat, and fork the machine with --network",
            Self::Publish { .. } => "use [ADDRESS:]HOST_PORT:PORT with a free host port; 0 picks any free port, as in 0:80",
            Self::ClassIsGiven => "omit the memory size and vCPU count",
            Self::NothingNamed => "specify at least one ID, or all machines",
            Self::IdsAndAll => "specify either IDs or all machines, not both",
            Self::Name(error) => error.remedy(),
            Self::Id(error) => error.remedy(),
            Self::Digest(_) => "run `farfork image digest` on a node that has the image",
            Self::Tenant(_) => "omit the tenant to use the default tenant, or use the same name as on the other node",
            Self::UnknownMachine { .. } => "`farfork ls --all` lists machines",
            Self::UnknownImage { .. } => {
                "`farfork image ls` lists images, `farfork image load` loads a saved one, and `farfork branch` creates one"
            }
            Self::UnknownTemplate { .. } => "`farfork template ls` lists templates, and `farfork template build` builds one",
            Self::NotReady { .. } | Self::Transition(_) => "wait a moment and retry; `farfork show` prints the machine's state",
            Self::Suspended { .. } => "it continues once its node reaches the standby or a quorum; see `farfork node ls`",
            Self::Ambiguous { .. } => "use more digits from the end of the ID",
            Self::Ended { reason: Reason::Killed, .. } => "fork a new machine",
            Self::Ended { .. } => "fork a new machine; if this one was protected, `farfork start` boots its disk",
            Self::NotVerifiable { .. } => "fork without verification, or from the probe guest",
            Self::NoNetworkCard { .. } => {
                "rebuild the template, since older templates may have no network interface; or omit --network"
            }
            Self::VariablesHeld { .. } => {
                "stop that process, or take a checkpoint; to share the values, use `farfork snapshot --allow-variables`"
            }
            Self::Busy { .. } => "wait a moment and retry",
            Self::Stopping => "retry when the node has restarted",
            Self::Panicked => "check the node's log for the cause, and report the bug",
        };
        fixed.to_owned()
    }

    /// Returns the exit reason if this error is about a machine that has exited.
    #[must_use]
    pub fn reason(&self) -> Option<Reason> {
        match self {
            Self::Ended { reason, .. } => Some(*reason),
            Self::Engine(EngineError { kind: ErrorKind::Ended(reason), .. }) => Some(*reason),
            _ => None,
        }
    }
}

fn engine_code(kind: ErrorKind) -> ErrorCode {
    match kind {
        ErrorKind::UnknownMachine => ErrorCode::UnknownMachine,
        ErrorKind::UnknownImage => ErrorCode::UnknownImage,
        ErrorKind::NameTaken => ErrorCode::NameTaken,
        ErrorKind::Exhausted => ErrorCode::Exhausted,
        ErrorKind::Unfit => ErrorCode::Unfit,
        ErrorKind::Ended(_) => ErrorCode::Ended,
        ErrorKind::BadImage | ErrorKind::Damaged | ErrorKind::ForeignCpu => ErrorCode::BadImage,
        ErrorKind::Store => ErrorCode::Store,
        ErrorKind::StoreFull => ErrorCode::StoreFull,
        ErrorKind::WrongProof => ErrorCode::WrongProof,
        ErrorKind::Guest => ErrorCode::Guest,
        ErrorKind::ProgramNotStarted => ErrorCode::ProgramNotStarted,
        ErrorKind::Host => ErrorCode::Host,
        ErrorKind::NoGuestNetwork => ErrorCode::NoGuestNetwork,
        ErrorKind::Unreachable => ErrorCode::Unreachable,
        ErrorKind::NotTrusted => ErrorCode::NotTrusted,
        ErrorKind::Refused => ErrorCode::Refused,
        ErrorKind::SourceLost => ErrorCode::SourceLost,
        ErrorKind::NotSettled => ErrorCode::NotSettled,
        ErrorKind::Stopping => ErrorCode::Stopping,
        ErrorKind::Internal => ErrorCode::Internal,
    }
}
