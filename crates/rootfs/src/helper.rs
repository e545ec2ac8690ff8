//! The helper process in which a node downloads and unpacks untrusted data. It runs one job, in a [jail](crate::jail).
//!
//! | stream | content |
//! |---|---|
//! | standard input | a [`Request`] as one line of JSON, followed by the job's input |
//! | standard output | an empty file, open for reading and writing, that receives the result |
//! | standard error | one [`Event`] per line, and warnings as plain text |
//! | working directory | the tenant's cache of image layers, and temporary files |

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::ExitCode;

use api::ErrorCode;
use api::wire::{ErrorBody, RegistryCredentials};
use hyper_util::client::proxy::matcher::Matcher;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::digest::Digest;
use crate::layout::{Layout, spool};
use crate::registry::{self, LayerCache, MirrorFiles, Pull, PullConfig, Timeouts};
use crate::tree::{Content, Tree};
use crate::{
    Contents, CredentialSource, RootfsError, file_error, jail, of_image, of_packed, paths, try_sources, write_contents,
};

/// Name of the hidden subcommand that calls [`main`].
pub const SUBCOMMAND: &str = "image-helper";
/// Maximum size of a downloaded or decompressed file, in bytes.
pub const FILE_BYTES_MAX: u64 = 4 << 30;
/// Format of [`IMAGE_FILE`].
pub const IMAGE_FORMAT: u32 = 1;
/// File in a root file system that has the image's `config` and the `digest` of its manifest.
const IMAGE_FILE: &str = "etc/farfork/image.json";
/// Maximum size of the window of an xz stream, in KiB.
const XZ_MEMORY_KIB: u32 = 256 << 10;
/// Size of a tar header in bytes.
pub const TAR_BLOCK: usize = 512;
/// The magic number of a tar header, and its offset.
const TAR_MAGIC: (&[u8], usize) = (b"ustar", 257);
const XZ_MAGIC: [u8; 6] = [0xFD, b'7', b'z', b'X', b'Z', 0];

/// A job with its permissions.
#[derive(Debug, Serialize, Deserialize)]
pub struct Request {
    /// The job.
    pub job: Job,
    /// Whether it may connect to private, loopback and link-local addresses. The host's registry mirrors always may.
    pub allows_private: bool,
    /// The user ID under which it runs, if the node runs as root.
    pub uid: u32,
}

/// What the helper writes to its output.
#[derive(Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Job {
    /// An ext4 file system of `disk_bytes` with the `docker://` image. Nothing, if its manifest has the digest `known`. If
    /// `is_described`, [`Event::Described`] is sent in either case.
    Pull { image: String, credentials: Option<RegistryCredentials>, disk_bytes: u64, known: Option<String>, is_described: bool },
    /// An ext4 file system of `disk_bytes` with the files of the input. If that is an archive of images, `image` may name one.
    Archive { image: Option<String>, disk_bytes: u64 },
    /// An empty ext4 file system.
    Empty { disk_bytes: u64 },
    /// A volume with the files of the input, which is a tar archive or empty.
    Volume { size_bytes: Option<u64> },
    /// The content of a URL, which must have the digest `checksum`.
    Download { url: String, checksum: Option<String> },
    /// The tar archive that the input holds in gzip, zstd or xz format. Nothing, if the input holds something else.
    Decompress,
}

/// A message from the helper.
#[derive(Debug, Serialize, Deserialize)]
pub enum Event {
    /// The state of a download.
    Progress(String),
    /// The image that is being pulled: its `id`, the `digest` of its manifest, and `created`, `author` and `history`.
    Described(Value),
    /// The job has failed.
    Failed(ErrorBody),
}

/// Runs the helper. The process must have only one thread, and `TMPDIR` must be `.`.
pub fn main() -> ExitCode {
    let Err(error) = run() else { return ExitCode::SUCCESS };
    let (code, remedy) = match &error {
        RootfsError::Registry(registry::RegistryError::Private { .. }) => (ErrorCode::Forbidden, error.remedy()),
        RootfsError::Temporary { .. } | RootfsError::Registry(registry::RegistryError::Disk { .. }) => {
            (ErrorCode::StoreFull, "free space in the node's data directory".to_owned())
        }
        RootfsError::Registry(_) => (ErrorCode::Registry, error.remedy()),
        RootfsError::Jail { .. } => (ErrorCode::Host, error.remedy()),
        _ => (ErrorCode::BuildFailed, error.remedy()),
    };
    report(&Event::Failed(ErrorBody::new(code.as_str(), error.to_string(), remedy)));
    ExitCode::FAILURE
}

fn report(event: &Event) {
    eprintln!("{}", serde_json::to_string(event).expect("serializing plain data cannot fail"));
}

