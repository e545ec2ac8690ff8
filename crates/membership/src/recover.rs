//! Recovery of a cluster that has lost its majority, from the data directory of one voter (decision 78).
//!
//! The voter gets a new ID, and a new log with its state, in which all earlier members are revoked. The files are then installed
//! as by a [repair](crate::repair), so a recovery can be interrupted and run again.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use consensus::recovery::Replayed;
use consensus::{Disk, DiskError};
use control::State;
use identity::Authority;
use node::DataDirectory;
use types::NodeId;

use crate::files::{LOG, Member, MemberFilesError};
use crate::join::Admitted;
use crate::repair::{self, RECOVERED_LOG, Repair, Repaired};
use crate::seal::Passphrase;

/// A recovery that has changed nothing yet.
pub struct Recovery {
    data: DataDirectory,
    member: Member,
    authority: Authority,
    log: Replayed,
}

/// The state of a data directory that is to be recovered.
pub enum Begun {
    /// The recovery can be examined and carried out.
    Ready(Box<Recovery>),
    /// An interrupted recovery or repair has been completed.
    Completed(Repaired),
}

impl Recovery {
    /// Reads the data directory of a stopped voter.
    ///
    /// # Errors
    /// Fails if the node is not a voter, the passphrase is wrong, or the log is damaged or empty.
    pub fn begin(data: DataDirectory, passphrase: &Passphrase) -> Result<Begun, MemberFilesError> {
        if repair::is_unfinished(&data)? {
            return Repair::begin(data)?.install().map(Begun::Completed);
        }
        let directory = data.path().to_owned();
        let member = Member::open(&data)?.ok_or_else(|| MemberFilesError::Alone { directory: directory.clone() })?;
        let unrecoverable = |why: String| MemberFilesError::Unrecoverable { directory: directory.clone(), why };
        if member.sealed.is_none() {
            return Err(unrecoverable("its node is not a voter".to_owned()));
        }
        let authority = member.authority(&data, passphrase)?;
        let log = match Member::log(&data).and_then(|disk| Ok(Replayed::read(&disk)?)) {
            Err(MemberFilesError::Log(error @ DiskError::Damaged { .. })) => return Err(unrecoverable(error.to_string())),
            log => log?.ok_or_else(|| unrecoverable("its log is empty".to_owned()))?,
        };
        Ok(Begun::Ready(Box::new(Self { data, member, authority, log })))
    }

    /// Returns the cluster's state, as far as this voter knows it.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.log.state
    }

    /// Returns the voter's present ID.
    #[must_use]
    pub fn node(&self) -> NodeId {
        NodeId::from_uuid(self.data.node())
    }

    /// Returns the term and the index of the last entry in the voter's log.
    #[must_use]
    pub fn last_entry(&self) -> (u64, u64) {
        self.log.last_entry()
    }

    /// Makes the voter the only member. Its address is corrected when it starts.
    ///
    /// # Errors
    /// Fails if a file cannot be written. Running the recovery again continues it.
    pub fn finish(self) -> Result<Repaired, MemberFilesError> {
        let survivor = self.node();
        let Self { data, member, authority, mut log } = self;
        let (name, sealed) = (member.place.name.clone(), member.sealed.clone());
        let address = log.state.nodes.get(&survivor).map_or(SocketAddr::from(([127, 0, 0, 1], 0)), |node| node.facts.address);
        Repair::admit_locally(data, member, |data, identity| {
            control::apply::recover(&mut log.state, survivor, (identity.node(), identity.certificate().key_digest()));
            log.state.revoked.extend(&log.members);
            data.remove(RECOVERED_LOG).map_err(|source| repair::failed(data, LOG, source))?;
            log.write(&Disk::create(&data.path().join(RECOVERED_LOG))?, identity.node(), &address.to_string())?;
            let certificate = authority.issue(identity.certificate(), &name, identity::Role::Voter)?;
            Ok(Admitted { certificate, root: authority.root_pem().to_owned(), sealed, seeds: Vec::new() })
        })
    }
}

/// Returns the nodes that are revoked according to the log of a stopped member.
///
/// # Errors
/// Fails if the log is damaged or cannot be read.
pub fn revoked_nodes(data: &DataDirectory) -> Result<BTreeSet<NodeId>, MemberFilesError> {
    let log = Replayed::read(&Member::log(data)?)?;
    Ok(log.map(|log| log.state.revoked).unwrap_or_default())
}
