//! `farfork watch`.

use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};

use super::error::CliError;
use super::names::machine_or_image;
use super::output::{Output, print, printable, unless_closed};
use super::{Context, size};
use api::client::{Client, Found};
use api::wire::{ErrorBody, Failed, Residency};

/// Interval at which the node is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum time between two lines of progress, where there is no progress bar.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// Wait until all memory of an image is on this node, and show the progress
///
/// Given a machine, watches its image. Exits with 0 once the image is settled, so that its machines no longer depend on other
/// nodes. Exits with 4 if no remaining node has the missing memory.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork watch a3d9e37c
  farfork watch a3d9e37c --timeout 60s && echo settled
  farfork watch a3d9e37c --output json      # one JSON object per line, on every change")]
pub struct Arguments {
    /// Name or ID of a machine, or ID or digest of an image
    #[arg(value_name = "MACHINE|IMAGE", value_parser = machine_or_image)]
    id: String,
    /// Maximum time to wait [default: unlimited]
    #[arg(long, value_name = "TIME", value_parser = size::duration)]
    timeout: Option<Duration>,
}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let Arguments { id, timeout } = arguments;
    let began = Instant::now();
    let watched = Watched::find(&id, &context.client).await?;
    let mut display = Display::new(context.output);
    loop {
        // There is no residency to watch once the machine has exited or the image was removed.
        let Some(residency) = watched.residency(&context.client).await? else {
            let remedy = "run `farfork ls --all` to see why the machine exited";
            return Err(CliError::refused("GONE", format!("{id} has exited or was removed"), remedy));
        };
        unless_closed(display.show(&residency, Instant::now()))?;
        if let Some(Failed { reason, detail }) = residency.failed {
            let message = format!("the remaining memory of image {id} cannot be fetched: {reason}: {detail}");
            let lost = CliError::refused("LOST", message, "fork again from a node that has the complete image");
            return Err(CliError::Refused(Box::new(ErrorBody { reason: Some(reason), ..lost.body() })));
        }
        if residency.is_settled {
            return Ok(types::ExitCode::Ok.into());
        }
        if let Some(deadline) = timeout.filter(|timeout| began.elapsed() >= *timeout) {
            let message =
                format!("{id} has not settled within {} ms: {} % is resident", deadline.as_millis(), residency.settled_percent);
            let remedy = "the transfer continues: run `farfork watch` again; `farfork show` lists the source nodes";
            return Err(CliError::refused("DEADLINE_EXCEEDED", message, remedy));
        }
        let left = timeout.map_or(POLL_INTERVAL, |timeout| timeout.saturating_sub(began.elapsed()));
        tokio::time::sleep(POLL_INTERVAL.min(left)).await;
    }
}

/// The watched machine or image. Holds the full ID, because an ID suffix could become ambiguous while watching.
enum Watched {
    Machine(String),
    Image(String),
}

impl Watched {
    async fn find(id: &str, client: &Client) -> Result<Self, CliError> {
        Ok(match client.find(id).await? {
            Found::Machine(answer) => Self::Machine(answer.value.machine.id.to_string()),
            Found::Image(answer) => Self::Image(answer.value.id.to_string()),
        })
    }

    async fn residency(&self, client: &Client) -> Result<Option<Residency>, CliError> {
        Ok(match self {
            Self::Machine(id) => client.machine(id).await?.value.residency,
            Self::Image(id) => client.image(id).await?.value.residency,
        })
    }
}

/// Progress output: a bar on a terminal, text lines elsewhere, or JSON objects.
struct Display {
    output: Output,
    bar: Option<ProgressBar>,
    shown: Option<Residency>,
    last_line_at: Option<Instant>,
}

impl Display {
    fn new(output: Output) -> Self {
        let is_for_people = output == Output::Table && std::io::stderr().is_terminal();
        let bar = is_for_people.then(|| {
            let template = "{bar:30} {percent:>3} %  {bytes} of {total_bytes}, {msg}, {eta} left";
            let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
            ProgressBar::new(0).with_style(style)
        });
        Self { output, bar, shown: None, last_line_at: None }
    }

    fn show(&mut self, residency: &Residency, now: Instant) -> Result<(), CliError> {
        if self.shown.as_ref() == Some(residency) {
            return Ok(());
        }

        let is_last = residency.is_settled || residency.failed.is_some();
        if self.output == Output::Table && self.bar.is_none() && !is_last {
            if self.last_line_at.is_some_and(|then| now < then + LINE_INTERVAL) {
                return Ok(());
            }
            self.last_line_at = Some(now);
        }

        self.shown = Some(residency.clone());
        match (&self.bar, self.output) {
            (_, Output::Json) => {
                let line = serde_json::to_string(residency).expect("residency serializes to JSON");
                print(format!("{line}\n").as_bytes())
            }
            (Some(bar), Output::Table) if !is_last => {
                bar.set_length(residency.data_bytes);
                bar.set_position(residency.resident_bytes);
                bar.set_message(format!("{} faults", residency.faults));
                Ok(())
            }
            (bar, Output::Table) => {
                bar.iter().for_each(ProgressBar::finish_and_clear);
                print(printable(&line(residency)).as_bytes())
            }
        }
    }
}

fn line(residency: &Residency) -> String {
    let Residency { resident_bytes, data_bytes, wire_bytes, faults, children, .. } = residency;
    let (here, all, wire) = (size::bytes(*resident_bytes), size::bytes(*data_bytes), size::bytes(*wire_bytes));
    let settled = residency.in_short();
    format!("settled: {settled}, {here} of {all}, {wire} on the wire, {faults} faults, {children} children\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_progress_are_rare_but_the_last_is_printed() {
        let mut display = Display { output: Output::Table, bar: None, shown: None, last_line_at: None };
        let began = Instant::now();

        let mut printed = Vec::new();
        for poll in 0..=30_u32 {
            let residency = serde_json::json!({
                "settled_percent": poll, "is_settled": poll == 30, "data_bytes": 30, "resident_bytes": poll, "remote_bytes": 0,
                "faults": 0, "wire_bytes": 0, "children": 1, "sources": [],
            });
            let residency: Residency = serde_json::from_value(residency).unwrap();
            display.show(&residency, began + POLL_INTERVAL * poll).unwrap();
            if display.shown == Some(residency) {
                printed.push(poll);
            }
        }
        assert_eq!(printed, [0, 25, 30]);
    }
}
