//! Gives a child its own identity, such as its hostname, machine ID and random seed. In a child of a template, the agent keeps
//! all user processes stopped (the gate) until the identity is set. A child of a running machine has no such gate, and is
//! reported as not gated.
//!
//! | | a step fails | the agent does not respond |
//! |---|---|---|
//! | fork of a template | the fork fails | the fork fails |
//! | branch, fork of a snapshot | reported; only `rng` fails the fork | the fork fails |
//! | resume, recovery | reported | reported |

use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant, UNIX_EPOCH};

use agent::compare::CompareRequest;
use agent::protocol::{
    DISCONNECT, Exec, FromAgent, Identity, MEMBER_CONNECTIONS, Outcome, Phase, STEPS_MAX, Step, TEXT_MAX, ToAgent, WAIT_FOR_GO,
};
use network::{GuestId, Link};
use serde::{Deserialize, Serialize};
use types::{Guard, MachineId};

use super::blocking::{AgentError, BlockingClient, unexpected};

/// Timeout for giving one child its identity. This takes about a second on an emulated CPU, and each of the image's hooks may
/// take a minute.
const TIMEOUT: Duration = Duration::from_secs(240);
/// Time that is added to a fork's overall identity timeout for each child.
const TIMEOUT_EACH: Duration = Duration::from_secs(2);
/// Timeout for preparing a spare child, which holds up the spare children of other images.
const SPARE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time that a resume waits for the agent before continuing without it.
const RESUME_TIMEOUT: Duration = Duration::from_secs(20);
/// Identity steps that a resume must not repeat. Agents of revision 4 and later skip these steps and the image's hooks without
/// being told to.
const NOT_ON_RESUME: [&str; 4] = ["hostname", "machine-id", "random-seed", "main"];

/// The identity steps that a child does not need if it keeps its link.
const NETWORK_STEPS: [&str; 2] = ["connections", "addresses"];

/// Number of reconnects, and the base delay between them, if a connection is reset before the handshake.
const RECONNECTS: u32 = 5;
const RECONNECT_PAUSE: Duration = Duration::from_millis(20);

/// Opens another stream to the same agent; `None` if the machine has exited.
pub type Reconnect<'a> = &'a dyn Fn() -> Option<UnixStream>;

/// The machine that gets an identity.
#[derive(Clone, Copy, Debug)]
pub struct Subject {
    /// Its ID.
    pub id: MachineId,
    /// The ID that determines its hostname. The copy of a group's member keeps that of its original.
    pub namesake: MachineId,
}

impl From<MachineId> for Subject {
    fn from(id: MachineId) -> Self {
        Self { id, namesake: id }
    }
}

/// The connections that a machine keeps when it replaces another.
#[derive(Clone, Copy, Debug)]
pub enum KeptConnections {
    /// It keeps its link.
    All,
    /// It has a new link, and the other members of its private networks are replaced with it.
    ToMembers,
    /// It has a new link.
    None,
}

/// Result of giving a child its identity: timings, addresses and hostname.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Readiness {
    /// Time from the fork call until the child was ready.
    pub after: Duration,
    /// The child's addresses in the guest network, if requested.
    pub link: Option<Link>,
    /// Whether user code was held back until the child was ready.
    pub was_gated: bool,
    /// The child's hostname.
    pub hostname: String,
    /// The identity steps, each with the time it took in the guest.
    pub steps: Vec<Step>,
}

impl Readiness {
    /// Whether a child like this one could have got its identity before its fork was requested. Programs in `fork.d` may depend
    /// on the time of the request, and the hooks of a main process on the network, if it is connected only by the request.
    #[must_use]
    pub fn allows_spares(&self, is_connected: bool) -> bool {
        let needs_request = |step: &Step| {
            step.name.starts_with("fork.d/") || is_connected && step.name == "main" && step.outcome == Outcome::Done
        };
        self.was_gated && !self.steps.iter().any(needs_request)
    }
}

/// A child that is ready for user code.
#[derive(Debug)]
pub struct Ready {
    /// The report of its identity.
    pub readiness: Readiness,
    /// The connection that has carried the identity, if its agent has made it as good as new.
    pub connection: Option<UnixStream>,
}

