//! The names of one tenant's images. Each name is a small JSON file that points at an image's head.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use types::{Digest, FullName, Name, Tenant};

use crate::StoreError;
use crate::directory::{Directory, TEMPORARY};

const SUFFIX: &str = ".json";
/// Version of the store's layout: name files, packs and index files.
const FORMAT: u32 = 1;
const FILE_LEN_MAX: usize = 16 << 10;

/// A named image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The name, with its tenant.
    pub name: FullName,
    /// The image's digest. `None` if the name's file is corrupt.
    pub digest: Option<Digest>,
    /// Size of the extents that are not all zeros, in bytes, before compression and sharing.
    pub data_bytes: u64,
    /// Where the rest of an incomplete image comes from. The text is defined by the [`Origin`](crate::Origin) that serves it.
    pub origin: Option<String>,
    /// A text that the store's user has attached to the name: see [`Store::stamp_new_names`](crate::Store::stamp_new_names).
    pub stamp: Option<String>,
}

/// Returns the stamp for a name that is being written.
type Stamper = dyn Fn(&FullName) -> Option<String> + Send + Sync;

/// The source of the stamps of new names, once there is one.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Stamps")]
pub(crate) struct Stamps(pub(crate) Arc<RwLock<Option<Box<Stamper>>>>);

impl Stamps {
    fn apply(&self, entry: Entry) -> Entry {
        Entry { stamp: self.0.read().as_ref().and_then(|stamper| stamper(&entry.name)), ..entry }
    }
}

#[derive(Serialize, Deserialize)]
struct NameFile {
    format: u32,
    digest: String,
    data_bytes: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    origin: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    stamp: Option<String>,
}

/// The only field that every format has.
#[derive(Deserialize)]
struct FormatOnly {
    format: u32,
}

/// The names of one tenant.
#[derive(Debug)]
pub(crate) struct Names {
    directory: Directory,
    entries: Mutex<BTreeMap<Name, Entry>>,
    /// Serializes changes, so that readers need not wait for the disk.
    changing: Mutex<()>,
    stamps: Stamps,
}

impl Names {
    pub(crate) fn open(directory: Directory, tenant: &Tenant, stamps: Stamps) -> Result<Self, StoreError> {
        let mut entries = BTreeMap::new();
        for file in directory.list()? {
            if file.ends_with(TEMPORARY) {
                directory.remove(&file)?;
            }
            let Some(name) = file.strip_suffix(SUFFIX).and_then(|stem| Name::parse(stem).ok()) else { continue };
            // An unreadable file counts as corrupt, so that it does not keep the node from starting.
            let bytes = directory.file(&file).and_then(|file| file.read_all(FILE_LEN_MAX)).unwrap_or_default();
            if let Ok(FormatOnly { format: found @ 2.. }) = serde_json::from_slice(&bytes) {
                return Err(StoreError::Newer { path: directory.path().join(file), found });
            }
            let full = FullName { tenant: tenant.clone(), name: name.clone() };
            let entry = match serde_json::from_slice::<NameFile>(&bytes) {
                Ok(NameFile { digest, data_bytes, origin, stamp, .. }) => {
                    Entry { name: full, digest: digest.parse().ok(), data_bytes, origin, stamp }
                }
                Err(_) => Entry { name: full, digest: None, data_bytes: 0, origin: None, stamp: None },
            };
            entries.insert(name, entry);
        }
        // A killed process may have left changes in the page cache only. The collector is about to rely on them.
        directory.sync()?;
        Ok(Self { directory, entries: Mutex::new(entries), changing: Mutex::new(()), stamps })
    }

    pub(crate) fn all(&self) -> Vec<Entry> {
        self.entries.lock().values().cloned().collect()
    }

    pub(crate) fn get(&self, name: &Name) -> Option<Entry> {
        self.entries.lock().get(name).cloned()
    }

    /// Lists the names of an image.
    pub(crate) fn of_image(&self, digest: Digest) -> Vec<Entry> {
        self.entries.lock().values().filter(|entry| entry.digest == Some(digest)).cloned().collect()
    }

    /// Adds a name durably.
    pub(crate) fn add(&self, entry: Entry) -> Result<(), StoreError> {
        let _one_at_a_time = self.changing.lock();
        if self.get(&entry.name.name).is_some() {
            return Err(StoreError::NameTaken(entry.name));
        }
        let entry = self.stamps.apply(entry);
        self.write(&entry)?;
        self.entries.lock().insert(entry.name.name.clone(), entry.clone());
        self.directory.sync().inspect_err(|_| self.delete(&entry.name).unwrap_or_default())
    }

