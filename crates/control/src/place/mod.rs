//! Placement of tasks and children. Nodes that have the image, or are fetching it, are preferred until their processors are
//! busy. Among the others, nodes with a related image come first. Nodes with the software CPU, and then nodes that are short of
//! disk space, get only what the rest cannot take. Bulk data flows down a tree: each holder is the primary source of at most
//! [`DEGREE`] fetching nodes.
//!
//! Every node gets a [`Verdict`], which explains a placement or why a task is still waiting.

mod headroom;
mod load;
mod tree;
mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use types::{NodeId, Tenant};

use crate::command::Command;
use crate::quota::TaskRoom;
use crate::state::node::open_failed_label;
pub use crate::state::node::{CPU, EXTRA_CPUS, FETCHES_FIRST, IN_SOFTWARE, PORTABLE_CPU, VCPU_MILLIS, ZONE};
use crate::state::{Holder, Image, ImageKey, Job, JobId, Life, Node, Resources, Role, Spread, State, Task};
pub use headroom::{Availability, Headroom, Shortage};
use load::{CHILD_MILLIS, Candidate, TASK_MILLIS};
pub use load::{Load, Loads};
use tree::Tree;
pub use verdict::{Tier, Verdict};

/// Maximum number of nodes that fetch an image from the same node as their primary source (the fan-out of the tree).
pub const DEGREE: usize = 2;
/// Maximum number of jobs placed in one pass. The remaining jobs are placed after this pass's commands are committed.
const JOBS_PER_PASS_MAX: usize = 64;
/// Maximum number of source nodes (primary and fallbacks) from which one node fetches an image.
const SOURCES_MAX: usize = 3;
/// A node that has a related image is assumed to lack 1/`RELATED_SHARE` of an image.
const RELATED_SHARE: u64 = 4;
/// Delay before a task may be retried on the node where it failed. Applies while the job has tasks on other nodes, because
/// those nodes may soon have room for the retry.
pub(crate) const SAME_NODE_BACKOFF: Duration = Duration::from_secs(30);
/// Used instead of [`SAME_NODE_BACKOFF`] when other nodes exist but run none of the job's tasks.
const SAME_NODE_SHORT_BACKOFF: Duration = Duration::from_secs(1);

/// A placement request.
#[derive(Clone, Debug)]
pub struct Wanted<'a> {
    /// The image that the machines are forked from.
    pub image: &'a ImageKey,
    /// The number of machines.
    pub count: u64,
    /// The resources that each machine needs.
    pub each: Resources,
    /// How the machines are spread over nodes.
    pub spread: Spread,
    /// Labels that a node must have.
    pub labels: &'a BTreeMap<String, String>,
    /// A node to avoid, because the last attempt failed there.
    pub not_on: Option<NodeId>,
}

/// Where machines are placed, and why.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// How many machines each node gets.
    pub on: Vec<(NodeId, u64)>,
    /// Nodes that must open the image to run these machines, each with the nodes to read it from.
    pub opens: Vec<(NodeId, Vec<NodeId>)>,
    /// Number of machines that could not be placed.
    pub left: u64,
    /// For each node, why it was or was not chosen.
    pub verdicts: BTreeMap<NodeId, Verdict>,
}

/// Returns the resources that are reserved for a child of an image by default. The largest [`VCPU_MILLIS`] of all nodes applies.
#[must_use]
pub fn needs_of_child(state: &State, image: &ImageKey) -> Resources {
    let millis = state.nodes.values().filter_map(|node| node.facts.labels.get(VCPU_MILLIS)?.parse::<u64>().ok()).max();
    let (memory_bytes, vcpus) = state.images.get(image).map_or((0, 1), |image| (image.facts.dirty_bytes, image.facts.vcpus()));
    Resources { memory_bytes, cpu_millis: millis.unwrap_or(1).saturating_mul(vcpus), machines: 1 }
}

