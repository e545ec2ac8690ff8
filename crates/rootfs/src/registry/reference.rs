//! What an image in a registry is called, as container tools write it.

use std::fmt::{self, Display};
use std::path::Path;

use thiserror::Error;

use super::super::digest::Digest;

/// What names of images in registries begin with.
const SCHEME: &str = "docker://";
/// The registry of names that have none.
const HUB: &str = "docker.io";
/// Where that one answers.
const HUB_HOST: &str = "registry-1.docker.io";
/// All names under which it is known, in references and in files with credentials.
const HUB_NAMES: [&str; 4] = [HUB, HUB_HOST, "index.docker.io", "registry.hub.docker.com"];
const REPOSITORY_MAX: usize = 255;
const TAG_MAX: usize = 128;

/// An image in a registry: `docker://[HOST[:PORT]/]NAME[:TAG][@DIGEST]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reference {
    /// Host, and port if there is one; Docker Hub is `docker.io`.
    registry: String,
    /// The path before `/v2/`, which only Docker's mirrors have.
    base_path: String,
    repository: String,
    /// A tag or a digest. Who gives both means the digest.
    version: String,
    is_digest: bool,
}

/// Why something names no image in a registry.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum ReferenceError {
    #[error("docker:// is followed by the name of an image, and there is none")]
    Empty,
    #[error("a name of an image has a space, a control character or one that is not ASCII")]
    Characters,
    #[error("docker:// is followed by an address with a scheme of its own")]
    Scheme,
    /// It is not quoted: it may have a password in it.
    #[error("what stands before or after the @ in the name of an image is neither a name nor a digest")]
    At,
    #[error("{registry:?} is no HOST or HOST:PORT of a registry")]
    Registry { registry: String },
    #[error("{registry} is a registry, and no image of it is named")]
    NoImage { registry: String },
    #[error("{name:?} has capital letters, and no image's name has")]
    Capitals { name: String },
    #[error("{name:?} is no name of an image: it has parts of a-z and 0-9 with single . _ - between, and / between the parts")]
    Repository { name: String },
    #[error("{tag:?} is no tag: it has up to 128 of a-z, A-Z, 0-9, _ . -, and does not begin with . or -")]
    Tag { tag: String },
    #[error("{digest:?} is no digest: it is sha256: and 64 of 0-9 and a-f")]
    Digest { digest: String },
}

impl ReferenceError {
    /// What to do about it, in one line.
    pub(crate) fn remedy(&self) -> String {
        match self {
            Self::NoImage { registry } => format!("name one, like docker://{registry}/NAME:TAG"),
            Self::Capitals { name } => format!("write {}", name.to_ascii_lowercase()),
            Self::At => "write docker://HOST/NAME@sha256:DIGEST; a user and a password are given to `docker login`".to_owned(),
            _ => "write it as in docker://python:3.12-slim or docker://registry.example:5000/team/app:1.2".to_owned(),
        }
    }
}

impl Reference {
    /// The image that a command line names, unless it names a path. A path that exists stays one.
    pub fn of(named: &Path) -> Option<Result<Self, ReferenceError>> {
        let text = named.to_string_lossy();
        text.strip_prefix(SCHEME).filter(|_| !named.exists()).map(Self::parse)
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
            // Without a digest it is a user and a password, which are not to be quoted.
            Some((_, digest)) if !digest.starts_with("sha") || digest.contains(['@', '/']) => return Err(ReferenceError::At),
            Some((named, digest)) => (named, Some(digest)),
            None => (text, None),
        };
        if named.contains("://") {
            return Err(ReferenceError::Scheme);
        }
        let (registry, path) = match named.split_once('/') {
            Some((first, rest)) if is_registry(first) => (first, rest),
            // `localhost:5000` could be an image called localhost, too.
            None if named.split(':').next().is_some_and(|first| first == "localhost" || first.contains('.')) => (named, ""),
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

    /// Parses `HOST[:PORT]/REPOSITORY[:TAG]`, in which the first part is a host whatever it looks like.
    pub(super) fn qualified(text: &str) -> Option<Self> {
        let (registry, path) = text.split_once('/')?;
        let rest = Self::parse(&format!("localhost/{path}")).ok()?;
        Some(Self { registry: parse_registry(registry).ok()?, ..rest })
    }

    /// The same image at a mirror, whose API is at `HOST[:PORT]BASE_PATH/v2/`.
    pub(super) fn mirrored(&self, host: &str, base_path: &str) -> Option<Self> {
        Some(Self { registry: parse_registry(host).ok()?, base_path: base_path.to_owned(), ..self.clone() })
    }

    /// `HOST[:PORT]/REPOSITORY:TAG`, or the same with `@DIGEST`.
    pub(super) fn full_name(&self) -> String {
        format!("{}/{}{}{}", self.registry, self.repository, if self.is_digest { '@' } else { ':' }, self.version)
    }

    /// Host, and port if there is one, as the registry is called in files with credentials and in directories of certificates.
    pub(crate) fn registry(&self) -> &str {
        &self.registry
    }

    pub(super) fn is_of_hub(&self) -> bool {
        self.registry == HUB
    }

    /// Where the registry answers.
    pub(super) fn host(&self) -> &str {
        if self.is_of_hub() { HUB_HOST } else { &self.registry }
    }

    pub(super) fn base_path(&self) -> &str {
        &self.base_path
    }

    pub(super) fn repository(&self) -> &str {
        &self.repository
    }

    /// A tag or a digest.
    pub(super) fn version(&self) -> &str {
        &self.version
    }

    pub(super) fn digest(&self) -> Option<Digest> {
        Digest::parse(&self.version).filter(|_| self.is_digest)
    }

    /// The command that makes this registry's credentials known.
    pub(super) fn login(&self) -> String {
        if self.is_of_hub() { "docker login".to_owned() } else { format!("docker login {}", self.registry) }
    }
}

impl Display for Reference {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "{SCHEME}{}", self.full_name())
    }
}

