//! Requests in a cluster whose nodes a job keeps full.

use std::sync::Arc;
use std::time::Duration;

use api::wire::{ForkRequest, ForkSource, Inputs, JobRequest, Quota, Work};
use builds::{Derivation, PreparedBuild};
use control::catalog::Kind;
use control::place::Headroom;
use control::state::Resources;
use serde_json::{Value, json};
use tokio::time::sleep;
use types::{FullName, Tenant};

use super::{SETTLE, Script, expect_refusal, fork, host_of};
use crate::clients::{Outcome, admin, text};
use crate::process::Process;
use crate::world::World;

/// The resources of a task, apart from the memory for its output.
const TASK: Resources = Resources { memory_bytes: 1 << 30, cpu_millis: 1, machines: 1 };

/// Returns the capacity of each node. For the scripts of this module, one resource is enough for only a few tasks. The margin of a
/// capacity lease, an eighth, displaces none of them.
pub(crate) fn of_nodes(script: Script, ample: Resources) -> Resources {
    match script {
        Script::Overtaking | Script::SecondWait | Script::GivingUp | Script::Evacuation => Resources { cpu_millis: 7, ..ample },
        Script::FullMemory => Resources { memory_bytes: TASK.memory_bytes * 7 / 2, ..ample },
        Script::FullSlots => Resources { machines: 7, ..ample },
        _ => ample,
    }
}

/// Checks that every kind of request gets the first room that tasks free, although more tasks are waiting.
pub(super) async fn overtake_tasks(process: Arc<Process>) -> Outcome {
    let template = process.any_image(Kind::Template)?.to_string();
    let id = fork(&process, 1, json!({})).await?;
    let paused = [fork(&process, 2, json!({})).await?, fork(&process, 2, json!({})).await?];
    process.operate(id, "checkpoint", json!({})).await?;
    for id in paused {
        process.operate(id, "pause", json!({})).await?;
    }
    submit_job(&process).await?;

    // A replacement takes the CPU time of its predecessor, so no task has to end.
    until_full(&process).await?;
    process.operate(id, "rollback", json!({})).await?;

    until_full(&process).await?;
    after_tasks_end(&process.world, derive(&process)).await.map_err(|error| format!("a build: {error}"))?;

    let from = json!({ "template": template });
    let cases = [
        ("/v1/forks".to_owned(), json!({ "from": from, "on": "node-0" })),
        (format!("/v1/machines/{id}/branch"), json!({})),
        (format!("/v1/machines/{id}/branch"), json!({ "on": "node-3" })),
        (format!("/v1/machines/{}/resume", paused[0]), json!({ "on": "node-0" })),
        (format!("/v1/machines/{id}/move"), json!({ "to": "node-2" })),
        (format!("/v1/machines/{}/resume", paused[1]), json!({})),
        ("/v1/forks".to_owned(), json!({ "from": from })),
        ("/v1/forks".to_owned(), json!({ "from": from, "count": 3 })),
        (format!("/v1/machines/{id}/move"), json!({})),
    ];
    post_each_when_full(&process, &cases).await
}

/// Like [`overtake_tasks`], for resources that a rollback needs too.
pub(super) async fn overtake_large_tasks(process: Arc<Process>) -> Outcome {
    let from = json!({ "template": process.any_image(Kind::Template)?.to_string() });
    let large = json!({ "limit_bytes": TASK.memory_bytes });
    let id = fork(&process, 1, large.clone()).await?;
    let paused = fork(&process, 2, large).await?;
    process.operate(id, "checkpoint", json!({})).await?;
    process.operate(paused, "pause", json!({})).await?;
    submit_job(&process).await?;

    let cases = [
        (format!("/v1/machines/{id}/rollback"), json!({})),
        ("/v1/forks".to_owned(), json!({ "from": from, "limit_bytes": TASK.memory_bytes })),
        (format!("/v1/machines/{id}/branch"), json!({ "on": "node-3", "limit_bytes": TASK.memory_bytes })),
        (format!("/v1/machines/{paused}/resume"), json!({})),
        (format!("/v1/machines/{id}/move"), json!({})),
    ];
    post_each_when_full(&process, &cases).await
}

