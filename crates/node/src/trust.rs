//! The trust store: the certificates of trusted nodes, each with the tenants whose images that node may read and fork on this
//! node. Each entry is persisted as a file in the data directory:
//!
//! ```text
//! trust/<node id>.pem     farfork-tenants: default,team-7
//!                         -----BEGIN CERTIFICATE-----
//!                         ...
//! ```

use api::ErrorCode;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;

use identity::certificate::CertificateError;
use identity::{Fingerprint, Identity, Peer, Trust};
use rustix::fs::Dir;
use rustix::io::Errno;
use thiserror::Error;
use types::id::TenantError;
use types::{NodeId, Tenant};

use super::files;
use api::{ShortId, ShortIdError};

const SUFFIX: &str = ".pem";
/// Prefix of the first line of each trust file, which lists the tenants. PEM parsers ignore lines before the certificate.
const TENANTS: &str = "farfork-tenants: ";
const BEGIN: &str = "-----BEGIN CERTIFICATE-----\n";
const END: &str = "\n-----END CERTIFICATE-----\n";
/// Maximum file size: a certificate plus its tenant list.
const FILE_BYTES_MAX: usize = TrustStore::PEM_BYTES_MAX + TrustStore::TENANTS_MAX * 64 + TENANTS.len() + 1;

/// A node's certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    parsed: identity::Certificate,
    /// The PEM block, with a trailing newline and no other text.
    pub pem: String,
}

impl Certificate {
    /// Parses the first certificate in a text, whatever its line endings and indentation.
    fn parse(text: &str) -> Result<Self, CertificateError> {
        let text: String = text.lines().flat_map(|line| [line.trim(), "\n"]).collect();
        let block = text.find(BEGIN).and_then(|begin| Some(&text[begin..begin + text[begin..].find(END)? + END.len()]));
        // Without a block, the parser names the cause.
        let pem = block.unwrap_or(&text).to_owned();
        Ok(Self { parsed: identity::Certificate::from_pem(pem.as_bytes())?, pem })
    }

    /// Returns the details of the node.
    #[must_use]
    pub fn peer(&self) -> &Peer {
        self.parsed.peer()
    }
}

/// A trusted node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trusted {
    /// The certificate that the node must present.
    pub certificate: Certificate,
    /// The tenants whose images the node may read and fork on this node; at least one.
    pub tenants: BTreeSet<Tenant>,
}

/// Trusted nodes, in memory and on disk.
pub struct TrustStore {
    own: Certificate,
    /// The certificates that connections are checked against.
    accepted: Trust,
    revoke_leases: Box<dyn Fn(NodeId) + Send + Sync>,
    directory: OwnedFd,
    /// This lock is also held while the trust files are changed, so that the files and the map stay consistent.
    trusted: Mutex<BTreeMap<NodeId, Trusted>>,
}

impl TrustStore {
    /// Maximum size of a PEM certificate.
    pub const PEM_BYTES_MAX: usize = api::rules::PEM_BYTES_MAX;
    /// Maximum number of trusted nodes.
    pub const NODES_MAX: usize = identity::trust::PEERS_MAX;
    /// Maximum number of tenants per trusted node.
    pub const TENANTS_MAX: usize = 64;

    /// Loads the trust store and adds its nodes to `accepted`. `revoke_leases` is called when a node may have lost access.
    ///
    /// # Errors
    /// [`TrustError::Damaged`] or [`TrustError::Io`] if a file is corrupt or unreadable. No node is accepted.
    pub fn open(
        directory: BorrowedFd<'_>,
        own: &Identity,
        accepted: Trust,
        revoke_leases: impl Fn(NodeId) + Send + Sync + 'static,
    ) -> Result<Self, TrustError> {
        let of_listing = |error: Errno| TrustError::Io { file: "trust".to_owned(), source: Arc::new(error.into()) };
        let directory = directory.try_clone_to_owned().map_err(TrustError::io("trust"))?;
        let mut trusted = BTreeMap::new();
        for entry in Dir::read_from(&directory).map_err(of_listing)? {
            let entry = entry.map_err(of_listing)?;
            // Skip unrelated files and incomplete writes.
            let Some(file) = entry.file_name().to_str().ok().filter(|file| file.ends_with(SUFFIX)) else { continue };
            let one = read(&directory, file)?;
            trusted.insert(one.certificate.peer().node, one);
        }
        let own = Certificate::parse(own.certificate_pem())?;
        let store = Self { own, accepted, revoke_leases: Box::new(revoke_leases), directory, trusted: Mutex::new(trusted) };
        store.lock().values().for_each(|one| store.accept(one));
        Ok(store)
    }

