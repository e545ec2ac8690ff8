//! The records of images and their tags.

use std::time::Duration;

use api::ErrorCode;
use api::wire::{Built, ClusterBuildRequest, RecordChange};
use dockerfile::Config;
use rootfs::RegistryReference;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use uuid::Uuid;

use super::history::{self, Step};
use crate::engine::{Engine, Size};
use crate::error::{Error, Result};
use crate::http::Call;
use crate::records::{Record, Stored, add};
use crate::times;

/// Prefix of the names of all templates that images own, and of those that were not pulled.
const OWN_PREFIX: &str = "docker.";
const MADE_PREFIX: &str = ClusterBuildRequest::MADE_PREFIX;
/// Time for which a replaced template stays, for the requests that have just read its name.
const REPLACED_DELAY: Duration = Duration::from_secs(2);
const SOURCES_MAX: usize = 32;

/// Records of earlier releases lack the fields with a default.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Image {
    /// Stands for the files and the settings, which never change.
    pub(crate) id: String,
    /// A template with these files, which the image owns.
    pub(crate) template: String,
    /// The digest of that template.
    #[serde(default)]
    pub(crate) digest: String,
    /// The protocol revision of its agent; 0 unless it was booted for containers.
    #[serde(default)]
    pub(crate) agent_revision: u16,
    pub(crate) size: Size,
    /// The name by which an earlier release has pulled it. Its template is then an entry of the build cache.
    pub(crate) pulled_as: Option<String>,
    /// The names by which it was pulled, with their digests where those are known.
    #[serde(default)]
    pub(crate) sources: Vec<String>,
    pub(crate) config: Config,
    pub(crate) created_ns: u64,
    /// Time at which it was last given a name. Changing it makes a concurrent removal fail.
    pub(crate) tagged_ns: u64,
    pub(crate) bytes: u64,
    pub(crate) author: String,
    pub(crate) comment: String,
    /// ID of the image of the container that it was committed from.
    #[serde(default)]
    pub(crate) parent: Option<String>,
    #[serde(default)]
    pub(crate) history: Vec<Step>,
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
    pub(super) async fn new(engine: &Engine, id: String, template: String, size: Size, config: Config) -> Self {
        // The size is only shown.
        let bytes = engine.client.template(&template).await.ok().and_then(|found| found.value.file_bytes).unwrap_or(0);
        Self {
            id,
            template,
            digest: String::new(),
            agent_revision: 0,
            size,
            pulled_as: None,
            sources: Vec::new(),
            config,
            created_ns: times::now(),
            tagged_ns: times::now(),
            bytes,
            author: String::new(),
            comment: String::new(),
            parent: None,
            history: Vec::new(),
        }
    }

    /// Returns the image of a template that has been built with the socket's default size.
    pub(super) async fn of_build(engine: &Engine, id: String, built: &Built, config: Config) -> Self {
        let image = Self::new(engine, id, built.template.clone(), engine.settings.size, config).await;
        Self { digest: built.digest.clone(), agent_revision: built.agent_revision.unwrap_or(0), ..image }
    }

    /// Takes the time of creation, the author, the comment and the history from an image's config.
    pub(super) fn with_provenance(self, config: &Value) -> Self {
        let text = |field: &str| format!("{:.1024}", config[field].as_str().unwrap_or_default());
        Self {
            created_ns: history::time_of(&config["created"]).unwrap_or(self.created_ns),
            author: text("author"),
            comment: text("comment"),
            history: history::of_config(config),
            ..self
        }
    }

    /// Records a new image, moves these names to it, and returns its record.
    ///
    /// If the ID is known, one of the two templates is removed. The new one is kept if it differs, since it may have a newer
    /// agent or another CPU.
    pub(crate) async fn register(&self, engine: &Engine, names: &[String]) -> Result<Self> {
        loop {
            let Some(known) = engine.records.get::<Self>(&self.id).await? else {
                let new = Self { history: history::shortened(&self.history), ..self.clone() };
                if self.commit_with_names(engine, add(&self.id, &new), names).await? {
                    return Ok(new);
                }
                continue;
            };

            let is_replaced = self.pulled_as.is_none() && (known.digest != self.digest || !known.has_template(engine).await);
            let new = known.merged(self, is_replaced);
            if !self.commit_with_names(engine, known.replace(&new), names).await? {
                continue;
            }

            if known.template != self.template {
                if is_replaced && known.pulled_as.is_none() {
                    tokio::time::sleep(REPLACED_DELAY).await;
                }
                let unused: &Self = if is_replaced { &known.value } else { self };
                unused.discard_template(engine).await;
            }
            return Ok(new);
        }
    }

    /// Moves names to a recorded image. Returns `false` if it has been removed.
    pub(super) async fn add_names(&self, engine: &Engine, names: &[String]) -> Result<bool> {
        while let Some(known) = engine.records.get::<Self>(&self.id).await? {
            let tagged = Self { tagged_ns: times::now(), ..known.value.clone() };
            if self.commit_with_names(engine, known.replace(&tagged), names).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether the cluster has the template. It does not if a user has removed it, or its nodes are down.
    pub(super) async fn has_template(&self, engine: &Engine) -> bool {
        engine.client.template(&self.template).await.is_ok()
    }

    pub(super) async fn remove_template(&self, engine: &Engine) -> Result<()> {
        // A record may name any template, and may have been written by a user who cannot remove that.
        if !self.template.rsplit('/').next().is_some_and(|name| name.starts_with(OWN_PREFIX)) {
            return Ok(());
        }
        match engine.client.remove_template(&self.template).await.map_err(Error::from) {
            Err(error) if error.is(ErrorCode::UnknownTemplate) => Ok(()),
            removed => removed.map(drop),
        }
    }

    /// Removes a template that no record names. If that fails, it is left for `docker image prune`.
    pub(super) async fn discard_template(&self, engine: &Engine) {
        if let Err(error) = self.remove_template(engine).await {
            (engine.settings.warn)(&format!("the unused template {} is left: {error}", self.template));
        }
    }

    /// Returns whether it has been pulled from the repository of this name.
    pub(super) fn is_from(&self, name: &str) -> bool {
        self.sources.iter().chain(&self.pulled_as).any(|source| repository_of(source) == repository_of(name))
    }

    pub(crate) fn report(&self, engine: &Engine, action: &str, name: &str) {
        engine.events.add("image", action, &format!("sha256:{}", self.id), [("name".to_owned(), name.to_owned())].into());
    }

    /// Returns this record with the sources of another of the same ID, and with its template if `takes_template`.
    fn merged(&self, other: &Self, takes_template: bool) -> Self {
        let booted = if takes_template { other } else { self };
        let Self { template, digest, agent_revision, size, pulled_as, bytes, .. } = booted.clone();

        let mut sources = other.sources.clone();
        sources.extend(self.sources.iter().filter(|source| !other.sources.contains(source)).cloned());
        sources.truncate(SOURCES_MAX);

        Self { template, digest, agent_revision, size, pulled_as, bytes, sources, tagged_ns: times::now(), ..self.clone() }
    }

    /// Makes a change of the image's record, and moves names to it. Returns `false` if one of the records has changed.
    async fn commit_with_names(&self, engine: &Engine, change: RecordChange, names: &[String]) -> Result<bool> {
        let tag = Tag(self.id.clone());
        let mut changes = vec![change];
        for (index, name) in names.iter().enumerate() {
            if !names[..index].contains(name) {
                let old = engine.records.get::<Tag>(name).await?;
                changes.push(old.map_or_else(|| add(name, &tag), |old| old.replace(&tag)));
            }
        }
        if !engine.records.commit(changes).await? {
            return Ok(false);
        }

        for name in names {
            self.report(engine, "tag", name);
        }
        Ok(true)
    }
}

/// Returns a name for the template of an image that is built, committed or loaded.
pub(crate) fn new_template_name() -> String {
    format!("{MADE_PREFIX}{}", Uuid::now_v7().simple())
}

/// Returns a name for the template of a pulled image.
pub(super) fn new_pulled_name() -> String {
    format!("{}{}", ClusterBuildRequest::PULLED_PREFIX, Uuid::now_v7().simple())
}

/// Returns the time at which a name for a template was chosen, in seconds since 1970.
pub(super) fn time_of_name(name: &str) -> Option<u64> {
    let id = name.strip_prefix(MADE_PREFIX).or_else(|| name.strip_prefix(ClusterBuildRequest::PULLED_PREFIX))?;
    Some(Uuid::try_parse(id).ok()?.get_timestamp()?.to_unix().0)
}

/// Returns the ID for the result of a build, which is the same as long as that comes from the cache.
pub(super) fn id_of_build(built: &Built, config: &Config) -> String {
    blake3::hash(&serde_json::to_vec(&(&built.digest, config)).expect("settings are plain data")).to_hex().to_string()
}

pub(super) fn config_of(built: &Built) -> Result<Config> {
    let config = built.config.clone().and_then(|config| serde_json::from_value(config).ok());
    config.ok_or_else(|| Error::failed("the cluster has not reported the image's settings"))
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

/// Returns a name from [`familiar`] without its tag or digest.
pub(super) fn repository_of(name: &str) -> &str {
    name.split_once('@').or_else(|| name.rsplit_once(':')).map_or(name, |(repository, _)| repository)
}

/// Returns whether a name, as a client has given it, has a tag or a digest.
pub(super) fn has_version(given: &str) -> bool {
    given.rsplit('/').next().is_some_and(|last| last.contains(':'))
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

    #[test]
    fn port_of_a_registry_is_no_tag() {
        assert_eq!(["localhost:5000/a", "localhost:5000/a:1", "a@sha256:0"].map(has_version), [false, true, true]);
        assert_eq!(["localhost:5000/a:1", "localhost:5000/a@sha256:0"].map(repository_of), ["localhost:5000/a"; 2]);
    }

    #[test]
    fn only_names_of_this_release_have_a_time() {
        let now = times::now() / times::SECOND;
        assert!([new_template_name(), new_pulled_name()].iter().all(|name| time_of_name(name) >= Some(now)));
        assert!(["docker.4c464b518b124aab", "docker.image.mine", "base"].iter().all(|name| time_of_name(name).is_none()));
    }
}