/// Checks that forks get the first part of their tenant's quota that its tasks free, and wait only if that can help.
pub(super) async fn overtake_tasks_at_the_quota(process: Arc<Process>) -> Outcome {
    let world = &process.world;
    let from = json!({ "template": process.any_image(Kind::Template)?.to_string() });
    let quota = Quota { machines: Some(4), ..Quota::default() };
    process.services.quotas.set_quota(Some(Tenant::default()), quota).await.map_err(text)?;
    submit_job(&process).await?;

    for count in [1, 2] {
        sleep(SETTLE * 2).await;
        after_tasks_end(world, process.post::<Value>("/v1/forks", json!({ "from": from, "count": count }))).await?;
    }
    let machines: u64 = world.processes().iter().map(|process| process.service.machines().taken().machines).sum();
    if machines != 3 {
        return Err(format!("{machines} of 3 children run"));
    }

    sleep(SETTLE * 2).await;
    let hopeless = process.post::<Value>("/v1/forks", json!({ "from": from, "count": 2 }));
    expect_refusal(tokio::time::timeout(SETTLE, hopeless).await.map_err(|_| "a fork that cannot fit has waited")?, "quota")?;

    // No task ends any more.
    expect_refusal(fork(&process, 0, json!({})).await, "quota")
}

/// Checks that requests for any node outlast their first wait if another node starts tasks meanwhile.
pub(super) async fn wait_on_another_node(process: Arc<Process>) -> Outcome {
    let from = json!({ "template": process.any_image(Kind::Template)?.to_string() });
    let id = fork(&process, 1, json!({})).await?;
    let paused = fork(&process, 2, json!({})).await?;
    process.operate(paused, "pause", json!({})).await?;
    process.post::<Value>("/v1/nodes/node-3/cordon", json!({})).await?;
    submit_job(&process).await?;
    until_full(&process).await?;

    let tasks = async {
        sleep(SETTLE).await;
        process.post::<Value>("/v1/nodes/node-3/uncordon", json!({})).await?;
        sleep(membership::capacity::ROOM_TIMEOUT + SETTLE * 2).await;
        process.world.agents.end_programs();
        Ok::<(), String>(())
    };
    tokio::try_join!(
        process.post::<Value>("/v1/forks", json!({ "from": from })),
        process.operate(id, "move", json!({})),
        process.operate(paused, "resume", json!({})),
        tasks,
    )?;

    let machines = process.world.process(3).service.machines().taken().machines;
    if machines == 3 { Ok(()) } else { Err(format!("{machines} of 3 machines run on the node with the newest tasks")) }
}

/// Checks that each request, a path and a body, waits in a full cluster and succeeds when the running tasks end.
async fn post_each_when_full(process: &Process, cases: &[(String, Value)]) -> Outcome {
    for (path, request) in cases {
        until_full(process).await?;
        let response = after_tasks_end(&process.world, process.post::<Value>(path, request.clone())).await;
        let response = response.map_err(|error| format!("{path} with {request}: {error}"))?;
        if response["failures"].as_array().is_some_and(|failures| !failures.is_empty()) {
            return Err(format!("{path} with {request}: {response}"));
        }
    }

    Ok(())
}

