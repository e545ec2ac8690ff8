//! What each metric means, for Prometheus and for docs/reference/metrics.md, which is made of it.

use metrics::{describe_counter, describe_gauge, describe_histogram};

use super::{
    CERTIFICATE_EXPIRES, CONNECTIONS, CPU, ENDS, FAILURES, FAULT, FORK_FIRST, FORK_READY, FORK_STAGE, FORKS, FREEZE_STALL,
    HEDGES, HOST_IMAGES, IMAGES, JOBS, KILLS, MACHINES, NODES, OPEN, PAGE_BYTES, POISONED, QUARANTINES, QUORUM, READ_LEASES,
    REFUSED_PEERS, REQUESTS, SHELLS, TASK_ENDS, TASKS, USER_CONNECTIONS,
};

/// Tells the recorder what each metric means.
pub fn describe() {
    describe_histogram!(
        FORK_STAGE,
        "Time that each stage of a fork took. `stage`: `shell` (get a worker process), `send` (give it the image), `map` (map \
         memory), `restore` (registers and devices), `run` (up to the first VM exit). Together they are farfork_fork_first_seconds"
    );
    describe_histogram!(
        FORK_FIRST,
        "Time from the start of a fork to the child's first instruction. `shell`: `ready` if a worker process was waiting for it, \
         `built` if one had to be made"
    );
    describe_histogram!(
        FORK_READY,
        "Time from the start of a fork until the child, a Linux guest, had its own identity and could be used"
    );
    describe_histogram!(FREEZE_STALL, "Time that a running machine stood still while it was frozen");
    describe_counter!(FORKS, "Children that were forked and ran");
    describe_counter!(
        FAILURES,
        "Requests that were refused or failed, and children that could not be forked. `code`: error code"
    );
    describe_counter!(KILLS, "Machines that were ended on request. They are counted in farfork_ends_total, too");
    describe_counter!(ENDS, "Machines that ended. `reason`: why");
    describe_counter!(REQUESTS, "HTTP requests. `route`: the route's pattern; `status`: HTTP status of the answer");
    describe_counter!(REFUSED_PEERS, "Connections to the socket that were refused, since their user may not use the node");
    describe_gauge!(CONNECTIONS, "Open connections to the node's socket; at most 1,024");
    describe_gauge!(USER_CONNECTIONS, "Open connections over HTTPS; at most 1,024");
    describe_gauge!(MACHINES, "Machines on this node. `state`: `running`, or `ended` and still listed");
    describe_gauge!(CPU, "Always 1. `kind`: what runs the machines' code, `kvm` or `soft` for the software CPU");
    describe_gauge!(IMAGES, "Images in memory");
    describe_gauge!(
        SHELLS,
        "Worker processes that were built ahead, for the next forks. `state`: `ready`, `building`, or `wanted`, the number that \
         the node aims at"
    );
    describe_histogram!(
        FAULT,
        "Time that a machine waited for a page from another node. `stage`: `uffd_read`, `queue`, `wire`, `verify`, `publish`, \
         `wake`, and `total`, their sum. Pages that never came are not counted"
    );
    describe_histogram!(
        OPEN,
        "Time to open an image that other nodes hold, up to the first fork. `stage`: `ask` (until a node has answered), `place` \
         (set memory up), `plan` (choose what to fetch from which node), and `total`, their sum"
    );
    describe_counter!(
        PAGE_BYTES,
        "Bytes of images' memory. `kind`: fetched since a machine waited for them (`demand`), prefetched (`replay`) or fetched in the \
         background (`stream`); sent to other nodes (`served`); not fetched since they are zero (`zero`) or were found in another \
         image on this node (`local`)"
    );
    describe_gauge!(
        READ_LEASES,
        "Rights to read an image from another node, which are renewed while it is read. `state`: `granted` to other nodes, or \
         `held` by this one"
    );
    describe_gauge!(
        HOST_IMAGES,
        "Images that were opened from other nodes. `state`: `arriving`, `settled` (all memory is here), or `failed`"
    );
    describe_counter!(
        QUARANTINES,
        "Times that a node sent corrupt data, which was rejected, and was then not asked for that image for 10 s"
    );
    describe_counter!(
        POISONED,
        "Images from other nodes in which memory was found that this node had not put there. Their machines are ended"
    );
    describe_gauge!(NODES, "Nodes of the cluster, as far as this node knows. `state`: `up`, `suspect` or `lost`");
    describe_gauge!(QUORUM, "1 if this node can reach more than half of the cluster's voters, else 0");
    describe_gauge!(JOBS, "Jobs of the cluster that have not ended, as far as this node knows");
    describe_gauge!(TASKS, "Tasks of these jobs that have not ended. `state`: `waiting` for a node, or `placed` on one");
    describe_counter!(
        TASK_ENDS,
        "Attempts at tasks that ended on this node. `how`: `SUCCESS`, `EXIT` for another exit status, or the reason"
    );
    describe_gauge!(CERTIFICATE_EXPIRES, "Time at which this node's cluster certificate expires, in seconds since 1970");
    describe_counter!(
        HEDGES,
        "Extents (64 KiB of memory) that were requested from a second node, since the first took too long to answer"
    );
}
