//! Lists a container's processes, as `ps` would.

use std::sync::Arc;

use agent::protocol::FromAgent;
use agent::protocol::workload::{Process, Report, WorkloadRequest};
use serde_json::json;

use super::{follower, machine, stats};
use crate::container_record::shown_pid;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::guest;
use crate::http::{self, Call, Response};
use crate::times;

const PROCESSES_MAX: usize = 32_768;
/// The columns of `ps -f` and of `ps u`.
const FULL: &str = "UID PID PPID C STIME TTY TIME CMD";
const USER: &str = "USER PID %CPU %MEM VSZ RSS TTY STAT START TIME COMMAND";
/// The names of columns for `-o`, with their titles.
const NAMES: [(&str, &str); 18] = [
    ("pid", "PID"),
    ("ppid", "PPID"),
    ("user", "USER"),
    ("c", "C"),
    ("pcpu", "%CPU"),
    ("%cpu", "%CPU"),
    ("pmem", "%MEM"),
    ("%mem", "%MEM"),
    ("vsz", "VSZ"),
    ("rss", "RSS"),
    ("tty", "TTY"),
    ("stat", "STAT"),
    ("stime", "STIME"),
    ("time", "TIME"),
    ("cmd", "CMD"),
    ("args", "COMMAND"),
    ("command", "COMMAND"),
    ("comm", NAME),
];
/// The column with the name of the program, which has the same title as its command line.
const NAME: &str = "COMM";

pub(crate) async fn top(engine: &Arc<Engine>, given: &str, call: &Call) -> Result<Response> {
    let columns = columns(call.value("ps_args").unwrap_or("-ef"))?;
    let container = follower::find_current(engine, given).await?;
    container.check_has_program()?;
    let mut guest = machine::connect(engine, &container).await?;
    if !guest::is_current(&mut guest).await? {
        return Err(guest::too_old("`docker top`"));
    }

    let memory_bytes = stats::usage(&mut guest).await?.memory_limit_bytes;
    let mut rows: Vec<Vec<String>> = Vec::new();
    let mut response = guest::ask_workload(&mut guest, WorkloadRequest::Processes).await?;
    while response != FromAgent::Done {
        let FromAgent::Workload(Report::Process(process)) = response else { return Err(guest::unexpected()) };
        if rows.len() == PROCESSES_MAX {
            return Err(guest::unexpected());
        }
        rows.push(columns.iter().map(|column| cell(&process, column, memory_bytes)).collect());
        response = guest.receiver.receive().await?;
    }

    let titles: Vec<&str> = columns.iter().map(|column| if *column == NAME { "COMMAND" } else { column }).collect();
    Ok(http::ok(&json!({"Titles": titles, "Processes": rows})))
}

/// Returns the columns that arguments of `ps` ask for. All processes are listed in any case.
pub(crate) fn columns(arguments: &str) -> Result<Vec<&'static str>> {
    let unsupported =
        || Error::unsupported(format!("the arguments `{arguments:.80}` of ps, but only -ef, aux, and -o with columns"));
    let (flags, list) = arguments.split_once('o').unwrap_or((arguments, ""));
    if !flags.chars().all(|flag| " -Aaefuwx".contains(flag)) {
        return Err(unsupported());
    }
    if !arguments.contains('o') {
        return Ok(if flags.contains('u') { USER } else { FULL }.split(' ').collect());
    }

    let title = |name: &str| NAMES.into_iter().find(|(known, _)| *known == name).map(|(_, title)| title);
    let names = list.split([' ', ',']).filter(|name| !name.is_empty() && *name != "-o");
    let titles: Option<Vec<&str>> = names.map(title).collect();
    titles.filter(|titles| (1..=NAMES.len()).contains(&titles.len())).ok_or_else(unsupported)
}

fn cell(process: &Process, column: &str, memory_bytes: u64) -> String {
    let per_mille = |part: u64, whole: u64| part.saturating_mul(1000) / whole.max(1);
    let percent = |per_mille: u64| format!("{}.{}", per_mille / 10, per_mille % 10);
    let cpu_s = process.cpu_ms / 1000;
    match column {
        "UID" | "USER" => process.user.clone(),
        "PID" => shown_pid(process.pid).to_string(),
        "PPID" => shown_pid(process.parent).to_string(),
        "C" => (per_mille(process.cpu_ms, process.age_ms) / 10).to_string(),
        "%CPU" => percent(per_mille(process.cpu_ms, process.age_ms)),
        "%MEM" => percent(per_mille(process.resident_bytes, memory_bytes)),
        "VSZ" => (process.virtual_bytes >> 10).to_string(),
        "RSS" => (process.resident_bytes >> 10).to_string(),
        "TTY" => process.terminal.map_or_else(|| "?".to_owned(), |number| format!("pts/{number}")),
        "STAT" => process.state.clone(),
        "STIME" | "START" => {
            let started = times::text(times::now().saturating_sub(process.age_ms.saturating_mul(1_000_000)));
            format!("{:.5}", started.split('T').next_back().unwrap_or_default())
        }
        "TIME" => format!("{:02}:{:02}:{:02}", cpu_s / 3600, cpu_s / 60 % 60, cpu_s % 60),
        NAME => process.name.clone(),
        _ => process.command.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_of_ps_choose_the_columns() {
        assert_eq!(columns("-ef").unwrap().join(" "), FULL);
        assert_eq!(columns("aux").unwrap().join(" "), USER);
        assert_eq!(columns("-eopid,user").unwrap(), ["PID", "USER"]);
        assert_eq!(columns("-e -o pid -o comm").unwrap(), ["PID", NAME]);
        assert!(["-L", "-o", "-o wchan"].iter().all(|arguments| columns(arguments).is_err()));
    }
}
