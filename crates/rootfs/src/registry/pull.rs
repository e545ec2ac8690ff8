//! The parts of an image that are here, and how others come here.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use hyper::StatusCode;
use hyper::body::Body;
use hyper::header::{self, HeaderMap};
use hyper_util::client::proxy::matcher::Matcher;
use serde_json::json;
use tokio::runtime::{Builder, Runtime};

use super::super::digest::Digest;
use super::super::packed::Packed;
use super::error::RegistryError;
use super::network::{Limits, Network};
use super::reference::Reference;
use super::session::{Pieces, Session};

/// The longest manifest that registries have to take.
const MANIFEST_MAX: u64 = 4 << 20;
/// So many parts come at once.
const AT_ONCE: usize = 3;
/// The most attempts at a request that fails each time before it has brought `PROGRESS` bytes.
const TIMES: u32 = 5;
const PROGRESS: u64 = 1 << 20;
/// A longer `Retry-After` ends the pull.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// What an OCI layout begins with.
const INDEX: &str = "index.json";

/// What of this host matters for pulling an image.
pub(crate) struct Surroundings {
    /// Files that may have credentials. The first one that has some counts.
    pub(crate) credentials: Vec<PathBuf>,
    /// Directories with authorities that are trusted beside the system's.
    pub(crate) certificates: Vec<PathBuf>,
    pub(crate) proxies: Matcher,
    pub(crate) limits: Limits,
}

/// A part of an image, as what names it describes it.
pub(crate) struct Part {
    pub(crate) digest: Digest,
    pub(crate) bytes: u64,
    /// Manifests are asked for elsewhere than all others.
    pub(crate) is_manifest: bool,
}

/// An image that comes out of a registry, part by part.
pub(crate) struct Pull {
    /// What it is called, for messages.
    name: PathBuf,
    session: Session,
    /// Drives the connections while somebody waits for parts.
    runtime: Runtime,
    parts: RefCell<Parts>,
    progress: Progress,
}

/// What is here, by its path in a layout: one after the other in a file without a name.
struct Parts {
    file: Arc<File>,
    end: u64,
    places: BTreeMap<String, (u64, u64)>,
}

/// How much has come of what is known to come.
struct Progress {
    say: Box<dyn Fn(String)>,
    got: Cell<u64>,
    of: Cell<u64>,
}

/// What is asked for, and how long it is.
struct Wanted<'a> {
    kind: &'static str,
    name: &'a str,
    /// What it is called in messages.
    part: &'a str,
    bytes: u64,
    /// Whether it has all of these bytes, or at most so many.
    is_exact: bool,
}

impl Pull {
    /// Asks a registry for an image. `say` is told how far it is.
    pub(crate) fn begin(image: Reference, around: Surroundings, say: Box<dyn Fn(String)>) -> Result<Self, RegistryError> {
        let disk = |source| RegistryError::Disk { host: image.registry().to_owned(), source };
        let runtime = Builder::new_current_thread().enable_all().build().map_err(disk)?;
        let file = Arc::new(tempfile::tempfile().map_err(disk)?);
        let network = Network::new(image.registry(), &around.certificates, around.proxies, around.limits)?;
        let pull = Self {
            name: PathBuf::from(image.to_string()),
            session: Session::new(image, network, around.credentials),
            runtime,
            parts: RefCell::new(Parts { file, end: 0, places: BTreeMap::new() }),
            progress: Progress { say, got: Cell::new(0), of: Cell::new(0) },
        };
        pull.index()?;
        Ok(pull)
    }

    pub(crate) fn name(&self) -> &PathBuf {
        &self.name
    }

    pub(crate) fn has(&self, path: &str) -> bool {
        self.parts.borrow().places.contains_key(path)
    }

    pub(crate) fn open(&self, path: &str) -> Option<Packed> {
        let parts = self.parts.borrow();
        let (begin, length) = *parts.places.get(path)?;
        Some(Packed { file: Arc::clone(&parts.file), begin, length })
    }

    /// Fetches what is not here. Whether it is what its digest says shows when it is read.
    pub(crate) fn fetch(&self, wanted: &[Part]) -> Result<(), RegistryError> {
        let mut places = BTreeMap::new();
        for part in wanted {
            let path = part.digest.path();
            if !self.has(&path) && !places.contains_key(&path) {
                places.insert(path, (self.parts.borrow_mut().place(part.bytes).map_err(|source| self.disk(source))?, part));
            }
        }
        self.progress.expect(places.values().map(|(_, part)| part.bytes).sum());
        let fetched = stream::iter(&places).map(|(_, (at, part))| self.part(part, *at)).buffer_unordered(AT_ONCE);
        self.runtime.block_on(fetched.try_collect::<()>())?;
        let places = places.into_iter().map(|(path, (at, part))| (path, (at, part.bytes)));
        self.parts.borrow_mut().places.extend(places);
        Ok(())
    }

    async fn part(&self, part: &Part, at: u64) -> Result<(), RegistryError> {
        let digest = part.digest.to_string();
        let kind = if part.is_manifest { "manifests" } else { "blobs" };
        let wanted = Wanted { kind, name: &digest, part: &digest, bytes: part.bytes, is_exact: true };
        self.whole(&wanted, at).await.map(drop).map_err(|error| match error {
            RegistryError::Unknown { host, image } => RegistryError::Missing { host, image, part: digest.clone() },
            other => other,
        })
    }

