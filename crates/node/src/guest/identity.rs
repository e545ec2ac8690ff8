//! Gives a child its identity. A child of a template, which was sealed in its agent's gate, runs no user code before that. A
//! child of a running machine cannot be held back, and is marked so.
//!
//! | | a step fails | the agent does not respond |
//! |---|---|---|
//! | fork of a template | the fork fails | the fork fails |
//! | branch, fork of a snapshot | reported; only `rng` fails the fork | the fork fails |
//! | resume | reported | reported |

use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant, UNIX_EPOCH};

use agent::protocol::{Address, FromAgent, Identity, Outcome, Phase, STEPS_MAX, Step, TEXT_MAX, ToAgent};
use serde::{Deserialize, Serialize};
use types::MachineId;

use super::network::{Link, PREFIX};
use super::talk::{Talk, TalkError, nonsense};

/// Timeout for one child. Emulated kernels take a second; hooks may take a minute each.
const TIMEOUT: Duration = Duration::from_secs(240);
/// All children of one fork together get this much more for each of them.
const TIMEOUT_EACH: Duration = Duration::from_secs(2);
/// How long a resume waits for the agent before it goes on without it.
const RESUME_TIMEOUT: Duration = Duration::from_secs(20);
/// Steps that a resume must not repeat. Agents since revision 4 know that themselves, and also leave out the image's hooks.
const NOT_ON_RESUME: [&str; 4] = ["hostname", "machine-id", "random-seed", "main"];

/// How often, and after what pause, a connection that is reset before the greeting is opened again.
const RECONNECTS: u32 = 5;
const RECONNECT_PAUSE: Duration = Duration::from_millis(20);

/// Opens another stream to the same agent; `None` if the machine has ended.
pub type Reconnect<'a> = &'a dyn Fn() -> Option<UnixStream>;

/// The report of a child that has its identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Readiness {
    /// From the call of the fork until the child was ready.
    pub after: Duration,
    /// Its addresses in the guest network, if that was asked for.
    pub link: Option<Link>,
    /// Whether no user code ran before that.
    pub was_gated: bool,
    /// Its host name.
    pub hostname: String,
    /// Each step, with the time it took in the guest.
    pub steps: Vec<Step>,
}

/// The fork that a child comes from.
#[derive(Clone, Copy, Debug)]
pub struct Fork {
    /// When it was called.
    pub since: Instant,
    /// How many children it has.
    pub children: u32,
}

/// The address that the agent is to give its guest.
pub(crate) fn address(link: Link) -> Address {
    Address { address: link.guest.octets(), prefix: PREFIX, gateway: Some(link.host.octets()) }
}

/// Gives the child at the other end of the stream its identity. From then on user code may run in it.
///
/// # Errors
/// [`TalkError`]; [`TalkError::Failed`] if a step failed without which it may be identical to another child.
pub fn tell(
    stream: UnixStream,
    reconnect: Reconnect<'_>,
    id: MachineId,
    link: Option<Link>,
    without: &[String],
    fork: Fork,
) -> Result<Readiness, TalkError> {
    let all = TIMEOUT + TIMEOUT_EACH * fork.children;
    let left = all.saturating_sub(fork.since.elapsed()).min(TIMEOUT);
    if left.is_zero() {
        return Err(TalkError::Late { deadline: all });
    }
    send_identity(greet(stream, reconnect, left)?, id, link, without, fork.since)
}

/// Sets the clock and the address of a machine that is resumed. Nothing in the guest can make this fail.
#[must_use]
pub fn resume(stream: UnixStream, reconnect: Reconnect<'_>, id: MachineId, link: Option<Link>, since: Instant) -> Readiness {
    let without = NOT_ON_RESUME.map(str::to_owned);
    let told = greet(stream, reconnect, RESUME_TIMEOUT).and_then(|talk| send_identity(talk, id, link, &without, since));
    told.unwrap_or_else(|error| {
        tracing::warn!(machine = %id, %error, "resumed without setting its clock and address");
        let steps = vec![Step { name: "clock".to_owned(), took_us: 0, outcome: Outcome::Skipped(format!("failed: {error}")) }];
        Readiness { after: since.elapsed(), link, was_gated: false, hostname: hostname(id), steps }
    })
}

/// Greets the agent. In rare cases a branch resets its first connection, which is then opened again.
fn greet(stream: UnixStream, reconnect: Reconnect<'_>, timeout: Duration) -> Result<Talk, TalkError> {
    let mut greeted = Talk::begin(stream, timeout);
    for attempt in 1..=RECONNECTS {
        if !matches!(greeted, Err(TalkError::NoAgent)) {
            break;
        }
        std::thread::sleep(RECONNECT_PAUSE * attempt);
        let Some(stream) = reconnect() else { break };
        greeted = Talk::begin(stream, timeout);
    }
    greeted
}

