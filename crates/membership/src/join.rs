//! The join protocol, both client and voter side. A new node presents a token and receives a certificate, and a member renews
//! its certificate. A node that has lost its Raft log rejoins under a new ID, with a signature by its old key.
//!
//! Each request and each reply ends with the log format of its sender, and both sides refuse another format than their own.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use control::State;
use control::apply::check_replace;
use control::command::{Command, CommandResponse, Refusal};
use control::state::Role;
use control::state::format::{NEWEST, UPGRADE_ALL_NODES};
use futures_util::future::BoxFuture;
use identity::certificate::Fingerprint;
use identity::{Certificate, Identity, clock};
use pages::server::RequestHandler;
use pages::{LinkError, join};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use types::{Digest, Name, NodeId};

use crate::formation::Application;
use crate::seal::Sealed;
use crate::token::JoinToken;
use crate::{Membership, REQUEST_TIMEOUT};

/// Version of this protocol. Requests of another version are refused with an explanation.
const VERSION: u32 = 1;
/// Timeout for each request to a voter.
const VOTER_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a voter to tell its log format while this node starts.
const FORMAT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum clock skew between a node and a voter. Certificates are backdated by an hour, and two nodes may be off in opposite
/// directions.
const CLOCK_SKEW_MAX: Duration = Duration::from_mins(30);

/// A request to a voter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    version: u32,
    pub(crate) kind: RequestKind,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RequestKind {
    /// Join the cluster with a token's secret.
    Join { name: Name, secret: [u8; 32] },
    /// Renew the certificate of a member whose current certificate is still valid.
    Renew,
    /// Return the time of the voter's clock, so that the sender can detect clock skew.
    Clock,
    /// Replace the node that has this certificate. `signature` is that node's signature of [`replacement_message`].
    Replace { certificate: Vec<u8>, signature: Vec<u8> },
    /// Join the cluster with a shared secret.
    Form(Application),
}

/// A voter's reply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The node is admitted.
    Admitted(Box<Admitted>),
    /// The node is refused.
    Refused {
        /// Why the node is refused.
        message: String,
        /// A suggestion for fixing the error.
        remedy: String,
    },
    /// This voter cannot handle the request, but another voter may.
    Elsewhere {
        /// Why this voter cannot handle the request.
        message: String,
    },
    /// The voter's time.
    Clock {
        /// Milliseconds since the Unix epoch.
        unix_ms: u64,
    },
    /// A reply to a node that has proved a shared secret.
    Signed {
        /// The encoded reply.
        reply: Vec<u8>,
        /// Proof that the sender knows the secret too.
        tag: Vec<u8>,
    },
    /// The sender is a voter of this name that has no cluster either.
    Waiting(Name),
}

/// Credentials and addresses for an admitted node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admitted {
    /// The node's certificate followed by the CA certificate, as PEM.
    pub certificate: String,
    /// The CA certificate alone, as PEM.
    pub root: String,
    /// The encrypted CA key. Only voters receive it.
    pub sealed: Option<Sealed>,
    /// The voters' addresses.
    pub seeds: Vec<String>,
}

/// Reason why a node was not admitted.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum JoinError {
    #[error("{message}")]
    Refused { message: String, remedy: String },
    #[error("cannot reach any voter: {0}")]
    Unreachable(LinkError),
    #[error("cannot sign with the node's key: {0}")]
    Key(#[from] identity::certificate::IdentityError),
    #[error("no voter could handle the request: {message}")]
    Unable { message: String },
    #[error(
        "the clocks differ: this host's is {} {} that of the voter at {address}; at most {} min is allowed",
        format_hours(*by), if *is_ahead { "ahead of" } else { "behind" }, CLOCK_SKEW_MAX.as_secs() / 60
    )]
    Clocks { address: SocketAddr, is_ahead: bool, by: Duration },
}

impl JoinError {
    /// Returns the machine-readable error code.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::Clocks { .. } => "CLOCKS_DIFFER",
            Self::Refused { .. } | Self::Unreachable(_) | Self::Key(_) | Self::Unable { .. } => "NOT_LET_IN",
        }
    }

    /// Returns a one-line suggestion for fixing the error.
    #[must_use]
    pub fn remedy(&self) -> String {
        match self {
            Self::Refused { remedy, .. } => remedy.clone(),
            Self::Unreachable(error) => error.remedy().to_owned(),
            Self::Clocks { .. } => {
                "set the clocks of both hosts (NTP) and retry; nothing was changed, and a token is still valid".to_owned()
            }
            Self::Key(error) => error.remedy().to_owned(),
            Self::Unable { .. } => {
                "check the voters (farfork node ls), then retry the join with the same token, or the repair".to_owned()
            }
        }
    }
}