    /// Adds a name durably, or points it at another image. After an error, the name has either image.
    pub(crate) fn replace(&self, entry: Entry) -> Result<(), StoreError> {
        let _one_at_a_time = self.changing.lock();
        let entry = self.stamps.apply(entry);
        self.write(&entry)?;
        self.entries.lock().insert(entry.name.name.clone(), entry);
        self.directory.sync()
    }

    /// Gives the image that `from` has now the further name that `name_of` derives from its digest.
    pub(crate) fn duplicate(&self, from: &FullName, name_of: &dyn Fn(Digest) -> FullName) -> Result<Entry, StoreError> {
        let _one_at_a_time = self.changing.lock();
        let entry = self.get(&from.name).ok_or_else(|| StoreError::UnknownName(from.clone()))?;
        let corrupt = || StoreError::Damaged { what: format!("the file of the name {from} is corrupt") };
        let entry = self.stamps.apply(Entry { name: name_of(entry.digest.ok_or_else(corrupt)?), ..entry });
        self.write(&entry)?;
        self.entries.lock().insert(entry.name.name.clone(), entry.clone());
        self.directory.sync().map(|()| entry)
    }

    /// Changes the origin of an image's incomplete names. `None` records that the image is complete.
    pub(crate) fn set_origin(&self, digest: Digest, origin: Option<&str>) -> Result<(), StoreError> {
        let _one_at_a_time = self.changing.lock();
        for entry in
            self.of_image(digest).into_iter().filter(|entry| entry.origin.is_some() && entry.origin.as_deref() != origin)
        {
            let entry = Entry { origin: origin.map(str::to_owned), ..entry };
            self.write(&entry)?;
            self.directory.sync()?;
            self.entries.lock().insert(entry.name.name.clone(), entry);
        }
        Ok(())
    }

    /// Changes the stamp of a name, if that still points at `digest`.
    pub(crate) fn set_stamp(&self, name: &Name, digest: Digest, stamp: String) -> Result<(), StoreError> {
        let _one_at_a_time = self.changing.lock();
        let should_change = |entry: &Entry| entry.digest == Some(digest) && entry.stamp.as_ref() != Some(&stamp);
        let Some(entry) = self.get(name).filter(should_change) else { return Ok(()) };
        let entry = Entry { stamp: Some(stamp), ..entry };
        self.write(&entry)?;
        self.entries.lock().insert(name.clone(), entry);
        self.directory.sync()
    }

    pub(crate) fn rename(&self, from: &FullName, to: &FullName) -> Result<(), StoreError> {
        let _one_at_a_time = self.changing.lock();
        let entry = self.get(&from.name).ok_or_else(|| StoreError::UnknownName(from.clone()))?;
        if self.get(&to.name).is_some() {
            return Err(StoreError::NameTaken(to.clone()));
        }
        self.directory.rename(&file_of(from), &file_of(to))?;
        let mut entries = self.entries.lock();
        entries.remove(&from.name);
        entries.insert(to.name.clone(), Entry { name: to.clone(), ..entry });
        drop(entries);
        self.directory.sync()
    }

    pub(crate) fn remove(&self, name: &FullName) -> Result<(), StoreError> {
        let _one_at_a_time = self.changing.lock();
        self.get(&name.name).ok_or_else(|| StoreError::UnknownName(name.clone()))?;
        self.delete(name)
    }

    fn delete(&self, name: &FullName) -> Result<(), StoreError> {
        self.directory.remove(&file_of(name))?;
        self.entries.lock().remove(&name.name);
        self.directory.sync()
    }

    /// Makes all changes durable, including those whose own sync failed.
    pub(crate) fn sync(&self) -> Result<(), StoreError> {
        let _one_at_a_time = self.changing.lock();
        self.directory.sync()
    }

    fn write(&self, entry: &Entry) -> Result<(), StoreError> {
        let digest = entry.digest.map(|digest| digest.to_string()).unwrap_or_default();
        let Entry { data_bytes, origin, stamp, .. } = entry.clone();
        let file = NameFile { format: FORMAT, digest, data_bytes, origin, stamp };
        let bytes = serde_json::to_vec(&file).expect("strings and numbers serialize");
        if bytes.len() > FILE_LEN_MAX {
            let path = self.directory.path().join(file_of(&entry.name));
            return Err(StoreError::io("writing", path, std::io::Error::other("the description of the origin is too long")));
        }
        self.directory.replace(&file_of(&entry.name), &bytes)
    }
}

fn file_of(name: &FullName) -> String {
    format!("{}{SUFFIX}", name.name)
}
