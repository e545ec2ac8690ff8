//! Snapshots of groups. Each is a template for every member, and one of its tenant's records that lists them.
//!
//! ```text
//!  capture ─▶ record: incomplete ─▶ save the templates ─▶ record: complete
//! ```
//!
//! The record comes first, so that the templates of a snapshot that a crash has interrupted can be found and removed.

use std::sync::Arc;

use api::network_name::{is_suffix, new_suffix};
use api::rules::GROUP_SNAPSHOT_RECORDS;
use api::wire::{CopiesAnswer, CopyGroupRequest, ForkRequest, ForkSource, Group, GroupSnapshot, GroupSnapshotsAnswer};
use api::{Caller, ErrorCode, NetworkName};
use control::State;
use control::state::ImageKey;
use membership::background::run_to_completion;
use membership::{LocalNode, Membership, OperationError};
use node::NodeError;
use node::service::Capture;
use node::unix_ms;
use serde::{Deserialize, Serialize};
use storage::templates::Templates;
use tenants::quotas::Quotas;
use tokio::time::Instant;
use types::time::microseconds;
use types::{FullName, Name, NodeId, Secret};

use super::blueprint::Blueprint;
use super::copies::{Copies, CopyRequest, Source, count_machines, is_unanswered};
use crate::fork::{Forks, LOAD_POLL_INTERVAL, LOAD_TIMEOUT, is_not_loaded, nodes_for_group};
use crate::networks::{Unit, change_record};
use crate::{batch, captures};

/// Maximum length of a snapshot's name, with which the names of its templates begin.
const NAME_BYTES_MAX: usize = 40;

/// The value of a snapshot's record, as JSON.
#[derive(Serialize, Deserialize)]
struct Stored {
    network: String,
    /// Keeps the names of its templates apart from all others.
    suffix: String,
    created_unix_ms: u64,
    is_complete: bool,
    members: Vec<Blueprint>,
}

impl Stored {
    /// In earlier releases, clients could write these records too.
    fn decode(value: &str) -> Option<Self> {
        let is_valid = |stored: &Self| {
            NetworkName::parse_of(&stored.network, &types::Tenant::default()).is_ok_and(|name| name.name == stored.network)
                && is_suffix(&stored.suffix)
                && stored.members.iter().all(Blueprint::is_valid)
        };
        serde_json::from_str(value).ok().filter(is_valid)
    }

    fn encode(&self) -> Secret {
        serde_json::to_string(self).expect("a snapshot serializes to JSON").into()
    }

    /// Returns the templates of the members, in their order. `storage::parts` recognizes them by these names.
    fn templates(&self, snapshot: &FullName) -> Result<Vec<FullName>, NodeError> {
        let template = |index| Name::parse(&format!("{}.{}.{index}", snapshot.name, self.suffix));
        (0..self.members.len()).map(|index| Ok(FullName { tenant: snapshot.tenant.clone(), name: template(index)? })).collect()
    }

    fn view(&self, name: &FullName) -> GroupSnapshot {
        GroupSnapshot {
            name: name.name.to_string(),
            tenant: name.tenant.to_string(),
            network: self.network.clone(),
            created_unix_ms: self.created_unix_ms,
            is_complete: self.is_complete,
            services: self.members.iter().map(Blueprint::service).collect(),
        }
    }
}

/// Returns the templates that one of a tenant's records lists, if it is that of a group's snapshot.
#[must_use]
pub fn templates_of_snapshot(tenant: &types::Tenant, key: &str, value: &str) -> Vec<FullName> {
    let templates = || {
        let name = FullName { tenant: tenant.clone(), name: Name::parse(key.strip_prefix(GROUP_SNAPSHOT_RECORDS)?).ok()? };
        Stored::decode(value)?.templates(&name).ok()
    };
    templates().unwrap_or_default()
}

/// Creates, lists, forks and removes the snapshots of groups.
#[derive(derive_new::new)]
pub struct GroupSnapshots {
    local: Arc<LocalNode>,
    quotas: Arc<Quotas>,
    templates: Arc<Templates>,
    forks: Arc<Forks>,
    copies: Arc<Copies>,
}