/// Sends a join request to each voter that the token names, until one admits or refuses the node.
///
/// # Errors
/// Fails if a voter refuses the node, or if no voter can handle the request.
pub fn ask<'a>(identity: &'a Identity, token: &'a JoinToken) -> BoxFuture<'a, Result<Admitted, JoinError>> {
    Box::pin(async move {
        let kind = RequestKind::Join { name: token.name_for(identity.certificate().peer().node), secret: token.secret };
        ask_voters(identity, &token.addresses, token.fingerprint(), kind).await
    })
}

/// Requests a new certificate.
///
/// # Errors
/// Fails if a voter refuses the node, or if no voter can handle the request.
pub async fn renew(identity: &Identity, voters: &[SocketAddr], authority: Fingerprint) -> Result<Admitted, JoinError> {
    ask_voters(identity, voters, authority, RequestKind::Renew).await
}

/// Requests admission in place of a node that has lost its log. The old node's certificate and key prove that the request comes
/// from the same host.
///
/// # Errors
/// Fails like [`ask`]. [`JoinError::Unreachable`] guarantees that no voter has received the request.
pub async fn replace(
    identity: &Identity,
    old: &Identity,
    voters: &[SocketAddr],
    authority: Fingerprint,
) -> Result<Admitted, JoinError> {
    let signature = old.sign(&replacement_message(authority, old.certificate(), identity.certificate()))?;
    let certificate = old.certificate().der().to_vec();
    ask_voters(identity, voters, authority, RequestKind::Replace { certificate, signature }).await
}

/// Returns the message that a node signs with its old key to authorize its new key: the CA fingerprint, the old ID, the new ID
/// and the new key's digest. All parts have a fixed length.
fn replacement_message(authority: Fingerprint, old: &Certificate, new: &Certificate) -> Vec<u8> {
    let (old, id, key) = (old.peer().node, new.peer().node, new.key_digest());
    let parts: [&[u8]; 5] = [
        b"farfork: another node in the place of one that has lost its log\0",
        authority.0.as_bytes(),
        old.as_uuid().as_bytes(),
        id.as_uuid().as_bytes(),
        key.as_bytes(),
    ];
    parts.concat()
}

async fn ask_voters(
    identity: &Identity,
    voters: &[SocketAddr],
    authority: Fingerprint,
    kind: RequestKind,
) -> Result<Admitted, JoinError> {
    let mut last: Option<JoinError> = None;
    for address in voters {
        match ask_voter(identity, *address, authority, &kind).await {
            Err(error) if !matches!(error, JoinError::Refused { .. }) => {
                // If all voters fail, report the error of a voter that may have received the request in preference to other
                // errors.
                let may_have_received = !matches!(error, JoinError::Unreachable(_) | JoinError::Clocks { .. });
                if may_have_received || last.is_none() {
                    last = Some(error);
                }
            }
            answered => return answered,
        }
    }
    Err(last.unwrap_or_else(|| JoinError::Unable { message: "no voter address is known".to_owned() }))
}

async fn ask_voter(
    identity: &Identity,
    address: SocketAddr,
    authority: Fingerprint,
    kind: &RequestKind,
) -> Result<Admitted, JoinError> {
    // Compare clocks first: with a large skew, certificates appear expired or not yet valid on one of the two hosts.
    let clock =
        join::ask_ignoring_expiry(identity, address, authority, encode_request(&RequestKind::Clock), VOTER_TIMEOUT).await;
    let clock = clock.map_err(JoinError::Unreachable)?;
    check_voter_format(address, &clock)?;
    match decode_reply(&clock)? {
        Reply::Clock { unix_ms } => check_skew(address, unix_ms)?,
        reply => return Err(unexpected(reply)),
    }

    let request = encode_request(kind);
    let asked = join::ask(identity, address, authority, request, VOTER_TIMEOUT).await.map_err(|error| match error {
        LinkError::Unreachable { .. } | LinkError::NotTrusted { .. } | LinkError::OtherProtocol { .. } => {
            JoinError::Unreachable(error)
        }
        // The voter may have received the request and carried it out.
        error => JoinError::Unable { message: error.to_string() },
    })?;
    match decode_reply(&asked)? {
        Reply::Admitted(admitted) => Ok(*admitted),
        reply => Err(unexpected(reply)),
    }
}

