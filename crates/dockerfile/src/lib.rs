//! Dockerfiles and build contexts. This crate runs nothing and uses no other farfork crate: it turns instructions into
//! [`Action`]s, which the coordinator executes.
//!
//! ```text
//! text ──▶ lines ──▶ syntax ──▶ plan: the stages that the target needs ──▶ state: variables and settings ──▶ actions
//!
//! directory ──▶ ignore ──▶ pack ──▶ tar archive ──▶ context: the files that a COPY selects
//! ```
#![forbid(unsafe_code)]

mod action;
mod config;
mod context;
mod duration;
mod expand;
mod filter;
mod flags;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod health;
mod ignore;
mod lines;
mod mode;
mod mount;
mod pack;
mod paths;
mod plan;
mod sources;
mod state;
mod syntax;
#[cfg(test)]
mod tests;

pub use action::{Action, CopyFiles, Filter, Mount, MountKind, Origin, Run, SCRIPT_PATH, Source};
pub use config::{Config, HealthCheck};
pub use context::{CONTEXT_BYTES_MAX, CONTEXT_FILES_MAX, Context, ContextError, Item, ItemKind, Selected};
pub use duration::parse_duration;
pub use ignore::Ignore;
pub use mode::{Mode, SymbolicMode};
pub use pack::pack;
pub use paths::guest_pattern;
pub use plan::{Base, Plan};
pub use state::State;
pub use syntax::{Dockerfile, Instruction, Stage, TEXT_BYTES_MAX};

/// An error in a Dockerfile or a `.dockerignore` file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {message}")]
pub struct Error {
    /// Number of the line, from 1.
    pub line: usize,
    /// What is wrong.
    pub message: String,
}

impl Error {
    fn at(line: usize) -> impl Fn(String) -> Self {
        move |message| Self { line, message }
    }
}