impl GroupSnapshots {
    /// Saves the group of a network whose members run on this node, at one instant. The snapshot belongs to the network's tenant.
    ///
    /// # Errors
    /// Fails if the name is invalid or taken, a machine cannot be saved, or without a quorum. Without `allows_variables`, it also
    /// fails if a running program holds its machine's variables.
    pub async fn create(
        self: &Arc<Self>,
        caller: &Caller,
        given: &str,
        name: &str,
        allows_variables: bool,
    ) -> Result<GroupSnapshot, OperationError> {
        let network = self.forks.networks.group_here(caller, given).await?;
        let name = FullName { tenant: network.tenant.clone(), name: Name::parse(name).map_err(NodeError::from)? };
        if name.name.as_str().len() > NAME_BYTES_MAX || name.name.as_str().ends_with('.') {
            let remedy = format!("use at most {NAME_BYTES_MAX} characters, and no dot at the end");
            return Err(OperationError::new(
                ErrorCode::BadName,
                format!("{name} cannot be the name of a group's snapshot"),
                remedy,
            ));
        }

        let state = self.local.member()?.read().await?;
        if state.records.values.contains_key(&(name.tenant.clone(), key_of(&name))) {
            return Err(name_taken(&name));
        }
        self.quotas.check_storage_quota(&name.tenant).await?;

        let machines = self.forks.networks.machines_of(&Unit::Group(network.clone()))?;
        for image in Vec::from_iter(machines.into_iter().map(|machine| machine.image)) {
            self.local.until_settled(image).await?;
        }

        let this = Arc::clone(self);
        let caller = caller.clone();
        run_to_completion(async move {
            let (members, captures) = this.copies.capture(&network, 1, false).await?;
            let created_unix_ms = unix_ms(std::time::SystemTime::now());
            let stored = Stored { network: network.name, suffix: new_suffix(), created_unix_ms, is_complete: false, members };

            let saved = this.save(&caller, &name, stored, &captures, allows_variables).await;
            if saved.is_err() {
                captures::discard(&this.local, captures).await;
            }
            saved
        })
        .await
    }

    async fn save(
        &self,
        caller: &Caller,
        name: &FullName,
        mut stored: Stored,
        captures: &[Capture],
        allows_variables: bool,
    ) -> Result<GroupSnapshot, OperationError> {
        let templates = stored.templates(name)?;
        let incomplete = stored.encode();
        if !change_record(&self.local, &name.tenant, key_of(name), None, Some(incomplete.clone())).await? {
            return Err(name_taken(name));
        }

        let members = templates.iter().zip(captures);
        let saves = members.map(|(template, capture)| self.save_member(template, capture.clone(), allows_variables));
        let error = match batch::complete(saves).await {
            Ok(_) => {
                stored.is_complete = true;
                // After an error the record may be complete, so its templates stay.
                if change_record(&self.local, &name.tenant, key_of(name), Some(&incomplete), Some(stored.encode())).await? {
                    for template in &templates {
                        storage::files::wait_for_copies(&self.local, template).await?;
                    }
                    return Ok(stored.view(name));
                }
                unknown(name)
            }
            Err(error) => error,
        };

        if let Err(error) = self.remove_parts(caller, name, &templates, &incomplete).await {
            tracing::warn!(snapshot = %name, %error, "cannot remove the incomplete snapshot of a group");
        }
        Err(error)
    }

    async fn save_member(&self, template: &FullName, capture: Capture, allows_variables: bool) -> Result<(), OperationError> {
        let name = template.clone();
        self.templates.make_template(template, move |service| service.save_capture(&capture, &name, allows_variables)).await
    }

    /// Lists the caller's snapshots.
    ///
    /// # Errors
    /// Fails outside a cluster, or without a quorum.
    pub async fn list(&self, caller: &Caller) -> Result<GroupSnapshotsAnswer, OperationError> {
        let state = self.local.member()?.read().await?;
        let mut snapshots = Vec::new();
        for tenant in state.records.bytes.keys().filter(|tenant| caller.sees(tenant)) {
            for (key, value) in state.records.with_prefix(tenant, GROUP_SNAPSHOT_RECORDS) {
                let (Ok(name), Some(stored)) =
                    (Name::parse(&key[GROUP_SNAPSHOT_RECORDS.len()..]), Stored::decode(value.expose()))
                else {
                    continue;
                };
                snapshots.push(stored.view(&FullName { tenant: tenant.clone(), name }));
            }
        }
        Ok(GroupSnapshotsAnswer { snapshots })
    }

    /// Removes a snapshot with its templates. Its copies keep running.
    ///
    /// # Errors
    /// Fails if it is not found, or without a quorum. It may then have become incomplete.
    pub async fn remove(self: &Arc<Self>, caller: &Caller, given: &str) -> Result<GroupSnapshot, OperationError> {
        let name = caller.name(given)?;
        let state = self.local.member()?.read().await?;
        let (value, mut stored) = find(&state, &name)?;
        let view = stored.view(&name);

        let this = Arc::clone(self);
        let caller = caller.clone();
        run_to_completion(async move {
            stored.is_complete = false;
            let incomplete = stored.encode();
            if !change_record(&this.local, &name.tenant, key_of(&name), Some(&value), Some(incomplete.clone())).await? {
                let message = format!("another request has changed snapshot {name}");
                return Err(OperationError::new(ErrorCode::Busy, message, "repeat the request"));
            }
            this.remove_parts(&caller, &name, &stored.templates(&name)?, &incomplete).await?;
            Ok(view)
        })
        .await
    }

