//! The state of one machine's saves. Changes, replies and saves are ordered by *tickets*, which the
//! [saver](super::saver::Saver::ticket) issues.

use std::sync::Arc;
use std::time::Duration;

use node::engine::Progress;
use tokio::time::Instant;

/// A machine counts as working while it uses more than this share of a CPU. The timers of an idle guest use less.
pub(crate) const BUSY_SHARE: u32 = 50;
/// CPU time is judged over intervals of at least this length.
const SAMPLE_MIN: Duration = Duration::from_millis(500);
/// Minimum time between two saves that no reply waits for, and the same as a multiple of the duration of the last.
const INTERVAL: Duration = Duration::from_secs(3);
const INTERVAL_PER_DURATION: u32 = 4;

/// The saves of a machine that runs on this node.
pub(super) struct Tracked {
    /// Held during a save of the machine, or of a group whose first machine it is.
    pub(super) turn: Arc<tokio::sync::Mutex<()>>,
    /// The time at which a reply has first waited since the last save.
    pub(super) awaited_since: Option<Instant>,
    /// Whether a save that no reply waits for has been started.
    pub(super) is_queued: bool,
    /// The time of the last save, in milliseconds since the Unix epoch.
    pub(super) saved_unix_ms: Option<u64>,
    /// The cause of the last failure, if protection has lapsed since the last save.
    pub(super) lapse: Option<String>,
    changed: u64,
    saved: u64,
    /// The ticket of the last change that was acknowledged without a save.
    released: u64,
    progress: Progress,
    measured: Instant,
    next_save: Instant,
    failing_since: Option<Instant>,
}

impl Tracked {
    /// Returns the state of a machine that has not been saved here.
    pub(super) fn new(ticket: u64) -> Self {
        let now = Instant::now();
        Self {
            turn: Arc::default(),
            awaited_since: None,
            is_queued: false,
            saved_unix_ms: None,
            lapse: None,
            changed: ticket,
            saved: 0,
            released: 0,
            progress: Progress::default(),
            measured: now,
            next_save: now,
            failing_since: None,
        }
    }

    /// Returns whether a save has a change.
    pub(super) fn has_saved(&self, ticket: u64) -> bool {
        self.saved > ticket
    }

    /// Returns whether the last save has every change that was acknowledged. That of an earlier owner may not.
    pub(super) fn is_complete(&self) -> bool {
        self.released < self.saved && self.lapse.is_none()
    }

    /// Returns whether the machine has changed or its protection has lapsed, and its last save was long enough ago.
    pub(super) fn is_due(&self) -> bool {
        (self.changed > self.saved || self.lapse.is_some()) && self.may_try()
    }

    /// Returns whether the last attempt was long enough ago.
    pub(super) fn may_try(&self) -> bool {
        Instant::now() >= self.next_save
    }

    /// Returns the time for which all saves have failed.
    pub(super) fn failing_for(&self) -> Duration {
        self.failing_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    pub(super) fn record_change(&mut self, ticket: u64) {
        self.changed = self.changed.max(ticket);
    }

    /// Records that a change is acknowledged without a save.
    pub(super) fn record_release(&mut self, ticket: u64) {
        self.released = self.released.max(ticket);
    }

    /// Records a measurement that was taken after `ticket`.
    pub(super) fn record_progress(&mut self, progress: Progress, ticket: u64) {
        // A save since then has a later measurement.
        if self.has_saved(ticket) {
            return;
        }
        if progress.changes != self.progress.changes {
            self.record_change(ticket);
            self.progress.changes = progress.changes;
        }

        let passed = self.measured.elapsed();
        if passed >= SAMPLE_MIN {
            if progress.cpu.saturating_sub(self.progress.cpu) > passed / BUSY_SHARE {
                self.record_change(ticket);
            }
            self.progress.cpu = progress.cpu;
            self.measured = Instant::now();
        }
    }

    /// Records a save that has begun at `began`. Returns whether it has ended a lapse.
    pub(super) fn record_save(&mut self, ticket: u64, unix_ms: u64, progress: Progress, began: Instant) -> bool {
        if !self.has_saved(ticket) {
            self.saved = ticket;
            self.saved_unix_ms = Some(unix_ms);
            self.progress = progress;
            self.measured = began;
        }

        let interval = INTERVAL.max(began.elapsed() * INTERVAL_PER_DURATION);
        self.next_save = if self.released > self.saved { began } else { began + interval };
        self.awaited_since = None;
        self.failing_since = None;
        self.lapse.take().is_some()
    }

    /// Records a failure. The first ones are retried at once, since another standby may do better.
    pub(super) fn record_failure(&mut self, began: Instant) {
        let failing_for = self.failing_since.get_or_insert(began).elapsed();
        self.next_save = Instant::now() + (failing_for / 2).min(INTERVAL * 10);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn only_a_machine_that_has_worked_is_saved_again() {
        let of = |changes, cpu_ms| Progress { changes, cpu: Duration::from_millis(cpu_ms) };
        for (progress, is_due) in [(of(7, 100), false), (of(7, 150), false), (of(7, 170), true), (of(8, 100), true)] {
            let mut tracked = Tracked::new(1);
            assert!(tracked.is_due());
            tracked.record_save(2, 0, of(7, 100), Instant::now());

            advance(3 * SECOND).await;
            tracked.record_progress(progress, 3);
            assert_eq!(tracked.is_due(), is_due, "{progress:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_save_is_followed_by_a_longer_interval() {
        let mut tracked = Tracked::new(1);
        let began = Instant::now();
        advance(2 * SECOND).await;
        tracked.record_save(2, 0, Progress::default(), began);
        tracked.record_change(3);

        advance(5 * SECOND).await;
        assert!(!tracked.is_due());
        advance(SECOND).await;
        assert!(tracked.is_due());
    }

    #[tokio::test(start_paused = true)]
    async fn a_save_that_lacks_an_acknowledged_change_protects_nothing() {
        let mut tracked = Tracked::new(1);
        assert!(!tracked.is_complete());
        tracked.record_change(3);
        tracked.record_release(3);

        tracked.record_save(2, 0, Progress::default(), Instant::now());
        assert!(!tracked.is_complete() && tracked.is_due());
        tracked.record_save(4, 0, Progress::default(), Instant::now());
        assert!(tracked.is_complete() && !tracked.is_due());
    }
}
