//! Extracts commands from the pages of the manual.
//!
//! A `console` block has commands after `$ `, each followed by its output. An `sh` block has only commands. Commands in `<!--
//! setup: COMMAND -->` run before the page's first block.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// Prefixes of a command's first line and of its continuation lines.
const PROMPT: &str = "$ ";
const CONTINUED: &str = "> ";

/// A command and its expected output.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Step {
    /// Line number where the command starts (one-based).
    pub(super) line: usize,
    pub(crate) command: String,
    pub(crate) expected: Vec<String>,
    /// Lines of the page that hold the expected output (zero-based).
    pub(super) lines: Range<usize>,
    /// Indentation of the block.
    pub(super) indent: usize,
}

/// The commands in a page.
#[derive(Debug, Default)]
pub(crate) struct Page {
    /// Path relative to the repository root.
    pub(super) name: String,
    pub(super) setup: Vec<String>,
    /// The steps of all `console` blocks.
    pub(crate) steps: Vec<Step>,
    /// The `sh` blocks, each with the number of its first line.
    pub(super) scripts: Vec<(usize, String)>,
}

impl Page {
    pub(super) fn read(root: &Path, name: &str) -> Self {
        let text = fs::read_to_string(root.join(name)).unwrap();
        Self { name: name.to_owned(), ..Self::parse(&text) }
    }

    pub(crate) fn parse(text: &str) -> Self {
        let lines: Vec<&str> = text.lines().collect();
        let mut page = Self::default();
        let mut at = 0;
        while at < lines.len() {
            let line = lines[at].trim_start();
            at += 1;
            if let Some(command) = line.strip_prefix("<!-- setup: ").and_then(|rest| rest.trim_end().strip_suffix(" -->")) {
                page.setup.push(command.to_owned());
            }
            let ticks = line.len() - line.trim_start_matches('`').len();
            if ticks < 3 {
                continue;
            }
            let (fence, language) = line.split_at(ticks);
            let indent = lines[at - 1].len() - line.len();
            let length = lines[at..].iter().position(|line| line.trim() == fence).unwrap_or(lines.len() - at);
            let block: Vec<&str> = lines[at..at + length].iter().map(|line| line.get(indent..).unwrap_or_default()).collect();
            match language.trim() {
                "console" => page.steps.extend(steps(&block, at, indent)),
                "sh" => page.scripts.push((at + 1, block.join("\n"))),
                _ => {}
            }
            at += length + 1;
        }
        page
    }
}

/// Parses the commands of a block that starts at line `first` (zero-based).
fn steps(block: &[&str], first: usize, indent: usize) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for (number, line) in (first..).zip(block) {
        if let Some(command) = line.strip_prefix(PROMPT) {
            let (command, lines) = (command.to_owned(), number + 1..number + 1);
            steps.push(Step { line: number + 1, command, expected: Vec::new(), lines, indent });
            continue;
        }
        let Some(step) = steps.last_mut() else { panic!("a console block begins with {line:?}, which is not a command") };
        if step.expected.is_empty() && is_incomplete(&step.command) {
            step.command.push('\n');
            step.command.push_str(line.trim_prefix(CONTINUED));
            step.lines = number + 1..number + 1;
        } else {
            step.expected.push((*line).to_owned());
            step.lines.end = number + 1;
        }
    }
    steps
}

/// Returns whether a shell would wait for another line of this command.
fn is_incomplete(command: &str) -> bool {
    match heredoc_delimiter(command) {
        Some(last) => !command.lines().skip(1).any(|line| line.trim() == last),
        None => command.ends_with('\\') || has_open_quote(command),
    }
}

/// Returns the delimiter of the command's here-document, if it has one.
pub(super) fn heredoc_delimiter(command: &str) -> Option<&str> {
    let (_, after) = command.lines().next()?.split_once("<<").filter(|(_, after)| !after.starts_with('<'))?;
    let word = after.trim_start_matches(['-', ' ', '\'', '"']);
    word.split(|c: char| !c.is_alphanumeric() && c != '_').next().filter(|word| !word.is_empty())
}

fn has_open_quote(command: &str) -> bool {
    let mut quote = None;
    let mut characters = command.chars();
    while let Some(c) = characters.next() {
        match (quote, c) {
            (None | Some('"'), '\\') => _ = characters.next(),
            (None, '\'' | '"') => quote = Some(c),
            (Some(open), _) if c == open => quote = None,
            _ => {}
        }
    }
    quote.is_some()
}

/// Returns the sorted paths of README.md and all pages under `docs`.
pub(super) fn names(root: &Path) -> Vec<String> {
    fn collect(directory: &Path, found: &mut Vec<PathBuf>) {
        for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
            match path.extension() {
                _ if path.is_dir() => collect(&path, found),
                Some(extension) if extension == "md" => found.push(path),
                _ => {}
            }
        }
    }
    let mut found = vec![root.join("README.md")];
    collect(&root.join("docs"), &mut found);
    found.sort();
    found.iter().map(|path| path.strip_prefix(root).unwrap().to_str().unwrap().to_owned()).collect()
}

#[test]
fn commands_are_parsed_with_their_output() {
    let text = "\
<!-- setup: farfork node & -->
```console
$ cat > a <<'EOF'
> it's
> EOF
$ farfork fork \\
    py
MACHINE
...
```

- in a list:
  ```sh
  farfork ls
  ```

```text
$ nothing
```
";
    let page = Page::parse(text);
    assert_eq!(page.setup, ["farfork node &"]);
    assert_eq!(page.scripts, [(14, "farfork ls".to_owned())]);
    let [cat, fork] = &page.steps[..] else { panic!("{:?}", page.steps) };
    assert_eq!((cat.line, cat.command.as_str(), cat.expected.len()), (3, "cat > a <<'EOF'\nit's\nEOF", 0));
    assert_eq!((fork.line, fork.command.as_str(), fork.lines.clone()), (6, "farfork fork \\\n    py", 7..9));
    assert_eq!(fork.expected, ["MACHINE", "..."]);
}
