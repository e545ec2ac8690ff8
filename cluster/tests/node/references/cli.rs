//! Generates `docs/reference/cli.md` from the clap definitions.

use clap::{Arg, ArgAction, Command, CommandFactory};
use farfork::cli::Arguments;
use types::ExitCode;

use super::source::documented;
use super::{plain, table, title};

pub(super) fn page() -> String {
    let mut farfork = Arguments::command();
    farfork.build();
    let mut text = title("Command line", "the definitions in cluster/src/cli");
    text.push_str(INTRODUCTION);
    text.push_str("## Subcommands\n\n");
    let rows = subcommands(&farfork).map(|subcommand| {
        let name = subcommand.get_name();
        (format!("[`{name}`](#farfork-{name})"), about(subcommand))
    });
    text.push_str(&table(["subcommand", "description"], rows));
    text.push_str("## Global options\n\n");
    text.push_str(&options(farfork.get_arguments().filter(|argument| argument.is_global_set())));
    text.push_str(&exit_codes());
    text.push_str(VALUE_FORMATS);
    subcommands(&farfork).for_each(|subcommand| section(subcommand, 2, &mut text));
    text.trim_end().to_owned() + "\n"
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set() && subcommand.get_name() != "help")
}

/// Appends the section of a subcommand and of its own subcommands.
fn section(command: &Command, level: usize, text: &mut String) {
    let name = command.get_bin_name().unwrap();
    text.push_str(&format!("{} {name}\n\n", "#".repeat(level)));
    let long = command.get_long_about().or(command.get_about()).unwrap().to_string();
    let long = long.split("\n\n").map(|paragraph| sentence(&paragraph.replace('\n', " "))).collect::<Vec<_>>();
    text.push_str(&format!("{}\n\n", long.join("\n\n")));
    let usage = command.clone().render_usage().to_string();
    text.push_str(&format!("```text\n{}\n```\n\n", usage.trim_start_matches("Usage: ").replace("\n       ", "\n")));
    if name == "farfork node" {
        text.push_str("Its flags are listed in the [node settings](settings.md#a-node).\n\n");
    } else {
        text.push_str(&options(command.get_arguments().filter(|argument| !argument.is_global_set())));
    }
    text.push_str(&examples(&command.get_after_help().map(ToString::to_string).unwrap_or_default()));
    subcommands(command).for_each(|subcommand| section(subcommand, level + 1, text));
}

/// Returns a table of arguments, or an empty string if there are none.
pub(super) fn options<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let shown =
        arguments.filter(|argument| !argument.is_hide_set() && !["help", "version"].contains(&argument.get_id().as_str()));
    let rows: Vec<_> = shown.map(|argument| (named(argument), meaning(argument))).collect();
    if rows.is_empty() { String::new() } else { table(["argument", "meaning"], rows) }
}

/// Formats an argument as it is typed.
fn named(argument: &Arg) -> String {
    let values = argument.get_value_names().into_iter().flatten().map(|name| name.as_str()).collect::<Vec<_>>().join(" ");
    let takes_value = argument.get_action().takes_values();
    let flags = [argument.get_short().map(|short| format!("-{short}")), argument.get_long().map(|long| format!("--{long}"))];
    let flags: Vec<String> = flags.into_iter().flatten().collect();
    match flags.is_empty() {
        true => format!("`{values}`"),
        false if takes_value => format!("`{} {values}`", flags.join(", ")),
        false => format!("`{}`", flags.join(", ")),
    }
}

/// Describes an argument: its purpose, possible values, default and environment variable.
fn meaning(argument: &Arg) -> String {
    let help = argument.get_long_help().or(argument.get_help()).map(ToString::to_string).unwrap_or_default();
    // A default that is not a literal value is given at the end of the help text.
    let (help, default) = match help.split_once(" [default: ") {
        Some((help, default)) => (help.to_owned(), Some(default.trim_end_matches(']').to_owned())),
        None => {
            let values: Vec<_> = argument.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
            (help, (!values.is_empty() && argument.get_action().takes_values()).then(|| format!("`{}`", values.join(" "))))
        }
    };
    let mut parts = vec![sentence(&help)];
    if !matches!(argument.get_action(), ArgAction::SetTrue) {
        let values = argument.get_possible_values();
        let values = values.iter().filter(|value| !value.is_hide_set()).map(|value| match value.get_help() {
            Some(help) => format!("`{}`: {}", value.get_name(), plain(&help.to_string())),
            None => format!("`{}`", value.get_name()),
        });
        let values: Vec<String> = values.collect();
        if !values.is_empty() {
            parts.push(format!("One of {}.", values.join("; ")));
        }
    }
    parts.extend(default.map(|default| format!("Default: {}.", plain(&default))));
    parts.extend(argument.get_env().map(|variable| format!("Environment variable: `{}`.", variable.to_string_lossy())));
    parts.join(" ")
}

