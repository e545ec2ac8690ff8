//! A healthy cluster of any size, in which messages are counted. Then a node is lost, and then all workers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api::wire::{ClusterEvent, EventsQuery, ForkRequest, ForkSource, Inputs, JobRequest, Listed, MachinesQuery, Quota, Work};
use control::Command;
use control::state::pool::worker_name;
use control::state::{JobId, Pool, PoolStep, Task};
use futures_util::future::{join, try_join_all};
use jobs::service::Submission;
use tokio::time::{sleep, timeout};
use types::{Digest, FullName, MachineId, Name, Tenant};

use crate::clients::{Outcome, admin, text};
use crate::process::Process;
use crate::run::{is_healthy, reach};
use crate::world::{Messages, World};

const VOTERS: usize = 3;
/// Time in which the cluster finishes what a request has started.
const SETTLE: Duration = Duration::from_secs(2);
/// Age at which the log lists any machine.
const OWNED_AGE: Duration = Duration::from_secs(30);

pub(crate) async fn run(world: Arc<World>) -> Outcome {
    let (world, hosts) = (&world, world.hosts.lock().len());
    start(world).await?;
    let process = |host| world.reach(host, host).unwrap();
    let (entry, other, state) = (hosts - 1, hosts - 2, process(0).state());
    let template = state.templates.keys().next().unwrap().1.to_string();
    let record = |name: &str, count: u64| _ = world.counts.lock().insert(name.to_owned(), count);

    let idle = count(world, sleep(Duration::from_secs(5))).await.1;
    record("Raft messages of a learner in 5 idle seconds", idle[entry].raft);
    record("requests in 5 idle seconds", requests(&idle));

    let mut machines = Vec::new();
    let forks = async {
        for _ in 0..10 {
            machines.push(fork(process(entry), &template, None).await?);
            sleep(SETTLE / 4).await;
        }
        Ok::<_, String>(())
    };
    let (forked, sent) = count(world, forks).await;
    record("requests for 10 remote forks", forked.map(|()| requests(&sent))?);
    for (name, start, machines, wait) in [("full", 0, &machines[..5], Duration::ZERO), ("short", 28, &machines[5..], OWNED_AGE)]
    {
        sleep(wait).await;
        let ids: Vec<String> = machines.iter().map(|id| id.to_string()[start..].to_owned()).collect();
        let (found, sent) = count(world, process(other).run(|process| find(process, ids))).await;
        record(&format!("requests to find 5 machines by their {name} IDs"), found.map(|()| requests(&sent))?);
    }

    let name = FullName::parse(&template).map_err(text)?;
    let lacking = (0..hosts).map(process).find(|process| process.service.images().stored_digest(&name).is_none()).unwrap();
    let show =
        |process: Arc<Process>| async move { process.services.templates.show_template(&name, false).await.map_err(text) };
    let (shown, sent) = count(world, lacking.run(show)).await;
    record("requests to describe a template of other nodes", shown.map(|_| requests(&sent))?);

    let readers = process(entry).run(|process| async move {
        let (caller, events) = (admin(), &process.services.events);
        let mut reader = events.read_events(&caller, EventsQuery::default()).await.map_err(text)?;
        timeout(Duration::from_secs(5), reader.next()).await.map_or(Ok(()), |events| Err(format!("unexpected {events:?}")))
    });
    let (read, sent) = count(world, readers).await;
    record("requests to each node for an idle event reader in 5 seconds", read.map(|()| sent[other].requests)?);

    let sent = read_events(world, 0..hosts).await?;
    record("requests to each node for its 60 events in 3 seconds", sent[other].requests);
    // One page every 150 ms, the requests with which the readers begin and end, and perhaps a periodic report to the voters.
    if sent[other].requests > 20 + 7 + VOTERS as u64 {
        return Err(format!("a busy node has got {} requests for its events", sent[other].requests));
    }
    let sent = requests(&read_events(world, other..entry).await?);
    println!("{hosts} nodes: {sent} requests for the 60 events of one node");
    if sent > 3 * 200 + 5 * hosts as u64 {
        return Err(format!("the events of one node have taken {sent} requests"));
    }

    let tasks = u32::try_from(2 * hosts).unwrap();
    let request = JobRequest::new(template.clone(), Inputs::Count(tasks), Work::Exec(vec!["work".to_owned()]));
    let (used, sent) = count(world, run_job(world, request)).await;
    if used? * 10 < hosts * 8 {
        return Err("the job has used too few nodes".to_owned());
    }
    record("requests for 10 tasks", requests(&sent) * 10 / u64::from(tasks));
    record("Raft, busy: messages of a learner during the job", sent[entry].raft);

    // The leader subscribes to the tenant's reports at the first fork.
    let limit = |machines| {
        process(0).run(move |process| async move {
            let quota = Quota { machines: Some(machines), stored_bytes: Some(1 << 40), ..Quota::default() };
            process.services.quotas.set_quota(Some(Tenant::default()), quota).await.map_err(text)
        })
    };
    limit(30).await?;
    fork(process(entry), &template, None).await?;
    sleep(SETTLE).await;
    let (forked, sent) = count(world, fork(process(other), &template, Some(format!("node-{other}")))).await;
    record("requests for a fork under a quota", forked.map(|_| requests(&sent))?);
    sleep(SETTLE).await;
    let storing = |process: Arc<Process>| async move {
        process.services.quotas.check_storage_quota(&Tenant::default()).await.map_err(text)
    };
    let (admitted, sent) = count(world, process(other).run(storing)).await;
    record("requests for a check of stored bytes", admitted.map(|()| requests(&sent))?);
    limit(1).await?;
    let refused = || async { fork(process(other), &template, None).await.err().filter(|error| error.contains("quota")) };
    // After a change of the quota the leader subscribes again, and every node then publishes its report once.
    refused().await.ok_or("a fork has exceeded the quota")?;
    sleep(SETTLE).await;
    let (refusal, sent) = count(world, refused()).await;
    record("requests for a fork that a quota refuses", refusal.map(|_| requests(&sent)).ok_or("the second fork has passed")?);
    limit(30).await?;

    lose_workers(world, &template).await
}