/// A child of a template that has its identity, and whose processes are still stopped.
#[derive(Debug)]
pub struct Identified {
    id: MachineId,
    client: BlockingClient,
    readiness: Readiness,
}

impl Identified {
    /// Gives a child its identity, and the addresses of its link. If `warms_up`, it also runs a trivial command. Returns
    /// `None` if the image is not a template, or its agent is too old to set the clock and addresses alone.
    ///
    /// # Errors
    /// As for [`assign`].
    pub fn new(connect: Reconnect<'_>, id: MachineId, link: Option<Link>, warms_up: bool) -> Result<Option<Self>, AgentError> {
        let mut client = BlockingClient::handshake(connect().ok_or(AgentError::Gone)?, SPARE_TIMEOUT)?;
        if client.phase() != Phase::Gated || !client.capabilities()?.streaming {
            return Ok(None);
        }
        client.send_all(&[identity_message(id.into(), link, &skipped_steps())])?;
        let readiness = receive_report(&mut client, id.into(), link, Instant::now())?;
        if warms_up {
            // The first run copies the pages that a command writes, and the second those that the guest's allocators then move on to.
            for _ in 0..2 {
                warm_up(&mut client)?;
            }
            // By the time of this response, the agent has cleaned up after the commands.
            client.capabilities()?;
        }
        Ok(Some(Self { id, client, readiness }))
    }

    /// Returns the link that the child has already.
    #[must_use]
    pub fn link(&self) -> Option<Link> {
        self.readiness.link
    }

    /// Whether the child can serve a fork: see [`Readiness::allows_spares`].
    #[must_use]
    pub fn fits(&self, is_connected: bool) -> bool {
        self.readiness.allows_spares(is_connected && self.link().is_none())
    }

    /// Sets the child's clock and addresses, and lets its processes run. `since` is the time of the fork call.
    ///
    /// # Errors
    /// As for [`assign`].
    pub fn start(mut self, link: Option<Link>, since: Instant) -> Result<Ready, AgentError> {
        self.client.set_timeout(RESUME_TIMEOUT);
        // The agent treats a second identity with the same ID as a resume.
        let is_new_link = link != self.link();
        let unneeded_steps = if is_new_link { &[][..] } else { &NETWORK_STEPS };
        let mut without = skipped_steps();
        without.extend(unneeded_steps.iter().map(|step| (*step).to_owned()));

        let Ready { readiness: mut updated, connection } = send_identity(self.client, self.id.into(), link, &without, since)?;
        updated.steps.retain(|step| !unneeded_steps.contains(&step.name.as_str()));
        let newest = |step: Step| updated.steps.iter().find(|other| other.name == step.name).cloned().unwrap_or(step);
        updated.steps = self.readiness.steps.into_iter().map(newest).collect();
        Ok(Ready { readiness: updated, connection })
    }
}

/// Runs a trivial command on the connection that the first real one will use.
fn warm_up(client: &mut BlockingClient) -> Result<(), AgentError> {
    let arguments = ["/bin/sh", "-c", "echo"].map(str::to_owned).to_vec();
    client.send_all(&[ToAgent::Exec(Exec { arguments, ..Exec::default() })])?;
    loop {
        match client.next_message() {
            // The image may have no shell, and older agents refuse the command.
            Ok(FromAgent::Exited(_)) | Err(AgentError::Failed(_)) => return Ok(()),
            Ok(_) => {}
            Err(error) => return Err(error),
        }
    }
}

/// The start time and size of the fork call that created a child.
#[derive(Clone, Copy, Debug)]
pub struct Fork {
    /// Time of the fork call.
    pub since: Instant,
    /// Number of children in the fork.
    pub children: u32,
}

/// Sends a child its identity over the stream to its agent. Afterwards, user code may run in the child.
///
/// # Errors
/// [`AgentError`] if the exchange fails; [`AgentError::Failed`] if a step that makes the child unique has failed.
pub fn assign(
    stream: UnixStream,
    reconnect: Reconnect<'_>,
    id: MachineId,
    link: Option<Link>,
    fork: Fork,
) -> Result<Ready, AgentError> {
    let all = TIMEOUT + TIMEOUT_EACH * fork.children;
    let left = all.saturating_sub(fork.since.elapsed()).min(TIMEOUT);
    if left.is_zero() {
        return Err(AgentError::Timeout { deadline: all });
    }
    send_identity(greet(stream, reconnect, left)?, id.into(), link, &skipped_steps(), fork.since)
}

