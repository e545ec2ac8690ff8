//! Brings back the writes in the store of a node that has joined again after a recovery or a revocation, which end its locks.
//!
//! | the volume | the writes |
//! |---|---|
//! | is at one of their ancestors, and has no writer | become its current version |
//! | has changed, has a writer, or is gone | become the new volume `NAME.recovered-DIGEST` |
//!
//! Writes from a release that recorded no ancestors always become a new volume.

use std::sync::Arc;
use std::time::Duration;

use api::wire::ClusterEvent;
use catalog::Scope;
use control::State;
use control::catalog::{COPIES, File, NamedImage, names};
use control::state::{ImageKey, VolumeStep};
use membership::OperationError;
use node::settings::generate_secret;
use store::Entry;
use types::{Digest, FullName, Name};
use uuid::Uuid;

use super::lineage::Lineage;
use super::local::LocalVolumes;

const REGISTRATION_POLL_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_DELAY: Duration = Duration::from_secs(2);
const UPKEEP_INTERVAL: Duration = Duration::from_secs(2);

/// The last state that an earlier membership of this node has written to a volume.
struct Writes {
    volume: FullName,
    file: FullName,
    version: ImageKey,
    data_bytes: u64,
}

impl Writes {
    /// Returns `None` if the file is corrupt.
    fn new(volume: FullName, entry: Entry) -> Option<Self> {
        let version = ImageKey { tenant: volume.tenant.clone(), digest: entry.digest? };
        Some(Self { volume, file: entry.name, version, data_bytes: entry.data_bytes })
    }
}

/// Brings back earlier writes once this node has registered, and then keeps the lineages current until the runtime shuts down.
pub(super) async fn run(volumes: Arc<LocalVolumes>) {
    while !volumes.member.is_registered(&volumes.member.consensus.stale()) {
        tokio::time::sleep(REGISTRATION_POLL_INTERVAL).await;
    }

    while let Err(error) = recover_writes(&volumes).await {
        tracing::warn!(%error, remedy = error.remedy(), "cannot bring back earlier writes to a volume; will retry");
        tokio::time::sleep(RETRY_DELAY).await;
    }

    loop {
        tokio::time::sleep(UPKEEP_INTERVAL).await;
        if let Err(error) = update_lineages(&volumes).await {
            tracing::debug!(%error, "cannot update the lineages of volumes; will retry");
        }
    }
}

/// Brings back the writes of this node's earlier memberships. The node must be registered.
///
/// # Errors
/// Fails without a quorum, or if the store cannot be written. All volumes are tried, and the call can be repeated.
pub async fn recover_writes(volumes: &LocalVolumes) -> Result<(), OperationError> {
    let _one_at_a_time = volumes.recovering.lock().await;
    let state = volumes.member.consensus.stale();
    let own = volumes.member.node();

    // A repaired node has kept its locks, and publishes its writes as after any restart.
    let mut result = Ok(());
    for lineage in Lineage::all(volumes.store()) {
        if lineage.authority == volumes.member.authority_digest() && state.current_id(lineage.node) != own {
            result = result.and(recover_lineage(volumes, lineage).await);
        }
    }
    result?;

    if state.replaced.values().all(|replaced| replaced.by != own) {
        for writes in writes_without_lineage(volumes, &state).await? {
            if state.volumes.get(&writes.volume).is_none_or(|volume| volume.digest != writes.version.digest) {
                create_volume(volumes, &writes).await?;
            }
            give_to_catalog(volumes, writes.file, writes.version.digest).await?;
        }
    }
    Ok(())
}