/// The one name of a registry that has several.
pub(super) fn canonical(registry: &str) -> &str {
    if HUB_NAMES.contains(&registry) { HUB } else { registry }
}

/// Whether the first part of a name is a registry, by the rule of all container tools.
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
        let is_right = label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
        is_right && !label.is_empty() && label.len() < 64 && !label.starts_with('-') && !label.ends_with('-')
    };
    let is_port = |port: &str| port.bytes().all(|byte| byte.is_ascii_digit()) && port.parse::<u16>().is_ok_and(|port| port > 0);
    let is_right = host.is_none_or(|host| host.split('.').all(is_label)) && port.is_none_or(is_port);
    if is_right { Ok(canonical(&text).to_owned()) } else { Err(refused()) }
}

/// Letters and digits, and between them `.`, `_`, `__` or any number of `-`.
fn is_part(part: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let mut between = part.split(|c: char| c.is_ascii_lowercase() || c.is_ascii_digit()).filter(|text| !text.is_empty());
    let ends = part.bytes().next().is_some_and(is_plain) && part.bytes().last().is_some_and(is_plain);
    ends && between.all(|text| matches!(text, "." | "_" | "__") || text.bytes().all(|byte| byte == b'-'))
}

fn is_tag(tag: &str) -> bool {
    let is_right = tag.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.' | b'-'));
    is_right && (1..=TAG_MAX).contains(&tag.len()) && !tag.starts_with(['.', '-'])
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIGEST: &str = "sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08";

    #[test]
    fn names_are_read_as_container_tools_write_them() {
        let pinned = format!("ghcr.io/org/app@{DIGEST}");
        let both = format!("127.0.0.1:5000/app:1.2@{DIGEST}");
        for (text, host, registry, repository, version) in [
            ("python", "registry-1.docker.io", "docker.io", "library/python", "latest"),
            ("python:3.12-slim", "registry-1.docker.io", "docker.io", "library/python", "3.12-slim"),
            ("index.docker.io/org/app", "registry-1.docker.io", "docker.io", "org/app", "latest"),
            ("org/app:V1", "registry-1.docker.io", "docker.io", "org/app", "V1"),
            ("ghcr.io/org/a__b/c--d.e:1", "ghcr.io", "ghcr.io", "org/a__b/c--d.e", "1"),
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
    fn what_is_malformed_or_ambiguous_is_refused_with_an_example() {
        for (text, said, remedy) in [
            ("", "there is none", "docker://python:3.12-slim"),
            ("a b", "space", "docker://python:3.12-slim"),
            ("https://ghcr.io/a", "scheme of its own", "docker://python"),
            ("Python:3", "\"Python\" has capital letters", "write python"),
            ("ghcr.io", "ghcr.io is a registry", "docker://ghcr.io/NAME:TAG"),
            ("localhost:5000", "localhost:5000 is a registry", "docker://localhost:5000/NAME:TAG"),
            ("ghcr.io/", "no image of it is named", "docker://ghcr.io/NAME:TAG"),
            ("localhost:port/a", "no HOST or HOST:PORT", "docker://"),
            ("localhost:0/a", "no HOST or HOST:PORT", "docker://"),
            ("[::g]/a", "no HOST or HOST:PORT", "docker://"),
            ("a..b/c", "no HOST or HOST:PORT", "docker://"),
            ("a//b", "no name of an image", "docker://"),
            ("/a", "no name of an image", "docker://"),
            ("a/../b", "no name of an image", "docker://"),
            ("a:", "no tag", "docker://"),
            ("a:b:c", "no tag", "docker://"),
            ("a:-b", "no tag", "docker://"),
            ("a@sha256:12", "no digest", "docker://"),
            ("a@b", "neither a name nor a digest", "docker login"),
        ] {
            let error = Reference::parse(text).expect_err(text);
            assert!(error.to_string().contains(said) && error.remedy().contains(remedy), "{text}: {error}: {}", error.remedy());
        }
    }

    #[test]
    fn a_password_in_a_name_is_not_repeated() {
        for text in ["user:hunter2@ghcr.io/a", "ghcr.io/user:hunter2@a", "user:hunter2@sha.example/a", "u:hunter2@sha256/a@b"] {
            let error = Reference::parse(text).expect_err(text);
            assert!(!format!("{error}{error:?}{}", error.remedy()).contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn qualified_name_with_a_bare_host_is_not_of_docker_hub() {
        let image = Reference::qualified("mirror/python:3").unwrap();
        assert_eq!((image.registry(), image.repository(), image.version()), ("mirror", "python", "3"));
    }

    #[test]
    fn a_path_is_none() {
        assert!(Reference::of(Path::new("docker://localhost:5000/x")).is_some_and(|named| named.is_ok()));
        for path in ["docker:/x", "python", "/", "./docker://localhost:5000/x"] {
            assert_eq!(Reference::of(Path::new(path)), None, "{path}");
        }
    }
}
