//! Invalid input is rejected with a typed one-line error and a one-line remedy.

use std::fs;
use std::sync::Arc;

use store::{StoreError, StoredImage};
use types::profile::Difference;
use types::unit::MemorySizeError;
use types::{Digest, ExtentIndex, GuestAddress, Head, Manifest, MemorySize, RegionHead, RegionKind};
use vm::class::VcpuCountError;
use vm::harness::{class, count, host, parent, seed};
use vm::host::HostError;
use vm::image::{LoadError, class_of, load};
use vm::machine::state::StateError;
use vm::probe::{self, Probe};
use vm::shell::BuildError;
use vm::{Class, Host, Image, Shell};

use crate::save::TestStore;

/// A saved image of 4 MiB with 40 pages of data.
pub(crate) struct Saved {
    store: TestStore,
    stored: Arc<StoredImage>,
}

impl Saved {
    pub(crate) fn new(host: &Host) -> Self {
        let mut parent = parent(host, class(4, 1));
        Probe::of(&parent).fill(probe::first_work_page(), 40, 1).unwrap();
        let store = TestStore::new();
        let stored = store.save(&parent.freeze(host).unwrap().image);
        Self { store, stored }
    }

    /// Stores the image with a changed head and a matching digest, as an attacker could, and loads it.
    pub(crate) fn load_with(&self, host: &Host, change: impl FnOnce(&mut Head)) -> Result<Arc<Image>, LoadError> {
        let mut head = self.stored.head().clone();
        change(&mut head);
        let manifest = Manifest::new(head, vec![self.stored.manifest().unwrap().pages(0).to_vec()]).unwrap();
        load(host, &StoredImage::create(self.store.hold(), &manifest).unwrap())
    }
}

pub(crate) fn rejection<T: std::fmt::Debug>(result: Result<T, LoadError>) -> LoadError {
    let error = result.unwrap_err();
    assert!(!error.to_string().contains('\n'), "one line of cause: {error}");
    assert!(!error.remedy().is_empty() && !error.remedy().contains('\n'), "one line of remedy: {error}");
    error
}

#[test]
fn corrupt_extent_is_detected() {
    let host = host();
    let saved = Saved::new(&host);
    let pack = saved.store.store.path().join("default/packs/00000000.pack");
    let mut bytes = fs::read(&pack).unwrap();
    // A record has its digest, two lengths and then its payload.
    let digest = saved.stored.extent_digest(0, ExtentIndex(16)).unwrap();
    let at = bytes.windows(36).position(|window| window[..4] == *b"ffb1" && window[4..] == *digest.as_bytes()).unwrap();
    bytes[at + store::record::HEADER_LEN + 17] ^= 0x80;
    fs::write(pack, bytes).unwrap();
    let error = rejection(load(&host, &saved.stored));
    assert!(
        matches!(&error, LoadError::Store(StoreError::Damaged { what }) if what.contains("extent 16 of region 0")),
        "{error}"
    );
}

#[test]
fn foreign_images_are_refused_before_anything_is_allocated() {
    let host = host();
    let saved = Saved::new(&host);
    let _armed = vm::failpoint::arm("memfd.create", 0, 12);
    let refused = |change: &dyn Fn(&mut Head)| rejection(saved.load_with(&host, change));

    let foreign = |change: fn(&mut types::CpuProfile)| match refused(&|head| change(&mut head.cpu)) {
        LoadError::ForeignCpu(foreign) => foreign.difference,
        other => panic!("{other}"),
    };
    assert_eq!(foreign(|cpu| cpu.vendor = "AuthenticAMD".to_owned() + &cpu.vendor), Difference::Model);
    assert_eq!(foreign(|cpu| cpu.cpuid = Digest::of(b"other")), Difference::Features);
    assert_eq!(foreign(|cpu| cpu.tsc_khz *= 2), Difference::TscRate);

    let error = refused(&|head| head.vcpu_count = 2);
    assert!(matches!(error, LoadError::VcpuCount { state: 1, head: 2 }), "{error}");
    let error = refused(&|head| head.vcpu_count = 9);
    assert!(matches!(error, LoadError::Class(VcpuCountError { asked: 9 })), "{error}");
    let error = refused(&|head| {
        head.regions[0].kind = RegionKind::Ram(GuestAddress(4 << 30));
        head.identity_page = None;
    });
    assert!(matches!(error, LoadError::Layout), "{error}");
}

#[test]
fn regions_that_no_machine_has_are_rejected() {
    let host = host();
    let saved = Saved::new(&host);
    let region = |kind: RegionKind, mib: u32| {
        let map = types::ExtentMap::from_data(mib << 4, &[], types::LayerIndex(0));
        let digests = vec![Digest::ZERO_CONTENT; (mib << 4) as usize];
        RegionHead { kind, map, hash_pages: types::manifest::hash_page_digests(&digests) }
    };
    let ram = |start: u64, mib: u32| region(RegionKind::Ram(GuestAddress(start)), mib);
    // The probe guest has no block device.
    let mut layouts = vec![vec![ram(0, 3)], vec![ram(0, 2), ram(2 << 20, 2)], vec![ram(0, 4), region(RegionKind::Disk(0), 2)]];
    // These have the right total size and start addresses, but the wrong individual sizes.
    let fits = host.check_memory(MemorySize::from_mib(4096).unwrap()).is_ok();
    layouts.extend(fits.then(|| vec![ram(0, 1024), ram(4 << 30, 3072)]));
    for regions in layouts {
        let error = rejection(class_of(&host, &Head { regions, ..saved.stored.head().clone() }));
        assert!(matches!(error, LoadError::Layout), "{error}");
    }
}

