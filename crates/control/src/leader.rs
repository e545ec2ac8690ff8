//! The leader's periodic duties. The leader only proposes commands; they take effect through the log. A new leader has no
//! heartbeat history, so every node starts with a full timeout.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use types::NodeId;

use crate::apply::check_copies;
use crate::catalog::Catalog;
use crate::clock::Tick;
use crate::command::Command;
use crate::place::{Load, Loads, SAME_NODE_BACKOFF, Verdict, home, is_cut_off, place_all, plan, rescue, wanted};
use crate::state::{Image, ImageKey, Job, Life, Resources, State, Task, Worker};
use crate::timing::Timing;

/// Interval at which the leader appends an entry just to advance the cluster time, while a timeout or deadline is pending.
pub const TIME_ENTRY_INTERVAL: Duration = Duration::from_secs(5);
/// How long an image that no template or job refers to is kept, in case such a template or job is about to be added.
pub const UNNEEDED_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a draining node keeps the only copy of an unneeded image. This covers the time from `AddImage` to `PutTemplate`.
pub const UNNEEDED_TIMEOUT_DRAINING: Duration = Duration::from_secs(5);
/// Lifetime of a node's demand for capacity, unless the node repeats it.
pub const DEMAND_TERM: Duration = Duration::from_secs(3);

/// The time and the load of the last heartbeat that the leader received from each node, and the node's last demand.
#[derive(Clone, Debug)]
pub struct Heard {
    began: Tick,
    nodes: BTreeMap<NodeId, Tick>,
    loads: Loads,
    demands: BTreeMap<NodeId, Demand>,
    timing: Timing,
}

/// The capacity that a node needs for its machines other than tasks, both running and waiting.
#[derive(Clone, Copy, Debug)]
struct Demand {
    resources: Resources,
    until: Tick,
}

impl Heard {
    /// Creates an empty heartbeat history for a leader that was elected at time `began`.
    #[must_use]
    pub fn since(began: Tick) -> Self {
        Self { began, nodes: BTreeMap::new(), loads: Loads::new(), demands: BTreeMap::new(), timing: Timing::default() }
    }

    /// Sets the failure detection timeouts.
    #[must_use]
    pub fn with(self, timing: Timing) -> Self {
        Self { timing, ..self }
    }

    /// Records a heartbeat from `node`.
    pub fn hear(&mut self, node: NodeId, now: Tick) {
        self.nodes.insert(node, now);
    }

    /// Records the load that a node's heartbeat reports.
    pub fn set_load(&mut self, node: NodeId, load: Load) {
        self.loads.insert(node, load);
    }

    /// Records the capacity that a node needs for its running and waiting machines. New tasks get only the rest.
    pub fn set_demand(&mut self, node: NodeId, resources: Resources, now: Tick) {
        self.demands.insert(node, Demand { resources, until: now + self.timing.stretch(DEMAND_TERM) });
    }

    /// Returns the loads of the nodes.
    #[must_use]
    pub fn loads(&self) -> &Loads {
        &self.loads
    }

    /// Forgets the nodes that have left the cluster.
    pub fn retain_members(&mut self, state: &State) {
        self.nodes.retain(|node, _| state.nodes.contains_key(node));
        self.loads.retain(|node, _| state.nodes.contains_key(node));
        self.demands.retain(|node, _| state.nodes.contains_key(node));
    }

    /// Returns the state as it will be when the waiting machines run.
    fn with_demands<'a>(&self, state: &'a State, now: Tick) -> Cow<'a, State> {
        let mut state = Cow::Borrowed(state);
        for (id, demand) in self.demands.iter().filter(|(_, demand)| demand.until > now) {
            state.to_mut().nodes.change(id, |node| node.local = node.local.max(demand.resources));
        }
        state
    }

    fn silence(&self, node: NodeId, registered: Tick, now: Tick) -> Duration {
        now - self.nodes.get(&node).copied().unwrap_or(self.began).max(self.began).max(registered)
    }
}

