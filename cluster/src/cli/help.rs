//! The top-level help, which lists the subcommands in groups.

use clap::Command;

/// The everyday subcommands, with shorter descriptions than their own.
const EVERYDAY: [(&str, &str); 10] = [
    ("up", "Start a cluster on this host"),
    ("fork", "Start machines from a template or a container image"),
    ("exec", "Run a program in a machine"),
    ("branch", "Copy a running machine, with its memory and processes"),
    ("ls", "List machines"),
    ("cp", "Copy files to or from a machine"),
    ("logs", "Print a machine's console output"),
    ("rm", "Remove machines"),
    ("run", "Run a job of many tasks, or with -it a shell in a new machine"),
    ("build", "Build a template from a Dockerfile"),
];

const GROUPS: [(&str, &[&str]); 6] = [
    ("Machines", &["show", "inspect", "eval", "ps", "attach", "forward", "network", "lifetime", "move", "start", "kill"]),
    ("Saved state", &["pause", "resume", "snapshot", "checkpoint", "rollback", "template", "volume", "image"]),
    ("Branches", &["diff", "merge", "adopt", "log", "tree", "claim"]),
    ("Jobs and monitoring", &["job", "dashboard", "top", "events", "explain", "watch", "bench"]),
    (
        "Administration",
        &["node", "cluster", "user", "quota", "usage", "secret", "store", "backup", "restore", "audit", "trust"],
    ),
    ("Setup", &["down", "doctor", "context", "whoami", "docker", "mcp", "completions", "man"]),
];

/// Gives the top-level command its grouped help.
pub(super) fn grouped(farfork: Command) -> Command {
    // A client-only build lacks some subcommands.
    let line = |name: &str, summary: Option<&str>| {
        let about = farfork.find_subcommand(name)?.get_about()?.to_string();
        Some(format!("  {name:<12} {}\n", summary.unwrap_or(&about)))
    };
    let mut text = "Everyday:\n".to_owned();
    text.extend(EVERYDAY.iter().filter_map(|(name, summary)| line(name, Some(summary))));
    for (title, names) in GROUPS {
        text.push_str(&format!("\n{title}:\n"));
        text.extend(names.iter().filter_map(|name| line(name, None)));
    }
    farfork.help_template(format!("{{about}}\n\n{{usage-heading}} {{usage}}\n\n{text}\nOptions:\n{{options}}{{after-help}}"))
}

#[cfg(all(test, feature = "node"))]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn every_subcommand_is_in_one_group() {
        let farfork = crate::cli::Arguments::command();
        let mut all: Vec<&str> = farfork.get_subcommands().filter(|of| !of.is_hide_set()).map(Command::get_name).collect();
        let mut listed: Vec<&str> = GROUPS.iter().flat_map(|group| group.1).copied().chain(EVERYDAY.map(|of| of.0)).collect();
        all.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, all);
    }
}
