//! The terms on which machines run, checked; and what is kept of a machine beside its memory.

use std::sync::Arc;
use std::time::Duration;

use api::wire::Terms;
use serde::{Deserialize, Serialize};
use types::{MachineId, Secret, Tenant};

use super::error::NodeError;
use super::nat::Rules;
use super::published::Ports;

/// The most labels of a machine, and the most bytes of all of them.
const LABELS_MAX: usize = 64;
const LABEL_BYTES_MAX: usize = 16 << 10;
/// The most published ports of a machine.
const PUBLISHED_MAX: usize = 16;
/// Longer lifetimes are as good as this one, of a century, whose end every calendar has.
const LIFETIME_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

/// What is said of the children of a fork.
#[derive(Clone, Debug, Default)]
pub struct Stay {
    pub(crate) terms: Arc<Terms>,
    pub(crate) lifetime: Option<Duration>,
    pub(crate) rules: Option<Rules>,
    pub(crate) ports: Vec<Ports>,
    /// The machine that the one child is again.
    pub(crate) was: Option<Arc<Record>>,
}

/// What makes a machine the same one after a pause. The cluster keeps it as JSON, so new fields need defaults.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Record {
    /// Its id.
    pub id: MachineId,
    /// The tenant that owns it.
    pub tenant: Tenant,
    /// The machine that it was branched from.
    pub parent: Option<MachineId>,
    /// Its terms as they are now.
    pub terms: Terms,
    /// What tokens for this machine alone are derived from.
    pub secret: Secret,
    /// When it was forked, in milliseconds since 1970.
    pub created_unix_ms: u64,
    /// When its lifetime is over, in milliseconds since 1970.
    pub ends_unix_ms: Option<u64>,
    /// The most memory of its own that it may use, in bytes.
    pub limit_bytes: Option<u64>,
    /// Its RAM in bytes.
    pub memory_bytes: u64,
    /// Its disk in bytes; `None` if it is no Linux guest.
    pub disk_bytes: Option<u64>,
    /// Its number of virtual CPUs.
    pub vcpus: u8,
    /// Whether it is connected to the guest network.
    pub is_connected: bool,
}

impl Stay {
    /// Checks what a request says.
    ///
    /// # Errors
    /// [`NodeError`] that says which term is wrong.
    pub fn new(terms: Terms) -> Result<Self, NodeError> {
        let Terms { labels, lifetime_ms, egress, publish, .. } = &terms;
        let bytes: usize = labels.iter().map(|(name, value)| name.len() + value.len()).sum();
        if labels.len() > LABELS_MAX || bytes > LABEL_BYTES_MAX || labels.contains_key("") {
            return Err(NodeError::Labels { count: labels.len(), bytes });
        }
        if publish.len() > PUBLISHED_MAX {
            let why = format!("a machine has at most {PUBLISHED_MAX}");
            return Err(NodeError::Publish { given: format!("{} ports", publish.len()), why });
        }
        Ok(Self {
            lifetime: lifetime(*lifetime_ms)?,
            rules: egress.as_ref().map(Rules::of).transpose()?,
            ports: publish.iter().map(|text| text.parse()).collect::<Result<_, _>>()?,
            terms: Arc::new(terms),
            was: None,
        })
    }

    /// Whether they are paused when their lifetime is over.
    #[must_use]
    pub fn is_paused_at_end(&self) -> bool {
        !self.terms.at_end.is_kill()
    }

    /// For a machine that is resumed.
    ///
    /// # Errors
    /// As [`Stay::new`].
    pub fn again(record: Record) -> Result<Self, NodeError> {
        let stay = Self::new(record.terms.clone())?;
        Ok(Self { was: Some(Arc::new(record)), ..stay })
    }
}

/// A lifetime as requests have it.
///
/// # Errors
/// [`NodeError::Lifetime`] if it is over at once.
pub fn lifetime(lifetime_ms: Option<u64>) -> Result<Option<Duration>, NodeError> {
    match lifetime_ms {
        Some(0) => Err(NodeError::Lifetime),
        other => Ok(other.map(|ms| Duration::from_millis(ms).min(LIFETIME_MAX))),
    }
}

/// 256 random bits, in hex.
///
/// # Panics
/// Never: Linux fills so short a buffer whole.
#[must_use]
pub fn draw_secret() -> Secret {
    let mut bytes = [0; 32];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty()).expect("the node has drawn its keys so");
    blake3::Hash::from(bytes).to_string().into()
}