/// Chooses a node for each of `wanted.count` tasks, as if no node reported a load.
#[must_use]
pub fn plan(state: &State, wanted: &Wanted<'_>) -> Plan {
    plan_with(state, &Occupancy::of(state, state.usage(), &Loads::new()), wanted, Purpose::Tasks(&BTreeMap::new()))
}

/// Chooses a node for each child of a fork. Unlike tasks, they may use the unused part of a node's capacity lease. That part is
/// the last resort, because the node may have started machines that it has not reported yet.
#[must_use]
pub fn plan_fork(state: &State, loads: &Loads, wanted: &Wanted<'_>) -> Plan {
    let plan = |usage| plan_with(state, &Occupancy::of(state, usage, loads), wanted, Purpose::Children);
    let outside_leases = plan(state.usage());
    let with_leases = (outside_leases.left > 0).then(|| plan(state.in_use()));
    with_leases.filter(|plan| plan.left == 0).unwrap_or(outside_leases)
}

/// Like [`plan_fork`], but children that do not fit now go to nodes where they fit once tasks have ended. They get entries of
/// their own in [`Plan::on`], so that the others start even if those tasks outlast the wait.
#[must_use]
pub fn plan_fork_ahead_of_tasks(state: &State, loads: &Loads, wanted: &Wanted<'_>) -> Plan {
    let mut plan = plan_fork(state, loads, wanted);
    if plan.left == 0 || !state.has_running_jobs() {
        return plan;
    }

    let mut usage = state.in_use();
    for (node, count) in &plan.on {
        *usage.entry(*node).or_default() += wanted.each.times(*count);
    }

    // The cluster refuses to open an image on a node until the memory that the image reserves is free.
    let Some(image) = state.images.get(wanted.image) else { return plan };
    let headrooms = Headroom::of_nodes(state);
    let mut tasks = state.placed();
    tasks
        .retain(|node, _| image.holders.contains_key(node) || image.facts.data_bytes <= state.free(*node, &usage).memory_bytes);

    let rest = Wanted { count: plan.left, ..wanted.clone() };
    let plan_without_tasks_on = |nodes: &[NodeId]| {
        let mut usage = usage.clone();
        for node in nodes {
            usage.entry(*node).and_modify(|used| *used = used.less(tasks[node]));
        }
        plan_with(state, &Occupancy::of(state, usage, loads), &rest, Purpose::Children)
    };

    // A single child waits where a task was last replaced, since the tasks of other nodes may run for hours.
    let nodes: Vec<NodeId> = tasks.keys().copied().collect();
    let newest = nodes.iter().max_by_key(|node| headrooms.get(*node).map(|headroom| headroom.last_placed));
    let preferred = newest.filter(|_| rest.count == 1).map(|node| plan_without_tasks_on(&[*node]));
    let later = preferred.filter(|later| later.left == 0).unwrap_or_else(|| plan_without_tasks_on(&nodes));

    for (node, mut verdict) in later.verdicts {
        let earlier = plan.verdicts.get(&node).map_or(0, Verdict::count);
        match &mut verdict {
            Verdict::Takes { count, .. } | Verdict::Relieves { count, .. } => *count += earlier,
            _ if earlier > 0 => continue,
            _ => {}
        }
        plan.verdicts.insert(node, verdict);
    }
    for (node, sources) in later.opens {
        if plan.opens.iter().all(|(other, _)| *other != node) {
            plan.opens.push((node, sources));
        }
    }
    plan.on.extend(later.on);
    plan.left = later.left;

    plan
}

/// The reservations, tasks and loads of the nodes.
struct Occupancy<'a> {
    /// The resources that are reserved on each node.
    usage: BTreeMap<NodeId, Resources>,
    /// The tasks on each node, with the CPU time that they are assumed to use.
    tasks: BTreeMap<NodeId, Resources>,
    loads: &'a Loads,
}