fn run() -> Result<(), RootfsError> {
    let broken = |source| RootfsError::Io { path: "the helper's input".into(), source };
    let (mut input, mut line) = (io::stdin().lock(), String::new());
    input.read_line(&mut line).map_err(broken)?;
    let Request { job, allows_private, uid } =
        serde_json::from_str(&line).map_err(|_| broken(io::ErrorKind::InvalidData.into()))?;
    let output = File::from(io::stdout().as_fd().try_clone_to_owned().map_err(broken)?);
    let config = |registry: &str| PullConfig {
        credentials: CredentialSource::Given(None),
        certificates: paths::registry_certificates(registry),
        proxies: Matcher::from_env(),
        timeouts: Timeouts::default(),
        allows_private,
        layers: Some(LayerCache::new(".")),
        has_fallback: false,
    };
    match job {
        Job::Pull { image, credentials, disk_bytes, known, is_described } => {
            let image = registry::Reference::from_url(&image)?;
            let sources = MirrorFiles::of_host().sources(&image)?;
            jail::enter(uid)?;
            try_sources(sources, |source, has_fallback| {
                let is_requested = source == image;
                let credentials = CredentialSource::Given(credentials.clone().filter(|_| is_requested).map(Into::into));
                let allows_private = allows_private || source.registry() != image.registry();
                let config = PullConfig { credentials, allows_private, has_fallback, ..config(source.registry()) };
                let pull = Pull::begin(source, config, Box::new(|text| report(&Event::Progress(text))))?;
                let digest = pull.digest().to_owned();
                let layout = Layout::Registry(Box::new(pull));
                if is_described {
                    let mut description = crate::image::describe(&layout)?;
                    description["digest"] = json!(digest);
                    report(&Event::Described(description));
                }

                if known.as_ref() == Some(&digest) {
                    return Ok(());
                }
                write_image(of_image(&layout, None)?, &digest, layout.path(), &output, disk_bytes)
            })
        }
        Job::Archive { image, disk_bytes } => {
            jail::enter(uid)?;
            let path = Path::new("archive");
            write_image(of_packed(path, spool(path, input)?, image.as_deref())?, "", path, &output, disk_bytes)
        }
        Job::Empty { disk_bytes } => {
            jail::enter(uid)?;
            let contents = Contents { tree: Tree::new(), archives: Vec::new(), settings: None };
            write_image(contents, "", Path::new("scratch"), &output, disk_bytes)
        }
        Job::Volume { size_bytes } => {
            jail::enter(uid)?;
            write_volume(input, output, size_bytes)
        }
        Job::Download { url, checksum } => {
            jail::enter(uid)?;
            let name = registry::download(&url, config, &output, FILE_BYTES_MAX)?;
            checksum.map_or(Ok(()), |checksum| verify(&output, &checksum, Path::new(&name)))
        }
        Job::Decompress => {
            jail::enter(uid)?;
            decompress(input, &output)
        }
    }
}

fn write_image(mut contents: Contents, digest: &str, path: &Path, to: &File, disk_bytes: u64) -> Result<(), RootfsError> {
    let config = contents.settings.as_ref().map_or_else(|| json!({}), |settings| json!(settings));
    let record = json!({ "format": IMAGE_FORMAT, "digest": digest, "config": config }).to_string();
    let added = contents.tree.replace(IMAGE_FILE, 0o644, Content::Bytes(record.into_bytes()));
    added.map_err(|source| file_error(path, IMAGE_FILE, source))?;
    write_contents(contents, to.try_clone().map_err(RootfsError::temporary)?, path, Some(disk_bytes))
}

/// Writes a volume. Its root directory is writable for everyone, unless the archive has an entry for it.
pub(crate) fn write_volume(input: impl Read, to: File, size_bytes: Option<u64>) -> Result<(), RootfsError> {
    let path = Path::new("the volume's files");
    let (packed, mut tree) = (spool(path, input)?, Tree::with_root_permissions(0o1777));
    if packed.part().read(&mut [0]).map_err(RootfsError::temporary)? > 0 {
        crate::read(path, &packed, true, |entry| tree.put_with_root(entry))?;
    }
    crate::write::write_volume(&tree, &[(path.to_owned(), packed)], to, path, size_bytes)
}

fn verify(mut file: &File, checksum: &str, name: &Path) -> Result<(), RootfsError> {
    let matches = Digest::parse(checksum).map(|digest| file.rewind().and_then(|()| digest.matches(file)));
    match matches.transpose().map_err(RootfsError::temporary)? {
        Some(true) => Ok(()),
        _ => Err(RootfsError::Checksum { path: name.to_owned(), expected: crate::message::escaped(checksum) }),
    }
}

/// Returns whether a file with these first bytes is a tar archive.
#[must_use]
pub fn is_tar(head: &[u8]) -> bool {
    head.get(TAR_MAGIC.1..).is_some_and(|rest| rest.starts_with(TAR_MAGIC.0))
}

fn decompress(input: impl Read, mut to: &File) -> Result<(), RootfsError> {
    let path = Path::new("the archive");
    let bad = |error: io::Error| RootfsError::Archive { path: path.to_owned(), source: error.into() };
    let packed = spool(path, input)?;
    let mut magic = Vec::new();
    packed.part().take(XZ_MAGIC.len() as u64).read_to_end(&mut magic).map_err(bad)?;
    let mut content: Box<dyn Read> = match magic == XZ_MAGIC {
        true => Box::new(lzma_rust2::XzReader::new_mem_limit(BufReader::new(packed.part()), true, XZ_MEMORY_KIB)),
        false => Box::new(packed.open().map_err(bad)?),
    };
    let mut head = [0; TAR_BLOCK];
    if content.read_exact(&mut head).is_err() || !is_tar(&head) {
        return Ok(());
    }
    match io::copy(&mut head.chain(content).take(FILE_BYTES_MAX + 1), &mut to).map_err(bad)? {
        ..=FILE_BYTES_MAX => Ok(()),
        _ => Err(bad(io::Error::other(format!("it is larger than {} GiB when decompressed", FILE_BYTES_MAX >> 30)))),
    }
}
