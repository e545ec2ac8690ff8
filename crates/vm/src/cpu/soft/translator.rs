//! The setting that turns the software CPU's translator on and off.

use std::io;

use serde::{Deserialize, Serialize};
use x86::Tuning;

/// Whether the software CPU translates hot code to host code.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Translator {
    /// It does, if the host allows executable memory.
    #[default]
    On,
    /// It only interprets, and no worker has memory that it can both write and execute.
    Off,
    /// It translates all code at once, and drops it at random. This is slow, and meant for tests.
    Stress,
}

impl Translator {
    /// Returns the setting that this host supports, and warns if that is another.
    #[must_use]
    pub fn on_this_host(self) -> Self {
        if self == Self::Off {
            return self;
        }

        let Err(error) = check_executable_memory() else { return self };
        tracing::warn!(
            %error,
            "this host forbids executable memory, so guests are only interpreted and run several times slower: allow it \
             (in SELinux, with execmem, and execute for tmpfs files), or pass --translator off"
        );
        Self::Off
    }

    pub(crate) fn tuning(self) -> Option<Tuning> {
        match self {
            Self::On => Some(Tuning::DEFAULT),
            Self::Off => None,
            Self::Stress => Some(Tuning::STRESS),
        }
    }
}

/// Maps private and shared code as a worker would.
fn check_executable_memory() -> io::Result<()> {
    let shared = crate::memfd::create("farfork-code-check", types::PAGE_SIZE)?;
    x86::check_executable_memory(&shared)
}
