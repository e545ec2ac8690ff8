//! Gives the garbage collector work: a pack in which the data of a removed snapshot lies between that of a remaining one.

use std::time::Duration;

use api::wire::NameRequest;
use tokio::time::timeout;

use super::{Failure, Workload, exec, memory, templates};
use crate::cluster::Cluster;

const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);
const WRITE_BOTH: &str =
    "for file in kept lost; do dd if=/dev/urandom of=/$file bs=65536 count=48 conv=fsync status=none; done";
const OVERWRITE_ONE: &str = "dd if=/dev/zero of=/lost bs=65536 count=48 conv=notrunc,fsync status=none && md5sum /kept /e/*";
const READ: &str = "echo 1 > /proc/sys/vm/drop_caches; md5sum /kept /e/*";

/// A snapshot whose data a collection has to move.
pub(super) struct Survivor {
    name: String,
    host: usize,
    sums: String,
}

impl Workload {
    /// Takes two snapshots of a machine on `host`, which share half of their new data, and removes the first.
    pub(super) async fn make_garbage(&self, cluster: &Cluster, template: &str, host: usize) -> Result<(), Failure> {
        let machine = memory::fork(cluster, host, template, host).await?;
        let name = |which: &str| format!("{}{which}-{}", templates::prefix(&self.run), &machine[machine.len() - 8..]);
        let snapshot = async |name: String| {
            let (path, request) = (format!("/v1/machines/{machine}/snapshot"), NameRequest { name });
            let taken =
                timeout(SNAPSHOT_TIMEOUT, cluster.hosts[host].client.post::<api::wire::Template>(&path, &request)).await;
            taken.map_err(|_| Failure::Violation(format!("a snapshot of {machine} timed out")))??;
            Ok::<(), Failure>(())
        };
        exec(cluster, host, &machine, WRITE_BOTH).await?;
        snapshot(name("removed")).await?;
        let sums = exec(cluster, host, &machine, OVERWRITE_ONE).await?;
        snapshot(name("kept")).await?;
        self.survivors.lock().push(Survivor { name: name("kept"), host, sums });
        memory::kill(cluster, host, &[&machine]).await?;
        templates::remove(cluster, &name("removed")).await
    }

    /// Checks that the remaining snapshots still have their data, and removes them.
    pub(super) async fn check_survivors(&self, cluster: &Cluster) -> Result<(), Failure> {
        let survivors = std::mem::take(&mut *self.survivors.lock());
        for Survivor { name, host, sums } in survivors {
            let child = memory::fork(cluster, host, &name, host).await?;
            let read = exec(cluster, host, &child, READ).await?;
            if read != sums {
                return Err(Failure::Violation(format!("snapshot {name} has wrong bytes after an interrupted collection")));
            }
            memory::kill(cluster, host, &[&child]).await?;
            templates::remove(cluster, &name).await?;
        }
        Ok(())
    }
}
