//! The input and output of a container's program.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use agent::client::GuestError;
use agent::protocol::FromAgent;
use agent::protocol::workload::{Output, Report, TAG, WorkloadRequest};
use agent::sandbox::{ProgramAction, ProgramSelector};
use hyper::StatusCode;
use tokio::sync::mpsc;

use super::detach_keys::DetachKeys;
use super::{follower, machine};
use crate::container_record::{Container, Status, find};
use crate::engine::{Engine, Local};
use crate::error::{Error, Result};
use crate::guest::{self, Guest};
use crate::http::{self, Call, Response, Sink};
use crate::times;

const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// Time without output after the end of a run, after which the guest is taken to have been rolled back to an earlier run.
const END_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum size of the lines that are held for `tail`.
const TAIL_BYTES_MAX: usize = 128 << 20;
/// Number of entries at the log's end in which `tail` looks first.
const TAIL_ENTRIES_MIN: u64 = 16;

/// The run at whose end a [`Reader`] ends, by its numbers in the record and in the guest. By default it ends at the log's end.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Until {
    number: u64,
    in_guest: u64,
}

impl Until {
    fn latest(container: &Container) -> Self {
        Self { number: container.run.number, in_guest: container.run.in_guest() }
    }

    /// Returns the current run, or else the next one.
    fn upcoming(container: &Container) -> Self {
        let Self { number, in_guest } = Self::latest(container);
        match container.status {
            Status::Created | Status::Exited => Self { number: number + 1, in_guest: number + 1 },
            _ if container.run.is_restarting => Self { number: number + 1, in_guest: in_guest + 1 },
            _ => Self { number, in_guest },
        }
    }
}

/// Reads a container's log. After a lost connection, such as in a move, it continues where it was.
struct Reader {
    engine: Arc<Engine>,
    local: Arc<Local>,
    id: String,
    guest: Guest,
    next: u64,
    until: Until,
    is_lossless: bool,
    /// Whether entries are missing before the next one.
    has_gap: bool,
    /// Time of the entry that follows the latest missing ones, or `u64::MAX` if the end is missing.
    lost_before_ns: Option<u64>,
}

impl Reader {
    async fn open(
        engine: &Arc<Engine>,
        container: &Container,
        from: Option<u64>,
        until: Until,
        is_lossless: bool,
    ) -> Result<Self> {
        let mut guest = machine::connect(engine, container).await?;
        let request = WorkloadRequest::Read { from, until_run: until.in_guest, is_lossless };
        let FromAgent::Workload(Report::Position(next)) = guest::ask_workload(&mut guest, request).await? else {
            return Err(guest::unexpected());
        };

        let local = engine.local(&container.id);
        let has_gap = from.is_some_and(|from| from < next);
        let id = container.id.clone();
        Ok(Self { engine: Arc::clone(engine), local, id, guest, next, until, is_lossless, has_gap, lost_before_ns: None })
    }

    async fn reopen(&mut self, until: Until) -> Result<Self> {
        // After a rollback, the guest may never reach the end of a run that the container has left behind.
        let container = follower::find_current(&self.engine, &self.id).await?;
        let has_ended = self.local.seen.borrow().ended >= until.number;
        let until = if has_ended { Until::default() } else { until };
        Self::open(&self.engine, &container, Some(self.next), until, self.is_lossless).await
    }

    async fn next(&mut self) -> Option<Output> {
        loop {
            let overdue = async {
                self.local.wait_for(|seen| seen.ended >= self.until.number).await;
                tokio::time::sleep(END_TIMEOUT).await;
            };
            let response = tokio::select! {
                biased;
                response = self.guest.receiver.receive() => response,
                () = overdue, if self.until != Until::default() => Err(GuestError::Gone),
            };

            match response {
                Ok(FromAgent::Workload(Report::Output(output))) => {
                    self.next = self.next.saturating_add(1);
                    if std::mem::take(&mut self.has_gap) {
                        self.lost_before_ns = Some(output.unix_ns);
                    }
                    return Some(output);
                }
                Ok(FromAgent::Workload(Report::Position(next))) => {
                    self.has_gap |= next > self.next;
                    self.next = next;
                }
                Ok(_) => return None,
                Err(_) => match self.reopen(self.until).await {
                    Ok(reader) => {
                        let has_gap = self.has_gap || reader.has_gap;
                        *self = Self { has_gap, lost_before_ns: self.lost_before_ns, ..reader };
                    }
                    Err(error) if error.is_gone() || error.status == StatusCode::NOT_FOUND => {
                        // A reader that follows a run ends with its machine. Any other one has not reached the log's end.
                        if self.until == Until::default() {
                            self.lost_before_ns = Some(u64::MAX);
                        }
                        return None;
                    }
                    Err(_) => tokio::time::sleep(RECONNECT_DELAY).await,
                },
            }
        }
    }

    /// Returns whether it has missed output that may have been written at this time or later.
    fn has_lost_since(&self, since_ns: u64) -> bool {
        self.has_gap || self.lost_before_ns.is_some_and(|before_ns| before_ns >= since_ns)
    }
}