    /// Removes a snapshot's templates, and then its record if that still has this value.
    async fn remove_parts(
        &self,
        caller: &Caller,
        name: &FullName,
        templates: &[FullName],
        value: &Secret,
    ) -> Result<(), OperationError> {
        for template in templates {
            Box::pin(self.templates.remove_if_present(caller, template)).await?;
        }
        change_record(&self.local, &name.tenant, key_of(name), Some(value), None).await.map(drop)
    }

    /// Starts copies of a group from its snapshot.
    ///
    /// # Errors
    /// Fails unless all machines of all copies have started. None then remains, unless their node has not responded.
    pub async fn fork(
        self: &Arc<Self>,
        caller: &Caller,
        given: &str,
        request: CopyGroupRequest,
    ) -> Result<CopiesAnswer, OperationError> {
        let began = Instant::now();
        let name = caller.name(given)?;
        let state = self.local.member()?.read().await?;
        let (_, stored) = find(&state, &name)?;
        if !stored.is_complete {
            let message = format!("snapshot {name} is incomplete: it is being saved or removed, or that was interrupted");
            let remedy = "retry later, or remove it with `farfork network snapshots rm`";
            return Err(OperationError::new(ErrorCode::NotReady, message, remedy));
        }
        count_machines(request.count, stored.members.len())?;

        let mut images = Vec::new();
        for template in stored.templates(&name)? {
            let digest = Membership::template(&state, &template);
            let digest = digest.ok_or_else(|| NodeError::UnknownTemplate { name: template.to_string() })?;
            images.push(ImageKey { tenant: template.tenant, digest });
        }
        let nodes = match &request.on {
            Some(on) => vec![self.copies.find_open(on).await?],
            None => nodes_for_group(&state, &images),
        };

        let this = Arc::clone(self);
        let copies = run_to_completion(async move {
            let mut failure = None;
            for node in nodes {
                match this.fork_when_loaded(&name, &stored, &images, node, request.count).await {
                    Err(error) if !is_unanswered(&error) => failure = failure.or(Some(error)),
                    outcome => return outcome,
                }
            }
            let remedy = "start a node with --guest-router, or uncordon or undrain one";
            Err(failure.unwrap_or_else(|| OperationError::new(ErrorCode::NoPlace, "no open node has a guest network", remedy)))
        });
        Ok(CopiesAnswer { copies: copies.await?, wall_us: microseconds(began.elapsed()) })
    }

    /// Waits a while for templates that no node has loaded yet.
    async fn fork_when_loaded(
        &self,
        name: &FullName,
        stored: &Stored,
        images: &[ImageKey],
        node: NodeId,
        count: u64,
    ) -> Result<Vec<Group>, OperationError> {
        let began = Instant::now();
        loop {
            let state = self.local.member()?.read().await?;
            let forking = async {
                let sources = stored.members.iter().zip(images).map(|(member, image)| self.open(&state, node, member, image));
                let members = batch::complete(sources).await?;
                let request = CopyRequest { tenant: name.tenant.clone(), network: stored.network.clone(), members, count };
                self.copies.start_on(node, &request).await
            };

            let error = match forking.await {
                Ok(copies) => return Ok(copies),
                Err(error) => error,
            };
            if began.elapsed() > LOAD_TIMEOUT || !images.iter().any(|image| is_not_loaded(&error, &state, image)) {
                return Err(error);
            }
            tokio::time::sleep(LOAD_POLL_INTERVAL).await;
        }
    }

    /// Has a node open the template of a member.
    async fn open(&self, state: &State, node: NodeId, member: &Blueprint, image: &ImageKey) -> Result<Source, OperationError> {
        let request = ForkRequest::of(ForkSource::Image(image.digest.to_string()));
        let from = self.forks.open_on(state, node, image, request).await?.from;
        Ok(Source { blueprint: member.clone(), from, inheritance: None })
    }
}

fn key_of(name: &FullName) -> String {
    format!("{GROUP_SNAPSHOT_RECORDS}{}", name.name)
}

fn find(state: &State, name: &FullName) -> Result<(Secret, Stored), OperationError> {
    let value = state.records.values.get(&(name.tenant.clone(), key_of(name)));
    value.and_then(|value| Some((Secret::clone(value), Stored::decode(value.expose())?))).ok_or_else(|| unknown(name))
}

fn unknown(name: &FullName) -> OperationError {
    let remedy = "`farfork network snapshots ls` lists the snapshots of groups";
    OperationError::new(ErrorCode::UnknownTemplate, format!("no snapshot {name} of a group"), remedy)
}

fn name_taken(name: &FullName) -> OperationError {
    let remedy = "choose another name, or remove that snapshot with `farfork network snapshots rm`";
    OperationError::new(ErrorCode::NameTaken, format!("snapshot {name} of a group already exists"), remedy)
}