#[test]
fn invalid_machine_state_is_rejected() {
    let host = host();
    let saved = Saved::new(&host);
    let state = |change: &dyn Fn(&mut Vec<u8>)| match rejection(saved.load_with(&host, |head| change(&mut head.state))) {
        LoadError::State(error) => error,
        other => panic!("{other}"),
    };
    assert!(matches!(state(&|state| state[0] = 9), StateError::UnknownVersion { version: 9 }));
    assert!(matches!(state(&|state| state[1] += 1), StateError::ForeignLayout));
    assert!(matches!(state(&|state| state.push(0)), StateError::TrailingBytes { bytes: 1 }));
    assert!(matches!(state(&Vec::clear), StateError::Malformed { .. }));
    assert!(matches!(state(&|state| state.truncate(state.len() / 2)), StateError::Malformed { .. }));
    // Decoding arbitrary bytes must give either a typed error or a machine state, which KVM may still reject.
    let mut dice = fastrand::Rng::with_seed(seed());
    for _ in 0..count(200, 3000) {
        let loaded = saved.load_with(&host, |head| {
            let at = dice.usize(0..head.state.len());
            head.state[at] = dice.u8(..);
        });
        if let Ok(image) = loaded {
            let forked = Shell::build(&host, image.class()).unwrap().fork(&image, vm::harness::new_id());
            if let Err(error) = forked {
                assert!(!error.remedy().is_empty(), "{error}");
            }
        }
    }
}

#[test]
fn load_without_memory_leaks_nothing() {
    let host = host();
    let saved = Saved::new(&host);
    for point in ["memfd.create", "memfd.allocate", "memfd.seal"] {
        let armed = vm::failpoint::arm(point, 0, 12);
        let error = rejection(load(&host, &saved.stored));
        drop(armed);
        assert!(matches!(error, LoadError::Memory(_)), "{point}: {error}");
    }
    assert!(load(&host, &saved.stored).is_ok());
}

/// Runs only as the child process of the test below, as a user who may not open the device.
#[test]
fn open_host_as_unprivileged_user() {
    if std::env::var_os("FARFORK_TEST_STRANGER").is_some() {
        let error = Host::open().unwrap_err();
        assert!(matches!(error, HostError::Forbidden { path: "/dev/kvm" }), "{error}");
        assert_eq!(error.to_string(), "cannot open /dev/kvm: permission denied");
        assert!(error.remedy().contains("group that owns it"));
        println!("was refused");
    }
}

#[test]
fn kvm_permission_error_has_a_remedy() {
    use std::os::unix::fs::PermissionsExt;
    use std::os::unix::process::CommandExt;
    vm::harness::needs_kvm();
    let mode = fs::metadata("/dev/kvm").unwrap().permissions().mode();
    if !rustix::process::geteuid().is_root() || mode & 0o006 != 0 {
        println!("skipped: becoming a user who may not open /dev/kvm needs root, and a device that is not for all");
        return;
    }
    // Use a copy of the binary that the unprivileged user can reach, wherever the build directory is.
    let directory = tempfile::tempdir().unwrap();
    fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let binary = directory.path().join("tests");
    fs::copy(std::env::current_exe().unwrap(), &binary).unwrap();
    let output = std::process::Command::new(&binary)
        .args(["--exact", "bad_input::open_host_as_unprivileged_user", "--nocapture"])
        .env("FARFORK_TEST_STRANGER", "1")
        .current_dir("/")
        .gid(65534)
        .uid(65534)
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && text.contains("was refused"), "{text}");
}

#[test]
fn invalid_machine_sizes_are_rejected() {
    assert_eq!(MemorySize::from_mib(0).unwrap_err(), MemorySizeError::Zero);
    assert!(matches!(MemorySize::from_bytes((3 << 20) + 4096).unwrap_err(), MemorySizeError::Odd { .. }));
    let host = host();
    let largest = MemorySize::from_bytes(MemorySize::MAX).unwrap();
    if host.check_memory(largest).is_ok() {
        println!("skipped: this host has more than 32 GiB");
    } else {
        let error = Shell::build(&host, Class::new(largest, 1).unwrap()).unwrap_err();
        assert!(matches!(error, BuildError::Host(HostError::MemoryBeyondHost { .. })), "{error}");
        assert_eq!(error.remedy(), "request less memory, or use a larger host");
    }
    let smallest = MemorySize::from_mib(2).unwrap();
    for vcpus in [0, 9, 255] {
        let error = Class::new(smallest, vcpus).unwrap_err();
        assert_eq!((error.asked, error.remedy()), (vcpus, "use 1 to 8 vCPUs, or up to 32 for a Linux guest on KVM"));
    }
}