fn about(command: &Command) -> String {
    sentence(&command.get_about().unwrap().to_string())
}

/// Converts help text to Markdown and adds the final period that clap's help omits.
pub(super) fn sentence(text: &str) -> String {
    let text = plain(text.trim());
    if text.is_empty() || text.ends_with(['.', ':', '?']) { text } else { text + "." }
}

/// Converts the help text that follows the list of flags to Markdown. `Examples` paragraphs become code blocks.
fn examples(after: &str) -> String {
    let mut text = String::new();
    for paragraph in after.split("\n\n") {
        let (head, rest) = paragraph.split_once('\n').unwrap_or((paragraph, ""));
        if head.starts_with("Example") {
            let lines: Vec<&str> = rest.lines().map(|line| line.trim_prefix("  ")).collect();
            text.push_str(&format!("```sh\n{}\n```\n\n", lines.join("\n")));
        } else if !paragraph.is_empty() {
            text.push_str(&format!("{}\n\n", plain(&paragraph.replace('\n', " "))));
        }
    }
    text
}

fn exit_codes() -> String {
    let codes = documented(include_str!("../../../../crates/types/src/reason.rs"), "ExitCode");
    let values =
        [ExitCode::Ok, ExitCode::Usage, ExitCode::Unreachable, ExitCode::Refused, ExitCode::Partial, ExitCode::Conflict];
    assert_eq!(codes.len(), values.len());
    let rows = codes.into_iter().zip(values).map(|(code, value)| ((value as u8).to_string(), code.paragraphs.join(" ")));
    let interrupted = ("130".to_owned(), "The command was interrupted by Ctrl-C.".to_owned());
    format!("## Exit codes\n\n{}{EXIT_CODES}", table(["code", "meaning"], rows.chain([interrupted])))
}

const INTRODUCTION: &str = "`farfork` is a single program. `farfork node` runs a node, and almost every other subcommand sends requests to a node, over its Unix socket or over \
HTTPS. The exceptions are `doctor`, `completions`, `man` and `context`, and `up` and `down`, which start and stop nodes. `farfork SUBCOMMAND --help` prints the same text as this page.

Results go to standard output, and everything else goes to standard error. With `--output json` the result is exactly the response of the [API](api.md), and errors are JSON too.

";

const EXIT_CODES: &str = "`exec` exits with the exit code of the program that it ran, with 128 plus the signal number if a signal killed the program, with 127 if the program was not \
found, with 126 if it cannot be executed, and with 125 if farfork itself failed. `eval` exits with 1 if the code raised an exception, and with 125 if farfork \
failed. `run` and `job wait` exit with 5 unless all tasks succeeded and their results are complete; `run` of one machine exits as `exec` does. `fork` and `branch` with a program \
exit with its code, or with 125 if they are refused or its output exceeds their limit.

If the reader closes standard output, as `head` does, the exit code depends on what is lost:

| output | exit code |
|---|---|
| a listing, a log, events, or the report of a change | as if everything had been read |
| an export, a patch, a new token, or the address of a server | 141, as after SIGPIPE |
| the results of `run` and `job attach`, or of `job results` with `--results` or `--files` | 141; the job keeps running |
| a program's output | the program's code if it has failed by then, otherwise 141 |

A listing that lacks a node prints its other rows, names the node in a warning, and exits with 5:

| listing | the node in its JSON |
|---|---|
| `ls`, `network ls` | in `unheard`, or in `lost` once the cluster has declared it lost |
| `tree` | in the same fields of an additional last element |
| `template ls`, `usage` | in `unheard` |
| `top --once` | in `troubles` |
| `events --no-follow` | in an event `events.missed` with the reason `UNREACHABLE` |

`ls --all` adds the field `paused` to the API's response. If it cannot list the paused machines, it adds `paused_error` and exits with 5.

";

const VALUE_FORMATS: &str = "## IDs, names, sizes and times

- **IDs** of machines, images and jobs are UUIDs that begin with a timestamp, so IDs created together differ at the end. Tables show the last 8 hex digits. Any \
unique suffix of at least 4 digits is accepted. If a suffix is ambiguous, the command lists the candidates.
- **Digests** identify an image on every node, whereas an image ID is valid only on its own node. A digest has 64 hex digits; `farfork image digest ID` prints it.
- **Names** of machines, templates and saved images have 1 to 64 characters from `a-z 0-9 . _ -`, begin with a letter or digit, and do not contain two consecutive dots. `TENANT/NAME` refers to a name of another tenant. \
A machine's name is accepted wherever its ID is, and cannot consist of four or more hex digits and dashes.
- **Sizes** use binary units: `64MiB`, `1.5GiB`. `64M` and `1GB` are rejected because they are ambiguous.
- **Times** are written as `500ms`, `30s`, `2m` or `1h30m`.
- **Addresses** are `HOST:PORT`, or `[2001:db8::7]:7117` for IPv6. Host names are resolved by the node, not by the command line.

";
