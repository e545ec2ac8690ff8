//! State of one MCP tool call: its timeout, cancellation and progress.

use std::cell::RefCell;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

/// Maximum size of an output or file in a response, in bytes. It has to fit into an AI agent's context.
pub(super) const TEXT_BYTES_MAX: usize = 64 << 10;

/// State shared between a running tool and the handler of its request.
#[derive(Default)]
pub(super) struct Call {
    /// Cancelled when the client no longer wants the response. The tool then stops what it has started, and returns.
    pub(super) cancellation: CancellationToken,
    /// The message of the next progress notification.
    pub(super) status: RefCell<Option<String>>,
}

impl Call {
    /// Runs `work` to completion. Returns `None` if the call is cancelled or the timeout expires first.
    pub(super) async fn with_timeout<T>(&self, timeout: Duration, work: impl Future<Output = T>) -> Option<T> {
        self.cancellation.run_until_cancelled(tokio::time::timeout(timeout, work)).await?.ok()
    }
}

/// Captured standard output and standard error. Each stops growing once it exceeds [`TEXT_BYTES_MAX`].
#[derive(Default)]
pub(super) struct Printed {
    pub(super) stdout: Vec<u8>,
    pub(super) stderr: Vec<u8>,
}

impl Printed {
    pub(super) fn add(&mut self, is_stderr: bool, bytes: &[u8]) {
        let kept = if is_stderr { &mut self.stderr } else { &mut self.stdout };
        if kept.len() <= TEXT_BYTES_MAX {
            kept.extend_from_slice(bytes);
        }
    }
}

/// Converts bytes to text, truncated at a character boundary to [`TEXT_BYTES_MAX`].
pub(super) fn text(bytes: &[u8]) -> String {
    let whole = String::from_utf8_lossy(bytes);
    let (shown, rest) = whole.split_at(whole.floor_char_boundary(TEXT_BYTES_MAX));
    if rest.is_empty() { shown.to_owned() } else { format!("{shown}\n(the rest is left out)") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_cut_at_a_character_boundary() {
        let fits = "€".repeat(TEXT_BYTES_MAX / 3);
        assert_eq!(text(fits.as_bytes()), fits);
        assert_eq!(text(format!("{fits}€").as_bytes()), format!("{fits}\n(the rest is left out)"));
    }
}
