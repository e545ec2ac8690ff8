//! The inputs of a job's tasks, which are read and counted before a node is asked.

use serde::de::IgnoredAny;

use super::doubts;
use super::error::JobError;
use super::limits::{INPUT_MAX, REQUEST_MAX, TASKS_MAX};
use super::sheet;
use super::spec::InputsFrom;
use crate::cli::error::CliError;
use crate::cli::{output, text};
use api::wire::Inputs;

/// Where inputs were read from, for error messages.
#[derive(Debug, Default)]
pub(super) struct Origin {
    file: Option<String>,
    /// The line of each input; empty if each line is one input.
    lines: Vec<usize>,
}

impl Origin {
    /// The place of a task's input.
    pub(super) fn of(&self, task: usize) -> String {
        match &self.file {
            Some(file) => format!("{file}, line {}", self.lines.get(task).copied().unwrap_or(task + 1)),
            None => format!("input {task}"),
        }
    }
}

pub(super) fn load(from: InputsFrom) -> Result<(Inputs, Origin), CliError> {
    let mut origin = Origin::default();
    if let InputsFrom::Lines(path) | InputsFrom::Json(path) | InputsFrom::Csv(path) = &from {
        origin.file = Some(text::name(path));
    }
    let list = match from {
        InputsFrom::Count(count) => return Ok((Inputs::Count(count), origin)),
        InputsFrom::List(list) => list,
        InputsFrom::Range(range) => range.map(|number| number.to_string()).collect(),
        InputsFrom::Lines(path) => plain(&text::name(&path), &text::read(&path, REQUEST_MAX)?)?,
        InputsFrom::Json(path) => json(&text::name(&path), &text::read(&path, REQUEST_MAX)?)?,
        InputsFrom::Csv(path) => {
            let sheet = sheet::objects(&text::name(&path), &text::read(&path, REQUEST_MAX)?)?;
            mention(sheet.doubt);
            origin.lines = sheet.lines;
            sheet.inputs
        }
    };
    if list.is_empty() {
        return Err(JobError::NoInputs { from: "the command line".to_owned() }.into());
    }
    if let Some(at) = list.iter().position(|input| input.len() > INPUT_MAX) {
        return Err(JobError::InputTooLong { place: origin.of(at), bytes: list[at].len() }.into());
    }
    counted(list.len())?;
    Ok((Inputs::List(list), origin))
}

fn mention(doubt: Option<String>) {
    if let Some(doubt) = doubt {
        eprintln!("note: {}", output::printable(&doubt));
    }
}

fn counted(count: usize) -> Result<(), JobError> {
    match u32::try_from(count) {
        Ok(tasks) if tasks <= TASKS_MAX => Ok(()),
        _ => Err(JobError::TooManyInputs { count: count as u64 }),
    }
}

/// One input a line, without its end. An empty line is an empty input, unless nothing follows: editors leave some.
fn lines(from: &str, text: &str) -> Result<Vec<String>, JobError> {
    let at_line = |line, why: String| JobError::Line { from: from.to_owned(), line, why };
    let mut list: Vec<&str> = text.lines().collect();
    if let Some(last) = list.iter().rposition(|line| !line.trim().is_empty()) {
        list.truncate(last + 1);
    }
    if list.is_empty() {
        return Err(JobError::NoInputs { from: from.to_owned() });
    }
    counted(list.len())?;
    if let Some(at) = list.iter().position(|line| line.len() > INPUT_MAX) {
        return Err(at_line(at + 1, format!("{} bytes; an input has at most {INPUT_MAX}", list[at].len())));
    }
    Ok(list.into_iter().map(str::to_owned).collect())
}

