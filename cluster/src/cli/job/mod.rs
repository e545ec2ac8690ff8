//! `farfork job`, and the code that it shares with `farfork run`.
//!
//! | module | contents |
//! |---|---|
//! | [`spec`], [`request`] | the job described by flags and a job file, and its API request |
//! | [`limits`], [`inputs`], [`sheet`], [`pack`] | parsing and limits of its settings, inputs and files |
//! | [`checks`] | errors and warnings about placeholders |
//! | [`file`] | job files |
//! | [`follow`], [`stream`] | submitting and following, with retries |
//! | [`attach`], [`fetch`] | results, files, the exit code |
//! | [`per_template`] | container images, other sizes, and a template for each task |
//! | [`tally`], [`display`] | progress and summary |

pub(super) mod attach;
mod checks;
pub(super) mod display;
mod error;
mod fetch;
pub mod file;
pub(super) mod follow;
mod inputs;
pub mod limits;
mod lints;
mod pack;
pub(super) mod per_template;
mod request;
#[cfg(test)]
mod samples;
mod sheet;
pub mod spec;
mod stream;
mod tally;

use std::io::{IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, Subcommand};
use uuid::Uuid;

use super::error::CliError;
use super::names::id;
use super::output::{Output, listing, one_line, print, printable, short, table, time};
use super::{Context, INTERRUPTED, size};
use api::client::Parsed;
use api::wire::{JobAnswer, JobRow, JobsAnswer, LogQuery};
use attach::{Incomplete, Outputs};
pub use error::JobError;

/// Interval at which a task's output is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// List, follow and cancel jobs, which `farfork run` submits
///
/// JOB is the ID of a job, or its last 4 or more digits. Jobs run in the cluster, whether or not a command follows them. A job is
/// kept for a day after it has finished.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork job ls
  farfork job show beef
  farfork job attach beef > results.jsonl     # reattach, as if `farfork run` had not been interrupted
  farfork job wait beef && farfork job results beef --files ./out
  farfork job cancel beef")]
pub struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List jobs, oldest first, including those that finished within a day
    #[command(after_help = "Example:\n  farfork job ls --output json | jq -r '.jobs[].id'")]
    Ls,
    /// Show a job's tasks by state, why tasks failed or are waiting, and the progress on each node
    #[command(after_help = "Example:\n  farfork job show beef")]
    Show {
        #[command(flatten)]
        job: Job,
    },
    /// Print the output of a task. Exits with 5 if the task has finished, and the default limit has cut off its output
    #[command(after_help = "Examples:\n  farfork job logs beef 17\n  farfork job logs beef 17 -f")]
    Logs {
        #[command(flatten)]
        job: Job,
        /// Number of the task, counted from 0
        task: u32,
        /// Keep printing until the task has finished
        #[arg(short, long)]
        follow: bool,
    },
    /// Wait until a job has finished; exit with 0 if all of its tasks succeeded with complete results, and with 5 if not
    #[command(after_help = "Example:\n  farfork job wait beef && echo all is well")]
    Wait {
        #[command(flatten)]
        job: Job,
        /// Print nothing
        #[arg(short, long)]
        quiet: bool,
    },
    /// Cancel a job: unfinished tasks are killed with the reason KILLED, and keep their output and files
    #[command(after_help = "Example:\n  farfork job cancel beef")]
    Cancel {
        #[command(flatten)]
        job: Job,
    },
    /// Print the results so far in task order, one JSON object per line
    #[command(after_help = "\
Examples:
  farfork job results beef | jq -r 'select(.is_success | not) | .task'
  farfork job results beef --follow --files ./out")]
    Results {
        #[command(flatten)]
        job: Job,
        /// Print each result as its task finishes, until all have finished
        #[arg(short, long)]
        follow: bool,
        #[command(flatten)]
        to: Outputs,
    },
    /// Remove a job that has finished, with its results
    #[command(after_help = "Example:\n  farfork job rm beef")]
    Rm {
        #[command(flatten)]
        job: Job,
    },
    /// Follow a job as `farfork run` does, with its results and progress. Exits with 5 if a task failed or output is missing
    #[command(after_help = "Example:\n  farfork job attach beef > results.jsonl")]
    Attach {
        #[command(flatten)]
        job: Job,
        #[command(flatten)]
        to: Outputs,
        /// Print no progress and no summary
        #[arg(short, long)]
        quiet: bool,
    },
}

/// The job that a subcommand acts on.
#[derive(Debug, Args)]
struct Job {
    /// ID of the job, or its last 4 or more digits
    #[arg(value_name = "JOB", value_parser = id)]
    job: String,
}

impl Job {
    async fn get(&self, context: &Context) -> Result<Parsed<JobAnswer>, CliError> {
        Ok(context.client.job(&self.job).await?)
    }
}

