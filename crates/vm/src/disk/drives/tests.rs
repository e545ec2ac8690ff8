use parking_lot::Mutex;
use types::{Digest, ExtentIndex, HashPage};

use super::*;
use crate::disk::Settings;

const SIZE: usize = 2 << 20;

/// A base in memory.
#[derive(Debug)]
struct Bytes(Vec<u8>);

impl Base for Bytes {
    fn page(&self, _: usize) -> Result<Arc<HashPage>, DiskError> {
        Ok(HashPage::new(self.0.chunks(EXTENT_LEN).map(store::extent_digest).collect()))
    }

    fn read(&self, extent: ExtentIndex) -> Result<Option<Vec<u8>>, DiskError> {
        Ok(self.0.chunks(EXTENT_LEN).nth(extent.0 as usize).map(<[u8]>::to_vec))
    }
}

/// Keeps what was committed last, unless it is told to fail.
#[derive(Debug, Default)]
struct Committed(Mutex<(Vec<u8>, bool)>);

impl Store for Committed {
    fn commit(&self, disk: &Disk) -> Result<Arc<dyn Base>, DiskError> {
        let (content, fails) = &mut *self.0.lock();
        if *fails {
            return Err(DiskError::Commit("the disk is full".to_owned()));
        }
        *content = content_of(disk);
        Ok(Arc::new(Bytes(content.clone())))
    }

    fn keep(&self) -> Option<Digest> {
        Some(Digest::of(&self.0.lock().0))
    }
}

fn size() -> DiskSize {
    DiskSize::from_bytes(SIZE as u64).unwrap()
}

fn content_of(disk: &Disk) -> Vec<u8> {
    (0..disk.size().extent_count())
        .flat_map(|at| disk.read_extent(ExtentIndex(at)).unwrap().unwrap_or(vec![0; EXTENT_LEN]))
        .collect()
}

fn volume(mode: Mode, content: &[u8]) -> Volume {
    let (name, has_overlay) = ("data".parse().unwrap(), mode == Mode::CopyOnWrite);
    let mount = Mount { name, path: "/data".to_owned(), mode, digest: Digest::of(content), size: size(), has_overlay };
    Volume { mount, base: Arc::new(Bytes(content.to_vec())), store: None }
}

fn drives(root: &[u8]) -> Drives {
    Drives::new(Disk::new(size(), Arc::new(Bytes(root.to_vec()))), Space::new(Settings::default()))
}

fn persistent(path: &str, content: &[u8], store: &Arc<Committed>) -> Volume {
    let mut volume = Volume { store: Some(store.clone()), ..volume(Mode::Persistent, content) };
    volume.mount.path = path.to_owned();
    volume
}

/// Forks a machine whose volumes have these contents, in the order of their slots.
fn child_of(parent: &mut Drives, contents: &[&[u8]]) -> Drives {
    let (disk, layout) = parent.snapshot();
    assert!(layout.is_valid(), "{layout:?}");
    let open = |(mount, content): (&Mount, &&[u8])| Volume {
        mount: mount.clone(),
        base: Arc::new(Bytes(content.to_vec())),
        store: None,
    };
    let volumes: Vec<Volume> = layout.mounts.iter().zip(contents).map(open).collect();

    // The child's base has all of the disk, as that of a stored image does.
    let mut child = Drives::new(Disk::new(disk.size(), Arc::new(Bytes(content_of(&disk)))), Space::new(Settings::default()));
    child.inherit(&layout, &volumes).unwrap();
    child
}

/// Sends a request to the root disk (device 0) or to a volume, and returns the response's data.
fn send(
    drives: &mut Drives,
    device: usize,
    operation: Operation,
    range: Range<usize>,
    data: &[u8],
) -> Result<Vec<u8>, DiskError> {
    let start = (device as u64).checked_sub(1).map_or(0, |slot| VOLUMES_OFFSET + slot * SLOT_BYTES);
    let (request, mut response) =
        (Request { operation, offset: start + range.start as u64, len: range.len().try_into().unwrap() }, Vec::new());
    drives.load_ahead(request);
    drives.execute(request, data, &mut response).map(|()| response.split_off(1))
}

fn read(drives: &mut Drives, device: usize) -> Vec<u8> {
    (0..SIZE).step_by(EXTENT_LEN).flat_map(|at| send(drives, device, Operation::Read, at..SIZE, &[]).unwrap()).collect()
}

