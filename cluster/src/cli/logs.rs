//! `farfork logs`.

use std::process::ExitCode;
use std::time::Duration;

use api::wire::Console;
use clap::Args;

use super::Context;
use super::error::CliError;
use super::names::machine;
use super::output::Output;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Print the console output of a machine, which includes that of its background programs
///
/// A node keeps the last 64 KiB, or 4 KiB of a machine that has ended. The last 4 KiB survive a pause, a move and a rollback.
/// Exits with 5 if some output is no longer kept.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork logs -f a
  farfork logs a3d9 --output json | jq -r .console.tail")]
pub struct Arguments {
    /// Name or ID of the machine
    #[arg(value_name = "MACHINE", value_parser = machine)]
    id: String,
    /// Keep printing new output until the machine exits or is paused
    #[arg(short, long)]
    follow: bool,
}

pub(crate) async fn run(arguments: &Arguments, context: &Context) -> Result<ExitCode, CliError> {
    if arguments.follow && context.output == Output::Json {
        return Err(CliError::Usage {
            message: "--follow prints only text".to_owned(),
            remedy: "omit --output json".to_owned(),
        });
    }
    let (mut id, mut shown, mut has_answered) = (arguments.id.clone(), Shown::default(), false);
    let mut code = types::ExitCode::Ok;
    loop {
        let answer = match context.client.machine(&id).await {
            // The machine has been paused.
            Err(error) if has_answered && error.body().is_one_of(&[api::ErrorCode::NotReady]) => return Ok(code.into()),
            answer => answer?,
        };
        has_answered = true;
        let (dropped_bytes, text) = shown.advance(&answer.value.console);
        if dropped_bytes > 0 {
            stderr_line!("{dropped_bytes} bytes were dropped before this");
            code = types::ExitCode::Partial;
        }
        // A serial port ends its lines with CRLF.
        context.output.deliver(&answer.raw, || text.replace("\r\n", "\n"))?;
        if !arguments.follow || answer.value.machine.ended.is_some() {
            return Ok(code.into());
        }
        // Another machine could take over a name.
        id = answer.value.machine.id.to_string();
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The number of bytes of a console that have been printed or dropped.
#[derive(Default)]
struct Shown(u64);

impl Shown {
    /// Returns the number of bytes that were missed, and the new output.
    fn advance<'a>(&mut self, console: &'a Console) -> (u64, &'a str) {
        // A replacement character stands for an invalid byte.
        let width = |character: char| if character == char::REPLACEMENT_CHARACTER { 1 } else { character.len_utf8() as u64 };
        // The rest of a line break is still to come.
        let tail = console.tail.trim_suffix('\r');
        let end = console.dropped_bytes + tail.chars().map(width).sum::<u64>();
        // After the loss of its node, a rolled-back machine's console starts anew.
        let from = if end < self.0 { 0 } else { self.0 };
        self.0 = end;
        let mut position = console.dropped_bytes;
        let is_new = |(_, character): &(usize, char)| {
            position += width(*character);
            position > from
        };
        let start = tail.char_indices().find(is_new).map_or(tail.len(), |(at, _)| at);
        (console.dropped_bytes.saturating_sub(from), &tail[start..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_printed_once_and_gaps_are_reported() {
        let mut shown = Shown::default();
        for (dropped_bytes, tail, expected) in [
            (0, "é\u{FFFD}a\r", (0, "é\u{FFFD}a")),
            (0, "é\u{FFFD}a\r\nb", (0, "\r\nb")),
            (0, "é\u{FFFD}a\r\nb", (0, "")),
            (6, "bc", (0, "c")),
            (10, "d", (2, "d")),
            (0, "new", (0, "new")),
        ] {
            assert_eq!(shown.advance(&Console { tail: tail.to_owned(), dropped_bytes }), expected);
        }
    }
}