/// The same of a file that has not to be JSON. A JSON document over several lines would be taken to pieces.
fn plain(from: &str, text: &str) -> Result<Vec<String>, JobError> {
    let first = text.lines().next().unwrap_or_default();
    if first.trim_start().starts_with(['[', '{'])
        && !is_json(first)
        && let Some(filter) = filter_of(text)
    {
        // Texts without their quotes.
        let why = not_lines(from, &filter.replace("-c", "-rc"));
        return Err(JobError::Line { from: from.to_owned(), line: 1, why });
    }
    let list = lines(from, text)?;
    mention(doubts::of_lines(from, &list));
    Ok(list)
}

/// The same of a file whose lines are JSON.
fn json(from: &str, text: &str) -> Result<Vec<String>, JobError> {
    let wrong = |line, why| JobError::Line { from: from.to_owned(), line, why };
    // Blank lines at the end, and spaces in them.
    let filled = text.trim_end().len();
    let text = &text[..text[filled..].find('\n').map_or(text.len(), |end| filled + end + 1)];
    for (at, line) in text.lines().enumerate() {
        let Err(error) = serde_json::from_str::<IgnoredAny>(line) else { continue };
        return Err(match filter_of(text) {
            _ if line.trim().is_empty() => wrong(at + 1, "it is empty, and no JSON".to_owned()),
            Some(filter) => wrong(1, not_lines(from, filter)),
            None => wrong(at + 1, format!("it is no JSON: {}", without_place(&error))),
        });
    }
    let list = lines(from, text)?;
    mention(doubts::of_json_lines(from, &list));
    Ok(list)
}

fn is_json(text: &str) -> bool {
    serde_json::from_str::<IgnoredAny>(text).is_ok()
}

/// What makes a line of each element.
const LIST: &str = "jq -c '.[]'";

/// What makes lines of JSON that has other line breaks, if this is such.
fn filter_of(text: &str) -> Option<&'static str> {
    let values: Result<Vec<IgnoredAny>, _> = serde_json::Deserializer::from_str(text).into_iter().collect();
    match values.ok()?.len() {
        0 => None,
        1 if text.trim_start().starts_with('[') => Some(LIST),
        _ => Some("jq -c ."),
    }
}

fn not_lines(from: &str, filter: &str) -> String {
    let file = if from == text::STDIN { String::new() } else { format!(" {from}") };
    format!("it is a JSON document, and not an input a line; `{filter}{file} > inputs.jsonl` makes lines of it")
}

