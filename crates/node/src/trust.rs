//! The trust store: the certificates of trusted nodes, each with the tenants whose images that node may read and fork on this
//! node. Each entry is persisted as a file in the data directory:
//!
//! ```text
//! trust/<node id>.pem     farfork-tenants: default,team-7
//!                         -----BEGIN CERTIFICATE-----
//!                         ...
//! ```
//!
//! An implementation of [`Certificates`] parses certificates and enforces this list on connections.

use api::ErrorCode;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::SystemTime;

pub use api::wire::Role;
use rustix::fs::Dir;
use rustix::io::Errno;
use thiserror::Error;
use types::id::TenantError;
use types::{Digest, NodeId, Tenant};

use super::files;
use api::{ShortId, ShortIdError};

const SUFFIX: &str = ".pem";
/// Prefix of the first line of each trust file, which lists the tenants. PEM parsers ignore lines before the certificate.
const TENANTS: &str = "farfork-tenants: ";
const BEGIN: &str = "-----BEGIN CERTIFICATE-----\n";
const END: &str = "\n-----END CERTIFICATE-----\n";
/// Maximum file size: a certificate plus its tenant list.
const FILE_BYTES_MAX: usize = TrustStore::PEM_BYTES_MAX + TrustStore::TENANTS_MAX * 64 + TENANTS.len() + 1;

/// The operations that the trust store needs from the network transport: parsing certificates, and choosing which certificates
/// are accepted on connections.
pub trait Certificates: Send + Sync + 'static {
    /// Returns this node's own certificate.
    fn own(&self) -> Certificate;

    /// Parses another node's certificate from one PEM block, which becomes its [`Certificate::pem`].
    ///
    /// # Errors
    /// [`CertificateError`] if the block is not a valid node certificate.
    fn parse(&self, pem: &str) -> Result<Certificate, CertificateError>;

    /// Starts accepting connections from a node that presents exactly this certificate, and replaces the list of tenants that
    /// the node may access. A node has only one certificate.
    fn accept(&self, trusted: &Trusted);

    /// Stops accepting this certificate, and closes connections that were opened with it.
    fn withdraw(&self, certificate: &Certificate);
}

/// A node's certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The node that the certificate belongs to.
    pub node: NodeId,
    /// Whether the node votes in its cluster.
    pub role: Role,
    /// BLAKE3 hash of the DER encoding, which identifies the certificate.
    pub fingerprint: Digest,
    /// Expiry time.
    pub not_after: SystemTime,
    /// The PEM block, with a trailing newline and no other text.
    pub pem: String,
}

/// A trusted node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trusted {
    /// The certificate that the node must present.
    pub certificate: Certificate,
    /// The tenants whose images the node may read and fork on this node; at least one.
    pub tenants: BTreeSet<Tenant>,
}

/// An error parsing a node certificate.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{message}")]
pub struct CertificateError {
    /// One-line description of the problem.
    pub message: String,
    /// One-line hint on how to fix the error.
    pub remedy: String,
}

/// Trusted nodes, in memory and on disk.
pub struct TrustStore {
    certificates: Arc<dyn Certificates>,
    directory: OwnedFd,
    /// This lock is also held while the trust files are changed, so that the files and the map stay consistent.
    trusted: Mutex<BTreeMap<NodeId, Trusted>>,
}

impl TrustStore {
    /// Maximum size of a PEM certificate.
    pub const PEM_BYTES_MAX: usize = api::rules::PEM_BYTES_MAX;
    /// Maximum number of trusted nodes.
    pub const NODES_MAX: usize = 4096;
    /// Maximum number of tenants per trusted node.
    pub const TENANTS_MAX: usize = 64;

    /// Loads the trust store and accepts the nodes in it.
    ///
    /// # Errors
    /// [`TrustError::Damaged`] or [`TrustError::Io`] if a file is corrupt or unreadable. No node is accepted.
    pub fn open(directory: BorrowedFd<'_>, certificates: Arc<dyn Certificates>) -> Result<Self, TrustError> {
        let of_listing = |error: Errno| TrustError::Io { file: "trust".to_owned(), source: Arc::new(error.into()) };
        let directory = directory.try_clone_to_owned().map_err(TrustError::io("trust"))?;
        let mut trusted = BTreeMap::new();
        for entry in Dir::read_from(&directory).map_err(of_listing)? {
            let entry = entry.map_err(of_listing)?;
            // Skip unrelated files and incomplete writes.
            let Some(file) = entry.file_name().to_str().ok().filter(|file| file.ends_with(SUFFIX)) else { continue };
            let one = read(&directory, file, certificates.as_ref())?;
            trusted.insert(one.certificate.node, one);
        }
        trusted.values().for_each(|one| certificates.accept(one));
        Ok(Self { certificates, directory, trusted: Mutex::new(trusted) })
    }

