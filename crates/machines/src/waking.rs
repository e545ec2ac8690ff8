//! Makes a machine ready for a request: resumes it if it is [asleep](crate::sleeps), and waits while it reboots.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::Caller;
use futures_util::future::BoxFuture;
use membership::{LocalNode, OperationError};
use node::ShortId;
use node::settings::Record;
use storage::paused::record_of;
use tokio::time::{sleep, timeout};
use types::MachineId;

use crate::standalone;

/// Time for which a request waits for a pause or a reboot of its machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(25);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Resumes the machine with this record.
pub(crate) type Resume = Box<dyn Fn(Record) -> BoxFuture<'static, Result<(), OperationError>> + Send + Sync>;

/// Wakes machines for requests.
#[derive(derive_new::new)]
pub struct Waker {
    local: Arc<LocalNode>,
    /// The service that resumes machines depends on this one, so it is set later.
    #[new(default)]
    pub(crate) resume: OnceLock<Resume>,
}

impl Waker {
    /// Keeps a caller's machine on this node from falling asleep now. Waits if it is already doing so, or if it reboots.
    pub async fn prepare(&self, caller: &Caller, given: &str) {
        let machines = self.local.service().machines();
        let Ok(short) = ShortId::parse(given) else { return };

        let waiting = async {
            while machines.remains.has_rebooting(&short) {
                sleep(POLL_INTERVAL).await;
            }

            // A machine falls asleep only if it has no use after its lock was taken.
            let Ok(id) = machines.id_of(given, caller.tenant()) else { return };
            if let Some(_in_use) = machines.begin_use(id)
                && machines.known(id).is_some_and(|machine| machine.asleep_on.is_some())
            {
                drop(self.local.lock_machine(id).await);
            }
        };

        // After a timeout, the request reports the state of the machine.
        let _ = timeout(WAIT_TIMEOUT, waiting).await;
    }

    /// Resumes a machine that was found paused, if it is asleep.
    ///
    /// # Errors
    /// Fails if a user has paused it, or if it cannot be resumed.
    pub async fn wake(&self, id: MachineId) -> Result<(), OperationError> {
        let record = match self.local.member() {
            Ok(member) => member.read_or_stale().await.paused.get(&id).map(|paused| record_of(paused)).transpose()?,
            Err(_) => standalone::find(&self.local, id).map(|saved| saved.record),
        };

        match (record, self.resume.get()) {
            // Another request has resumed it meanwhile.
            (None, _) => Ok(()),
            (Some(record), Some(resume)) if record.is_asleep() => resume(record).await,
            (Some(_), _) => Err(self.local.paused_error(id).into()),
        }
    }
}
