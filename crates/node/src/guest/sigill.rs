//! Recognizes a program that has used an instruction which its CPU lacks.

use agent::protocol::Exit;
use types::profile::{SIGILL, SIGILL_STATUS};

/// Returns whether SIGILL has killed a program, or the last command of a shell.
#[must_use]
pub fn is_illegal_instruction(exit: Exit) -> bool {
    matches!(exit, Exit::Signal(SIGILL) | Exit::Status(SIGILL_STATUS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sigill_is_recognized_through_a_shell() {
        let exits = [Exit::Signal(4), Exit::Status(132), Exit::Status(4), Exit::Signal(9)];
        assert_eq!(exits.map(is_illegal_instruction), [true, true, false, false]);
    }
}
