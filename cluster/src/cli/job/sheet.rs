//! Reads inputs from CSV. The first row names the columns, and each further row is a task. Values stay text: `007` and `1,5`
//! are not converted to numbers.

use std::collections::BTreeSet;

use csv::{ReaderBuilder, StringRecord};
use serde::Serializer;

use super::error::JobError;
use super::lints;

const SEPARATORS: [char; 4] = [',', ';', '\t', '|'];
/// Number of rows inspected to detect the separator.
const SAMPLE_ROWS: usize = 1_000;
/// Maximum number of lines above the header.
const TITLE_LINES_MAX: usize = 10;

/// The rows of a table.
pub(super) struct Sheet {
    /// Each row as a JSON object.
    pub(super) inputs: Vec<String>,
    /// The line on which each row begins, from 1.
    pub(super) lines: Vec<usize>,
    /// Remarks on lines that were skipped, and on a row that may not be meant as a task.
    pub(super) notes: Vec<String>,
}

/// Parses CSV text. `from` is the file's name for messages.
///
/// # Errors
/// [`JobError::Line`] if the text is invalid or ambiguous; [`JobError::NoInputs`] if it has no data rows.
pub(super) fn objects(from: &str, text: &str) -> Result<Sheet, JobError> {
    let wrong = |line: usize, why: String| JobError::Line { from: from.to_owned(), line, why };
    let mut notes = Vec::new();
    let untitled = without_title(text).map(|(title_lines, rest)| {
        notes.push(format!("{from}: the header is in line {}; the title above it is skipped", title_lines + 1));
        "\n".repeat(title_lines) + rest
    });

    let Table { separator, body, skipped } = table(untitled.as_deref().unwrap_or(text)).map_err(|why| wrong(1, why))?;
    let body = &tidy(body, separator).map_err(|(line, why)| wrong(line + skipped, why.to_owned()))?;
    let mut rows = rows(body, separator);
    let head = rows.next().ok_or_else(|| JobError::NoInputs { from: from.to_owned() })?;
    let line_of = |row: &StringRecord| line_of(body, row) + skipped;
    let head_line = line_of(&head);
    let names: Vec<&str> = head.iter().collect();
    if names.iter().all(|name| name.parse::<f64>().is_ok()) {
        return Err(wrong(head_line, "the first row has only numbers, but must name the columns".to_owned()));
    }
    let mut seen = BTreeSet::new();
    if let Some(twice) = names.iter().find(|name| !name.is_empty() && !seen.insert(**name)) {
        return Err(wrong(head_line, format!("two columns are called {twice:?}")));
    }
    let (mut all, mut taken) = (Vec::new(), Vec::new());
    for row in rows {
        if row.len() != names.len() {
            let why = format!("{} columns, and line {head_line}, which names them, has {}", row.len(), names.len());
            let cause =
                format!("a value containing {} needs quotes, and a title needs an empty line below it", shown(separator));
            return Err(wrong(line_of(&row), format!("{why}; {cause}")));
        }
        let mut object = Vec::new();
        for (at, (name, value)) in names.iter().zip(&row).enumerate() {
            match (*name, value) {
                // Ignore a column that has neither a name nor a value. Spreadsheets export such columns if they once had
                // content.
                ("", "") => {}
                ("", _) => {
                    let why = format!("column {} has a value here, and line {head_line} should name it", at + 1);
                    return Err(wrong(line_of(&row), why));
                }
                field => object.push(field),
            }
        }
        all.push(json(&object));
        taken.push(row);
    }

    if let Some((row, why)) = lints::row_that_is_no_task(&names, &taken) {
        return Err(wrong(line_of(row), format!("{why}; remove it, or move it between two other rows if it is a task")));
    }
    if let Some((name, last)) = lints::gap_in_last_row(&names, &taken).zip(taken.last()) {
        notes.push(format!("{from}, line {}: {name} is empty only in this row; it runs as a task", line_of(last)));
    }

    if all.is_empty() {
        return Err(JobError::NoInputs { from: from.to_owned() });
    }
    let (mut lines, mut line, mut counted) = (Vec::with_capacity(taken.len()), 1 + skipped, 0);
    for row in &taken {
        let begins = start_of(body, row);
        line += body[counted..begins].matches('\n').count();
        lines.push(line);
        counted = begins;
    }
    Ok(Sheet { inputs: all, lines, notes })
}