/// Like [`assign`], for the copy of a group's member. It keeps its hostname, its address and its connections to other members.
///
/// # Errors
/// As for [`assign`].
pub fn assign_copy(
    stream: UnixStream,
    reconnect: Reconnect<'_>,
    subject: Subject,
    link: Option<Link>,
    since: Instant,
) -> Result<Readiness, AgentError> {
    let mut without = skipped_steps();
    without.extend(["hostname", MEMBER_CONNECTIONS].map(str::to_owned));

    // Only a new tap needs the step, which makes the guest forget the MAC address of its gateway.
    if !matches!(link.and_then(|link| link.guest), Some(GuestId::Tap(_))) {
        without.push("addresses".to_owned());
    }
    Ok(send_identity(greet(stream, reconnect, TIMEOUT)?, subject, link, &without, since)?.readiness)
}

/// Gives a running machine the identity of the one that it replaces.
///
/// # Errors
/// As for [`assign`].
pub fn reassign(
    stream: UnixStream,
    reconnect: Reconnect<'_>,
    subject: Subject,
    link: Option<Link>,
    kept: KeptConnections,
    since: Instant,
) -> Result<Readiness, AgentError> {
    let mut without = skipped_steps();
    match kept {
        KeptConnections::All => without.extend(NETWORK_STEPS.map(str::to_owned)),
        KeptConnections::ToMembers => without.push(MEMBER_CONNECTIONS.to_owned()),
        KeptConnections::None => {}
    }
    Ok(send_identity(greet(stream, reconnect, TIMEOUT)?, subject, link, &without, since)?.readiness)
}

/// Sets the guest's clock and IP address after a resume. Errors in the guest do not make the resume fail.
#[must_use]
pub fn resume(stream: UnixStream, reconnect: Reconnect<'_>, subject: Subject, link: Option<Link>, since: Instant) -> Readiness {
    let result = greet(stream, reconnect, RESUME_TIMEOUT).and_then(|client| update(client, subject, link, since));
    result.unwrap_or_else(|error| unready(subject, link, since, &error))
}

/// Like [`resume`], for a guest that may have run on from this state before. It is reseeded, so that it does not repeat the random
/// numbers of that run.
#[must_use]
pub fn recover(
    stream: UnixStream,
    reconnect: Reconnect<'_>,
    subject: Subject,
    link: Option<Link>,
    since: Instant,
) -> Readiness {
    // An agent reseeds only when its ID changes, so it first gets another ID and nothing else.
    let interim = Subject { id: MachineId::from_uuid(uuid::Uuid::now_v7()), ..subject };
    let all_steps = [&["rng", "servers", "clock"][..], &NOT_ON_RESUME, &NETWORK_STEPS].concat();
    let identities = [(interim, all_steps), (subject, vec!["hostname", "machine-id", MEMBER_CONNECTIONS])];

    let mut stream = Some(stream);
    let mut result = Err(AgentError::Gone);
    for (subject, without) in identities {
        let without = Vec::from_iter(without.into_iter().map(str::to_owned));
        let connected = stream.take().or_else(reconnect).ok_or(AgentError::Gone);
        let client = connected.and_then(|stream| greet(stream, reconnect, RESUME_TIMEOUT));
        result = client.and_then(|client| send_identity(client, subject, link, &without, since));
    }
    result.map_or_else(|error| unready(subject, link, since, &error), |ready| ready.readiness)
}

/// Returns the report of a guest that continues although its agent has failed.
fn unready(subject: Subject, link: Option<Link>, since: Instant, error: &AgentError) -> Readiness {
    tracing::warn!(machine = %subject.id, %error, "resumed without setting its clock and address");
    let steps = vec![Step { name: "clock".to_owned(), took_us: 0, outcome: Outcome::Skipped(format!("failed: {error}")) }];
    Readiness { after: since.elapsed(), link, was_gated: false, hostname: hostname(subject.namesake), steps }
}

