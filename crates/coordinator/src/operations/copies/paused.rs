//! Replicates the file of each paused machine to two nodes, and deletes the copies when the machine is resumed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use control::State;
use control::state::{ImageKey, Life, PauseStep, Paused};
use node::NodeError;
use node::engine::{EngineError, ErrorKind};
use node::service::pause::file_of;
use types::{Digest, FullName, MachineId, NodeId};

use crate::error::ClusterError;
use crate::operations::paused::{TRANSFER_TIMEOUT, entry};
use crate::operations::whereabouts::Order;
use crate::operations::{OperationError, Operations};

/// Number of nodes that store each paused machine.
const COPIES: usize = 2;
/// Maximum number of nodes that are tried for a copy, one after the other.
const CANDIDATES_MAX: usize = 3;
const DECIDED_ATTEMPTS: u32 = 5;
/// Nodes whose stores have less free space than this are tried last.
const FREE_BYTES_MIN: u64 = 1 << 30;
const TEND_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before retrying after no node has accepted a copy.
const COPY_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Returns the nodes that could store another copy of a paused machine. Holders of `base`, the image that the machine was
/// forked from, come first: they lack only what it has written. Otherwise the order differs for each machine, to spread the copies.
pub(in crate::operations) fn copy_candidates(
    state: &State,
    id: MachineId,
    holders: &[NodeId],
    base: Option<&ImageKey>,
) -> Vec<NodeId> {
    let open = state.nodes.iter().filter(|(node, of)| of.is_open() && !holders.contains(node));
    let mut nodes: Vec<NodeId> = open.map(|(node, _)| *node).collect();
    // Prefer nodes with the same CPU profile as a current holder: others may not be able to run the machine.
    let profile = |node: &NodeId| state.nodes.get(node).map(|of| &of.facts.profile);
    let is_foreign = |node: &NodeId| holders.iter().all(|holder| profile(holder) != profile(node));
    let is_short = |node: &NodeId| !state.nodes[node].has_disk_space(FREE_BYTES_MIN);
    let base = base.and_then(|key| state.images.get(key));
    let lacks_base = |node: &NodeId| base.is_none_or(|image| image.settled().all(|holder| holder != *node));
    let hash = |node: &NodeId| Digest::of(format!("{id}{node}").as_bytes());
    nodes.sort_by_cached_key(|node| (is_foreign(node), is_short(node), lacks_base(node), hash(node)));
    nodes.truncate(CANDIDATES_MAX);
    nodes
}

