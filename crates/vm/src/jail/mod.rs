//! The jail (sandbox) of a worker, which restricts the process so that a guest that escapes its VM gains nothing.
//!
//! All steps are applied in this order before any guest code runs (`docs/security.md` lists what each blocks):
//!
//! ```text
//! zygote, once    net and mount namespace ─▶ empty root ─▶ filter of system calls
//! worker          pid, mount, ipc, uts namespace ─▶ own uid ─▶ user namespace ─▶ no capabilities ─▶ no new privileges
//!                 ─▶ not dumpable ─▶ limits ─▶ Landlock ─▶ cgroup (by the node) ─▶ a filter for each of its threads
//! ```

pub(crate) mod apply;
pub mod cgroup;
pub mod router;
pub mod syscalls;
pub mod users;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use strum::VariantArray;

/// Fix hint for errors whose cause can only be found by checking the whole host with `farfork doctor`.
pub const SEE_DOCTOR: &str = "run farfork doctor, which lists what is missing and how to fix it";

/// Whether Landlock is enabled in this kernel. Without it workers still run, confined by all other mechanisms.
#[must_use]
pub fn has_landlock() -> bool {
    std::fs::read_to_string("/sys/kernel/security/lsm")
        .map_or(true, |list| list.split(',').any(|name| name.trim() == "landlock"))
}

/// A mechanism that confines a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, VariantArray)]
#[expect(missing_docs, reason = "self-explanatory; docs/security.md lists what each blocks")]
pub enum Mechanism {
    UserNamespace,
    /// A mount namespace with an empty root file system.
    MountNamespace,
    PidNamespace,
    NetNamespace,
    IpcNamespace,
    UtsNamespace,
    OwnUid,
    NoCapabilities,
    NoNewPrivileges,
    NotDumpable,
    Limits,
    Landlock,
    Seccomp,
    /// Memory and process limits, applied by the node if it uses cgroups (`pool::Settings::groups`).
    ControlGroup,
}

impl Mechanism {
    /// All mechanisms.
    pub const ALL: &[Self] = Self::VARIANTS;
}

/// The set of enabled confinement mechanisms. All are enabled, except in tests that disable some to show what they block.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Jail {
    left_out: BTreeSet<Mechanism>,
    names_violations: bool,
}

impl Jail {
    /// Returns a jail with all mechanisms enabled.
    #[must_use]
    pub fn whole() -> Self {
        Self { left_out: BTreeSet::new(), names_violations: false }
    }

    /// Returns a jail in which a worker reports a forbidden system call and exits, instead of being killed by the kernel. The
    /// call is not made. A compromised worker could carry on afterwards, so this jail is only for the self-test's own guest.
    #[must_use]
    pub fn for_diagnosis() -> Self {
        Self { names_violations: true, ..Self::whole() }
    }

    /// A jail without some mechanisms, for tests and for measuring what they cost.
    #[cfg(any(feature = "testing", feature = "bare"))]
    #[must_use]
    pub fn without(left_out: impl IntoIterator<Item = Mechanism>) -> Self {
        Self { left_out: left_out.into_iter().collect(), ..Self::whole() }
    }

    /// Whether a mechanism is enabled.
    #[must_use]
    pub fn has(&self, mechanism: Mechanism) -> bool {
        !self.left_out.contains(&mechanism)
    }

    pub(crate) fn names_violations(&self) -> bool {
        self.names_violations
    }
}