pub(crate) fn encode_request(kind: &RequestKind) -> Bytes {
    encode(&Request { version: VERSION, kind: kind.clone() })
}

/// Encodes a request or a reply, followed by this node's log format.
pub(crate) fn encode(message: &impl Serialize) -> Bytes {
    postcard::to_vec(&(message, NEWEST)).expect("serialization cannot fail").into()
}

/// Returns the log format of the sender of an encoded request or reply, if it differs from this node's.
fn other_format<T: DeserializeOwned>(message: &[u8]) -> Option<String> {
    match postcard::take_from_bytes::<T>(message).ok()? {
        (_, [NEWEST, ..]) => None,
        (_, [format, ..]) => Some(format!("log format {format}")),
        // Messages have had the format since version 1.0.0.
        (_, []) => Some("a log format below 7".to_owned()),
    }
}

/// Checks that the voter that has sent `reply` has this node's log format.
pub(crate) fn check_voter_format(address: SocketAddr, reply: &[u8]) -> Result<(), JoinError> {
    let Some(format) = other_format::<Reply>(reply) else { return Ok(()) };

    let message = format!("the voter at {address} has {format}, and this node has log format {NEWEST}");
    Err(JoinError::Refused { message, remedy: UPGRADE_ALL_NODES.to_owned() })
}

/// Decodes an untrusted reply.
///
/// # Errors
/// Fails if it is malformed.
pub fn decode_reply(bytes: &[u8]) -> Result<Reply, JoinError> {
    postcard::from_bytes(bytes).map_err(|error| JoinError::Unable { message: format!("invalid reply from voter: {error}") })
}

/// Converts an unexpected reply to an error.
pub(crate) fn unexpected(reply: Reply) -> JoinError {
    match reply {
        Reply::Refused { message, remedy } => JoinError::Refused { message, remedy },
        Reply::Elsewhere { message } => JoinError::Unable { message },
        Reply::Admitted(_) | Reply::Clock { .. } | Reply::Signed { .. } | Reply::Waiting(_) => {
            JoinError::Unable { message: "unexpected reply from voter".to_owned() }
        }
    }
}

pub(crate) fn check_skew(address: SocketAddr, voter_ms: u64) -> Result<(), JoinError> {
    let local_ms = clock::now_ms();
    let by = Duration::from_millis(local_ms.abs_diff(voter_ms));
    if by > CLOCK_SKEW_MAX { Err(JoinError::Clocks { address, is_ahead: local_ms > voter_ms, by }) } else { Ok(()) }
}

fn format_hours(time: Duration) -> String {
    let minutes = (time.as_secs() + 30) / 60;
    format!("{} h {} min", minutes / 60, minutes % 60)
}

/// Returns one encoded request of each kind, each with a name, as seeds for the fuzzing corpora.
#[cfg(feature = "testing")]
pub fn requests() -> [(&'static str, Vec<u8>); 5] {
    let name = Name::parse("node-2").expect("the name is valid");
    let replace = RequestKind::Replace { certificate: vec![0x30, 0x82, 1, 0x6d], signature: vec![0x30, 0x45, 2, 0x21] };
    [
        (
            "form",
            RequestKind::Form(Application {
                name: name.clone(),
                role: Role::Voter,
                nonce: uuid::Uuid::nil(),
                tag: vec![7; 32],
            }),
        ),
        ("join", RequestKind::Join { name, secret: [7; 32] }),
        ("renew", RequestKind::Renew),
        ("clock", RequestKind::Clock),
        ("replace", replace),
    ]
    .map(|(name, kind)| (name, postcard::to_vec(&Request { version: VERSION, kind }).expect("serialization cannot fail")))
}

/// Serves join requests on a voter.
pub(crate) struct JoinHandler(pub(crate) Arc<Membership>);

impl RequestHandler for JoinHandler {
    fn answer(&self, presented: Certificate, request: Bytes) -> BoxFuture<'static, Bytes> {
        let member = Arc::clone(&self.0);
        Box::pin(async move {
            let reply = member.handle_join_request(&presented, &request).await.unwrap_or_else(|refusal| refusal);
            encode(&reply)
        })
    }
}