fn send_identity(
    mut talk: Talk,
    id: MachineId,
    link: Option<Link>,
    without: &[String],
    since: Instant,
) -> Result<Readiness, TalkError> {
    let was_gated = talk.phase() == Phase::Gated;
    let mut seed = [0; 32];
    rustix::rand::getrandom(&mut seed, rustix::rand::GetRandomFlags::empty()).map_err(|error| TalkError::Io(error.into()))?;
    let now = identity::clock::wall().duration_since(UNIX_EPOCH).unwrap_or_default();
    let hostname = hostname(id);
    let identity = Identity {
        id,
        hostname: hostname.clone(),
        seed,
        unix_ns: u64::try_from(now.as_nanos()).unwrap_or(u64::MAX),
        address: link.map(address),
        without: without.to_vec(),
    };
    let steps = match talk.exchange(&ToAgent::Identity(identity))? {
        FromAgent::Ready(steps) => checked(steps, was_gated)?,
        other => return Err(nonsense(&other)),
    };
    if was_gated {
        talk.ask_done(&ToAgent::Go)?;
    }
    Ok(Readiness { after: since.elapsed(), link, was_gated, hostname, steps })
}

/// A name that no other machine has: the last 12 digits of its id.
fn hostname(id: MachineId) -> String {
    let digits = id.as_uuid().simple().to_string();
    format!("m-{}", &digits[20..])
}

fn checked(mut steps: Vec<Step>, was_gated: bool) -> Result<Vec<Step>, TalkError> {
    let is_too_long = |step: &Step| {
        let text = match &step.outcome {
            Outcome::Done => 0,
            Outcome::Skipped(text) | Outcome::Failed(text) => text.len(),
        };
        step.name.len().max(text) > TEXT_MAX
    };
    if steps.len() > STEPS_MAX || steps.iter().any(is_too_long) {
        return Err(TalkError::Nonsense { what: "a report that is too long".to_owned() });
    }
    for step in &mut steps {
        let Outcome::Failed(why) = &step.outcome else { continue };
        if was_gated || step.name == "rng" {
            let message = format!("step {} after the fork failed: {why}", step.name);
            return Err(TalkError::Failed(agent::protocol::Failed { message, errno: 0 }));
        }
        // A running guest may be in any state, and its programs run already.
        step.outcome = Outcome::Skipped(format!("failed: {why}"));
    }
    Ok(steps)
}

#[cfg(test)]
mod tests {
    use agent::protocol::{VERSION, receive, send};

    use super::*;

    /// An agent of an older template, in which this step fails. Returns the steps that it was told to leave out.
    fn failing_agent(phase: Phase, step: &'static str) -> (UnixStream, std::thread::JoinHandle<Vec<String>>) {
        let (ours, mut its) = UnixStream::pair().unwrap();
        let agent = std::thread::spawn(move || {
            receive::<ToAgent>(&mut its).unwrap();
            send(&mut its, &FromAgent::Hello { version: VERSION, phase }).unwrap();
            let ToAgent::Identity(identity) = receive(&mut its).unwrap() else { panic!("no identity") };
            let failed = Step { name: step.to_owned(), took_us: 1, outcome: Outcome::Failed("No such process".to_owned()) };
            send(&mut its, &FromAgent::Ready(vec![failed])).unwrap();
            identity.without
        });
        (ours, agent)
    }

    fn id() -> MachineId {
        MachineId::from_uuid(uuid::Uuid::now_v7())
    }

    #[test]
    fn a_failed_step_fails_a_fork_of_a_template_but_not_a_branch() {
        let fork = |phase, step| {
            tell(failing_agent(phase, step).0, &|| None, id(), None, &[], Fork { since: Instant::now(), children: 1 })
        };
        assert!(matches!(fork(Phase::Gated, "main"), Err(TalkError::Failed(_))));
        assert!(matches!(fork(Phase::Running, "rng"), Err(TalkError::Failed(_))));
        assert_eq!(
            fork(Phase::Running, "main").unwrap().steps[0].outcome,
            Outcome::Skipped("failed: No such process".to_owned())
        );
    }

    #[test]
    fn a_resume_does_not_reseed_and_survives_any_agent() {
        let (stream, agent) = failing_agent(Phase::Running, "rng");
        assert!(matches!(resume(stream, &|| None, id(), None, Instant::now()).steps[0].outcome, Outcome::Skipped(_)));
        assert!(agent.join().unwrap().contains(&"main".to_owned()));
        let (stream, _) = UnixStream::pair().unwrap();
        let steps = resume(stream, &|| None, id(), None, Instant::now()).steps;
        assert!(matches!(&steps[0].outcome, Outcome::Skipped(why) if why.contains("no agent")), "{steps:?}");
    }

    #[test]
    fn a_first_connection_that_is_reset_is_opened_again() {
        let (reset, _) = UnixStream::pair().unwrap();
        let reconnect = || Some(failing_agent(Phase::Running, "main").0);
        assert_eq!(
            tell(reset, &reconnect, id(), None, &[], Fork { since: Instant::now(), children: 1 }).unwrap().steps.len(),
            1
        );
    }
}
