//! Typed access to the cluster's records. Each is JSON under `docker/1/KIND/ID`, where 1 is the version of this format.

use api::client::Client;
use api::wire::{ChangeRecordsRequest, RecordChange};
use serde::Serialize;
use serde::de::DeserializeOwned;
use types::Secret;

use crate::error::{Error, Result};

pub(crate) trait Record: Serialize + DeserializeOwned + Clone + Send + Sync {
    const KIND: &str;
}

/// A record as it was read.
#[derive(Clone, derive_more::Deref)]
pub(crate) struct Stored<T> {
    pub(crate) key: String,
    text: Secret,
    #[deref]
    pub(crate) value: T,
}

impl<T: Record> Stored<T> {
    pub(crate) fn replace(&self, value: &T) -> RecordChange {
        RecordChange { old: Some(self.text.clone()), ..add(&self.key, value) }
    }

    pub(crate) fn remove(&self) -> RecordChange {
        RecordChange { key: path::<T>(&self.key), old: Some(self.text.clone()), new: None }
    }
}

/// Returns the change that adds a record, which must not exist.
pub(crate) fn add<T: Record>(key: &str, value: &T) -> RecordChange {
    RecordChange {
        key: path::<T>(key),
        old: None,
        new: Some(serde_json::to_string(value).expect("records are plain data").into()),
    }
}

/// Returns the change that removes a record, which must have this value.
pub(crate) fn remove<T: Record>(key: &str, value: &T) -> RecordChange {
    let RecordChange { key, new, .. } = add(key, value);
    RecordChange { key, old: new, new: None }
}

/// The closing dollar sign, which no key contains, makes a whole key the prefix of only itself.
fn path<T: Record>(key: &str) -> String {
    format!("docker/1/{}/{key}$", T::KIND)
}

pub(crate) struct Records(pub(crate) Client);

impl Records {
    pub(crate) async fn get<T: Record>(&self, key: &str) -> Result<Option<Stored<T>>> {
        Ok(self.list(&format!("{key}$")).await?.pop())
    }

    pub(crate) async fn list<T: Record>(&self, prefix: &str) -> Result<Vec<Stored<T>>> {
        let kind = format!("docker/1/{}/", T::KIND);
        let parse = |(path, text): (String, Secret)| {
            let value =
                serde_json::from_str(text.expose()).map_err(|_| Error::failed(format!("the record {path} is invalid")))?;
            Ok(Stored { key: path.trim_start_matches(&kind).trim_end_matches('$').to_owned(), text, value })
        };
        self.0.records(&format!("{kind}{prefix}")).await?.value.records.into_iter().map(parse).collect()
    }

    /// Returns the record whose hexadecimal key begins with `prefix`.
    pub(crate) async fn by_id<T: Record>(&self, prefix: &str) -> Result<Option<Stored<T>>> {
        if prefix.is_empty() || !prefix.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Ok(None);
        }
        let mut found = self.list(prefix).await?;
        if found.len() > 1 {
            return Err(Error::invalid(format!("multiple IDs found with provided prefix: {prefix}")));
        }
        Ok(found.pop())
    }

    /// Makes all changes. Returns `false`, and changes nothing, if a record has changed since it was read.
    pub(crate) async fn commit(&self, changes: Vec<RecordChange>) -> Result<bool> {
        Ok(self.0.change_records(&ChangeRecordsRequest { changes }).await?.value.is_applied)
    }

    /// Gives a record a new value. Returns `None`, and changes nothing, if it has changed since it was read.
    pub(crate) async fn replace<T: Record>(&self, old: &Stored<T>, value: T) -> Result<Option<Stored<T>>> {
        let change = old.replace(&value);
        let text = change.new.clone().expect("a replacement has a value");
        Ok(self.commit(vec![change]).await?.then(|| Stored { key: old.key.clone(), text, value }))
    }

    /// Changes a record, if `change` returns `true`. Returns the record afterwards, or `None` if it does not exist.
    pub(crate) async fn update<T: Record>(&self, key: &str, change: impl Fn(&mut T) -> bool) -> Result<Option<Stored<T>>> {
        match self.get::<T>(key).await? {
            Some(stored) => self.update_from(stored, change).await,
            None => Ok(None),
        }
    }

    /// Like [`Self::update`], but saves a read if the record has not changed since `stored`.
    pub(crate) async fn update_from<T: Record>(
        &self,
        mut stored: Stored<T>,
        change: impl Fn(&mut T) -> bool,
    ) -> Result<Option<Stored<T>>> {
        loop {
            let mut value = stored.value.clone();
            if !change(&mut value) {
                return Ok(Some(stored));
            }
            if let Some(new) = self.replace(&stored, value).await? {
                return Ok(Some(new));
            }

            let Some(current) = self.get::<T>(&stored.key).await? else { return Ok(None) };
            stored = current;
        }
    }
}

/// Returns 64 random hex digits.
pub(crate) fn new_id() -> String {
    blake3::hash(uuid::Uuid::now_v7().as_bytes()).to_hex().to_string()
}
