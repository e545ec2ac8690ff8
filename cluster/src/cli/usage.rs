//! Reports usage errors with secrets redacted. clap's messages quote arguments, which may be secret.

use clap::error::{ContextKind, ContextValue};
use types::secret::is_token;

/// Flags whose values may be secret.
const SECRET: [&str; 2] = ["--env", "--guest-proxy"];
const HIDDEN: &str = "...";

/// Prints a usage error or the `--help` text, and exits.
pub(super) fn exit(error: clap::Error) -> ! {
    without_secrets(error, std::env::args_os().map(|argument| argument.to_string_lossy().into_owned())).exit()
}

/// Redacts values that may be secret.
fn without_secrets(mut error: clap::Error, line: impl Iterator<Item = String>) -> clap::Error {
    let line: Vec<String> = line.collect();

    // Check whether any argument is a token. If a space has split the token, other arguments hold parts of the secret too.
    let has_token = line.iter().any(|argument| is_token(argument));
    // A misplaced URL of a proxy may have a password.
    let has_proxy = line.iter().any(|argument| argument.starts_with("--guest-proxy"));
    let is_login = |text: &str| text.contains('@') && (has_proxy || text.starts_with("http"));

    let of = |error: &clap::Error, kind| match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text.clone()),
        _ => None,
    };
    let is_of_secret =
        of(&error, ContextKind::InvalidArg).is_some_and(|flag| SECRET.iter().any(|secret| flag.starts_with(secret)));
    if is_of_secret && error.get(ContextKind::InvalidValue).is_some() {
        error.insert(ContextKind::InvalidValue, ContextValue::String(HIDDEN.to_owned()));
    }
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidValue, ContextKind::InvalidSubcommand] {
        let is_secret = |text: &String| is_token(text) || is_login(text) || has_token && !text.starts_with(['-', '<', '[']);
        if of(&error, kind).as_ref().is_some_and(is_secret) {
            error.insert(kind, ContextValue::String(HIDDEN.to_owned()));
        }
    }
    error
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, FromArgMatches};

    use crate::cli::Arguments;

    fn message(line: &[&str]) -> String {
        let error = Arguments::command().try_get_matches_from([&["farfork"], line].concat());
        let error = error.and_then(|matches| Arguments::from_arg_matches(&matches)).unwrap_err();
        super::without_secrets(error, line.iter().map(|argument| (*argument).to_owned())).to_string()
    }

    #[test]
    fn usage_errors_redact_secrets() {
        for line in [
            &["exec", "a3d9", "--env", "hunter2", "--", "sh"][..],
            &["exec", "a3d9", "-e=hunter2", "--", "sh"],
            &["run", "py", "-n", "1", "-e", "hunter2", "--", "sh"],
            &["cluster", "join", "ffjoin1-01", "hunter2"],
            &["ffuser_hunter2"],
            &["context", "add", "prod", "--url", "https://192.0.2.1", "--token=hunter2"],
            &["context", "add", "prod", "--url", "https://192.0.2.1", "--token", "ffuser_hunter2"],
            &["--output", "ffuser_hunter2", "ls"],
            &["node", "--guest-proxy-by-name", "user:hunter2@192.0.2.1"],
            &["node", "--guest-proxy-by-name=http://user:hunter2@192.0.2.1"],
            &["node", "--guest-router", "http://user:hunter2@192.0.2.1"],
        ] {
            let message = message(line);
            assert!(!message.contains("hunter2") && message.starts_with("error: "), "{line:?}: {message}");
        }
        assert!(message(&["exec", "a3d9", "-e", "A", "--", "sh"]).contains("--env"), "the flag is named");
        assert!(message(&["ls", "abcd"]).contains("abcd"), "other values are quoted");
    }
}
