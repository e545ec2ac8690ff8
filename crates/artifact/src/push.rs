//! Pushes an image as an artifact.
//!
//! 1. Blobs that the packs of related tags already contain are listed in the new index at their old positions.
//! 2. The other blobs are grouped into new packs. The grouping depends only on the blobs, so a repeated push finds the packs
//!    that an interrupted one has uploaded.
//! 3. The manifest comes last, so a tag never points at a partial artifact.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use rootfs::{CredentialSource, RegistryError, RegistryReference as Reference, Repository};
use store::{Place, StoredImage, Wanted, record};
use types::Digest;
use types::manifest::WorkingSetRun;

use crate::error::ArtifactError;
use crate::index::{Entry, Index};
use crate::manifest::{CONFIG, Layer, MEDIA_TYPE, Manifest};
use crate::{parallel, remote};
use identity::template_key::{SIGNATURES_MAX, Signature};

/// Maximum number of packs. GitLab allows 200 references in a manifest, which also lists the config and the index.
const PACKS_MAX: usize = 198;
/// Number of new packs that a push stays below if it can. The rest is left to images that are derived from it.
const NEW_PACKS_TARGET: usize = 128;
/// A pack ends after a blob whose digest starts with a zero byte, once it has a minimum number of blobs. With this minimum,
/// which grows for large images, it has about 20 MiB before compression.
const PACK_BLOBS_MIN: usize = 128;
/// Number of blobs by which a pack may exceed the minimum.
const PACK_BLOBS_SLACK: usize = 384;
/// This many incompressible extents fit into the 256 MiB that readers accept.
const PACK_BLOBS_MAX: usize = 4000;
/// Number of kinds of blobs that get packs of their own. The last pack of each may be small.
const CLASSES: usize = 3;
/// A pack of another tag is reused only if the image needs at least 1/`REUSED_SHARE` of it.
const REUSED_SHARE: u64 = 4;
/// Maximum number of tags whose manifests are read to find related images. Docker Hub counts each as a pull.
const TAGS_MAX: usize = 5;
/// Maximum number of concurrent uploads, each of which keeps a pack in memory.
const UPLOADS_MAX: usize = 3;
const LOOKUPS_MAX: usize = 8;

/// Settings of a push.
#[derive(Clone, Debug)]
pub struct PushOptions {
    /// Credentials for the registry.
    pub credentials: CredentialSource,
    /// Signatures of the image.
    pub signatures: Vec<Signature>,
    /// The tags whose packs the artifact may share.
    pub reuse: Reuse,
    /// The versions of volumes that the image has mounted. Their blobs become part of the artifact.
    pub volumes: Vec<Arc<StoredImage>>,
}

/// The tags whose packs a new artifact may share. A shared pack also contains blobs of the other tag's image.
#[derive(Clone, Debug)]
pub enum Reuse {
    /// Tags that seem to be related to the image.
    Related,
    /// These tags of the destination's repository, which must be templates. If there are none, the artifact stands alone.
    Only(Vec<Reference>),
}

/// The result of a push.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pushed {
    /// The artifact, named by the digest of its manifest.
    pub reference: Reference,
    /// Size of the image's records in bytes, which a pull into an empty store downloads.
    pub total_bytes: u64,
    /// Size of the blobs that were uploaded, in bytes.
    pub uploaded_bytes: u64,
}

/// A pack of another tag, with the entries that the new artifact needs.
type Reused = (Layer, Vec<Entry>);

/// The packs of a new artifact, and the entries of its index.
#[derive(Default)]
struct Contents {
    packs: Vec<Layer>,
    entries: Vec<Entry>,
}

impl Contents {
    fn add(&mut self, pack: Layer, entries: Vec<Entry>) {
        let number = u32::try_from(self.packs.len()).expect("an image has fewer than 2^32 blobs");
        self.packs.push(pack);
        self.entries.extend(entries.into_iter().map(|entry| Entry { pack: number, ..entry }));
    }
}

