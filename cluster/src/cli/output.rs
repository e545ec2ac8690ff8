//! Output of subcommands: tables, the API's JSON, and errors.

use std::io::{self, Write};
use std::process::ExitCode;

use clap::ValueEnum;
use comfy_table::{CellAlignment, Table, presets};
use types::text::is_unprintable;
use uuid::Uuid;

use super::error::CliError;
use agent::client::FARFORK_FAILURE_STATUS;
use api::ShortId;
use api::wire::ErrorAnswer;
pub(crate) use types::text::printable;

/// Exit code of a subcommand whose output was cut short by its reader: 128 plus SIGPIPE.
pub(super) const BROKEN_PIPE: u8 = 141;

/// Output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// Human-readable text
    Table,
    /// The API's JSON response, for programs
    Json,
}

impl Output {
    /// Prints a result in this format: the API's response body `raw` for JSON, or the text from `to_text` for a table.
    ///
    /// # Errors
    /// [`CliError::Print`] if stdout cannot be written. A reader that has closed it is ignored.
    pub fn answer(self, raw: &[u8], to_text: impl FnOnce() -> String) -> Result<(), CliError> {
        unless_closed(self.deliver(raw, to_text))
    }

    /// Like [`Self::answer`], but fails with [`CliError::Closed`]: for a stream, or a token that cannot be shown again.
    pub(crate) fn deliver(self, raw: &[u8], to_text: impl FnOnce() -> String) -> Result<(), CliError> {
        match self {
            Self::Json => print(raw).and_then(|()| print(b"\n")),
            Self::Table => print(printable(&to_text()).as_bytes()),
        }
    }
}

/// Ignores a closed stdout, so that a result decides the exit code even if nobody reads it.
pub(crate) fn unless_closed(printed: Result<(), CliError>) -> Result<(), CliError> {
    if matches!(printed, Err(CliError::Closed)) { Ok(()) } else { printed }
}

/// Treats a closed stdout as success. Only for subcommands that do nothing but show state, as in `farfork events | head`.
pub(super) fn listing(outcome: Result<ExitCode, CliError>) -> Result<ExitCode, CliError> {
    if matches!(outcome, Err(CliError::Closed)) { Ok(ExitCode::SUCCESS) } else { outcome }
}

/// Quotes a path for a suggested shell command, if necessary.
#[cfg(feature = "node")]
pub(super) fn shell_quote(path: impl AsRef<std::path::Path>) -> String {
    shlex::try_quote(&path.as_ref().to_string_lossy()).expect("paths contain no NUL byte").into_owned()
}

impl CliError {
    /// Prints the error to stderr and returns the exit code.
    pub(crate) fn report(&self, output: Output) -> ExitCode {
        if matches!(self, Self::Closed) {
            return ExitCode::from(BROKEN_PIPE);
        }
        let body = self.body();
        match output {
            Output::Table => stderr_line!("{}", printable(&format!("error: {}\n  try: {}", body.message, body.remedy))),
            Output::Json => {
                let answer = ErrorAnswer { error: body };
                stderr_line!("{}", serde_json::to_string(&answer).unwrap_or_else(|_| self.to_string()));
            }
        }
        self.code().into()
    }

    /// Like [`CliError::report`], for a subcommand that otherwise exits with a guest program's exit code.
    pub(crate) fn report_for_guest(&self, output: Output) -> ExitCode {
        let code = self.report(output);
        match self {
            Self::Closed => code,
            Self::Guest(error) => ExitCode::from(error.exit_status()),
            _ => ExitCode::from(FARFORK_FAILURE_STATUS),
        }
    }
}

/// Prints to stdout.
///
/// # Errors
/// [`CliError::Closed`] if the reader has closed stdout; [`CliError::Print`] for other write errors.
pub fn print(bytes: &[u8]) -> Result<(), CliError> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes).and_then(|()| stdout.flush()).map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => CliError::Closed,
        _ => CliError::Print(error),
    })
}

/// Like [`printable`], but also replaces newlines and tabs, so that a cell cannot add lines or shift columns.
pub(crate) fn one_line(text: &str) -> String {
    text.chars().map(|c| if is_unprintable(c) { '\u{FFFD}' } else { c }).collect()
}

/// Formats a table without borders. The columns whose indices are in `numbers` are right-aligned.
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

/// Formats a duration given in microseconds.
pub(crate) fn time(us: u64) -> String {
    match us {
        0..1_000 => format!("{us} us"),
        1_000..1_000_000 => format!("{}.{} ms", us / 1_000, us % 1_000 / 100),
        _ => format!("{}.{:02} s", us / 1_000_000, us % 1_000_000 / 10_000),
    }
}

/// Returns the text of a cell, or a dash if there is none.
pub(crate) fn or_dash(cell: Option<String>) -> String {
    cell.filter(|text| !text.is_empty()).unwrap_or_else(|| "-".to_owned())
}

/// Returns the name by which the user has given a machine, or else its short ID.
pub(crate) fn shown_as(given: &str, id: types::MachineId) -> String {
    if api::rules::is_machine_name(given) { given.to_owned() } else { short(id.as_uuid()) }
}

/// Formats one full ID on each line, for `--quiet`.
pub(crate) fn ids(ids: impl Iterator<Item = impl std::fmt::Display>) -> String {
    ids.map(|id| format!("{id}\n")).collect()
}

/// Returns the short form of an ID, for tables.
pub(crate) fn short(id: &Uuid) -> String {
    ShortId::of(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_replaced() {
        assert_eq!(printable("ok\n\u{1b}[2Jgone\r\u{9b}K\n"), "ok\n\u{FFFD}[2Jgone\u{FFFD}\u{FFFD}K\n");
    }

    #[test]
    fn a_cell_cannot_add_rows_or_reorder_its_line() {
        let text = table(["A", "B"], &[], vec![["x\ny\tz".to_owned(), "\u{202E}é\u{2028}\"".to_owned()]]);
        assert_eq!(text.lines().collect::<Vec<_>>(), ["A      B", "x\u{FFFD}y\u{FFFD}z  \u{FFFD}é\u{FFFD}\""]);
        assert_eq!(printable("a\tb\u{2066}\n"), "a\tb\u{FFFD}\n");
    }
}
