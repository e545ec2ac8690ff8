//! One run: requests and faults for a minute, then the checks that need a healthy cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api::wire::{KillRequest, MachinesAnswer, ResultsQuery};
use control::catalog::{COPIES, Catalog, Content, File, Object, names};
use control::state::{ImageKey, JobId, Life, Role};
use control::{Command, State};
use futures_util::future::join_all;
use membership::Membership;
use node::registry::Machine;
use storage::saved::SavedMachine;
use store::{Limits, Store};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};
use types::{Digest, FullName, MachineId, NodeId, Tenant};
use uuid::Uuid;

use crate::agent::OUTPUT;
use crate::clients::{BUILT_PREFIX, Outcome, admin, text};
use crate::engine::new_image;
use crate::fickle::VolatileDisk;
use crate::observer::{Bug, TRIM_DURATION_MAX};
use crate::process::Process;
use crate::scheduler::now;
use crate::world::World;

const FAULTS_FOR: Duration = Duration::from_secs(60);
/// Time in which a healthy cluster must reach each of its goals. It covers the longest hold on a copy, and the longest delays of
/// the planner but one: surplus copies are swept.
const GOAL_TIMEOUT: Duration = Duration::from_secs(700);
const RESTART_AFTER: Duration = Duration::from_secs(30);

pub(crate) async fn run(world: Arc<World>) -> Outcome {
    let world = &world;
    let hosts = world.hosts.lock().len();
    leave_foreign_files(world);
    for host in 0..hosts {
        Process::start(world, host).await;
    }
    reach(world, "the cluster starts", |process| async move {
        is_healthy(&process).await?;
        process.build().await?;
        process.create_volume().await.map(drop)
    })
    .await?;

    *world.is_lossy.lock() = true;
    let end = Instant::now() + FAULTS_FOR;
    let (mut faults, mut requests) = (JoinSet::new(), JoinSet::new());
    let mut busy = BTreeMap::<usize, AbortHandle>::new();
    let mut bases = BTreeSet::new();
    while Instant::now() < end {
        world.pause(400).await;
        if let Some(process) = world.pick(world.processes()) {
            requests.spawn(process.run(Process::serve_request));
        }
        let host = world.below(hosts);
        let is_free = busy.get(&host).is_none_or(AbortHandle::is_finished) && !world.hosts.lock()[host].is_destroyed;
        let odds = if matches!(world.bug, Some(Bug::TrimsUnconfirmed | Bug::ForgetsRepairs)) { 12 } else { 30 };
        if is_free && world.below(odds) == 0 {
            busy.insert(host, faults.spawn(fault(Arc::clone(world), host)));
        }
        world.check_disks();
        bases.extend(world.processes().iter().flat_map(|process| bases_in(&process.state())));
    }
    // The other planted bugs show at once, so the next seed is a better use of time.
    if world.bug.is_some_and(|bug| !matches!(bug, Bug::NeverStamps | Bug::IgnoresZones | Bug::IgnoresReferences)) {
        return Ok(());
    }
    *world.is_lossy.lock() = false;
    tokio::time::timeout(GOAL_TIMEOUT, faults.join_all()).await.map_err(|_| "a fault could not be undone")?;
    tokio::time::timeout(GOAL_TIMEOUT, requests.join_all()).await.map_err(|_| "a request hangs")?;

    reach(world, "the cluster recovers", |process| async move { is_healthy(&process).await }).await?;
    reach(world, "jobs finish", check_jobs).await?;
    reach(world, "copies converge", have_converged).await?;
    reach(world, "all machines run", resume_all).await?;
    reach(world, "machines have their names and lifetimes", check_terms).await?;
    if world.bug == Some(Bug::IgnoresReferences) {
        reach(world, "bases are removed", remove_bases).await?;
    }
    check_bases(world, &bases)?;
    reach(world, "volumes can be mounted", mount_all).await?;
    // A node holds a copy whose sender has failed for ten minutes, or until it restarts. Most runs save that time.
    if world.below(8) > 0 && try_for(world, "everything is removed", RESTART_AFTER, remove_all).await.is_err() {
        for host in world.processes().into_iter().map(|process| process.host).collect::<Vec<_>>() {
            world.process(host).crash();
            Process::start(world, host).await;
        }
    }
    reach(world, "everything is removed", remove_all).await?;
    reach(world, "foreign files are reported", are_foreign_files_reported).await?;
    reach(world, "disk and memory are freed", are_freed).await
}

