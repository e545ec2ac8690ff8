//! Later branches and checkpoints cost what has changed since the last one, by the nodes' counters.

use std::time::Duration;

use super::disks::only_child;
use super::{PYTHON, eval, in_time, provide};
use crate::cluster::stage::Cluster;

const HEAP_MIB: u64 = 96;
/// Limit for each count of an operation after a change of 1 MiB.
const LATER_BYTES_MAX: u64 = 32 << 20;
/// Time for which the counters must not move before a measurement.
const QUIET_PERIOD: Duration = Duration::from_millis(200);
const COPIED: &[&str] = &["farfork_memory_copied_bytes_total"];
const HASHED: &[&str] = &["farfork_memory_hashed_bytes_total"];
/// The receivers count the traffic, because a source counts a whole extent for a patch.
const SENT: &[&str] = &[
    "farfork_page_bytes_total{kind=\"demand\"}",
    "farfork_page_bytes_total{kind=\"replay\"}",
    "farfork_page_bytes_total{kind=\"stream\"}",
];
/// Defines `write`, which fills one MiB of the heap with random bytes and stamps each page. The stamps make the pages distinct.
const DEFINITIONS: &str = "
import os
pool = os.urandom(1 << 20)
def write(index, stamp):
    part = heap[index << 20 : (index + 1) << 20]
    part[:] = pool
    part.cast('Q')[::512] = memoryview(stamp.to_bytes(8, 'little') * 256).cast('Q')
";
/// The sum of the stamps of every sixteenth page.
const SUM_OF_STAMPS: &str = "sum(heap.cast('Q')[::8192])";
const SUMMED_PAGES_PER_MIB: u64 = 16;

#[test]
fn real_later_branches_and_checkpoints_cost_only_what_has_changed() {
    let cluster = Cluster::for_linux("incremental", 2, 1);
    let node = cluster.node(0);
    provide(node, PYTHON);
    let mut parent = Parent::fill(&cluster);

    // The first branch shows that the counters move, and that the heap is neither compressed nor deduplicated.
    parent.branch_to_other_node();
    let first = parent.take_counts();
    assert!(first.all().iter().all(|bytes| *bytes >= HEAP_MIB << 20), "the first branch: {first:?}");
    parent.checkpoint();
    parent.take_counts();

    parent.assert_cheap("a later branch", Parent::branch);
    parent.assert_cheap("a later checkpoint", Parent::checkpoint);
    parent.assert_cheap("a later branch to another node", Parent::branch_to_other_node);
    parent.remove_remote_branches();
    parent.assert_cheap("a branch to another node after the last one was removed", Parent::branch_to_other_node);

    node.json(&["pause", &parent.id]);
    node.json(&["resume", &parent.id, "--on", "node-0"]);
    wait_until_settled(&cluster, &parent.id);
    // This reads the heap from the store, which must not count for a branch.
    parent.verify(&parent.id);
    parent.take_counts();

    parent.assert_cheap("a branch after a resume", Parent::branch);
    parent.assert_cheap("a checkpoint after a resume", Parent::checkpoint);
    parent.assert_cheap("a branch to another node after a resume", Parent::branch_to_other_node);

    // The last checkpoint builds on the earlier ones, and must not have the change that followed it.
    let (template, sum) = parent.last_checkpoint.unwrap();
    let child = only_child(&node.json(&["fork", &template, "--on", "node-0"]));
    assert_eq!(eval(node, &child, SUM_OF_STAMPS), sum);
}

/// A machine with a heap, on the first node.
struct Parent<'a> {
    cluster: &'a Cluster,
    id: String,
    /// The stamp of each MiB of the heap.
    stamps: Vec<u64>,
    changes: usize,
    /// The counters at the end of the last measurement.
    counts: Counts,
    remote_branches: Vec<String>,
    /// The template of the last checkpoint, and its sum of stamps.
    last_checkpoint: Option<(String, String)>,
}

impl<'a> Parent<'a> {
    fn fill(cluster: &'a Cluster) -> Self {
        let node = cluster.node(0);
        let id = only_child(&node.json(&["fork", PYTHON.name, "--on", "node-0"]));

        let allocation = format!("import mmap; heap = memoryview(mmap.mmap(-1, {HEAP_MIB} << 20, mmap.MAP_PRIVATE))");
        let filling = format!("for index in range({HEAP_MIB}): write(index, index + 1)");
        eval(node, &id, &format!("{allocation}{DEFINITIONS}{filling}"));

        let stamps = (1..=HEAP_MIB).collect();
        let counts = Counts::read(cluster);
        Self { cluster, id, stamps, changes: 0, counts, remote_branches: Vec::new(), last_checkpoint: None }
    }

