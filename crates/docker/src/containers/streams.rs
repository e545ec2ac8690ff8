//! The input and output of a container's program.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use agent::protocol::workload::{Output, Report, TAG, WorkloadRequest};
use agent::protocol::{FromAgent, ToAgent};
use agent::sandbox::{ProgramAction, ProgramSelector};
use hyper::StatusCode;

use super::machine;
use super::monitor::adopt;
use crate::container_record::{Container, Status, find};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::guest::{self, Guest};
use crate::http::{self, Call, Response, Sink};
use crate::times;

const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// Maximum size of the lines that are held for `tail`. An honest guest keeps less.
const TAIL_BYTES_MAX: usize = 128 << 20;

/// Reads a container's log. After a lost connection, such as in a move, it continues where it was.
struct Reader {
    engine: Arc<Engine>,
    container: Container,
    guest: Guest,
    next: u64,
    until_run: u64,
    is_lossless: bool,
}

impl Reader {
    async fn open(
        engine: &Arc<Engine>,
        container: &Container,
        from: Option<u64>,
        until_run: u64,
        is_lossless: bool,
    ) -> Result<Self> {
        let mut guest = machine::connect(engine, container).await?;
        match guest::ask(&mut guest, ToAgent::Workload(WorkloadRequest::Read { from, until_run, is_lossless })).await? {
            FromAgent::Workload(Report::Position(next)) => {
                Ok(Self { engine: Arc::clone(engine), container: container.clone(), guest, next, until_run, is_lossless })
            }
            _ => Err(guest::unexpected()),
        }
    }

    async fn reopen(&mut self, until_run: u64) -> Result<Self> {
        Self::open(&self.engine, &self.container, Some(self.next), until_run, self.is_lossless).await
    }

    async fn next(&mut self) -> Option<Output> {
        loop {
            match self.guest.receiver.receive().await {
                Ok(FromAgent::Workload(Report::Output(output))) => {
                    self.next = self.next.saturating_add(1);
                    return Some(output);
                }
                Ok(FromAgent::Workload(Report::Position(next))) => self.next = next,
                Ok(_) => return None,
                Err(_) => match self.reopen(self.until_run).await {
                    Ok(reader) => *self = reader,
                    Err(error) if error.is_gone() => return None,
                    Err(_) => tokio::time::sleep(RECONNECT_DELAY).await,
                },
            }
        }
    }
}

/// Selects and formats a container's output.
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
    let container = find(engine, given).await?.value;
    if container.status == Status::Paused {
        return Err(Error::conflict(format!("container {given} is paused, unpause the container before attach")));
    }
    let (local, format) = (adopt(engine, &container), Format::of(&container, &call)?);
    let (user, failed_starts) = (local.users.subscribe(), local.seen.borrow().failed_starts);
    let run = container.run.number + u64::from(!container.is_running());
    let until_run = if call.flag("stream") { run } else { 0 };
    let mut reader = Reader::open(engine, &container, call.flag("logs").then_some(0), until_run, true).await?;
    let has_input = call.flag("stdin") && container.config.open_stdin == Some(true);
    let (response, sink, input) = call.streams(format.is_terminal);
    let engine = Arc::clone(engine);
    tokio::spawn(async move {
        let feeding = async {
            if has_input {
                // Another socket may start the container, which this one then monitors.
                let mut seen = local.seen.subscribe();
                while local.monitored.load(Ordering::Relaxed) < run {
                    drop(tokio::time::timeout(RECONNECT_DELAY, seen.changed()).await);
                }
                let closes = container.config.stdin_once == Some(true) && !format.is_terminal;
                if let Ok(guest) = machine::connect(&engine, &container).await {
                    guest::feed(guest, ProgramSelector::Tag(TAG.to_owned()), input, closes).await.unwrap_or_default();
                }
            }
            std::future::pending::<()>().await;
        };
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
            _ = local.wait_for(|seen| seen.failed_starts > failed_starts) => {}
            () = feeding => {}
        }
        drop(user);
    });
    Ok(response)
}

pub(crate) async fn logs(engine: &Arc<Engine>, given: &str, mut call: Call) -> Result<Response> {
    let container = find(engine, given).await?;
    let format = Format::of(&container, &call)?;
    if format.wants == [false; 2] {
        return Err(Error::invalid("Bad parameters: you must choose at least one stream"));
    }
    let tail = call.value("tail").and_then(|lines| lines.parse().ok());
    let until_run = if call.flag("follow") { container.run.number } else { 0 };
    let user = engine.local(&container.id).users.subscribe();
    let reader = Reader::open(engine, &container, Some(0), if tail.is_some() { 0 } else { until_run }, false).await?;
    let (response, sink, _) = call.streams(format.is_terminal);
    tokio::spawn(async move {
        let left = Duration::from_nanos(format.times.end().saturating_sub(times::now()));
        let printing = print_log(reader, format, tail, until_run, &sink);
        // Following ends at `until`, unless that has passed: the log is then read to its end.
        sink.while_open(tokio::time::timeout(if left.is_zero() { Duration::MAX } else { left }, printing)).await;
        drop(user);
    });
    Ok(response)
}

async fn print_log(mut reader: Reader, mut format: Format, tail: Option<usize>, until_run: u64, sink: &Sink) -> Result<()> {
    if let Some(count) = tail {
        let (mut lines, mut bytes) = (VecDeque::<(bool, Vec<u8>)>::new(), 0);
        while let Some(output) = reader.next().await {
            for (continues, line) in format.lines(&output) {
                bytes += line.len();
                match lines.iter_mut().rfind(|(is_stderr, _)| *is_stderr == output.is_stderr).filter(|_| continues) {
                    Some((_, last)) => last.extend(line),
                    None => lines.push_back((output.is_stderr, line)),
                }
                while lines.len() > count || bytes > TAIL_BYTES_MAX {
                    bytes -= lines.pop_front().map_or(bytes, |(_, line)| line.len());
                }
            }
        }
        for (is_stderr, line) in lines {
            sink.output(format.is_terminal, is_stderr, &line).await?;
        }
        if until_run == 0 {
            return Ok(());
        }
        reader = reader.reopen(until_run).await?;
    }
    while let Some(output) = reader.next().await.filter(|output| output.unix_ns <= *format.times.end()) {
        // Some clients take each frame for a line.
        for (_, line) in format.lines(&output) {
            sink.output(format.is_terminal, output.is_stderr, &line).await?;
        }
    }
    Ok(())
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
