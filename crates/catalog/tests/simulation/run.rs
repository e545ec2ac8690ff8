//! One run: requests and faults for a minute, then the checks that need a healthy cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use catalog::Sweep;
use control::catalog::{COPIES, Catalog, Content, File, Object, names};
use control::state::{ImageKey, JobId, Life, Role};
use control::{Command, State};
use store::{Effort, Limits, Store};
use tokio::time::{Instant, sleep};
use types::{Digest, MachineId, NodeId, Tenant};

use crate::adapters::{Bug, TRIM_DURATION_MAX, attempts_of};
use crate::fickle::VolatileDisk;
use crate::process::Process;
use crate::world::{World, new_image};

const FAULTS_FOR: Duration = Duration::from_secs(60);
/// Time in which a healthy cluster must reach each of its goals. It covers the longest delays of the planner but one: surplus
/// copies are swept.
const GOAL_TIMEOUT: Duration = Duration::from_secs(240);

/// A violated invariant, with the events before it.
pub(crate) struct Failure {
    pub(crate) cause: String,
    events: Vec<String>,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\n{}", self.cause, self.events.join("\n"))
    }
}

/// Runs a cluster, and returns how often each event has occurred.
pub(crate) fn simulate(seed: u64, bug: Option<Bug>) -> Result<BTreeMap<&'static str, u64>, Failure> {
    let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let world = World::new(seed, bug, directory.path());
        let result = run(&world).await;
        world.processes().iter().for_each(|process| process.crash());
        let events = std::mem::take(&mut *world.events.lock());
        result.map(|()| world.counts.lock().clone()).map_err(|cause| Failure { cause, events })
    })
}

async fn run(world: &Arc<World>) -> Result<(), String> {
    let hosts = world.hosts.lock().len();
    leave_foreign_files(world);
    for host in 0..hosts {
        Process::start(world, host).await;
    }
    reach(world, "the cluster starts", async |state| is_healthy(world, state)).await?;

    let end = Instant::now() + FAULTS_FOR;
    let mut faults = tokio::task::JoinSet::new();
    let mut busy = BTreeMap::<usize, tokio::task::AbortHandle>::new();
    while Instant::now() < end {
        world.pause(1200).await;
        if let Some(process) = world.pick(world.processes()) {
            process.spawn(Arc::clone(&process).serve_request());
        }
        let host = world.below(hosts);
        let is_free = busy.get(&host).is_none_or(|fault| fault.is_finished()) && !world.hosts.lock()[host].is_destroyed;
        if is_free && world.below(6) == 0 {
            busy.insert(host, faults.spawn(fault(Arc::clone(world), host)));
        }
        world.violation.lock().take().map_or(Ok(()), Err)?;
    }
    tokio::time::timeout(GOAL_TIMEOUT, faults.join_all()).await.map_err(|_| "a fault could not be undone")?;

    reach(world, "the cluster recovers", async |state| is_healthy(world, state)).await?;
    reach(world, "copies converge", async |state| {
        sweep(world, Sweep::Known).await;
        have_converged(world, state)
    })
    .await?;
    reach(world, "everything is removed", async |state| {
        remove_all(world, state).await;
        are_empty(world, state)
    })
    .await?;
    check_disks_are_freed(world).await
}

/// Repeats a check of the latest state until it passes.
async fn reach(world: &World, goal: &str, check: impl AsyncFn(&State) -> Result<(), String>) -> Result<(), String> {
    let deadline = Instant::now() + GOAL_TIMEOUT;
    loop {
        sleep(Duration::from_secs(2)).await;
        let checked = match world.processes()[0].read().await {
            Ok(state) => check(&state).await,
            Err(error) => Err(error.to_string()),
        };
        world.violation.lock().take().map_or(Ok(()), Err)?;
        if checked.is_ok() || Instant::now() > deadline {
            world.event("goal", 0, goal);
            return checked.map_err(|cause| format!("timed out waiting until {goal}: {cause}"));
        }
    }
}

/// Leaves a paused machine, a volume, a checkpoint and outputs of another cluster on every disk.
fn leave_foreign_files(world: &World) {
    let id = world.uuid();
    for (number, host) in world.hosts.lock().iter_mut().enumerate() {
        let store = Store::open(&host.directory, Limits::default()).unwrap();
        // Earlier releases wrote no stamps.
        let stamp = (number % 2 == 0).then(|| "another cluster".to_owned());
        host.outputs.insert(JobId(id), (stamp.clone(), BTreeSet::new()));
        store.stamp_new_names(move |_| stamp.clone());
        let image = new_image(&store, id).unwrap();
        let key = ImageKey { tenant: Tenant::default(), digest: image.digest() };
        for name in
            [names::paused(MachineId::from_uuid(id), &key), names::volume_version(&key), names::checkpoint(&key.tenant, id)]
        {
            image.save_as(&name).unwrap();
        }
        *world.foreign.lock() = host.files();
    }
}