/// Sets the clock and the IP address of a guest that has its identity, and resets the connections that its new link cuts off.
pub(crate) fn update(
    client: BlockingClient,
    subject: Subject,
    link: Option<Link>,
    since: Instant,
) -> Result<Readiness, AgentError> {
    Ok(send_identity(client, subject, link, &NOT_ON_RESUME.map(str::to_owned), since)?.readiness)
}

/// Stops the processes of a child that exists only so that its files can be read. It gets no identity.
///
/// # Errors
/// [`AgentError`] if the exchange fails.
pub fn stop(stream: UnixStream, reconnect: Reconnect<'_>, id: MachineId, since: Instant) -> Result<Readiness, AgentError> {
    let mut client = greet(stream, reconnect, TIMEOUT)?;
    // A diff refuses an agent that cannot do this, but the check of a snapshot's variables can do without.
    if client.capabilities()?.compare {
        client.request_done(&ToAgent::Compare(CompareRequest::Stop))?;
    }
    Ok(Readiness { after: since.elapsed(), link: None, was_gated: true, hostname: hostname(id), steps: Vec::new() })
}

/// Performs the handshake with the agent, reconnecting if necessary: a child of a running machine occasionally resets its first
/// connection.
pub(crate) fn greet(stream: UnixStream, reconnect: Reconnect<'_>, timeout: Duration) -> Result<BlockingClient, AgentError> {
    let mut greeted = BlockingClient::handshake(stream, timeout);
    for attempt in 1..=RECONNECTS {
        if !matches!(greeted, Err(AgentError::NoAgent)) {
            break;
        }
        std::thread::sleep(RECONNECT_PAUSE * attempt);
        let Some(stream) = reconnect() else { break };
        greeted = BlockingClient::handshake(stream, timeout);
    }
    greeted
}

fn send_identity(
    mut client: BlockingClient,
    subject: Subject,
    link: Option<Link>,
    without: &[String],
    since: Instant,
) -> Result<Ready, AgentError> {
    let without = [without, &[WAIT_FOR_GO, DISCONNECT].map(str::to_owned)].concat();
    client.send_all(&[identity_message(subject, link, &without)])?;
    let mut readiness = receive_report(&mut client, subject, link, since)?;

    let is_like_new = readiness.steps.pop_if(|step| step.name == DISCONNECT).is_some();
    let is_open = readiness.steps.pop_if(|step| step.name == WAIT_FOR_GO).is_some();
    if readiness.was_gated && !is_open {
        client.request_done(&ToAgent::Go)?;
    }

    let connection = if is_like_new { client.into_stream() } else { None };
    Ok(Ready { readiness: Readiness { after: since.elapsed(), ..readiness }, connection })
}

/// Returns a machine's identity, with a new seed and the current time.
fn identity_message(subject: Subject, link: Option<Link>, without: &[String]) -> ToAgent {
    let seed = crate::random::bytes();
    let now = identity::clock::wall().duration_since(UNIX_EPOCH).unwrap_or_default();
    ToAgent::Identity(Identity {
        id: subject.id,
        hostname: hostname(subject.namesake),
        seed,
        unix_ns: u64::try_from(now.as_nanos()).unwrap_or(u64::MAX),
        address: link.map(Link::interface),
        without: without.to_vec(),
    })
}

/// Waits for the response to an identity.
fn receive_report(
    client: &mut BlockingClient,
    subject: Subject,
    link: Option<Link>,
    since: Instant,
) -> Result<Readiness, AgentError> {
    let was_gated = client.phase() == Phase::Gated;
    let steps = match client.next_message()? {
        FromAgent::Ready(steps) => validate_steps(steps, was_gated)?,
        other => return Err(unexpected(&other)),
    };
    Ok(Readiness { after: since.elapsed(), link, was_gated, hostname: hostname(subject.namesake), steps })
}

/// Returns the identity steps that children skip: none, except in tests that show why each step is needed.
fn skipped_steps() -> Vec<String> {
    #[cfg(feature = "testing")]
    if let Ok(steps) = std::env::var("FARFORK_TEST_LEAVE_OUT") {
        return steps.split(',').map(str::to_owned).collect();
    }
    if Guard::Randomness.stands() { Vec::new() } else { vec!["rng".to_owned()] }
}

