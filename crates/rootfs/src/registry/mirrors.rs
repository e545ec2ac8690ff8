//! Registry mirrors, from Docker's `daemon.json` and from the `registries.conf` of Podman, Buildah and Skopeo.
//!
//! These files belong to other programs, so a mistake in them is a warning and not an error.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use types::secret::without_values;

use super::super::message::warn;
use super::error::RegistryError;
use super::network::Origin;
use super::reference::Reference;
use types::document;

/// The files that may configure mirrors. They need not exist.
pub(crate) struct MirrorFiles {
    /// Docker's `daemon.json`.
    pub(crate) docker: Vec<PathBuf>,
    /// `registries.conf` and its drop-in files. If two tables have the same prefix, the later one wins.
    pub(crate) containers: Vec<PathBuf>,
}

/// The sources of an image, in the order in which they are tried.
pub(crate) struct Sources {
    /// Mirrors, which are tried first. A failing mirror causes only a warning.
    pub(crate) first: Vec<Reference>,
    pub(crate) last: Reference,
}

#[derive(Deserialize)]
struct Daemon {
    #[serde(default, rename = "registry-mirrors")]
    mirrors: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct Registries {
    #[serde(default)]
    registry: Vec<Table>,
}

/// A `[[registry]]` table of `registries.conf`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Table {
    prefix: String,
    location: String,
    blocked: bool,
    mirror_by_digest_only: bool,
    mirror: Vec<Mirror>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Mirror {
    location: String,
    pull_from_mirror: String,
}

impl MirrorFiles {
    /// Returns the files that this user's container tools read.
    pub(crate) fn of_host() -> Self {
        let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let user = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")));
        Self::under(Path::new("/etc"), user.as_deref(), variable("CONTAINERS_REGISTRIES_CONF"))
    }

    /// Returns the mirror configuration files under the system and user directories. If `named` is set, that file is used
    /// instead of every `registries.conf`.
    pub(crate) fn under(system: &Path, user: Option<&Path>, named: Option<PathBuf>) -> Self {
        const MAIN: &str = "containers/registries.conf";
        let docker = user.into_iter().chain([system]).map(|root| root.join("docker/daemon.json")).collect();
        if let Some(named) = named {
            return Self { docker, containers: vec![named] };
        }
        // The user's main file overrides the system's main file and drop-ins.
        let has_user_file = user.is_some_and(|user| user.join(MAIN).exists());
        let mut containers = Vec::new();
        for root in (!has_user_file).then_some(system).into_iter().chain(user) {
            containers.push(root.join(MAIN));
            containers.extend(drop_ins(&root.join("containers/registries.conf.d")));
        }
        Self { docker, containers }
    }

    /// Returns the mirrors of an image, followed by its registry or the location that replaces it.
    pub(crate) fn sources(&self, image: &Reference) -> Result<Sources, RegistryError> {
        let (mut first, mut last) = (Vec::new(), image.clone());
        let name = image.full_name();
        let mut blocked_by = None;
        if let Some((file, table, matched)) = self.table_for(&name) {
            let at = |location: &str| {
                let found = Reference::qualified(&format!("{}{}", location.trim_end_matches('/'), &name[matched..]));
                if found.is_none() {
                    warn(&format!("{}: a location for {name} is not HOST[:PORT][/PATH] and is ignored", file.display()));
                }
                found
            };
            let has_digest = image.digest().is_some();
            let mirrors = table.mirror.iter().filter(|mirror| match mirror.pull_from_mirror.as_str() {
                "digest-only" => has_digest,
                "tag-only" => !has_digest,
                _ => has_digest || !table.mirror_by_digest_only,
            });
            first.extend(mirrors.filter_map(|mirror| at(&mirror.location)));
            if !table.location.is_empty() {
                last = at(&table.location).unwrap_or(last);
            }
            blocked_by = table.blocked.then_some(file);
        }
        if let Some(file) = blocked_by {
            let last = first.pop().ok_or_else(|| RegistryError::Blocked { image: image.to_string(), file: file.to_owned() })?;
            return Ok(Sources { first, last });
        }
        if last.is_docker_hub() {
            for mirror in self.docker.iter().flat_map(|file| docker_mirrors(file, &last)) {
                if !first.contains(&mirror) {
                    first.push(mirror);
                }
            }
        }
        Ok(Sources { first, last })
    }