/// Returns the commands that the leader should propose now.
#[must_use]
pub fn tend(state: &State, heard: &Heard, now: Tick) -> Vec<Command> {
    let mut commands = nodes(state, heard, now);
    commands.extend(expired_workers(state, heard, now));
    let catalog = Catalog::of(state);
    let mut replicas = BTreeMap::<&ImageKey, usize>::new();
    for (_, job) in state.jobs.running() {
        let most = replicas.entry(&job.spec.image).or_default();
        *most = usize::from(job.spec.replicas).max(*most);
    }
    // The other images are needed, and stay where they are.
    let draining = state.nodes.iter().filter(|(_, node)| node.is_draining).flat_map(|(id, _)| state.images.held_by(*id));
    let of_jobs = replicas.keys().filter_map(|key| Some((*key, state.images.get(*key)?)));
    for (key, image) in state.images.in_transition().chain(draining).chain(of_jobs).collect::<BTreeMap<_, _>>() {
        let need = state.is_needed(key).then(|| replicas.get(key).copied().unwrap_or(0));
        images((state, &catalog), key, image, need, now, &mut commands);
    }
    let (placed, left) = place_all(&heard.with_demands(state, now), &heard.loads);
    commands.extend(placed);
    for command in left.iter().filter_map(|id| make_room(state, &state.jobs[id])) {
        if !commands.contains(&command) {
            commands.push(command);
        }
    }
    let is_over = state.users.values().any(|user| user.until.is_some_and(|until| until <= now))
        || state.jobs.indexes.deadlines.keys().next().is_some_and(|(deadline, _)| *deadline <= now);
    if commands.is_empty() && (is_over || now - state.time >= TIME_ENTRY_INTERVAL && waits_for_time(state)) {
        commands.push(Command::Note);
    }
    commands
}

fn nodes(state: &State, heard: &Heard, now: Tick) -> Vec<Command> {
    let (suspect_after, lost_after) = (heard.timing.suspect_after(), heard.timing.lost_after());
    let of_node = |(id, node): (&NodeId, &crate::state::Node)| {
        let (node_id, incarnation, silence) = (*id, node.incarnation, heard.silence(*id, node.registered, now));
        match node.life {
            Life::Up if silence >= suspect_after => Some(Command::Suspect { node: node_id, incarnation }),
            Life::Suspect if silence >= lost_after => Some(Command::GiveUp { node: node_id, incarnation }),
            Life::Suspect if silence < suspect_after && heard.nodes.contains_key(id) => {
                Some(Command::Heard { node: node_id, incarnation })
            }
            _ => None,
        }
    };
    state.nodes.iter().filter_map(of_node).collect()
}

/// Removes the workers of pools that have been silent for too long. One with the only copy of some data stays.
fn expired_workers<'a>(state: &'a State, heard: &'a Heard, now: Tick) -> impl Iterator<Item = Command> + 'a {
    let is_expired = move |(id, node): &(&NodeId, &crate::state::Node)| {
        let is_overdue =
            |worker: &Worker| heard.silence(**id, node.registered, now) >= Duration::from_secs(worker.expires_after_s);
        node.life == Life::Lost && state.pools.workers.get(*id).is_some_and(is_overdue) && check_copies(state, **id).is_ok()
    };
    state.nodes.iter().filter(is_expired).map(|(id, _)| Command::Remove { node: *id })
}

