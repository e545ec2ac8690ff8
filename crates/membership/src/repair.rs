//! Recovery of a member whose Raft log is damaged or missing. A voter that has lost the record of its votes must not vote
//! again. So the node gets a new ID and key, and rejoins under its old name, with a signature by its old key. The old ID is
//! revoked.
//!
//! ```text
//!  damaged ──begin──▶ asking ──ask──▶ admitted ──install──▶ repaired, under a new ID
//!               repair.json: new     repair.json: and       repair.json is gone
//!               ID and key           the voter's reply
//! ```
//!
//! A repair may be interrupted at any time and run again. Until the node is admitted, the directory still belongs to the old
//! node, and the request is repeated with the same new ID and key. After that no voter is needed: the remaining steps use
//! `repair.json`, each is idempotent, and the node cannot start before the last one. An unreadable log is renamed, never
//! deleted.

use std::net::SocketAddr;
use std::time::UNIX_EPOCH;

use consensus::{Disk, DiskError, StateMachine};
use futures_util::future::BoxFuture;
use identity::{Identity, Root};
use node::DataDirectory;
use node::quic::{CERTIFICATE, KEY};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use types::{Name, NodeId};
use uuid::Uuid;

use crate::files::{AUTHORITY, LOG, Member, MemberFilesError, MemberRecord, SEALED, read, write};
use crate::join::{self, Admitted, JoinError};

const FORMAT: u32 = 1;
const PLAN: &str = "repair.json";
/// The new log of a recovery, until it takes the place of the old one.
pub(crate) const RECOVERED_LOG: &str = "raft.recovered";

/// A member that is being repaired.
pub struct Repair {
    data: DataDirectory,
    place: MemberRecord,
    root: Root,
    plan: Plan,
    /// Whether the new node ID was just generated, so that no voter has seen it yet.
    is_new: bool,
}

/// The result of a repair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repaired {
    /// The node's new ID.
    pub node: Uuid,
    /// The node's name, which is unchanged.
    pub name: Name,
    /// Whether the node is a voter.
    pub is_voter: bool,
    /// Name under which the damaged log was kept in the data directory, or `None` if there was no log.
    pub set_aside: Option<String>,
}

/// Reason why a repair failed.
#[derive(Debug, Error)]
pub enum RepairError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Place(#[from] MemberFilesError),
    /// The voters did not admit the node.
    #[error(transparent)]
    NotLetIn(#[from] JoinError),
}

/// The node's new identity, as stored in `repair.json`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Plan {
    format: u32,
    node: Uuid,
    key: String,
    /// Self-signed certificate, which proves to voters that the node has the key.
    certificate: String,
    given: Option<Admission>,
}

/// The voter's reply, and other inputs of the installation steps.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Admission {
    name: Name,
    /// New name of the damaged log, or `None` if there was no log.
    set_aside: Option<String>,
    admitted: Admitted,
}

type Step = fn(&mut DataDirectory, &Plan, &Admission) -> Result<(), MemberFilesError>;

/// The steps that install the new identity and an empty log in the data directory, in order. Each step is idempotent.
const STEPS: [Step; 9] = [
    set_log_aside,
    create_log,
    |data, _, given| write(data, AUTHORITY, given.admitted.root.as_bytes()),
    |data, _, given| given.admitted.sealed.as_ref().map_or(Ok(()), |sealed| write(data, SEALED, &sealed.to_bytes())),
    |data, plan, _| write(data, KEY, plan.key.as_bytes()),
    |data, _, given| write(data, CERTIFICATE, given.admitted.certificate.as_bytes()),
    |data, plan, _| data.become_node(plan.node).map_err(|source| failed(data, "node.json", source)),
    |data, _, given| MemberRecord::of(&given.name, given.admitted.seeds.clone()).write(data),
    // Removing the repair plan completes the repair, and allows the node to start again.
    |data, _, _| data.remove(PLAN).map_err(|source| failed(data, PLAN, source)),
];

/// Returns whether a voter has admitted the node under its new ID, but the repair was interrupted before it finished.
///
/// # Errors
/// Fails if `repair.json` cannot be read.
pub(crate) fn is_unfinished(data: &DataDirectory) -> Result<bool, MemberFilesError> {
    Ok(Plan::read(data)?.is_some_and(|plan| plan.given.is_some()))
}