/// Returns a unique hostname, based on the last 12 digits of the machine's ID.
pub(crate) fn hostname(id: MachineId) -> String {
    let digits = id.as_uuid().simple().to_string();
    format!("m-{}", &digits[20..])
}

fn validate_steps(mut steps: Vec<Step>, was_gated: bool) -> Result<Vec<Step>, AgentError> {
    let is_too_long = |step: &Step| {
        let text = match &step.outcome {
            Outcome::Done => 0,
            Outcome::Skipped(text) | Outcome::Failed(text) => text.len(),
        };
        step.name.len().max(text) > TEXT_MAX
    };
    if steps.len() > STEPS_MAX || steps.iter().any(is_too_long) {
        return Err(AgentError::Unexpected { what: "an oversized identity report".to_owned() });
    }
    for step in &mut steps {
        let Outcome::Failed(why) = &step.outcome else { continue };
        if was_gated || step.name == "rng" {
            let message = format!("step {} after the fork failed: {why}", step.name);
            return Err(AgentError::Failed(agent::protocol::Failed { message, errno: 0 }));
        }
        // Tolerate the failure in a child of a running machine: the guest may be in any state, and its programs are already
        // running.
        step.outcome = Outcome::Skipped(format!("failed: {why}"));
    }
    Ok(steps)
}

#[cfg(test)]
mod tests {
    use agent::protocol::{VERSION, receive, send};

    use super::*;

    /// Starts an older agent in which `step` fails. Its thread returns the steps that it was told to skip.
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
            assign(failing_agent(phase, step).0, &|| None, id(), None, Fork { since: Instant::now(), children: 1 })
        };
        assert!(matches!(fork(Phase::Gated, "main"), Err(AgentError::Failed(_))));
        assert!(matches!(fork(Phase::Running, "rng"), Err(AgentError::Failed(_))));
        assert_eq!(
            fork(Phase::Running, "main").unwrap().readiness.steps[0].outcome,
            Outcome::Skipped("failed: No such process".to_owned())
        );
    }

    #[test]
    fn a_resume_does_not_reseed_and_survives_any_agent() {
        let (stream, agent) = failing_agent(Phase::Running, "rng");
        assert!(matches!(resume(stream, &|| None, id().into(), None, Instant::now()).steps[0].outcome, Outcome::Skipped(_)));
        assert!(agent.join().unwrap().contains(&"main".to_owned()));
        let (stream, _) = UnixStream::pair().unwrap();
        let steps = resume(stream, &|| None, id().into(), None, Instant::now()).steps;
        assert!(matches!(&steps[0].outcome, Outcome::Skipped(why) if why.contains("no agent")), "{steps:?}");
    }

    #[test]
    fn gate_is_opened_once_by_the_agent_or_by_the_node() {
        for opens_gate in [true, false] {
            let (ours, mut its) = UnixStream::pair().unwrap();
            let agent = std::thread::spawn(move || {
                receive::<ToAgent>(&mut its).unwrap();
                send(&mut its, &FromAgent::Hello { version: VERSION, phase: Phase::Gated }).unwrap();
                let ToAgent::Identity(identity) = receive(&mut its).unwrap() else { panic!("no identity") };
                let names = identity.without.into_iter().filter(|_| opens_gate);
                let steps = names.map(|name| Step { name, took_us: 0, outcome: Outcome::Done }).collect();
                send(&mut its, &FromAgent::Ready(steps)).unwrap();

                matches!(receive(&mut its), Ok(ToAgent::Go)) && send(&mut its, &FromAgent::Done).is_ok()
            });

            let ready = assign(ours, &|| None, id(), None, Fork { since: Instant::now(), children: 1 }).unwrap();
            assert_eq!(ready.connection.map(|stream| stream.read_timeout().unwrap()), opens_gate.then_some(None));
            assert_eq!((ready.readiness.steps, agent.join().unwrap()), (Vec::new(), !opens_gate));
        }
    }

    #[test]
    fn reconnects_after_a_reset() {
        let (reset, _) = UnixStream::pair().unwrap();
        let reconnect = || Some(failing_agent(Phase::Running, "main").0);
        assert_eq!(
            assign(reset, &reconnect, id(), None, Fork { since: Instant::now(), children: 1 }).unwrap().readiness.steps.len(),
            1
        );
    }
}
