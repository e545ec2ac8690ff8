//! Setup of a node's log.

use std::fmt;
use std::io::{self, Write};

use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use types::text::escape_unprintable;

use super::settings::LogFormat;

/// Default log filter. It silences openraft's `raft_inner`, which after a disk failure would log the same error a hundred times
/// a second.
const DEFAULT_FILTER: &str = "info,openraft=error,openraft::raft::raft_inner=off";

/// Log targets that were renamed, as (old name, new name). The first matching entry applies. The new name is then looked up
/// again, in case it was renamed too.
const RENAMED: &[(&str, &str)] = &[
    ("farfork::member::agent", "coordinator::reconciler"),
    ("farfork::member", "coordinator::member"),
    ("farfork::jobs", "coordinator::jobs"),
    ("farfork::raft", "coordinator::raft"),
    ("farfork::node", "node"),
    ("farfork::api", "farfork::http"),
    ("farfork::http::e2b::listener", "server::gateway"),
    ("farfork::http::e2b::catalog", "coordinator::operations::catalog"),
    ("farfork::http::e2b", "e2b"),
    ("farfork::http", "server"),
    ("farfork::cli::node", "server::daemon::node"),
    ("farfork::cli::network", "server::daemon::node"),
    ("farfork::cli::https", "server::daemon::https"),
    ("farfork::cli::gateway", "server::daemon::gateway"),
    ("farfork::cli::log", "server::daemon::log"),
    ("cluster::operations::elsewhere", "coordinator::operations::fork"),
    ("cluster::jobs::results::payloads", "coordinator::jobs::payloads"),
    ("cluster", "coordinator"),
    ("coordinator::raft", "consensus"),
    ("coordinator::operations::copies", "catalog"),
    ("coordinator::volumes::upkeep", "catalog"),
    ("coordinator::operations::paused", "storage::paused"),
    ("coordinator::operations::bucket", "storage::bucket"),
    ("coordinator::operations::builds", "builds"),
    ("coordinator::operations::catalog", "storage::tags"),
    ("coordinator::operations::cleanup", "storage::images"),
    ("coordinator::operations::fork", "machines::fork"),
    ("coordinator::operations::history::compare", "machines::merges"),
    ("coordinator::operations::history::sides", "machines::merges"),
    ("coordinator::operations::history::moves", "machines::moves"),
    ("coordinator::operations::history::checkpoints", "machines::checkpoints"),
    ("coordinator::operations::jobs", "jobs::service"),
    ("coordinator::operations::follow", "jobs::follow"),
    ("coordinator::operations::nodes", "coordinator::nodes"),
    ("coordinator::operations::pause", "machines::pause"),
    ("coordinator::operations::programs", "machines::programs"),
    ("coordinator::operations::push", "storage::registries"),
    ("coordinator::operations::shutdown", "machines::shutdown"),
    ("coordinator::operations::templates", "storage::templates"),
    ("coordinator::operations::usage", "tenants::usage"),
    ("coordinator::member", "membership"),
    ("coordinator::jobs", "jobs"),
    ("coordinator::outputs", "jobs::outputs"),
    ("coordinator::quotas", "tenants::accounts"),
    ("coordinator::volumes", "storage::volumes"),
    ("node::pager::ask", "node::pager::request"),
    ("node::pager::room", "node::pager::evict"),
    ("node::pager", "paging::pager"),
    ("node::offer", "paging::offer"),
];

/// Log targets of earlier releases that have since been split, as (old name, new names). These take precedence over
/// [`RENAMED`].
const SPLIT: &[(&str, &[&str])] = &[
    ("coordinator", &["coordinator", "consensus", "catalog", "membership", "tenants", "storage", "machines", "builds", "jobs"]),
    (
        "coordinator::operations",
        &["coordinator::nodes", "tenants", "storage", "machines", "builds", "jobs::service", "jobs::follow"],
    ),
    (
        "coordinator::operations::history",
        &["machines::checkpoints", "machines::merges", "machines::moves", "machines::rollbacks"],
    ),
    ("farfork", &["farfork", "node", "coordinator", "server", "e2b"]),
    ("node", &["node", "paging"]),
    ("farfork::cli", &["server::daemon"]),
    (
        "farfork::http",
        // List the modules one by one, because the target `server` would also select the daemon's messages.
        &[
            "farfork::http::e2b",
            "server::archive",
            "server::audit",
            "server::error",
            "server::peers",
            "server::routes",
            "server::server",
            "server::socket",
            "server::templates",
            "server::upgrade",
        ],
    ),
    ("farfork::http::templates", &["server::templates", "server::upgrade"]),
    ("farfork::http::e2b", &["e2b", "server::gateway", "coordinator::operations::builds", "coordinator::operations::catalog"]),
    ("farfork::http::e2b::create", &["e2b::create", "coordinator::operations::builds"]),
];

