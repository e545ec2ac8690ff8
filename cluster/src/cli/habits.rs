//! Command lines as users of Docker write them: programs without `--`, and hints for subcommands and flags that farfork lacks.

use std::ffi::OsString;

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command};

/// Unknown subcommands, and what to use instead.
const SUBCOMMANDS: &[(&[&str], &str)] = &[
    (&["stop"], "`farfork pause` stops a machine and keeps it; `farfork rm` removes it; `farfork down` stops a local cluster"),
    (&["start", "unpause"], "`farfork resume` continues a paused machine; `farfork fork` starts a new one"),
    (&["restart"], "`farfork rollback` returns a machine to a checkpoint; `farfork fork` starts a new one"),
    (&["create", "new", "spawn"], "`farfork fork TEMPLATE` starts a machine"),
    (&["clone", "copy"], "`farfork branch` copies a running machine; `farfork cp` copies files"),
    (
        &["shell", "sh", "bash", "ssh"],
        "`farfork exec -it MACHINE sh` opens a shell; `farfork run -it --rm IMAGE` in a new machine",
    ),
    (&["list", "container", "containers", "machine", "machines", "status"], "`farfork ls` lists machines"),
    (&["delete", "remove", "destroy"], "`farfork rm` removes machines"),
    (&["images", "templates"], "`farfork template ls` lists templates; pulled container images are only in the build cache"),
    (&["rmi"], "`farfork template rm` removes a template"),
    (&["pull"], "`farfork fork docker://IMAGE` pulls a container image; `farfork template pull` pulls a template"),
    (&["push"], "`farfork template push` pushes a template to a registry"),
    (&["commit", "tag"], "`farfork snapshot MACHINE NAME` saves a machine as a template"),
    (
        &["save", "export", "load", "import"],
        "`farfork template export` and `farfork template import` move a template as a file",
    ),
    (&["stats"], "`farfork top` watches the cluster; `farfork show MACHINE` has a machine's usage"),
    (&["port"], "`farfork ls` shows published ports; `farfork forward` forwards one"),
    (&["networks", "net"], "`farfork network ls` lists private networks; `farfork fork --join NETWORK` joins one"),
    (&["info", "nodes"], "`farfork node ls` lists nodes; `farfork doctor` checks this host"),
    (&["version"], "`farfork --version` prints the version"),
    (&["login"], "farfork uses the credentials of `docker login`; `farfork context add` connects to a cluster"),
    (&["system", "prune"], "`farfork template prune` empties the build cache; `farfork store gc` frees disk space"),
    (
        &["up", "down", "doctor", "backup", "restore"],
        "this build is only a client; connect it to a cluster with `farfork context add`",
    ),
    (&["dashboard"], "on this system, open https://NODE:7118/dashboard/ in a browser"),
];

/// Unknown flags of the subcommands that start machines, and what to use instead.
const FLAGS: &[(&[&str], &str)] = &[
    (&["-i", "-t", "--rm", "--interactive", "--tty"], "`farfork run -it --rm TEMPLATE` opens a shell in a new machine"),
    (&["-d", "--detach"], "omit it: the machines keep running in the background"),
    (&["-m", "--memory"], "--ram sets the RAM, and --memory-limit limits the host's memory that a machine uses"),
    (&["--cpus"], "--vcpus sets the number of CPUs, and --cpu-limit limits their time"),
    (&["--net"], "--network connects the machine, and takes no value; --join NETWORK joins a private network"),
    (
        &["--network-alias", "--net-alias", "--link"],
        "members of a network (--join NETWORK) find one another by name and --alias",
    ),
    (&["--join", "--alias"], "a branch joins no private network; `farfork fork TEMPLATE --join NETWORK` starts a member"),
    (&["--mount"], "-v NAME:/PATH mounts a volume"),
    (&["--env-file"], "-e NAME=VALUE sets a variable"),
    (&["--entrypoint"], "name the program after the image; the image's ENTRYPOINT is not put in front of it"),
    (&["--privileged", "--cap-add"], "omit it: a machine has its own kernel, in which root may do everything"),
];

/// Unknown flags of the subcommands that describe machines, and what to use instead.
const OUTPUT_FLAGS: &[(&[&str], &str)] = &[
    (&["--tail", "-n"], "pipe the output into `tail`"),
    (&["--format", "-f", "--filter"], "add --output json, and pipe the output into `jq`"),
];

/// The flags of `run` whose values are often names of files.
const FILE_FLAGS: [&str; 6] = ["--input", "--inputs", "--jsonl", "--csv", "--file", "--keep"];

