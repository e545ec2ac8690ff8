//! The saves that this node keeps as the standby of machines (docs/design/survival.md).
//!
//! ```text
//!  store the images ─▶ write the note ─▶ take its machines out of older notes ─▶ delete their older images
//! ```
//!
//! One note has all machines of a save, so a group never returns to two different instants. While a note has an image, the catalog
//! leaves that alone.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use api::ErrorCode;
use control::catalog::names;
use control::state::ImageKey;
use membership::{LocalNode, OperationError};
use node::NodeError;
use node::settings::Record;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use store::Store;
use tokio::time::Instant;
use types::{Digest, Epoch, FullName, MachineId, NodeId};

use crate::saved::{ResumedMachine, SavedMachine};

const KIND: &str = "standby-save-1";
/// Time for which a removal refuses the saves that it has overtaken. No request takes that long.
const REMOVAL_TERM: Duration = Duration::from_mins(10);

/// The place of a save among those of its machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// The cluster's digest, which changes with a recovery. Outside a cluster it is random for each process.
    pub era: Digest,
    /// The machine's epoch, which grows with each change of its owner.
    pub epoch: Epoch,
    /// A number that grows with each save by the owner's process.
    pub ticket: u64,
}

impl Order {
    /// Returns whether a request with this order is later than one that has arrived before it.
    fn follows(self, earlier: Self) -> bool {
        self.era != earlier.era || (self.epoch, self.ticket) > (earlier.epoch, earlier.ticket)
    }
}

/// The state of a machine, or of the machines of a group, at one instant.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Save {
    /// The fingerprint of the CA of the machines' cluster, or [`SavedMachine::no_authority`].
    pub authority: Digest,
    /// The node that ran the machines.
    pub node: NodeId,
    /// The instant, in milliseconds since the Unix epoch.
    pub unix_ms: u64,
    /// The machines, in the order of their IDs.
    pub parts: Vec<Part>,
}

/// One machine of a [`Save`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Part {
    /// The image with its memory and its disk.
    pub image: ImageKey,
    /// Its settings and history.
    pub record: Record,
    /// The place of this save among those of the machine.
    pub order: Order,
}

impl Part {
    /// Returns the name of the image in the store. It is that of a paused machine, which the part may become.
    #[must_use]
    pub fn file(&self) -> FullName {
        names::paused(self.record.id, &self.image)
    }
}

impl Save {
    /// Returns whether a name in the store is the image of a save of a single machine.
    #[must_use]
    pub fn owns(store: &Store, name: &FullName) -> bool {
        let note = names::paused_machine(&name.name).and_then(|id| store.notes().get::<Note>(KIND, id));
        note.is_some_and(|note| note.save.parts.iter().any(|part| part.file() == *name))
    }

    /// Returns the records of the saved machines in a node's store that may still return from there.
    pub(crate) fn records(local: &LocalNode) -> Vec<Record> {
        let state = local.stale_state();
        let may_return = |record: &Record| local.member().is_err() || state.protections.contains_key(&record.id);

        let parts = local.store().notes().all::<Note>(KIND).into_iter().flat_map(|note| note.save.parts);
        parts.map(|part| part.record).filter(may_return).collect()
    }

    fn key(&self) -> String {
        match self.parts.as_slice() {
            [part] => part.record.id.to_string(),
            parts => {
                let ids = Vec::from_iter(parts.iter().flat_map(|part| part.record.id.as_uuid().into_bytes()));
                format!("group-{:.32}", Digest::of(&ids).to_string())
            }
        }
    }
}

/// A note. Its key stays the same when machines are taken out of it.
#[derive(Serialize, Deserialize)]
struct Note {
    key: String,
    save: Save,
}

/// The facts of a machine's save that are needed often.
#[derive(Clone, Debug)]
pub struct Kept {
    /// The key of its note, which the machines of one save share.
    pub key: String,
    /// As [`Save::authority`].
    pub authority: Digest,
    /// As [`Part::image`].
    pub image: ImageKey,
    /// As [`Part::order`].
    pub order: Order,
}

/// The saves in this node's store.
pub struct StandbySaves {
    local: Arc<LocalNode>,
    /// The saves of each machine, the latest last. It has several only after a crash between two steps.
    index: Mutex<BTreeMap<MachineId, Vec<Kept>>>,
    /// Held during each change. Has the order and the time of each recent removal.
    removals: Mutex<HashMap<MachineId, (Order, Instant)>>,
}