/// Starts logging to standard error, with the filter in `FARFORK_LOG`.
pub(super) fn init(format: LogFormat) {
    let requested = std::env::var("FARFORK_LOG").ok().map(|filter| translate_filter(&filter));
    let (filter, invalid) = match requested.map(EnvFilter::try_new) {
        Some(Ok(filter)) => (Some(filter), None),
        Some(Err(error)) => (None, Some(error)),
        None => (None, None),
    };
    let builder = tracing_subscriber::fmt().with_env_filter(filter.unwrap_or_else(|| EnvFilter::new(DEFAULT_FILTER)));
    // A failed write would be reported on stderr too, and that second failure would panic.
    let builder = builder.log_internal_errors(false);
    match format {
        LogFormat::Text => {
            let builder = builder.with_writer(io::stderr).with_ansi(io::IsTerminal::is_terminal(&io::stderr()));
            builder.fmt_fields(EscapedFields).init();
        }
        LogFormat::Json => builder.with_writer(|| EscapedJson(io::stderr())).json().init(),
    }
    if let Some(error) = invalid {
        tracing::warn!(%error, "FARFORK_LOG is invalid, and is ignored");
    }
}

/// Log field formatter that escapes unprintable characters. Fields may hold text from users and guests, and each event must
/// stay on one line.
struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape_unprintable(&text))
    }
}

/// Writer for JSON logs that escapes the unprintable characters that JSON itself leaves unescaped. Each write must be one whole
/// event, including its newline.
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

/// Rewrites the log targets in a filter from an earlier release, so that the filter selects the same messages in this version.
fn translate_filter(filter: &str) -> String {
    // Split at commas, except inside `[...]`, where a field filter may contain commas of its own.
    let mut directives: Vec<(&str, String)> = Vec::new();
    for part in filter.split(',') {
        match directives.last_mut() {
            Some((_, rest)) if rest.contains('[') && !rest.contains(']') => *rest += &format!(",{part}"),
            _ => {
                let part = part.trim();
                let (target, rest) = part.split_at(part.find(['[', '=']).unwrap_or(part.len()));
                directives.push((target, rest.to_owned()));
            }
        }
    }
    // Two directives may translate to the same target, and the last one wins, so sort the more specific ones last.
    directives.sort_by_key(|(target, _)| target.matches("::").count());
    let mut translated = Vec::new();
    for (target, rest) in directives {
        translated.extend(current_targets(target).into_iter().map(|target| target + &rest));
    }
    translated.join(",")
}

fn current_targets(target: &str) -> Vec<String> {
    if let Some((_, parts)) = SPLIT.iter().find(|(old, _)| *old == target) {
        return parts
            .iter()
            .flat_map(|part| if *part == target { vec![target.to_owned()] } else { current_targets(part) })
            .collect();
    }
    let renamed = RENAMED.iter().find_map(|(old, new)| Some(format!("{new}{}", target.strip_prefix(old)?)));
    renamed.map_or_else(|| vec![target.to_owned()], |renamed| current_targets(&renamed))
}

#[cfg(test)]
mod tests {
    use tracing::Level;
    use tracing_subscriber::filter::Targets;

    use super::*;

    const TARGETS: [&str; 10] = [
        "server::daemon::node",
        "server::routes",
        "server::audit_log",
        "server::gateway",
        "e2b::error",
        "storage::tags",
        "consensus::disk",
        "coordinator::reconciler",
        "paging::pager",
        "vm::pool",
    ];

    /// Returns the entries of [`TARGETS`] for which `filter` enables debug messages.
    fn selected(filter: &str) -> Vec<&'static str> {
        let filter: Targets = translate_filter(filter).parse().unwrap();
        TARGETS.into_iter().filter(|target| filter.would_enable(target, &Level::DEBUG)).collect()
    }

    #[test]
    fn filters_of_released_versions_select_the_same_messages() {
        assert_eq!(selected("debug"), TARGETS);
        assert_eq!(selected("warn,farfork=debug"), TARGETS[..9]);
        assert_eq!(selected("farfork::cli=debug"), ["server::daemon::node"]);
        assert_eq!(selected("farfork::cli::node=debug"), ["server::daemon::node"]);
        assert_eq!(selected("farfork::http=debug"), TARGETS[1..6]);
        assert_eq!(selected("farfork::http::e2b"), TARGETS[3..6]);
        assert_eq!(selected("farfork::http::audit=debug"), ["server::audit_log"]);
        assert_eq!(selected("farfork::http::e2b=warn,farfork::http=debug"), TARGETS[1..3]);
        assert_eq!(selected("farfork=debug,node=warn"), TARGETS[..8]);
        assert_eq!(selected("farfork=warn,node=debug"), ["paging::pager"]);
        assert_eq!(selected("cluster=debug"), TARGETS[5..8]);
        assert_eq!(selected("coordinator::operations=debug"), ["storage::tags"]);
        assert_eq!(selected("info,cluster::raft=trace"), ["consensus::disk"]);
        assert_eq!(selected("farfork::node::pager=trace, farfork::api=info"), ["paging::pager"]);
        assert_eq!(selected("farfork::api=debug"), TARGETS[1..6]);
        assert_eq!(selected("farfork::member::agent=trace,farfork::raft=debug"), TARGETS[6..8]);
    }

    #[test]
    fn current_targets_and_span_filters_are_kept() {
        assert_eq!(translate_filter("vm=debug,server=trace,openraft=info"), "vm=debug,server=trace,openraft=info");
        assert_eq!(
            translate_filter("farfork::node::kvm[request{route,caller}]=debug"),
            "node::kvm[request{route,caller}]=debug"
        );
    }

    #[test]
    fn user_text_cannot_forge_a_log_line() {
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
