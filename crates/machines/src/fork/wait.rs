//! Repeats a fork while a quota is reached or the cluster is full, if its request has `wait_ms`.

use std::time::Duration;

use api::wire::{ForkAnswer, ForkRequest, ForkSource};
use api::{Caller, ErrorCode};
use membership::operation_error::is_out_of_capacity;
use membership::{ClusterError, OperationError, REQUEST_TIMEOUT, peers};
use tokio::time::Instant;
use types::Backoff;
use types::Tenant;
use types::time::microseconds;

use super::Forks;

const WAIT_MAX: Duration = Duration::from_secs(3600);
const FIRST_DELAY: Duration = Duration::from_millis(50);
const DELAY_MAX: Duration = Duration::from_secs(1);
/// A fork that takes this long while jobs run is assumed to have waited for their tasks.
const WAITED_MIN: Duration = Duration::from_secs(1);
/// Timeout of a fork whose image no node has. A restarted node reports its stored images a moment later.
const LOST_WAIT_MAX: Duration = Duration::from_secs(10);

/// Returns whether the client has disconnected.
pub type Gone<'a> = &'a (dyn Fn() -> bool + Send + Sync);

impl Forks {
    pub(crate) async fn execute_when_there_is_room(
        &self,
        caller: &Caller,
        tenant: &Tenant,
        mut request: ForkRequest,
        gone: Gone<'_>,
    ) -> Result<ForkAnswer, OperationError> {
        // The field is taken out, so that other nodes do not wait too.
        let (mut wait, began) = (Duration::from_millis(request.wait_ms.take().unwrap_or(0)), Instant::now());
        if wait > WAIT_MAX {
            return Err(OperationError::Invalid("a fork waits for at most an hour".to_owned()));
        }
        // The children of a branch all come from one instant.
        let is_repeatable = !matches!(request.from, ForkSource::Machine(_) | ForkSource::Guest(_));
        let mut whole = None::<ForkAnswer>;
        let mut backoff = Backoff::new(FIRST_DELAY, DELAY_MAX);
        loop {
            let attempted = Instant::now();
            let attempt = async {
                self.quotas.check_machine_quota(tenant, request.count).await?;
                let may_wait = self.local.member().is_ok_and(|member| member.consensus.stale().has_running_jobs());
                let answer = self.execute_together(caller, tenant, &request).await?;
                // A program may be why the fork took long, and its work must not be lost.
                let has_waited = may_wait && request.exec.is_none() && attempted.elapsed() >= WAITED_MIN;
                if has_waited && gone() {
                    self.kill_abandoned(&answer).await?;
                    return Err(OperationError::Invalid("the client has disconnected".to_owned()));
                }
                Ok::<_, OperationError>(answer)
            };
            let (outcome, lacks_room) = match attempt.await {
                Ok(mut answer) => {
                    if request.exec.is_some() && !wait.is_zero() {
                        // The time in which these children ran the program was not spent waiting.
                        wait += attempted.elapsed();
                    }
                    request.count = request.count.saturating_sub(answer.children.len() as u64);
                    let lacks_room =
                        !answer.failures.is_empty() && answer.failures.iter().all(|failure| is_lack_of_room(&failure.code));
                    if let Some(earlier) = whole.take() {
                        answer.children.splice(..0, earlier.children);
                        answer.wall_us = microseconds(began.elapsed());
                    }
                    (Ok(answer), lacks_room && is_repeatable && request.count > 0)
                }
                Err(error) => {
                    let is_lost = matches!(error, OperationError::Cluster(ClusterError::ImageLost));
                    let lacks_room = is_lack_of_room(error.code()) && (!is_lost || began.elapsed() < LOST_WAIT_MAX);
                    let failures = vec![error.of(format!("{} more", request.count))];
                    (whole.take().map(|earlier| ForkAnswer { failures, ..earlier }).ok_or(error), lacks_room)
                }
            };
            let left = wait.saturating_sub(began.elapsed());
            if !lacks_room || left.is_zero() {
                return outcome;
            }
            tokio::time::sleep(backoff.next_delay().min(left)).await;
            if gone() {
                return outcome;
            }
            whole = outcome.ok();
        }
    }

    /// Kills children whose client has given up while they waited for tasks to end, since nobody would learn of them.
    async fn kill_abandoned(&self, answer: &ForkAnswer) -> Result<(), OperationError> {
        let member = self.local.member()?;
        for child in &answer.children {
            let Some(node) = child.node.filter(|node| *node != member.node()) else {
                self.kill_children(vec![child.id], "the client has disconnected").await;
                continue;
            };
            if let Err(error) = member.call(node, &peers::kill_one(child.id), member.timing.stretch(REQUEST_TIMEOUT)).await {
                let error = OperationError::from(error);
                tracing::warn!(machine = %child.id, %error, "cannot kill a child whose client has disconnected");
            }
        }
        Ok(())
    }
}

fn is_lack_of_room(code: &str) -> bool {
    is_out_of_capacity(code) || code == ErrorCode::QuotaExceeded.as_str()
}
