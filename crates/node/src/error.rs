//! Why a node did not do what it was asked.

use std::net::SocketAddr;
use std::time::Duration;

use api::ErrorCode;
use thiserror::Error;
use types::id::{DigestError, TenantError};
use types::unit::MemorySizeError;
use types::{MemorySize, NameError, NodeId, Reason, Tenant};
use vm::class::VcpuCountError;

use super::address::AddressError;
use super::engine::{EngineError, ErrorKind};
use super::peers::HOLDERS_MAX;
use super::short_id::ShortIdError;
use super::trust::TrustError;

/// An error of [`Service`](super::Service). The [code](NodeError::code) is for programs, `Display` for people.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum NodeError {
    #[error("{asked} machines are asked for, and 1 to {max} are allowed")]
    Count { asked: u64, max: u64 },
    #[error(transparent)]
    Memory(#[from] MemorySizeError),
    #[error("the disk, which is kept in memory, has a size that is not allowed: {0}")]
    Disk(MemorySizeError),
    #[error("{asked} virtual CPUs where a machine has 1 to 8")]
    Vcpus { asked: u64 },
    #[error("a memory limit of 0 bytes")]
    Limit,
    #[error("{count} labels with {bytes} bytes; a machine has at most 64 with 16384 bytes, and each has a name")]
    Labels { count: usize, bytes: usize },
    #[error("a lifetime of 0 ms")]
    Lifetime,
    #[error(transparent)]
    Egress(#[from] crate::nat::RulesError),
    #[error("this node does not control what the machine reaches")]
    NoNat,
    #[error("{given} cannot be published: {why}")]
    Publish { given: String, why: String },
    #[error("memory and virtual CPUs can only be set for a built-in guest: an image has its own")]
    ClassIsGiven,
    #[error("the request names no machines")]
    NothingNamed,
    #[error("the request names machines, and also asks for all of them")]
    IdsAndAll,
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Id(#[from] ShortIdError),
    #[error(transparent)]
    Digest(#[from] DigestError),
    #[error(transparent)]
    Tenant(#[from] TenantError),
    #[error("no machine {id}")]
    UnknownMachine { id: String },
    #[error("no image {id}")]
    UnknownImage { id: String },
    #[error("no template {name}")]
    UnknownTemplate { name: String },
    #[error("machine {id} is not ready: it does not have its own identity yet, or it has no agent")]
    NotReady { id: String },
    #[error("{given} could be {}", candidates.join(", "))]
    Ambiguous { given: String, candidates: Vec<String> },
    #[error("machine {id} has ended: {reason} ({detail})")]
    Ended { id: String, reason: Reason, detail: String },
    #[error("machines of image {id} cannot prove what their memory holds")]
    NotVerifiable { id: String },
    #[error("machines of image {id} have no network card")]
    NoNetworkCard { id: String },
    #[error("{count} nodes that hold the image are named, and 1 to {HOLDERS_MAX} are allowed")]
    Holders { count: usize },
    #[error("an image that other nodes hold can only be forked on the node that is asked")]
    RemoteElsewhere,
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error("image {id} is of tenant {owner}, not of {asked}")]
    OtherTenant { id: String, owner: Tenant, asked: Tenant },
    #[error("this node was built without a network of nodes")]
    NoNetwork,
    #[error("this node does not listen for others, so they cannot read its images")]
    NotListening,
    #[error("this node listens on {listening}, which does not say how others reach it")]
    NotAdvertised { listening: SocketAddr },
    #[error("node {node} is not trusted with images of tenant {tenant} here")]
    NotTrusted { node: NodeId, tenant: Tenant },
    #[error("the request came too late: its deadline of {} ms has passed", deadline.as_millis())]
    Late { deadline: Duration },
    #[error(transparent)]
    Trust(#[from] TrustError),
    #[error("the node is busy: {queued} requests wait already")]
    Busy { queued: usize },
    #[error("the node is stopping")]
    Stopping,
    #[error("the node has failed to carry out the request, because of an error in farfork")]
    Panicked,
    #[error(transparent)]
    Engine(#[from] EngineError),
}

impl NodeError {
    /// The code that programs match on. Codes never change their meaning.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Count { .. } => ErrorCode::BadCount,
            Self::Memory(_) | Self::Disk(_) => ErrorCode::BadMemory,
            Self::Vcpus { .. } => ErrorCode::BadVcpus,
            Self::Limit => ErrorCode::BadLimit,
            Self::Labels { .. } | Self::Lifetime | Self::Egress(_) | Self::Publish { .. } => ErrorCode::BadRequest,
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
            Self::NotReady { .. } => ErrorCode::NotReady,
            Self::Ambiguous { .. } => ErrorCode::AmbiguousId,
            Self::Ended { .. } => ErrorCode::Ended,
            Self::NotVerifiable { .. } => ErrorCode::NotVerifiable,
            Self::Busy { .. } => ErrorCode::Busy,
            Self::Stopping => ErrorCode::Stopping,
            Self::Panicked => ErrorCode::Internal,
            Self::Engine(error) => engine_code(error.kind),
        }
    }

    /// What to do about it, in one line.
    #[must_use]
    pub fn remedy(&self) -> String {
        let fixed = match self {
            Self::Engine(error) => return error.remedy.clone(),
            Self::Trust(error) => return error.remedy(),
            Self::Address(error) => error.remedy(),
            Self::Holders { .. } => "name the nodes that hold the image, as HOST:PORT",
            Self::RemoteElsewhere => "ask that node itself, or fork it here first",
            Self::OtherTenant { .. } => "leave the tenant out, or name the image's own",
            Self::NoNetwork => "use a farfork that was built with one",
            Self::NotListening => "start it with --listen ADDRESS:PORT",
            Self::NotAdvertised { .. } => "start it with --advertise HOST:PORT, an address at which others reach it",
            Self::NotTrusted { .. } => "on the node that refused: `farfork trust add FILE --tenant NAME`",
            Self::Late { .. } => "ask again: what was slow then may be there now",
            Self::Count { max, .. } => return format!("ask for 1 to {max}, several times if need be"),
            Self::Memory(_) | Self::Disk(_) => {
                return format!("use a multiple of 2 MiB (2097152) up to {} bytes", MemorySize::MAX);
            }
            Self::Vcpus { asked } => VcpuCountError { asked: u8::try_from(*asked).unwrap_or(u8::MAX) }.remedy(),
            Self::Limit => "leave the limit out, or ask for more than nothing",
            Self::Labels { .. } => "use fewer or shorter labels, or keep what is long in a file of the machine",
            Self::Lifetime => "leave it out, or end the machine with `farfork kill`",
            Self::Egress(_) => {
                "write addresses or ranges, as 192.0.2.0/24; what is allowed may also be example.com or *.example.com"
            }
            Self::NoNat => "start the node with --guest-network RANGE --guest-nat, and build the template with --network",
            Self::Publish { .. } => "write [ADDRESS:]HOST_PORT:PORT with a host port that is free; 0 is any, as in 0:80",
            Self::ClassIsGiven => "leave memory and vCPUs out",
            Self::NothingNamed => "name at least one id, or say all",
            Self::IdsAndAll => "name ids or say all, not both",
            Self::Name(error) => error.remedy(),
            Self::Id(error) => error.remedy(),
            Self::Digest(_) => "`farfork image digest` prints the digest of an image, on a node that has it",
            Self::Tenant(_) => "leave it out for the tenant called default, or write it as you did on the other node",
            Self::UnknownMachine { .. } => "`farfork ls --all` lists machines",
            Self::UnknownImage { .. } => {
                "`farfork image ls` lists images; a saved one is loaded with `farfork image load`, that of a machine is made with `farfork branch`"
            }
            Self::UnknownTemplate { .. } => "`farfork template ls` lists templates, `farfork template build` makes them",
            Self::NotReady { .. } => "wait a moment and ask again; `farfork show` says what it is at",
            Self::Ambiguous { .. } => "give more digits from the end of the id",
            Self::Ended { .. } => "fork another one",
            Self::NotVerifiable { .. } => "fork without verifying, or from a guest that proves its memory",
            Self::NoNetworkCard { .. } => {
                "build its template again, since older ones may lack the card; or leave --network out"
            }
            Self::Busy { .. } => "wait a little and ask again",
            Self::Stopping => "ask again when the node is back",
            Self::Panicked => "look for its cause in the node's log, and report it",
        };
        fixed.to_owned()
    }

    /// Why a machine ended, if this error is about a machine that has ended.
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
