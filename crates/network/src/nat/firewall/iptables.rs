//! Parses the output of `iptables-save`.

use super::trace::{BaseChain, Condition, Field, Rule, Table, Verdict};

/// Parses the `filter` table, if the output contains it.
pub(super) fn parse(saved: &str) -> Option<Table> {
    let mut lines = saved.lines();
    lines.find(|line| *line == "*filter")?;
    let mut table = Table::default();
    for line in lines.take_while(|line| *line != "COMMIT") {
        if let Some((name, policy)) = line.strip_prefix(':').and_then(|line| line.split_once(' ')) {
            table.chains.insert(name.to_owned(), Vec::new());
            if matches!(name, "INPUT" | "FORWARD") {
                let (is_forward, drops_by_default) = (name == "FORWARD", policy.starts_with("DROP"));
                table.bases.push(BaseChain { name: name.to_owned(), is_forward, drops_by_default });
            }
        } else if let Some((chain, text)) = line.strip_prefix("-A ").and_then(|line| line.split_once(' ')) {
            table.chains.entry(chain.to_owned()).or_default().extend(rule(text));
        }
    }
    Some(table)
}

/// Parses a rule. Returns `None` if it has no target.
fn rule(text: &str) -> Option<Rule> {
    let mut words = words(text).into_iter();
    let (mut conditions, mut is_negated) = (Vec::new(), false);
    let verdict = loop {
        let field = match words.next()?.as_str() {
            "-g" => break Verdict::Goto(words.next()?),
            "-j" => break target(words.next()?),
            "!" => {
                is_negated = true;
                continue;
            }
            "-m" | "--comment" => {
                words.next()?;
                continue;
            }
            "-i" => Some(Field::InputInterface),
            "-o" => Some(Field::OutputInterface),
            "-s" => Some(Field::Source),
            "-d" => Some(Field::Destination),
            "-p" => Some(Field::Protocol),
            "--ctstate" | "--state" => Some(Field::State),
            _ => None,
        };
        conditions.push(match field {
            Some(field) => Some(Condition { field, values: words.next()?.split(',').map(value).collect(), is_negated }),
            None => None,
        });
        is_negated = false;
    };
    Some(Rule { conditions, verdict })
}

/// Converts an iptables target to a verdict. Non-terminating targets such as `LOG` become jumps to a nonexistent chain, which
/// the trace ignores.
fn target(name: String) -> Verdict {
    match name.as_str() {
        "ACCEPT" => Verdict::Accept,
        "DROP" | "REJECT" => Verdict::Drop,
        "RETURN" => Verdict::Return,
        _ => Verdict::Jump(name),
    }
}

/// Converts a value to nftables wildcard syntax. In iptables the wildcard is `+`, and `*` is a literal character.
fn value(text: &str) -> String {
    text.strip_suffix('+').map_or_else(|| text.replace('*', "?"), |start| format!("{start}*"))
}

/// Splits at spaces outside of double quotes.
fn words(text: &str) -> Vec<String> {
    let (mut words, mut word, mut is_quoted) = (Vec::new(), String::new(), false);
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' => word.extend(characters.next()),
            '"' => is_quoted = !is_quoted,
            ' ' if !is_quoted => words.push(std::mem::take(&mut word)),
            other => word.push(other),
        }
    }
    words.push(word);
    words
}
