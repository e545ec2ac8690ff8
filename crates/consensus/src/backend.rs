//! Storage backend of the Raft log's database.

use std::fs::File;

use redb::StorageBackend;
use redb::backends::FileBackend;

/// Wraps the database file in a redb backend.
pub(super) fn backend(file: File) -> impl StorageBackend {
    let backend = FileBackend::new(file);
    #[cfg(feature = "testing")]
    let backend = testing::OptionalSync(backend);
    backend
}

#[cfg(feature = "testing")]
mod testing {
    use std::ops::Bound;

    use redb::backends::FileBackend;
    use redb::{BackendError, StorageBackend};
    use types::Guard;

    /// File backend that skips `fsync` when a test has disabled [`Guard::Sync`].
    #[derive(Debug)]
    pub(super) struct OptionalSync(pub(super) FileBackend);

    impl StorageBackend for OptionalSync {
        fn sync_data(&self) -> Result<(), BackendError> {
            if Guard::Sync.stands() { self.0.sync_data() } else { Ok(()) }
        }

        fn len(&self) -> Result<u64, BackendError> {
            self.0.len()
        }

        fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
            self.0.read(offset, out)
        }

        fn set_len(&self, len: u64) -> Result<(), BackendError> {
            self.0.set_len(len)
        }

        fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
            self.0.write(offset, data)
        }

        fn close(&self) -> Result<(), BackendError> {
            self.0.close()
        }

        fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
            self.0.try_lock_range(start, end)
        }

        fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
            self.0.try_lock_shared_range(start, end)
        }

        fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
            self.0.unlock_range(start, end)
        }
    }
}