/// Pushes an image to a tag, which is replaced if it exists. Blocks until the registry has the whole artifact.
///
/// # Errors
/// If a signature is not the image's, the image cannot be read, or the registry fails. A repeated push continues the upload.
pub fn push(image: &StoredImage, to: &Reference, options: PushOptions) -> Result<Pushed, ArtifactError> {
    let PushOptions { credentials, signatures, reuse, volumes } = options;
    if to.tag().is_none() {
        return Err(ArtifactError::NoTag { reference: to.to_string() });
    }
    if signatures.len() > SIGNATURES_MAX {
        return Err(ArtifactError::TooManySignatures { count: signatures.len(), max: SIGNATURES_MAX });
    }
    if signatures.iter().any(|signature| signature.signer_of(image.digest()).is_none()) {
        return Err(ArtifactError::WrongSignature { image: image.digest() });
    }
    let repository = Repository::for_push(to.clone(), credentials)?;
    let mut uploaded_bytes = upload(&repository, CONFIG.to_vec())?.1;

    let mut blobs = image.blobs()?;
    let mut pending: HashSet<Digest> = blobs.iter().map(|blob| blob.digest).collect();
    let mut of_volumes = HashMap::new();
    for volume in &volumes {
        for blob in volume.blobs()?.into_iter().filter(|blob| pending.insert(blob.digest)) {
            of_volumes.insert(blob.digest, &**volume);
            blobs.push(blob);
        }
    }
    let mut reused = Vec::new();
    match reuse {
        Reuse::Only(tags) => {
            for tag in &tags {
                reuse_packs(&repository, &remote::read_manifest(&repository, tag)?.0, &mut pending, &mut reused)?;
            }
        }
        Reuse::Related => {
            for base in related(&repository, image) {
                if let Err(error) = reuse_packs(&repository, &base, &mut pending, &mut reused) {
                    tracing::warn!(%error, "cannot reuse the packs of another tag");
                }
            }
        }
    }
    limit_reuse(&mut reused, &mut pending);
    blobs.retain(|blob| pending.contains(&blob.digest));
    let groups = group(&image.head().working_set, blobs, PACKS_MAX.saturating_sub(reused.len()));
    let mut contents = Contents::default();
    for (pack, entries) in reused {
        contents.add(pack, entries);
    }

    let mut built = Vec::new();
    let build = |group: &Vec<Wanted>| -> Result<_, ArtifactError> {
        let (pack, entries) = build_pack(image, &of_volumes, group)?;
        Ok((upload(&repository, pack)?, entries))
    };
    parallel::each(&groups, UPLOADS_MAX, build, |at, pack| built.push((at, pack)))?;
    built.sort_by_key(|(at, _)| *at);
    for (_, ((pack, sent_bytes), entries)) in built {
        uploaded_bytes += sent_bytes;
        contents.add(pack, entries);
    }

    let (index, sent_bytes) = upload(&repository, Index::encode(&contents.entries))?;
    let manifest = Manifest { image: image.digest(), signatures, index, packs: contents.packs }.encode();
    let reference = remote::pinned(to, &manifest);
    repository.put_manifest(MEDIA_TYPE, manifest)?;
    let total_bytes = contents.entries.iter().map(|entry| u64::from(entry.len)).sum();
    Ok(Pushed { reference, total_bytes, uploaded_bytes: uploaded_bytes + sent_bytes })
}

/// Uploads a blob unless the repository has it. Also returns the number of bytes sent.
fn upload(repository: &Repository, content: Vec<u8>) -> Result<(Layer, u64), ArtifactError> {
    let layer = Layer::of(&content);
    if repository.has_blob(&layer.to_string())? {
        return Ok((layer, 0));
    }
    repository.put_blob(&layer.to_string(), content)?;
    Ok((layer, layer.size_bytes.into()))
}

