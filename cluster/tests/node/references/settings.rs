//! Generates `docs/reference/settings.md`: node flags, environment variables, and the fields of configuration and job files.

use std::collections::BTreeMap;

use clap::{Command, CommandFactory};
use farfork::cli::Arguments;

use super::cli::{options, sentence};
use super::source::documented;
use super::{table, title};

pub(super) fn page() -> String {
    let mut farfork = Arguments::command();
    farfork.build();
    let node = farfork.find_subcommand("node").unwrap();
    let mut text = title("Settings", "the definitions in cluster/src/cli");
    text.push_str(NODE);
    text.push_str(&options(
        node.get_arguments().filter(|argument| argument.get_id() != "context" && argument.get_id() != "output"),
    ));
    text.push_str(VARIABLES);
    let mut variables: BTreeMap<String, String> = OTHERS.map(|(name, meaning)| (name.to_owned(), meaning.to_owned())).into();
    add_flag_variables(&farfork, &mut variables);
    let rows = variables.into_iter().map(|(name, meaning)| (format!("`{name}`"), sentence(&meaning)));
    text.push_str(&table(["variable", "meaning"], rows));
    text.push_str(CONTEXTS);
    let contexts = include_str!("../../../src/cli/contexts.rs");
    text.push_str(&fields(contexts, "Contexts"));
    text.push_str("Each context has a table `[contexts.NAME]`:\n\n");
    text.push_str(&fields(contexts, "Entry"));
    text.push_str(JOBS);
    let jobs = include_str!("../../../src/cli/job/file.rs");
    text.push_str(&fields(jobs, "Written"));
    text.push_str("`inputs` must have exactly one of these fields:\n\n");
    text.push_str(&fields(jobs, "WrittenInputs"));
    text.push_str("Each `[[files]]` table must have both of these fields:\n\n");
    text.push_str(&fields(jobs, "WrittenFile"));
    text.trim_end().to_owned() + "\n"
}

fn fields(source: &str, item: &str) -> String {
    let rows = documented(source, item).into_iter();
    table(["field", "meaning"], rows.map(|field| (format!("`{}`, {}", field.name, field.kind), field.paragraphs.join("\n\n"))))
}

/// Adds the environment variables that set flags, each with the subcommands that have the flag.
fn add_flag_variables(command: &Command, variables: &mut BTreeMap<String, String>) {
    let name = command.get_bin_name().unwrap_or("farfork");
    for argument in command.get_arguments().filter(|argument| !argument.is_global_set() || name == "farfork") {
        let (Some(variable), Some(flag)) = (argument.get_env(), argument.get_long()) else { continue };
        let of = if argument.is_global_set() { "all subcommands".to_owned() } else { format!("`{name}`") };
        let meaning =
            variables.entry(variable.to_string_lossy().into_owned()).or_insert_with(|| format!("Sets `--{flag}` of "));
        let separator = if meaning.ends_with(" of ") { "" } else { ", " };
        meaning.push_str(&format!("{separator}{of}"));
    }
    command.get_subcommands().for_each(|subcommand| add_flag_variables(subcommand, variables));
}

const NODE: &str = "## A node

These are the flags of `farfork node`. With the [packages](../guide/deployment.md), systemd starts the node with the flags in `FARFORK_NODE` in `/etc/default/farfork`. A node reads its settings \
at startup. On SIGHUP (`systemctl reload farfork`) it reloads its HTTPS certificate.

";

const VARIABLES: &str = "## Environment variables

A flag on the command line overrides its environment variable.

";

/// Environment variables that have no corresponding flag.
const OTHERS: [(&str, &str); 8] = [
    (
        "FARFORK_LOG",
        "A node's log level (`error`, `warn`, `info`, `debug`, `trace`), or a filter such as `info,paging::pager=debug`. Default: `info`.",
    ),
    ("FARFORK_CONFIG", "Path of the file with [contexts](#contexts-configtoml)."),
    (
        "FARFORK_GUESTS",
        "Directory with the kernels and root file systems of Linux guests. Default: `guest/current` in the cache, otherwise `lib/farfork/guest` beside the program's `bin` directory, where the wheel and the packages install them.",
    ),
    ("FARFORK_CACHE", "Cache directory of `make guest`. Default: `$XDG_CACHE_HOME/farfork`, or `~/.cache/farfork`."),
    ("XDG_RUNTIME_DIR", "Base directory of the default socket, `farfork/farfork.sock`, for users other than root."),
    ("XDG_STATE_HOME", "Base directory of the default data directory for users other than root. Default: `~/.local/state`."),
    ("XDG_CONFIG_HOME", "Base directory of `farfork/config.toml`. Default: `~/.config`."),
    ("XDG_CACHE_HOME", "Base directory of caches. Default: `~/.cache`."),
];

const CONTEXTS: &str = "## Contexts: config.toml

A context tells subcommands where to send their requests. `farfork context` stores contexts in `$XDG_CONFIG_HOME/farfork/config.toml`, or `~/.config/farfork/config.toml`. The file may contain \
tokens, so only its owner can read it. [Users](../guide/users.md) describes the commands.

```toml
current = \"prod\"

[contexts.prod]
urls = [\"https://192.0.2.1:7118\", \"https://192.0.2.2:7118\"]
authority = \"5f...\"
token = \"ffuser_...\"

[contexts.lab]
socket = \"/run/lab/farfork.sock\"
```

";

const JOBS: &str = "## Job files

`farfork run FILE.toml` reads a job from a file; see [jobs](../guide/jobs.md) for examples. Flags of `farfork run` supply the settings that the file omits. It is an error to give a setting in both places, or to use an unknown field.

";