pub(crate) async fn reach<F>(world: &World, goal: &str, check: impl Fn(Arc<Process>) -> F) -> Outcome
where
    F: Future<Output = Outcome> + Send + 'static,
{
    // Some planted bugs show only as a timeout.
    try_for(world, goal, if world.bug.is_some() { GOAL_TIMEOUT / 10 } else { GOAL_TIMEOUT }, check).await
}

/// Repeats a check on the first host until it passes.
async fn try_for<F>(world: &World, goal: &str, timeout: Duration, check: impl Fn(Arc<Process>) -> F) -> Outcome
where
    F: Future<Output = Outcome> + Send + 'static,
{
    let deadline = Instant::now() + timeout;
    let mut delay = Duration::from_millis(500);
    loop {
        sleep(delay).await;
        delay = (delay * 2).min(Duration::from_secs(8));
        let checking = tokio::time::timeout(GOAL_TIMEOUT, world.processes().remove(0).run(&check));
        let checked = checking.await.unwrap_or_else(|_| Err("the check hangs".to_owned()));
        world.check_disks();
        if checked.is_ok() || Instant::now() > deadline {
            world.event("goal", 0, goal);
            return checked.map_err(|cause| format!("timed out waiting until {goal}: {cause}"));
        }
        tracing::info!(goal, cause = checked.unwrap_err(), "waiting");
    }
}

/// Leaves a paused machine, a volume and a checkpoint of another cluster on every disk.
fn leave_foreign_files(world: &World) {
    let id = world.uuid();
    for (number, host) in world.hosts.lock().iter().enumerate() {
        let store = Store::open(&host.directory, Limits::default()).unwrap();
        // Earlier releases wrote no stamps.
        store.stamp_new_names(move |_| (number % 2 == 0).then(|| "another cluster".to_owned()));
        let image = new_image(&store, 0, id).unwrap();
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
    let (node, is_voter, may_destroy) = {
        let hosts = world.hosts.lock();
        (hosts[host].node, hosts[host].is_voter, hosts.iter().all(|host| !host.is_destroyed))
    };
    let crash = || world.process(host).crash();
    let has_surplus = || {
        let objects = Catalog::of(&world.process(host).state()).objects();
        objects.iter().any(|object| matches!(object.content, Content::Paused(..)) && object.holders.len() > COPIES)
    };
    // A planted bug gets more of the faults that expose it, so that few seeds find it.
    let kind = match world.bug {
        Some(Bug::ForgetsRepairs) => 5,
        Some(Bug::TrimsUnconfirmed) if has_surplus() => 2,
        Some(Bug::TrimsUnconfirmed) => 4,
        None => world.below(15),
        _ => world.below(12),
    };
    match kind {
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
            lose_files(&world.process(host));
            sleep(TRIM_DURATION_MAX * 2).await;
            collect_garbage(&world, false).await;
            world.pause(10_000).await;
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
            let jobs: Vec<JobId> = world.process(host).state().jobs.keys().copied().collect();
            crash();
            world.pause(5000).await;
            let new = NodeId::from_uuid(world.uuid());
            as_administrator(&world, Command::Replace { old: node, new, proven: Digest::of(b"its key") }).await;
            {
                let host = &mut world.hosts.lock()[host];
                (host.node, host.log, host.before_repair) = (new, VolatileDisk::default(), host.files());
                host.before_repair.extend(jobs.into_iter().map(File::Outputs));
            }
            Process::start(&world, host).await;
            // Only a node that has registered can be repaired again.
            while !world.processes()[0].state().nodes.contains_key(&new) {
                sleep(Duration::from_secs(1)).await;
            }
        }
        8 if !is_voter && may_destroy => {
            world.event("destruction", host, "");
            for saved in SavedMachine::all(&world.process(host).engine.store) {
                world.update(saved.record.id, |machine| machine.may_be_lost = true);
            }
            crash();
            let files = world.hosts.lock()[host].files();
            world.hosts.lock()[host].is_destroyed = true;
            world.lost_copies.lock().extend(files);
            world.pause(20_000).await;
            world.volumes.lock().values_mut().for_each(|flushed| *flushed = None);
            as_administrator(&world, Command::Revoke { node }).await;
        }
        12.. => {
            world.event("stop", host, "");
            let preserve = |process: Arc<Process>| async move {
                process
                    .services
                    .shutdown
                    .preserve_machines(Duration::from_secs(20), machines::shutdown::Destination::Anywhere)
                    .await;
                // The destination of an abandoned move may take the machine, and then fail.
                for saved in SavedMachine::all(&process.engine.store) {
                    process.world.update(saved.record.id, |machine| machine.may_be_lost |= saved.was_moving);
                }
                Ok(())
            };
            world.process(host).run(preserve).await.unwrap_or_default();
            crash();
            world.pause(10_000).await;
            Process::start(&world, host).await;
        }
        _ => {
            world.event("crash", host, "");
            crash();
            world.pause(25_000).await;
            Process::start(&world, host).await;
        }
    }
}