impl<'a> Occupancy<'a> {
    fn of(state: &State, usage: BTreeMap<NodeId, Resources>, loads: &'a Loads) -> Self {
        let mut occupancy = Self { usage, tasks: BTreeMap::new(), loads };
        state.jobs.running().for_each(|(_, job)| occupancy.add_tasks(state, job, job.tasks.placed_by_node()));
        occupancy
    }

    fn add_tasks(&mut self, state: &State, job: &Job, counts: impl IntoIterator<Item = (NodeId, u64)>) {
        let vcpus = state.images.get(&job.spec.image).map_or(1, |image| image.facts.vcpus());
        let each = load::assumed(job.spec.each, vcpus, TASK_MILLIS);
        counts.into_iter().for_each(|(node, count)| *self.tasks.entry(node).or_default() += each.times(count));
    }
}

#[derive(Clone, Copy)]
enum Purpose<'a> {
    /// Children of a fork.
    Children,
    /// Tasks of a job that already has this many on each node.
    Tasks(&'a BTreeMap<NodeId, u64>),
}

fn plan_with(state: &State, occupancy: &Occupancy<'_>, wanted: &Wanted<'_>, purpose: Purpose<'_>) -> Plan {
    let mut plan = Plan { left: wanted.count, ..Plan::default() };
    let Some(image) = state.images.get(wanted.image) else { return plan };
    let (near, mut tree) = (Near::to(state, wanted.image, image), Tree::of(state, image));
    let vcpu_millis = if matches!(purpose, Purpose::Children) { CHILD_MILLIS } else { TASK_MILLIS };
    let each_millis = load::assumed(wanted.each, image.facts.vcpus(), vcpu_millis).cpu_millis;
    // A group of nodes gets only what the earlier groups cannot take.
    let mut groups: BTreeMap<(bool, bool), Vec<Candidate>> = BTreeMap::new();
    let mut has_room_later = false;
    for (&id, node) in &state.nodes {
        let evaluated = evaluate_node(state, (image, &near), id, wanted, state.free(id, &occupancy.usage));
        let verdict = match evaluated {
            _ if wanted.not_on == Some(id) => Verdict::FailedLast,
            Err(verdict) => verdict,
            Ok((tier, _)) if tier.must_open() && tree.readers.is_empty() => Verdict::NoSource,
            Ok((tier, room)) => {
                // A node that has just joined has not reported a load yet.
                let load = occupancy.loads.get(&id).copied().unwrap_or_default();
                let window = match (purpose, wanted.spread) {
                    (Purpose::Tasks(placed), Spread::Spread) => {
                        load.task_window(node).saturating_sub(placed.get(&id).copied().unwrap_or(0))
                    }
                    _ => u64::MAX,
                };
                let tasks = occupancy.tasks.get(&id).copied().unwrap_or_default();
                let demand_millis = load.demand_millis(node, tasks);
                let cpu_millis = node.facts.capacity.cpu_millis;
                let candidate = Candidate { id, tier, room: room.min(window), cpu_millis, demand_millis };
                let (in_software, is_busy) = (node.runs_in_software(), window == 0 || candidate.wait_ms(each_millis) > 0);
                has_room_later |= window < room && tier != Tier::ShortOfDisk;
                if window > 0 {
                    groups.entry((in_software, tier == Tier::ShortOfDisk)).or_default().push(candidate);
                }
                if is_busy { Verdict::Busy { room } } else { Verdict::NotNeeded { room, tier, in_software } }
            }
        };
        plan.verdicts.insert(id, verdict);
    }
    if groups.keys().all(|(in_software, _)| *in_software) {
        for verdict in plan.verdicts.values_mut() {
            if let Verdict::NotNeeded { in_software, .. } = verdict {
                *in_software = false;
            }
        }
    }
    for (_, nodes) in groups.into_iter().filter(|((_, is_short_of_disk), _)| !(*is_short_of_disk && has_room_later)) {
        let counts = match wanted.spread {
            Spread::Spread => load::spread(&nodes, &image.facts, plan.left, each_millis),
            Spread::Pack => load::pack(&nodes, plan.left),
        };
        let mut shares: Vec<(&Candidate, u64)> = nodes.iter().zip(counts).collect();
        let holders_have_room = shares.iter().any(|(node, count)| !node.tier.must_open() && *count < node.room);
        shares.retain(|(_, count)| *count > 0);
        shares.sort_by_key(|(node, _)| (node.tier, node.room));
        for (&Candidate { id, tier, .. }, count) in shares {
            if tier.must_open() {
                plan.opens.push((id, tree.sources_for(id)));
            }
            plan.left -= count;
            plan.on.push((id, count));
            let is_relief = tier.must_open() && holders_have_room;
            let verdict = if is_relief { Verdict::Relieves { count, tier } } else { Verdict::Takes { count, because: tier } };
            plan.verdicts.insert(id, verdict);
        }
    }
    plan
}

