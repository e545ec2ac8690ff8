//! References to registry images, in the syntax of container tools.

use std::path::Path;

use thiserror::Error;

use super::super::digest::Digest;

/// Prefix of registry references.
const SCHEME: &str = "docker://";
/// The default registry, Docker Hub.
const HUB: &str = "docker.io";
/// The API host of Docker Hub.
const HUB_HOST: &str = "registry-1.docker.io";
/// All names of Docker Hub, in references and in credentials files.
const HUB_NAMES: [&str; 4] = [HUB, HUB_HOST, "index.docker.io", "registry.hub.docker.com"];
const REPOSITORY_MAX: usize = 255;
const TAG_MAX: usize = 128;

/// An image in a registry: `docker://[HOST[:PORT]/]NAME[:TAG][@DIGEST]`.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{SCHEME}{}", self.full_name())]
pub struct Reference {
    /// Host, and port if there is one; Docker Hub is `docker.io`.
    registry: String,
    /// The URL path in front of `/v2/`. It is empty except for mirrors from Docker's configuration.
    base_path: String,
    repository: String,
    /// A tag or a digest. If both are given, the digest wins.
    version: String,
    is_digest: bool,
}

/// An error from parsing a registry reference.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum ReferenceError {
    #[error("the registry reference does not begin with docker://")]
    NoScheme,
    #[error("missing image name after docker://")]
    Empty,
    #[error("the image name contains a space, a control character or a non-ASCII character")]
    Characters,
    #[error("docker:// must not be followed by another URL scheme")]
    Scheme,
    /// The message omits the reference, which may contain a password.
    #[error("invalid @ in the image reference: it may only separate the name from a digest")]
    At,
    #[error("64 hex digits are the ID of an image, which cannot be pulled; give its name")]
    ImageId,
    #[error("invalid registry {registry:?}: expected HOST or HOST:PORT")]
    Registry { registry: String },
    #[error("{registry} is a registry; the image name is missing")]
    NoImage { registry: String },
    #[error("invalid image name {name:?}: it must be lowercase")]
    Capitals { name: String },
    #[error("invalid image name {name:?}: expected components of a-z and 0-9, joined by . _ or -, and separated by /")]
    Repository { name: String },
    #[error("invalid tag {tag:?}: expected 1 to 128 of a-z, A-Z, 0-9, _ . -, not starting with . or -")]
    Tag { tag: String },
    #[error("invalid digest {digest:?}: expected sha256: and 64 lowercase hex digits")]
    Digest { digest: String },
}

impl ReferenceError {
    /// Returns a one-line suggestion for fixing the error.
    #[must_use]
    pub fn remedy(&self) -> String {
        match self {
            Self::NoImage { registry } => format!("add an image name, as in docker://{registry}/NAME:TAG"),
            Self::Capitals { name } => format!("write {}", name.to_ascii_lowercase()),
            Self::At => {
                "write docker://HOST/NAME@sha256:DIGEST; pass a user name and password to `docker login` instead".to_owned()
            }
            _ => "write it as in docker://python:3.12-slim or docker://registry.example:5000/team/app:1.2".to_owned(),
        }
    }
}

impl Reference {
    /// Parses a `docker://` argument. Returns `None` for a path. A path that exists is always treated as a path.
    pub fn of(named: &Path) -> Option<Result<Self, ReferenceError>> {
        let text = named.to_string_lossy();
        text.strip_prefix(SCHEME).filter(|_| !named.exists()).map(Self::parse)
    }

    /// Parses `docker://[HOST[:PORT]/]NAME[:TAG][@DIGEST]`.
    ///
    /// # Errors
    /// [`ReferenceError`] if the text has another form.
    pub fn from_url(text: &str) -> Result<Self, ReferenceError> {
        Self::parse(text.strip_prefix(SCHEME).ok_or(ReferenceError::NoScheme)?)
    }

    /// Parses the output of `Display`, whose first component is always a host.
    #[must_use]
    pub fn from_display(text: &str) -> Option<Self> {
        Self::qualified(text.strip_prefix(SCHEME)?)
    }