#[test]
fn overlays_follow_a_model_through_branches() {
    let seed = fastrand::u64(..);
    println!("seed {seed}");
    let mut dice = fastrand::Rng::with_seed(seed);
    let mut models: Vec<Vec<u8>> = (1..=4).map(|byte| [vec![byte; SIZE / 2], vec![0; SIZE / 2]].concat()).collect();
    let volumes =
        [(Mode::CopyOnWrite, 1), (Mode::ReadOnly, 2), (Mode::CopyOnWrite, 3)].map(|(mode, of)| volume(mode, &models[of]));
    let mut machine = drives(&models[0]);
    // The root's last hash page is computed before it grows.
    send(&mut machine, 0, Operation::Write, 0..1, &[1]).unwrap();
    machine.snapshot().0.pages().unwrap();
    volumes.iter().enumerate().for_each(|(slot, volume)| assert_eq!(machine.attach(volume).unwrap(), slot));
    for round in 0..300 {
        let (device, start) = (dice.usize(..4), dice.usize(..SIZE));
        let is_zeros = dice.bool();
        let range = start..SIZE.min(start + dice.usize(1..=EXTENT_LEN * if is_zeros { 3 } else { 1 }));
        let data = vec![if is_zeros { 0 } else { dice.u8(..5) }; range.len()];
        let (operation, sent) = if is_zeros { (Operation::WriteZeros, &[][..]) } else { (Operation::Write, &data[..]) };
        match send(&mut machine, device, operation, range.clone(), sent) {
            Err(DiskError::ReadOnly) if device == 2 => {}
            written => {
                assert!(written.is_ok() && device != 2, "{written:?}");
                models[device][range].copy_from_slice(&data);
            }
        }
        if round % 50 == 0 {
            let (disk, layout) = machine.snapshot();
            assert_eq!(layout, Layout::packed(layout.mounts.clone()));
            assert!(disk.pages().unwrap() == [Bytes(content_of(&disk)).page(0).unwrap()]);
            send(&mut machine, 1, Operation::Write, 0..3, b"old").unwrap();
            machine = Drives::new(disk, Space::new(Settings::default()));
            machine.inherit(&layout, &volumes).unwrap();
        }
    }
    models.iter().enumerate().for_each(|(device, model)| assert!(read(&mut machine, device) == *model, "device {device}"));
    assert!(matches!(send(&mut machine, 1, Operation::WriteZeros, SIZE - 1..SIZE + 1, &[]), Err(DiskError::Outside)));
    assert_eq!(send(&mut machine, 5, Operation::Read, 0..2, &[]).unwrap(), [0, 0]);
}

#[test]
fn a_writer_may_exceed_the_machines_disk_limit_between_flushes() {
    let space = Space::new(Settings { limit_bytes: Some(2 * EXTENT_SIZE), ..Settings::default() });
    let mut machine = Drives::new(Disk::new(size(), Arc::new(Bytes(vec![0; SIZE]))), space);
    machine
        .attach(&Volume { store: Some(Arc::new(Committed::default())), ..volume(Mode::Persistent, &vec![7; SIZE]) })
        .unwrap();
    for at in (0..SIZE).step_by(EXTENT_LEN) {
        send(&mut machine, 1, Operation::Write, at..at + EXTENT_LEN, &vec![8; EXTENT_LEN]).unwrap();
    }
    assert!(read(&mut machine, 1) == vec![8; SIZE]);
}

#[test]
fn a_flush_commits_and_a_failed_one_loses_nothing() {
    let (mut machine, committed) = (drives(&vec![0; SIZE]), Arc::new(Committed::default()));
    machine.attach(&Volume { store: Some(committed.clone()), ..volume(Mode::Persistent, &vec![7; SIZE]) }).unwrap();
    send(&mut machine, 1, Operation::Write, 1..3, b"ab").unwrap();
    committed.0.lock().1 = true;
    assert!(matches!(send(&mut machine, 1, Operation::Flush, 0..0, &[]), Err(DiskError::Commit(_))));
    *committed.0.lock() = (Vec::new(), false);
    send(&mut machine, 1, Operation::Flush, 0..0, &[]).unwrap();
    assert_eq!(committed.0.lock().0[..4], *b"\x07ab\x07");
    assert!(read(&mut machine, 1) == std::mem::take(&mut committed.0.lock().0));
    send(&mut machine, 1, Operation::Flush, 0..0, &[]).unwrap();
    assert!(committed.0.lock().0.is_empty(), "nothing has changed");
}