/// Runs `farfork job`. On Ctrl-C, subcommands that follow a job print how to reattach.
pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    match arguments.command {
        Command::Attach { job, to, quiet } => {
            let job = or_interrupted(job.get(context)).await?;
            let Some(job) = job else { return Ok(ExitCode::from(INTERRUPTED)) };
            attach::attach(&job.value, to, quiet, context).await
        }
        Command::Wait { job, quiet } => {
            let job = or_interrupted(job.get(context)).await?;
            let Some(job) = job else { return Ok(ExitCode::from(INTERRUPTED)) };
            attach::unless_interrupted(job.value.job.id, attach::wait(&job.value, quiet, context)).await
        }
        command => Ok(or_interrupted(run_simple(command, context)).await?.unwrap_or(ExitCode::from(INTERRUPTED))),
    }
}

/// Runs `work`. Returns `None` on Ctrl-C.
pub(super) async fn or_interrupted<T>(work: impl Future<Output = Result<T, CliError>>) -> Result<Option<T>, CliError> {
    tokio::select! {
        done = work => done.map(Some),
        _ = tokio::signal::ctrl_c() => Ok(None),
    }
}

async fn run_simple(command: Command, context: &Context) -> Result<ExitCode, CliError> {
    let Context { client, output } = context;
    match command {
        Command::Ls => {
            let answer = client.list_jobs().await?;
            output.answer(&answer.raw, || listed(&answer.value))?;
        }
        Command::Show { job } => {
            let answer = job.get(context).await?;
            output.answer(&answer.raw, || shown(&answer.value))?;
        }
        Command::Logs { job, task, follow } => return listing(logs(&job, task, follow, context).await),
        Command::Cancel { job } => {
            let answer = client.cancel_job(&job.job).await?;
            output.answer(&answer.raw, || format!("{}\n", in_short(&answer.value.job)))?;
        }
        Command::Results { job, follow, to } => {
            let job = job.get(context).await?;
            let is_export = to.files.is_some() || to.results.is_some();
            let outcome = attach::results(&job.value, follow, to, context).await;
            return if is_export { outcome } else { listing(outcome) };
        }
        Command::Rm { job } => {
            let answer = client.remove_job(&job.job).await?;
            output.answer(&answer.raw, || format!("{}\n", answer.value.removed))?;
        }
        Command::Attach { .. } | Command::Wait { .. } => unreachable!("`run` handles the subcommands that follow a job"),
    }
    Ok(types::ExitCode::Ok.into())
}

