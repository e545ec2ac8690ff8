//! Checks `farfork` invocations in shell commands against the command-line parser, without running them.

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, CommandFactory, FromArgMatches};
use farfork::cli::Arguments;

use super::page::heredoc_delimiter;

/// A shell word.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Word {
    text: String,
    /// Whether the word contains an expansion, so that its value is known only at run time.
    has_expansion: bool,
}

/// Returns one error message for each invalid `farfork` invocation in `text`.
pub(super) fn complaints(text: &str) -> Vec<String> {
    let calls = commands(text).into_iter().filter_map(|words| call(&words));
    let said = calls.filter_map(|call| {
        let line: Vec<&str> = call.iter().map(|word| word.text.as_str()).collect();
        Some(format!("{}: {}", line.join(" "), parse_error(&call)?))
    });
    said.collect()
}

/// Returns the parser's error for an invocation that starts with `farfork`, if any.
fn parse_error(call: &[Word]) -> Option<String> {
    let line = call.iter().map(|word| word.text.clone().into()).collect();
    let line = farfork::cli::habits::with_separator(&Arguments::command(), line);
    let words = || line.iter();
    let is_help_or_version = |error: &clap::Error| matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion);
    // First check subcommands, flags and required arguments. Then check the values that are known.
    if let Err(error) = any_value(Arguments::command()).try_get_matches_from(words()) {
        return (!is_help_or_version(&error)).then(|| error.to_string());
    }
    let parsed = Arguments::command().try_get_matches_from(words());
    let error = parsed.and_then(|matches| Arguments::from_arg_matches(&matches)).err()?;
    let value = match error.get(ContextKind::InvalidValue) {
        Some(ContextValue::String(value)) => value.as_str(),
        _ => "",
    };
    let is_known = !call.iter().any(|word| word.text.contains(value) && (word.has_expansion || is_placeholder(&word.text)));
    (!is_help_or_version(&error) && is_known).then(|| error.to_string())
}

/// Returns whether `text` is a placeholder for the reader to fill in, such as `NODE`.
fn is_placeholder(text: &str) -> bool {
    text.len() > 1 && text.bytes().all(|byte| byte.is_ascii_uppercase() || b"-_:/@.".contains(&byte))
}

/// Returns `command` with value validation disabled.
fn any_value(command: Command) -> Command {
    let command = command.mut_args(|argument| match argument.get_action().takes_values() {
        true => argument.value_parser(clap::value_parser!(std::ffi::OsString)),
        false => argument,
    });
    command.mut_subcommands(any_value)
}

/// Extracts the `farfork` invocation from a command, looking through wrappers such as `sudo` and `ssh`.
fn call(words: &[Word]) -> Option<Vec<Word>> {
    let (first, rest) = words.split_first()?;
    match first.text.as_str() {
        "farfork" => Some(words.to_vec()),
        "if" | "while" | "until" | "do" | "then" | "else" | "!" | "{" | "time" | "exec" | "nohup" => call(rest),
        "sudo" | "env" | "nice" | "timeout" | "systemd-run" => {
            call(&rest[rest.iter().position(|word| word.text == "farfork")?..])
        }
        // The remote command may be one word or several.
        "ssh" => {
            let host = rest.iter().position(|word| !word.text.starts_with('-'))?;
            let command = rest.get(host + 1..)?;
            match command {
                [one] => commands(&one.text).iter().find_map(|words| call(words)),
                several => call(several),
            }
        }
        text if text.split_once('=').is_some_and(|(name, _)| name.chars().all(|c| c.is_alphanumeric() || c == '_')) => {
            call(rest)
        }
        _ => None,
    }
}

/// Returns all simple commands of a script, including those in `$(...)`.
fn commands(text: &str) -> Vec<Vec<Word>> {
    let text = without_heredocs(text);
    let mut found = Reader { rest: &text, ..Reader::default() };
    found.read();
    found.commands.into_iter().filter(|words| !words.is_empty()).collect()
}

/// Returns the script without the bodies of its here-documents.
fn without_heredocs(text: &str) -> String {
    let mut kept = String::new();
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        kept.push_str(line);
        kept.push('\n');
        if let Some(last) = heredoc_delimiter(line) {
            lines.by_ref().find(|line| line.trim() == last);
        }
    }
    kept
}

#[derive(Default)]
struct Reader<'a> {
    rest: &'a str,
    commands: Vec<Vec<Word>>,
    words: Vec<Word>,
    word: Option<Word>,
    /// Whether the next word is the target of a redirection.
    is_redirected: bool,
}