/// Finds the templates in the repository that probably share most with the image: the image itself, its ancestors, then the
/// tags whose names are most like the destination's. Failures only cost sharing.
fn related(repository: &Repository, image: &StoredImage) -> Vec<Manifest> {
    let own = repository.reference();
    let name = own.tag().unwrap_or_default();
    let mut tags = repository.tags().unwrap_or_default();
    tags.retain(|tag| tag != own);
    let common_prefix = |tag: &str| tag.bytes().zip(name.bytes()).take_while(|(one, other)| one == other).count();
    tags.sort_by_cached_key(|tag| Reverse(tag.tag().map(|tag| (common_prefix(tag), tag.to_owned()))));
    let lineage: Vec<Digest> = [image.digest()].into_iter().chain(image.head().parents.iter().copied()).collect();
    let distance = |manifest: &Manifest| lineage.iter().position(|digest| *digest == manifest.image).unwrap_or(usize::MAX);
    let mut manifests = Vec::new();
    for tag in [own].into_iter().chain(&tags).take(TAGS_MAX) {
        match remote::read_manifest(repository, tag) {
            Ok((manifest, _)) => manifests.push(manifest),
            Err(ArtifactError::Registry(error)) if !matches!(error, RegistryError::Unknown { .. }) => break,
            Err(_) => {}
        }
        // No further tag is likely to share more than the image itself or its parent.
        if manifests.last().is_some_and(|manifest| distance(manifest) <= 1) {
            break;
        }
    }
    manifests.sort_by_key(distance);
    manifests
}

/// Adds those packs of `base` to `reused` that hold enough of the `pending` blobs, and that the repository still has.
fn reuse_packs(
    repository: &Repository,
    base: &Manifest,
    pending: &mut HashSet<Digest>,
    reused: &mut Vec<Reused>,
) -> Result<(), ArtifactError> {
    if pending.is_empty() {
        return Ok(());
    }
    let index = remote::read_index(repository, base)?;
    let mut useful: Vec<Reused> = Vec::new();
    for entries in index.entries().chunk_by(|one, next| one.pack == next.pack) {
        let pack = base.packs[entries[0].pack as usize];
        let needed: Vec<Entry> = entries.iter().filter(|entry| pending.contains(&entry.digest)).copied().collect();
        if needed.iter().map(|entry| u64::from(entry.len)).sum::<u64>() * REUSED_SHARE >= u64::from(pack.size_bytes) {
            useful.push((pack, needed));
        }
    }
    let mut are_present = vec![false; useful.len()];
    let look_up = |(pack, _): &Reused| repository.has_blob(&pack.to_string());
    parallel::each(&useful, LOOKUPS_MAX, look_up, |at, is_present| are_present[at] = is_present)?;
    for ((pack, entries), _) in useful.into_iter().zip(are_present).filter(|(_, is_present)| *is_present) {
        for entry in &entries {
            pending.remove(&entry.digest);
        }
        reused.push((pack, entries));
    }
    Ok(())
}

/// Gives up the least useful of the reused packs, until the manifest has room for packs with the `pending` blobs. An image that
/// cannot fit in any case keeps them all.
fn limit_reuse(reused: &mut Vec<Reused>, pending: &mut HashSet<Digest>) {
    let packs_for = |blobs: usize| if blobs == 0 { 0 } else { blobs / PACK_BLOBS_MAX + CLASSES };
    if packs_for(pending.len() + reused.iter().map(|(_, entries)| entries.len()).sum::<usize>()) > PACKS_MAX {
        return;
    }
    while reused.len() + packs_for(pending.len()) > PACKS_MAX {
        let Some(least) = (0..reused.len()).min_by_key(|at| reused[*at].1.len()) else { return };
        pending.extend(reused.remove(least).1.iter().map(|entry| entry.digest));
    }
}