/// The error without the parser's own line number, which would only confuse.
fn without_place(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let cut = text.rfind(" at line ").unwrap_or(text.len());
    format!("{}, column {}", &text[..cut], error.column())
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn file(bytes: &[u8]) -> tempfile::NamedTempFile {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(bytes).unwrap();
        file
    }

    fn read(from: InputsFrom) -> Result<Inputs, CliError> {
        load(from).map(|(inputs, _)| inputs)
    }

    fn lines_of(bytes: &[u8]) -> Result<Inputs, CliError> {
        read(InputsFrom::Lines(file(bytes).path().to_owned()))
    }

    fn jsonl_of(bytes: &[u8]) -> Result<Inputs, CliError> {
        read(InputsFrom::Json(file(bytes).path().to_owned()))
    }

    fn list(items: &[&str]) -> Inputs {
        Inputs::List(items.iter().map(|item| (*item).to_owned()).collect())
    }

    #[test]
    fn an_input_is_a_line_without_its_end() {
        assert_eq!(lines_of(b"a\n\n c \nd").unwrap(), list(&["a", "", " c ", "d"]));
        assert_eq!(lines_of(b"a\r\nb\r\n").unwrap(), list(&["a", "b"]));
        assert_eq!(lines_of(b"{index}\n").unwrap(), list(&["{index}"]));
        assert_eq!(read(InputsFrom::Range(-1..2)).unwrap(), list(&["-1", "0", "1"]));
        assert_eq!(jsonl_of(b"{\"a\": 1}\n[2]\n").unwrap(), list(&["{\"a\": 1}", "[2]"]));
    }

    #[test]
    fn a_list_is_the_same_however_it_was_saved() {
        let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
        for (clean, read) in [("one\ntwo\n", lines_of as fn(&[u8]) -> _), ("{\"a\": 1}\n{\"a\": 2}\n", jsonl_of)] {
            let expected = read(clean.as_bytes()).unwrap();
            let crlf = clean.replace('\n', "\r\n");
            for bytes in [
                format!("\u{FEFF}{clean}").into_bytes(),
                crlf.clone().into_bytes(),
                clean.replace('\n', "\r").into_bytes(),
                format!("{clean}\n\n").into_bytes(),
                format!("{crlf}\r\n").into_bytes(),
                clean.trim_end().as_bytes().to_vec(),
                utf16(&format!("\u{FEFF}{crlf}")),
            ] {
                assert_eq!(read(&bytes).unwrap(), expected, "{:?}", String::from_utf8_lossy(&bytes));
            }
            assert!(read(&utf16(clean)).unwrap_err().to_string().contains("UTF-16 without a byte order mark"));
        }
        assert_eq!(lines_of(b" a \n\nb\n  \n\n").unwrap(), list(&[" a ", "", "b"]), "spaces belong to inputs");
        assert_eq!(lines_of(b"\n\n").unwrap(), list(&["", ""]), "nothing but empty inputs");
    }

    #[test]
    fn a_json_document_is_refused_with_what_makes_lines_of_it() {
        for (error, command) in [
            (jsonl_of(b"[\n  {\"a\": 1},\n  {\"a\": 2}\n]\n").unwrap_err(), "`jq -c '.[]' /"),
            (jsonl_of(b"{\n  \"a\": 1\n}\n{\n  \"a\": 2\n}\n").unwrap_err(), "jq -c . "),
            (lines_of(b"[\n  \"a\",\n  \"b\"\n]\n").unwrap_err(), "jq -rc '.[]' "),
        ] {
            assert!(error.to_string().contains(command), "{error}");
        }
        assert_eq!(jsonl_of(b"[1, 2]\n").unwrap(), list(&["[1, 2]"]), "an input may be a list");
        assert_eq!(jsonl_of(b"[{\"a\": 1}, {\"a\": 2}]").unwrap(), list(&["[{\"a\": 1}, {\"a\": 2}]"]), "of objects too");
        assert_eq!(lines_of(b"{\"a\": 1}\n{\"a\": 2}\n").unwrap(), list(&["{\"a\": 1}", "{\"a\": 2}"]));
    }

    #[test]
    fn what_is_wrong_with_a_file_is_said_with_the_line() {
        let long = ["a\n".to_owned(), "x".repeat(INPUT_MAX + 1), "\n".to_owned()].concat();
        for (error, line, why) in [
            (lines_of(b"a\nb\n\xFFc\n").unwrap_err(), 3, "UTF-8"),
            (lines_of(long.as_bytes()).unwrap_err(), 2, "32769 bytes"),
            (jsonl_of(b"1\n{\"a\": }\n").unwrap_err(), 2, "expected value, column 7"),
            (jsonl_of(b"1\n\n2\n").unwrap_err(), 2, "JSON"),
        ] {
            assert!(error.to_string().contains(&format!(", line {line}: ")), "{error}");
            assert!(error.to_string().contains(why), "{error}");
            assert_eq!(error.code(), types::ExitCode::Usage);
        }
    }

    #[test]
    fn no_inputs_and_too_many_are_refused() {
        for error in [
            lines_of(b"").unwrap_err(),
            read(InputsFrom::List(Vec::new())).unwrap_err(),
            lines_of(&b"x\n".repeat(1_000_001)).unwrap_err(),
            read(InputsFrom::List(vec!["x".repeat(INPUT_MAX + 1)])).unwrap_err(),
            read(InputsFrom::Lines("/nowhere/at/all".into())).unwrap_err(),
        ] {
            assert_eq!(error.code(), types::ExitCode::Usage, "{error}");
        }
    }
}