/// Deletes a node's files of the paused machines of which another node has a copy.
fn lose_files(process: &Process) {
    let world = &process.world;
    let is_spare = |object: &Object| {
        let file = object.content.file();
        matches!(object.content, Content::Paused(..))
            && object.holders.contains(&process.node)
            && object.holders.len() >= COPIES
            && world.hosts_with(&file).len() >= COPIES
            && !world.lost_copies.lock().contains(&file)
    };
    let mut objects = Catalog::of(&process.state()).objects();
    objects.retain(is_spare);
    for image in objects.iter().filter_map(|object| object.content.image()) {
        if process.engine.store.remove(&image.name).is_ok() {
            *world.last_loss.lock() = Some(now());
            world.event("lost file", process.host, &image.name);
        }
    }
}

/// Commits a command through a voter, however long that takes.
pub(crate) async fn as_administrator(world: &World, command: Command) {
    loop {
        let mut voters = world.processes();
        voters.retain(|process| world.hosts.lock()[process.host].is_voter);
        let command = command.clone();
        if let Some(voter) = world.pick(voters)
            && voter.run(|voter| async move { voter.member.propose(None, command).await.map_err(text) }).await.is_ok()
        {
            return;
        }
        sleep(Duration::from_secs(1)).await;
    }
}

/// Runs `store gc` on all nodes at once, so that their trims race.
async fn collect_garbage(world: &World, unknown: bool) {
    let collect = |process: Arc<Process>| process.run(move |process| async move { process.collect_garbage(unknown).await });
    join_all(world.processes().into_iter().map(collect)).await;
}

async fn read(process: &Process) -> Result<Arc<State>, String> {
    process.member.read().await.map_err(text)
}

pub(crate) async fn is_healthy(process: &Process) -> Outcome {
    let (world, state, voters) = (&process.world, read(process).await?, process.member.consensus.voters());
    let is_ready = |process: &Arc<Process>| {
        let is_voter = world.hosts.lock()[process.host].is_voter;
        process.member.is_registered(&state)
            && state
                .nodes
                .get(&process.node)
                .is_some_and(|node| node.life == Life::Up && (node.role == Role::Voter) == is_voter)
            && voters.contains(&process.node) == is_voter
    };
    world.processes().iter().find(|process| !is_ready(process)).map_or(Ok(()), |of| Err(format!("host {} is not up", of.host)))
}

