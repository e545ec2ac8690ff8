//! Body of the fuzz target for the notes in a store.

use membership::owned::Entry;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::saved::{RecordedMachine, SavedMachine};
use crate::volumes::lineage::Lineage;

/// Decodes a note as each kind. One that is accepted can be written and read again.
pub fn note(bytes: &[u8]) {
    if let Some(saved) = decode::<SavedMachine>(bytes) {
        assert_eq!(control::catalog::names::paused_machine(&saved.file().name), Some(saved.record.id));
    }
    decode::<RecordedMachine>(bytes);
    decode::<Lineage>(bytes);
    decode::<Vec<Entry>>(bytes);
}

fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let note: T = serde_json::from_slice(bytes).ok()?;
    let written = serde_json::to_vec(&note).expect("notes are plain data");
    Some(serde_json::from_slice(&written).expect("a note that was written can be read"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_of_format_1_are_read() {
        serde_json::from_slice::<SavedMachine>(include_bytes!("../../../fuzz/corpus/store_note/saved-machine")).unwrap();
        serde_json::from_slice::<Lineage>(include_bytes!("../../../fuzz/corpus/store_note/volume-lineage")).unwrap();
    }
}
