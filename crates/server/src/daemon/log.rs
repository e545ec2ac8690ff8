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

/// Starts logging to standard error, with the filter in `FARFORK_LOG`.
pub(super) fn init(format: LogFormat) {
    let requested = std::env::var("FARFORK_LOG").ok();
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

#[cfg(test)]
mod tests {
    use super::*;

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