impl Reader<'_> {
    fn read(&mut self) {
        while let Some(c) = self.next() {
            match c {
                ' ' | '\t' => self.end_word(),
                '#' if self.word.is_none() => self.skip_until('\n'),
                '\n' | ';' | '|' | '(' | ')' => self.end_command(),
                '&' if self.is_redirected || self.rest.starts_with('>') => {}
                '&' => self.end_command(),
                '<' | '>' => {
                    // A number before the operator is a file descriptor.
                    self.word = self.word.take().filter(|word| !word.text.bytes().all(|byte| byte.is_ascii_digit()));
                    self.end_word();
                    self.is_redirected = true;
                }
                '\\' => match self.next() {
                    Some('\n') | None => {}
                    Some(c) => self.push(c),
                },
                '\'' => {
                    self.word();
                    while let Some(c) = self.next().filter(|c| *c != '\'') {
                        self.push(c);
                    }
                }
                '"' => self.quoted(),
                '$' => self.expansion(),
                c => self.push(c),
            }
        }
        self.end_command();
    }

    fn quoted(&mut self) {
        self.word();
        while let Some(c) = self.next().filter(|c| *c != '"') {
            match c {
                '$' => self.expansion(),
                '\\' => _ = self.next().map(|c| self.push(c)),
                c => self.push(c),
            }
        }
    }

    /// Handles the text after a `$`. The value is unknown, and a command substitution is checked like any other command.
    fn expansion(&mut self) {
        self.word().has_expansion = true;
        self.push('$');
        let closes = match self.rest.chars().next() {
            Some('(') => ')',
            Some('{') => '}',
            _ => return,
        };
        let mut depth = 0;
        let length = self.rest.find(|c: char| {
            depth += i32::from("({".contains(c)) - i32::from(")}".contains(c));
            depth == 0 && c == closes
        });
        let (inner, after) = self.rest.split_at(length.unwrap_or(self.rest.len()));
        if closes == ')' {
            self.commands.extend(commands(&inner[1..]));
        }
        self.rest = after.get(1..).unwrap_or_default();
    }

    fn next(&mut self) -> Option<char> {
        let c = self.rest.chars().next()?;
        self.rest = &self.rest[c.len_utf8()..];
        Some(c)
    }

    fn skip_until(&mut self, last: char) {
        self.rest = self.rest.find(last).map_or("", |at| &self.rest[at..]);
    }

    fn word(&mut self) -> &mut Word {
        self.word.get_or_insert_default()
    }

    fn push(&mut self, c: char) {
        self.word().text.push(c);
    }

    fn end_word(&mut self) {
        if let Some(word) = self.word.take()
            && !std::mem::take(&mut self.is_redirected)
        {
            self.words.push(word);
        }
    }

    fn end_command(&mut self) {
        self.end_word();
        self.is_redirected = false;
        self.commands.push(std::mem::take(&mut self.words));
    }
}

#[test]
fn valid_invocations_are_accepted() {
    for text in [
        "farfork node & # a comment; farfork nothing",
        "id=$(farfork fork py -n 1 --output json | jq -r .children[0].id)\nfarfork kill \"$id\"",
        "farfork run py -n 300 -- python3 -c 'print({index} ** 2)' > results.jsonl 2>&1",
        "ssh -t root@192.0.2.1 'farfork trust show' | farfork trust add -",
        "sudo -u build farfork ls --all && FARFORK_SOCKET=/tmp/s farfork kill --all",
        "for id in a b; do farfork show $id; done",
        "cat > job.toml <<'EOF' && farfork run job.toml\nfarfork nothing\nEOF\nfarfork ls",
        "farfork fork py \\\n  -n 10",
        "systemctl restart farfork; farfork --version; farfork fork --help",
        "farfork cluster join TOKEN",
    ] {
        assert_eq!(complaints(text), Vec::<String>::new(), "{text}");
    }
}

#[test]
fn invalid_invocations_are_found_in_any_position() {
    for text in [
        "farfork lst",
        "farfork ls --everything",
        "farfork fork py -n many",
        "farfork exec",
        "echo \"$(farfork nothing)\"",
        "ssh host 'farfork nothing'",
        "ssh host farfork nothing",
        "A=1 farfork nothing",
        "true && farfork nothing | head",
        "cat <<EOF\nx\nEOF\nfarfork nothing",
        "cat <<EOF | farfork nothing\nx\nEOF",
    ] {
        assert_eq!(complaints(text).len(), 1, "{text}");
    }
}