/// Appends the commands for one image. `need` is the number of replicas that its jobs require, or `None` if neither a template
/// nor a job needs the image.
fn images(
    (state, catalog): (&State, &Catalog<'_>),
    key: &ImageKey,
    image: &Image,
    need: Option<usize>,
    now: Tick,
    commands: &mut Vec<Command>,
) {
    let is_draining = |id: &NodeId| state.nodes.get(id).is_some_and(|node| node.is_draining);
    // Assign new sources to nodes that have an incomplete copy of the image and no source left to fetch the rest from.
    let cut_off = image.holders.iter().filter(|(_, holder)| is_cut_off(holder));
    for (node, sources) in cut_off.filter_map(|(id, _)| Some((*id, rescue(state, image, *id)?))) {
        commands.push(Command::Open { key: key.clone(), node, sources });
    }
    // Release the image's copies if nothing has needed the image for `UNNEEDED_TIMEOUT`, and release copies on draining nodes.
    let stays = |id: &NodeId| !is_draining(id) && image.holders[id].is_kept();
    let settled_elsewhere = state.settled_and_up(image).filter(|id| !is_draining(id)).count();
    let is_unneeded_for = |timeout| image.unneeded.is_some_and(|since| now - since >= timeout);
    for (id, holder) in image.holders.iter().filter(|(_, holder)| holder.is_kept()) {
        let is_spare = !holder.is_settled() || settled_elsewhere > 0 || is_unneeded_for(UNNEEDED_TIMEOUT_DRAINING);
        let should_release = is_unneeded_for(UNNEEDED_TIMEOUT) || is_draining(id) && is_spare;
        // Call `has_tasks` last, because it scans all tasks.
        if should_release && image.readers_of(*id).next().is_none() && !has_tasks(state, key, *id) {
            commands.push(Command::LetGo { key: key.clone(), node: *id });
        }
    }
    // Replicate the image if only draining nodes have it, or if its jobs require more replicas.
    let viable_copies = image.holders.keys().filter(|id| stays(id) && image.reaches_full_copy(**id)).count();
    // Stored templates move from disk to disk without an order. Opening them would read them all into memory at once.
    let is_being_copied = || {
        image.facts.is_stored() && catalog.object_with(key).is_some_and(|object| !catalog.placement(&object).copiers.is_empty())
    };
    let must_move = viable_copies == 0 && image.settled().any(|id| is_draining(&id)) && !is_being_copied();
    if need.is_some_and(|replicas| must_move || viable_copies < replicas)
        && let Some((node, sources)) = home(state, key)
    {
        commands.push(Command::Open { key: key.clone(), node, sources });
    }
}

/// Makes room for a job whose tasks fit on no node, by telling a node to release a redundant copy of another image.
/// Stored images reserve no memory, so they are left alone.
fn make_room(state: &State, job: &Job) -> Option<Command> {
    let plan = plan(state, &wanted(job, 1, None));
    let others = |node| state.images.held_by(node).filter(|(key, image)| **key != job.spec.image && image.facts.data_bytes > 0);
    plan.verdicts.iter().find_map(|(id, verdict)| {
        let Verdict::Full { free, needed } = verdict else { return None };
        let is_redundant = |(key, image): &(&ImageKey, &Image)| {
            image.holders.get(id).is_some_and(|holder| holder.is_kept() && holder.is_settled())
                && image.readers_of(*id).next().is_none()
                && state.settled_and_up(image).filter(|other| other != id).count() >= replicas(state, key).max(1)
                && !has_tasks(state, key, *id)
                && needed.fits(Resources { memory_bytes: free.memory_bytes.saturating_add(image.facts.data_bytes), ..*free })
        };
        others(*id).find(is_redundant).map(|(key, _)| Command::LetGo { key: key.clone(), node: *id })
    })
}

/// Returns the unfinished jobs whose tasks are forked from the image `key`.
fn running<'a>(state: &'a State, key: &'a ImageKey) -> impl Iterator<Item = &'a Job> {
    state.jobs.running().map(|(_, job)| job).filter(move |job| job.spec.image == *key)
}

/// Returns the number of replicas that an image's jobs require.
fn replicas(state: &State, key: &ImageKey) -> usize {
    running(state, key).map(|job| usize::from(job.spec.replicas)).max().unwrap_or(0)
}

fn has_tasks(state: &State, key: &ImageKey, id: NodeId) -> bool {
    running(state, key)
        .flat_map(|job| job.tasks.unfinished())
        .any(|(_, task)| matches!(task, Task::Placed { node, .. } if node == id))
}

/// Returns whether a timeout or deadline is pending, so that time must advance even without other commands.
fn waits_for_time(state: &State) -> bool {
    let has_deadline = !state.jobs.indexes.deadlines.is_empty();
    let is_stranded = state.images.in_transition().any(|(_, image)| image.stranded.is_some() && !image.holders.is_empty());
    let running = || state.jobs.running().map(|(_, job)| job);
    let is_waited_for = running().any(|job| state.images.get(&job.spec.image).is_none_or(|image| image.stranded.is_some()));
    let is_backing_off =
        running().any(|job| job.failed.is_some_and(|at| state.time - at < SAME_NODE_BACKOFF) && job.tasks.counts().waiting > 0);
    has_deadline || is_backing_off || is_stranded || is_waited_for || state.nodes.values().any(|node| node.lease.is_some())
}
