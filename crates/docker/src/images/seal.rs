//! Proves that an archive holds an image of this cluster, which then keeps its ID. Without the proof, any archive could put
//! other files under that ID (decision 111).

use serde::{Deserialize, Serialize};

use crate::engine::Engine;
use crate::error::Result;
use crate::records::{Record, add, new_id};

const NAME: &str = "archives";

/// A secret of the tenant.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Key(String);

impl Record for Key {
    const KIND: &str = "key";
}

impl Key {
    /// Returns the key, if an image has ever been saved.
    pub(super) async fn find(engine: &Engine) -> Result<Option<Self>> {
        Ok(engine.records.get::<Self>(NAME).await?.map(|stored| stored.value))
    }

    pub(super) async fn find_or_create(engine: &Engine) -> Result<Self> {
        loop {
            if let Some(key) = Self::find(engine).await? {
                return Ok(key);
            }
            engine.records.commit(vec![add(NAME, &Self(format!("{}{}", new_id(), new_id())))]).await?;
        }
    }

    /// Returns the proof that the config with this digest, and so its layers, are those of an image.
    pub(super) fn seal(&self, id: &str, config_digest: &str) -> String {
        let key = blake3::hash(self.0.as_bytes());
        blake3::keyed_hash(key.as_bytes(), format!("{config_digest} {id}").as_bytes()).to_hex().to_string()
    }
}