    /// Returns this node's own certificate.
    #[must_use]
    pub fn own(&self) -> Certificate {
        self.own.clone()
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
        let certificate = Certificate::parse(pem)?;
        let node = certificate.peer().node;
        if node == self.own.peer().node {
            return Err(TrustError::Own);
        }
        if certificate.peer().not_after <= identity::clock::wall() {
            return Err(TrustError::Expired { node });
        }
        let new = Trusted { certificate, tenants };
        let mut trusted = self.lock();
        match trusted.get(&node).map(|known| known.certificate.peer().fingerprint) {
            // Refuse to replace the certificate of an already trusted node: anyone can create a certificate with the same node
            // ID.
            Some(known) if known != new.certificate.peer().fingerprint => return Err(TrustError::HasAnother { node, known }),
            None if trusted.len() >= Self::NODES_MAX => return Err(TrustError::TooMany),
            _ => {}
        }
        let file = file_name(node);
        files::replace(&self.directory, &file, text(&new).as_bytes()).map_err(TrustError::io(&file))?;
        trusted.insert(node, new.clone());
        self.accept(&new);
        tracing::info!(%node, fingerprint = %new.certificate.peer().fingerprint, "node added to the trust store");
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
        self.accepted.remove(node);
        (self.revoke_leases)(node);
        tracing::info!(%node, fingerprint = %removed.certificate.peer().fingerprint, "node removed from the trust store");
        Ok(removed)
    }

    fn accept(&self, Trusted { certificate, tenants }: &Trusted) {
        let node = certificate.peer().node;
        if let Err(error) = self.accepted.add(&certificate.parsed, tenants.iter().cloned()) {
            tracing::error!(%node, %error, "cannot trust the node's certificate");
        }
        // The node may have lost access to some tenants. It can reopen the images that it may still read.
        (self.revoke_leases)(node);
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
    HasAnother { node: NodeId, known: Fingerprint },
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
            Self::Certificate(error) => error.remedy(),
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

fn text(trusted: &Trusted) -> String {
    let tenants: Vec<&str> = trusted.tenants.iter().map(Tenant::as_str).collect();
    format!("{TENANTS}{}\n{}", tenants.join(","), trusted.certificate.pem)
}

fn read(directory: &OwnedFd, file: &str) -> Result<Trusted, TrustError> {
    let damaged = |detail: String| TrustError::Damaged { file: file.to_owned(), detail };
    let bytes = files::read(directory, file, FILE_BYTES_MAX).map_err(TrustError::io(file))?;
    let text = String::from_utf8(bytes).map_err(|_| damaged("it is not valid UTF-8".to_owned()))?;
    let parts = text.strip_prefix(TENANTS).and_then(|rest| rest.split_once('\n'));
    let (tenants, pem) = parts.ok_or_else(|| damaged(format!("its first line does not begin with {TENANTS:?}")))?;
    let tenants: Result<BTreeSet<Tenant>, TenantError> = tenants.split(',').map(str::parse).collect();
    let tenants = tenants.map_err(|error| damaged(error.to_string()))?;
    let certificate = Certificate::parse(pem).map_err(|error| damaged(error.to_string()))?;
    if file_name(certificate.peer().node) != file {
        return Err(damaged(format!("it contains the certificate of node {}", certificate.peer().node)));
    }
    Ok(Trusted { certificate, tenants })
}
