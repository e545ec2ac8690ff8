//! Compares a command's output with the output in a page. IDs, numbers, times, sizes and column widths are ignored, since they
//! differ between runs. A line `...` matches any lines, and `...` within a line matches any text.

const ANY: &str = "...";
const TIMES: [&str; 8] = ["ns", "us", "µs", "ms", "s", "min", "h", "d"];
const SIZES: [&str; 9] = ["B", "KiB", "MiB", "GiB", "TiB", "kB", "MB", "GB", "bytes"];

/// Returns whether `output` matches the expected lines.
pub(super) fn agree(expected: &[String], output: &str) -> bool {
    let shapes = |lines: &mut dyn Iterator<Item = &str>| -> Vec<String> {
        let mut shapes: Vec<String> = lines.map(shape).collect();
        while shapes.last().is_some_and(String::is_empty) {
            shapes.pop();
        }
        shapes
    };
    let expected = shapes(&mut expected.iter().map(String::as_str));
    let output = shapes(&mut output.lines());
    lines_agree(&expected, &output)
}

fn lines_agree(expected: &[String], output: &[String]) -> bool {
    match expected {
        [] => output.is_empty(),
        [any, rest @ ..] if any == ANY => (0..=output.len()).any(|skipped| lines_agree(rest, &output[skipped..])),
        [line, rest @ ..] => {
            output.split_first().is_some_and(|(first, after)| text_agrees(line, first) && lines_agree(rest, after))
        }
    }
}

/// Like `lines_agree`, for the characters of one line.
fn text_agrees(expected: &str, text: &str) -> bool {
    match expected.split_once(ANY) {
        None => expected == text,
        Some((before, rest)) => text.strip_prefix(before).is_some_and(|after| {
            let ends = after.char_indices().map(|(at, _)| at).chain([after.len()]);
            ends.into_iter().any(|at| text_agrees(rest, &after[at..]))
        }),
    }
}

/// Returns a line with its variable parts replaced by placeholders.
pub(super) fn shape(line: &str) -> String {
    let mut words: Vec<String> = Vec::new();
    for word in line.split_whitespace() {
        let word = shape_of_word(word);
        let unit = word.trim_end_matches([',', ')', ';', ':', '.']);
        let follows_number = words.last().is_some_and(|before| before.ends_with('#'));
        match class(unit).filter(|_| follows_number) {
            Some(class) => words.push(word.replacen(unit, class, 1)),
            None => words.push(word),
        }
    }
    words.join(" ")
}

fn shape_of_word(word: &str) -> String {
    // The rule under a table header is as long as its column is wide.
    if word.len() >= 3 && word.chars().all(|c| matches!(c, '-' | '=' | '─' | '═')) {
        return "---".to_owned();
    }
    // Any voter may win an election.
    if word == "leader" {
        return "voter".to_owned();
    }
    let mut shape = String::new();
    let mut rest = word;
    while let Some(first) = rest.chars().next() {
        if let Some(after) = strip_uuid(rest) {
            shape.push('#');
            rest = after;
            continue;
        }
        let length = rest.find(|c: char| !c.is_alphanumeric()).unwrap_or(rest.len());
        if length == 0 {
            shape.push(first);
            rest = &rest[first.len_utf8()..];
            continue;
        }
        let (run, after) = rest.split_at(length);
        shape.push_str(&shape_of_run(run));
        rest = after;
    }
    // Fractions, numbers with separators, addresses, dates and UUIDs each count as one number.
    for joint in ["#.#", "#,#", "#-#", "#:#"] {
        while shape.contains(joint) {
            shape = shape.replace(joint, "#");
        }
    }
    shape
}

/// Returns the text after a leading UUID, if there is one. A UUID is matched whole, because its parts could look like words.
fn strip_uuid(text: &str) -> Option<&str> {
    const DASHES: [usize; 4] = [8, 13, 18, 23];
    let (uuid, after) = text.split_at_checked(36)?;
    let mut characters = uuid.bytes().enumerate();
    let is_one = characters.all(|(at, byte)| if DASHES.contains(&at) { byte == b'-' } else { byte.is_ascii_hexdigit() });
    is_one.then_some(after)
}

/// Normalizes a run of letters and digits: a number or hexadecimal ID becomes `#`, and a number with a unit becomes `#` plus
/// the kind of unit. Other text is unchanged.
fn shape_of_run(run: &str) -> String {
    let digits = run.bytes().take_while(u8::is_ascii_digit).count();
    let is_hex = run.bytes().all(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte));
    let is_id = is_hex && (run.len() >= 8 || run.len() >= 4 && run.bytes().any(|byte| byte.is_ascii_digit()));
    match class(&run[digits..]) {
        _ if digits == run.len() || is_id => "#".to_owned(),
        Some(class) if digits > 0 => format!("# {class}"),
        _ => run.to_owned(),
    }
}

fn class(unit: &str) -> Option<&'static str> {
    let classes = [(&TIMES[..], "<time>"), (&SIZES[..], "<size>")];
    classes.into_iter().find(|(units, _)| units.contains(&unit)).map(|(_, class)| class)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_match(expected: &str, output: &str) -> bool {
        agree(&expected.lines().map(str::to_owned).collect::<Vec<_>>(), output)
    }

    #[test]
    fn variable_parts_are_ignored() {
        for (expected, output) in [
            ("", ""),
            ("MACHINE   READY\ne880d75d  332.1 ms", "MACHINE    READY\n12345678    1.2 s\n"),
            ("10 of image 37521abc in 467.8 ms", "8 of image abcdefab in 1.1 s"),
            ("221+629+53+83+26101", "1+2+3+4+5"),
            ("\"0192f3a4-0000-7000-8000-0123456789ab\",", "\"0192f3a5-1111-7111-babe-abcdef012345\","),
            ("2026-12-23 03:04:05", "2027-01-02 13:14:15"),
            ("a\n...\nz", "a\nb\nc\nz"),
            ("a\n...\nz", "a\nz"),
            ("...", ""),
            ("e880d75d  ...  ready", "e880d75e  built  py  ready"),
            ("64MiB used", "1.5GiB used"),
            ("----\nx", "--------\nx\n\n"),
        ] {
            assert!(is_match(expected, output), "{expected:?} {output:?}");
        }
    }

    #[test]
    fn other_differences_are_detected() {
        for (expected, output) in [
            ("", "error: no node answers"),
            ("e880d75d", ""),
            ("MACHINE  READY", "MACHINE  ADDRESS"),
            ("a\nb", "a"),
            ("a", "a\nb"),
            ("a\n...\nz", "a\nb"),
            ("...\nz", "z\na"),
            ("10 machines", "10 images"),
            ("took 3 ms", "took 3 MiB"),
            ("READY  -", "READY  12.1 ms"),
            ("added", "removed"),
            ("e880d75d  ...  ready", "e880d75e  built  py  ended"),
        ] {
            assert!(!is_match(expected, output), "{expected:?} {output:?}");
        }
    }
}