async fn recover_lineage(volumes: &LocalVolumes, lineage: Lineage) -> Result<(), OperationError> {
    let name = lineage.name();

    if let Some(writes) = lineage.newest(volumes.store()).and_then(|entry| Writes::new(name.clone(), entry)) {
        // This ends the lock that an interrupted attempt may have left.
        volumes.publish(&name).await?;
        let state = volumes.member.read().await?;

        let is_kept = match state.volumes.get(&name).filter(|volume| volume.id == lineage.volume) {
            Some(volume) if volume.digest == writes.version.digest => {
                name_version(volumes, &writes).await?;
                true
            }
            Some(volume)
                if volume.writer.is_none()
                    && lineage.versions.contains(&volume.digest)
                    && is_available(volumes, &state, &name, volume.digest) =>
            {
                continue_volume(volumes, &writes, volume.digest).await?;
                true
            }
            // The cluster had this version, and has most likely gone on from it.
            _ if lineage.is_replicated => false,
            _ => {
                create_volume(volumes, &writes).await?;
                true
            }
        };
        if is_kept {
            give_to_catalog(volumes, writes.file, writes.version.digest).await?;
        }
    }

    // A new writer on this node may have replaced the note meanwhile.
    let _publishing = volumes.publishing.lock().await;
    if Lineage::find(volumes.store(), lineage.volume).is_some_and(|current| current.node == lineage.node) {
        volumes.on_store(move |local| lineage.remove(local.store())).await?;
    }
    Ok(())
}

/// Returns whether this node has a version, or can copy it. Only then can it lock the volume.
fn is_available(volumes: &LocalVolumes, state: &State, name: &FullName, digest: Digest) -> bool {
    let file = names::volume_version(&ImageKey { tenant: name.tenant.clone(), digest });
    volumes.store().entry(&file).is_some()
        || state.volumes.version(&name.tenant, digest).is_some_and(|version| !version.copies.is_empty())
}

/// Makes the writes the current version of their volume, if that is still `ancestor`.
async fn continue_volume(volumes: &LocalVolumes, writes: &Writes, ancestor: Digest) -> Result<(), OperationError> {
    let FullName { tenant, name } = &writes.volume;
    let hold = volumes.catalog.hold(Scope::Volumes(tenant.clone())).await;
    name_version(volumes, writes).await?;

    let ancestor_key = ImageKey { tenant: tenant.clone(), digest: ancestor };
    volumes.open_content(&ancestor_key, true).await?;
    volumes.propose(tenant, VolumeStep::Copied(ancestor)).await?;
    give_to_catalog(volumes, names::volume_version(&ancestor_key), ancestor).await?;

    // The lock gets an ID of its own: the machine that wrote may be paused, and the log refuses commits of paused machines.
    let machine = node::machine_id::new(volumes.member.node());
    let commit =
        VolumeStep::Commit { name: name.clone(), machine, digest: writes.version.digest, data_bytes: writes.data_bytes };
    let _publishing = volumes.publishing.lock().await;
    volumes.propose(tenant, VolumeStep::Lock { name: name.clone(), machine, digest: ancestor }).await?;
    hold.record(volumes.propose(tenant, commit)).await?;
    volumes.propose(tenant, VolumeStep::Unlock { name: name.clone(), machine }).await?;

    report(volumes, &writes.volume, format!("it has the last writes from node {} again", volumes.member.name()));
    Ok(())
}

/// Keeps a file with writes to a volume as a new volume, unless it is corrupt.
pub(super) async fn keep_as_volume(volumes: &LocalVolumes, volume: FullName, file: Entry) -> Result<(), OperationError> {
    match Writes::new(volume, file) {
        Some(writes) => create_volume(volumes, &writes).await,
        None => Ok(()),
    }
}

/// Keeps the writes as a new volume.
async fn create_volume(volumes: &LocalVolumes, writes: &Writes) -> Result<(), OperationError> {
    let name = recovered_name(&writes.volume, writes.version.digest);
    if volumes.member.read().await?.volumes.get(&name).is_some() {
        return Ok(());
    }

    let hold = volumes.catalog.hold(Scope::Volumes(name.tenant.clone())).await;
    name_version(volumes, writes).await?;
    let size = volumes.open_content(&writes.version, false).await?.size();
    let step = VolumeStep::Create {
        name: name.name.clone(),
        id: Uuid::now_v7(),
        size,
        digest: writes.version.digest,
        data_bytes: writes.data_bytes,
        token: generate_secret(),
    };
    hold.record(volumes.propose(&name.tenant, step)).await?;

    let node = volumes.member.name();
    report(volumes, &name, format!("it has the last writes from node {node} to volume {}, which may lack them", writes.volume));
    Ok(())
}

