//! The first entry of a build: an image from a registry or an archive, or an empty disk, booted for build steps.

use std::fs::File;
use std::io::Seek;

use dockerfile::Config;
use rootfs::RegistryReference;
use rootfs::helper::Job;

use crate::boot::{BUILD_MEMORY_BYTES, Boot, Disk};
use crate::cache::{Claim, Layer};
use crate::{Build, BuildError, blocking};

/// Default disk size, in bytes. Unused space costs nothing.
pub(crate) const DISK_BYTES: u64 = api::rules::IMAGE_DISK_BYTES;

/// Parses an image's name, with or without `docker://`.
pub(crate) fn reference(image: &str) -> Result<RegistryReference, BuildError> {
    let url = format!("docker://{}", image.trim_prefix("docker://"));
    RegistryReference::from_url(&url)
        .map_err(|error| BuildError::Invalid { message: error.to_string(), remedy: error.remedy() })
}

impl Build<'_> {
    /// Returns the entry of an image with the image's settings, and pulls the image if necessary. `None` is `FROM scratch`.
    pub(crate) async fn image(&self, image: Option<&str>) -> Result<(Layer, Config), BuildError> {
        if let Some((image, (template, config))) = image.and_then(|image| self.options.bases.get_key_value(image)) {
            let (step, boot) = (format!("FROM {image}"), Boot::for_steps(BUILD_MEMORY_BYTES, 1));
            return Ok((self.reboot(&step, &self.template(template)?, boot, Some(config)).await?, config.clone()));
        }
        let reference = image.map(reference).transpose()?;
        let shown = reference.as_ref().map_or_else(|| "scratch".to_owned(), ToString::to_string);
        let disk_bytes = self.options.disk_bytes.unwrap_or(DISK_BYTES);
        let job = |known: Option<String>| match &reference {
            None => Job::Empty { disk_bytes },
            Some(reference) => {
                let credentials = self.options.credentials.get(reference.registry()).cloned();
                Job::Pull { image: shown.clone(), credentials, disk_bytes, known, is_described: self.options.is_described }
            }
        };
        let key = ("image", &shown, disk_bytes, self.platform().await?);
        let mut newer = None;
        if self.options.pull
            && reference.is_some()
            && let Some(cached) = self.builds.find_layer(&self.name_of(&key))
        {
            let known = self.facts(&cached).await?.image.as_ref().map(|image| image.digest.clone());
            let _turn = self.turn().await?;
            let (file, import) = self.write_disk(job(known), None, disk_bytes).await?;
            newer = (file.metadata()?.len() > 0).then_some((file, import));
        }
        let layer = match self.claim(&format!("FROM {shown}"), &key, newer.is_some()).await? {
            Claim::Hit(layer) => layer,
            Claim::Miss(slot) => {
                let (file, _import) = match newer {
                    Some(written) => written,
                    None => self.write_disk(job(None), None, disk_bytes).await?,
                };
                self.boot(slot, Disk::File(file), Boot::for_steps(BUILD_MEMORY_BYTES, 1)).await?
            }
        };
        self.with_settings(layer, &shown).await
    }

    /// Returns the entry of an image in an archive, with the image's settings. `image` is empty if there is only one.
    pub(crate) async fn image_in(&self, archive: &File, image: &str) -> Result<(Layer, Config), BuildError> {
        let mut archive = archive.try_clone()?;
        let hashing = blocking(move || {
            archive.rewind()?;
            let hash = blake3::Hasher::new().update_reader(&archive)?.finalize().to_string();
            archive.rewind()?;
            Ok((hash, archive))
        });
        let (hash, archive) = hashing.await?;

        let disk_bytes = self.options.disk_bytes.unwrap_or(DISK_BYTES);
        let key = ("archive", hash, image, disk_bytes, self.platform().await?);
        let layer = match self.claim("unpack the archive", &key, false).await? {
            Claim::Hit(layer) => layer,
            Claim::Miss(slot) => {
                let job = Job::Archive { image: (!image.is_empty()).then(|| image.to_owned()), disk_bytes };
                let (file, _import) = self.write_disk(job, Some(archive), disk_bytes).await?;
                self.boot(slot, Disk::File(file), Boot::for_steps(BUILD_MEMORY_BYTES, 1)).await?
            }
        };
        self.with_settings(layer, "the image").await
    }

    /// Checks that this build's helper has described the image of an entry. If another build has made the entry meanwhile, this
    /// one starts again. The description is never read from a guest, which could claim to be another image.
    pub(crate) async fn check_is_described(&self, layer: &Layer) -> Result<(), BuildError> {
        let facts = self.facts(layer).await?;
        let described = self.description.lock().as_ref().map(|description| description["digest"].clone());
        let is_same = described.zip(facts.image.as_ref()).is_some_and(|(digest, image)| digest == image.digest);
        if is_same { Ok(()) } else { Err(BuildError::Replaced(layer.name.clone())) }
    }

    async fn with_settings(&self, layer: Layer, shown: &str) -> Result<(Layer, Config), BuildError> {
        let config = self.facts(&layer).await?.image.as_ref().map(|image| image.config.clone());
        let remedy = "use an image whose settings follow the OCI image specification".to_owned();
        Ok((layer, config.ok_or(BuildError::Invalid { message: format!("{shown} has invalid settings"), remedy })?))
    }
}
