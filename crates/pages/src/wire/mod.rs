//! Wire protocol between a reader and a holder.
//!
//! Each request uses one bidirectional stream. The reader sends one frame and finishes its side; the holder responds with one
//! frame, or with one per extent, and finishes too. A refusal is an ordinary frame and always the last.
//!
//! ```text
//! frame    magic "ffpg", u16 version, u8 kind, u8 zero, u32 length of the body (little endian), body
//! request  postcard of Request
//! response postcard of Response
//! extent   postcard of ExtentHeader, then the payload, to the end of the body
//! ```
//!
//! Each kind has a maximum body size, which is checked before anything is allocated. postcard is positional, so changing these
//! types requires a new version, and new variants go at the end. `tests/golden/wire-v1.txt` has one frame of each.

mod bounded;
mod frame;
mod patch;
pub mod samples;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use types::manifest::{HEAD_SIZE_MAX, WorkingSetRun};
use types::{Digest, EXTENT_SIZE, ExtentIndex, Tenant};

pub use bounded::{Blob, List, TooMany};
pub(crate) use frame::compress;
pub use frame::{BadFrame, HEADER_SIZE, Header, Kind, VERSION};
pub use patch::Patch;

/// ALPN protocol name for page requests.
pub const ALPN_PAGES: &[u8] = b"farfork-pages/1";

/// Maximum number of extents in a request.
pub const EXTENTS_MAX: usize = 16;
/// Maximum number of extents in a [`Request::Digests`]. Their digests fill a hash page.
pub const DIGESTS_MAX: usize = HASH_PAGE_SIZE_MAX / 32;
/// Maximum size of a lease token.
pub const LEASE_SIZE_MAX: usize = 512;
/// Maximum number of extent runs in a list of prefetch hints. An image's head allows fewer runs; hints need more because the
/// extents that children touch first are scattered.
pub const HINTS_MAX: usize = 4096;
/// Maximum size of a hash page: 1,024 digests.
pub const HASH_PAGE_SIZE_MAX: usize = 32 << 10;
/// Maximum total size of the hash pages sent with a head.
pub const HASH_PAGES_AHEAD_MAX: usize = 64 << 10;
/// Maximum size of [`Opened::about`].
pub const ABOUT_SIZE_MAX: usize = 256;
/// Maximum number of hash pages sent with a head.
pub const HASH_PAGES_AHEAD_COUNT_MAX: usize = 64;
/// Maximum size of a refusal's message.
pub const REFUSAL_MESSAGE_MAX: usize = 256;
/// Size of an extent, as a `usize` for buffer lengths.
pub const EXTENT_BYTES: usize = 64 << 10;
const _: () = assert!(EXTENT_BYTES as u64 == EXTENT_SIZE);

/// Token of a read lease, signed by the holder that granted it; opaque to all other nodes.
pub type LeaseToken = Blob<LEASE_SIZE_MAX>;
/// Hash page as it was received, not verified yet.
pub type HashPageBytes = Blob<HASH_PAGE_SIZE_MAX>;
/// Runs of extents in the order in which children first touched them.
pub type Hints = List<WorkingSetRun, HINTS_MAX>;

/// One extent of an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, derive_more::Display)]
#[display("{region}:{extent}")]
pub struct ExtentId {
    /// Index of the region in the image's head.
    pub region: u8,
    /// Index of the extent within the region.
    pub extent: ExtentIndex,
}

/// Urgency of a request, most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Urgency {
    /// A child is blocked on a page fault until the first extent of the request arrives.
    Demand,
    /// The extents belong to the recorded working set, which children are likely to touch soon.
    Replay,
    /// The extents are fetched in the background to complete the image.
    Stream,
}

