//! Checks of the nodes' stores after each round: no data is damaged, and a collection leaves no space unaccounted for.

use anyhow::{Context, Result};
use api::wire::{CollectAnswer, ImagesAnswer};
use tokio::time::timeout;

use crate::cluster::{Cluster, STORE_TIMEOUT};

/// Allowance in bytes for manifests and record headers, which the size of an image does not include.
const MANIFEST_SLACK_BYTES: u64 = 1 << 20;
/// Prints the size in bytes of all packs in the data directory `$1`.
const PACK_BYTES: &str =
    r#"find "$1/store" -name '*.pack' -printf '%s\n' 2>/dev/null | awk '{ sum += $1 } END { printf "%.0f\n", sum }'"#;

/// The space of a store after a collection, in bytes.
#[derive(Clone, Copy)]
struct Space {
    /// Size of the pack files.
    on_disk: u64,
    /// Size of the packs that the node knows.
    stored: u64,
    garbage: u64,
    /// Size of all images that the node lists, before sharing and compression.
    images: u64,
}

/// Scrubs each node's store, and returns the damage that was found.
pub(crate) async fn damage(cluster: &Cluster) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for (index, host) in cluster.hosts.iter().enumerate() {
        if cluster.store(index).await?.is_none() {
            continue;
        }
        let scrub = cluster.scrub(index).await?;
        if scrub.corrupt_records > 0 {
            found.push(format!("{}: {} corrupt records in the store", host.name, scrub.corrupt_records));
        }
        found.extend(scrub.damaged.iter().map(|image| format!("{}: {} is damaged: {}", host.name, image.name, image.cause)));
    }
    Ok(found)
}

/// Collects a node's garbage, and returns the space that has leaked.
pub(crate) async fn leaks(cluster: &Cluster, index: usize) -> Result<Vec<String>> {
    let host = &cluster.hosts[index];
    if cluster.store(index).await?.is_none() {
        return Ok(Vec::new());
    }
    let collected = timeout(STORE_TIMEOUT, host.client.post::<CollectAnswer>("/v1/store/gc", &())).await;
    if let Err(error) = collected.with_context(|| format!("the collection of {} timed out", host.name))? {
        return Ok(vec![format!("cannot collect garbage: {error}")]);
    }
    let tenants = cluster.store(index).await?.map(|store| store.tenants).unwrap_or_default();
    let named: u64 = tenants.iter().flat_map(|tenant| &tenant.images).map(|image| image.data_bytes).sum();
    let images = host.client.get::<ImagesAnswer>("/v1/images").await?.value.images;
    let unnamed = images.iter().filter(|image| image.name.is_none());
    let unnamed: u64 = unnamed.filter_map(|image| Some(image.residency.as_ref()?.data_bytes)).sum();
    let space = Space {
        on_disk: host.shell.run(PACK_BYTES, &[&host.data.to_string_lossy()]).await?.parse()?,
        stored: tenants.iter().map(|tenant| tenant.stored_bytes).sum(),
        garbage: tenants.iter().map(|tenant| tenant.garbage_bytes).sum(),
        images: named + unnamed,
    };
    Ok(space.leaks())
}

impl Space {
    fn leaks(self) -> Vec<String> {
        let Self { on_disk, stored, garbage, images } = self;
        let checks = [
            (garbage > 0, format!("{garbage} bytes of garbage remain after a collection")),
            (on_disk != stored, format!("the packs have {on_disk} bytes, but the node accounts for {stored}")),
            (stored > images + MANIFEST_SLACK_BYTES, format!("the store keeps {stored} bytes for {images} bytes of images")),
        ];
        checks.into_iter().filter_map(|(is_leak, what)| is_leak.then_some(what)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shell::Shell;

    #[tokio::test]
    async fn garbage_unknown_packs_and_unowned_data_are_leaks() {
        let data = tempfile::tempdir().unwrap();
        let packs = data.path().join("store/default/packs");
        std::fs::create_dir_all(&packs).unwrap();
        for (file, len) in [("00000000.pack", 3 << 20), ("00000001.pack", 5), ("00000000.index", 7)] {
            std::fs::File::create(packs.join(file)).unwrap().set_len(len).unwrap();
        }
        let on_disk = Shell::Here { namespace: None }.run(PACK_BYTES, &[data.path().to_str().unwrap()]).await.unwrap();
        let clean = Space { on_disk: on_disk.parse().unwrap(), stored: (3 << 20) + 5, garbage: 0, images: 4 << 20 };
        assert_eq!(clean.leaks(), [""; 0]);
        for leaking in [Space { garbage: 1, ..clean }, Space { stored: 3 << 20, ..clean }, Space { images: 1 << 20, ..clean }] {
            assert_eq!(leaking.leaks().len(), 1);
        }
    }
}