/// Checks that requests give up if no task ends, and that a fork leaves nothing behind if its client gives up first.
pub(super) async fn give_up(process: Arc<Process>) -> Outcome {
    let world = &process.world;
    let id = fork(&process, 1, json!({})).await?;
    submit_job(&process).await?;
    until_full(&process).await?;

    let request = ForkRequest::of(ForkSource::Template(process.any_image(Kind::Template)?.to_string()));
    let (forked, moved, written) = tokio::join!(
        process.post::<Value>("/v1/forks", json!(request)),
        process.operate(id, "move", json!({ "to": "node-2" })),
        async {
            // The machine runs while its move waits.
            sleep(SETTLE).await;
            super::write(world, id).await
        },
    );
    let cause = "is short of CPU (0 millicores free, 1 needed) until tasks of jobs end";
    expect_refusal(forked, cause)?;
    expect_refusal(moved, cause)?;
    written?;

    let abandoned = async { process.services.forks.fork_until(&admin(), request, &|| true).await.map_err(text) };
    expect_refusal(after_tasks_end(world, abandoned).await, "disconnected")?;
    sleep(SETTLE).await;

    let machines: u64 = world.processes().iter().map(|process| process.service.machines().taken().machines).sum();
    if machines == 1 { Ok(()) } else { Err(format!("{machines} machines run instead of one")) }
}

/// Checks that a drain and a stop move their machines into the first room that tasks free.
pub(super) async fn evacuate(process: Arc<Process>) -> Outcome {
    let world = &process.world;
    let ids = [fork(&process, 3, json!({})).await?, fork(&process, 3, json!({})).await?];
    process.post::<Value>("/v1/nodes/node-0/cordon", json!({})).await?;
    submit_job(&process).await?;

    until_full(&process).await?;
    process.post::<Value>("/v1/nodes/node-3/drain", json!({})).await?;
    // The tasks outlast the first attempt.
    sleep(Duration::from_secs(20)).await;
    world.agents.end_programs();
    sleep(SETTLE * 2).await;
    for id in ids {
        if host_of(world, id)? == 3 {
            return Err(format!("the drain has not moved {id}: {:?}", world.process(3).services.moves.drain_failure(id)));
        }
    }

    until_full(&process).await?;
    let host = host_of(world, ids[0])?;
    let stopping = world.process(host).run(|process| async move {
        process.services.shutdown.preserve_machines(Duration::from_secs(60), machines::shutdown::Destination::Anywhere).await;
        Ok(())
    });
    after_tasks_end(world, stopping).await?;
    if host_of(world, ids[0])? == host { Err("the stop has not moved its machine".to_owned()) } else { Ok(()) }
}

/// Builds a template from another one, which takes a machine.
async fn derive(process: &Process) -> Outcome {
    let base = process.any_image(Kind::Template)?;
    let derivation = Derivation { base, warm: Default::default(), network: false, rules: Default::default(), deadline: SETTLE };
    let build = PreparedBuild::derived(FullName::parse("derived").map_err(text)?, derivation);
    process.services.builds.build(&admin(), build, None, &drop).await.map(drop).map_err(text)
}

/// Submits a job that outlasts the script. Its tasks end only when they are told to.
async fn submit_job(process: &Process) -> Outcome {
    let template = process.any_image(Kind::Template)?.to_string();
    let mut request = JobRequest::new(template, Inputs::Count(2000), Work::Exec(vec!["work".to_owned()]));
    request.cpu_millis = Some(TASK.cpu_millis);
    request.memory_bytes = Some(TASK.memory_bytes);

    process.world.agents.hold_programs();
    process.post::<Value>("/v1/jobs", json!(request)).await.map(drop)
}

/// Waits until no open node has room for a task, which may take until a capacity lease expires.
async fn until_full(process: &Process) -> Outcome {
    for _ in 0..40 {
        sleep(SETTLE).await;
        let state = process.state();
        if Headroom::of_nodes(&state).iter().all(|(node, room)| !TASK.fits(room.now) || !state.nodes[node].is_open()) {
            return Ok(());
        }
    }

    Err(format!("the job does not fill the nodes: {:?}", Headroom::of_nodes(&process.state())))
}

/// Runs a request, which must wait, and meanwhile ends the running tasks once.
async fn after_tasks_end<T>(world: &World, request: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let mut request = Box::pin(request);
    if let Ok(outcome) = tokio::time::timeout(SETTLE * 2, &mut request).await {
        return Err(format!("the request did not wait: {:?}", outcome.map(drop)));
    }

    world.agents.end_programs();
    request.await
}