/// Checks that each accepted job has finished, and that its outputs are readable and in the catalog.
async fn check_jobs(process: Arc<Process>) -> Outcome {
    let state = read(&process).await?;
    let jobs: Vec<JobId> = process.world.jobs.lock().iter().copied().collect();
    for job in jobs {
        state.jobs.get(&job).ok_or(format!("job {job} is gone"))?.ended.ok_or(format!("job {job} has not finished"))?;
        let query = ResultsQuery { follow: false, from: 0 };
        let mut results = process.services.jobs.results(&admin(), &job.0.to_string(), query).await.map_err(text)?;
        while let Some(batch) = results.next().await.map_err(text)? {
            if let Some(result) = batch.iter().find(|result| result.is_success && result.stdout.as_deref() != Some(OUTPUT)) {
                return Err(format!("job {job} has lost an output: {result:?}"));
            }
            let is_unlisted =
                |task| state.jobs[&job].tasks.get(task).is_some_and(|task| task.stopped_without_output().is_some());
            if let Some(result) =
                batch.iter().find(|result| result.is_output_lost || result.run.is_some() && is_unlisted(result.task))
            {
                return Err(format!("the catalog does not keep an output of job {job}: {result:?}"));
            }
        }
    }
    Ok(())
}

/// Checks that each acknowledged image and each volume is intact on exactly two hosts, in different zones if there are any, and
/// that the log has two copies of all outputs.
async fn have_converged(process: Arc<Process>) -> Outcome {
    let world = &process.world;
    collect_garbage(world, false).await;
    let state = read(&process).await?;
    let objects = Catalog::of(&state).objects();
    let processes = world.processes();
    let zones = |hosts: &[usize]| hosts.iter().map(|host| world.hosts.lock()[*host].zone).collect::<BTreeSet<_>>().len();
    let all_zones = zones(&processes.iter().map(|process| process.host).collect::<Vec<_>>());
    let mut expected = world.acknowledged.lock().clone();
    for ((tenant, _), volume) in &state.volumes.named {
        let name = names::volume_version(&ImageKey { tenant: tenant.clone(), digest: volume.digest });
        expected.insert(File::Image(name), volume.digest);
    }
    for (file, digest) in expected {
        let File::Image(name) = &file else { unreachable!("only images have digests") };
        let has_it = |process: &&Arc<Process>| {
            let image = process.engine.store.open_image(name);
            image.is_ok_and(|of| of.digest() == digest && of.missing().is_ok_and(|of| of.is_empty()))
        };
        let hosts: Vec<usize> = processes.iter().filter(has_it).map(|process| process.host).collect();
        if hosts.is_empty() && world.lost_copies.lock().contains(&file) {
            continue;
        }
        let object = objects.iter().find(|object| object.content.file() == file).ok_or(format!("the log has lost {file}"))?;
        if hosts.len() != COPIES {
            return Err(format!("{file} is on the hosts {hosts:?}; the log has {object:?}"));
        }
        if zones(&hosts) < all_zones {
            return Err(format!("{file} is in too few zones, on the hosts {hosts:?}"));
        }
    }
    let is_short = |object: &&Object| {
        let live = object.holders.iter().filter(|node| state.nodes.contains_key(node));
        matches!(object.content, Content::Outputs(_)) && live.count() < COPIES
    };
    objects.iter().find(is_short).map_or(Ok(()), |object| Err(format!("outputs have too few copies: {object:?}")))
}