/// Returns the number of lines of a title above the header, and the text after them. A single column whose values contain a separator
/// looks much the same, so a title must be followed by an empty row, or by a header above a column of numbers.
fn without_title(text: &str) -> Option<(usize, &str)> {
    if text.starts_with("sep=") {
        return None;
    }

    let ends = text.match_indices('\n').map(|(at, _)| at + 1).take(TITLE_LINES_MAX);
    ends.zip(1..).find_map(|(end, title_lines)| {
        let (title, rest) = text.split_at(end);
        let separator = table(rest).ok()?.separator;
        let is_blank = |line: &str| line.chars().all(|character| character == separator || character.is_whitespace());
        if rest.lines().next().is_none_or(is_blank) {
            return None;
        }

        let sample: Vec<StringRecord> = rows(rest, separator).take(SAMPLE_ROWS).collect();
        let (head, body) = sample.split_first()?;
        let names: Vec<&str> = head.iter().filter(|name| !name.trim().is_empty()).collect();
        let is_header = names.len() > 1 && names.iter().all(|name| lints::number(name).is_none());
        if !is_header || body.is_empty() || body.iter().any(|row| row.len() != head.len()) {
            return None;
        }

        let widest = rows(title, separator).map(|row| row.iter().filter(|value| !value.trim().is_empty()).count()).max()?;
        let is_set_off = title.lines().next_back().is_some_and(is_blank);
        let has_numbers = (0..head.len()).any(|at| body.iter().all(|row| lints::number(&row[at]).is_some()));
        let is_title = if is_set_off { widest < names.len() } else { widest == 1 && has_numbers };
        is_title.then_some((title_lines, rest))
    })
}

struct Table<'a> {
    separator: char,
    body: &'a str,
    /// Number of lines in the file before `body`.
    skipped: usize,
}

/// Detects the separator: the one in a leading `sep=;` line, as spreadsheets write it, or the one that gives every row as many
/// columns as the header.
fn table(text: &str) -> Result<Table<'_>, String> {
    let (first, rest) = text.split_once('\n').unwrap_or((text, ""));
    if let Some(said) = first.trim_end_matches('\r').strip_prefix("sep=") {
        let separator = SEPARATORS.into_iter().find(|separator| said == separator.to_string());
        let separator = separator.ok_or("sep= must be followed by one of , ; | or a tab")?;
        return Ok(Table { separator, body: rest, skipped: 1 });
    }
    let of = |separator| Table { separator, body: text, skipped: 0 };
    let width = |separator| rows(text, separator).next().map_or(0, |head| head.len());
    let several: Vec<char> = SEPARATORS.into_iter().filter(|separator| width(*separator) > 1).collect();
    let is_even = |separator: &char| {
        let width = width(*separator);
        rows(text, *separator).take(SAMPLE_ROWS).all(|row| row.len() == width)
    };
    let even: Vec<char> = several.iter().copied().filter(is_even).collect();
    match (&several[..], &even[..]) {
        ([], _) => match SEPARATORS.into_iter().find(|separator| splits_all_but_the_head(text, *separator)) {
            None => Ok(of(',')),
            Some(separator) => {
                let why = format!("the header has one column, but {} separates several in later rows", shown(separator));
                Err(format!("{why}; name all columns in the first line, or put the line sep=, before it if there is only one"))
            }
        },
        ([separator], _) | (_, [separator]) => Ok(of(*separator)),
        ([one, other, ..], []) | (_, [one, other, ..]) => {
            let (one, other) = (shown(*one), shown(*other));
            Err(format!("{one} or {other} may separate the columns; choose one with a first line such as sep=;"))
        }
    }
}

/// Returns whether `separator` splits all rows but the first evenly, which suggests a title line or a missing header.
fn splits_all_but_the_head(text: &str, separator: char) -> bool {
    let mut widths = rows(text, separator).skip(1).take(SAMPLE_ROWS).map(|row| row.len());
    widths.next().is_some_and(|width| width > 1 && widths.all(|other| other == width))
}

/// Returns the rows that are not blank.
fn rows(text: &str, separator: char) -> impl Iterator<Item = StringRecord> {
    let separator = u8::try_from(separator).unwrap_or(b',');
    let reader = ReaderBuilder::new().has_headers(false).flexible(true).delimiter(separator).from_reader(text.as_bytes());
    // Parsing cannot fail: the input is valid UTF-8, and rows may have any length.
    reader.into_records().map_while(Result::ok).filter(|row| row.iter().any(|value| !value.trim().is_empty()))
}

/// Formats the fields as a JSON object, keeping their order.
fn json(fields: &[(&str, &str)]) -> String {
    let mut bytes = Vec::new();
    let pairs = fields.iter().copied();
    serde_json::Serializer::new(&mut bytes).collect_map(pairs).expect("strings serialize to JSON");
    String::from_utf8(bytes).expect("JSON is UTF-8")
}

/// The line on which a row begins, from 1.
fn line_of(text: &str, row: &StringRecord) -> usize {
    1 + text[..start_of(text, row)].matches('\n').count()
}

/// Returns the offset at which a row begins. Skips preceding empty lines, which the parser counts as part of the row.
fn start_of(text: &str, row: &StringRecord) -> usize {
    let at = row.position().and_then(|position| usize::try_from(position.byte()).ok()).unwrap_or(0);
    let rest = &text[text.floor_char_boundary(at)..];
    text.len() - rest.trim_start_matches(['\r', '\n']).len()
}

