//! The fake engine's named images, which last only as long as its process.

use types::{Digest, FullName, ImageId};
use uuid::Uuid;

use super::{FakeEngine, error, unknown_image};
use crate::engine::{EngineError, ErrorKind, ImageFacts, Images, OpenSpec, Store};

impl Store for FakeEngine {
    fn save(&self, image: ImageId, name: &FullName, progress: &mut dyn FnMut(u64, u64)) -> Result<ImageFacts, EngineError> {
        let mut state = self.lock();
        if self.options.store_full {
            return Err(error(ErrorKind::StoreFull, "the store is full"));
        }
        if state.store.contains_key(name) {
            return Err(error(ErrorKind::NameTaken, &format!("{name} already exists")));
        }
        let facts = state.images.get_mut(&image).ok_or_else(|| unknown_image(&image))?;
        facts.digest.get_or_insert_with(|| Digest::of(image.as_uuid().as_bytes()));
        let facts = facts.clone();
        progress(facts.stored_bytes, facts.stored_bytes);
        state.stamps.remove(name);
        state.store.insert(name.clone(), facts.clone());
        Ok(facts)
    }

    fn load(&self, name: &FullName) -> Result<ImageFacts, EngineError> {
        let mut state = self.lock();
        let saved = state.store.get(name).cloned().ok_or_else(|| unknown_image(name))?;
        let facts = ImageFacts { id: ImageId::from_uuid(Uuid::now_v7()), ..saved };
        state.images.insert(facts.id, facts.clone());
        Ok(facts)
    }

    fn stored(&self) -> Result<Vec<(FullName, u64)>, EngineError> {
        Ok(self.lock().store.iter().map(|(name, facts)| (name.clone(), facts.stored_bytes)).collect())
    }

    fn entries(&self) -> Result<Vec<store::Entry>, EngineError> {
        let state = self.lock();
        let entry = |(name, facts): (&FullName, &ImageFacts)| store::Entry {
            name: name.clone(),
            digest: facts.digest,
            data_bytes: facts.stored_bytes,
            origin: None,
            stamp: state.stamps.get(name).cloned(),
        };
        Ok(state.store.iter().map(entry).collect())
    }

    fn set_stamp(&self, name: &FullName, digest: Digest, stamp: String) -> Result<(), EngineError> {
        let mut state = self.lock();
        if state.store.get(name).is_some_and(|facts| facts.digest == Some(digest)) {
            state.stamps.insert(name.clone(), stamp);
        }
        Ok(())
    }

    fn stored_digest(&self, name: &FullName) -> Result<Digest, EngineError> {
        let state = self.lock();
        state.store.get(name).and_then(|facts| facts.digest).ok_or_else(|| unknown_image(name))
    }

    fn rename(&self, from: &FullName, to: &FullName) -> Result<(), EngineError> {
        let mut state = self.lock();
        let facts = state.store.remove(from).ok_or_else(|| unknown_image(from))?;
        state.store.insert(to.clone(), facts);
        Ok(())
    }

    fn copy(&self, spec: &OpenSpec, name: &FullName) -> Result<(), EngineError> {
        let image = self.open(spec)?.id;
        self.save(image, name, &mut |_, _| {}).and(self.forget(image))
    }

    fn delete(&self, name: &FullName) -> Result<(), EngineError> {
        self.lock().store.remove(name).map(|_| ()).ok_or_else(|| unknown_image(name))
    }
}