/// Decodes an untrusted request.
///
/// # Errors
/// Returns the refusal to send if the request is malformed or of another protocol version.
pub fn read(request: &[u8]) -> Result<Request, Reply> {
    let refused = |message: &str| Reply::Refused {
        message: message.to_owned(),
        remedy: "use the same version of farfork on all nodes".to_owned(),
    };
    // The version is the first field in every version of the protocol.
    match postcard::take_from_bytes::<u32>(request) {
        Ok((VERSION, _)) => {}
        Ok((other, _)) => {
            return Err(refused(&format!(
                "the request uses join protocol version {other}; this voter supports version {VERSION}"
            )));
        }
        Err(_) => return Err(refused("the join request cannot be read")),
    }
    match postcard::take_from_bytes(request) {
        Ok((request, [] | [_])) => Ok(request),
        _ => Err(refused("the join request cannot be read")),
    }
}

/// Checks that the sender of a request has this voter's log format.
fn check_sender_format(request: &[u8]) -> Result<(), Reply> {
    let Some(format) = other_format::<Request>(request) else { return Ok(()) };

    let message = format!("this node has {format}, and the cluster has log format {NEWEST}");
    Err(Reply::Refused { message, remedy: UPGRADE_ALL_NODES.to_owned() })
}

pub(crate) fn refused(refusal: &Refusal) -> Reply {
    let remedy = match refusal {
        // The usual advice for this refusal requires a running node, but the sender's node cannot start, so give different
        // advice.
        Refusal::UnknownNode(_) => "join the node again with a new token, and a new data directory with its old store/",
        other => other.remedy(),
    };
    Reply::Refused { message: refusal.to_string(), remedy: remedy.to_owned() }
}

fn no_passphrase() -> Reply {
    Reply::Elsewhere {
        message: "this voter cannot sign certificates: it has no passphrase for the cluster's CA key".to_owned(),
    }
}

impl Membership {
    /// Checks that no voter still runs with another log format. Only those that last registered with one are asked, and they may
    /// have been upgraded or stopped since.
    pub(crate) async fn check_voter_formats(&self) -> Result<(), JoinError> {
        let state = self.consensus.stale();
        let others = state.nodes.iter().filter(|(id, node)| **id != self.node && node.role == Role::Voter);
        let outdated = others.map(|(_, node)| &node.facts).filter(|facts| facts.log_format() != NEWEST);

        let check = async |address: SocketAddr| {
            let request = encode_request(&RequestKind::Clock);
            match join::ask_ignoring_expiry(&self.identity, address, self.root.fingerprint(), request, FORMAT_TIMEOUT).await {
                Ok(reply) => check_voter_format(address, &reply),
                Err(_) => Ok(()),
            }
        };
        let checks: Vec<_> = outdated.map(|facts| check(facts.address)).collect();
        futures_util::future::try_join_all(checks).await.map(drop)
    }

    async fn handle_join_request(&self, presented: &Certificate, request: &[u8]) -> Result<Reply, Reply> {
        let kind = read(request)?.kind;
        if !matches!(kind, RequestKind::Clock | RequestKind::Renew) {
            check_sender_format(request)?;
        }

        let (name, role) = match kind {
            RequestKind::Clock => return Ok(Reply::Clock { unix_ms: clock::now_ms() }),
            RequestKind::Renew => self.renewable(presented)?,
            RequestKind::Join { .. } | RequestKind::Replace { .. } | RequestKind::Form(_) if self.authority.is_none() => {
                return Err(no_passphrase());
            }
            RequestKind::Form(application) => return Ok(self.admit_by_secret(presented, &application).await),
            RequestKind::Join { name, secret } => {
                let (node, token) = (presented.peer().node, JoinToken::digest(&secret));
                // Check the token first, so that unauthenticated clients cannot write to the log.
                self.check_token(&token).await?;
                let command = Command::UseToken { token, node, proven: presented.key_digest(), name: name.clone() };
                let role = self.admitted(node, &name, command).await?;
                (name, role)
            }
            RequestKind::Replace { certificate, signature } => {
                self.admit_replacement(presented, &certificate, &signature).await?
            }
        };
        Ok(self.issue(presented, &name, role))
    }

    /// Issues the certificate of a node that was admitted.
    pub(crate) fn issue(&self, presented: &Certificate, name: &Name, role: Role) -> Reply {
        let of_certificate = match role {
            Role::Voter => identity::Role::Voter,
            Role::Learner => identity::Role::Learner,
        };
        let Some(authority) = &self.authority else { return no_passphrase() };
        match authority.issue(presented, name, of_certificate) {
            Ok(certificate) => {
                tracing::info!(node = %presented.peer().node, %name, ?role, "issued a node certificate");
                let sealed = self.sealed.clone().filter(|_| role == Role::Voter);
                let root = authority.root_pem().to_owned();
                Reply::Admitted(Box::new(Admitted { certificate, root, sealed, seeds: self.voter_addresses() }))
            }
            Err(error) => Reply::Refused { message: error.to_string(), remedy: error.remedy().to_owned() },
        }
    }

