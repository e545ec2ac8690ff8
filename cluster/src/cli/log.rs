//! What a node logs, and how.

use std::fmt;
use std::io::{self, Write};

use clap::ValueEnum;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use types::text::escape_unprintable;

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
        let (filter, invalid) = match asked.map(EnvFilter::try_new) {
            Some(Ok(filter)) => (Some(filter), None),
            Some(Err(error)) => (None, Some(error)),
            None => (None, None),
        };
        // Once the disk has failed, `raft_inner` says so again for every message, a hundred times a second.
        let filter = filter.unwrap_or_else(|| EnvFilter::new("info,openraft=error,openraft::raft::raft_inner=off"));
        let builder = tracing_subscriber::fmt().with_env_filter(filter);
        match self {
            Self::Text => {
                let builder = builder.with_writer(io::stderr).with_ansi(io::IsTerminal::is_terminal(&io::stderr()));
                builder.fmt_fields(EscapedFields).init();
            }
            Self::Json => builder.with_writer(|| EscapedJson(io::stderr())).json().init(),
        }
        if let Some(error) = invalid {
            tracing::warn!(%error, "FARFORK_LOG is invalid, and is ignored");
        }
    }
}

/// Formats fields as usual, with unprintable characters escaped: they hold text from users and guests, and an event is one line.
struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape_unprintable(&text))
    }
}

/// Escapes the unprintable characters that JSON allows in strings. Each write is one event, with its newline.
struct EscapedJson<W>(W);

impl<W: Write> Write for EscapedJson<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let line = escape_unprintable(String::from_utf8_lossy(event).trim_end_matches('\n'));
        self.0.write_all(format!("{line}\n").as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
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

    #[test]
    fn a_users_text_cannot_forge_a_line() {
        let text = "a\nINFO ready\u{9b}\u{202E}";
        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber =
            tracing_subscriber::fmt().with_ansi(false).with_writer(file.reopen().unwrap()).fmt_fields(EscapedFields);
        tracing::subscriber::with_default(subscriber.finish(), || tracing::info!(error = %text, "failed"));
        let logged = std::fs::read_to_string(file.path()).unwrap();
        assert!(logged.is_ascii() && logged.lines().count() == 1 && logged.contains("failed error=a"), "{logged:?}");
        let mut json = EscapedJson(Vec::new());
        json.write_all(format!("{}\n", serde_json::json!(text)).as_bytes()).unwrap();
        assert!(json.0.is_ascii());
        assert_eq!(serde_json::from_slice::<String>(&json.0).unwrap(), text);
    }
}