    /// Returns this node's own certificate.
    #[must_use]
    pub fn own(&self) -> Certificate {
        self.certificates.own()
    }

    /// Trusts the node that owns a certificate. If it is already trusted with this certificate, replaces its tenants.
    ///
    /// # Errors
    /// [`TrustError`] if the certificate or tenants are rejected, or the write fails. The store is unchanged.
    pub fn add(&self, pem: &str, tenants: BTreeSet<Tenant>) -> Result<Trusted, TrustError> {
        if pem.len() > Self::PEM_BYTES_MAX {
            return Err(TrustError::TooLong { bytes: pem.len() });
        }
        if tenants.is_empty() || tenants.len() > Self::TENANTS_MAX {
            return Err(TrustError::Tenants { count: tenants.len() });
        }
        let certificate = self.certificates.parse(block(pem)?)?;
        let node = certificate.node;
        if node == self.own().node {
            return Err(TrustError::Own);
        }
        if certificate.not_after <= identity::clock::wall() {
            return Err(TrustError::Expired { node });
        }
        let new = Trusted { certificate, tenants };
        let mut trusted = self.lock();
        match trusted.get(&node).map(|known| known.certificate.fingerprint) {
            // Refuse to replace the certificate of an already trusted node: anyone can create a certificate with the same node
            // ID.
            Some(known) if known != new.certificate.fingerprint => return Err(TrustError::HasAnother { node, known }),
            None if trusted.len() >= Self::NODES_MAX => return Err(TrustError::TooMany),
            _ => {}
        }
        let file = file_name(node);
        files::replace(&self.directory, &file, text(&new).as_bytes()).map_err(TrustError::io(&file))?;
        trusted.insert(node, new.clone());
        self.certificates.accept(&new);
        tracing::info!(%node, fingerprint = %new.certificate.fingerprint, "node added to the trust store");
        Ok(new)
    }

    /// Lists the trusted nodes, ordered by ID.
    #[must_use]
    pub fn list(&self) -> Vec<Trusted> {
        self.lock().values().cloned().collect()
    }

    /// Returns whether `node` may read and fork this tenant's images.
    #[must_use]
    pub fn allows(&self, node: NodeId, tenant: &Tenant) -> bool {
        self.lock().get(&node).is_some_and(|trusted| trusted.tenants.contains(tenant))
    }