    /// Changes 1 MiB, and asserts that `operation` then copies, hashes and sends far less than the heap.
    fn assert_cheap(&mut self, what: &str, operation: fn(&mut Self)) {
        self.change();
        operation(self);

        let added = self.take_counts();
        println!("{what}: {added:?}");
        assert!(added.all().iter().all(|bytes| *bytes <= LATER_BYTES_MAX), "{what}: {added:?}");
    }

    /// Returns the counts since the last call. Background work that ends late counts for the next operation.
    fn take_counts(&mut self) -> Counts {
        let before = std::mem::replace(&mut self.counts, Counts::read(self.cluster));
        self.counts.since(before)
    }

    /// Overwrites a MiB that no earlier change has touched.
    fn change(&mut self) {
        let index = self.changes;
        self.changes += 1;
        self.stamps[index] += HEAP_MIB;
        eval(self.cluster.node(0), &self.id, &format!("write({index}, {})", self.stamps[index]));
    }

    fn branch(&mut self) {
        let child = only_child(&self.cluster.node(0).json(&["branch", &self.id]));
        self.verify(&child);
    }

    fn branch_to_other_node(&mut self) {
        let child = only_child(&self.cluster.node(0).json(&["branch", &self.id, "--on", "node-1"]));
        self.verify(&child);
        wait_until_settled(self.cluster, &child);
        self.remote_branches.push(child);
    }

    fn checkpoint(&mut self) {
        let saved = self.cluster.node(0).json(&["checkpoint", &self.id]);
        self.last_checkpoint = Some((saved["template"].as_str().unwrap().to_owned(), self.sum_of_stamps()));
    }

    /// Kills the branches on the other node, and removes their images from both nodes.
    fn remove_remote_branches(&mut self) {
        let node = self.cluster.node(0);
        for child in std::mem::take(&mut self.remote_branches) {
            let shown = node.json(&["show", &child]);
            let path = format!("/v1/images/{}", shown["machine"]["image_digest"].as_str().unwrap());
            node.json(&["kill", &child]);

            for host in [1, 0] {
                // The source refuses while the image is leased. A node may also have removed the image itself.
                in_time("the image is removed", || {
                    matches!(self.cluster.node(host).http("DELETE", &path, b"").status, 200 | 404)
                });
            }
        }
    }

    fn verify(&self, child: &str) {
        assert_eq!(eval(self.cluster.node(0), child, SUM_OF_STAMPS), self.sum_of_stamps());
    }

    fn sum_of_stamps(&self) -> String {
        (self.stamps.iter().sum::<u64>() * SUMMED_PAGES_PER_MIB).to_string()
    }
}

/// Sums of counters over both nodes, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Counts {
    copied: u64,
    hashed: u64,
    sent: u64,
}

impl Counts {
    /// Reads the counters once they have stopped moving.
    fn read(cluster: &Cluster) -> Self {
        let mut counts = Self::read_now(cluster);
        in_time("the counters stop moving", || {
            std::thread::sleep(QUIET_PERIOD);
            let earlier = std::mem::replace(&mut counts, Self::read_now(cluster));
            earlier == counts
        });
        counts
    }

    fn read_now(cluster: &Cluster) -> Self {
        let metrics = [0, 1].map(|host| cluster.node(host).http("GET", "/metrics", b"").body).concat();
        let sum = |series: &[&str]| -> u64 {
            let lines = metrics.lines().filter(|line| series.iter().any(|name| line.starts_with(*name)));
            lines.map(|line| line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap()).sum()
        };
        Self { copied: sum(COPIED), hashed: sum(HASHED), sent: sum(SENT) }
    }

    fn since(self, before: Self) -> Self {
        Self { copied: self.copied - before.copied, hashed: self.hashed - before.hashed, sent: self.sent - before.sent }
    }

    fn all(self) -> [u64; 3] {
        [self.copied, self.hashed, self.sent]
    }
}

fn wait_until_settled(cluster: &Cluster, machine: &str) {
    in_time("the machine's memory has arrived", || cluster.node(0).json(&["show", machine])["residency"]["is_settled"] == true);
}