/// Request of a reader to a holder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Requests an image's description and a read lease. The response is [`Response::Opened`].
    Open {
        /// Tenant that owns the image.
        tenant: Tenant,
        /// Digest of the image.
        image: Digest,
    },
    /// Requests a hash page. The response is [`Response::HashPage`].
    HashPage {
        /// Token of the read lease.
        lease: LeaseToken,
        /// Digest of the image.
        image: Digest,
        /// Index of the region.
        region: u8,
        /// Index of the hash page within the region.
        page: u32,
    },
    /// Requests extents. The response is one frame per extent, in request order.
    Extents(ExtentsRequest),
    /// Renews a read lease. The response is [`Response::Renewed`].
    Renew {
        /// Current token of the lease.
        lease: LeaseToken,
    },
    /// Releases a read lease. The response is [`Response::Done`].
    Release {
        /// Token of the lease to release.
        lease: LeaseToken,
    },
    /// Reports which extents the reader's children touched first, as prefetch hints. The response is [`Response::Done`].
    Hints {
        /// Token of the read lease.
        lease: LeaseToken,
        /// Digest of the image.
        image: Digest,
        /// Runs of extents in the order of first touch.
        runs: Hints,
    },
    /// Like [`Request::Extents`], but the holder may send a [`Patch`] instead of an extent.
    Patches {
        /// The extents.
        request: ExtentsRequest,
        /// Digest of an ancestor or an earlier branch, whose RAM the reader has in memory.
        base: Digest,
    },
    /// Requests the digests of extents that a provisional manifest lists as pending. It is sent only to the node that froze the
    /// image. The response is a [`Response::HashPage`] with the digests in request order. For more than [`EXTENTS_MAX`] extents, it
    /// waits until the whole image is hashed.
    Digests {
        /// Token of the read lease.
        lease: LeaseToken,
        /// Provisional digest of the image.
        image: Digest,
        /// The extents.
        extents: List<ExtentId, DIGESTS_MAX>,
    },
}

/// Parameters of a [`Request::Extents`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtentsRequest {
    /// Token of the read lease.
    pub lease: LeaseToken,
    /// Digest of the image.
    pub image: Digest,
    /// How soon the extents are needed. Demands use a separate connection.
    pub urgency: Urgency,
    /// The extents, most urgent first.
    pub extents: Wanted,
    /// Whether the holder may compress extents, which it does if that saves at least an eighth.
    pub may_compress: bool,
}

/// A list of 1 to [`EXTENTS_MAX`] distinct extents.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "List<ExtentId, EXTENTS_MAX>", into = "List<ExtentId, EXTENTS_MAX>")]
pub struct Wanted(Vec<ExtentId>);

impl Wanted {
    /// Validates a list of extents.
    ///
    /// # Errors
    /// [`WantedError`] if the list is empty, too long or has duplicates.
    pub fn new(extents: Vec<ExtentId>) -> Result<Self, WantedError> {
        let distinct: BTreeSet<_> = extents.iter().take(EXTENTS_MAX + 1).collect();
        match extents.len() {
            0 => Err(WantedError::Empty),
            count if count > EXTENTS_MAX => Err(WantedError::TooMany { count }),
            count if count > distinct.len() => Err(WantedError::Twice),
            _ => Ok(Self(extents)),
        }
    }

    /// Returns the extents as a slice.
    #[must_use]
    pub fn as_slice(&self) -> &[ExtentId] {
        &self.0
    }
}

impl TryFrom<List<ExtentId, EXTENTS_MAX>> for Wanted {
    type Error = WantedError;

    fn try_from(list: List<ExtentId, EXTENTS_MAX>) -> Result<Self, Self::Error> {
        Self::new(list.into_vec())
    }
}

impl From<Wanted> for List<ExtentId, EXTENTS_MAX> {
    fn from(wanted: Wanted) -> Self {
        Self::first_of(wanted.0)
    }
}

/// Error for a list of extents that is not valid in a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum WantedError {
    #[error("request has no extents")]
    Empty,
    #[error("request has {count} extents; the maximum is {EXTENTS_MAX}")]
    TooMany { count: usize },
    #[error("request has a duplicate extent")]
    Twice,
}

/// Response of a holder to a reader. Extents are sent in separate frames.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// Refusal of any request.
    Refused(Refusal),
    /// Response to [`Request::Open`].
    Opened(Opened),
    /// Response to [`Request::HashPage`] and [`Request::Digests`].
    HashPage(HashPageBytes),
    /// Response to [`Request::Renew`].
    Renewed(Renewed),
    /// Acknowledgement of a request that returns no data.
    Done,
}

/// Description of an image, with a lease to read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Opened {
    /// Token of the read lease.
    pub lease: LeaseToken,
    /// Duration of the lease, counted from when it was signed. A reader renews the lease after a third of this time.
    pub lease_for: Duration,
    /// The encoded head. The receiver must verify it against the image's digest.
    pub head: Blob<HEAD_SIZE_MAX>,
    /// Prefetch hints gathered since the image's head was written: the extents that children touched first, in access order.
    pub hints: Hints,
    /// Whether this holder has every extent.
    pub is_complete: bool,
    /// The hash pages that the reader will need first, at most [`HASH_PAGES_AHEAD_MAX`] bytes in total. They carry no index:
    /// the reader learns each page's position when it verifies the page.
    pub hash_pages: List<HashPageBytes, HASH_PAGES_AHEAD_COUNT_MAX>,
    /// Additional metadata from the holder. Advisory, and opaque to this crate.
    pub about: Blob<ABOUT_SIZE_MAX>,
}

