//! Warnings, and escaping of text from images and registries.

use types::text::printable;

/// Maximum number of characters of a name that a message quotes.
const QUOTE_MAX: usize = 200;

#[cfg(test)]
thread_local! {
    /// The warnings that this thread has printed.
    pub(super) static WARNINGS: std::cell::RefCell<Vec<String>> = const { std::cell::RefCell::new(Vec::new()) };
}

/// Prints a warning on stderr.
pub(super) fn warn(text: &str) {
    eprintln!("warning: {}", printable(text));
    #[cfg(test)]
    WARNINGS.with_borrow_mut(|warnings| warnings.push(text.to_owned()));
}

/// Escapes untrusted text for a message: one line, no terminal control characters, bounded length.
pub(super) fn escaped(text: &str) -> String {
    let mut shown = String::new();
    for (at, c) in text.chars().enumerate() {
        match c {
            _ if at == QUOTE_MAX => return shown + "...",
            '"' | '\'' => shown.push(c),
            _ => shown.extend(c.escape_debug()),
        }
    }
    shown
}