/// Resumes all paused machines, and checks that every machine runs unless it was killed or its host has failed under it.
async fn resume_all(process: Arc<Process>) -> Outcome {
    let world = &process.world;
    for (id, paused) in &read(&process).await?.paused {
        let file = File::Image(names::paused(*id, &paused.image));
        if world.lost_copies.lock().contains(&file) && world.hosts_with(&file).is_empty() {
            process.kill(*id).await?;
        } else if let Err(error) = process.resume(*id).await {
            // The last writes of a paused writer may be lost with a destroyed host.
            if !error.contains("volume") || world.hosts.lock().iter().all(|host| !host.is_destroyed) {
                return Err(error);
            }
            process.kill(*id).await?;
        }
    }
    let processes = world.processes();
    for other in &processes {
        if let Some(id) = other.engine.machines().into_iter().find(|id| other.engine.memory_of(*id).is_none()) {
            return Err(format!("machine {id} stays stopped on host {}", other.host));
        }
    }
    let expected: Vec<MachineId> =
        world.machines.lock().iter().filter(|(_, of)| !of.is_killed && !of.may_be_lost).map(|(id, _)| *id).collect();
    let is_lost = |id: &MachineId| processes.iter().all(|process| process.engine.memory_of(*id).is_none());
    expected.into_iter().find(is_lost).map_or(Ok(()), |id| Err(format!("machine {id} is lost")))
}

/// Checks that each running machine still has the name and the lifetime that were acknowledged.
async fn check_terms(first: Arc<Process>) -> Outcome {
    let listed: MachinesAnswer = first.get("/v1/machines").await?;
    if !listed.unheard.is_empty() {
        return Err(format!("some nodes have not listed their machines: {:?}", listed.unheard));
    }

    let known_machines = first.world.machines.lock();
    for machine in listed.machines.iter().filter(|machine| machine.ended.is_none()) {
        let Some(known) = known_machines.get(&machine.id).filter(|known| !known.is_killed) else { continue };
        if machine.name != known.name {
            return Err(format!("machine {} is named {:?} instead of {:?}", machine.id, machine.name, known.name));
        }
        if known.has_lifetime && machine.ends_unix_ms.is_none() {
            return Err(format!("machine {} has lost its lifetime", machine.id));
        }
    }
    Ok(())
}

/// Returns the bases of diffs that have both a record and an image.
pub(crate) fn bases_in(state: &State) -> BTreeSet<Uuid> {
    let bases = state.histories.checkpoints.iter().filter(|(_, checkpoint)| checkpoint.is_base());
    let has_image = |id: &Uuid| Membership::template(state, &names::checkpoint(&Tenant::default(), *id)).is_some();
    bases.map(|(id, _)| *id).filter(has_image).collect()
}

/// Does what a sweep does if it finds no reference.
async fn remove_bases(process: Arc<Process>) -> Outcome {
    for id in bases_in(&*read(&process).await?) {
        process.remove(names::checkpoint(&Tenant::default(), id)).await?;
    }
    Ok(())
}

/// Checks that none of the bases that were saved has been removed while a machine refers to it.
fn check_bases(world: &World, saved: &BTreeSet<Uuid>) -> Outcome {
    let processes = world.processes();
    let removed = saved - &bases_in(&processes[0].state());
    for machine in processes.iter().flat_map(|process| process.service.machines().all()).filter(Machine::is_live) {
        if let Some(base) = node::history::bases(&machine.tenant, &machine.history).intersection(&removed).next() {
            return Err(format!("the base {base} was removed, although machine {} refers to it", machine.forked.id));
        }
    }
    *world.counts.lock().entry("base".to_owned()).or_default() += saved.len() as u64;
    Ok(())
}

async fn kill_all(process: &Process) -> Outcome {
    let request = KillRequest { ids: Vec::new(), all: true };
    process.services.machines.kill(&admin(), false, request).await.map(drop).map_err(text)
}