/// Whether any node has a complete copy of an image, in which zones the complete copies are, and which nodes have related images.
struct Near<'a> {
    is_anywhere: bool,
    zones: BTreeSet<&'a str>,
    related: BTreeSet<NodeId>,
    /// Name of the label of nodes that have just failed to open the image.
    open_failed: String,
}

impl<'a> Near<'a> {
    fn to(state: &'a State, key: &ImageKey, image: &Image) -> Self {
        let zone_of = |node| state.nodes.get(&node).map(Node::zone);
        let related = state.images.holders_of_related(key);
        let zones = image.settled().filter_map(zone_of).collect();
        Self { is_anywhere: image.settled().next().is_some(), zones, related, open_failed: open_failed_label(key.digest) }
    }
}

fn evaluate_node(
    state: &State,
    (image, near): (&Image, &Near<'_>),
    id: NodeId,
    wanted: &Wanted<'_>,
    free: Resources,
) -> Result<(Tier, u64), Verdict> {
    let node = &state.nodes[&id];
    if !node.is_open() {
        return Err(Verdict::Closed { life: node.life });
    }
    node.facts.check_runs(&image.facts.profile).map_err(Verdict::ForeignCpu)?;
    let lacks = |(label, value): &(&String, &String)| node.facts.labels.get(*label) != Some(*value);
    if let Some((label, value)) = wanted.labels.iter().find(lacks) {
        return Err(Verdict::Label(format!("{label}={value}")));
    }
    if let Some(cause) = node.facts.labels.get(&near.open_failed) {
        return Err(Verdict::OpenFailed(cause.clone()));
    }
    let (tier, before) = match image.holders.get(&id) {
        Some(holder) if !holder.is_kept() => return Err(Verdict::LetsGo),
        Some(holder) if holder.is_settled() => (Tier::Settled, 0),
        Some(_) if !image.reaches_full_copy(id) => return Err(Verdict::NoSource),
        Some(holder) => {
            let here = u128::from(image.facts.size_bytes()) * u128::from(holder.percent) / 100;
            let has_most = here >= u128::from(image.facts.first_touched_bytes());
            (if has_most { Tier::MostOfIt } else { Tier::Open }, 0)
        }
        None => {
            if !near.is_anywhere {
                return Err(Verdict::NoSource);
            }
            // Only a store shares extents between images.
            let is_related = near.related.contains(&id);
            let lacking_bytes = image.facts.size_bytes() / if is_related { RELATED_SHARE } else { 1 };
            let tier = if !node.has_disk_space(lacking_bytes) {
                Tier::ShortOfDisk
            } else if node.facts.labels.contains_key(FETCHES_FIRST) {
                Tier::FetchesFirst
            } else if is_related {
                Tier::Related
            } else if near.zones.contains(node.zone()) {
                Tier::Near
            } else {
                Tier::Far
            };
            (tier, image.facts.data_bytes)
        }
    };
    let left = Resources { memory_bytes: free.memory_bytes.saturating_sub(before), ..free };
    let room = if free.memory_bytes < before { 0 } else { left.holds(wanted.each) };
    if room == 0 {
        let needed = Resources { memory_bytes: wanted.each.memory_bytes.saturating_add(before), ..wanted.each };
        return Err(Verdict::Full { free, needed });
    }
    Ok((tier, room))
}

/// Places the waiting tasks of all jobs. The tenant with the fewest placed tasks goes first. Within a tenant, the job with the
/// fewest placed tasks goes first, and the older job wins a tie. A large job thus yields room to later jobs as its tasks
/// finish.
///
/// Also returns jobs whose tasks cannot be placed, one for each distinct set of requirements.
#[must_use]
pub fn place_all(state: &State, loads: &Loads) -> (Vec<Command>, Vec<JobId>) {
    let mut running: Vec<(&JobId, &Job)> = state.jobs.running().collect();
    let mut by_tenant: BTreeMap<&Tenant, u64> = BTreeMap::new();
    for (_, job) in &running {
        *by_tenant.entry(&job.spec.image.tenant).or_default() += u64::from(job.tasks.counts().placed);
    }
    running.sort_by_cached_key(|(id, job)| (by_tenant[&job.spec.image.tenant], job.tasks.counts().placed, job.submitted, **id));
    let mut pass = Pass { state, occupancy: Occupancy::of(state, state.usage(), loads), unplaceable: BTreeSet::new() };
    let (mut commands, mut left, mut seen) = (Vec::new(), Vec::new(), BTreeSet::new());
    let mut quotas = TaskRoom::of(state);
    for (id, job) in running {
        if job.tasks.counts().waiting == 0 || job.may_place() == 0 || pass.is_unplaceable(job, None) {
            continue;
        }
        let most = quotas.tasks(job, || pass.free()).min(job.may_place().into());
        if most == 0 {
            continue;
        }
        match pass.place(*id, job, most) {
            Some(_) if commands.len() == JOBS_PER_PASS_MAX => break,
            Some((command, taken)) => {
                quotas.add(job, taken.iter().map(|(_, more)| more.machines).sum());
                pass.occupancy.add_tasks(state, job, taken.iter().map(|(node, more)| (*node, more.machines)));
                taken.into_iter().for_each(|(node, more)| *pass.occupancy.usage.entry(node).or_default() += more);
                commands.push(command);
            }
            None if seen.insert(requirements(job)) => left.push(*id),
            None => {}
        }
    }
    (commands, left)
}

/// Returns the number of further nodes that could take all waiting tasks at once, if they were like the largest one.
#[must_use]
pub fn nodes_needed(state: &State) -> u64 {
    let Some(node) = state.nodes.values().max_by_key(|node| node.facts.capacity) else { return 0 };
    let quotas = TaskRoom::of(state);
    let thousandths = state.jobs.running().filter_map(|(_, job)| {
        let allowed = quotas.tasks(job, || node.facts.capacity.times(u32::MAX.into()));
        let waiting = u64::from(job.tasks.counts().waiting.min(job.may_place())).min(allowed);
        (waiting * 1000).checked_div(node.facts.capacity.holds(job.spec.each).min(Load::default().task_window(node)))
    });
    thousandths.sum::<u64>().div_ceil(1000)
}

/// Returns the number of learners with machines, plus [`nodes_needed`]. While a learner has a task, all learners count: tasks do
/// not move, and an autoscaler may remove any node.
#[must_use]
pub fn workers_wanted(state: &State) -> u64 {
    let is_worker = |node: &Node| node.role == Role::Learner && node.life != Life::Lost && !node.is_stopping();
    let mut tasks = state.jobs.running().flat_map(|(_, job)| job.tasks.unfinished());
    let has_tasks =
        tasks.any(|(_, task)| matches!(task, Task::Placed { node, .. } if state.nodes.get(&node).is_some_and(is_worker)));
    state.nodes.values().filter(|node| is_worker(node) && (has_tasks || node.local.machines > 0)).count() as u64
        + nodes_needed(state)
}

/// State of one placement pass over the waiting tasks of all jobs.
struct Pass<'a> {
    state: &'a State,
    /// It includes this pass's placements.
    occupancy: Occupancy<'a>,
    /// Task requirements for which this pass found no node, each with the node that was excluded from the search, if any.
    unplaceable: BTreeSet<(Requirements<'a>, Option<NodeId>)>,
}

/// The properties that determine whether a task can be placed.
type Requirements<'a> = (&'a ImageKey, Resources, &'a BTreeMap<String, String>);

impl<'a> Pass<'a> {
    fn is_unplaceable(&self, job: &'a Job, not_on: Option<NodeId>) -> bool {
        self.unplaceable.contains(&(requirements(job), not_on))
    }

    /// Returns the free resources of all nodes that accept work.
    fn free(&self) -> Resources {
        let mut free = Resources::default();
        self.state
            .nodes
            .iter()
            .filter(|(_, node)| node.is_open())
            .for_each(|(id, _)| free += self.state.free(*id, &self.occupancy.usage));
        free
    }

    /// Places up to `most` of a job's waiting tasks. Returns the command and the resources it takes on each node, or `None` if nothing fits.
    fn place(&mut self, id: JobId, job: &'a Job, most: u64) -> Option<(Command, Vec<(NodeId, Resources)>)> {
        let mut groups: BTreeMap<Option<NodeId>, Vec<Range<u32>>> = BTreeMap::new();
        for (range, task) in job.tasks.unfinished() {
            if let Task::Waiting { not_on, .. } = task {
                groups.entry(not_on).or_default().push(range);
            }
        }
        // Waiting tasks are grouped by the node that they must avoid. Place only one group per pass, because each placement
        // changes the room left for the next group.
        groups.into_iter().find_map(|(not_on, waiting)| {
            let count: u64 = waiting.iter().map(|range| u64::from(range.end - range.start)).sum();
            let count = count.min(most);
            let plan = match not_on {
                None => self.plan(job, count, None)?,
                // Prefer nodes other than the one where the tasks failed: a node where tasks fail quickly always has room, and
                // would use up all retries. The other nodes may never have room, though, so after a backoff the failed node
                // gets one task at a time.
                Some(failed) => match self.plan(job, count, not_on) {
                    Some(plan) => plan,
                    None if !self.has_others(failed) => self.plan(job, count, None)?,
                    None if self.is_backing_off(job, failed) => return None,
                    None => self.plan(job, 1, None)?,
                },
            };
            let on = ranges(&plan.on, waiting);
            let image_bytes = self.state.images.get(&job.spec.image).map_or(0, |image| image.facts.data_bytes);
            let image = Resources { memory_bytes: image_bytes, ..Resources::default() };
            let tasks = plan.on.iter().map(|(node, count)| (*node, job.spec.each.times(*count)));
            let taken = tasks.chain(plan.opens.iter().map(|(node, _)| (*node, image))).collect();
            Some((Command::Place { job: id, opens: plan.opens, on }, taken))
        })
    }

    fn has_others(&self, than: NodeId) -> bool {
        self.state.nodes.iter().any(|(id, node)| *id != than && node.is_open())
    }

    /// Whether it is too early for tasks of a job to go back to the node where they failed.
    fn is_backing_off(&self, job: &Job, failed: NodeId) -> bool {
        let runs_elsewhere =
            job.tasks.unfinished().any(|(_, task)| matches!(task, Task::Placed { node, .. } if node != failed));
        let after = if runs_elsewhere { SAME_NODE_BACKOFF } else { SAME_NODE_SHORT_BACKOFF };
        job.failed.is_some_and(|at| self.state.time - at < after)
    }

    /// Plans a placement. Returns `None` if no task fits.
    fn plan(&mut self, job: &'a Job, count: u64, not_on: Option<NodeId>) -> Option<Plan> {
        if self.is_unplaceable(job, None) || self.is_unplaceable(job, not_on) {
            return None;
        }
        let placed = job.tasks.placed_by_node();
        let plan = plan_with(self.state, &self.occupancy, &wanted(job, count, not_on), Purpose::Tasks(&placed));
        if plan.on.is_empty() {
            // A busy node has room for the tasks of other jobs.
            if !plan.verdicts.values().any(|verdict| matches!(verdict, Verdict::Busy { .. })) {
                self.unplaceable.insert((requirements(job), not_on));
            }
            return None;
        }
        Some(plan)
    }
}

fn requirements(job: &Job) -> Requirements<'_> {
    (&job.spec.image, job.spec.each, &job.spec.labels)
}