/// Injects a fault on a host, and undoes it after a while.
async fn fault(world: Arc<World>, host: usize) {
    let (process, is_voter, may_destroy) = {
        let hosts = world.hosts.lock();
        (hosts[host].process.clone().unwrap(), hosts[host].is_voter, hosts.iter().all(|host| !host.is_destroyed))
    };
    let node = process.node;
    match world.below(12) {
        0 | 1 => {
            world.event("partition", host, "");
            world.hosts.lock()[host].side = true;
            world.pause(25_000).await;
            world.hosts.lock()[host].side = false;
        }
        2 | 3 => {
            world.event("full disk", host, "");
            world.set_full(host, true);
            // The node cannot fetch a file again that it loses now, but the cluster goes on counting that copy.
            lose_files(&process);
            sleep(TRIM_DURATION_MAX * 2).await;
            sweep(&world, Sweep::Known).await;
            world.pause(15_000).await;
            world.set_full(host, false);
        }
        4 => {
            world.event("drain", host, "");
            for is_draining in [true, false] {
                as_administrator(&world, Command::Drain { node, is_draining }).await;
                world.pause(10_000).await;
            }
        }
        5..=7 if !is_voter => {
            world.event("repair", host, "");
            process.crash();
            drop(process);
            world.pause(5000).await;
            let new = NodeId::from_uuid(world.uuid());
            as_administrator(&world, Command::Replace { old: node, new, proven: Digest::of(b"its key") }).await;
            {
                let host = &mut world.hosts.lock()[host];
                (host.node, host.incarnation, host.log) = (new, 0, VolatileDisk::default());
                host.before_repair = host.files();
            }
            Process::start(&world, host).await;
            // Only a node that has registered can be repaired again.
            while !world.processes()[0].consensus().stale().nodes.contains_key(&new) {
                sleep(Duration::from_secs(1)).await;
            }
        }
        8 if !is_voter && may_destroy => {
            world.event("destruction", host, "");
            process.crash();
            let files = world.hosts.lock()[host].files();
            world.hosts.lock()[host].is_destroyed = true;
            world.acknowledged.lock().retain(|file, _| !files.contains(file) || !world.hosts_with(file).is_empty());
            world.lost_copies.lock().extend(files);
            world.pause(20_000).await;
            as_administrator(&world, Command::Revoke { node }).await;
        }
        _ => {
            world.event("crash", host, "");
            process.crash();
            drop(process);
            world.pause(25_000).await;
            Process::start(&world, host).await;
        }
    }
}

/// Deletes a node's files of the paused machines and volumes of which another node has a copy.
fn lose_files(process: &Process) {
    let world = &process.world;
    let is_spare = |object: &Object| {
        let file = object.content.file();
        let is_recorded = !matches!(object.content, Content::Template(_)) && object.holders.contains(&process.node);
        is_recorded
            && object.holders.len() >= COPIES
            && world.hosts_with(&file).len() >= COPIES
            && !world.lost_copies.lock().contains(&file)
    };
    let mut objects = Catalog::of(&process.consensus().stale()).objects();
    objects.retain(is_spare);
    for image in objects.iter().filter_map(|object| object.content.image()) {
        if process.store.remove(&image.name).is_ok() {
            *world.last_loss.lock() = Some(Instant::now());
            world.event("lost file", process.host, &image.name);
        }
    }
}

/// Commits a command through a voter, however long that takes.
async fn as_administrator(world: &World, command: Command) {
    loop {
        let voters = world.processes().into_iter().filter(|process| world.hosts.lock()[process.host].is_voter);
        if let Some(voter) = world.pick(voters.collect())
            && voter.commit(command.clone()).await.is_ok()
        {
            return;
        }
        sleep(Duration::from_secs(1)).await;
    }
}

async fn sweep(world: &World, sweep: Sweep) {
    // All nodes at once, so that their trims race.
    let processes = world.processes();
    futures_util::future::join_all(processes.iter().map(|process| process.executor().sweep(sweep, &|_| true))).await;
}

fn is_healthy(world: &World, state: &State) -> Result<(), String> {
    let voters = world.processes()[0].consensus().voters();
    let is_ready = |process: &Arc<Process>| {
        let is_voter = world.hosts.lock()[process.host].is_voter;
        state.nodes.get(&process.node).is_some_and(|node| {
            node.life == Life::Up && node.incarnation == process.incarnation() && (node.role == Role::Voter) == is_voter
        }) && voters.contains(&process.node) == is_voter
    };
    world.processes().iter().find(|process| !is_ready(process)).map_or(Ok(()), |of| Err(format!("host {} is not up", of.host)))
}