/// Gives the writes the name of a version, unless they have it.
async fn name_version(volumes: &LocalVolumes, writes: &Writes) -> Result<(), OperationError> {
    let file = writes.file.clone();
    let version = names::volume_version(&writes.version);
    if file != version {
        volumes.on_store(move |local| local.store().duplicate(&file, &|_| version.clone())).await?;
    }
    Ok(())
}

/// Lets the catalog delete a file once the log does not list it.
async fn give_to_catalog(volumes: &LocalVolumes, name: FullName, digest: Digest) -> Result<(), OperationError> {
    volumes.catalog.adopt(NamedImage { name, digest }).await.map_err(catalog_error)
}

/// Returns the files of writers that the cluster does not know, although it has their volumes.
async fn writes_without_lineage(volumes: &LocalVolumes, state: &State) -> Result<Vec<Writes>, OperationError> {
    let mut found = Vec::new();
    if state.volumes.named.is_empty() {
        return Ok(found);
    }

    for file in volumes.catalog.unknown_files().await.map_err(catalog_error)? {
        let File::Image(file) = file else { continue };
        for ((tenant, name), volume) in &state.volumes.named {
            if *tenant == file.tenant && names::is_volume_writer(&file.name, volume.id) {
                let volume = FullName { tenant: tenant.clone(), name: name.clone() };
                found.extend(volumes.store().entry(&file).and_then(|entry| Writes::new(volume, entry)));
            }
        }
    }
    Ok(found)
}

/// Marks the lineages whose last version has a second copy, and removes those whose data has left this node.
async fn update_lineages(volumes: &LocalVolumes) -> Result<(), OperationError> {
    let _publishing = volumes.publishing.lock().await;
    let state = volumes.member.consensus.stale();

    for mut lineage in Lineage::all(volumes.store()) {
        let name = lineage.name();
        if volumes.is_writing(&names::volume_writer(&name.tenant, lineage.volume, lineage.machine)) {
            continue;
        }

        let Some(digest) = lineage.newest(volumes.store()).and_then(|entry| entry.digest) else {
            volumes.on_store(move |local| lineage.remove(local.store())).await?;
            continue;
        };
        let has_copies = state.volumes.version(&name.tenant, digest).is_some_and(|version| version.copies.len() >= COPIES);
        if has_copies && !lineage.is_replicated {
            lineage.is_replicated = true;
            volumes.on_store(move |local| lineage.write(local.store())).await?;
        }
    }
    Ok(())
}

fn recovered_name(volume: &FullName, digest: Digest) -> FullName {
    let suffix = format!(".recovered-{:.8}", digest.to_string());
    let text = volume.name.as_str();
    let stem = text[..text.len().min(Name::BYTES_MAX - suffix.len())].trim_end_matches('.');
    let name = Name::parse(&format!("{stem}{suffix}")).expect("the start of a name and this suffix are a valid name");
    FullName { tenant: volume.tenant.clone(), name }
}

fn report(volumes: &LocalVolumes, volume: &FullName, message: String) {
    tracing::warn!(%volume, "recovered a volume: {message}");
    volumes.host.service().machines().events().record(ClusterEvent {
        name: Some(volume.name.to_string()),
        message: Some(message),
        ..ClusterEvent::new("volume.recovered", Some(&volume.tenant))
    });
}

fn catalog_error(error: catalog::Error) -> OperationError {
    OperationError::new(api::ErrorCode::Refused, error.message, error.remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_volume_has_a_valid_recovered_name() {
        let longest = &"a.".repeat(Name::BYTES_MAX)[..Name::BYTES_MAX];
        for text in ["v", "v.", longest, &format!("b{}", &longest[..Name::BYTES_MAX - 1])] {
            let name = recovered_name(&FullName::parse(text).unwrap(), Digest::ZERO_CONTENT);
            assert!(name.name.as_str().ends_with(".recovered-00000000"), "{name}");
        }
    }
}
