//! Forms a cluster from nodes that share secrets, with no token to pass between them (decision 86).
//!
//! ```text
//!  ask every voter's address ──▶ one admits this node ─────────────────────────────────▶ join
//!         ▲                  ──▶ all expected voters wait, and this name is the first ──▶ create the cluster
//!         └───────────────────── otherwise
//! ```
//!
//! A new node cannot verify certificates yet, so messages carry HMACs. That of a request covers the sender's TLS key, so nobody
//! else can use it. That of a reply covers the request's.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::NodeAddress;
use bytes::Bytes;
use control::command::{Command, Refusal};
use control::state::{PoolStep, Role, Worker};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use identity::{Certificate, Identity, Trust};
use node::offer::ImageServer;
use pages::LinkError;
use pages::endpoint::{Limits, StartError, Tuning};
use pages::join::{ALPN_JOIN, MESSAGE_BYTES_MAX, ask_unverified};
use pages::server::{Admits, Handler, RequestHandler, Server, Service, Setup};
use ring::hmac;
use serde::{Deserialize, Serialize};
use types::Name;
use uuid::Uuid;

use crate::join::{self, Admitted, JoinError, Reply, RequestKind};
use crate::seal::{Passphrase, SealError};
use crate::{ClusterError, Membership, discovery};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time without a heartbeat after which a lost worker is removed.
const WORKER_EXPIRY: Duration = Duration::from_mins(5);

/// A request for admission.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Application {
    pub(crate) name: Name,
    pub(crate) role: Role,
    /// Keeps an earlier reply from being replayed.
    pub(crate) nonce: Uuid,
    pub(crate) tag: Vec<u8>,
}

impl Application {
    fn request_message(&self, sender: &Certificate) -> Vec<u8> {
        encode(&("request", sender.peer().node, sender.key_digest(), &self.name, self.role, self.nonce))
    }

    fn reply_message(&self, reply: &[u8]) -> Vec<u8> {
        encode(&("reply", &self.tag, reply))
    }

    fn verify(&self, key: &hmac::Key, sender: &Certificate) -> Result<(), Reply> {
        let secret = if self.role == Role::Voter { "CA passphrase" } else { "join secret" };
        hmac::verify(key, &self.request_message(sender), &self.tag).map_err(|_| Reply::Refused {
            message: format!("the voter has another {secret}"),
            remedy: format!("give all nodes the same {secret}"),
        })
    }

    fn sign_reply(&self, key: &hmac::Key, reply: &Reply) -> Reply {
        let reply = encode(reply);
        Reply::Signed { tag: hmac::sign(key, &self.reply_message(&reply)).as_ref().to_vec(), reply }
    }

    fn open_reply(&self, key: &hmac::Key, reply: Reply) -> Result<Reply, JoinError> {
        match reply {
            Reply::Signed { reply, tag } if hmac::verify(key, &self.reply_message(&reply), &tag).is_ok() => {
                join::decode_reply(&reply)
            }
            other => Err(join::unexpected(other)),
        }
    }
}

/// A node that has no cluster yet.
pub struct Candidate {
    identity: Arc<Identity>,
    name: Name,
    /// The number of voters that a new cluster has, if this node is one of them.
    expected_voters: Option<u8>,
    key: hmac::Key,
}

/// The next step of a [`Candidate`].
pub enum Outcome {
    /// Store these credentials.
    Join(Box<Admitted>),
    /// Create the cluster.
    Create,
    /// Try again, for this reason.
    Wait(String),
}

impl Candidate {
    /// Prepares a node's requests. `secret` is the CA's passphrase for a voter, and the join secret for a worker.
    #[must_use]
    pub fn new(identity: Arc<Identity>, name: Name, expected_voters: Option<u8>, secret: &Passphrase) -> Arc<Self> {
        Arc::new(Self { identity, name, expected_voters, key: secret.join_key() })
    }