/// Builds the placement request for `count` tasks of a job.
#[must_use]
pub fn wanted(job: &Job, count: u64, not_on: Option<NodeId>) -> Wanted<'_> {
    let spec = &job.spec;
    Wanted { image: &spec.image, count, each: spec.each, spread: spec.spread, labels: &spec.labels, not_on }
}

/// Assigns the waiting task indices to nodes. `on` gives the number of tasks for each node.
fn ranges(on: &[(NodeId, u64)], waiting: Vec<Range<u32>>) -> Vec<(NodeId, Range<u32>)> {
    let mut waiting = waiting.into_iter();
    let mut current = waiting.next();
    let mut placed = Vec::new();
    for (node, count) in on {
        let mut count = u32::try_from(*count).unwrap_or(u32::MAX);
        while let (Some(range), true) = (current.clone(), count > 0) {
            let some = count.min(range.end - range.start);
            placed.push((*node, range.start..range.start + some));
            count -= some;
            current = if range.start + some < range.end { Some(range.start + some..range.end) } else { waiting.next() };
        }
    }
    placed
}

/// Chooses new sources for node `id`, which has lost all nodes that it was fetching the image from. Returns `None` if no other
/// live node has a complete copy.
#[must_use]
pub fn rescue(state: &State, image: &Image, id: NodeId) -> Option<Vec<NodeId>> {
    let is_up = |source: &NodeId| *source != id && state.nodes.get(source).is_some_and(|node| node.life == Life::Up);
    let tree = Tree::of(state, image);
    let mut settled: Vec<NodeId> = image.settled().filter(is_up).collect();
    settled.sort_by_key(|source| (tree.readers.get(source).copied().unwrap_or(usize::MAX), *source));
    settled.truncate(SOURCES_MAX);
    (!settled.is_empty()).then_some(settled)
}

