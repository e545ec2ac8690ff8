//! Clusters of real nodes: joining, placement, access control, and behavior when nodes crash, stall or are partitioned. Fault
//! tests print their recovery times. Also covers the local clusters of `farfork up`.

mod backups;
mod bench;
mod bucket;
mod capacity;
mod clocks;
mod copies;
mod cpus;
mod dashboard;
mod doors;
mod execs;
mod faults;
mod forks;
mod formation;
mod histories;
mod jobs;
mod lifecycle;
mod local;
mod members;
mod names;
mod paused;
mod recover;
mod repair;
mod restarted;
mod resumed;
mod scale;
mod scripts;
mod sdks;
mod shutdown;
pub(crate) mod stage;
mod survival;
mod templates;
mod tenants;
pub(crate) mod users;
mod versions;
mod watch;