impl Operations {
    /// Copies an image that is registered on this node to the first node in `to` that can save it. `None` if `to` is empty.
    pub(in crate::operations) async fn copy(
        &self,
        id: MachineId,
        image: &ImageKey,
        to: Vec<NodeId>,
    ) -> Result<Option<NodeId>, OperationError> {
        let mut outcome = Ok(None);
        for node in to {
            self.member()?.lend(node, image.clone());
            outcome = tokio::select! {
                kept = self.order_other(node, Order::Keep(id, image.clone()), TRANSFER_TIMEOUT) => kept.map(|_| Some(node)),
                silent = self.until_down(node) => Err(silent.into()),
            };
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }

    /// Copies the file of a paused machine from this node to one of the nodes in `to`.
    pub(in crate::operations) async fn replicate(&self, id: MachineId, to: Vec<NodeId>) -> Result<(), OperationError> {
        let _guard = self.lock_machine(id).await;
        let paused = entry(&*self.member()?.read().await?, id)?;
        self.load(id, &paused.image).await?;
        let copied = self.copy(id, &paused.image, to).await;
        self.unload(&paused.image).await;
        let Some(node) = copied? else { return Ok(()) };
        let committed = self.commit_step(id, &paused.image, PauseStep::Copied(node)).await;
        if matches!(committed, Ok(()) | Err(ClusterError::Refused(_))) {
            self.send_decided(id, &paused.image, node);
        }
        Ok(committed?)
    }

    /// Tells a node that it may delete its copy as soon as the cluster's state does not list the machine. Without this message the
    /// node keeps the file for several minutes.
    pub(in crate::operations) fn send_decided(&self, id: MachineId, image: &ImageKey, node: NodeId) {
        let (own, image) = (self.clone(), image.clone());
        tokio::spawn(async move {
            // Retry on failure: if the request is lost, the other node keeps an obsolete file for minutes.
            for _ in 0..DECIDED_ATTEMPTS {
                if own.order_other(node, Order::Decided(id, image.clone()), TEND_INTERVAL * 5).await.is_ok() {
                    return;
                }
                tokio::time::sleep(TEND_INTERVAL).await;
            }
        });
    }

    /// Copies a paused machine's image from another node into this node's store.
    pub(in crate::operations) async fn save_copy(
        &self,
        id: MachineId,
        image: ImageKey,
        from: NodeId,
    ) -> Result<(), OperationError> {
        let _guard = self.lock_machine(id).await;
        // Keep the copy until the sender has had time to record it. The time counts again from the end of the transfer.
        self.retain_file(id, &image, TRANSFER_TIMEOUT * 2);
        let saved = self.fetch_copy(file_of(id, &image), image.clone(), &[from]).await;
        self.retain_file(id, &image, TRANSFER_TIMEOUT * 2);
        saved
    }

    /// Maintains paused machines until the runtime shuts down: deletes unneeded files, records unlisted copies, replaces lost
    /// ones, and releases this node's claim on machines that it meant to resume but does not run.
    pub(in crate::operations) async fn maintain_copies(self) {
        match self.host().work(node::Service::paused_files).await {
            // Keep the files found at startup for a while: another node may be about to record one of them in the cluster's
            // state.
            Ok(files) => self.files().extend(files.into_iter().map(|file| (file, Instant::now() + TRANSFER_TIMEOUT))),
            Err(error) => tracing::warn!(%error, "cannot list the files of paused machines: obsolete files may remain"),
        }
        let Ok(member) = self.member() else { return };
        let mut failed: BTreeMap<MachineId, Instant> = BTreeMap::new();
        loop {
            tokio::time::sleep(TEND_INTERVAL).await;
            let state = member.consensus.stale();
            if let Err(error) = self.delete_files(&state).await {
                tracing::debug!(%error, "cannot delete obsolete files of paused machines; will retry");
            }
            failed.retain(|_, at| at.elapsed() < COPY_RETRY_INTERVAL);
            for (id, paused) in &state.paused {
                let tended = match state.taker(paused) {
                    Some(node) if node == member.node() => self.release_if_left(*id).await,
                    _ if failed.contains_key(id) || !member.is_registered(&state) => Ok(()),
                    None if !paused.copies.contains(&member.node()) && self.has_file(*id, &paused.image) => {
                        self.record_copy(*id, &paused.image).await
                    }
                    None if node_to_copy_from(&state, paused) == Some(member.node()) => {
                        // Read the state again: nodes may have come back while other machines were being copied.
                        let now = member.consensus.stale();
                        let to = copy_candidates(&now, *id, &now.copies_of(paused), None);
                        if to.is_empty() || node_to_copy_from(&now, paused).is_none() {
                            Ok(())
                        } else {
                            self.replicate(*id, to).await
                        }
                    }
                    _ => Ok(()),
                };
                if let Err(error) = tended {
                    tracing::warn!(machine = %id, %error, "cannot replicate or release a paused machine; will retry");
                    failed.insert(*id, Instant::now());
                }
            }
        }
    }

    fn has_file(&self, id: MachineId, image: &ImageKey) -> bool {
        let entry = self.host().service().images().store().and_then(|store| store.entry(&file_of(id, image)));
        entry.is_some_and(|entry| entry.digest == Some(image.digest))
    }

    /// Adds this node to a machine's copies. It may have the file without being listed because it was repaired, because it has
    /// rejoined after its removal, or because the sender of the copy has failed.
    async fn record_copy(&self, id: MachineId, image: &ImageKey) -> Result<(), OperationError> {
        // A copy that has just arrived is recorded by its sender, too. The step can be repeated.
        match self.commit_step(id, image, PauseStep::Copied(self.node_id())).await {
            // The machine is being resumed, or has been.
            Ok(()) | Err(ClusterError::Refused(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    async fn release_if_left(&self, id: MachineId) -> Result<(), OperationError> {
        let (member, _guard) = (self.member()?, self.lock_machine(id).await);
        let state = member.read().await?;
        if let Some(paused) = state.paused.get(&id).filter(|paused| state.taker(paused) == Some(member.node())) {
            self.release(id, &paused.image).await;
        }
        Ok(())
    }

    async fn delete_files(&self, stale: &State) -> Result<(), OperationError> {
        let (member, now) = (self.member()?, Instant::now());
        let own = stale.paused.iter().filter(|(_, paused)| stale.copies_of(paused).contains(&member.node()));
        self.files().extend(own.map(|(id, paused)| (file_of(*id, &paused.image), now)));
        let known = needed_files(stale);
        let is_spare = |(file, from): &(&FullName, &Instant)| **from <= now && !known.contains(*file);
        let spare: Vec<FullName> = self.files().iter().filter(is_spare).map(|(file, _)| file.clone()).collect();
        if spare.is_empty() {
            return Ok(());
        }
        // Decide which files to delete by a linearizable read, since a stale state may not list a file that is needed.
        let needed = needed_files(&*member.read().await?);
        for file in spare.into_iter().filter(|file| !needed.contains(file)) {
            let name = file.clone();
            match self.host().run_mutating(move |service| service.images().delete(&name)).await {
                Ok(()) => tracing::info!(%file, "deleted the file of a machine that the cluster does not list as paused"),
                Err(NodeError::Engine(EngineError { kind: ErrorKind::UnknownImage, .. })) => {}
                Err(error) => return Err(error.into()),
            }
            self.files().remove(&file);
        }
        Ok(())
    }
}

/// Returns the files of all paused machines. A node keeps these even if it is not listed among the copies: its file may be the
/// last one.
fn needed_files(state: &State) -> BTreeSet<FullName> {
    state.paused.iter().map(|(id, paused)| file_of(*id, &paused.image)).collect()
}

/// Returns the node that has to make another copy of a paused machine, if fewer than [`COPIES`] copies are on nodes that are
/// neither lost nor draining.
fn node_to_copy_from(state: &State, paused: &Paused) -> Option<NodeId> {
    let copies = state.copies_of(paused);
    let holders = || copies.iter().filter_map(|id| Some((*id, state.nodes.get(id)?)));
    let staying = holders().filter(|(_, node)| node.life != Life::Lost && !node.is_draining).count();
    holders().find(|(_, node)| staying < COPIES && node.life == Life::Up).map(|(id, _)| id)
}
