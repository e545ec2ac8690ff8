//! The size of the replicated state after many changes.

use std::sync::Arc;

use api::wire::RecordChange;
use consensus::{Peer, wire};
use control::state::format::{LOG_FORMAT, NEWEST};
use control::{Command, CommandResponse};
use futures_util::future::try_join_all;
use serde_json::json;
use tokio::time::sleep;
use types::NodeId;

use super::{SETTLE, expect_refusal};
use crate::clients::{Outcome, admin, text};
use crate::process::Process;

const RECORDS: usize = 32;
const ROUNDS: usize = 12;
/// Margin for the cluster's own activity. The keys of all rounds take ten times as much.
const GROWTH_BYTES_MAX: usize = 2 << 10;

/// Checks that changes do not enlarge the snapshot that a joining node gets, and that no node of another log format registers.
pub(super) async fn change_records(process: Arc<Process>) -> Outcome {
    let learner = process.world.process(3);
    let node = learner.node;
    learner.crash();
    sleep(SETTLE).await;

    register(&process, node, NEWEST).await?;
    let before = change_and_measure(&process).await?;
    let after = change_and_measure(&process).await?;
    if after > before + GROWTH_BYTES_MAX {
        return Err(format!("a snapshot had {before} bytes, and has {after} after more changes"));
    }

    expect_refusal(register(&process, node, NEWEST - 1).await, "Forbidden")?;
    expect_refusal(register(&process, node, NEWEST + 1).await, "Forbidden")
}

/// Registers a new incarnation of a stopped node, with a log format.
async fn register(process: &Process, node: NodeId, format: u8) -> Outcome {
    let mut known = process.state().nodes[&node].clone();
    known.facts.labels.insert(LOG_FORMAT.to_owned(), format.to_string());
    let command = Command::Register { node, incarnation: known.incarnation + 1, facts: known.facts, images: Vec::new() };
    let request = wire::encode(&wire::Request::Propose { key: None, command });

    let leader = process.world.processes().into_iter().find(|other| process.member.consensus.leader() == Some(other.node));
    let propose = move |leader: Arc<Process>| async move {
        let response = leader.member.consensus.answer(Peer { node, is_voter: false, name: None }, &request).await;
        match wire::decode::<wire::Response>(&response).map_err(text)? {
            wire::Response::EntryResult(CommandResponse::Done) => Ok(()),
            other => Err(format!("the registration has failed: {other:?}")),
        }
    };
    leader.ok_or("there is no leader")?.run(propose).await
}

/// Creates and removes the records in turns. Returns the size of a snapshot afterwards, in bytes.
async fn change_and_measure(process: &Process) -> Result<usize, String> {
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
    Ok(wire::encode(&*process.state()).len())
}