impl Opened {
    /// Returns as many hash pages from `pages` as fit within the size and count limits of an [`Opened`] response.
    pub fn pages_ahead(pages: impl IntoIterator<Item = HashPageBytes>) -> List<HashPageBytes, HASH_PAGES_AHEAD_COUNT_MAX> {
        let mut bytes = 0;
        List::first_of(pages.into_iter().take_while(|page| {
            bytes += page.len();
            bytes <= HASH_PAGES_AHEAD_MAX
        }))
    }
}

/// A renewed lease. The old token stays valid for a few seconds, so that requests in flight still succeed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renewed {
    /// Token of the renewed lease.
    pub lease: LeaseToken,
    /// Duration of the lease, counted from when it was signed.
    pub lease_for: Duration,
}

/// A holder's refusal of a request, with the reason.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
#[error("{code}: {}", self.message())]
pub struct Refusal {
    /// Reason of the refusal.
    pub code: RefusalCode,
    message: Blob<REFUSAL_MESSAGE_MAX>,
}

impl Refusal {
    /// Creates a refusal. A long message is truncated.
    #[must_use]
    pub fn new(code: RefusalCode, message: impl std::fmt::Display) -> Self {
        let mut message = message.to_string();
        message.truncate(message.floor_char_boundary(REFUSAL_MESSAGE_MAX));
        Self { code, message: Blob::new(message).expect("truncated") }
    }

    /// Returns the details, with control characters replaced. The text comes from a peer and is untrusted.
    #[must_use]
    pub fn message(&self) -> String {
        let text = String::from_utf8_lossy(&self.message);
        text.chars().map(|char| if char.is_control() { '?' } else { char }).collect()
    }

    /// Returns a one-line suggestion for fixing the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self.code {
            RefusalCode::NoLease
            | RefusalCode::Forged
            | RefusalCode::Expired
            | RefusalCode::OtherNode
            | RefusalCode::OtherImage
            | RefusalCode::Replayed => "open the image again",
            RefusalCode::OtherTenant => "on the holder, grant this node access to the tenant with `farfork trust add --tenant`",
            RefusalCode::Revoked => "the lease was revoked; contact the holder's administrator",
            RefusalCode::OutOfRange | RefusalCode::Malformed => "upgrade both nodes to the same farfork version",
            RefusalCode::UnknownImage => "use another holder: this one does not have the image",
            RefusalCode::Busy => "retry later, or use another holder",
            RefusalCode::Failed => "check the holder's log",
        }
    }
}

/// Reason why a holder refused a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::Display)]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
pub enum RefusalCode {
    /// No lease came with the request.
    NoLease,
    /// The lease was not signed by this holder since it started.
    Forged,
    /// The lease has expired.
    Expired,
    /// The lease belongs to another node.
    OtherNode,
    /// The lease, or the peer's permission, is for another tenant.
    OtherTenant,
    /// The lease is for another image.
    OtherImage,
    /// The token is outdated: its lease has since been renewed or released.
    Replayed,
    /// The lease was revoked.
    Revoked,
    /// The request is for data beyond the end of the image.
    OutOfRange,
    /// This holder does not have the image.
    UnknownImage,
    /// A limit was reached; the request may be retried.
    Busy,
    /// The request cannot be parsed, or exceeds a limit.
    Malformed,
    /// The holder failed to serve the request.
    Failed,
}

/// Header of an extent's frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtentHeader {
    /// The extent that the payload belongs to.
    pub id: ExtentId,
    /// How the payload is encoded.
    pub encoding: Encoding,
}

/// Encodings of an extent's payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Encoding {
    /// 64 KiB, uncompressed.
    Raw,
    /// 64 KiB, compressed as one lz4 block.
    Lz4,
    /// No payload: every byte of the extent is zero.
    Zero,
    /// No payload: this holder does not have the extent (yet).
    Absent,
    /// A [`Patch`].
    Patch,
}

/// Content of an extent as received, not yet verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    /// Exactly 64 KiB.
    Data(Bytes),
    /// Every byte is zero.
    Zero,
    /// The holder does not have the extent (yet).
    Absent,
    /// The pages that differ from the base of a [`Request::Patches`].
    Patch(Patch),
}