    /// Tells other voters that this one waits too, until the server is stopped. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    pub fn listen(self: &Arc<Self>, listen: SocketAddr) -> Result<Server, StartError> {
        let handler = Handler::Ask {
            answers: Arc::clone(self) as _,
            request_bytes_max: MESSAGE_BYTES_MAX,
            request_timeout: REQUEST_TIMEOUT,
        };
        Server::start(Setup {
            listen,
            identity: &self.identity,
            trust: Trust::new(),
            store: ImageServer::empty(Trust::new()),
            services: vec![Service { alpn: ALPN_JOIN, handler, admits: Admits::Strangers }],
            tuning: Tuning::default(),
            limits: Limits::default(),
        })
    }

    /// Asks every address of `voters` once.
    pub async fn poll(&self, voters: &[NodeAddress]) -> Outcome {
        let (addresses, failure) = discovery::resolve(voters).await;
        let mut replies: FuturesUnordered<_> =
            addresses.into_iter().map(|to| async move { (to, self.ask(to).await) }).collect();
        let mut failures = BTreeSet::from_iter(failure);
        let mut waiting = BTreeSet::from([self.name.clone()]);
        while let Some((address, reply)) = replies.next().await {
            let error = match reply {
                Ok(Reply::Admitted(admitted)) => return Outcome::Join(admitted),
                Ok(Reply::Waiting(name)) => {
                    waiting.insert(name);
                    continue;
                }
                other => other.map_or_else(|error| error, join::unexpected),
            };
            failures.insert(match error {
                JoinError::Refused { message, remedy } => format!("{address}: {message} ({remedy})"),
                JoinError::Unable { message } => format!("{address}: {message}"),
                JoinError::Unreachable(error @ LinkError::Unreachable { .. }) => {
                    format!("{error} (if that voter has started, allow UDP port {} between the nodes)", address.port())
                }
                JoinError::Unreachable(error) => error.to_string(),
                other => other.to_string(),
            });
        }
        // A voter that does not respond may have a cluster.
        match self.expected_voters.filter(|_| failures.is_empty()) {
            None => Outcome::Wait(Vec::from_iter(failures).join("; ").replace(char::is_control, " ")),
            Some(expected) if waiting.len() < usize::from(expected) => {
                Outcome::Wait(format!("{} of {expected} voters have started", waiting.len()))
            }
            Some(_) if waiting.first() == Some(&self.name) => Outcome::Create,
            Some(_) => Outcome::Wait("the voter with the first name creates the cluster".to_owned()),
        }
    }

    fn application(&self) -> Application {
        let role = if self.expected_voters.is_some() { Role::Voter } else { Role::Learner };
        let unsigned = Application { name: self.name.clone(), role, nonce: Uuid::now_v7(), tag: Vec::new() };
        let tag = hmac::sign(&self.key, &unsigned.request_message(self.identity.certificate()));
        Application { tag: tag.as_ref().to_vec(), ..unsigned }
    }

    async fn ask(&self, address: SocketAddr) -> Result<Reply, JoinError> {
        let send = async |request: Bytes| {
            ask_unverified(&self.identity, address, request, REQUEST_TIMEOUT).await.map_err(JoinError::Unreachable)
        };

        let clock = send(join::encode_request(&RequestKind::Clock)).await?;
        join::check_voter_format(address, &clock)?;
        if let Reply::Clock { unix_ms } = join::decode_reply(&clock)? {
            join::check_skew(address, unix_ms)?;
        }

        let application = self.application();
        let reply = send(join::encode_request(&RequestKind::Form(application.clone()))).await?;
        application.open_reply(&self.key, join::decode_reply(&reply)?)
    }
}

impl RequestHandler for Candidate {
    fn answer(&self, presented: Certificate, request: Bytes) -> BoxFuture<'static, Bytes> {
        let reply = join::read(&request).and_then(|request| match request.kind {
            RequestKind::Clock => Ok(Reply::Clock { unix_ms: identity::clock::now_ms() }),
            RequestKind::Form(application) if application.role == Role::Voter => {
                application.verify(&self.key, &presented)?;
                Ok(application.sign_reply(&self.key, &Reply::Waiting(self.name.clone())))
            }
            _ => Ok(Reply::Elsewhere { message: "this voter has no cluster yet".to_owned() }),
        });
        Box::pin(std::future::ready(join::encode(&reply.unwrap_or_else(|refusal| refusal))))
    }
}

