//! Streams a job's results and progress until it finishes. Results go to stdout, progress to stderr.

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use types::ExitCode as Code;
use types::profile::AVX_HINT;
use uuid::Uuid;

use super::display::Display;
use super::error::JobError;
use super::fetch::Fetcher;
use super::follow::{Follower, ResultHeader, Timeouts};
use crate::cli::destination::Destination;
use crate::cli::error::CliError;
use crate::cli::output::{Output, print};
use crate::cli::{Context, INTERRUPTED};
use api::client::{Client, Parsed};
use api::wire::JobAnswer;

/// Destinations of a job's results and kept files.
#[derive(Clone, Debug, Default, Args)]
pub(in crate::cli) struct Outputs {
    /// Write results to this file, pipe or device instead of standard output
    #[arg(long, value_name = "FILE")]
    pub(in crate::cli) results: Option<PathBuf>,
    /// Save the files that were kept from each task in DIR/TASK/, in place of anything that is there
    #[arg(long, value_name = "DIR")]
    pub(in crate::cli) files: Option<PathBuf>,
    /// Whether the user has given `--output-limit`. The results say so too, unless that limit equals the default.
    #[arg(skip)]
    pub(in crate::cli) allows_cuts: bool,
}

impl Outputs {
    /// Checks the destinations before a job is submitted. Creates the directory for files, but leaves earlier results as they are.
    pub(in crate::cli) fn check_writable(&self) -> Result<(), JobError> {
        let failed = |path: &Path, source: io::Error| JobError::Write { path: path.to_owned(), source };
        if let Some(directory) = &self.files {
            std::fs::create_dir_all(directory).map_err(|error| failed(directory, error))?;
        }
        let Some(path) = self.results.as_deref().filter(|path| *path != Path::new("-")) else { return Ok(()) };
        let checked = match path.metadata() {
            Err(_) => rustix::fs::access(path.with_file_name("."), rustix::fs::Access::WRITE_OK).map_err(io::Error::from),
            Ok(found) if !path.is_symlink() && (found.is_file() || found.is_dir()) => {
                File::options().write(true).open(path).map(drop)
            }
            // Opening a pipe has effects, and a link may stand for an inherited descriptor.
            Ok(_) => Ok(()),
        };
        checked.map_err(|error| failed(path, error))
    }

    /// Refuses a directory for files that has those of a task which this run lacks. They would pass for its results.
    pub(in crate::cli) fn check_no_other_tasks(&self, tasks: usize) -> Result<(), JobError> {
        // A directory that cannot be read is reported when it is written.
        let entries = self.files.iter().filter_map(|directory| directory.read_dir().ok()).flatten().flatten();
        for entry in entries {
            let task = entry.file_name().to_str().and_then(|name| name.parse::<usize>().ok());
            if task.is_some_and(|task| task >= tasks) && entry.path().is_dir() {
                return Err(JobError::OtherTask { path: entry.path(), tasks });
            }
            if task.is_some_and(|task| task < tasks) && !super::fetch::is_replaceable(&entry.path()) {
                return Err(JobError::NotADownload { path: entry.path() });
            }
        }
        Ok(())
    }
}

/// Prints a job's results and progress until it finishes. The job keeps running if this command is interrupted.
pub(in crate::cli) async fn attach(job: &JobAnswer, to: Outputs, quiet: bool, context: &Context) -> Result<ExitCode, CliError> {
    let id = job.job.id;
    let followed = unless_interrupted(id, follow(&context.client, job, to, quiet, Timeouts::default())).await;
    let is_unwritable =
        |error: &CliError| matches!(error, CliError::Closed) || matches!(error.downcast_ref(), Some(JobError::Write { .. }));
    if followed.as_ref().is_err_and(is_unwritable) {
        print_reattach_hint(id);
    }
    followed
}

/// Runs `work`. On Ctrl-C, prints how to reattach to the job.
pub(super) async fn unless_interrupted(
    job: Uuid,
    work: impl Future<Output = Result<ExitCode, CliError>>,
) -> Result<ExitCode, CliError> {
    tokio::select! {
        done = work => done,
        _ = tokio::signal::ctrl_c() => {
            print_reattach_hint(job);
            Ok(ExitCode::from(INTERRUPTED))
        }
    }
}

pub(super) fn print_reattach_hint(job: Uuid) {
    stderr_line!("job {job} keeps running; reattach with: farfork job attach {job}");
}