/// Trims spaces around values, except inside quotes. Rejects unclosed quotes and text after a closing quote, which would shift
/// values into other columns.
fn tidy(text: &str, separator: char) -> Result<String, (usize, &'static str)> {
    let (mut tidy, mut line, mut is_start) = (String::with_capacity(text.len()), 1, true);
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        if is_start && character == '"' {
            let opened = line;
            tidy.push('"');
            loop {
                let within = characters.next().ok_or((opened, "a quote is opened and not closed"))?;
                tidy.push(within);
                line += usize::from(within == '\n');
                if within == '"' && characters.next_if_eq(&'"').is_none() {
                    break;
                } else if within == '"' {
                    tidy.push('"');
                }
            }
            while characters.next_if_eq(&' ').is_some() {}
            if characters.peek().is_some_and(|next| *next != separator && !"\r\n".contains(*next)) {
                return Err((opened, "text follows a closing quote; write a quote inside quotes twice"));
            }
            is_start = false;
        } else if !(is_start && character == ' ') {
            let is_end = character == separator || "\r\n".contains(character);
            if is_end {
                tidy.truncate(tidy.trim_end_matches(' ').len());
            }
            tidy.push(character);
            line += usize::from(character == '\n');
            is_start = is_end;
        }
    }
    tidy.truncate(tidy.trim_end_matches(' ').len());
    Ok(tidy)
}

fn shown(separator: char) -> String {
    if separator == '\t' { "a tab".to_owned() } else { separator.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Vec<String>, String> {
        objects("x.csv", text).map(|sheet| sheet.inputs).map_err(|error| error.to_string())
    }

    #[test]
    fn a_column_is_a_field_and_its_values_stay_as_they_are() {
        let expected = [r#"{"city":"Zürich","price":"12,5"}"#, r#"{"city":"Malmö","price":"007"}"#];
        for text in [
            "city;price\nZürich;12,5\nMalmö;007\n",
            "city,price\r\nZürich,\"12,5\"\r\nMalmö,007\r\n",
            "city\tprice\nZürich\t12,5\nMalmö\t007",
            "sep=;\ncity;price\nZürich;12,5\nMalmö;007\n",
            "Prices of May\ncity;price\nZürich;12,5\nMalmö;007\n",
            "Prices, May;\nDraft;\n;\ncity;price\nZürich;12,5\nMalmö;007\n",
            " city ;price;\nZürich;12,5;\n;;\nMalmö;007;\n;;\n;;\n",
        ] {
            assert_eq!(read(text).unwrap(), expected, "{text}");
        }
        assert_eq!(read("a\n1.50\n\"say \"\"x\"\"\nagain\"\n").unwrap(), [r#"{"a":"1.50"}"#, r#"{"a":"say \"x\"\nagain"}"#]);
        assert_eq!(read("a , b\n x, \"1, 2\" \n\" y \",3 \n").unwrap(), [r#"{"a":"x","b":"1, 2"}"#, r#"{"a":" y ","b":"3"}"#]);
        assert_eq!(read("size,a\n5\" pipe,TRUE\n").unwrap(), [r#"{"size":"5\" pipe","a":"TRUE"}"#]);
    }

    #[test]
    fn ambiguous_csv_is_rejected_with_the_cause() {
        for (text, line, why) in [
            ("a,b;c,d\n1,2;3,4\n", 1, ", or ; may separate the columns"),
            ("name\nLee;Ann\nKim;Bo\n", 1, "the header has one column, but ; separates several"),
            ("Prices of May\nBern;3\nOslo;12\n", 1, "the header has one column, but ; separates several"),
            ("a,b\n,ms\nx,1\ny,2\n", 2, "seems to hold units"),
            ("a,b\nx,1\ny,2\nTotal,3\n", 4, "labelled as a total"),
            ("a,b\n1,2,3\n", 2, "needs quotes"),
            ("a,a\n1,2\n", 1, "two columns are called \"a\""),
            ("a,\n1,2\n", 2, "column 2 has a value here"),
            ("1,2\n3,4\n", 1, "must name the columns"),
            ("a,b\n1,\"2\n3,4\n", 2, "not closed"),
            ("a,b\n\"1,2\n\"3\",4\n", 2, "follows a closing quote"),
            ("sep=x\na\n", 1, "sep= must be followed by one of"),
            ("a,b\n\n\n1,2\n\n3\n", 6, "1 columns, and line 1"),
            ("sep=,\na,b\n1\n", 3, "1 columns, and line 2"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.starts_with(&format!("x.csv, line {line}: ")) && error.contains(why), "{text}: {error}");
        }
        assert!(read("a,b\n").unwrap_err().contains("no inputs"));
        assert!(read("").unwrap_err().contains("no inputs"));
    }
}