    /// Returns the reference to another tag or digest of the same repository, or `None` if `version` is neither.
    #[must_use]
    pub fn with_version(&self, version: &str) -> Option<Self> {
        let is_digest = Digest::parse(version).is_some();
        (is_digest || is_tag(version)).then(|| Self { version: version.to_owned(), is_digest, ..self.clone() })
    }

    /// Returns the tag, or `None` if the reference has a digest.
    #[must_use]
    pub fn tag(&self) -> Option<&str> {
        (!self.is_digest).then_some(&self.version)
    }

    /// Parses what follows `docker://`.
    pub(super) fn parse(text: &str) -> Result<Self, ReferenceError> {
        if text.is_empty() {
            return Err(ReferenceError::Empty);
        }
        if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(ReferenceError::Characters);
        }
        let (named, digest) = match text.split_once('@') {
            // If no digest follows, the text before the @ may be a user name and password, which must not appear in the error.
            Some((_, digest)) if !digest.starts_with("sha") || digest.contains(['@', '/']) => return Err(ReferenceError::At),
            Some((named, digest)) => (named, Some(digest)),
            None => (text, None),
        };
        if named.contains("://") {
            return Err(ReferenceError::Scheme);
        }
        if Digest::parse(&format!("sha256:{text}")).is_some() {
            return Err(ReferenceError::ImageId);
        }
        let (registry, path) = match named.split_once('/') {
            Some((first, rest)) if is_registry(first) => (first, rest),
            // Only a slash makes a registry: `localhost:5000` is an image of Docker Hub with the tag 5000.
            _ => (HUB, named),
        };
        let registry = parse_registry(registry)?;
        if path.is_empty() {
            return Err(ReferenceError::NoImage { registry });
        }
        let (name, tag) = path.split_once(':').map_or((path, None), |(name, tag)| (name, Some(tag)));
        let repository = if registry == HUB && !name.contains('/') { format!("library/{name}") } else { name.to_owned() };
        if name.bytes().any(|byte| byte.is_ascii_uppercase()) {
            return Err(ReferenceError::Capitals { name: name.to_owned() });
        }
        if repository.len() > REPOSITORY_MAX || !repository.split('/').all(is_part) {
            return Err(ReferenceError::Repository { name: name.to_owned() });
        }
        if let Some(tag) = tag.filter(|tag| !is_tag(tag)) {
            return Err(ReferenceError::Tag { tag: tag.to_owned() });
        }
        if let Some(digest) = digest.filter(|digest| Digest::parse(digest).is_none()) {
            return Err(ReferenceError::Digest { digest: digest.to_owned() });
        }
        let version = digest.or(tag).unwrap_or("latest").to_owned();
        Ok(Self { registry, base_path: String::new(), repository, version, is_digest: digest.is_some() })
    }

    /// Parses `HOST[:PORT]/REPOSITORY[:TAG]`. The first component is always treated as a host.
    pub(super) fn qualified(text: &str) -> Option<Self> {
        let (registry, path) = text.split_once('/')?;
        let rest = Self::parse(&format!("localhost/{path}")).ok()?;
        Some(Self { registry: parse_registry(registry).ok()?, ..rest })
    }

    /// Returns the same image at a mirror whose API is at `HOST[:PORT]BASE_PATH/v2/`.
    pub(super) fn mirrored(&self, host: &str, base_path: &str) -> Option<Self> {
        Some(Self { registry: parse_registry(host).ok()?, base_path: base_path.to_owned(), ..self.clone() })
    }

    /// Returns the full name: `HOST[:PORT]/REPOSITORY:TAG` or `HOST[:PORT]/REPOSITORY@DIGEST`.
    pub(super) fn full_name(&self) -> String {
        format!("{}/{}{}{}", self.registry, self.repository, if self.is_digest { '@' } else { ':' }, self.version)
    }

    /// The registry's `HOST[:PORT]`, as used in credentials files and certificate directories.
    #[must_use]
    pub fn registry(&self) -> &str {
        &self.registry
    }

    pub(super) fn is_docker_hub(&self) -> bool {
        self.registry == HUB
    }

    /// The host that serves the registry's API.
    pub(super) fn host(&self) -> &str {
        if self.is_docker_hub() { HUB_HOST } else { &self.registry }
    }

    pub(super) fn base_path(&self) -> &str {
        &self.base_path
    }

    pub(super) fn repository(&self) -> &str {
        &self.repository
    }

    /// Returns the image's tag or digest.
    pub(super) fn version(&self) -> &str {
        &self.version
    }

    pub(super) fn digest(&self) -> Option<Digest> {
        Digest::parse(&self.version).filter(|_| self.is_digest)
    }

    /// Returns the command that logs in to this registry.
    pub(super) fn login(&self) -> String {
        if self.is_docker_hub() { "docker login".to_owned() } else { format!("docker login {}", self.registry) }
    }
}

