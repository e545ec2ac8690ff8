//! The files of paused machines: two nodes have one of each, and none stays when its machine runs again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use control::State;
use control::state::{ImageKey, Life, PauseStep, Paused};
use node::NodeError;
use node::engine::{EngineError, ErrorKind};
use node::service::pause::file_of;
use types::{Digest, FullName, MachineId, NodeId};

use super::paused::{MOVED_WITHIN, entry};
use super::whereabouts::Order;
use super::{OperationError, Operations};
use crate::error::ClusterError;

/// How many nodes have a file of each paused machine.
const COPIES: usize = 2;
/// How many nodes are asked to keep a copy, one after the other.
const ASKED_MAX: usize = 3;
const DECIDED_ATTEMPTS: u32 = 5;
const SETTLED_LOOK_EVERY: Duration = Duration::from_millis(20);
const TEND_EVERY: Duration = Duration::from_secs(1);
/// How long to wait after no node has taken a copy.
const COPY_AGAIN_AFTER: Duration = Duration::from_secs(30);

/// Nodes that could keep a copy, in an order of each machine's own.
pub(super) fn keepers(state: &State, id: MachineId, but: &[NodeId]) -> Vec<NodeId> {
    let open = state.nodes.iter().filter(|(node, of)| of.is_open() && !but.contains(node));
    let mut nodes: Vec<NodeId> = open.map(|(node, _)| *node).collect();
    // Those with the CPU of the nodes that have it come first: others may not be able to run it.
    let profile = |node: &NodeId| state.nodes.get(node).map(|of| &of.facts.profile);
    let is_foreign = |node: &NodeId| but.iter().all(|holder| profile(holder) != profile(node));
    nodes.sort_by_cached_key(|node| (is_foreign(node), Digest::of(format!("{id}{node}").as_bytes())));
    nodes.truncate(ASKED_MAX);
    nodes
}

