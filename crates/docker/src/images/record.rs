//! The records of images and their tags.

use api::ErrorCode;
use api::wire::Built;
use dockerfile::Config;
use rootfs::RegistryReference;
use serde::{Deserialize, Serialize};

use crate::engine::{Engine, Size};
use crate::error::{Error, Result};
use crate::http::Call;
use crate::records::{Record, Stored, add, new_id};
use crate::times;

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Image {
    /// A hash of the template's digest and the settings. It is not the ID that Docker would compute.
    pub(crate) id: String,
    pub(crate) template: String,
    pub(crate) size: Size,
    /// The name that it was pulled by. Its template is then an entry of the build cache; otherwise the image owns it.
    pub(crate) pulled_as: Option<String>,
    pub(crate) config: Config,
    pub(crate) created_ns: u64,
    /// Time at which it was last given a name. Changing it makes a concurrent removal fail.
    pub(crate) tagged_ns: u64,
    pub(crate) bytes: u64,
    pub(crate) author: String,
    pub(crate) comment: String,
}

impl Record for Image {
    const KIND: &str = "image";
}

/// The ID of the image that has a name.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Tag(pub(crate) String);

impl Record for Tag {
    const KIND: &str = "tag";
}

impl Image {
    pub(crate) async fn new(engine: &Engine, template: String, digest: &str, size: Size, config: Config) -> Self {
        let id = blake3::hash(&serde_json::to_vec(&(digest, &config)).expect("settings are plain data")).to_hex().to_string();
        // Only lists show the size.
        let bytes = engine.client.template(&template).await.ok().and_then(|found| found.value.file_bytes).unwrap_or(0);
        let (pulled_as, author, comment) = Default::default();
        Self {
            id,
            template,
            size,
            pulled_as,
            config,
            created_ns: times::now(),
            tagged_ns: times::now(),
            bytes,
            author,
            comment,
        }
    }

    /// Records the image, unless it exists, and moves these names to it.
    pub(crate) async fn save(&self, engine: &Engine, names: &[String]) -> Result<()> {
        loop {
            let known = engine.records.get::<Self>(&self.id).await?;
            let tagged = |known: &Stored<Self>| known.replace(&Self { tagged_ns: times::now(), ..known.value.clone() });
            let mut changes = vec![known.as_ref().map_or_else(|| add(&self.id, self), tagged)];
            for (index, name) in names.iter().enumerate() {
                let (old, tag) = (engine.records.get::<Tag>(name).await?, Tag(self.id.clone()));
                changes.extend(
                    (!names[..index].contains(name)).then(|| old.map_or_else(|| add(name, &tag), |old| old.replace(&tag))),
                );
            }
            if !engine.records.commit(changes).await? {
                continue;
            }
            names.iter().for_each(|name| self.report(engine, "tag", name));
            let is_duplicate = known.is_some_and(|known| known.template != self.template);
            return if is_duplicate { self.remove_template(engine).await } else { Ok(()) };
        }
    }

    pub(crate) async fn remove_template(&self, engine: &Engine) -> Result<()> {
        if self.pulled_as.is_some() {
            return Ok(());
        }
        match engine.client.remove_template(&self.template).await.map_err(Error::from) {
            Err(error) if error.is(ErrorCode::UnknownTemplate) => Ok(()),
            removed => removed.map(drop),
        }
    }

    pub(crate) fn report(&self, engine: &Engine, action: &str, name: &str) {
        engine.events.add("image", action, &format!("sha256:{}", self.id), [("name".to_owned(), name.to_owned())].into());
    }
}

/// Returns a name for the template of a new image.
pub(crate) fn new_template_name() -> String {
    format!("docker.{:.16}", new_id())
}

pub(crate) fn config_of(built: &Built) -> Result<Config> {
    let config = built.config.clone().and_then(|config| serde_json::from_value(config).ok());
    config.ok_or_else(|| Error::failed("the node that has built the image is of an earlier version; upgrade it"))
}

pub(crate) fn reference(name: &str) -> Result<RegistryReference> {
    RegistryReference::from_url(&format!("docker://{name}"))
        .map_err(|error| Error::invalid(format!("invalid reference format: {error}")))
}

/// Returns a name as Docker shows it: with its tag, and without Docker Hub.
pub(crate) fn familiar(name: &str) -> Result<String> {
    let full = reference(name)?.to_string();
    let full = full.trim_start_matches("docker://");
    let official = full.strip_prefix("docker.io/library/").filter(|name| !name.contains('/'));
    Ok(official.or(full.strip_prefix("docker.io/")).unwrap_or(full).to_owned())
}

/// Returns the name that a request gives in the parameters `repository` and `tag`.
pub(crate) fn name_in(call: &Call, repository: &str) -> Result<Option<String>> {
    let name = |repository: &str| match call.value("tag") {
        Some(digest) if digest.contains(':') => familiar(&format!("{repository}@{digest}")),
        Some(tag) => familiar(&format!("{repository}:{tag}")),
        None => familiar(repository),
    };
    call.value(repository).map(name).transpose()
}

pub(crate) fn check_platform(call: &Call) -> Result<()> {
    match call.value("platform") {
        None | Some("linux" | "amd64" | "x86_64" | "linux/amd64" | "linux/x86_64") => Ok(()),
        Some(other) => Err(Error::unsupported(format!("the platform {other:.40}, but only linux/amd64"))),
    }
}

/// Finds an image by a name, whose record is also returned, or by the beginning of its ID.
pub(crate) async fn lookup(engine: &Engine, given: &str) -> Result<Option<(Stored<Image>, Option<Stored<Tag>>)>> {
    let tag = match familiar(given) {
        Ok(name) => engine.records.get::<Tag>(&name).await?,
        Err(_) => None,
    };
    let id = tag.as_ref().map_or_else(|| given.trim_start_matches("sha256:"), |tag| &tag.0);
    Ok(engine.records.by_id(id).await?.map(|image| (image, tag)))
}

pub(crate) async fn find(engine: &Engine, given: &str) -> Result<(Stored<Image>, Option<Stored<Tag>>)> {
    let shown = || familiar(given).unwrap_or_else(|_| format!("{given:.255}"));
    lookup(engine, given).await?.ok_or_else(|| Error::not_found(format!("No such image: {}", shown())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_shown_as_in_docker() {
        let names = ["alpine", "docker.io/library/alpine:3", "index.docker.io/a/b", "localhost:5000/a"];
        assert_eq!(
            names.map(|name| familiar(name).unwrap()),
            ["alpine:latest", "alpine:3", "a/b:latest", "localhost:5000/a:latest"]
        );
    }
}