async fn logs(job: &Job, task: u32, follow: bool, context: &Context) -> Result<ExitCode, CliError> {
    // Use the full ID from here on: a suffix could become ambiguous later.
    let id = job.get(context).await?.value.job.id;
    let (mut stdout, mut stderr) = (0, 0);
    loop {
        let Parsed { raw, value: log } = context.client.task_log(&id.to_string(), task, LogQuery { stdout, stderr }).await?;
        match context.output {
            Output::Json => context.output.deliver(&raw, String::new)?,
            Output::Table => {
                print(&for_terminal(read(id, &log.stdout)?, std::io::stdout().is_terminal()))?;
                let said = for_terminal(read(id, &log.stderr)?, std::io::stderr().is_terminal());
                std::io::stderr().lock().write_all(&said).unwrap_or_default();
            }
        }

        if log.is_all {
            let header = follow::Follower::new(&context.client, id, follow::Timeouts::default()).result_of(task).await?;
            let incomplete = Incomplete::default();
            incomplete.record(follow::ResultHeader { lacks_files: false, needs_avx: false, ..header });
            return Ok(if incomplete.report(false) == 0 { types::ExitCode::Ok } else { types::ExitCode::Partial }.into());
        }
        if !follow {
            return Ok(types::ExitCode::Ok.into());
        }

        (stdout, stderr) = (log.next_stdout, log.next_stderr);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn read(job: Uuid, base64: &str) -> Result<Vec<u8>, JobError> {
    STANDARD.decode(base64).map_err(|error| JobError::InvalidResponse { job, why: format!("a log: {error}") })
}

/// Makes guest output safe to print on a terminal. Output for a file or pipe is returned unchanged.
fn for_terminal(bytes: Vec<u8>, is_terminal: bool) -> Vec<u8> {
    if !is_terminal {
        return bytes;
    }
    let lines = String::from_utf8_lossy(&bytes).replace("\r\n", "\n");
    // Keep tabs: they are common and harmless.
    let parts: Vec<String> = lines.split('\t').map(printable).collect();
    parts.join("\t").into_bytes()
}

fn listed(answer: &JobsAnswer) -> String {
    let rows = answer.jobs.iter().map(|job| {
        [
            short(&job.id),
            one_line(job.name.as_deref().unwrap_or("-")),
            job.template.clone(),
            state(job).to_owned(),
            job.tasks.to_string(),
            job.counts.succeeded.saturating_add(job.counts.failed).to_string(),
            job.failed().to_string(),
            size::in_short(Duration::from_millis(job.age_ms)),
        ]
    });
    table(["JOB", "NAME", "TEMPLATE", "STATE", "TASKS", "DONE", "FAILED", "AGE"], &[4, 5, 6, 7], rows.collect())
}

fn state(job: &JobRow) -> &'static str {
    match job.is_ended {
        true if job.cancelled > 0 => "cancelled",
        true if job.counts.failed > 0 => "failed",
        true => "succeeded",
        false if job.counts.placed == 0 => "waiting",
        false => "running",
    }
}

/// Describes a job in one line.
fn in_short(job: &JobRow) -> String {
    let counts = job.counts;
    let going = if job.is_ended { String::new() } else { format!(", {} waiting, {} placed", counts.waiting, counts.placed) };
    let (id, tasks, state) = (short(&job.id), job.tasks, state(job));
    format!(
        "job {id}: {state}; of {tasks} tasks {} succeeded, {} failed{}{going}",
        counts.succeeded,
        job.failed(),
        display::cancelled(job)
    )
}

fn shown(answer: &JobAnswer) -> String {
    let job = &answer.job;
    let line = |name: &str, value: &str| format!("{name:<10} {}\n", one_line(value));
    let mut text = line("job", &job.id.to_string());
    text.push_str(&job.name.as_ref().map_or_else(String::new, |name| line("name", name)));
    text.push_str(&line("template", &format!("{}, image {}", job.template, job.image.get(..12).unwrap_or(&job.image))));
    text.push_str(&line("does", &job.about));
    text.push_str(&line("submitted", &format!("by {} of {}", job.submitted_by, job.tenant)));
    let for_ms = time(job.for_ms.saturating_mul(1_000));
    text.push_str(&line("state", &format!("{}, {} {for_ms}", state(job), if job.is_ended { "took" } else { "for" })));
    let api::wire::TaskCounts { waiting, placed, succeeded, .. } = job.counts;
    let failed = job.failed();
    let tasks = format!("{}: {waiting} waiting, {placed} placed, {succeeded} succeeded, {failed} failed", job.tasks);
    text.push_str(&line("tasks", &format!("{tasks}{}", display::cancelled(job))));
    for failure in display::failures(answer) {
        text.push_str(&line("failed", &failure));
    }
    for why in &answer.why_waiting {
        text.push_str(&line("waits", why));
    }
    if !answer.nodes.is_empty() {
        let rows = answer.nodes.iter().map(|node| {
            let of = |value: fn(&api::wire::JobHere) -> String| node.here.as_ref().map_or("?".to_owned(), value);
            [
                node.name.clone(),
                node.placed.to_string(),
                of(|here| here.running.to_string()),
                node.succeeded.to_string(),
                node.failed.to_string(),
                of(|here| format!("{}+{}+{}", here.local, here.remote, here.settled)),
                of(|here| format!("{} of {}", size::bytes(here.wire_bytes), size::bytes(here.image_bytes))),
            ]
        });
        let head = ["NODE", "PLACED", "RUNNING", "SUCCEEDED", "FAILED", "LOCAL+REMOTE+SETTLED", "STREAMED"];
        text.push_str(&table(head, &[1, 2, 3, 4], rows.collect()));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_is_shown_in_words() {
        let mut answer = samples::job(10, 4, 1);
        assert_eq!(in_short(&answer.job), "job deadbeef: running; of 10 tasks 4 succeeded, 1 failed, 0 waiting, 5 placed");
        answer.why_waiting = vec!["node-b: no room".to_owned()];
        let text = shown(&answer);
        assert!(text.contains("failed     1 by EXIT\n") && text.contains("waits      node-b: no room\n"), "{text}");
        answer.why_waiting = vec!["lacks a=\nstate      succeeded\u{1b}[2J".to_owned()];
        assert!(shown(&answer).contains("waits      lacks a=\u{FFFD}state"), "a label cannot add a line");
        let listed = listed(&JobsAnswer { jobs: vec![answer.job] });
        assert!(listed.lines().nth(1).unwrap().starts_with("deadbeef  square  python    running     10     5       1  "));
        assert_eq!(state(&samples::job(3, 3, 0).job), "succeeded");
    }

    #[test]
    fn cancelled_tasks_have_not_failed() {
        let mut answer = samples::job(10, 4, 6);
        answer.job.cancelled = 5;
        answer.reasons = [("EXIT".to_owned(), 1), ("KILLED".to_owned(), 5)].into();

        assert_eq!(in_short(&answer.job), "job deadbeef: cancelled; of 10 tasks 4 succeeded, 1 failed, 5 cancelled");
        assert!(!shown(&answer).contains("KILLED"));
        let summary = display::Display::start(true).summary(&answer);
        assert_eq!(summary, "10 tasks in 4.21 s: 4 succeeded, 1 failed (1 by EXIT), 5 cancelled\n");
    }

    #[test]
    fn task_output_is_sanitized_only_for_terminals() {
        let said = b"a\tb\r\n\x1B[2J\xFF\n".to_vec();
        assert_eq!(for_terminal(said.clone(), false), said);
        assert_eq!(for_terminal(said, true), "a\tb\n\u{FFFD}[2J\u{FFFD}\n".as_bytes());
    }
}