/// Groups blobs into at most `room` packs, if they fit. The manifest and the recorded working set get their own, since a first
/// fork reads them together.
fn group(working_set: &[WorkingSetRun], blobs: Vec<Wanted>, room: usize) -> Vec<Vec<Wanted>> {
    let even_share = blobs.len().checked_div(room.min(NEW_PACKS_TARGET).saturating_sub(CLASSES)).unwrap_or(PACK_BLOBS_MAX);
    // A power of two, so that images of a similar size get the same borders.
    let blobs_min = (even_share + 1).next_power_of_two().clamp(PACK_BLOBS_MIN, PACK_BLOBS_MAX);
    let blobs_max = (blobs_min + PACK_BLOBS_SLACK).min(PACK_BLOBS_MAX);
    let mut classes: [Vec<Wanted>; CLASSES] = Default::default();
    for blob in blobs {
        let Place::Extent { region, extent } = blob.place else {
            classes[0].push(blob);
            continue;
        };
        let mut runs = working_set.iter().filter(|run| run.region == region);
        let is_early = runs.any(|run| (run.start.0..run.start.0 + run.count).contains(&extent.0));
        classes[if is_early { 1 } else { 2 }].push(blob);
    }
    let mut packs = Vec::new();
    for class in classes {
        let mut pack = Vec::new();
        for blob in class {
            pack.push(blob);
            if pack.len() == blobs_max || (pack.len() >= blobs_min && blob.digest.as_bytes()[0] == 0) {
                packs.push(std::mem::take(&mut pack));
            }
        }
        packs.extend((!pack.is_empty()).then_some(pack));
    }
    packs
}

/// Encodes a pack. The entries have no pack number yet.
fn build_pack(
    image: &StoredImage,
    of_volumes: &HashMap<Digest, &StoredImage>,
    blobs: &[Wanted],
) -> Result<(Vec<u8>, Vec<Entry>), ArtifactError> {
    let (mut pack, mut entries) = (Vec::new(), Vec::new());
    let small = |len: usize| u32::try_from(len).expect("a pack is smaller than 4 GiB");
    let owner = |blob: &Wanted| of_volumes.get(&blob.digest).copied().unwrap_or(image);
    for run in blobs.chunk_by(|one, next| owner(one).digest() == owner(next).digest()) {
        owner(&run[0]).read_blobs(run, |digest, blob| {
            let record = record::encode(digest, blob);
            entries.push(Entry { digest, pack: 0, offset: small(pack.len()), len: small(record.len()) });
            pack.extend_from_slice(&record);
            Ok::<(), ArtifactError>(())
        })?;
    }
    Ok((pack, entries))
}

#[cfg(test)]
mod tests {
    use types::{EXTENT_LEN, ExtentIndex};

    use super::*;

    fn extents(count: u32) -> Vec<Wanted> {
        (0..count).map(|number| Wanted::extent(0, ExtentIndex(number), Digest::of(&number.to_le_bytes()))).collect()
    }

    #[test]
    fn packs_grow_with_the_image() {
        // 64 MiB, 6 GiB and 32 GiB.
        for (count, blobs_max) in [(1024, 512), (96 << 10, 1408), (512 << 10, PACK_BLOBS_MAX)] {
            let packs = group(&[], extents(count), PACKS_MAX);
            assert!(packs.len() + 2 <= 200, "{count} blobs in {} packs", packs.len());
            assert_eq!(packs.iter().map(Vec::len).sum::<usize>(), count as usize);
            for pack in packs {
                assert!(pack.len() <= blobs_max && pack.len() * (EXTENT_LEN + record::HEADER_LEN) <= 256 << 20, "{count}");
            }
        }
    }

    #[test]
    fn reused_packs_leave_room_for_the_new_ones() {
        let mut blobs = extents(30_000);
        let entry = |blob: &Wanted| Entry { digest: blob.digest, pack: 0, offset: 0, len: 0 };
        let pack = |blobs: &[Wanted]| -> Reused { (Layer::of(b""), blobs.iter().map(entry).collect()) };
        let mut reused: Vec<Reused> = blobs[1000..].chunks(100).map(pack).collect();
        let mut pending: HashSet<Digest> = blobs[..1000].iter().map(|blob| blob.digest).collect();
        limit_reuse(&mut reused, &mut pending);
        assert_eq!(reused.len() * 100 + pending.len(), blobs.len());
        blobs.retain(|blob| pending.contains(&blob.digest));
        let new = group(&[], blobs, PACKS_MAX.saturating_sub(reused.len()));
        assert!(reused.len() > 180 && reused.len() + new.len() <= PACKS_MAX, "{} and {}", reused.len(), new.len());
    }
}