fn incomplete_log() -> Error {
    Error::failed(
        "the log is incomplete: it has outgrown its limit or the container's disk, or the container's machine has ended; \
         --tail and --since select the part that is left",
    )
}

/// Selects and formats a container's output.
#[derive(Clone)]
struct Format {
    is_terminal: bool,
    /// Whether standard output and standard error are wanted, and whether each is in the middle of a line.
    wants: [bool; 2],
    is_mid_line: [bool; 2],
    has_timestamps: bool,
    times: std::ops::RangeInclusive<u64>,
}

impl Format {
    fn of(container: &Container, call: &Call) -> Result<Self> {
        Ok(Self {
            is_terminal: container.has_terminal(),
            wants: [call.flag("stdout"), call.flag("stderr")],
            is_mid_line: [false; 2],
            has_timestamps: call.flag("timestamps"),
            times: call.time("since")?.unwrap_or(0)..=call.time("until")?.unwrap_or(u64::MAX),
        })
    }

    /// Splits output into lines, each with whether it continues the previous one.
    fn lines(&mut self, output: &Output) -> Vec<(bool, Vec<u8>)> {
        let stream = usize::from(output.is_stderr);
        if !self.wants[stream] || !self.times.contains(&output.unix_ns) {
            return Vec::new();
        }
        let lines = output.bytes.split_inclusive(|byte| *byte == b'\n').map(|line| {
            let continues = std::mem::replace(&mut self.is_mid_line[stream], !line.ends_with(b"\n"));
            let time = if self.has_timestamps && !continues { times::text(output.unix_ns) + " " } else { String::new() };
            (continues, [time.as_bytes(), line].concat())
        });
        lines.collect()
    }
}

pub(crate) async fn attach(engine: &Arc<Engine>, given: &str, mut call: Call) -> Result<Response> {
    let container = follower::find_for_run(engine, given).await?;
    if container.status == Status::Paused {
        return Err(Error::conflict(format!("container {given} is paused, unpause the container before attach")));
    }
    let format = Format::of(&container, &call)?;
    let keys = DetachKeys::parse(call.value("detachKeys"))?;

    let local = engine.local(&container.id);
    let user = local.users.subscribe();
    let failed_starts = local.seen.borrow().failed_starts;
    let run = Until::upcoming(&container);
    let until = if call.flag("stream") { run } else { Until::default() };
    let mut reader = Reader::open(engine, &container, call.flag("logs").then_some(0), until, true).await?;

    let has_input = call.flag("stdin") && container.config.open_stdin == Some(true);
    let was_restarting = container.run.is_restarting;
    let (response, sink, input) = call.streams(format.is_terminal);
    let engine = Arc::clone(engine);
    tokio::spawn(async move {
        let feeding = async {
            if has_input {
                local.wait_for(|seen| seen.started >= run.number).await;
                let closes = container.config.stdin_once == Some(true) && !format.is_terminal;
                let keys = format.is_terminal.then_some(keys);
                if forward_input(&engine, &container, ProgramSelector::Tag(TAG.to_owned()), input, keys, closes).await {
                    return;
                }
            }
            std::future::pending::<()>().await;
        };
        let never_started =
            local.wait_for(|seen| seen.failed_starts > failed_starts || was_restarting && seen.stopped == container.run.number);
        let printing = async {
            while let Some(output) = reader.next().await {
                if format.wants[usize::from(output.is_stderr)] {
                    sink.output(format.is_terminal, output.is_stderr, &output.bytes).await?;
                }
            }
            Ok::<(), Error>(())
        };
        tokio::select! {
            _ = sink.while_open(printing) => {}
            _ = never_started => {}
            () = feeding => {}
        }

        let is_incomplete = reader.has_lost_since(0);
        drop(reader);
        drop(user);
        if is_incomplete {
            sink.fail_output(format.is_terminal, &incomplete_log()).await;
        }
    });
    Ok(response)
}

/// Forwards a client's input to a program, and then closes the program's input if `closes`. Returns whether the client has
/// detached with its keys.
pub(super) async fn forward_input(
    engine: &Engine,
    container: &Container,
    which: ProgramSelector,
    mut input: mpsc::Receiver<Vec<u8>>,
    mut keys: Option<DetachKeys>,
    closes: bool,
) -> bool {
    // A program that cannot be reached has ended, which its output shows.
    let Ok(mut guest) = machine::connect(engine, container).await else { return false };
    while let Some(typed) = input.recv().await {
        let (bytes, has_detached) = match &mut keys {
            Some(keys) => keys.filter(&typed),
            None => (typed, false),
        };
        if guest::feed(&mut guest, &which, Some(bytes)).await.is_err() || has_detached {
            return has_detached;
        }
    }

    if closes {
        let _ = guest::feed(&mut guest, &which, None).await;
    }
    false
}

