//! Scripts for races and procedures that random requests would rarely produce. The seed chooses their hosts and their timing.
//!
//! The network loses nothing unless a script says so, so every refusal is definite and must have changed nothing.

mod backups;
mod bases;
mod broadcasts;
pub(crate) mod capacity;
mod collections;
mod groups;
mod keys;
mod kills;
mod machines;
mod owners;
mod recovery;
mod replicas;
mod restarts;
mod rounds;
mod saving;
mod stops;
mod survival;
mod volumes;

use std::sync::Arc;
use std::time::Duration;

use api::wire::ForkAnswer;
use control::catalog::Kind;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use types::{MachineId, Name};

use crate::clients::Outcome;
use crate::observer::Bug;
use crate::process::Process;
use crate::run::{is_healthy, reach};
use crate::world::World;

/// Time in which a healthy cluster finishes what a request has started.
const SETTLE: Duration = Duration::from_secs(3);
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(1000);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Script {
    Lifetimes,
    Labels,
    Names,
    SilentNode,
    Ends,
    Superseded,
    Adoption,
    Backup,
    Recovery,
    Stops,
    SavedBases,
    StaleRecord,
    BusyCopy,
    SavedLookups,
    Overtaking,
    FullMemory,
    FullSlots,
    FullQuota,
    SecondWait,
    GivingUp,
    Evacuation,
    Keys,
    Rounds,
    Replicas,
    Restarts,
    Broadcasts,
    Kills,
    Checkpoints,
    LostResume,
    Volumes,
    Groups,
    GroupFaults,
    Takeovers(Option<Bug>),
    StaysDead(Option<Bug>),
    BackgroundSaves,
    LostOthers,
    LostGroup,
    LostWriter,
    OneWayCuts,
    OrphanBases,
    ResumedLifetime,
}

pub(crate) async fn run(world: Arc<World>, script: Script) -> Outcome {
    for host in 0..world.host_count() {
        Process::start(&world, host).await;
    }
    reach(&world, "the cluster starts", |process| async move {
        is_healthy(&process).await?;
        process.build().await
    })
    .await?;
    sleep(SETTLE).await;

    let host = world.below(world.host_count());
    let running = async {
        match script {
            Script::Lifetimes => world.process(host).run(machines::race_lifetimes).await,
            Script::Labels => world.process(host).run(machines::try_internal_labels).await,
            Script::Names => world.process(host).run(machines::contend_for_a_name).await,
            Script::SilentNode => world.process(0).run(owners::work_beside_a_silent_node).await,
            Script::Ends => world.process(0).run(owners::keep_ends_across_a_restart).await,
            Script::Superseded => world.process(0).run(owners::give_way_to_the_new_owner).await,
            Script::Adoption => world.process(host).run(machines::refuse_adoptions).await,
            Script::Overtaking => world.process(host).run(capacity::overtake_tasks).await,
            Script::FullMemory | Script::FullSlots => world.process(host).run(capacity::overtake_large_tasks).await,
            Script::FullQuota => world.process(host).run(capacity::overtake_tasks_at_the_quota).await,
            Script::SecondWait => world.process(0).run(capacity::wait_on_another_node).await,
            Script::GivingUp => world.process(host).run(capacity::give_up).await,
            Script::Evacuation => world.process(0).run(capacity::evacuate).await,
            Script::Keys => world.process(0).run(keys::change_records).await,
            Script::Rounds => world.process(0).run(rounds::follow_each_other).await,
            Script::Volumes => world.process(host).run(volumes::follow_their_writer).await,
            Script::Backup => world.process(0).run(backups::back_up_and_restore).await,
            Script::Stops => stops::lose_the_quorum(&world, host).await,
            Script::SavedBases => stops::keep_the_bases(&world, host).await,
            Script::StaleRecord => world.process(host).run(bases::ignore_a_record_without_an_image).await,
            Script::BusyCopy => collections::wait_for_a_busy_copy(&world).await,
            Script::SavedLookups => stops::know_the_saved_machine(&world, host).await,
            Script::Replicas => replicas::catch_up_before_refusing(&world).await,
            Script::Restarts => restarts::register_before_writing(&world, host).await,
            Script::Broadcasts => broadcasts::overlap_moves(&world, host).await,
            Script::Kills => kills::overlap_pauses_and_resumes(&world, host).await,
            Script::Checkpoints => world.process(host).run(saving::keep_checkpoints).await,
            Script::LostResume => saving::lose_the_resuming_node(&world, host).await,
            Script::Groups => groups::stay_together(&world, host).await,
            Script::GroupFaults => groups::survive_faults(&world).await,
            Script::Takeovers(_) => survival::lose_the_owner(&world, host).await,
            Script::StaysDead(_) => survival::stay_dead(&world).await,
            Script::BackgroundSaves => survival::save_in_the_background(&world, host).await,
            Script::LostOthers => survival::lose_others(&world).await,
            Script::LostGroup => survival::return_as_a_group(&world, host).await,
            Script::LostWriter => survival::return_with_the_volume(&world, host).await,
            Script::OneWayCuts => survival::cut_one_way(&world, host).await,
            Script::ResumedLifetime => survival::keep_the_lifetime(&world, host).await,
            Script::OrphanBases => survival::keep_the_base(&world).await,
            Script::Recovery => recovery::lose_the_majority(&world).await,
        }
    };
    timeout(SCRIPT_TIMEOUT, running).await.map_err(|_| "the script hangs")?
}

/// Forks a template on a host. `request` has the other fields.
async fn fork(process: &Process, host: usize, mut request: Value) -> Result<MachineId, String> {
    request["from"] = json!({ "template": process.any_image(Kind::Template)?.to_string() });
    start_child(process, "/v1/forks", host, request).await
}

async fn branch(process: &Process, parent: MachineId, host: usize, request: Value) -> Result<MachineId, String> {
    start_child(process, &format!("/v1/machines/{parent}/branch"), host, request).await
}

async fn start_child(process: &Process, path: &str, host: usize, mut request: Value) -> Result<MachineId, String> {
    request["on"] = json!(format!("node-{host}"));
    let forked: ForkAnswer = process.post(path, request).await?;
    let id = forked.children.first().ok_or_else(|| format!("no child has started: {forked:?}"))?.id;
    process.record_children("fork", forked);
    Ok(id)
}

/// Returns the fields of a fork or a branch whose child writes to a volume.
fn writing_to(volume: &Name) -> Value {
    json!({ "terms": { "volumes": [{ "name": volume.as_str(), "path": "/data", "mode": "rw" }] } })
}

fn host_of(world: &World, id: MachineId) -> Result<usize, String> {
    let process = world.processes().into_iter().find(|process| process.engine.memory_of(id).is_some());
    process.map(|process| process.host).ok_or_else(|| format!("machine {id} does not run"))
}

fn other_host(world: &World, host: usize) -> usize {
    world.pick((0..world.host_count()).filter(|other| *other != host)).expect("there are several hosts")
}

/// Has a machine write to its memory, and flush to its volume if it has one.
async fn write(world: &World, id: MachineId) -> Outcome {
    let process = world.process(host_of(world, id)?);
    process.run(|process| async move { process.engine.write(id).ok_or_else(|| format!("machine {id} cannot write")) }).await
}

/// Checks that a request was refused with a message that contains `cause`.
fn expect_refusal<T: std::fmt::Debug>(outcome: Result<T, String>, cause: &str) -> Outcome {
    match outcome {
        Err(error) if error.contains(cause) => Ok(()),
        other => Err(format!("expected a refusal with {cause:?}, but got {other:?}")),
    }
}
