//! Operations on machines, on whichever node they are: forks, pauses, moves, checkpoints, merges and programs, also for
//! groups. It knows neither builds nor jobs.
#![forbid(unsafe_code)]

pub mod adoptions;
mod arrivals;
pub mod attachments;
pub mod backups;
mod batch;
mod broadcast;
mod captures;
pub mod checkpoints;
pub mod claims;
mod error;
mod events;
pub mod fork;
pub mod groups;
pub mod guest;
pub mod history;
pub mod inventory;
pub mod joins;
mod kept_disks;
pub mod locator;
pub mod merges;
pub mod moves;
pub mod names;
pub mod networks;
pub mod output;
pub mod owners;
pub mod pause;
pub mod programs;
pub mod recoveries;
pub mod requests;
pub mod restarts;
mod resumed;
pub mod rollbacks;
pub mod saves;
pub mod shutdown;
pub mod sleeps;
mod standalone;
pub mod survival;
pub mod waking;

use std::time::Duration;

/// Interval at which the cluster's state is checked during a wait.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);