    /// Returns the table with the longest prefix that matches `name`, its file, and the length of the match.
    fn table_for(&self, name: &str) -> Option<(&Path, Table, usize)> {
        let tables = self.containers.iter().flat_map(|file| tables(file).into_iter().map(move |table| (file.as_path(), table)));
        let matching = tables.filter_map(|(file, table)| matched(table.prefix(), name).map(|length| (file, table, length)));
        matching.max_by_key(|(_, table, _)| table.prefix().len())
    }
}

impl Table {
    fn prefix(&self) -> &str {
        let prefix = if self.prefix.is_empty() { &self.location } else { &self.prefix };
        prefix.trim_end_matches('/')
    }
}

/// Returns how many bytes of `name` the prefix matches, or `None` for no match. A plain prefix must match whole components, and
/// `*.DOMAIN` matches the host.
fn matched(prefix: &str, name: &str) -> Option<usize> {
    if let Some(domain) = prefix.strip_prefix('*') {
        let host = name.split(['/', ':']).next()?;
        return (domain.starts_with('.') && host.ends_with(domain)).then_some(host.len());
    }
    let rest = name.strip_prefix(prefix)?;
    // A prefix that is only a host must not match `HOST:PORT`, which is a different registry.
    let is_whole = rest.is_empty() || rest.starts_with('/') || prefix.contains('/') && rest.starts_with([':', '@']);
    is_whole.then_some(prefix.len())
}

fn tables(file: &Path) -> Vec<Table> {
    let Some(text) = read(file) else { return Vec::new() };
    match document::parse::<Registries>(&text, |_| false) {
        Ok(registries) => registries.registry,
        Err(wrong) => {
            ignore(file, &format!("line {}: {}", wrong.line, wrong.why));
            Vec::new()
        }
    }
}

/// Returns a reference to a Docker Hub image at each mirror in a `daemon.json`.
fn docker_mirrors(file: &Path, image: &Reference) -> Vec<Reference> {
    let Some(text) = read(file).filter(|text| !text.trim().is_empty()) else { return Vec::new() };
    let urls = match serde_json::from_str::<Daemon>(&text) {
        Ok(daemon) => daemon.mirrors.unwrap_or_default(),
        Err(error) => {
            ignore(file, &without_values(&error.to_string()));
            Vec::new()
        }
    };
    let mut mirrors = Vec::new();
    for (at, url) in urls.iter().enumerate() {
        match docker_mirror(url, image) {
            Ok(mirror) => mirrors.push(mirror),
            // The warning omits the URL, which may contain a password.
            Err(why) => warn(&format!("{}: mirror {} is ignored: {why}", file.display(), at + 1)),
        }
    }
    mirrors
}

fn docker_mirror(url: &str, image: &Reference) -> Result<Reference, &'static str> {
    const MALFORMED: &str = "it is not https://HOST[:PORT][/PATH]";
    let url: hyper::Uri = url.parse().map_err(|_| MALFORMED)?;
    let origin = Origin::of(&url).ok_or(MALFORMED)?;
    if origin.is_plain && !origin.is_loopback() {
        return Err("only loopback addresses may be used without TLS");
    }
    // Keep an explicit port in the host, because the directory names in `certs.d` include it. If the URL has a user name,
    // parsing fails below.
    let host = url.authority().ok_or(MALFORMED)?.as_str();
    image.mirrored(host, url.path().trim_end_matches('/')).ok_or(MALFORMED)
}

/// Returns the `*.conf` files of a directory, sorted by name.
fn drop_ins(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).and_then(|entries| entries.collect::<io::Result<Vec<fs::DirEntry>>>());
    let mut files: Vec<PathBuf> = optional(directory, entries).iter().flatten().map(fs::DirEntry::path).collect();
    files.retain(|file| file.extension().is_some_and(|extension| extension == "conf"));
    files.sort();
    files
}

fn read(file: &Path) -> Option<String> {
    optional(file, fs::read_to_string(file))
}

/// Unwraps the result of reading an optional path. Errors other than "not found" become warnings.
fn optional<T>(path: &Path, content: io::Result<T>) -> Option<T> {
    match content {
        Ok(content) => return Some(content),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => ignore(path, &error.to_string()),
    }
    None
}

fn ignore(path: &Path, why: &str) {
    warn(&format!("{} is ignored, with any mirrors in it: {why}", path.display()));
}
