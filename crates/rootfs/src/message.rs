//! Warnings, and text from images and registries in messages.

use types::text::printable;

/// The most characters of one name that a message repeats.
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

/// Untrusted text for a message: on one line, without characters that control a terminal, and of bounded length.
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