    /// Stops trusting a node, given its ID or ID suffix.
    ///
    /// # Errors
    /// [`TrustError`] if the ID is unknown or ambiguous, or the file cannot be removed. The node stays trusted.
    pub fn remove(&self, given: &str) -> Result<Trusted, TrustError> {
        let short = ShortId::parse(given)?;
        let mut trusted = self.lock();
        let named: Vec<NodeId> = trusted.keys().filter(|node| short.matches(node.as_uuid())).copied().collect();
        let node = match named.as_slice() {
            [node] => *node,
            [] => return Err(TrustError::Unknown { given: given.to_owned() }),
            several => return Err(TrustError::Ambiguous { given: given.to_owned(), count: several.len() }),
        };
        // Remove the file first, or a restart could trust the node again.
        let file = file_name(node);
        files::remove(&self.directory, &file).map_err(TrustError::io(&file))?;
        let removed = trusted.remove(&node).ok_or_else(|| TrustError::Unknown { given: given.to_owned() })?;
        self.certificates.withdraw(&removed.certificate);
        tracing::info!(%node, fingerprint = %removed.certificate.fingerprint, "node removed from the trust store");
        Ok(removed)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Trusted>> {
        self.trusted.lock()
    }
}

/// An error reading or changing the trust store.
#[derive(Clone, Debug, Error)]
#[expect(missing_docs, reason = "the error messages describe the variants and fields")]
pub enum TrustError {
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    #[error("the certificate is too large: {bytes} bytes, the limit is {}", TrustStore::PEM_BYTES_MAX)]
    TooLong { bytes: usize },
    #[error("invalid number of tenants for a trusted node: {count} given, but it must be 1 to {}", TrustStore::TENANTS_MAX)]
    Tenants { count: usize },
    #[error("cannot add the certificate to the trust store: this is the node's own certificate")]
    Own,
    #[error("the certificate of node {node} has expired")]
    Expired { node: NodeId },
    #[error("node {node} is already trusted with another certificate, {known}")]
    HasAnother { node: NodeId, known: Digest },
    #[error("too many trusted nodes: the limit is {}", TrustStore::NODES_MAX)]
    TooMany,
    #[error(transparent)]
    Id(#[from] ShortIdError),
    #[error("node {given} not found in the trust store")]
    Unknown { given: String },
    #[error("{given} is ambiguous: it matches {count} node IDs")]
    Ambiguous { given: String, count: usize },
    #[error("trust/{file} is corrupt: {detail}")]
    Damaged { file: String, detail: String },
    #[error("cannot access trust/{file}: {source}")]
    Io { file: String, source: Arc<io::Error> },
}

impl TrustError {
    /// Returns the machine-readable error code.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Certificate(_) | Self::TooLong { .. } | Self::Own | Self::Expired { .. } => ErrorCode::BadCertificate,
            Self::Tenants { .. } => ErrorCode::BadTenant,
            Self::Id(_) => ErrorCode::BadId,
            Self::HasAnother { .. } => ErrorCode::OtherCertificate,
            Self::TooMany => ErrorCode::TooManyNodes,
            Self::Unknown { .. } => ErrorCode::UnknownNode,
            Self::Ambiguous { .. } => ErrorCode::AmbiguousId,
            Self::Io { source, .. } if is_full(source) => ErrorCode::StoreFull,
            Self::Damaged { .. } | Self::Io { .. } => ErrorCode::Store,
        }
    }

    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> String {
        let fixed = match self {
            Self::Certificate(error) => return error.remedy.clone(),
            Self::TooLong { .. } => "use a single PEM certificate, as printed by `farfork trust show` on the other node",
            Self::Tenants { .. } => "specify at least one tenant, or omit the list to use the default tenant",
            Self::Own => "use the output of `farfork trust show` on the other node",
            Self::Expired { .. } => "generate a new certificate on that node, and check the clocks of both nodes",
            Self::HasAnother { .. } => {
                "find out why its certificate changed; then remove the node with `farfork trust rm` and add it again"
            }
            Self::TooMany => "remove unused nodes with `farfork trust rm`",
            Self::Id(error) => error.remedy(),
            Self::Unknown { .. } => "`farfork trust ls` lists trusted nodes",
            Self::Ambiguous { .. } => "use more digits from the end of the ID",
            Self::Damaged { .. } => "remove that file from the node's data directory, and add that node's certificate again",
            Self::Io { source, .. } if is_full(source) => "free up space on the node's data disk",
            Self::Io { .. } => "check the disk that holds the node's data directory",
        };
        fixed.to_owned()
    }

    fn io(file: &str) -> impl Fn(io::Error) -> Self + use<'_> {
        move |source| Self::Io { file: file.to_owned(), source: Arc::new(source) }
    }
}

impl PartialEq for TrustError {
    fn eq(&self, other: &Self) -> bool {
        self.to_string() == other.to_string()
    }
}

impl Eq for TrustError {}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn file_name(node: NodeId) -> String {
    format!("{node}{SUFFIX}")
}

/// Extracts the first PEM certificate block from a text, including its trailing newline.
fn block(text: &str) -> Result<&str, CertificateError> {
    let begin = text.find(BEGIN);
    let block = begin.and_then(|begin| {
        let end = begin + text[begin..].find(END)? + END.len();
        Some(&text[begin..end])
    });
    block.ok_or_else(|| CertificateError {
        message: "no PEM certificate found".to_owned(),
        remedy: "use the output of `farfork trust show` on the other node".to_owned(),
    })
}

fn text(trusted: &Trusted) -> String {
    let tenants: Vec<&str> = trusted.tenants.iter().map(Tenant::as_str).collect();
    format!("{TENANTS}{}\n{}", tenants.join(","), trusted.certificate.pem)
}

fn read(directory: &OwnedFd, file: &str, certificates: &dyn Certificates) -> Result<Trusted, TrustError> {
    let damaged = |detail: String| TrustError::Damaged { file: file.to_owned(), detail };
    let bytes = files::read(directory, file, FILE_BYTES_MAX).map_err(TrustError::io(file))?;
    let text = String::from_utf8(bytes).map_err(|_| damaged("it is not valid UTF-8".to_owned()))?;
    let parts = text.strip_prefix(TENANTS).and_then(|rest| rest.split_once('\n'));
    let (tenants, pem) = parts.ok_or_else(|| damaged(format!("its first line does not begin with {TENANTS:?}")))?;
    let tenants: Result<BTreeSet<Tenant>, TenantError> = tenants.split(',').map(str::parse).collect();
    let tenants = tenants.map_err(|error| damaged(error.to_string()))?;
    let certificate = block(pem).and_then(|block| certificates.parse(block)).map_err(|error| damaged(error.message))?;
    if file_name(certificate.node) != file {
        return Err(damaged(format!("it contains the certificate of node {}", certificate.node)));
    }
    Ok(Trusted { certificate, tenants })
}