/// Inserts `--` in front of the program of `exec` or `run`. Without it, that word was an error.
#[must_use]
pub fn with_separator(farfork: &Command, mut line: Vec<OsString>) -> Vec<OsString> {
    let Some(at) = next_positional(&[farfork], &line, 1) else { return line };
    let Some(subcommand) = farfork.find_subcommand(&line[at]).filter(|of| ["exec", "run"].contains(&of.get_name())) else {
        return line;
    };
    let commands = [subcommand, farfork];
    let Some(first) = next_positional(&commands, &line, at + 1) else { return line };
    let Some(program) = next_positional(&commands, &line, first + 1) else { return line };
    // A stray word stays an error if a `--` follows, or if the shell may have made it from a pattern.
    let follows_file = FILE_FLAGS.iter().any(|flag| line[program - 2] == *flag);
    if program == first + 1 || !follows_file && line[program..].iter().all(|word| word != "--") {
        line.insert(program, "--".into());
    }
    line
}

/// Returns the index of the first word from `at` on that is neither a flag nor a flag's value, unless `--` comes first.
fn next_positional(commands: &[&Command], line: &[OsString], mut at: usize) -> Option<usize> {
    let takes_value = |is_meant: &dyn Fn(&Arg) -> bool| {
        commands
            .iter()
            .flat_map(|command| command.get_arguments())
            .any(|flag| is_meant(flag) && flag.get_action().takes_values())
    };
    loop {
        let word = line.get(at)?.to_string_lossy();
        let has_next_as_value = match (word.strip_prefix("--"), word.strip_prefix('-')) {
            (Some(""), _) => return None,
            (Some(long), _) => {
                takes_value(&|flag| flag.get_long() == Some(long) || flag.get_all_aliases().unwrap_or_default().contains(&long))
            }
            (None, Some(letters)) if !letters.is_empty() => {
                // The first letter that takes a value takes the rest of the word, if there is any.
                let first = letters.char_indices().find(|(_, letter)| takes_value(&|flag| flag.get_short() == Some(*letter)));
                first.is_some_and(|(position, letter)| position + letter.len_utf8() == letters.len())
            }
            _ => return Some(at),
        };
        at += 1 + usize::from(has_next_as_value);
    }
}

/// Replaces the parser's guess for an unknown subcommand or flag with a hint, if there is one.
pub(super) fn with_hint(farfork: &Command, line: &[OsString], mut error: clap::Error) -> clap::Error {
    let subcommand = next_positional(&[farfork], line, 1).and_then(|at| line[at].to_str()).unwrap_or_default();
    let (hints, word) = match (error.kind(), error.get(ContextKind::InvalidArg)) {
        (ErrorKind::InvalidSubcommand, _) if farfork.find_subcommand(subcommand).is_none() => (SUBCOMMANDS, subcommand),
        (ErrorKind::UnknownArgument, Some(ContextValue::String(flag))) if ["fork", "branch", "run"].contains(&subcommand) => {
            (FLAGS, flag.as_str())
        }
        (ErrorKind::UnknownArgument, Some(ContextValue::String(flag)))
            if ["logs", "inspect", "ls", "ps"].contains(&subcommand) =>
        {
            (OUTPUT_FLAGS, flag.as_str())
        }
        _ => return error,
    };
    if let Some((_, hint)) = hints.iter().find(|(words, _)| words.contains(&word)) {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![StyledStr::from(*hint)]));
    }
    error
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::Arguments;

    fn words(line: &str) -> Vec<OsString> {
        ["farfork"].into_iter().chain(line.split(' ')).map(OsString::from).collect()
    }

    #[test]
    fn the_program_begins_at_the_second_positional_word() {
        // `|` marks where `--` is inserted.
        for line in [
            "exec a | sh -c x -- y",
            "--output json exec -it -e A=b -uroot a -w /srv | ls --all",
            "exec -ie A=b --env=C=d a | exec",
            "run -it --rm --memory-limit 1GiB alpine | git log -- file",
            "run py -n 3 | echo -n",
            "exec a -- sh x",
            "exec -- a sh",
            "run py --input a b -- echo",
            "run py --inputs a.txt b.txt --eval x",
            "run --template py -n 1 -- echo x",
            "run job.toml --input -x",
            "cp exec a b",
        ] {
            let separated = with_separator(&Arguments::command(), words(&line.replace("| ", "")));
            assert_eq!(separated, words(&line.replace('|', "--")));
        }
    }

    #[test]
    fn near_misses_get_a_hint() {
        for (line, expected) in [
            ("stop a", "farfork pause"),
            ("--output json images", "template ls"),
            ("fork py -it", "run -it"),
            ("fork py --memory 1GiB", "--ram sets"),
            ("fork py --network-alias db", "--join NETWORK"),
            ("branch a --join shop", "joins no private network"),
            ("logs --tail 5 a", "into `tail`"),
        ] {
            let error = Arguments::command().try_get_matches_from(words(line)).unwrap_err();
            let message = with_hint(&Arguments::command(), &words(line), error).to_string();
            assert!(message.contains(expected) && !message.contains("similar"), "{message}");
        }
    }
}
