//! Stores with synthetic images, and a registry between them.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use artifact::testing::{Action, Registry, Request};
use artifact::{ArtifactError, CredentialSource, PublicKey, Pulls, PushOptions, Pushed, Reference, Reuse};
use store::{Limits, Store, StoredImage};
use tempfile::TempDir;
use types::extents::{ExtentMap, LayerIndex};
use types::manifest::{RegionHead, RegionKind, WorkingSetRun};
use types::{CpuProfile, Digest, EXTENT_LEN, ExtentIndex, FullName, GuestAddress, HashPage, Head, Manifest, Tenant};

pub(crate) const ANONYMOUS: CredentialSource = CredentialSource::Given(None);
/// Number of incompressible bytes in each extent.
pub(crate) const RANDOM_LEN: usize = 4096;

/// A registry, and a store that pushes to it.
pub(crate) struct Stage {
    pub(crate) registry: Registry,
    pub(crate) source: Host,
}

/// A store with its pulls.
pub(crate) struct Host {
    pub(crate) store: Arc<Store>,
    pub(crate) pulls: Arc<Pulls>,
    pub(crate) directory: TempDir,
}

impl Stage {
    pub(crate) fn new(is_private: bool) -> Self {
        let source = Host::new(&[]);
        Self { registry: Registry::start(source.directory.path(), is_private), source }
    }

    pub(crate) fn tag(&self, tag: &str) -> Reference {
        Reference::from_url(&self.registry.url(tag)).unwrap()
    }

    pub(crate) fn push(&self, image: &StoredImage, tag: &str) -> Result<Pushed, ArtifactError> {
        artifact::push(image, &self.tag(tag), options())
    }

    /// Pushes an image with these extents to the tag `one`.
    pub(crate) fn publish(&self, seeds: &[u64]) -> Pushed {
        self.push(&self.source.image(seeds), "one").unwrap()
    }

    /// Makes the registry refuse all requests.
    pub(crate) fn close(&self) {
        self.registry.set_rule(|_| Action::status(403));
    }

    pub(crate) fn reopen(&self) {
        self.registry.set_rule(|_| Action::Pass);
    }

    /// Pulls the tag `one` as `name`, and closes the registry before any extent can arrive.
    pub(crate) fn pull_manifest_only(&self, host: &Host, credentials: CredentialSource) -> Arc<StoredImage> {
        let pulled = host.pulls.begin(&Tenant::default(), &self.tag("one"), credentials).unwrap();
        self.close();
        assert!(host.pulls.save(&pulled, &name()).unwrap());
        host.store.open_image(&name()).unwrap()
    }

    /// Pulls the tag `one` and removes its name, so that extents arrive only on demand.
    pub(crate) fn pull_on_demand(&self, host: &Host) -> Arc<StoredImage> {
        let image = self.pull_manifest_only(host, ANONYMOUS);
        host.store.remove(&name()).unwrap();
        assert!(matches!(host.pulls.complete(image.tenant(), image.digest()), Err(ArtifactError::Removed)));
        self.reopen();
        image
    }
}

impl Host {
    pub(crate) fn new(keys: &[PublicKey]) -> Self {
        Self::open(tempfile::tempdir().unwrap(), keys, &ANONYMOUS)
    }

    fn open(directory: TempDir, keys: &[PublicKey], credentials: &CredentialSource) -> Self {
        let store = Store::open(directory.path(), Limits::default()).unwrap();
        Self { pulls: Pulls::start(&store, keys.to_vec(), credentials), store, directory }
    }

    /// Opens a copy of the store's files, as a restart after a kill would find them.
    pub(crate) fn restarted(&self, credentials: &CredentialSource) -> Self {
        let directory = tempfile::tempdir().unwrap();
        copy(&self.directory.path().join("store"), &directory.path().join("store"));
        Self::open(directory, &[], credentials)
    }

    /// Stores an unnamed image with one extent for each seed.
    pub(crate) fn image(&self, seeds: &[u64]) -> Arc<StoredImage> {
        let hold = self.store.hold(&Tenant::default()).unwrap();
        let mut digests = Vec::new();
        for content in seeds.iter().copied().map(extent) {
            digests.push(Digest::of(&content));
            hold.put(Digest::of(&content), &content).unwrap();
        }
        StoredImage::create(hold, &manifest(&digests)).unwrap()
    }

    /// Pulls a whole image as `name`.
    pub(crate) fn pull(&self, from: &Reference, credentials: CredentialSource) -> Result<Arc<StoredImage>, ArtifactError> {
        let pulled = self.pulls.begin(&Tenant::default(), from, credentials)?;
        self.pulls.save(&pulled, &name())?;
        self.pulls.complete(&Tenant::default(), pulled.digest())?;
        assert!(self.is_complete());
        Ok(self.store.open_image(&name())?)
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.store.entry(&name()).unwrap().origin.is_none()
    }
}

pub(crate) fn name() -> FullName {
    FullName::parse("pulled").unwrap()
}

pub(crate) fn options() -> PushOptions {
    PushOptions { credentials: ANONYMOUS, signatures: Vec::new(), reuse: Reuse::Related, volumes: Vec::new() }
}

pub(crate) fn seeds(count: u64) -> Vec<u64> {
    (0..count).collect()
}

pub(crate) fn extent(seed: u64) -> Vec<u8> {
    let mut content = vec![0; EXTENT_LEN];
    fastrand::Rng::with_seed(seed).fill(&mut content[..RANDOM_LEN]);
    content
}

/// Returns the manifest of one RAM region, whose working set is its second and third extent.
pub(crate) fn manifest(extents: &[Digest]) -> Manifest {
    let (count, pages) = (u32::try_from(extents.len()).unwrap(), HashPage::split(extents));
    let region = RegionHead {
        kind: RegionKind::Ram(GuestAddress(0)),
        map: ExtentMap::from_data(count, std::slice::from_ref(&(0..count)), LayerIndex(0)),
        hash_pages: pages.iter().map(|page| page.digest()).collect(),
    };
    let head = Head {
        cpu: CpuProfile {
            vendor: "GenuineIntel".into(),
            family: 6,
            model: 143,
            cpuid: Digest::of(b"cpuid"),
            tsc_khz: 1_000_000,
        },
        vcpu_count: 1,
        state: vec![1, 2, 3],
        regions: vec![region],
        identity_page: None,
        working_set: vec![WorkingSetRun { region: 0, start: ExtentIndex(1), count: 2 }],
        parents: Vec::new(),
        cpuid: Vec::new(),
    };
    Manifest::new(head, vec![pages]).unwrap()
}

pub(crate) fn assert_content(image: &StoredImage, seeds: &[u64]) {
    for (number, seed) in (0..).zip(seeds) {
        assert!(image.read_extent(0, ExtentIndex(number)).unwrap() == Some(extent(*seed)), "extent {number} differs");
    }
}

pub(crate) fn received_bytes(requests: &[Request]) -> u64 {
    requests.iter().map(|request| request.received_bytes as u64).sum()
}

pub(crate) fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < Duration::from_secs(60), "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        if entry.path().is_dir() {
            copy(&entry.path(), &to.join(entry.file_name()));
        } else {
            std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
}