impl Repair {
    /// Starts a repair in the data directory of a stopped node, or continues an interrupted repair.
    ///
    /// # Errors
    /// Fails if the member's files cannot be read, or if there is nothing to repair. The directory is unchanged.
    pub fn begin(data: DataDirectory) -> Result<Self, MemberFilesError> {
        let plan = Plan::read(&data)?;
        let member = Member::read(&data)?.ok_or_else(|| MemberFilesError::Alone { directory: data.path().to_owned() })?;
        if plan.as_ref().is_none_or(|plan| plan.given.is_none()) {
            check_damaged(&data)?;
            // An interrupted recovery may have left its log.
            data.remove(RECOVERED_LOG).map_err(|source| failed(&data, LOG, source))?;
        }
        let is_new = plan.is_none();
        let plan = plan.map_or_else(Plan::generate, Ok)?;
        Ok(Self { data, place: member.place, root: member.root, plan, is_new })
    }

    /// Gives the node a new identity that `admit` certifies, and the log that it has written to [`RECOVERED_LOG`].
    pub(crate) fn admit_locally(
        data: DataDirectory,
        member: Member,
        admit: impl FnOnce(&DataDirectory, &Identity) -> Result<Admitted, MemberFilesError>,
    ) -> Result<Repaired, MemberFilesError> {
        let mut repair = Self { data, place: member.place, root: member.root, plan: Plan::generate()?, is_new: true };
        let identity = Identity::from_pem(repair.plan.certificate.as_bytes(), repair.plan.key.as_bytes())?;
        let admitted = admit(&repair.data, &identity)?;
        repair.record_admission(admitted)?;
        repair.install()
    }

    /// Whether a voter has already admitted the node, so that no request is needed.
    #[must_use]
    pub fn is_admitted(&self) -> bool {
        self.plan.given.is_some()
    }

    /// Returns the last known addresses of the voters.
    #[must_use]
    pub fn seeds(&self) -> Vec<SocketAddr> {
        self.place.seeds.iter().filter_map(|seed| seed.parse().ok()).collect()
    }

    /// Requests admission from these voters, one after the other.
    ///
    /// # Errors
    /// Fails if the node is not admitted. The directory still belongs to the old node, and is unchanged if no voter has
    /// received the request.
    pub fn ask<'a>(&'a mut self, voters: &'a [SocketAddr]) -> BoxFuture<'a, Result<(), RepairError>> {
        Box::pin(async move {
            let old = old_identity(&self.data)?;
            let (certificate, key) = (self.plan.certificate.as_bytes(), self.plan.key.as_bytes());
            let new = Identity::from_pem(certificate, key).map_err(MemberFilesError::from)?;
            // Voters bind an ID to a single key. Persist the new ID and key first, so that an interrupted repair reuses them.
            self.plan.write(&self.data)?;
            match join::replace(&new, &old, voters, self.root.fingerprint()).await {
                Ok(admitted) => Ok(self.record_admission(admitted)?),
                Err(error) => {
                    if self.is_new && matches!(error, JoinError::Unreachable(_) | JoinError::Key(_)) {
                        self.data.remove(PLAN).map_err(|source| failed(&self.data, PLAN, source))?;
                    }
                    Err(error.into())
                }
            }
        })
    }

    /// Persists the voter's reply. After this, the data directory can no longer be used under the node's old identity.
    fn record_admission(&mut self, admitted: Admitted) -> Result<(), MemberFilesError> {
        let given = Identity::from_pem(admitted.certificate.as_bytes(), self.plan.key.as_bytes())?;
        if *given.node().as_uuid() != self.plan.node {
            let detail = format!("the issued certificate belongs to node {}", given.node());
            return Err(MemberFilesError::Damaged { directory: self.data.path().to_owned(), file: PLAN, detail });
        }
        let has_log = self.data.has(LOG).map_err(|source| failed(&self.data, LOG, source))?;
        let set_aside = if has_log { Some(self.free_name()?) } else { None };
        self.plan.given = Some(Admission { name: self.place.name.clone(), set_aside, admitted });
        self.plan.write(&self.data)
    }

    /// Returns an unused name for the damaged log, so that nothing is overwritten.
    fn free_name(&self) -> Result<String, MemberFilesError> {
        let now = identity::clock::wall().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        for seconds in now.. {
            let is_recovery = self.data.has(RECOVERED_LOG).map_err(|source| failed(&self.data, LOG, source))?;
            let name = format!("{LOG}.{}-{seconds}", if is_recovery { "old" } else { "damaged" });
            if !self.data.has(&name).map_err(|source| failed(&self.data, LOG, source))? {
                return Ok(name);
            }
        }
        unreachable!("the range of timestamps is unbounded")
    }

