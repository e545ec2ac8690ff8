//! Following a job until its end: results go to stdout, progress to stderr.

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use types::ExitCode as Code;
use uuid::Uuid;

use super::display::Display;
use super::error::JobError;
use super::fetch::Fetcher;
use super::follow::{Following, Patience};
use crate::cli::destination::Destination;
use crate::cli::error::CliError;
use crate::cli::output::{Output, print};
use crate::cli::{Context, INTERRUPTED};
use api::client::{Answer, Client};
use api::wire::JobAnswer;

/// Where what comes of a job goes.
#[derive(Clone, Debug, Default, Args)]
pub(in crate::cli) struct To {
    /// Write results to this file, pipe or device instead of standard output
    #[arg(long, value_name = "FILE")]
    pub(super) results: Option<PathBuf>,
    /// Save the files that were kept from each task in DIR/TASK/
    #[arg(long, value_name = "DIR")]
    pub(in crate::cli) files: Option<PathBuf>,
}

/// Follows a job, and leaves it to itself when interrupted.
pub(in crate::cli) async fn attach(job: &JobAnswer, to: To, quiet: bool, context: &Context) -> Result<ExitCode, CliError> {
    let id = job.job.id;
    let followed = unless_interrupted(id, follow(&context.client, job, to, quiet, Patience::default())).await;
    if matches!(followed, Err(CliError::Closed)) {
        say_how_to_come_back(id);
    }
    followed
}

/// Runs `does`. If interrupted, says how to come back to the job.
pub(super) async fn unless_interrupted(
    job: Uuid,
    does: impl Future<Output = Result<ExitCode, CliError>>,
) -> Result<ExitCode, CliError> {
    tokio::select! {
        done = does => done,
        _ = tokio::signal::ctrl_c() => {
            say_how_to_come_back(job);
            Ok(ExitCode::from(INTERRUPTED))
        }
    }
}

pub(super) fn say_how_to_come_back(job: Uuid) {
    eprintln!("job {job} goes on; come back with: farfork job attach {job}");
}

/// Prints all results as they come, then a summary.
pub(super) async fn follow(
    client: &Client,
    job: &JobAnswer,
    to: To,
    quiet: bool,
    patience: Patience,
) -> Result<ExitCode, CliError> {
    let following = Following::new(client, job.job.id, patience);
    let fetcher = to.files.map(|directory| Fetcher::start(client, job.job.id, &directory, patience)).transpose()?;
    let mut sink = Sink::open(to.results)?;
    let display = RefCell::new(Display::start(quiet));
    display.borrow_mut().show(job);
    let lost = Cell::new(0);
    let results = following.results(job.job.tasks, |line, heard| {
        lost.set(lost.get() + usize::from(heard.is_output_lost));
        if heard.files_bytes > 0 {
            fetcher.iter().for_each(|fetcher| fetcher.fetch(heard.task));
        }
        display.borrow().aside(|| sink.write(line))
    });
    // The events also tell whether results are missing. If they fail for good, waiting for results is pointless.
    let events = async {
        match following.events(|answer| display.borrow_mut().show(answer)).await {
            Ok(()) => std::future::pending().await,
            Err(error) => error,
        }
    };
    tokio::select! {
        results = results => results?,
        error = events => return Err(error),
    }
    sink.finish()?;
    let unfetched = match fetcher {
        Some(fetcher) => fetcher.finish().await,
        None => 0,
    };
    if lost.get() > 0 {
        eprintln!("{} results are without their output: no node that answers has it", lost.get());
    }
    let unfetched = unfetched + lost.get();
    let ended = following.ended().await?.value;
    let summary = display.borrow_mut().summary(&ended);
    drop(display);
    if !quiet {
        eprint!("{summary}");
    }
    Ok(exit_code(&ended, unfetched))
}

/// Waits until a job has ended, without its results.
pub(super) async fn wait(job: &JobAnswer, quiet: bool, context: &Context) -> Result<ExitCode, CliError> {
    let following = Following::new(&context.client, job.job.id, Patience::default());
    let mut display = Display::start(quiet);
    display.show(job);
    following.events(|answer| display.show(answer)).await?;
    let Answer { raw, value } = following.ended().await?;
    let summary = display.summary(&value);
    drop(display);
    match context.output {
        Output::Json => context.output.answer(&raw, String::new)?,
        Output::Table if !quiet => eprint!("{summary}"),
        Output::Table => {}
    }
    Ok(exit_code(&value, 0))
}