/// The keys by which a voter admits nodes.
pub(crate) struct Secrets {
    of_voters: hmac::Key,
    of_workers: hmac::Key,
}

impl Secrets {
    pub(crate) fn read(passphrase_file: &Path, join_secret_file: &Path) -> Result<Self, SealError> {
        let key = |path| Passphrase::read(path).map(|secret| secret.without_byte_order_mark().join_key());
        Ok(Self { of_voters: key(passphrase_file)?, of_workers: key(join_secret_file)? })
    }
}

impl Membership {
    pub(crate) async fn admit_by_secret(&self, presented: &Certificate, application: &Application) -> Reply {
        let Some(secrets) = &self.secrets else {
            return Reply::Elsewhere { message: "this voter runs without --join-secret-file".to_owned() };
        };
        let (key, expires_after_s) = match application.role {
            Role::Voter => (&secrets.of_voters, u64::MAX),
            Role::Learner => (&secrets.of_workers, WORKER_EXPIRY.as_secs()),
        };
        if let Err(refusal) = application.verify(key, presented) {
            return refusal;
        }
        let Application { name, role, .. } = application;
        let admitting = async {
            let state = self.read().await?;
            // The node keeps asking, which must not fill the log.
            if state.nodes.values().any(|node| node.facts.name == *name) {
                return Err(Refusal::NameTaken(name.clone()).into());
            }
            let worker = Worker { proven: presented.key_digest(), expires_after_s, has_expired: false };
            self.propose_with(None, Command::Pool(PoolStep::Admit(presented.peer().node, name.clone(), worker))).await
        };
        let reply = match admitting.await {
            Ok(_) => self.issue(presented, name, *role),
            Err(ClusterError::Refused(refusal @ Refusal::NameTaken(_))) => Reply::Refused {
                message: refusal.to_string(),
                remedy: format!("if that node has lost its disk, run `farfork node rm {name}` on another voter"),
            },
            Err(ClusterError::Refused(refusal)) => join::refused(&refusal),
            Err(error) => Reply::Elsewhere { message: error.to_string() },
        };
        application.sign_reply(key, &reply)
    }
}

fn encode(message: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(message).expect("serialization cannot fail")
}

#[cfg(test)]
mod tests {
    use types::NodeId;

    use super::*;

    fn candidate(secret: &[u8]) -> Candidate {
        let identity = Identity::generate(NodeId::from_uuid(Uuid::from_u128(1)), identity::Role::Learner).unwrap();
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
        Candidate { identity: Arc::new(identity), name: Name::parse("a").unwrap(), expected_voters: None, key }
    }

    #[tokio::test]
    async fn dropped_packets_are_reported_with_the_udp_port() {
        let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = silent.local_addr().unwrap();

        let Outcome::Wait(cause) = candidate(b"secret").poll(&[address.into()]).await else { panic!("no voter has responded") };
        assert!(cause.contains(&format!("allow UDP port {}", address.port())), "{cause}");
    }

    #[test]
    fn messages_cannot_be_forged_changed_or_replayed() {
        let [own, stranger] = [candidate(b"secret"), candidate(b"guess")];
        let request = own.application();
        assert!(request.verify(&own.key, own.identity.certificate()).is_ok());
        assert!(request.verify(&own.key, stranger.identity.certificate()).is_err(), "relayed with another key");
        assert!(stranger.application().verify(&own.key, stranger.identity.certificate()).is_err());
        assert!(Application { role: Role::Voter, ..request.clone() }.verify(&own.key, own.identity.certificate()).is_err());

        let reply = Reply::Waiting(own.name.clone());
        assert_eq!(request.open_reply(&own.key, request.sign_reply(&own.key, &reply)).unwrap(), reply);
        for bad in [reply.clone(), request.sign_reply(&stranger.key, &reply), own.application().sign_reply(&own.key, &reply)] {
            assert!(request.open_reply(&own.key, bad).is_err());
        }
    }
}