/// Prints all results as they arrive, then a summary.
pub(super) async fn follow(
    client: &Client,
    job: &JobAnswer,
    to: Outputs,
    quiet: bool,
    timeouts: Timeouts,
) -> Result<ExitCode, CliError> {
    to.check_no_other_tasks(job.job.tasks as usize)?;
    let follower = Follower::new(client, job.job.id, timeouts);
    let fetcher = to.files.map(|directory| Fetcher::start(client, job.job.id, &directory, timeouts)).transpose()?;
    let mut sink = Sink::open(to.results)?;
    let display = RefCell::new(Display::start(quiet));
    display.borrow_mut().show(job);
    let incomplete = Incomplete::default();
    let results = follower.results(job.job.tasks, |line, header| {
        incomplete.record(header);
        if let Some(fetcher) = &fetcher {
            fetcher.fetch(header, header.task);
        }
        display.borrow().aside(|| sink.write(line))
    });
    // Also read the job's progress events, whose count of finished tasks shows whether results are missing. If the event stream
    // fails permanently, stop waiting for results.
    let events = async {
        match follower.events(|answer| display.borrow_mut().show(answer)).await {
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
    let unfetched = unfetched + incomplete.report(to.allows_cuts);
    let ended = follower.ended().await?.value;
    let summary = display.borrow_mut().summary(&ended);
    drop(display);
    if !quiet {
        stderr_text!("{summary}");
    }
    Ok(exit_code(&ended, unfetched))
}

/// Waits until a job has finished. Prints no results, but checks that they are complete.
pub(super) async fn wait(job: &JobAnswer, quiet: bool, context: &Context) -> Result<ExitCode, CliError> {
    let follower = Follower::new(&context.client, job.job.id, Timeouts::default());
    let mut display = Display::start(quiet);
    display.show(job);
    follower.events(|answer| display.show(answer)).await?;
    let Parsed { raw, value } = follower.ended().await?;
    let summary = display.summary(&value);
    drop(display);
    match context.output {
        Output::Json => context.output.answer(&raw, String::new)?,
        Output::Table if !quiet => stderr_text!("{summary}"),
        Output::Table => {}
    }

    let incomplete = Incomplete::default();
    if code(&value, 0) == Code::Ok {
        let check = |_: &[u8], header: ResultHeader| {
            incomplete.record(header);
            Ok(())
        };
        follower.minimal().results_so_far(value.job.tasks, check).await?;
    }
    Ok(exit_code(&value, incomplete.report(false)))
}

/// Prints the results available now or, with `follows`, all results as they arrive.
pub(super) async fn results(job: &JobAnswer, follows: bool, to: Outputs, context: &Context) -> Result<ExitCode, CliError> {
    to.check_no_other_tasks(job.job.tasks as usize)?;
    let (client, id, timeouts) = (&context.client, job.job.id, Timeouts::default());
    let follower = Follower::new(client, id, timeouts);
    let fetcher = to.files.map(|directory| Fetcher::start(client, id, &directory, timeouts)).transpose()?;
    let mut sink = Sink::open(to.results)?;
    let incomplete = Incomplete::default();
    let take = |line: &[u8], header: ResultHeader| {
        incomplete.record(header);
        if let Some(fetcher) = &fetcher {
            fetcher.fetch(header, header.task);
        }
        sink.write(line)
    };
    if follows {
        follower.with_events(follower.results(job.job.tasks, take)).await?;
    } else {
        follower.results_so_far(job.job.tasks, take).await?;
    }
    sink.finish()?;
    let unfetched = match fetcher {
        Some(fetcher) => fetcher.finish().await,
        None => 0,
    };
    Ok(if unfetched + incomplete.report(to.allows_cuts) == 0 { Code::Ok.into() } else { Code::Partial.into() })
}

/// Returns success only if all tasks succeeded and all their output was fetched.
fn exit_code(job: &JobAnswer, unfetched: usize) -> ExitCode {
    code(job, unfetched).into()
}

fn code(job: &JobAnswer, unfetched: usize) -> Code {
    let is_all = job.job.is_ended && job.job.counts.succeeded == job.job.tasks;
    if is_all && unfetched == 0 { Code::Ok } else { Code::Partial }
}

/// Counts of the results that lack some of their task's output, and whether a task may need AVX.
#[derive(Default)]
pub(super) struct Incomplete {
    lost: Cell<usize>,
    cut: Cell<usize>,
    /// Those of `cut` whose job has set its own limit.
    cut_on_request: Cell<usize>,
    lacking_files: Cell<usize>,
    needs_avx: Cell<bool>,
}

impl Incomplete {
    pub(super) fn record(&self, header: ResultHeader) {
        self.lost.update(|count| count + usize::from(header.is_output_lost));
        self.cut.update(|count| count + usize::from(header.cut_bytes > 0));
        self.cut_on_request.update(|count| count + usize::from(header.cut_bytes > 0 && header.is_cut_requested));
        self.lacking_files.update(|count| count + usize::from(header.lacks_files));
        self.needs_avx.update(|needs_avx| needs_avx || header.needs_avx);
    }

    /// Says what is missing, and returns the number of results that count as incomplete.
    pub(super) fn report(&self, allows_cuts: bool) -> usize {
        let lost = self.lost.get();
        if lost > 0 {
            stderr_line!("{lost} results have no output: no reachable node has it");
        }

        let cut = self.cut.get();
        if cut > 0 {
            stderr_line!("the output or files of {cut} results were cut off: raise --output-limit of `farfork run`");
        }

        let lacking_files = self.lacking_files.get();
        if lacking_files > 0 {
            stderr_line!("{lacking_files} results lack a path of --keep; their field `detail` names it");
        }

        if self.needs_avx.get() {
            stderr_line!("hint: {AVX_HINT}");
        }

        let unwanted_cuts = if allows_cuts { 0 } else { cut - self.cut_on_request.get() };
        lost + lacking_files + unwanted_cuts
    }
}

/// Where the job's result lines are written.
pub(super) enum Sink {
    Stdout,
    File(PathBuf, File),
}

impl Sink {
    pub(super) fn open(path: Option<PathBuf>) -> Result<Self, CliError> {
        let Some(path) = path.filter(|path| path != Path::new("-")) else { return Ok(Self::Stdout) };
        let opened = Destination::of(&path).and_then(|destination| match destination {
            Destination::Stream(stream) => Ok(stream),
            Destination::Path(file) => crate::cli::destination::create_private(&file),
        });
        match opened {
            Ok(file) => Ok(Self::File(path, file)),
            Err(source) => Err(JobError::Write { path, source }.into()),
        }
    }

    /// Writes a line without buffering, since a reader may be waiting for it.
    pub(super) fn write(&mut self, line: &[u8]) -> Result<(), CliError> {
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

    pub(super) fn finish(self) -> Result<(), CliError> {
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
    fn exit_code_is_partial_unless_all_succeeded() {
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

    #[test]
    fn only_a_cut_that_was_requested_is_no_failure() {
        for (result, expected) in [
            (r#"{"task":0}"#, 0),
            (r#"{"task":0,"cut_bytes":1}"#, 1),
            (r#"{"task":0,"cut_bytes":1,"is_cut_requested":true}"#, 0),
            (r#"{"task":0,"cut_bytes":1,"is_cut_requested":true,"lacks_files":true}"#, 1),
            (r#"{"task":0,"lacks_files":true}"#, 1),
            (r#"{"task":0,"is_output_lost":true}"#, 1),
        ] {
            let incomplete = Incomplete::default();
            incomplete.record(serde_json::from_str(result).unwrap());
            assert_eq!(incomplete.report(false), expected, "{result}");
        }
    }

    #[test]
    fn files_of_a_larger_job_are_not_mixed_in() {
        let at = tempfile::tempdir().unwrap();
        std::fs::create_dir(at.path().join("2")).unwrap();
        let to = Outputs { files: Some(at.path().to_owned()), ..Outputs::default() };

        to.check_no_other_tasks(3).unwrap();
        assert!(matches!(to.check_no_other_tasks(2), Err(JobError::OtherTask { .. })));

        std::fs::write(at.path().join("2/own"), "").unwrap();
        assert!(matches!(to.check_no_other_tasks(3), Err(JobError::NotADownload { .. })));
    }

    #[test]
    fn avx_hint_is_found_in_the_details_of_a_result() {
        let needs_avx = |result: serde_json::Value| serde_json::from_value::<ResultHeader>(result).unwrap().needs_avx;

        assert!(needs_avx(serde_json::json!({ "task": 0, "detail": format!("a file is missing; {AVX_HINT}") })));
        assert!(!needs_avx(serde_json::json!({ "task": 0, "detail": "a file is missing" })));
        assert!(!needs_avx(serde_json::json!({ "task": 0, "status": 132 })));
    }
}
