//! Metric descriptions, for Prometheus and for the generated docs/reference/metrics.md.

use metrics::{describe_counter, describe_gauge, describe_histogram};

use super::{
    CERTIFICATE_EXPIRES, CONNECTIONS, COPIED, CPU, ENDS, FAILURES, FAULT, FORK_FIRST, FORK_READY, FORK_STAGE, FORKS,
    FREEZE_STALL, HASHED, HEDGES, HOST_IMAGES, IMAGES, JOBS, KILLS, MACHINES, NODES, NODES_NEEDED, OPEN, PAGE_BYTES, PAGED_OUT,
    PARKS, POISONED, PROTECTION, QUARANTINES, QUORUM, READ_LEASES, RECOVERIES, REFUSED_PEERS, REQUESTS, SAVES, SCRUB_OVERDUE,
    SHELLS, STORE_BYTES, STORE_CORRUPT, STORE_DAMAGED, TASK_ENDS, TASKS, USER_CONNECTIONS, WAKES, WORKERS_WANTED,
};

/// Registers the description of each metric with the recorder.
pub fn describe() {
    describe_histogram!(
        FORK_STAGE,
        "Duration of each stage of a fork. `stage`: `shell` (get a worker process), `send` (send it the image), `map` (map \
         memory), `restore` (registers and devices), `run` (up to the first VM exit). They add up to farfork_fork_first_seconds"
    );
    describe_histogram!(
        FORK_FIRST,
        "Time from the start of a fork to the child's first instruction. `shell`: `ready` if a worker process was available, \
         `built` if one had to be created. If no VM exit was seen in time, only the time until the state was restored"
    );
    describe_histogram!(
        FORK_READY,
        "Time from the start of a fork until a Linux child had its own identity and was ready for use"
    );
    describe_histogram!(FREEZE_STALL, "Time for which a running machine was paused during a freeze");
    describe_counter!(FORKS, "Children that were forked successfully");
    describe_counter!(FAILURES, "Rejected or failed requests, and children that could not be forked. `code`: error code");
    describe_counter!(KILLS, "Machines killed on request. They are also counted in farfork_ends_total");
    describe_counter!(PAGED_OUT, "Memory of idle machines that was moved to disk");
    describe_counter!(PARKS, "Times that an idle machine has given up its process");
    describe_counter!(WAKES, "Times that a parked machine has been given a new process");
    describe_counter!(SAVES, "Saves of a machine or a group to its standby. `result`: `done` or `failed`");
    describe_counter!(RECOVERIES, "Machines that this node has taken over as their standby");
    describe_gauge!(
        PROTECTION,
        "Machines of this node that should survive its loss. `state`: `protected`, or `unprotected` while their saves fail or the \
         first is not complete; and, among both, `suspended`"
    );
    describe_counter!(COPIED, "RAM that was copied to make images of machines, and to give children their loose pages");
    describe_counter!(HASHED, "RAM that was hashed for the manifests of images");
    describe_counter!(ENDS, "Machines that exited or were killed. `reason`: reason code");
    describe_counter!(REQUESTS, "HTTP requests. `route`: route pattern; `status`: HTTP status of the response");
    describe_counter!(REFUSED_PEERS, "Connections to the node's socket that were rejected because the user lacks permission");
    describe_gauge!(CONNECTIONS, "Open connections to the node's socket; at most `--max-connections`");
    describe_gauge!(USER_CONNECTIONS, "Open HTTPS connections; at most `--max-connections`");
    describe_gauge!(MACHINES, "Machines on this node. `state`: `running`, or `ended` and still listed");
    describe_gauge!(CPU, "Always 1. `kind`: the CPU backend, `kvm` or `soft` (the software CPU)");
    describe_gauge!(IMAGES, "Images in memory");
    describe_gauge!(
        SHELLS,
        "Pre-built worker processes for upcoming forks. `state`: `ready`, `building`, or `wanted` (the pool's \
         target size)"
    );
    describe_histogram!(
        FAULT,
        "Time that a machine waited for a page from another node. `stage`: `uffd_read`, `queue`, `wire`, `verify`, `publish`, \
         `wake`, and `total`, their sum. Pages that never arrived are not counted"
    );
    describe_histogram!(
        OPEN,
        "Time to open an image that other nodes hold, up to the first fork. `stage`: `ask` (wait for a holder), `place` \
         (set up memory), `plan` (choose what to fetch from which node), and `total`, their sum"
    );
    describe_counter!(
        PAGE_BYTES,
        "Bytes of image memory. `kind`: fetched for a waiting machine (`demand`), prefetched (`replay`) or fetched in the \
         background (`stream`); sent to other nodes (`served`); not fetched because they are zero (`zero`) or found in another \
         image on this node (`local`)"
    );
    describe_gauge!(
        READ_LEASES,
        "Active read leases, which allow a node to read an image from another. `state`: `granted` to other nodes, or \
         `held` by this node"
    );
    describe_gauge!(STORE_BYTES, "Size of the image store's packs in bytes, including garbage");
    describe_counter!(STORE_CORRUPT, "Corrupt or unreadable records that were found in the image store");
    describe_gauge!(STORE_DAMAGED, "Images in the store that have lost data which no other copy could replace");
    describe_gauge!(SCRUB_OVERDUE, "Time by which the last whole scrub of the store is older than `--scrub-interval`");
    describe_gauge!(HOST_IMAGES, "Images opened from other nodes. `state`: `arriving`, `settled` (fully resident) or `failed`");
    describe_counter!(
        QUARANTINES,
        "Times that a node sent corrupt data. The data is rejected, and the node is not used for that image for 10 s"
    );
    describe_counter!(POISONED, "Remote images that contained pages which this node had not placed. Their machines are killed");
    describe_gauge!(NODES, "Cluster nodes, as known to this node. `state`: `up`, `suspect` or `lost`");
    describe_gauge!(QUORUM, "1 if this node can reach more than half of the cluster's voters, else 0");
    describe_gauge!(NODES_NEEDED, "Further nodes that could take all waiting tasks at once, if they were like the largest one");
    describe_gauge!(
        WORKERS_WANTED,
        "Learners with machines, or all while one has a task, plus the further nodes that waiting tasks need"
    );
    describe_gauge!(JOBS, "Unfinished jobs in the cluster, as known to this node");
    describe_gauge!(TASKS, "Unfinished tasks in the cluster. `state`: `waiting` for a node, or `placed` on one");
    describe_counter!(
        TASK_ENDS,
        "Task attempts that finished on this node. `how`: `SUCCESS`, `EXIT` for a non-zero exit status, or a reason code"
    );
    describe_gauge!(CERTIFICATE_EXPIRES, "Expiry time of this node's cluster certificate, in seconds since the Unix epoch");
    describe_counter!(
        HEDGES,
        "Extents (64 KiB of memory) that were requested from a second node because the first was too slow"
    );
}