impl Operations {
    /// Has the first of these nodes that can save an image which is in this node's memory. `None` if there is no node.
    pub(super) async fn copy(
        &self,
        id: MachineId,
        image: &ImageKey,
        to: Vec<NodeId>,
    ) -> Result<Option<NodeId>, OperationError> {
        let mut outcome = Ok(None);
        for node in to {
            self.member()?.lend(node, image.clone());
            outcome = tokio::select! {
                kept = self.order_other(node, Order::Keep(id, image.clone()), MOVED_WITHIN) => kept.map(|_| Some(node)),
                silent = self.until_silent(node) => Err(silent.into()),
            };
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }

    /// Gives one of these nodes a copy of a paused machine of which this one has a file.
    pub(super) async fn spread(&self, id: MachineId, to: Vec<NodeId>) -> Result<(), OperationError> {
        let _turn = self.turn(id).await;
        let paused = entry(&*self.member()?.read().await?, id)?;
        self.load(id, &paused.image).await?;
        let copied = self.copy(id, &paused.image, to).await;
        self.unload(&paused.image).await;
        let Some(node) = copied? else { return Ok(()) };
        let told = self.step(id, &paused.image, PauseStep::Copied(node)).await;
        if matches!(told, Ok(()) | Err(ClusterError::Refused(_))) {
            self.say_decided(id, &paused.image, node);
        }
        Ok(told?)
    }

    /// Lets a node delete its copy as soon as the log does not count on it. One that does not hear this waits some minutes.
    pub(super) fn say_decided(&self, id: MachineId, image: &ImageKey, node: NodeId) {
        let (own, image) = (self.clone(), image.clone());
        tokio::spawn(async move {
            // A lost request would leave the file on that node for minutes.
            for _ in 0..DECIDED_ATTEMPTS {
                if own.order_other(node, Order::Decided(id, image.clone()), TEND_EVERY * 5).await.is_ok() {
                    return;
                }
                tokio::time::sleep(TEND_EVERY).await;
            }
        });
    }

    /// Reads an image from another node, as a fork would, and saves it.
    pub(super) async fn keep(&self, id: MachineId, image: ImageKey, from: NodeId) -> Result<(), OperationError> {
        let _turn = self.turn(id).await;
        let holder = self.member()?.consensus.stale().nodes.get(&from).map(|node| node.facts.address);
        let holder = holder.ok_or_else(|| ClusterError::UnknownNode(from.to_string()))?;
        let key = image.clone();
        let opened = self.host().act(move |service| service.images().open_image(&key.tenant, key.digest, vec![holder])).await?;
        let saving = async {
            self.until_settled(opened).await?;
            let (file, key) = (file_of(id, &image), image.clone());
            self.note_file(id, &image, MOVED_WITHIN * 2);
            match self.host().act(move |service| service.images().store_image(&file, &key)).await {
                // By an earlier try, whose answer was lost.
                Err(NodeError::Engine(EngineError { kind: ErrorKind::NameTaken, .. })) => Ok(()),
                saved => saved,
            }
        };
        let saved = saving.await;
        self.unload(&image).await;
        Ok(saved?)
    }

    /// Waits until all of an image is here, which saving needs; that says what is the matter if it never is.
    pub(super) async fn until_settled(&self, image: types::ImageId) -> Result<(), NodeError> {
        let began = Instant::now();
        loop {
            let here = self.host().look(move |service| Ok(service.images().residency(image))).await?;
            if here.is_none_or(|here| here.is_settled || here.failed.is_some()) || began.elapsed() > MOVED_WITHIN {
                return Ok(());
            }
            tokio::time::sleep(SETTLED_LOOK_EVERY).await;
        }
    }

    /// Until the runtime ends: deletes files that nobody needs, replaces copies that are lost, and releases what is taken.
    pub(super) async fn tend_copies(self) {
        match self.host().work(node::Service::paused_files).await {
            // Another node may be about to tell the cluster of one of them.
            Ok(files) => self.files().extend(files.into_iter().map(|file| (file, Instant::now() + MOVED_WITHIN))),
            Err(error) => tracing::warn!(%error, "files of machines that are not paused any more may stay"),
        }
        let Ok(member) = self.member() else { return };
        let mut failed: BTreeMap<MachineId, Instant> = BTreeMap::new();
        loop {
            tokio::time::sleep(TEND_EVERY).await;
            let state = member.consensus.stale();
            if let Err(error) = self.delete_files(&state).await {
                tracing::debug!(%error, "files of machines that are not paused any more stay for now");
            }
            failed.retain(|_, at| at.elapsed() < COPY_AGAIN_AFTER);
            for (id, paused) in &state.paused {
                let tended = match state.taker(paused) {
                    Some(node) if node == member.node() => self.release_if_left(*id).await,
                    None if copier(&state, paused) == Some(member.node()) && !failed.contains_key(id) => {
                        // Nodes may have come back while other machines were copied.
                        let now = member.consensus.stale();
                        let to = keepers(&now, *id, &paused.copies);
                        if to.is_empty() || copier(&now, paused).is_none() { Ok(()) } else { self.spread(*id, to).await }
                    }
                    _ => Ok(()),
                };
                if let Err(error) = tended {
                    tracing::warn!(machine = %id, %error, "a paused machine is not in order yet");
                    failed.insert(*id, Instant::now());
                }
            }
        }
    }

    async fn release_if_left(&self, id: MachineId) -> Result<(), OperationError> {
        let (member, _turn) = (self.member()?, self.turn(id).await);
        let state = member.read().await?;
        if let Some(paused) = state.paused.get(&id).filter(|paused| state.taker(paused) == Some(member.node())) {
            self.give_back(id, &paused.image).await;
        }
        Ok(())
    }

    async fn delete_files(&self, stale: &State) -> Result<(), OperationError> {
        let (member, now) = (self.member()?, Instant::now());
        let needed = |state: &State| -> BTreeSet<FullName> {
            let own = state.paused.iter().filter(|(_, paused)| paused.copies.contains(&member.node()));
            own.map(|(id, paused)| file_of(*id, &paused.image)).collect()
        };
        let known = needed(stale);
        self.files().extend(known.iter().map(|file| (file.clone(), now)));
        let is_spare = |(file, from): &(&FullName, &Instant)| **from <= now && !known.contains(*file);
        let spare: Vec<FullName> = self.files().iter().filter(is_spare).map(|(file, _)| file.clone()).collect();
        if spare.is_empty() {
            return Ok(());
        }
        // Nothing is deleted on the word of a state that may be old.
        let needed = needed(&*member.read().await?);
        for file in spare.into_iter().filter(|file| !needed.contains(file)) {
            let name = file.clone();
            match self.host().act(move |service| service.images().delete(&name)).await {
                Ok(()) | Err(NodeError::Engine(EngineError { kind: ErrorKind::UnknownImage, .. })) => {
                    self.files().remove(&file)
                }
                Err(error) => return Err(error.into()),
            };
        }
        Ok(())
    }
}

/// The node that has to make another copy, if too few of those that have one stay.
fn copier(state: &State, paused: &Paused) -> Option<NodeId> {
    let holders = || paused.copies.iter().filter_map(|id| Some((*id, state.nodes.get(id)?)));
    let staying = holders().filter(|(_, node)| node.life != Life::Lost && !node.is_draining).count();
    holders().find(|(_, node)| staying < COPIES && node.life == Life::Up).map(|(id, _)| id)
}
