//! What is taken as it stands, and looks like a slip all the same: it is said on standard error, with the line.

use csv::StringRecord;

use crate::cli::size;

/// How a last row is called that sums up the others. One in another language is known by the cells that it leaves empty.
const TOTALS: [&str; 5] = ["total", "totals", "grand total", "subtotal", "sum"];

/// Spaces after inputs, which nobody sees in a list.
pub(super) fn of_lines(from: &str, lines: &[String]) -> Option<String> {
    let ends_so = |line: &String| line.ends_with([' ', '\t']);
    let first = lines.iter().position(ends_so)?;
    let count = lines.iter().filter(|line| ends_so(line)).count();
    let more = if count > 1 { format!(", as do {} more", count - 1) } else { String::new() };
    Some(format!("{from}, line {}: the input ends with a space{more}; spaces belong to inputs", first + 1))
}

/// A single line with a list, which is also how programs write a whole document.
pub(super) fn of_json_lines(from: &str, lines: &[String]) -> Option<String> {
    matches!(lines, [only] if only.trim_start().starts_with('[')).then(|| {
        format!("{from} has one line with a list, which is one task; for a task per element, pass it through `jq -c '.[]'`")
    })
}

/// A first row with units, or a last one with totals. `line_of` says where a row begins.
pub(super) fn of_rows(
    from: &str,
    names: &[&str],
    rows: &[StringRecord],
    line_of: impl Fn(&StringRecord) -> usize,
) -> Option<String> {
    // Of two rows neither is the odd one.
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
            "{from}, line {}: {why}; it is a task like them: remove the row if it names units",
            line_of(first)
        ));
    }
    let is_total = last.iter().any(|value| TOTALS.contains(&value.trim_end_matches(':').to_lowercase().as_str()));
    let gap = columns().find(|(at, _)| last[*at].is_empty() && before_last.iter().all(|row| !row[*at].is_empty()));
    let why = match gap {
        Some((_, name)) => format!("{name} is empty here alone"),
        None if is_total => "it is called a total".to_owned(),
        None => return None,
    };
    Some(format!("{from}, line {}: {why}; it is a task like the others: remove the row if it sums them up", line_of(last)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spaces_at_the_end_of_inputs_are_mentioned() {
        let of_lines = |lines: &[&str]| of_lines("x", &lines.iter().map(|line| (*line).to_owned()).collect::<Vec<_>>());
        assert_eq!(of_lines(&["a", " b", ""]), None);
        assert_eq!(of_lines(&["a", "b "]).unwrap(), "x, line 2: the input ends with a space; spaces belong to inputs");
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
        assert_eq!(said(&[["a", "1"], ["Total", "1"]]), None, "of two rows nothing is known");
        let unit = said(&[["", "(ms)"], ["b", "2"], ["c", "3"]]).unwrap();
        assert!(unit.starts_with("x.csv, line 2: ms is \"(ms)\" here, and a number in all other rows"), "{unit}");
        assert!(said(&[["a", "1"], ["b", "2"], ["", "3"]]).unwrap().starts_with("x.csv, line 4: city is empty here alone"));
        assert!(said(&[["a", "1"], ["b", "2"], ["Total:", "3"]]).unwrap().contains("called a total"));
    }
}
