//! Detects inputs that are valid but probably mistakes. Most functions return a note for standard error.

use csv::StringRecord;

use crate::cli::size;

/// English labels of a spreadsheet's totals row. A totals row in another language is detected by its sums and empty cells.
const TOTALS: [&str; 5] = ["total", "totals", "grand total", "subtotal", "sum"];
/// Ways to write that a number is missing.
const MISSING: [&str; 7] = ["", "-", "?", "n/a", "na", "none", "null"];

/// Detects trailing whitespace, which is invisible in a list of inputs.
pub(super) fn of_lines(from: &str, lines: &[String]) -> Option<String> {
    let has_trailing_space = |line: &String| line.ends_with([' ', '\t']);
    let first = lines.iter().position(has_trailing_space)?;
    let count = lines.iter().filter(|line| has_trailing_space(line)).count();
    let more = if count > 1 { format!(", as do {} more", count - 1) } else { String::new() };
    Some(format!("{from}, line {}: the input ends with a space{more}; spaces are part of the input", first + 1))
}

/// Warns if the input is a single line that holds a JSON array. The user probably meant one task per array element.
pub(super) fn of_json_lines(from: &str, lines: &[String]) -> Option<String> {
    matches!(lines, [only] if only.trim_start().starts_with('[')).then(|| {
        format!("{from} has one line with a list, which is one task; for a task per element, pass it through `jq -c '.[]'`")
    })
}

/// Returns a CSV file's first data row if it holds units, or its last row if it holds totals, with the evidence.
pub(super) fn row_that_is_no_task<'a>(names: &[&str], rows: &'a [StringRecord]) -> Option<(&'a StringRecord, String)> {
    // Fewer than three rows are too few to tell whether one row differs from the rest.
    let ([first, after_first @ ..], [before_last @ .., last], 3..) = (rows, rows, rows.len()) else { return None };
    let columns = || names.iter().enumerate().filter(|(_, name)| !name.is_empty());

    let is_unit = |value: &str| number(value).is_none() && !MISSING.contains(&value.to_lowercase().as_str());
    let unit = columns().find(|(at, _)| is_unit(&first[*at]) && after_first.iter().all(|row| number(&row[*at]).is_some()));
    if let Some((at, name)) = unit {
        let found = size::shortened(&first[at]);
        return Some((first, format!("the row seems to hold units: {name} is {found:?} here, and a number in all other rows")));
    }

    let is_label = |value: &str| TOTALS.contains(&value.trim_end_matches(':').to_lowercase().as_str());
    if columns().any(|(at, _)| is_label(&last[at]) && !before_last.iter().any(|row| is_label(&row[at]))) {
        return Some((last, "the row is labelled as a total".to_owned()));
    }

    let is_sum = |at: usize| {
        let sum: Option<f64> = before_last.iter().map(|row| number(&row[at])).sum();
        sum.zip(number(&last[at])).is_some_and(|(sum, total)| total != 0.0 && (sum / total - 1.0).abs() < 1e-6)
    };
    let (_, name) = columns().find(|(at, _)| is_sum(*at))?;
    let gap = gap_in_last_row(names, rows)?;
    Some((last, format!("the row seems to hold totals: {name} is the sum of the other rows, and {gap} is empty only here")))
}

/// Returns the name of a column that is empty only in the last of at least three rows, as in a summary.
pub(super) fn gap_in_last_row<'a>(names: &[&'a str], rows: &[StringRecord]) -> Option<&'a str> {
    let ([before_last @ .., last], 3..) = (rows, rows.len()) else { return None };
    let at = (0..names.len()).find(|at| last[*at].is_empty() && before_last.iter().all(|row| !row[*at].is_empty()))?;
    Some(names[at])
}

/// Parses a number with a decimal point or comma.
pub(super) fn number(value: &str) -> Option<f64> {
    value.trim().replace(',', ".").parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spaces_at_the_end_of_inputs_are_mentioned() {
        let of_lines = |lines: &[&str]| of_lines("x", &lines.iter().map(|line| (*line).to_owned()).collect::<Vec<_>>());
        assert_eq!(of_lines(&["a", " b", ""]), None);
        assert_eq!(of_lines(&["a", "b "]).unwrap(), "x, line 2: the input ends with a space; spaces are part of the input");
        assert!(of_lines(&["a\t", "b ", "c"]).unwrap().contains("line 1: the input ends with a space, as do 1 more"));
    }

    #[test]
    fn single_line_with_a_list_is_mentioned() {
        assert!(of_json_lines("x", &["[1, 2]".to_owned()]).unwrap().contains("one task"));
        assert_eq!(of_json_lines("x", &["[1]".to_owned(), "[2]".to_owned()]), None);
        assert_eq!(of_json_lines("x", &["{}".to_owned()]), None);
    }

    #[test]
    fn rows_of_units_and_totals_are_found() {
        let found = |rows: &[[&str; 2]]| {
            let rows: Vec<_> = rows.iter().map(|row| StringRecord::from(&row[..])).collect();
            row_that_is_no_task(&["city", "ms"], &rows).map(|(_, why)| why)
        };
        assert_eq!(found(&[["a", "1"], ["b", "2,5"], ["c", "3,5"]]), None, "a sum alone may be chance");
        assert_eq!(found(&[["a", "x"], ["b", "2"], ["c", "y"]]), None);
        assert_eq!(found(&[["a", "N/A"], ["b", "2"], ["", "3"]]), None);
        assert_eq!(found(&[["", "1"], ["b", "2"], ["", "3"]]), None, "other rows leave it empty, too");
        assert_eq!(found(&[["a", "1"], ["Total", "1"]]), None, "two rows are too few");

        assert!(found(&[["", "(ms)"], ["b", "2"], ["c", "3"]]).unwrap().contains("ms is \"(ms)\" here"));
        assert!(found(&[["a", "1"], ["b", "2"], ["", "3"]]).unwrap().contains("ms is the sum"));
        assert!(found(&[["a", "1"], ["b", "2"], ["Total:", "3"]]).unwrap().contains("labelled as a total"));
    }
}