/// Mounts each volume, which checks its content.
async fn mount_all(process: Arc<Process>) -> Outcome {
    let world = &process.world;
    kill_all(&process).await?;
    let state = read(&process).await?;
    let is_lost = |file: &File| world.lost_copies.lock().contains(file) && world.hosts_with(file).is_empty();
    let lost: Vec<File> = world.acknowledged.lock().keys().filter(|file| is_lost(file)).cloned().collect();
    world.acknowledged.lock().retain(|file, _| !lost.contains(file));

    // A snapshot may have a volume at the same path already.
    let is_built = |file: &File| matches!(file, File::Image(name) if name.name.as_str().starts_with(BUILT_PREFIX));
    world.acknowledged.lock().retain(|file, _| is_built(file));
    if !lost.is_empty() || world.acknowledged.lock().is_empty() {
        process.build().await?;
    }

    let names: Vec<_> = world.volumes.lock().keys().cloned().collect();
    for name in names {
        let digest =
            state.volumes.named.get(&(Tenant::default(), name.clone())).ok_or(format!("volume {name} is gone"))?.digest;
        if !is_lost(&File::Image(names::volume_version(&ImageKey { tenant: Tenant::default(), digest }))) {
            process.fork(Some(name)).await?;
        }
    }
    Ok(())
}

/// Removes all objects. Checks that the log is then empty, and that the disks have only files of which it cannot know.
async fn remove_all(process: Arc<Process>) -> Outcome {
    let (world, services) = (&process.world, &process.services);
    kill_all(&process).await?;
    world.acknowledged.lock().clear();
    world.jobs.lock().clear();
    let state = read(&process).await?;
    let bases = bases_in(&state);
    for (tenant, name) in state.templates.keys().cloned() {
        if !names::checkpoint_id(&name).is_some_and(|id| bases.contains(&id)) {
            process.remove(FullName { tenant, name }).await?;
        }
    }
    process.collect_garbage(false).await?;
    for (_, name) in state.volumes.named.keys() {
        services.volumes.remove_volume(&admin(), name.as_str()).await.map_err(text)?;
    }
    for job in state.jobs.keys() {
        services.jobs.forget_job(&admin(), &job.0.to_string()).await.map_err(text)?;
    }
    if let Some(object) = Catalog::of(&state).objects().first() {
        return Err(format!("the log still has {object:?}"));
    }
    if !state.jobs.is_empty() || !state.output_copies.is_empty() {
        return Err("the log still has a job".to_owned());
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

async fn are_foreign_files_reported(first: Arc<Process>) -> Outcome {
    let world = &first.world;
    for process in world.processes() {
        let host = process.host;
        let usage =
            process.run(|process| async move { process.services.store.store_usage(&admin()).await.map_err(text) }).await?;
        let unknown = usage.tenants.iter().flat_map(|tenant| &tenant.images).filter(|image| image.is_unknown);
        let unknown: BTreeSet<File> = unknown.map(|image| File::Image(FullName::parse(&image.name).unwrap())).collect();
        if !unknown.is_superset(&world.foreign.lock()) {
            return Err(format!("host {host} reports only {unknown:?} of another cluster"));
        }
    }
    Ok(())
}

/// Checks that the stores and the engines are empty once a user has deleted what the cluster does not know.
async fn are_freed(first: Arc<Process>) -> Outcome {
    let world = &first.world;
    collect_garbage(world, true).await;
    for process in world.processes() {
        let (host, engine) = (process.host, Arc::clone(&process.engine));
        let files = world.hosts.lock()[host].files();
        for file in files {
            match file {
                File::Image(ref name) if !file.kind().needs_record() => {
                    let name = name.clone();
                    Arc::clone(&process).run(|process| async move { process.remove(name).await }).await?;
                }
                file => return Err(format!("host {host} still has {file}")),
            }
        }
        let (images, bytes) = (engine.image_count(), engine.store.used_bytes());
        if images > 0 || bytes > 0 {
            return Err(format!("host {host} has leaked {images} images and {bytes} bytes"));
        }
    }
    Ok(())
}
