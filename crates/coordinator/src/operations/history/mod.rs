//! The history of machines (docs/design/history.md).
//!
//! | module | contents |
//! |---|---|
//! | `peers` | requests to other nodes, and steps in the Raft log |
//! | `checkpoints` | saving, listing and removing checkpoints; the log of a machine |
//! | `claims` | claims of effects |
//! | `sides` | finds what a diff or merge names, and makes its files readable |
//! | `compare` | diffs and merges |
//! | `workspace` | the machines of one diff or merge, and the requests to their agents |
//! | `survey` | the mounts and symbolic links that a diff or merge cannot look into |
//! | `bases` | builds the base of a merge |
//! | `merge_states` | records merges, and keeps their states as later bases |
//! | `report` | the result of a diff or merge, as the API shows it |
//! | `replace` | rollbacks and adoptions |
//! | `restore` | rollbacks of machines that no node has any more |
//! | `moves` | moves to another node, and the draining of this one |
//! | `orders` | serves the requests of other nodes |

mod bases;
mod checkpoints;
mod claims;
mod compare;
mod merge_states;
mod moves;
mod orders;
mod peers;
mod replace;
mod report;
mod restore;
mod sides;
pub(crate) mod survey;
mod workspace;

pub use peers::HistoryRequest;