/// Starts the voters, and then the other hosts as workers of a pool.
async fn start(world: &Arc<World>) -> Outcome {
    for host in 0..VOTERS {
        Process::start(world, host).await;
    }
    reach(world, "the workers are admitted", |process| async move {
        let (pool, token) = (Name::parse("spot").unwrap(), Digest::of(b"secret"));
        let put = Command::Pool(PoolStep::Put(pool.clone(), Pool { token, expires_after_s: 20 }));
        process.member.propose(None, put).await.map_err(text)?;
        let nodes: Vec<_> = process.world.hosts.lock()[VOTERS..].iter().map(|host| host.node).collect();
        let admit = |node| Command::UseToken { token, node, proven: token, name: worker_name(&pool, node).unwrap() };
        try_join_all(nodes.into_iter().map(|node| process.member.propose(None, admit(node)))).await.map(drop).map_err(text)
    })
    .await?;
    expire_a_new_worker(world).await?;
    let hosts = world.hosts.lock().len();
    futures_util::future::join_all((VOTERS + 1..hosts).map(|host| Process::start(world, host))).await;
    reach(world, "the cluster starts", |process| async move { is_healthy(&process).await.and(Ok(())) }).await?;
    reach(world, "a template is built", |process| async move { process.build().await }).await?;
    sleep(SETTLE * 3).await;
    Ok(())
}

/// Cuts off the first worker once it has registered, before it has received the log. It expires, and is then reconnected.
async fn expire_a_new_worker(world: &Arc<World>) -> Outcome {
    let node = world.hosts.lock()[VOTERS].node;
    world.hosts.lock()[VOTERS].receives_log = false;
    Process::start(world, VOTERS).await;
    for (goal, is_member) in [("the first worker registers", true), ("the first worker expires", false)] {
        reach(world, goal, move |process| async move {
            (process.state().nodes.contains_key(&node) == is_member).then_some(()).ok_or_else(String::new)
        })
        .await?;
        world.hosts.lock()[VOTERS].side = is_member;
    }
    world.hosts.lock()[VOTERS].receives_log = true;
    Ok(())
}

