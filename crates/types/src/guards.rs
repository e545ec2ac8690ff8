//! Safety mechanisms that test builds can disable one at a time, to prove that the tests detect their absence. In other builds
//! they are always enabled.

#[cfg(feature = "testing")]
use std::sync::atomic::{AtomicU32, Ordering};

/// A safety mechanism that tests can disable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Guard {
    /// Fetched image data is verified before guests can see it.
    Verification = 1,
    /// A page that already exists in the image's memfd counts as valid only if the pager put it there.
    PresenceOnExists = 1 << 1,
    /// A worker process keeps its own descriptor for its userfaultfd open, in addition to the node's descriptor.
    WorkerKeepsUserfaultfd = 1 << 2,
    /// A worker process may not call `fork` while its memory is only partially resident.
    NoProcesses = 1 << 3,
    /// When a child has ended, page faults that are still pending fail before the last userfaultfd descriptor is closed.
    FailFaultsOnExit = 1 << 4,
    /// A job counts as accepted only once a majority of the cluster's voters has stored it.
    Majority = 1 << 5,
    /// Raft log writes are synced to disk before they are acknowledged.
    Sync = 1 << 6,
    /// A read of the cluster state sees all Raft entries that were committed before the read.
    ReadIndex = 1 << 7,
    /// A request retried with the same idempotency key is applied only once.
    Keys = 1 << 8,
    /// A task's result is accepted only from the node and epoch of its current placement.
    Fences = 1 << 9,
    /// A task's output is stored on two nodes before the task is reported as finished.
    Copies = 1 << 10,
    /// Tasks of a lost node are rescheduled.
    Replacement = 1 << 11,
    /// A template name resolves to the image to which the name is currently assigned.
    Names = 1 << 12,
    /// A machine that waits for an unavailable page is killed.
    MissingPages = 1 << 13,
    /// Each child gets fresh entropy.
    Randomness = 1 << 14,
    /// A machine's cgroup is removed with the machine.
    CgroupCleanup = 1 << 15,
    /// A file that has been written is kept until the log lists it.
    Holds = 1 << 16,
    /// A collection of the bucket announces the records that it drops, so that nodes stop relying on them.
    GarbageList = 1 << 17,
    /// All members of a group are stopped before the first of them is captured for a branch or a snapshot.
    CommonPause = 1 << 18,
}

impl Guard {
    /// Returns whether the guard is enabled.
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn stands(self) -> bool {
        DISABLED.load(Ordering::Relaxed) & self as u32 == 0
    }

    /// Returns whether the guard is enabled: always true without the `testing` feature.
    #[cfg(not(feature = "testing"))]
    #[must_use]
    pub const fn stands(self) -> bool {
        true
    }
}

#[cfg(feature = "testing")]
static DISABLED: AtomicU32 = AtomicU32::new(0);

/// Disables a guard for the rest of the process's lifetime.
#[cfg(feature = "testing")]
pub fn disable_guard(guard: Guard) {
    DISABLED.fetch_or(guard as u32, Ordering::SeqCst);
}

/// A bug that can be injected into a test build (`FARFORK_TEST_FLAW`) by disabling a guard. `farfork-chaos flaws` must detect
/// each one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flaw {
    /// Name used on the command line and in `FARFORK_TEST_FLAW`.
    pub name: &'static str,
    /// Description of the bug.
    pub about: &'static str,
    /// The guard to disable.
    pub without: Guard,
}

/// All injectable bugs.
pub const FLAWS: [Flaw; 12] = [
    flaw("answered-before-commit", "a job is accepted before a majority has it", Guard::Majority),
    flaw("log-not-synced", "log writes are not synced to disk", Guard::Sync),
    flaw("stale-read", "reads are served from the node's possibly stale local state", Guard::ReadIndex),
    flaw("key-forgotten", "a retried request is applied twice", Guard::Keys),
    flaw("fence-ignored", "results from a node declared lost are accepted", Guard::Fences),
    flaw("output-not-copied", "the output of a task is kept on one node only", Guard::Copies),
    flaw("tasks-not-replaced", "tasks of a lost node are not placed again", Guard::Replacement),
    flaw("other-template", "a template name resolves to another template's image", Guard::Names),
    flaw("memory-not-verified", "digests of memory from other nodes are not checked", Guard::Verification),
    flaw("zeros-for-missing", "a page that does not arrive in time reads as zeros", Guard::MissingPages),
    flaw("same-randomness", "children keep the random number state of their template", Guard::Randomness),
    flaw("groups-left", "cgroups of exited machines are not removed", Guard::CgroupCleanup),
];

const fn flaw(name: &'static str, about: &'static str, without: Guard) -> Flaw {
    Flaw { name, about, without }
}
