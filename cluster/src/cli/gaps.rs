//! The parts that a listing lacks. The listing still prints its other rows, names these on stderr, and exits with 5.

use std::process::ExitCode;

use api::wire::MachinesAnswer;
use types::ExitCode as Code;

use super::Context;
use super::node_names::NodeNames;
use super::output::{one_line, short};

/// One warning for each missing part of a listing.
#[derive(Debug, Default)]
pub(super) struct Gaps(Vec<String>);

impl Gaps {
    /// Returns the gaps in a list of machines.
    pub(super) async fn of_machines(answer: &MachinesAnswer, context: &Context) -> Self {
        let absent = answer.unheard.iter().chain(&answer.lost).copied().map(Some);
        let nodes = NodeNames::resolve(context, absent).await;

        let mut gaps = Self::default();
        for node in &answer.unheard {
            gaps.add(format!("node {} did not respond; its machines are not listed", nodes.get(Some(*node))));
        }
        for node in &answer.lost {
            gaps.add(format!(
                "node {} is lost; its unprotected machines count as ended, but may still run",
                nodes.get(Some(*node))
            ));
        }
        for id in &answer.saved {
            gaps.add(format!(
                "machine {} was saved before its node stopped or was lost; it resumes by itself",
                short(id.as_uuid())
            ));
        }
        gaps
    }

    pub(super) fn add(&mut self, warning: String) {
        self.0.push(warning);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Prints the warnings, and returns the exit code of the listing.
    pub(super) fn report(&self) -> ExitCode {
        for warning in &self.0 {
            stderr_line!("warning: {}", one_line(warning));
        }

        let code = if self.is_empty() { Code::Ok } else { Code::Partial };
        code.into()
    }
}
