//! What a node logs, and how.

use clap::ValueEnum;
use tracing_subscriber::EnvFilter;

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Log {
    /// For people
    Text,
    /// For programs: a JSON object on each line
    Json,
}

impl Log {
    /// Begins to log to stderr, what `FARFORK_LOG` asks for.
    pub(super) fn start(self) {
        let asked = std::env::var("FARFORK_LOG").ok().map(|asked| of_crates(&asked));
        let filter = asked.and_then(|asked| EnvFilter::try_new(asked).ok());
        // Once the disk has failed, `raft_inner` says so again for every message, a hundred times a second.
        let filter = filter.unwrap_or_else(|| EnvFilter::new("info,openraft=error,openraft::raft::raft_inner=off"));
        let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
        match self {
            Self::Text => builder.with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr())).init(),
            Self::Json => builder.json().init(),
        }
    }
}

/// Replaces old names in a filter: some modules of the program are crates of their own by now, and `farfork=debug` is about all
/// of them.
fn of_crates(asked: &str) -> String {
    const MOVED: [(&str, &str); 6] = [
        ("farfork::member::agent", "cluster::reconciler"),
        ("farfork::node", "node"),
        ("farfork::api", "farfork::http"),
        ("farfork::member", "cluster::member"),
        ("farfork::jobs", "cluster::jobs"),
        ("farfork::raft", "cluster::raft"),
    ];
    let parts = asked.split(',').flat_map(|part| {
        let rest = part.trim().strip_prefix("farfork").filter(|rest| !rest.starts_with("::"));
        let all = rest.map(|rest| ["farfork", "node", "cluster"].map(|name| format!("{name}{rest}")).to_vec());
        let moved = || MOVED.iter().find_map(|(old, new)| Some(vec![format!("{new}{}", part.trim().strip_prefix(old)?)]));
        all.or_else(moved).unwrap_or_else(|| vec![part.to_owned()])
    });
    parts.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_of_older_versions_are_about_the_same_as_before() {
        assert_eq!(of_crates("debug"), "debug");
        assert_eq!(of_crates("warn,farfork=debug"), "warn,farfork=debug,node=debug,cluster=debug");
        assert_eq!(of_crates("farfork::node::pager=trace, farfork::api=info"), "node::pager=trace,farfork::http=info");
        assert_eq!(of_crates("farfork::member::agent=trace,farfork::cli"), "cluster::reconciler=trace,farfork::cli");
        assert_eq!(of_crates("vm=debug,openraft=info"), "vm=debug,openraft=info");
    }
}
