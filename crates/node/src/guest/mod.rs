//! Support for Linux guests: building templates and giving children their identity.
//!
//! | file | contents |
//! |---|---|
//! | [`blocking`] | blocking client for a guest's agent |
//! | [`identity`] | the identity that a child receives before user code runs, and its report |
//! | [`start`] | the record of the programs that a template has started |
//! | [`template`] | template build inputs and stages |

pub mod blocking;
pub mod identity;
pub(crate) mod quiet;
pub mod sigill;
pub mod start;
pub mod template;

use types::Reason;

use super::engine::{EngineError, ErrorKind};
use blocking::AgentError;

/// Number of console lines included in an error.
const CONSOLE_TAIL_LINES: usize = 12;

/// Returns the error for a guest that failed a step, with the tail of its console output.
pub(super) fn guest_error(step: &str, error: &AgentError, console: &[u8]) -> EngineError {
    let remedy = error.remedy().to_owned();
    EngineError { kind: ErrorKind::Guest, message: format!("{step}: {error}{}", last_lines(console)), remedy }
}

/// Returns the error for a guest that exited during a step.
pub(super) fn ended_error(step: &str, reason: Reason, detail: &str, console: &[u8]) -> EngineError {
    let message = format!("{step}: the machine exited ({reason}: {detail}){}", last_lines(console));
    let remedy = "check its console output; docs/guide/templates.md lists the requirements for kernels and images".to_owned();
    EngineError { kind: ErrorKind::Guest, message, remedy }
}

/// Formats the last lines of console output for appending to a message.
fn last_lines(console: &[u8]) -> String {
    let text = String::from_utf8_lossy(console);
    let lines: Vec<&str> = text.lines().map(str::trim_end).filter(|line| !line.is_empty()).collect();
    if lines.is_empty() {
        return "; no console output".to_owned();
    }
    let last = lines.len().saturating_sub(CONSOLE_TAIL_LINES);
    // Find the "Kernel panic" line, so that the lines before it (the cause) are shown and not only the stack trace after it.
    let panic = lines.iter().rposition(|line| line.contains("Kernel panic"));
    let from = panic.map_or(last, |panic| last.min(panic.saturating_sub(CONSOLE_TAIL_LINES / 2)));
    let tail: Vec<&str> = lines[from..].iter().take(CONSOLE_TAIL_LINES).copied().collect();
    format!("; last console output:\n  {}", tail.join("\n  "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn console_tail_includes_the_cause_of_a_panic() {
        let lines = |of: &str, count: usize| (0..count).map(|line| format!("{of} {line}\r\n")).collect::<String>();
        let tail =
            last_lines((lines("boot", 20) + "no /dev/vda\nKernel panic - not syncing\n" + &lines("stack", 30)).as_bytes());
        assert!(tail.contains("no /dev/vda\n  Kernel panic") && tail.contains("stack 0"), "{tail}");
        assert_eq!(tail.lines().count(), 1 + CONSOLE_TAIL_LINES);
        let tail = last_lines(lines("boot", 20).as_bytes());
        assert!(tail.ends_with("boot 19") && tail.lines().count() == 1 + CONSOLE_TAIL_LINES, "{tail}");
        // A panic near the end is included in full.
        let tail = last_lines((lines("boot", 20) + "Kernel panic\nstack\n").as_bytes());
        assert!(tail.ends_with("boot 19\n  Kernel panic\n  stack"), "{tail}");
    }
}