/// Returns the best node for another copy of an image, with the sources to read from. Returns `None` if no node is suitable.
#[must_use]
pub fn home(state: &State, key: &ImageKey) -> Option<(NodeId, Vec<NodeId>)> {
    let each = Resources { memory_bytes: 0, cpu_millis: 0, machines: 0 };
    let wanted = Wanted { image: key, count: 1, each, spread: Spread::Spread, labels: &BTreeMap::new(), not_on: None };
    let image = state.images.get(key)?;
    let (usage, near) = (state.usage(), Near::to(state, key, image));
    let suits = |id: &NodeId| {
        let (tier, _) = evaluate_node(state, (image, &near), *id, &wanted, state.free(*id, &usage)).ok()?;
        tier.must_open().then_some((tier, std::cmp::Reverse(state.free(*id, &usage).memory_bytes), *id))
    };
    let (_, _, id) = state.nodes.keys().filter_map(suits).min()?;
    let sources = Tree::of(state, image).sources_for(id);
    (!sources.is_empty()).then_some((id, sources))
}

/// Returns whether a holder's copy is incomplete and the holder has no source to fetch the rest from.
#[must_use]
pub fn is_cut_off(holder: &Holder) -> bool {
    holder.is_kept() && !holder.is_settled() && holder.sources.is_empty()
}