/// Prints the results that are there, or all of them as they come.
pub(super) async fn results(job: &JobAnswer, follows: bool, to: To, context: &Context) -> Result<ExitCode, CliError> {
    let (client, id, patience) = (&context.client, job.job.id, Patience::default());
    let following = Following::new(client, id, patience);
    let fetcher = to.files.map(|directory| Fetcher::start(client, id, &directory, patience)).transpose()?;
    let mut sink = Sink::open(to.results)?;
    let lost = Cell::new(0);
    let take = |line: &[u8], heard: super::follow::Heard| {
        lost.set(lost.get() + usize::from(heard.is_output_lost));
        if heard.files_bytes > 0 {
            fetcher.iter().for_each(|fetcher| fetcher.fetch(heard.task));
        }
        sink.write(line)
    };
    if follows {
        // The events tell whether results are missing.
        let events = async {
            match following.events(|_| {}).await {
                Ok(()) => std::future::pending().await,
                Err(error) => error,
            }
        };
        tokio::select! {
            results = following.results(job.job.tasks, take) => results?,
            error = events => return Err(error),
        }
    } else {
        following.results_so_far(job.job.tasks, take).await?;
    }
    sink.finish()?;
    let unfetched = match fetcher {
        Some(fetcher) => fetcher.finish().await,
        None => 0,
    };
    Ok(if unfetched + lost.get() == 0 { Code::Ok.into() } else { Code::Partial.into() })
}

/// Whether all was done, or only some of it.
fn exit_code(job: &JobAnswer, unfetched: usize) -> ExitCode {
    code(job, unfetched).into()
}

fn code(job: &JobAnswer, unfetched: usize) -> Code {
    let is_all = job.job.is_ended && job.job.counts.succeeded == job.job.tasks;
    if is_all && unfetched == 0 { Code::Ok } else { Code::Partial }
}

/// Where results go.
enum Sink {
    Stdout,
    File(PathBuf, File),
}

impl Sink {
    fn open(path: Option<PathBuf>) -> Result<Self, CliError> {
        let Some(path) = path.filter(|path| path != Path::new("-")) else { return Ok(Self::Stdout) };
        let opened = Destination::of(&path).and_then(|destination| match destination {
            Destination::Stream(stream) => Ok(stream),
            Destination::Path(file) => File::create(file),
        });
        match opened {
            Ok(file) => Ok(Self::File(path, file)),
            Err(source) => Err(JobError::Write { path, source }.into()),
        }
    }

    /// Writes a line at once: somebody may be waiting for it.
    fn write(&mut self, line: &[u8]) -> Result<(), CliError> {
        let is_terminal = match self {
            Self::Stdout => io::stdout().is_terminal(),
            Self::File(_, file) => file.is_terminal(),
        };
        let mut line = if is_terminal { escape_controls(line) } else { line.to_vec() };
        line.push(b'\n');
        match self {
            Self::Stdout => print(&line),
            Self::File(path, file) => file.write_all(&line).map_err(|source| match source.kind() {
                io::ErrorKind::BrokenPipe => CliError::Closed,
                _ => JobError::Write { path: path.clone(), source }.into(),
            }),
        }
    }

    fn finish(self) -> Result<(), CliError> {
        let Self::File(path, file) = self else { return Ok(()) };
        // Pipes and devices cannot be synced.
        let synced = file.metadata().and_then(|metadata| if metadata.is_file() { file.sync_all() } else { Ok(()) });
        synced.map_err(|source| JobError::Write { path, source }.into())
    }
}

/// Escapes the characters that JSON allows in strings but that terminals act on. The line keeps its meaning as JSON.
fn escape_controls(json: &[u8]) -> Vec<u8> {
    types::text::escape_unprintable(&String::from_utf8_lossy(json)).into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::job::samples;

    #[test]
    fn results_can_go_to_devices_and_pipes() {
        use std::io::Read;
        use std::os::fd::AsRawFd;

        let (mut reader, writer) = io::pipe().unwrap();
        for path in ["/dev/null".to_owned(), format!("/proc/self/fd/{}", writer.as_raw_fd())] {
            let mut sink = Sink::open(Some(path.into())).unwrap();
            sink.write(b"{}").unwrap();
            sink.finish().unwrap();
        }
        let mut line = [0; 3];
        reader.read_exact(&mut line).unwrap();
        assert_eq!(&line, b"{}\n");
        assert!(matches!(Sink::open(Some("-".into())), Ok(Sink::Stdout)));
    }

    #[test]
    fn results_do_not_control_a_terminal() {
        assert_eq!(escape_controls("\"é\u{9b}2J\"".as_bytes()), "\"é\\u009b2J\"".as_bytes());
    }

    #[test]
    fn all_is_well_if_all_succeeded_and_otherwise_some_of_it() {
        for (job, unfetched, expected) in [
            (samples::job(3, 3, 0), 0, Code::Ok),
            (samples::job(3, 3, 0), 1, Code::Partial),
            (samples::job(3, 2, 1), 0, Code::Partial),
            (samples::job(3, 0, 3), 0, Code::Partial),
            (samples::job(3, 2, 0), 0, Code::Partial),
        ] {
            assert_eq!(code(&job, unfetched), expected);
        }
    }
}