    /// Makes the index of the layout: it has what the image's tag or digest leads to.
    fn index(&self) -> Result<(), RegistryError> {
        let version = self.session.image.version();
        let wanted = Wanted { kind: "manifests", name: version, part: "the manifest", bytes: MANIFEST_MAX, is_exact: false };
        let at = self.parts.borrow().end;
        let bytes = self.runtime.block_on(self.whole(&wanted, at))?;
        let mut parts = self.parts.borrow_mut();
        let manifest = Packed { file: Arc::clone(&parts.file), begin: at, length: bytes };
        let digest = match self.session.image.digest() {
            Some(digest) => digest,
            None => Digest::of(manifest.part()).map_err(|source| self.disk(source))?,
        };
        let index = json!({ "manifests": [{ "digest": digest.to_string(), "size": bytes }] }).to_string();
        parts.end = at + bytes;
        let begin =
            parts.place(index.len() as u64).and_then(|begin| parts.file.write_all_at(index.as_bytes(), begin).map(|()| begin));
        let begin = begin.map_err(|source| self.disk(source))?;
        parts.places.extend([(digest.path(), (at, bytes)), (INDEX.to_owned(), (begin, index.len() as u64))]);
        Ok(())
    }

    /// Has something written at a place of the file, however often it breaks off. Returns its length.
    async fn whole(&self, wanted: &Wanted<'_>, at: u64) -> Result<u64, RegistryError> {
        let (mut got, mut times, mut counted, mut pause) = (0, 0, 0, self.session.pause());
        loop {
            let error = match self.some(wanted, at, &mut got).await {
                Ok(()) => return Ok(got),
                Err(error) => error,
            };
            if got >= counted + PROGRESS {
                (times, counted, pause) = (0, got, self.session.pause());
            }
            times += 1;
            let is_passing = error.is_passing() && self.session.has_answered();
            pause = match error {
                RegistryError::Limited { after: Some(after), .. } if after <= WAIT_MAX && times < TIMES => after.max(pause),
                RegistryError::BrokenOff { host, cause, .. } if times >= TIMES => {
                    return Err(RegistryError::BrokenOff { host, times, got, cause });
                }
                _ if is_passing && times < TIMES => pause,
                error => return Err(error),
            };
            tokio::time::sleep(pause).await;
            pause *= 2;
        }
    }

    /// Goes on from the byte `got` until the end, or until something goes wrong.
    async fn some(&self, wanted: &Wanted<'_>, at: u64, got: &mut u64) -> Result<(), RegistryError> {
        if wanted.is_exact && *got == wanted.bytes && *got > 0 {
            return Ok(());
        }
        // What a tag means may have changed meanwhile.
        let from = if wanted.is_exact { *got } else { 0 };
        let response = self.session.get(wanted.kind, wanted.name, from).await?;
        let begin = match response.status() {
            StatusCode::PARTIAL_CONTENT if begins(response.headers()) == Some(from) => from,
            StatusCode::PARTIAL_CONTENT => return Err(self.session.answer("it is not the part that was asked for")),
            _ => 0,
        };
        self.progress.went_back(*got - begin);
        *got = begin;
        let host = || self.session.host().to_owned();
        let body = response.into_body();
        let rest = body.size_hint().exact();
        if let Some(found) =
            rest.map(|rest| begin.saturating_add(rest)).filter(|found| wanted.is_exact && *found != wanted.bytes)
        {
            return Err(RegistryError::Length { host: host(), part: wanted.part.to_owned(), bytes: wanted.bytes, found });
        }
        let mut body = Pieces::of(body);
        while let Some(piece) = self.session.piece(&mut body).await? {
            let next = *got + piece.len() as u64;
            if next > wanted.bytes {
                return Err(RegistryError::Long { host: host(), part: wanted.part.to_owned(), bytes: wanted.bytes });
            }
            self.parts.borrow().file.write_all_at(&piece, at + *got).map_err(|source| self.disk(source))?;
            *got = next;
            self.progress.went_on(piece.len() as u64);
        }
        if wanted.is_exact && *got < wanted.bytes {
            return Err(RegistryError::BrokenOff {
                host: host(),
                times: 1,
                got: *got,
                cause: "the response ended early".to_owned(),
            });
        }
        Ok(())
    }

    fn disk(&self, source: io::Error) -> RegistryError {
        RegistryError::Disk { host: self.session.host().to_owned(), source }
    }
}

impl Parts {
    /// Room for so many bytes.
    fn place(&mut self, bytes: u64) -> io::Result<u64> {
        let begin = self.end;
        let end = begin.checked_add(bytes).filter(|end| i64::try_from(*end).is_ok());
        self.end = end.ok_or(io::ErrorKind::FileTooLarge)?;
        Ok(begin)
    }
}

impl Progress {
    fn expect(&self, bytes: u64) {
        self.of.set(self.of.get().saturating_add(bytes));
    }

    fn went_on(&self, bytes: u64) {
        let (before, now) = (self.got.get(), self.got.get() + bytes);
        self.got.set(now);
        if before >> 20 != now >> 20 {
            (self.say)(format!("{} of {} MiB", now >> 20, self.of.get().div_ceil(1 << 20)));
        }
    }

    fn went_back(&self, bytes: u64) {
        self.got.set(self.got.get().saturating_sub(bytes));
    }
}

/// Where a part of something begins: `bytes BEGIN-END/ALL`.
fn begins(headers: &HeaderMap) -> Option<u64> {
    headers.get(header::CONTENT_RANGE)?.to_str().ok()?.strip_prefix("bytes ")?.split_once('-')?.0.parse().ok()
}
