//! Other virtual machine monitors (VMMs), whose snapshot restores are compared with farfork's forks.
//!
//! | module | purpose |
//! |---|---|
//! | [`monitor`] | takes and restores a snapshot with each VMM |
//! | [`guest`] | the guest that they run |

mod guest;
mod monitor;

pub(crate) use guest::MEMORY_MIB;
pub(crate) use monitor::{Restored, Snapshot, Start, Vmm};