pub(crate) async fn logs(engine: &Arc<Engine>, given: &str, mut call: Call) -> Result<Response> {
    let container = follower::find_current(engine, given).await?;
    if container.host.log_config.as_ref().is_some_and(|log| log.typ.as_deref() == Some("none")) {
        return Err(Error::new(StatusCode::NOT_IMPLEMENTED, "configured logging driver does not support reading"));
    }
    let format = Format::of(&container, &call)?;
    if format.wants == [false; 2] {
        return Err(Error::invalid("Bad parameters: you must choose at least one stream"));
    }
    let tail = call.value("tail").and_then(|lines| lines.parse().ok());
    let until = if call.flag("follow") { Until::latest(&container) } else { Until::default() };
    let user = engine.local(&container.id).users.subscribe();
    let from = match tail {
        Some(count) => start_of_tail(engine, &container, &format, count).await?,
        None => 0,
    };
    let reader =
        Reader::open(engine, &container, Some(from), if tail.is_some() { Until::default() } else { until }, false).await?;
    let (response, sink, _) = call.streams(format.is_terminal);
    tokio::spawn(async move {
        let left = Duration::from_nanos(format.times.end().saturating_sub(times::now()));
        let is_terminal = format.is_terminal;
        let printing = print_log(reader, format, tail, until, &sink);
        // Following ends at `until`, unless that has passed: the log is then read to its end.
        let printed = sink.while_open(tokio::time::timeout(if left.is_zero() { Duration::MAX } else { left }, printing)).await;

        drop(user);
        if let Some(Ok(Err(error))) = printed {
            sink.fail_output(is_terminal, &error).await;
        }
    });
    Ok(response)
}

/// Returns the number of an entry after which the log has more than `count` lines, so that a long log is not read whole.
async fn start_of_tail(engine: &Arc<Engine>, container: &Container, format: &Format, count: usize) -> Result<u64> {
    let end = Reader::open(engine, container, None, Until::default(), false).await?.next;
    let mut entries = TAIL_ENTRIES_MIN;

    while entries < end {
        let mut reader = Reader::open(engine, container, Some(end - entries), Until::default(), false).await?;
        if reader.has_gap {
            break;
        }

        let mut format = format.clone();
        let mut lines = 0;
        while let Some(output) = reader.next().await {
            lines += format.lines(&output).iter().filter(|(continues, _)| !continues).count();
            // The first line of each stream may have begun earlier.
            if lines >= count.saturating_add(2) {
                return Ok(end - entries);
            }
        }
        entries = entries.saturating_mul(8);
    }
    Ok(0)
}

async fn print_log(mut reader: Reader, mut format: Format, tail: Option<usize>, until: Until, sink: &Sink) -> Result<()> {
    let since_ns = *format.times.start();
    if let Some(count) = tail {
        let mut is_too_large = false;
        let (mut lines, mut bytes) = (VecDeque::<(bool, Vec<u8>)>::new(), 0);
        while let Some(output) = reader.next().await {
            for (continues, line) in format.lines(&output) {
                bytes += line.len();
                match lines.iter_mut().rfind(|(is_stderr, _)| *is_stderr == output.is_stderr).filter(|_| continues) {
                    Some((_, last)) => last.extend(line),
                    None => lines.push_back((output.is_stderr, line)),
                }
                while lines.len() > count || bytes > TAIL_BYTES_MAX {
                    is_too_large |= lines.len() <= count;
                    bytes -= lines.pop_front().map_or(bytes, |(_, line)| line.len());
                }
            }
        }

        // Lines that are missing before the wanted ones do not matter.
        let is_short = lines.len() < count;
        for (is_stderr, line) in lines {
            sink.output(format.is_terminal, is_stderr, &line).await?;
        }
        if is_short && is_too_large {
            return Err(Error::unsupported(format!("--tail for more than {} MiB of output", TAIL_BYTES_MAX >> 20)));
        }
        if reader.has_lost_since(if is_short { since_ns } else { u64::MAX }) {
            return Err(incomplete_log());
        }

        if until == Until::default() {
            return Ok(());
        }
        reader = match reader.reopen(until).await {
            // The container has ended with the lines above.
            Err(error) if error.is_gone() || error.status == StatusCode::NOT_FOUND => return Ok(()),
            reopened => reopened?,
        };
    }
    while let Some(output) = reader.next().await.filter(|output| output.unix_ns <= *format.times.end()) {
        // Some clients take each frame for a line.
        for (_, line) in format.lines(&output) {
            sink.output(format.is_terminal, output.is_stderr, &line).await?;
        }
    }
    if reader.has_lost_since(since_ns) { Err(incomplete_log()) } else { Ok(()) }
}

pub(crate) async fn resize(engine: &Engine, given: &str, call: &Call) -> Result<Response> {
    let container = find(engine, given).await?;
    resize_program(engine, &container, ProgramSelector::Tag(TAG.to_owned()), call).await
}

pub(super) async fn resize_program(
    engine: &Engine,
    container: &Container,
    which: ProgramSelector,
    call: &Call,
) -> Result<Response> {
    container.check_is_running()?;
    let (rows, columns) = call.parsed("h")?.zip(call.parsed("w")?).ok_or_else(|| Error::invalid("h and w are required"))?;
    match guest::tell(&mut machine::connect(engine, container).await?, which, ProgramAction::Resize { rows, columns }).await {
        Err(error) if error.errno != Some(guest::ESRCH) => Err(error),
        _ => Ok(http::empty(StatusCode::OK)),
    }
}
