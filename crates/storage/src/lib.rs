//! Stored objects, as users see them: templates, tags, images, volumes, the images of paused machines, registries and the
//! bucket. It starts no machines. The [`catalog`] copies and deletes the files.
#![forbid(unsafe_code)]

pub mod ancestors;
pub mod bases;
pub mod bucket;
pub mod files;
pub mod fuzzing;
pub mod images;
pub mod import;
mod parts;
pub mod paused;
pub mod references;
pub mod registries;
pub mod saved;
pub mod standby;
pub mod store;
pub mod tags;
pub mod templates;
pub mod volumes;