#[test]
fn child_of_a_writer_has_a_private_copy_until_it_is_promoted() {
    let committed = Arc::new(Committed::default());
    let mut parent = drives(&vec![0; SIZE]);
    parent.attach(&persistent("/written", &vec![7; SIZE], &committed)).unwrap();
    parent.attach(&volume(Mode::CopyOnWrite, &vec![8; SIZE])).unwrap();
    send(&mut parent, 1, Operation::Write, 1..3, b"ab").unwrap();
    send(&mut parent, 2, Operation::Write, 0..1, b"x").unwrap();
    committed.0.lock().1 = true;
    assert_eq!(parent.snapshot().1.mounts[0].mode, Mode::Persistent);
    committed.0.lock().1 = false;

    let frozen = read(&mut parent, 1);
    let mut child = child_of(&mut parent, &[&frozen, &vec![8; SIZE]]);
    send(&mut parent, 1, Operation::Write, 1..3, b"cd").unwrap();
    send(&mut child, 1, Operation::Write, 2..4, b"ef").unwrap();
    send(&mut child, 1, Operation::Flush, 0..0, &[]).unwrap();
    assert!(committed.0.lock().0 == frozen);
    assert_eq!(read(&mut child, 1)[..5], *b"\x07aef\x07");
    assert_eq!(read(&mut child, 2)[..2], *b"x\x08");

    assert!(matches!(child.promote(&persistent("/written", &vec![7; SIZE], &committed)), Err(DiskError::Outside)));
    child.promote(&persistent("/written", &frozen, &committed)).unwrap();
    assert_eq!(committed.0.lock().0[..5], *b"\x07aef\x07");
    send(&mut child, 1, Operation::Write, 0..1, b"g").unwrap();
    child.detach("/written").unwrap();
    assert_eq!(committed.0.lock().0[..5], *b"gaef\x07");
}

#[test]
fn detached_volume_leaves_nothing_in_its_slot_or_its_overlay() {
    let mut kept = volume(Mode::CopyOnWrite, &vec![2; SIZE]);
    kept.mount.path = "/kept".to_owned();
    let mut parent = drives(&vec![0; SIZE]);
    parent.attach(&volume(Mode::CopyOnWrite, &vec![1; SIZE])).unwrap();
    parent.attach(&kept).unwrap();
    send(&mut parent, 1, Operation::Write, 0..3, b"old").unwrap();
    send(&mut parent, 2, Operation::Write, 0..4, b"kept").unwrap();

    let mut machine = child_of(&mut parent, &[&vec![1; SIZE], &vec![2; SIZE]]);
    for round in 3..20 {
        machine.detach("/data").unwrap();
        if round % 2 == 0 {
            machine = child_of(&mut machine, &[&vec![2; SIZE]]);
        }
        assert!(matches!(send(&mut machine, 1, Operation::Write, 0..1, b"x"), Err(DiskError::Outside)));

        assert_eq!(machine.attach(&volume(Mode::CopyOnWrite, &vec![round; SIZE])).unwrap(), 0);
        assert!(read(&mut machine, 1) == vec![round; SIZE], "round {round}");
        send(&mut machine, 1, Operation::Write, SIZE - 3..SIZE, b"new").unwrap();
    }
    assert_eq!(read(&mut machine, 2)[..5], *b"kept\x02");
    assert_eq!(machine.snapshot().1.overlay_bytes, 2 * size().bytes());
}

#[test]
fn slots_and_overlays_are_limited() {
    let (mut machine, mut huge) = (drives(&vec![0; SIZE]), volume(Mode::CopyOnWrite, &[]));
    huge.mount.size = DiskSize::from_bytes(DiskSize::MAX).unwrap();
    assert!(machine.attach(&huge).is_err());
    huge.mount.has_overlay = false;
    assert_eq!((0..10).filter(|_| machine.attach(&huge).is_ok()).count(), MOUNTS_MAX);
}

#[test]
fn extent_that_was_loaded_before_a_write_or_a_commit_is_not_used() {
    let mut machine = drives(&vec![1; SIZE]);
    machine
        .attach(&Volume { store: Some(Arc::new(Committed::default())), ..volume(Mode::Persistent, &vec![1; SIZE]) })
        .unwrap();
    for (device, offset) in [0, VOLUMES_OFFSET].into_iter().enumerate() {
        let load = machine.loads_for(Request { operation: Operation::Read, len: 2, offset }).pop().unwrap();
        send(&mut machine, device, Operation::Write, 0..1, &[2]).unwrap();
        send(&mut machine, device, Operation::Flush, 0..0, &[]).unwrap();
        machine.keep(&load.run().unwrap().unwrap());
        assert_eq!(send(&mut machine, device, Operation::Read, 0..2, &[]).unwrap(), [2, 1]);
    }
}
