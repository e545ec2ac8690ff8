//! Reports the resources that a container's machine uses.

use std::sync::Arc;
use std::time::Duration;

use agent::protocol::FromAgent;
use agent::protocol::workload::{Report, Usage, WorkloadRequest};
use serde_json::{Value, json};

use super::{follower, machine};
use crate::container_record::Container;
use crate::engine::Engine;
use crate::error::Result;
use crate::guest::{self, Guest};
use crate::http::{self, Call, Response};
use crate::times;

const INTERVAL: Duration = Duration::from_secs(1);

/// A container's use of resources at some time. All numbers are 0 if it does not run.
#[derive(Clone, Copy, Default)]
struct Sample {
    unix_ns: u64,
    usage: Usage,
}

pub(crate) async fn stats(engine: &Arc<Engine>, given: &str, call: &Call) -> Result<Response> {
    let mut container = follower::find_current(engine, given).await?.value;
    let mut previous = Sample::default();
    let mut current = sample(engine, &container).await?;

    if call.value("stream").is_some() && !call.flag("stream") {
        // Clients compute the use of the CPU from two samples.
        if !call.flag("one-shot") && current.unix_ns > 0 {
            tokio::time::sleep(INTERVAL).await;
            previous = std::mem::replace(&mut current, sample(engine, &container).await?);
        }
        return Ok(http::ok(&describe(&container, &previous, &current)));
    }

    let (response, sink) = http::streamed(http::JSON);
    let engine = Arc::clone(engine);
    tokio::spawn(async move {
        let reporting = async {
            // The stream ends with the first report of a container that does not run.
            while sink.line(&describe(&container, &previous, &current)).await.is_ok() && container.is_running() {
                tokio::time::sleep(INTERVAL).await;
                let Ok(Some(record)) = engine.records.get::<Container>(&container.id).await else { return };
                container = record.value;

                // The machine may be in the middle of a move.
                previous = std::mem::replace(&mut current, sample(&engine, &container).await.unwrap_or_default());
            }
        };
        sink.while_open(reporting).await;
    });
    Ok(response)
}

pub(super) async fn usage(guest: &mut Guest) -> Result<Usage> {
    match guest::ask_workload(guest, WorkloadRequest::Usage).await? {
        FromAgent::Workload(Report::Usage(usage)) => Ok(*usage),
        _ => Err(guest::unexpected()),
    }
}

async fn sample(engine: &Engine, container: &Container) -> Result<Sample> {
    if !container.is_running() || container.is_saved {
        return Ok(Sample::default());
    }

    let mut guest = machine::connect(engine, container).await?;
    if !guest::is_current(&mut guest).await? {
        return Err(guest::too_old("`docker stats`"));
    }
    Ok(Sample { usage: usage(&mut guest).await?, unix_ns: times::now() })
}

fn describe(container: &Container, previous: &Sample, current: &Sample) -> Value {
    let cpu = |usage: &Usage| {
        let used_ns = usage.user_ns.saturating_add(usage.kernel_ns);
        json!({
            "cpu_usage": {"total_usage": used_ns, "usage_in_usermode": usage.user_ns, "usage_in_kernelmode": usage.kernel_ns},
            "system_cpu_usage": used_ns.saturating_add(usage.idle_ns), "online_cpus": usage.cpus,
        })
    };
    let disk = |operation: &str, bytes: u64| json!({"major": 0, "minor": 0, "op": operation, "value": bytes});

    let usage = &current.usage;
    json!({
        "id": container.id, "name": format!("/{}", container.name),
        "read": times::text(current.unix_ns), "preread": times::text(previous.unix_ns),
        "cpu_stats": cpu(usage), "precpu_stats": cpu(&previous.usage),
        "memory_stats": {"usage": usage.memory_bytes, "limit": usage.memory_limit_bytes, "stats": {"inactive_file": 0}},
        "pids_stats": {"current": usage.processes},
        "networks": {"eth0": {"rx_bytes": usage.received_bytes, "tx_bytes": usage.sent_bytes}},
        "blkio_stats": {"io_service_bytes_recursive": [disk("read", usage.read_bytes), disk("write", usage.written_bytes)]},
    })
}
