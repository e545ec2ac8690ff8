//! The size of the replicated state after many changes.

use std::sync::Arc;

use api::wire::RecordChange;
use consensus::{Peer, wire};
use control::Command;
use control::state::format::{LOG_FORMAT, WITH_CATALOG};
use futures_util::future::try_join_all;
use serde_json::json;
use tokio::time::sleep;

use super::SETTLE;
use crate::clients::{Outcome, admin, text};
use crate::process::Process;

const RECORDS: usize = 32;
const ROUNDS: usize = 12;

/// Checks that changes leave no keys behind, unless a member is too old to remove them.
pub(super) async fn change_records(process: Arc<Process>) -> Outcome {
    let before = change_and_count_keys(&process).await?;
    let after = change_and_count_keys(&process).await?;
    if after > before + RECORDS {
        return Err(format!("the state had {before} idempotency keys, and has {after} after more changes"));
    }

    downgrade_learner(&process).await?;
    let mixed = change_and_count_keys(&process).await?;
    if mixed < after + RECORDS * ROUNDS {
        return Err(format!("keys were removed despite an older member: there were {after}, and there are {mixed}"));
    }

    Ok(())
}

/// Stops the learner, and has it announce the log format of an older release.
async fn downgrade_learner(process: &Process) -> Outcome {
    let learner = process.world.process(3);
    let node = learner.node;
    learner.crash();
    sleep(SETTLE).await;

    let mut known = process.state().nodes[&node].clone();
    known.facts.labels.insert(LOG_FORMAT.to_owned(), WITH_CATALOG.to_string());
    let command = Command::Register { node, incarnation: known.incarnation, facts: known.facts, images: Vec::new() };
    let request = wire::encode(&wire::Request::Propose { key: None, command });

    let leader = process.world.processes().into_iter().find(|other| process.member.consensus.leader() == Some(other.node));
    let register = move |leader: Arc<Process>| async move {
        leader.member.consensus.answer(Peer { node, is_voter: false, name: None }, &request).await;
        Ok(())
    };
    leader.ok_or("there is no leader")?.run(register).await
}

/// Creates and removes the records in turns.
async fn change_and_count_keys(process: &Process) -> Result<usize, String> {
    let caller = admin();
    for field in ["new", "old"].into_iter().cycle().take(ROUNDS) {
        let mut requests = Vec::new();
        for key in 0..RECORDS {
            let change: RecordChange =
                serde_json::from_value(json!({ "key": key.to_string(), field: "value" })).map_err(text)?;
            requests.push(process.services.records.change_records(&caller, vec![change]));
        }
        if try_join_all(requests).await.map_err(text)?.contains(&false) {
            return Err("a change was refused".to_owned());
        }
    }

    sleep(SETTLE).await;
    Ok(process.state().keys.len())
}