    /// Commits a node's admission, and returns its role.
    async fn admitted(&self, node: NodeId, name: &Name, command: Command) -> Result<Role, Reply> {
        let elsewhere = |message: String| Reply::Elsewhere { message };
        match self.consensus.propose(None, command, self.timing.stretch(REQUEST_TIMEOUT)).await {
            Ok(CommandResponse::Admitted(role)) => Ok(role),
            Ok(CommandResponse::Refused(refusal)) => {
                tracing::warn!(%node, %name, %refusal, "refused to admit a node");
                Err(refused(&refusal))
            }
            Ok(_) => Err(elsewhere("unexpected response from the leader".to_owned())),
            Err(error) => Err(elsewhere(error.to_string())),
        }
    }

    /// Admits a node with a new ID and key in place of an existing member, if the node proves that it has that member's old
    /// key.
    async fn admit_replacement(
        &self,
        presented: &Certificate,
        certificate: &[u8],
        signature: &[u8],
    ) -> Result<(Name, Role), Reply> {
        let refused_for = |why: &dyn std::fmt::Display| Reply::Refused {
            message: format!("the node cannot prove its previous identity: {why}"),
            remedy: "join the node again with a new token, and a new data directory with its old store/".to_owned(),
        };
        let old = Certificate::from_der(certificate).map_err(|error| refused_for(&error))?;
        let now = clock::wall();
        self.root.verify_issued(&old, now).and_then(|()| old.peer().check_dates(now)).map_err(|error| refused_for(&error))?;
        if !old.has_signed(&replacement_message(self.root.fingerprint(), &old, presented), signature) {
            return Err(refused_for(&"the request is not signed by its old key"));
        }
        let name = Name::parse(&old.peer().name).map_err(|error| refused_for(&error))?;
        let (old, new, proven) = (old.peer().node, presented.peer().node, presented.key_digest());
        // Check the request before proposing it, so that removed nodes cannot add entries to the Raft log.
        if check_replace(&self.consensus.stale(), old, (new, proven)).is_err() {
            let state = self.read().await.map_err(|error| Reply::Elsewhere { message: error.to_string() })?;
            check_replace(&state, old, (new, proven)).map_err(|refusal| {
                tracing::warn!(node = %old, %name, %refusal, "refused to readmit a node");
                refused(&refusal)
            })?;
        }
        let role = self.admitted(new, &name, Command::Replace { old, new, proven }).await?;
        tracing::info!(%old, %new, %name, "readmitted a node that has lost its log");
        Ok((name, role))
    }

    /// Checks that the cluster knows this token.
    async fn check_token(&self, token: &Digest) -> Result<(), Reply> {
        let is_known = |state: &State| state.tokens.contains_key(token) || state.pools.with_token(*token).is_some();
        if !is_known(&self.consensus.stale()) {
            let state = self.read().await.map_err(|error| Reply::Elsewhere { message: error.to_string() })?;
            if !is_known(&state) {
                return Err(refused(&Refusal::BadToken));
            }
        }
        Ok(())
    }

    /// Returns the name and role of the member whose certificate is to be renewed.
    fn renewable(&self, presented: &Certificate) -> Result<(Name, Role), Reply> {
        let state = self.consensus.stale();
        let node = state.nodes.get(&presented.peer().node).filter(|_| self.trust.is_cluster_member(presented.peer()));
        let refused = || Reply::Refused {
            message: "the certificate does not belong to a member of this cluster".to_owned(),
            remedy: "join the node again with a new token, and a new data directory with its old store/".to_owned(),
        };
        node.map(|node| (node.facts.name.clone(), node.role)).ok_or_else(refused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voter_of_another_log_format_is_refused_with_the_upgrade_steps() {
        let address = SocketAddr::from(([192, 0, 2, 1], 7117));
        let reply = Reply::Clock { unix_ms: 1 };
        check_voter_format(address, &encode(&reply)).unwrap();

        for format in [&[][..], &[NEWEST - 1], &[NEWEST + 1]] {
            let encoded = [&postcard::to_vec(&reply).unwrap(), format].concat();
            let Err(JoinError::Refused { message, remedy }) = check_voter_format(address, &encoded) else {
                panic!("{format:?} was accepted");
            };
            assert!(message.contains("the voter at 192.0.2.1:7117 has"), "{message}");
            assert_eq!(remedy, UPGRADE_ALL_NODES);
        }
    }
}
