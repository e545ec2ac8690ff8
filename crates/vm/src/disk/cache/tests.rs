use types::{DiskSize, EXTENT_LEN, HashPage};

use super::*;
use crate::disk::{Base, DiskError, Settings};

/// A disk whose odd extents are holes.
#[derive(Debug)]
struct Striped;

impl Base for Striped {
    fn page(&self, _: usize) -> Result<Arc<HashPage>, DiskError> {
        Err(DiskError::Absent)
    }

    fn read(&self, extent: ExtentIndex) -> Result<Option<Vec<u8>>, DiskError> {
        Ok(extent.0.is_multiple_of(2).then(|| vec![1; EXTENT_LEN]))
    }
}

fn cache() -> Arc<Cache> {
    let disk = Disk::new(DiskSize::from_bytes(2 << 20).unwrap(), Arc::new(Striped));
    Arc::new(Cache::create(disk, Space::new(Settings::default())).unwrap())
}

fn users(cache: &Arc<Cache>) -> [CacheUser; 2] {
    [(); 2].map(|()| CacheUser::new(Arc::clone(cache)))
}

impl CacheUser {
    fn provide(&self, disk: &Disk, extents: &[ExtentIndex]) -> bool {
        self.cache_for(disk, extents).is_some_and(|cache| cache.add_all(extents))
    }
}

#[test]
fn workers_cannot_write_to_the_cache() {
    let cache = cache();
    assert_eq!(rustix::io::pwrite(cache.read_only(), b"x", 0), Err(rustix::io::Errno::BADF));
}

#[test]
fn only_data_that_siblings_read_takes_space() {
    let cache = cache();
    let (space, [first, second]) = (Arc::clone(&cache.space), users(&cache));
    assert!(first.provide(&cache.disk, &[0, 1, 3].map(ExtentIndex)));
    drop(second);
    assert!(!first.provide(&cache.disk, &[ExtentIndex(2)]));
    assert_eq!(space.cached_bytes.load(Ordering::Relaxed), EXTENT_SIZE);
    drop((first, cache));
    assert_eq!(space.cached_bytes.load(Ordering::Relaxed), 0);
}

#[test]
fn cache_that_cannot_be_synced_provides_nothing() {
    let mut cache = cache();
    // This device refuses to sync.
    Arc::get_mut(&mut cache).unwrap().file = File::options().write(true).open("/dev/null").unwrap();
    let [first, _second] = users(&cache);
    cache.extents.lock().insert(0);
    cache.is_dirty.store(true, Ordering::SeqCst);
    assert!(first.provide(&cache.disk, &[ExtentIndex(0)]));
    cache.sync().unwrap_err();
    assert!(!first.provide(&cache.disk, &[ExtentIndex(0)]));
}
