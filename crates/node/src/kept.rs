//! The disks that machines have left at their end, in this node's store. Each is an image without memory, and a note.
//!
//! The note is written last and removed first, so a crash leaves at most an image that nothing refers to.

use std::sync::Arc;

use api::wire::VolumeMount;
use control::catalog::names;
use serde::{Deserialize, Serialize};
use store::{Store, StoreError, StoredImage};
use types::{DiskSize, FullName, Head, MachineId, Manifest};
use vm::class::CpuModel;
use vm::disk::{Disk, Importer};

use crate::engine::{EngineError, ErrorKind};
use crate::error::NodeError;
use crate::guest::template::DiskRoot;
use crate::remains::Stopped;
use crate::settings::Record;

const KIND: &str = "kept-disk-1";

/// A disk, and all that is needed to boot it as the same machine.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeptDisk {
    /// The machine at its end. Its terms also list the volumes that it has inherited.
    pub record: Record,
    /// Time of the end, in milliseconds since the Unix epoch.
    pub ended_unix_ms: u64,
    /// Size of the disk's data in bytes, including what it shares with its template.
    pub data_bytes: u64,
    cpu: CpuModel,
}

impl KeptDisk {
    /// Stores the disk of a machine that has this record, in place of an earlier one. Blocks on the disk.
    ///
    /// # Errors
    /// [`NodeError`] if the disk cannot be read, or the store cannot be written.
    pub fn store(store: &Arc<Store>, stopped: &Stopped, mut record: Record) -> Result<Self, NodeError> {
        let machine = &stopped.machine;
        let size = machine.class.disk().unwrap_or(stopped.disk.size());
        let file = names::kept_disk(&record.tenant, record.id);

        let importer = Importer::new(store.hold(&record.tenant)?, size);
        importer.copy(&stopped.disk).map_err(unreadable)?;

        // The copy keeps the extents in the store until the image has its name.
        let copy = Disk::new(size, importer.finish());
        let pages = copy.pages().map_err(unreadable)?;
        let head = Head::of_volume(size, pages.iter().map(|page| page.digest()).collect());
        let manifest = Manifest::new(head, vec![pages]).expect("the head is made from these pages");
        StoredImage::create(store.hold(&record.tenant)?, &manifest)?.save_replacing(&file)?;

        let full_name =
            |mount: &VolumeMount| VolumeMount { name: format!("{}/{}", record.tenant, mount.name), ..mount.clone() };
        let inherited = machine.volumes.iter().filter(|mount| record.terms.volumes.iter().all(|own| own.path != mount.path));
        let inherited = Vec::from_iter(inherited.map(full_name));
        record.terms.volumes.extend(inherited);

        // A new boot does not depend on the CPU of another host.
        let cpu = match machine.class.cpu() {
            CpuModel::Given(_) => CpuModel::Host,
            cpu => cpu,
        };
        let kept = Self { record, ended_unix_ms: crate::now_ms(), data_bytes: copy.data_bytes(), cpu };
        store.notes().put(KIND, kept.record.id, &kept)?;
        Ok(kept)
    }

    /// Looks up the disk of a machine.
    #[must_use]
    pub fn find(store: &Store, id: MachineId) -> Option<Self> {
        store.notes().get(KIND, id)
    }

    /// Returns whether a machine has a kept disk.
    #[must_use]
    pub fn exists(store: &Store, id: MachineId) -> bool {
        store.notes().contains(KIND, id)
    }

    /// Lists all kept disks.
    #[must_use]
    pub fn all(store: &Store) -> Vec<Self> {
        store.notes().all(KIND)
    }

    /// Opens the disk for a boot. With `starts_programs`, that starts the programs of the machine's template again.
    ///
    /// # Errors
    /// [`NodeError`] if the image is missing or corrupt.
    pub fn open(&self, store: &Arc<Store>, starts_programs: bool) -> Result<DiskRoot, NodeError> {
        let image = store.open_image(&self.file())?;
        let size = DiskSize::from_bytes(self.record.disk_bytes.unwrap_or_default()).map_err(NodeError::Disk)?;
        Ok(DiskRoot { disk: Disk::new(size, image), cpu: self.cpu, egress: self.record.egress_lists(), starts_programs })
    }

    /// Removes the disk. Blocks.
    ///
    /// # Errors
    /// [`NodeError`] if the store cannot be written.
    pub fn remove(&self, store: &Store) -> Result<(), NodeError> {
        store.notes().remove(KIND, self.record.id)?;
        remove_image(store, &self.file())
    }

    /// Removes the images that a crash has left without notes. No disk may be stored meanwhile.
    ///
    /// # Errors
    /// [`NodeError`] if the store cannot be written.
    pub fn remove_leftovers(store: &Store) -> Result<(), NodeError> {
        let needed = Vec::from_iter(Self::all(store).iter().map(Self::file));
        for entry in store.entries() {
            if names::is_kept_disk(&entry.name.name) && !needed.contains(&entry.name) {
                remove_image(store, &entry.name)?;
            }
        }
        Ok(())
    }

    fn file(&self) -> FullName {
        names::kept_disk(&self.record.tenant, self.record.id)
    }
}

fn remove_image(store: &Store, file: &FullName) -> Result<(), NodeError> {
    match store.remove(file) {
        Err(StoreError::UnknownName(_)) => Ok(()),
        removed => Ok(removed?),
    }
}

fn unreadable(error: vm::disk::DiskError) -> EngineError {
    EngineError {
        kind: ErrorKind::Store,
        message: format!("cannot copy the machine's disk into the store: {error}"),
        remedy: "check that the node's store has room (farfork store)".to_owned(),
    }
}