/// Checks that each acknowledged object is intact on exactly two hosts, in different zones if there are any.
fn have_converged(world: &World, state: &State) -> Result<(), String> {
    let objects = Catalog::of(state).objects();
    let processes = world.processes();
    let zones = |hosts: &[usize]| hosts.iter().map(|host| world.hosts.lock()[*host].zone).collect::<BTreeSet<_>>().len();
    let all_zones = zones(&processes.iter().map(|process| process.host).collect::<Vec<_>>());
    let acknowledged = world.acknowledged.lock().clone();
    for (file, digest) in acknowledged {
        let was_lost = world.lost_copies.lock().contains(&file);
        let mut of_file = objects.iter().filter(|object| object.content.file() == file).peekable();
        // Without its recorded copies, a volume returns to an earlier version.
        if of_file.peek().is_none() && !was_lost {
            return Err(format!("the log has lost {file}"));
        }
        for object in of_file {
            let has_it = |process: &&Arc<Process>| match (&object.content, &file) {
                (Content::Outputs(group), _) => {
                    let hosts = world.hosts.lock();
                    let stored = hosts[process.host].outputs.get(&group.job);
                    stored.is_some_and(|(_, stored)| attempts_of(state, *group).iter().all(|of| stored.contains(of)))
                }
                (_, File::Image(name)) => process
                    .store
                    .open_image(name)
                    .is_ok_and(|of| Some(of.digest()) == digest && of.missing().is_ok_and(|of| of.is_empty())),
                _ => false,
            };
            let hosts: Vec<usize> = processes.iter().filter(has_it).map(|process| process.host).collect();
            // Surplus outputs stay until their job expires.
            let is_right = if matches!(file, File::Outputs(_)) { hosts.len() >= COPIES } else { hosts.len() == COPIES };
            // A copy of outputs is of use only once it is recorded.
            let is_unrecorded =
                matches!(file, File::Outputs(_)) && !object.holders.iter().any(|node| state.nodes.contains_key(node));
            if was_lost && (hosts.is_empty() || is_unrecorded) {
                continue;
            }
            if !is_right {
                return Err(format!("{file} is on the hosts {hosts:?}; the log has {object:?}"));
            }
            if zones(&hosts) < all_zones {
                return Err(format!("{file} is in too few zones, on the hosts {hosts:?}"));
            }
        }
    }
    Ok(())
}

async fn remove_all(world: &World, state: &State) {
    let process = &world.processes()[0];
    world.acknowledged.lock().clear();
    for object in Catalog::of(state).objects() {
        _ = process.remove(state, &object).await;
    }
    for job in state.jobs.keys() {
        _ = process.commit(Command::Forget { job: *job }).await;
    }
}

/// Checks that the log is empty, and that the disks have only files of which it cannot know.
fn are_empty(world: &World, state: &State) -> Result<(), String> {
    if let Some(object) = Catalog::of(state).objects().first() {
        return Err(format!("the log has leaked {object:?}"));
    }
    if !state.jobs.is_empty() || !state.output_copies.is_empty() {
        return Err("the log has leaked a job".to_owned());
    }
    let (foreign, unacknowledged) = (world.foreign.lock(), world.unacknowledged.lock());
    for (number, host) in world.hosts.lock().iter().enumerate().filter(|(_, host)| !host.is_destroyed) {
        let may_stay =
            |file: &File| [&*foreign, &*unacknowledged, &host.before_repair].iter().any(|files| files.contains(file));
        if let Some(file) = host.files().iter().find(|file| !may_stay(file)) {
            return Err(format!("host {number} has leaked {file}"));
        }
    }
    Ok(())
}

/// Checks that what is left is reported, and that the stores are empty once a user has deleted it.
async fn check_disks_are_freed(world: &World) -> Result<(), String> {
    for process in world.processes() {
        let unknown = process.executor().unknown_files().await.map_err(|error| error.to_string())?;
        if !unknown.is_superset(&world.foreign.lock()) {
            return Err(format!("host {} reports only {unknown:?} of another cluster", process.host));
        }
    }
    reach(world, "the stores are empty", async |_| {
        sweep(world, Sweep::Unknown).await;
        for process in world.processes() {
            let files = world.hosts.lock()[process.host].files();
            for file in files {
                match file {
                    File::Image(ref name) if !file.kind().needs_record() => process.store.remove(name).unwrap(),
                    file => return Err(format!("host {} still has {file}", process.host)),
                }
            }
            process.cached.lock().clear();
            process.store.collect(None, Effort::Full).unwrap();
            if process.store.used_bytes() > 0 {
                return Err(format!("host {} has leaked {} bytes", process.host, process.store.used_bytes()));
            }
        }
        Ok(())
    })
    .await
}