/// Maps the aliases of Docker Hub to `docker.io`.
pub(super) fn canonical(registry: &str) -> &str {
    if HUB_NAMES.contains(&registry) { HUB } else { registry }
}

/// Whether the first component of a name is a registry, by the rule that all container tools use.
fn is_registry(part: &str) -> bool {
    part == "localhost" || part.contains(['.', ':']) || part.bytes().any(|byte| byte.is_ascii_uppercase())
}

fn parse_registry(text: &str) -> Result<String, ReferenceError> {
    let text = text.to_ascii_lowercase();
    let refused = || ReferenceError::Registry { registry: text.clone() };
    let (host, port) = match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((address, rest)) => {
            address.parse::<std::net::Ipv6Addr>().map_err(|_| refused())?;
            (None, if rest.is_empty() { None } else { Some(rest.strip_prefix(':').ok_or_else(refused)?) })
        }
        None => text.split_once(':').map_or((Some(&text[..]), None), |(host, port)| (Some(host), Some(port))),
    };
    let is_label = |label: &str| {
        let is_valid = label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
        is_valid && !label.is_empty() && label.len() < 64 && !label.starts_with('-') && !label.ends_with('-')
    };
    let is_port = |port: &str| port.bytes().all(|byte| byte.is_ascii_digit()) && port.parse::<u16>().is_ok_and(|port| port > 0);
    let is_valid = host.is_none_or(|host| host.split('.').all(is_label)) && port.is_none_or(is_port);
    if is_valid { Ok(canonical(&text).to_owned()) } else { Err(refused()) }
}

/// Whether `part` is a valid path component: lowercase letters and digits, separated by `.`, `_`, `__` or any number of `-`.
fn is_part(part: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let mut between = part.split(|c: char| c.is_ascii_lowercase() || c.is_ascii_digit()).filter(|text| !text.is_empty());
    let ends = part.bytes().next().is_some_and(is_plain) && part.bytes().last().is_some_and(is_plain);
    ends && between.all(|text| matches!(text, "." | "_" | "__") || text.bytes().all(|byte| byte == b'-'))
}

