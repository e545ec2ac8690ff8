//! Expands variables and removes quotes in the arguments of instructions, by Docker's rules.

use std::iter::Peekable;
use std::str::Chars;

use crate::paths::segment_pattern;

/// Maximum size of an expanded word, in bytes. Without a limit, `ENV a=$a$a` would double it on each line.
const WORD_BYTES_MAX: usize = 1 << 20;
/// Maximum nesting of `${A:-${B}}`.
const DEPTH_MAX: usize = 16;
/// Maximum size in bytes of the value and of the pattern in `${NAME#PATTERN}` and the like, which take cubic time.
const TRIMMED_BYTES_MAX: usize = 512;

/// The variables and the escape character that apply to an instruction.
#[derive(Clone, Copy)]
pub(crate) struct Expander<'a> {
    pub(crate) escape: char,
    pub(crate) lookup: &'a dyn Fn(&str) -> Option<String>,
}

type Input<'a> = Peekable<Chars<'a>>;

/// Splits at whitespace outside quotes. The words keep their quotes and escapes.
pub(crate) fn raw_words(text: &str, escape: char) -> Vec<&str> {
    let (mut words, mut start, mut quote, mut is_escaped) = (Vec::new(), None, None, false);
    for (at, c) in text.char_indices() {
        if c.is_ascii_whitespace() && quote.is_none() && !is_escaped {
            words.extend(start.take().map(|start| &text[start..at]));
            continue;
        }
        start.get_or_insert(at);
        match c {
            _ if is_escaped => is_escaped = false,
            _ if c == escape && quote != Some('\'') => is_escaped = true,
            _ if quote == Some(c) => quote = None,
            '"' | '\'' if quote.is_none() => quote = Some(c),
            _ => {}
        }
    }
    words.extend(start.map(|start| &text[start..]));
    words
}

impl Expander<'_> {
    /// Expands text as one word, which keeps its whitespace.
    pub(crate) fn word(&self, text: &str) -> Result<String, String> {
        self.until(&mut text.chars().peekable(), &[], 0)
    }

    /// Expands the body of a here-document, in which quotes are ordinary characters.
    pub(crate) fn body(&self, text: &str) -> Result<String, String> {
        let (mut input, mut output) = (text.chars().peekable(), String::new());
        while let Some(c) = input.next() {
            match c {
                '$' => append(&mut output, &self.variable(&mut input, 0)?)?,
                '\\' => output.push(input.next_if(|next| ['$', '\\'].contains(next)).unwrap_or(c)),
                _ => output.push(c),
            }
        }
        Ok(output)
    }

    /// Expands up to the end, or up to one of `stops` outside quotes, which is not consumed.
    fn until(&self, input: &mut Input<'_>, stops: &[char], depth: usize) -> Result<String, String> {
        let (mut output, mut quote) = (String::new(), None);
        while let Some(c) = input.next_if(|c| quote.is_some() || !stops.contains(c)) {
            match (c, quote) {
                _ if quote == Some(c) => quote = None,
                (_, Some('\'')) => output.push(c),
                ('"' | '\'', None) => quote = Some(c),
                ('$', _) => append(&mut output, &self.variable(input, depth)?)?,
                (_, None) if c == self.escape => output.extend(input.next()),
                _ if c == self.escape => output.push(input.next_if(|next| ['"', '$', c].contains(next)).unwrap_or(c)),
                _ => output.push(c),
            }
        }
        quote.map_or(Ok(output), |quote| Err(format!("the closing {quote} is missing")))
    }

    /// Expands what follows a `$`.
    fn variable(&self, input: &mut Input<'_>, depth: usize) -> Result<String, String> {
        let has_braces = input.next_if_eq(&'{').is_some();
        let name: String = std::iter::from_fn(|| input.next_if(|c| c.is_alphanumeric() || *c == '_')).collect();
        let value = (self.lookup)(&name);
        if !has_braces {
            return Ok(if name.is_empty() { "$".to_owned() } else { value.unwrap_or_default() });
        }
        let invalid = || format!("invalid substitution in ${{{name}...}}");
        let has_colon = input.next_if_eq(&':').is_some();
        let operator = input.next().filter(|_| !name.is_empty() && depth < DEPTH_MAX).ok_or_else(invalid)?;
        if operator == '}' && !has_colon {
            return Ok(value.unwrap_or_default());
        }
        let is_doubled = "#%/".contains(operator) && input.next_if_eq(&operator).is_some();
        let operand = self.until(input, if operator == '/' { &['/', '}'] } else { &['}'] }, depth + 1)?;
        let replacement = if input.next_if_eq(&'/').is_some() { self.until(input, &['}'], depth + 1)? } else { String::new() };
        input.next_if_eq(&'}').ok_or_else(invalid)?;
        let value = value.filter(|value| !has_colon || !value.is_empty());
        match operator {
            '-' => Ok(value.unwrap_or(operand)),
            '+' => Ok(value.map(|_| operand).unwrap_or_default()),
            '?' => value.ok_or_else(|| format!("{name} is not set: {operand}")),
            '#' | '%' | '/' if !has_colon => {
                let value = value.unwrap_or_default();
                if [&value, &operand, &replacement].iter().any(|text| text.len() > TRIMMED_BYTES_MAX) {
                    return Err(format!("${{{name}{operator}...}} works on at most {TRIMMED_BYTES_MAX} bytes"));
                }
                match operator {
                    '/' if operand.contains(['*', '?']) => Err(format!("wildcards in ${{{name}/...}} are not supported")),
                    '/' if operand.is_empty() => Ok(value),
                    '/' => Ok(value.replacen(&operand, &replacement, if is_doubled { usize::MAX } else { 1 })),
                    _ => trim(&value, &operand, operator == '#', is_doubled),
                }
            }
            _ => Err(invalid()),
        }
    }
}

fn append(output: &mut String, value: &str) -> Result<(), String> {
    if output.len() + value.len() > WORD_BYTES_MAX {
        return Err(format!("a value is larger than {} MiB after its variables are expanded", WORD_BYTES_MAX >> 20));
    }
    output.push_str(value);
    Ok(())
}

/// Removes the shortest or longest prefix or suffix that matches a pattern.
fn trim(value: &str, pattern: &str, is_prefix: bool, is_longest: bool) -> Result<String, String> {
    let pattern = segment_pattern(pattern)?;
    let mut splits = (0..=value.len()).filter_map(|at| value.split_at_checked(at));
    let matches = |(head, tail): &(&str, &str)| pattern.matches(if is_prefix { head } else { tail });
    let found = if is_prefix == is_longest { splits.rfind(matches) } else { splits.find(matches) };
    Ok(found.map_or(value, |(head, tail)| if is_prefix { tail } else { head }).to_owned())
}
