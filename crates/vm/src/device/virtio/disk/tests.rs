//! Tests the block device against the node's disk server, with a base whose reads can be held back.

use std::time::Instant;

use parking_lot::Condvar;
use types::{DiskSize, EXTENT_LEN, EXTENT_SIZE, ExtentIndex, HashPage, MachineId};

use super::*;
use crate::device::disks::Disks;
use crate::device::virtio::testing::{DISK_BYTES, Descriptor, Driver, Numbered};
use crate::disk::client::Socket;
use crate::disk::server::{Attachment, IDLE_TIMEOUT, Server};
use crate::disk::{Base, DiskError, Settings, Space};

const TIMEOUT: Duration = Duration::from_secs(60);
const UNFINISHED: u8 = 0xFF;

/// Holds back all reads but those of extent 0, until it is opened.
#[derive(Debug, Default)]
struct Gate {
    /// The number of reads that were held back, and whether the gate is open.
    state: Mutex<(usize, bool)>,
    opened: Condvar,
}

impl Base for Gate {
    fn page(&self, number: usize) -> Result<Arc<HashPage>, DiskError> {
        Numbered.page(number)
    }

    fn read(&self, extent: ExtentIndex) -> Result<Option<Vec<u8>>, DiskError> {
        let mut state = self.state.lock();
        if extent.0 > 0 {
            state.0 += 1;
            self.opened.wait_while(&mut state, |(_, is_open)| !*is_open);
        }
        Numbered.read(extent)
    }
}

struct Lab {
    driver: Driver<Disk>,
    client: Arc<Mutex<Client>>,
    gate: Arc<Gate>,
    attachment: Arc<Attachment>,
    _server: Arc<Server>,
}

impl Lab {
    fn new() -> Self {
        let server = Server::start(Space::new(Settings::default()), TIMEOUT).unwrap();
        let (attachment, socket) = server.attach(Box::new(|ended| panic!("{ended}"))).unwrap();
        let (gate, client) = (Arc::new(Gate::default()), Arc::<Mutex<Client>>::default());
        let disk = crate::disk::Disk::new(DiskSize::from_bytes(DISK_BYTES).unwrap(), gate.clone());
        attachment.insert(MachineId::from_uuid(uuid::Uuid::nil()), disk, None);
        client.lock().connect(Box::new(Socket(socket)));
        let mut driver = Driver::reset(Disk::new(DISK_BYTES, Arc::clone(&client)));
        driver.set_up();
        Self { driver, client, gate, attachment, _server: server }
    }

    /// Submits request `number` for the start of an extent. Its data is at `0x10000 + 0x1000 * number`.
    fn submit(&mut self, number: u16, kind: u32, extent: u64, len: u32) {
        let (at, first) = (0x8000 + 32 * u64::from(number), 3 * number);
        let header = u128::from(extent * EXTENT_SIZE / SECTOR) << 64 | u128::from(kind);
        self.driver.ram.write_slice(&[&header.to_le_bytes()[..], &[UNFINISHED]].concat(), GuestAddress(at)).unwrap();
        let data = (0x10000 + 0x1000 * u64::from(number), len, if kind == IN { 3 } else { 1 });
        for (index, (address, len, flags)) in (first..).zip([(at, 16, 1), data, (at + 16, 1, 2)]) {
            self.driver.describe(0, index.into(), Descriptor { address, len, flags, next: index + 1 });
        }
        self.driver.offer(0, first);
    }

    /// Returns a request's status, and the first word of its data.
    fn result(&self, number: u16) -> (u8, u64) {
        let (ram, number) = (&self.driver.ram, u64::from(number));
        (
            ram.read_obj(GuestAddress(0x8010 + 32 * number)).unwrap(),
            ram.read_obj(GuestAddress(0x10000 + 0x1000 * number)).unwrap(),
        )
    }