impl StandbySaves {
    /// Reads the notes of a node's store.
    #[must_use]
    pub fn open(local: &Arc<LocalNode>) -> Arc<Self> {
        let this = Self { local: Arc::clone(local), index: Mutex::default(), removals: Mutex::default() };

        let mut notes: Vec<Note> = local.store().notes().all(KIND);
        notes.sort_by_key(|note| note.save.unix_ms);
        for note in &notes {
            this.add_to_index(note);
        }
        Arc::new(this)
    }

    /// Returns a machine's latest save.
    #[must_use]
    pub fn latest(&self, id: MachineId) -> Option<Kept> {
        self.index.lock().get(&id)?.last().cloned()
    }

    /// Returns the machines whose latest save `is_wanted` accepts.
    pub fn select(&self, is_wanted: impl Fn(MachineId, &Kept) -> bool) -> Vec<(MachineId, Order)> {
        let index = self.index.lock();
        let latest = index.iter().filter_map(|(id, all)| Some((*id, all.last()?)));
        latest.filter(|(id, kept)| is_wanted(*id, kept)).map(|(id, kept)| (id, kept.order)).collect()
    }

    /// Returns whether a name in the store is the image of a save.
    #[must_use]
    pub fn owns(&self, name: &FullName) -> bool {
        let Some(id) = names::paused_machine(&name.name) else { return false };
        self.index.lock().get(&id).is_some_and(|all| all.iter().any(|kept| names::paused(id, &kept.image) == *name))
    }

    /// Calls `decide` with a machine's latest save, while no save is added or removed. The save has only the machines whose latest
    /// it is. Blocks.
    pub fn with_latest<T>(&self, id: MachineId, decide: impl FnOnce(Save) -> Option<T>) -> Option<T> {
        let _no_changes = self.removals.lock();
        let Note { key, mut save } = self.local.store().notes().get(KIND, self.latest(id)?.key)?;

        save.parts.retain(|part| self.latest(part.record.id).is_some_and(|kept| kept.key == key));
        decide(save)
    }

    /// Makes a save the latest of its machines, if `admit` allows that. Its images must be in the store. Blocks on the disk.
    ///
    /// # Errors
    /// Fails if `admit` does, if a later save or removal has overtaken this one, or if the store cannot be written.
    pub fn add(&self, save: Save, admit: impl FnOnce() -> Result<(), OperationError>) -> Result<(), OperationError> {
        let removals = self.removals.lock();
        let ids = Vec::from_iter(save.parts.iter().map(|part| part.record.id));
        let new_files = Vec::from_iter(save.parts.iter().map(Part::file));

        let is_overtaken = |part: &Part| {
            let removal = removals.get(&part.record.id).map(|(order, _)| *order);
            let latest = self.latest(part.record.id).map(|kept| kept.order);
            removal.into_iter().chain(latest).any(|other| !part.order.follows(other))
        };
        let admitted = match save.parts.iter().find(|part| is_overtaken(part)) {
            Some(part) => Err(overtaken(part.record.id)),
            None => admit(),
        };
        if let Err(error) = admitted {
            self.delete_unneeded(&new_files);
            return Err(error);
        }

        let old_files = self.files_of(&ids);
        let note = Note { key: save.key(), save };
        let notes = self.local.store().notes();
        let written = notes.put(KIND, &note.key, &note);

        // If only the last sync has failed, the note has either content after a crash. So the images of both stay.
        let orders = |note: &Note| Vec::from_iter(note.save.parts.iter().map(|part| part.order));
        if written.is_ok() || notes.get(KIND, &note.key).is_some_and(|stored| orders(&stored) == orders(&note)) {
            self.add_to_index(&note);
        }
        if let Err(error) = written {
            self.delete_unneeded(&new_files);
            return Err(NodeError::from(error).into());
        }

        self.take_out_of_notes(&ids, Some(&note.key))?;
        self.delete_unneeded(&old_files);
        Ok(())
    }

    /// Removes the saves of machines that have ended or must not return, if `admit` allows that. Saves up to these orders are
    /// refused from now on. Blocks on the disk.
    ///
    /// # Errors
    /// As [`Self::add`].
    pub fn revoke(
        &self,
        machines: &[(MachineId, Order)],
        admit: impl FnOnce() -> Result<(), OperationError>,
    ) -> Result<(), OperationError> {
        let mut removals = self.removals.lock();
        admit()?;
        if let Some((id, _)) =
            machines.iter().find(|(id, order)| self.latest(*id).is_some_and(|kept| !order.follows(kept.order)))
        {
            return Err(overtaken(*id));
        }

        removals.retain(|_, (_, at)| at.elapsed() < REMOVAL_TERM);
        for (id, order) in machines {
            if removals.get(id).is_none_or(|(earlier, _)| order.follows(*earlier)) {
                removals.insert(*id, (*order, Instant::now()));
            }
        }
        Ok(self.remove(&Vec::from_iter(machines.iter().map(|(id, _)| *id)))?)
    }