fn is_tag(tag: &str) -> bool {
    let is_valid = tag.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.' | b'-'));
    is_valid && (1..=TAG_MAX).contains(&tag.len()) && !tag.starts_with(['.', '-'])
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIGEST: &str = "sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08";

    #[test]
    fn references_parse_as_in_container_tools() {
        let pinned = format!("ghcr.io/org/app@{DIGEST}");
        let both = format!("127.0.0.1:5000/app:1.2@{DIGEST}");
        for (text, host, registry, repository, version) in [
            ("python", "registry-1.docker.io", "docker.io", "library/python", "latest"),
            ("python:3.12-slim", "registry-1.docker.io", "docker.io", "library/python", "3.12-slim"),
            ("index.docker.io/org/app", "registry-1.docker.io", "docker.io", "org/app", "latest"),
            ("org/app:V1", "registry-1.docker.io", "docker.io", "org/app", "V1"),
            ("ghcr.io/org/a__b/c--d.e:1", "ghcr.io", "ghcr.io", "org/a__b/c--d.e", "1"),
            ("sweb.base.py.x86_64:latest", "registry-1.docker.io", "docker.io", "library/sweb.base.py.x86_64", "latest"),
            ("org/sweb.eval.a__b-1", "registry-1.docker.io", "docker.io", "org/sweb.eval.a__b-1", "latest"),
            ("ghcr.io", "registry-1.docker.io", "docker.io", "library/ghcr.io", "latest"),
            ("localhost:5000", "registry-1.docker.io", "docker.io", "library/localhost", "5000"),
            ("localhost/app", "localhost", "localhost", "app", "latest"),
            ("Registry.example:443/app", "registry.example:443", "registry.example:443", "app", "latest"),
            ("[::1]:5000/app", "[::1]:5000", "[::1]:5000", "app", "latest"),
            (&pinned, "ghcr.io", "ghcr.io", "org/app", DIGEST),
            (&both, "127.0.0.1:5000", "127.0.0.1:5000", "app", DIGEST),
        ] {
            let read = Reference::parse(text).unwrap_or_else(|error| panic!("{text}: {error}"));
            assert_eq!(
                (read.host(), read.registry(), read.repository(), read.version()),
                (host, registry, repository, version)
            );
            assert_eq!(read.digest().is_some(), text.contains('@'));
            let shown = read.to_string();
            assert_eq!(Reference::parse(shown.strip_prefix(SCHEME).unwrap()).as_ref(), Ok(&read), "{shown}");
        }
    }

    #[test]
    fn invalid_reference_is_rejected_with_an_example() {
        for (text, message, remedy) in [
            ("", "missing image name", "docker://python:3.12-slim"),
            ("a b", "space", "docker://python:3.12-slim"),
            ("https://ghcr.io/a", "another URL scheme", "docker://python"),
            ("Python:3", "\"Python\": it must be lowercase", "write python"),
            ("localhost:5000/", "localhost:5000 is a registry", "docker://localhost:5000/NAME:TAG"),
            (DIGEST.trim_start_matches("sha256:"), "ID of an image", "docker://"),
            ("ghcr.io/", "image name is missing", "docker://ghcr.io/NAME:TAG"),
            ("localhost:port/a", "expected HOST or HOST:PORT", "docker://"),
            ("localhost:0/a", "expected HOST or HOST:PORT", "docker://"),
            ("[::g]/a", "expected HOST or HOST:PORT", "docker://"),
            ("a..b/c", "expected HOST or HOST:PORT", "docker://"),
            ("a//b", "expected components", "docker://"),
            ("/a", "expected components", "docker://"),
            ("a/../b", "expected components", "docker://"),
            ("a:", "invalid tag", "docker://"),
            ("a:b:c", "invalid tag", "docker://"),
            ("a:-b", "invalid tag", "docker://"),
            ("a@sha256:12", "invalid digest", "docker://"),
            ("a@b", "invalid @", "docker login"),
        ] {
            let error = Reference::parse(text).expect_err(text);
            assert!(
                error.to_string().contains(message) && error.remedy().contains(remedy),
                "{text}: {error}: {}",
                error.remedy()
            );
        }
    }

    #[test]
    fn password_in_a_reference_is_not_quoted() {
        for text in ["user:hunter2@ghcr.io/a", "ghcr.io/user:hunter2@a", "user:hunter2@sha.example/a", "u:hunter2@sha256/a@b"] {
            let error = Reference::parse(text).expect_err(text);
            assert!(!format!("{error}{error:?}{}", error.remedy()).contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn qualified_name_with_a_bare_host_is_not_docker_hub() {
        let image = Reference::qualified("mirror/python:3").unwrap();
        assert_eq!((image.registry(), image.repository(), image.version()), ("mirror", "python", "3"));
    }

    #[test]
    fn path_is_not_a_reference() {
        assert!(Reference::of(Path::new("docker://localhost:5000/x")).is_some_and(|named| named.is_ok()));
        for path in ["docker:/x", "python", "/", "./docker://localhost:5000/x"] {
            assert_eq!(Reference::of(Path::new(path)), None, "{path}");
        }
    }
}
