//! The lifecycle of a machine. Every change of a machine's [`Lifecycle`] is a result of [`transition`].
//!
//! ```text
//!                 Pause               Finish              Resume               Finish
//!       running ─────────▶ pausing ──────────▶ paused ──────────▶ resuming ──────────▶ running
//!          ▲                  │                   ▲                   │
//!          └───── Cancel ─────┘                   └────── Cancel ─────┘
//!
//!       running ── Move ─────▶ moving ───── Finish or Cancel ──▶ running
//!       running ── Replace ──▶ replacing ── Finish or Cancel ──▶ running
//!       ended ──── Replace ──────▲
//!
//!       running ── Copy ──▶ running
//!       any state but ended ── End ──▶ ended
//! ```
//!
//! A node's registry has the state of the machines that it runs. A paused machine is only in the cluster's log, and enters the
//! registry of the node that resumes it as *resuming*. A machine that moves is *moving* on both nodes, and finishes on the
//! destination. *Replacing* is a rollback or an adoption; if one fails after the machine has exited, its step is `End`.
//!
//! Operations on one machine wait for each other before they take a step, so the usual refusal is that of an ended machine. A
//! lifetime expires only while its machine is *running*.

use api::wire::Lifecycle;
use thiserror::Error;

/// A step in the lifecycle of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Step {
    /// A pause begins.
    Pause,
    /// A resume begins.
    Resume,
    /// A move to another node begins.
    Move,
    /// A rollback or an adoption begins.
    Replace,
    /// The machine is stopped for a moment, so that it can be copied with its group.
    Copy,
    /// The operation in progress has succeeded.
    #[strum(serialize = "finish an operation on")]
    Finish,
    /// The operation in progress has failed or was abandoned.
    #[strum(serialize = "cancel an operation on")]
    Cancel,
    /// The machine has exited or was killed.
    End,
}

/// A step that is not possible in a machine's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("cannot {step} a machine that is {state}")]
pub struct InvalidTransition {
    /// The machine's state.
    pub state: Lifecycle,
    /// The step that was refused.
    pub step: Step,
}

/// Returns the state of a machine after a step.
///
/// # Errors
/// [`InvalidTransition`] if the step is not possible in this state.
pub fn transition(state: Lifecycle, step: Step) -> Result<Lifecycle, InvalidTransition> {
    use Lifecycle::{Ended, Moving, Paused, Pausing, Replacing, Resuming, Running};
    match (state, step) {
        (Running, Step::Pause) => Ok(Pausing),
        (Paused, Step::Resume) => Ok(Resuming),
        (Running, Step::Move) => Ok(Moving),
        (Running | Ended, Step::Replace) => Ok(Replacing),
        (Running, Step::Copy) => Ok(Running),
        (Pausing, Step::Finish) | (Resuming, Step::Cancel) => Ok(Paused),
        (Resuming | Moving | Replacing, Step::Finish) | (Pausing | Moving | Replacing, Step::Cancel) => Ok(Running),
        (Running | Pausing | Paused | Resuming | Moving | Replacing, Step::End) => Ok(Ended),
        _ => Err(InvalidTransition { state, step }),
    }
}

#[cfg(test)]
mod tests {
    use Lifecycle::{Ended, Moving, Paused, Pausing, Replacing, Resuming, Running};

    use super::*;

    #[test]
    fn every_step_in_every_state_has_its_documented_result() {
        let steps = [Step::Pause, Step::Resume, Step::Move, Step::Replace, Step::Copy, Step::Finish, Step::Cancel, Step::End];
        let table = [
            (Running, "pausing - moving replacing running - - ended"),
            (Pausing, "- - - - - paused running ended"),
            (Paused, "- resuming - - - - - ended"),
            (Resuming, "- - - - - running paused ended"),
            (Moving, "- - - - - running running ended"),
            (Replacing, "- - - - - running running ended"),
            (Ended, "- - - replacing - - - -"),
        ];
        for (state, expected) in table {
            let results = steps.map(|step| transition(state, step).map_or("-", Lifecycle::as_str));
            assert_eq!(results.join(" "), expected, "from {state}");
        }
    }

    #[test]
    fn refusal_names_the_state_and_the_step() {
        assert_eq!(transition(Moving, Step::Pause).unwrap_err().to_string(), "cannot pause a machine that is moving");
    }
}