    /// Removes saves that are no longer needed, unless later ones have replaced them. Blocks on the disk.
    ///
    /// # Errors
    /// If the store cannot be written.
    pub fn remove_unneeded(&self, saves: &[(MachineId, Order)]) -> Result<(), NodeError> {
        let _no_changes = self.removals.lock();
        let unchanged = saves.iter().filter(|(id, order)| self.latest(*id).is_some_and(|kept| kept.order == *order));
        self.remove(&Vec::from_iter(unchanged.map(|(id, _)| *id)))
    }

    /// Deletes the images that a crash has left beside the saves. Only for a node without a catalog. Blocks on the disk.
    pub fn delete_leftovers(&self) {
        let _no_changes = self.removals.lock();
        let mut files = Vec::from_iter(self.local.store().entries().into_iter().map(|entry| entry.name));

        let is_standalone = |kept: Kept| kept.authority == SavedMachine::no_authority();
        files.retain(|file| names::paused_machine(&file.name).and_then(|id| self.latest(id)).is_some_and(is_standalone));
        self.delete_unneeded(&files);
    }

    fn remove(&self, ids: &[MachineId]) -> Result<(), NodeError> {
        let files = self.files_of(ids);
        self.take_out_of_notes(ids, None)?;
        self.delete_unneeded(&files);
        Ok(())
    }

    fn add_to_index(&self, Note { key, save }: &Note) {
        let mut index = self.index.lock();
        for Part { image, record, order } in &save.parts {
            let all = index.entry(record.id).or_default();
            all.retain(|kept| kept.key != *key);

            let position = all.iter().take_while(|kept| order.follows(kept.order)).count();
            all.insert(position, Kept { key: key.clone(), authority: save.authority, image: image.clone(), order: *order });
        }
    }

    fn files_of(&self, ids: &[MachineId]) -> Vec<FullName> {
        let index = self.index.lock();
        let files =
            |id: &MachineId| Vec::from_iter(index.get(id).into_iter().flatten().map(|kept| names::paused(*id, &kept.image)));
        ids.iter().flat_map(files).collect()
    }

    /// Takes machines out of all notes but one. The oldest go first, so that a crash never makes an old save the latest.
    fn take_out_of_notes(&self, ids: &[MachineId], except: Option<&str>) -> Result<(), NodeError> {
        let ids = BTreeSet::from_iter(ids.iter().copied());
        let notes = self.local.store().notes();

        for id in &ids {
            let all = self.index.lock().get(id).cloned().unwrap_or_default();
            for Kept { key, .. } in all.into_iter().filter(|kept| Some(kept.key.as_str()) != except) {
                let mut note: Option<Note> = notes.get(KIND, &key);
                if let Some(note) = &mut note {
                    note.save.parts.retain(|part| !ids.contains(&part.record.id));
                }
                match note.filter(|note| !note.save.parts.is_empty()) {
                    Some(note) => notes.put(KIND, &key, &note)?,
                    None => notes.remove(KIND, &key)?,
                }

                self.remove_from_index(&ids, &key);
            }
        }
        Ok(())
    }

    fn remove_from_index(&self, ids: &BTreeSet<MachineId>, key: &str) {
        let mut index = self.index.lock();
        for id in ids {
            let Some(all) = index.get_mut(id) else { continue };
            all.retain(|kept| kept.key != key);
            if all.is_empty() {
                index.remove(id);
            }
        }
    }

    /// Deletes those of some images that neither a save nor a paused machine has. The catalog would need a log entry for that.
    fn delete_unneeded(&self, files: &[FullName]) {
        let store = self.local.store();
        let state = self.local.stale_state();

        for file in files {
            let Some(id) = names::paused_machine(&file.name) else { continue };
            let is_paused = state.paused.get(&id).is_some_and(|paused| names::paused(id, &paused.image) == *file)
                || SavedMachine::find(store, id).is_some_and(|saved| saved.file() == *file);
            if is_paused || self.owns(file) || ResumedMachine::owns(store, file) {
                continue;
            }

            let Some(digest) = store.entry(file).and_then(|entry| entry.digest) else { continue };
            if let Err(error) = self.local.service().images().remove_outdated(file, digest) {
                tracing::warn!(machine = %id, %error, "cannot delete the image of an earlier save");
            }
        }
    }
}

fn overtaken(id: MachineId) -> OperationError {
    let message = format!("a later request about machine {id} has reached its standby first");
    OperationError::new(ErrorCode::Busy, message, "no action needed: the node saves the machine again")
}
