//! Detects inputs that are valid but probably mistakes. Each function returns a note for standard error.

use csv::StringRecord;

use crate::cli::size;

/// English labels of a spreadsheet's totals row. A totals row in another language is detected by its empty cells.
const TOTALS: [&str; 5] = ["total", "totals", "grand total", "subtotal", "sum"];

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

/// Warns if a CSV file's first data row seems to hold units, or its last row totals. `line_of` returns the line on which a row
/// begins.
pub(super) fn of_rows(
    from: &str,
    names: &[&str],
    rows: &[StringRecord],
    line_of: impl Fn(&StringRecord) -> usize,
) -> Option<String> {
    // Fewer than three rows are too few to tell whether one row differs from the rest.
    let ([first, after_first @ ..], [before_last @ .., last], 3..) = (rows, rows, rows.len()) else { return None };
    let columns = || names.iter().enumerate().filter(|(_, name)| !name.is_empty());

    let is_number = |value: &str| value.replace(',', ".").parse::<f64>().is_ok();
    let unit = columns().find(|(at, _)| {
        !first[*at].is_empty() && !is_number(&first[*at]) && after_first.iter().all(|row| is_number(&row[*at]))
    });
    if let Some((at, name)) = unit {
        let found = size::shortened(&first[at]);
        let why = format!("{name} is {found:?} here, and a number in all other rows");
        return Some(format!(
            "{from}, line {}: {why}; it still runs as a task: remove the row if it contains units",
            line_of(first)
        ));
    }
    let is_total = last.iter().any(|value| TOTALS.contains(&value.trim_end_matches(':').to_lowercase().as_str()));
    let gap = columns().find(|(at, _)| last[*at].is_empty() && before_last.iter().all(|row| !row[*at].is_empty()));
    let why = match gap {
        Some((_, name)) => format!("{name} is empty only in this row"),
        None if is_total => "the row is labelled as a total".to_owned(),
        None => return None,
    };
    Some(format!("{from}, line {}: {why}; it still runs as a task: remove the row if it contains totals", line_of(last)))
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
    fn rows_of_units_and_totals_are_mentioned() {
        let said = |rows: &[[&str; 2]]| {
            let rows: Vec<_> = rows.iter().map(|row| StringRecord::from(&row[..])).collect();
            of_rows("x.csv", &["city", "ms"], &rows, |row| 2 + rows.iter().position(|other| std::ptr::eq(other, row)).unwrap())
        };
        assert_eq!(said(&[["a", "1"], ["b", "2,5"], ["c", "3"]]), None);
        assert_eq!(said(&[["a", "x"], ["b", "2"], ["c", "y"]]), None);
        assert_eq!(said(&[["", "1"], ["b", "2"], ["", "3"]]), None, "other rows leave it empty, too");
        assert_eq!(said(&[["a", "1"], ["Total", "1"]]), None, "two rows are too few");
        let unit = said(&[["", "(ms)"], ["b", "2"], ["c", "3"]]).unwrap();
        assert!(unit.starts_with("x.csv, line 2: ms is \"(ms)\" here, and a number in all other rows"), "{unit}");
        assert!(
            said(&[["a", "1"], ["b", "2"], ["", "3"]]).unwrap().starts_with("x.csv, line 4: city is empty only in this row")
        );
        assert!(said(&[["a", "1"], ["b", "2"], ["Total:", "3"]]).unwrap().contains("labelled as a total"));
    }
}