/// Has some hosts record 60 events each in 3 seconds, which the last host must read in order. Returns the messages of each host.
async fn read_events(world: &World, busy: std::ops::Range<usize>) -> Result<Vec<Messages>, String> {
    let (processes, expected) = (world.processes(), 60 * busy.len());
    let reading = Arc::clone(processes.last().unwrap()).run(move |process| async move {
        let mut reader = process.services.events.read_events(&admin(), EventsQuery::default()).await.map_err(text)?;
        let _stalled = process.services.events.read_events(&admin(), EventsQuery::default()).await.map_err(text)?;
        let mut ids = Vec::new();
        while ids.len() < expected {
            ids.extend(reader.next().await.ok_or("the events have ended")?.into_iter().map(|event| event.id));
        }
        let is_right = ids.len() == expected && ids.is_sorted_by(|one, next| one < next);
        is_right.then_some(()).ok_or_else(|| format!("events are repeated or out of order: {ids:?}"))
    });
    let recording = async {
        sleep(SETTLE / 4).await;
        for _ in 0..60 {
            let record = |process: &Arc<Process>| process.service.machines().events().record(ClusterEvent::new("test", None));
            processes[busy.clone()].iter().for_each(record);
            sleep(Duration::from_millis(50)).await;
        }
    };
    let ((read, ()), sent) = count(world, join(timeout(Duration::from_secs(10), reading), recording)).await;
    read.map_err(|_| "events are missing")?.map(|()| sent)
}

/// Returns the messages of each host during some work.
async fn count<T>(world: &World, work: impl Future<Output = T>) -> (T, Vec<Messages>) {
    world.hosts.lock().iter_mut().for_each(|host| host.messages = Messages::default());
    let result = work.await;
    (result, world.hosts.lock().iter().map(|host| host.messages).collect())
}

/// Returns the number of requests in the whole cluster.
fn requests(hosts: &[Messages]) -> u64 {
    hosts.iter().map(|messages| messages.requests).sum::<u64>() / 2
}

async fn fork(process: Arc<Process>, template: &str, on: Option<String>) -> Result<MachineId, String> {
    let request = ForkRequest { on, ..ForkRequest::of(ForkSource::Template(template.to_owned())) };
    process
        .run(|process| async move { Ok(process.services.forks.fork(&admin(), request).await.map_err(text)?.children[0].id) })
        .await
}

async fn find(process: Arc<Process>, ids: Vec<String>) -> Outcome {
    for id in ids {
        process.services.locator.node_of_machine(&admin(), &id).await.map_err(text)?.ok_or(format!("{id} is not found"))?;
    }
    Ok(())
}

/// Returns the number of nodes that have run the tasks.
async fn run_job(world: &World, request: JobRequest) -> Result<usize, String> {
    let process = world.reach(0, 0).unwrap();
    let submit = |process: Arc<Process>| async move {
        Ok(process.services.jobs.submit(Submission::of(&admin(), request).map_err(text)?).await.map_err(text)?.job.id)
    };
    let id = JobId(Arc::clone(&process).run(submit).await?);
    for _ in 0..600 {
        sleep(Duration::from_millis(100)).await;
        let Some(job) = process.state().jobs.get(&id).filter(|job| job.ended.is_some()).cloned() else { continue };
        let node = |(_, task)| match task {
            Task::Done { output: Some(output), .. } => Ok(output.node),
            other => Err(format!("a task has ended as {other:?}")),
        };
        return Ok(job.tasks.iter().map(node).collect::<Result<BTreeSet<_>, _>>()?.len());
    }
    Err("the job does not finish".to_owned())
}

/// Destroys all workers. A machine on one of them must be reported, and they must leave the cluster by themselves.
async fn lose_workers(world: &Arc<World>, template: &str) -> Outcome {
    let voter = world.reach(1, 1).unwrap();
    let id = fork(Arc::clone(&voter), template, Some(format!("node-{VOTERS}"))).await?;
    sleep(OWNED_AGE + SETTLE).await;
    let reading = tokio::spawn(voter.run(move |process| async move {
        let mut reader = process.services.events.read_events(&admin(), EventsQuery::default()).await.map_err(text)?;
        let is_loss = |event: &ClusterEvent| event.machine == Some(id) && event.reason.as_deref() == Some("NODE_LOST");
        while !reader.next().await.ok_or("the events have ended")?.iter().any(is_loss) {}
        Ok(())
    }));
    sleep(SETTLE / 2).await;
    world.processes().iter().filter(|process| process.host >= VOTERS).for_each(|process| process.crash());
    timeout(Duration::from_secs(60), reading).await.map_err(|_| "the machine's loss has no event")?.map_err(text)??;
    reach(world, "the workers expire", move |process| async move {
        let query = MachinesQuery { state: Listed::Ended, ..MachinesQuery::default() };
        let ended = process.services.machines.machines(&admin(), false, query).await.map_err(text)?.machines;
        let members = process.member.consensus.members().len();
        let is_done = members == VOTERS && ended.iter().any(|machine| machine.id == id);
        if is_done { Ok(()) } else { Err(format!("there are {members} members, or the lost machine is not listed")) }
    })
    .await
}