    /// Installs the new identity and an empty log in the data directory.
    ///
    /// # Errors
    /// Fails if a file cannot be written. Running the repair again continues it.
    ///
    /// # Panics
    /// If the node has not been admitted; see [`Repair::is_admitted`].
    pub fn install(mut self) -> Result<Repaired, MemberFilesError> {
        self.run_steps(STEPS.len())?;
        let Admission { name, set_aside, admitted } = self.plan.given.expect("the node has been admitted");
        Ok(Repaired { node: self.plan.node, name, is_voter: admitted.sealed.is_some(), set_aside })
    }

    fn run_steps(&mut self, count: usize) -> Result<(), MemberFilesError> {
        let given = self.plan.given.as_ref().expect("the node has been admitted");
        STEPS[..count].iter().try_for_each(|step| step(&mut self.data, &self.plan, given))
    }
}

impl Plan {
    fn generate() -> Result<Self, MemberFilesError> {
        let node = Uuid::now_v7();
        let identity = Identity::generate(NodeId::from_uuid(node), identity::Role::Learner)?;
        let (key, certificate) = (identity.key_pem().to_owned(), identity.certificate_pem().to_owned());
        Ok(Self { format: FORMAT, node, key, certificate, given: None })
    }

    fn read(data: &DataDirectory) -> Result<Option<Self>, MemberFilesError> {
        let Some(bytes) = read(data, PLAN)? else { return Ok(None) };
        let plan = serde_json::from_slice::<Self>(&bytes).ok().filter(|plan| plan.format == FORMAT);
        let damaged = || MemberFilesError::Damaged {
            directory: data.path().to_owned(),
            file: PLAN,
            detail: "it is malformed, or was written by another version of farfork".to_owned(),
        };
        plan.ok_or_else(damaged).map(Some)
    }

    fn write(&self, data: &DataDirectory) -> Result<(), MemberFilesError> {
        write(data, PLAN, &serde_json::to_vec_pretty(self).expect("serialization cannot fail"))
    }
}

/// Checks that the log is damaged. An I/O error is not damage, and a node with an intact log must keep its ID.
fn check_damaged(data: &DataDirectory) -> Result<(), MemberFilesError> {
    let opened = Member::log(data).and_then(|disk| Ok(StateMachine::open(disk)?));
    match opened {
        Ok(_) => Err(MemberFilesError::Whole { directory: data.path().to_owned() }),
        Err(MemberFilesError::Log(DiskError::Damaged { what })) => {
            tracing::info!(what, "the log is damaged");
            Ok(())
        }
        Err(error) => Err(error),
    }
}

/// Reads the node's old key and certificate. Missing files are not regenerated, since only the old key can prove the node's
/// identity to the voters.
fn old_identity(data: &DataDirectory) -> Result<Identity, MemberFilesError> {
    let missing = |file| MemberFilesError::Missing { directory: data.path().to_owned(), file };
    let certificate = read(data, CERTIFICATE)?.ok_or_else(|| missing(CERTIFICATE))?;
    let key = read(data, KEY)?.ok_or_else(|| missing(KEY))?;
    Ok(Identity::from_pem(&certificate, &key)?)
}

fn set_log_aside(data: &mut DataDirectory, _: &Plan, given: &Admission) -> Result<(), MemberFilesError> {
    let Some(name) = &given.set_aside else { return Ok(()) };
    // The name for the damaged log was unused when it was chosen. If a file has that name now, this step has already run, and
    // the current log is the new log.
    let of = |source| failed(data, LOG, source);
    if data.has(name).map_err(of)? { Ok(()) } else { data.rename(LOG, name).map_err(of) }
}

fn create_log(data: &mut DataDirectory, _: &Plan, _: &Admission) -> Result<(), MemberFilesError> {
    let of = |source| failed(data, LOG, source);
    if data.has(RECOVERED_LOG).map_err(of)? {
        data.rename(RECOVERED_LOG, LOG).map_err(of)?;
    } else if !data.has(LOG).map_err(of)? {
        drop(Disk::create(&data.path().join(LOG))?);
    }
    Ok(())
}