    fn serve_until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) {
        let began = Instant::now();
        while !is_done(self) {
            assert!(began.elapsed() < TIMEOUT, "timed out waiting until {what}");
            self.driver.transport.serve(&self.driver.ram);
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn open(&self) {
        self.gate.state.lock().1 = true;
        self.gate.opened.notify_all();
    }

    fn drain(&mut self, timeout: Duration) -> bool {
        let root = std::mem::replace(&mut self.driver.transport, Transport::new(Disk::new(0, Arc::default()), None));
        let mut disks = Disks { root: Some(root), volumes: None, client: Arc::clone(&self.client) };
        let is_drained = disks.drain(&self.driver.ram, timeout);
        self.driver.transport = disks.root.unwrap();
        is_drained
    }
}

#[test]
fn reads_overlap_and_a_pause_waits_for_all() {
    let mut lab = Lab::new();
    (0..20).for_each(|number| lab.submit(number, IN, u64::from(number) + 1, 512));
    lab.serve_until("the base has 16 reads at once", |lab| lab.gate.state.lock().0 == 16);
    assert!(!lab.drain(Duration::from_millis(10)) && lab.attachment.is_busy());
    assert_eq!(lab.client.lock().mark().unwrap_err().raw_os_error(), Some(libc::EBUSY));
    lab.open();
    assert!(lab.drain(TIMEOUT));
    (0..20).for_each(|number| assert_eq!(lab.result(number), (0, (u64::from(number) + 1) * EXTENT_SIZE / SECTOR)));
}

#[test]
fn slow_read_delays_no_other_request() {
    let mut lab = Lab::new();
    lab.submit(0, IN, 5, 512);
    std::thread::sleep(IDLE_TIMEOUT * 3 / 2);
    lab.submit(1, OUT, 0, 512);
    lab.submit(2, IN, 0, 512);
    lab.serve_until("the later requests are complete", |lab| lab.result(1).0 == 0 && lab.result(2).0 == 0);
    assert_eq!(lab.result(0).0, UNFINISHED);
    lab.open();
}

#[test]
fn writes_keep_their_order_and_none_after_a_mark_is_in_its_snapshot() {
    let mut lab = Lab::new();
    let write = |lab: &mut Lab, number: u16, len: u32| {
        lab.driver.ram.write_obj(u64::from(number), GuestAddress(0x10000 + 0x1000 * u64::from(number))).unwrap();
        lab.submit(number, OUT, 1, len);
    };
    // Only the first write needs the base, so the second could overtake it.
    write(&mut lab, 0, 512);
    write(&mut lab, 1, used_len(EXTENT_LEN));
    lab.serve_until("the first write reads the base", |lab| lab.gate.state.lock().0 == 1);
    lab.open();
    for number in 2..20 {
        assert!(lab.drain(TIMEOUT));
        let mark = lab.client.lock().mark().unwrap();
        write(&mut lab, number, 512);
        assert!(lab.drain(TIMEOUT));
        let (disk, _) = lab.attachment.take_marked(mark, TIMEOUT).unwrap();
        assert_eq!(u16::from(disk.read_extent(ExtentIndex(1)).unwrap().unwrap()[0]), number - 1);
    }
}

#[test]
fn response_to_a_request_from_before_a_reset_is_dropped() {
    let mut lab = Lab::new();
    lab.submit(0, IN, 5, 512);
    lab.serve_until("the base has the read", |lab| lab.gate.state.lock().0 == 1);
    lab.driver.set_up();
    lab.submit(1, IN, 6, 512);
    lab.open();
    assert!(lab.drain(TIMEOUT));
    assert_eq!([lab.result(0), lab.result(1)], [(UNFINISHED, 0), (0, 6 * EXTENT_SIZE / SECTOR)]);
}

#[test]
fn pause_waits_for_the_requests_of_a_device_that_has_just_failed() {
    let mut lab = Lab::new();
    lab.submit(0, IN, 5, 512);
    lab.serve_until("the base has the read", |lab| lab.gate.state.lock().0 == 1);
    lab.driver.set_available(0, 1000);
    assert!(!lab.drain(Duration::from_millis(10)));
    lab.open();
    assert!(lab.drain(TIMEOUT));
    lab.client.lock().mark().unwrap();
}

#[test]
fn requests_fail_without_the_node() {
    let mut lab = Lab::new();
    let (ours, _) = std::os::unix::net::UnixStream::pair().unwrap();
    lab.client.lock().connect(Box::new(Socket(ours)));
    lab.submit(0, IN, 0, 512);
    assert_eq!(lab.result(0).0, Status::IoError as u8);
}
