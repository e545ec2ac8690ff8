//! Objects other than packs and entries, whose format is the caller's.

use crate::http::BODY_LEN_MAX;
use crate::{Bucket, BucketError, Listed};

impl Bucket {
    /// Lists the objects below a directory.
    ///
    /// # Errors
    /// If the bucket is unavailable.
    pub fn list_files(&self, directory: &str) -> Result<Vec<Listed>, BucketError> {
        self.objects.list(directory, self.timeout).wait()
    }

    /// Reads an object that a listing has shown. The caller limits its length, and verifies it.
    ///
    /// # Errors
    /// If the bucket is unavailable, or the object is gone.
    pub fn read_file(&self, object: &Listed) -> Result<Vec<u8>, BucketError> {
        let (mut bytes, step) = (Vec::new(), BODY_LEN_MAX / 2);
        for start in (0..object.len).step_by(step) {
            let range = start..object.len.min(start + step as u64);
            bytes.extend_from_slice(&self.objects.get_range(&object.key, range, self.timeout).wait()?);
        }
        Ok(bytes)
    }

    /// Creates or replaces an object, atomically.
    ///
    /// # Errors
    /// If the bucket is unavailable.
    pub fn write_file(&self, key: &str, content: Vec<u8>) -> Result<(), BucketError> {
        self.objects.put(key, content.into(), self.timeout).wait()
    }

    /// Creates or renews an object whose content does not matter. In a directory it is empty, so that it fits on a full disk.
    ///
    /// # Errors
    /// If the bucket is unavailable.
    pub fn touch_file(&self, key: &str) -> Result<(), BucketError> {
        let content = if self.objects.path_of(key).is_some() { "" } else { key };
        self.write_file(key, content.as_bytes().to_vec())
    }

    /// Deletes an object, if it exists.
    ///
    /// # Errors
    /// If the bucket is unavailable.
    pub fn delete_file(&self, key: &str) -> Result<(), BucketError> {
        self.objects.delete(key, self.timeout).wait()
    }
}