pub(crate) fn failed(data: &DataDirectory, file: &'static str, source: std::io::Error) -> MemberFilesError {
    MemberFilesError::File { directory: data.path().to_owned(), file, source }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use identity::Certificate;

    use super::*;
    use crate::seal::Passphrase;
    use node::quic::Credentials;

    /// Creates the data directory of a cluster's first member, with `log` as the contents of its Raft log. Returns the repair
    /// begun on that directory, and the reply that a voter would send.
    fn damaged(path: &Path, log: Option<&[u8]>) -> (Repair, Admitted) {
        let data = DataDirectory::open(&path.join("data")).unwrap();
        let credentials = Credentials::open(&data, None).unwrap();
        let (passphrase, _) = Passphrase::read_or_generate(&path.join("passphrase")).unwrap();
        let name = Name::parse("node-1").unwrap();
        let member = Member::begin(&data, &credentials.identity, &name, "192.0.2.1:7117", &passphrase).unwrap();
        fs::write(path.join("data/images/kept"), "an image").unwrap();
        match log {
            Some(log) => fs::write(data.path().join(LOG), log).unwrap(),
            None => fs::remove_file(data.path().join(LOG)).unwrap(),
        }
        let authority = member.authority(&data, &passphrase).unwrap();
        let repair = Repair::begin(data).unwrap();
        let shown = Certificate::from_pem(repair.plan.certificate.as_bytes()).unwrap();
        let admitted = Admitted {
            certificate: authority.issue(&shown, &name, identity::Role::Voter).unwrap(),
            root: authority.root_pem().to_owned(),
            sealed: member.sealed,
            seeds: vec!["192.0.2.2:7117".to_owned()],
        };
        (repair, admitted)
    }

    fn open(path: &Path) -> DataDirectory {
        DataDirectory::open(&path.join("data")).unwrap()
    }

    #[test]
    fn repair_resumes_after_interruption_at_any_step() {
        for (taken, log) in (0..=STEPS.len()).flat_map(|taken| [(taken, Some(&b"not a log"[..])), (taken, None)]) {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path();
            let (mut repair, admitted) = damaged(path, log);
            let (old, new) = (repair.data.node(), repair.plan.node);
            repair.record_admission(admitted).unwrap();
            repair.run_steps(taken).unwrap();
            drop(repair);
            if taken < STEPS.len() {
                // A partly repaired node cannot start, and needs no further request to a voter.
                assert!(matches!(Member::open(&open(path)), Err(MemberFilesError::Unfinished { .. })), "after {taken} steps");
                let repair = Repair::begin(open(path)).unwrap();
                assert!(repair.is_admitted());
                let repaired = repair.install().unwrap();
                assert_eq!((repaired.node, repaired.name.as_str(), repaired.is_voter), (new, "node-1", true));
                let left = repaired.set_aside.map(|name| fs::read(path.join("data").join(name)).unwrap());
                assert_eq!(left.as_deref(), log, "the damaged log is kept");
            }
            let data = open(path);
            assert!(data.node() == new && new != old);
            let member = Member::open(&data).unwrap().unwrap();
            assert_eq!(member.place, MemberRecord::of(&Name::parse("node-1").unwrap(), vec!["192.0.2.2:7117".to_owned()]));
            let credentials = Credentials::open(&data, Some(&member.root)).unwrap();
            assert_eq!(*credentials.identity.node().as_uuid(), new);
            assert!(Member::log(&data).is_ok() && !data.has(PLAN).unwrap());
            assert_eq!(fs::read_to_string(path.join("data/images/kept")).unwrap(), "an image");
            assert!(matches!(Repair::begin(data), Err(MemberFilesError::Whole { .. })), "a second repair is refused");
        }
    }

    #[test]
    fn unadmitted_repair_keeps_the_old_node_and_reuses_the_new_id() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let (repair, _) = damaged(path, None);
        let new_id = repair.plan.node;
        repair.plan.write(&repair.data).unwrap();
        drop(repair);
        assert!(Member::open(&open(path)).unwrap().is_some(), "the old member can still be opened");
        let again = Repair::begin(open(path)).unwrap();
        assert!(again.plan.node == new_id && !again.is_new && !again.is_admitted());
        drop(again);
        fs::write(path.join("data").join(PLAN), "{}").unwrap();
        assert!(matches!(Repair::begin(open(path)), Err(MemberFilesError::Damaged { file: PLAN, .. })));
        fs::remove_file(path.join("data").join(PLAN)).unwrap();
        fs::remove_file(path.join("data/cluster.json")).unwrap();
        assert!(matches!(Repair::begin(open(path)), Err(MemberFilesError::Alone { .. })));
    }
}
