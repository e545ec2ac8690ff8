//! What verbs print: tables for people, or exactly what the API answered.

use std::io::{self, Write};
use std::process::ExitCode;

use clap::ValueEnum;
use comfy_table::{CellAlignment, Table, presets};
use types::ExitCode as Code;
use types::text::is_unprintable;
use uuid::Uuid;

use super::error::CliError;
use ::node::ShortId;
use ::node::guest::words::OWN_FAILURE;
use api::wire::ErrorAnswer;
pub(crate) use types::text::printable;

/// The format of the answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// For people
    Table,
    /// For programs: what the API answers
    Json,
}

impl Output {
    /// Prints an answer.
    ///
    /// # Errors
    /// [`CliError::Closed`], [`CliError::Print`].
    pub fn answer(self, raw: &[u8], for_people: impl FnOnce() -> String) -> Result<(), CliError> {
        match self {
            Self::Json => {
                print(raw)?;
                print(b"\n")
            }
            Self::Table => print(printable(&for_people()).as_bytes()),
        }
    }
}

impl CliError {
    /// Says what went wrong on stderr, and returns the exit code.
    pub(crate) fn report(&self, output: Output) -> ExitCode {
        if matches!(self, Self::Closed) {
            // `farfork ls | head` is no failure.
            return Code::Ok.into();
        }
        let body = self.body();
        match output {
            Output::Table => eprintln!("{}", printable(&format!("error: {}\n  try: {}", body.message, body.remedy))),
            Output::Json => {
                let answer = ErrorAnswer { error: body };
                eprintln!("{}", serde_json::to_string(&answer).unwrap_or_else(|_| self.to_string()));
            }
        }
        self.code().into()
    }

    /// Like [`CliError::report`], for a verb whose exit code is otherwise the guest's.
    pub(crate) fn report_beside_guests(&self, output: Output) -> ExitCode {
        let code = self.report(output);
        match self {
            Self::Closed => code,
            Self::Guest(error) => ExitCode::from(error.exit_status()),
            _ => ExitCode::from(OWN_FAILURE),
        }
    }
}

/// Prints to stdout.
///
/// # Errors
/// [`CliError::Closed`] if nobody reads it any more, which is no failure; [`CliError::Print`].
pub fn print(bytes: &[u8]) -> Result<(), CliError> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes).and_then(|()| stdout.flush()).map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => CliError::Closed,
        _ => CliError::Print(error),
    })
}

/// As [`printable`], for a cell or field: it cannot add lines or move columns either.
pub(crate) fn one_line(text: &str) -> String {
    text.chars().map(|c| if is_unprintable(c) { '\u{FFFD}' } else { c }).collect()
}

/// A table without lines; the columns of `numbers` are aligned to the right.
pub(crate) fn table<const N: usize>(head: [&str; N], numbers: &[usize], rows: Vec<[String; N]>) -> String {
    table_of(&head, numbers, rows.into_iter().map(Vec::from))
}

/// Like [`table`], for a number of columns that is only known at run time.
pub(crate) fn table_of(head: &[&str], numbers: &[usize], rows: impl Iterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(head.to_vec());
    for row in rows {
        table.add_row(row.iter().map(|cell| one_line(cell)).collect::<Vec<_>>());
    }
    for (position, column) in table.column_iter_mut().enumerate() {
        // No space before the first column, two between columns.
        column.set_padding((0, 2));
        if numbers.contains(&position) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    let mut text = table.trim_fmt();
    text.push('\n');
    text
}

/// A duration for people, from microseconds.
pub(crate) fn time(us: u64) -> String {
    match us {
        0..1_000 => format!("{us} us"),
        1_000..1_000_000 => format!("{}.{} ms", us / 1_000, us % 1_000 / 100),
        _ => format!("{}.{:02} s", us / 1_000_000, us % 1_000_000 / 10_000),
    }
}

/// The short form of an id for a table.
pub(crate) fn short(id: &Uuid) -> String {
    ShortId::of(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_commands_the_terminal() {
        assert_eq!(printable("ok\n\u{1b}[2Jgone\r\u{9b}K\n"), "ok\n\u{FFFD}[2Jgone\u{FFFD}\u{FFFD}K\n");
    }

    #[test]
    fn a_cell_cannot_add_rows_or_reorder_its_line() {
        let text = table(["A", "B"], &[], vec![["x\ny\tz".to_owned(), "\u{202E}é\u{2028}\"".to_owned()]]);
        assert_eq!(text.lines().collect::<Vec<_>>(), ["A      B", "x\u{FFFD}y\u{FFFD}z  \u{FFFD}é\u{FFFD}\""]);
        assert_eq!(printable("a\tb\u{2066}\n"), "a\tb\u{FFFD}\n");
    }
}
