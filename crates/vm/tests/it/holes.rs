//! Children never see absent or wrong memory. The cases: bytes that fail verification, holes read around the userfaultfd,
//! descriptors that close too early, and children that die while they wait. Each guard is also disabled once, to show its
//! purpose.

use std::sync::Arc;
use std::time::Duration;

use types::{ExtentIndex, Reason};
use vm::harness::guards::{Guard, disable_guard};
use vm::harness::{backend, class};
use vm::host_image::PublishError;
use vm::jail::{Jail, Mechanism};
use vm::pool::{Jailed, Settings};
use vm::probe::{self, Command};
use vm::{Backend, HostImage, Pool};

use crate::remote::{MIB, PAGES, Pager, TIMEOUT, ended};
use crate::workers::{check, fork, image, pool, settings};

fn pool_without(mechanism: Mechanism) -> Pool {
    let settings = Settings { jail: Jail::without([mechanism]), ..settings() };
    Pool::open(vm::harness::host(), settings).unwrap()
}

#[test]
fn bytes_that_do_not_verify_are_never_mapped() {
    let pool = pool();
    let pager = Pager::of(&image(&pool, class(MIB, 1), PAGES));
    let (_, image) = pager.open(&pool);
    let child = fork(&pool, &image, 1).remove(0);
    pager.state(|state| state.liar = Some(|bytes| bytes[4097] ^= 1));
    child.post(0, Command::Verify { first: probe::first_work_page(), count: 50, epoch: 7 }).unwrap();
    let started = std::time::Instant::now();
    while pager.state(|state| state.refused.len()) < 5 {
        assert!(started.elapsed() < TIMEOUT);
        std::thread::sleep(Duration::from_millis(1));
    }
    pager.state(|state| state.liar = None);
    assert_eq!(child.answer(0).unwrap()[0], 0);
    assert!(pager.state(|state| state.refused.iter().all(|error| matches!(error, PublishError::Wrong { .. }))));
}

/// Control for the previous test: with verification disabled, the guest does read the corrupted byte.
#[test]
fn without_verification_a_wrong_byte_is_seen() {
    disable_guard(Guard::Verification);
    let pool = pool();
    let pager = Pager::of(&image(&pool, class(MIB, 1), PAGES));
    let (_, image) = pager.open(&pool);
    let child = fork(&pool, &image, 1).remove(0);
    pager.state(|state| state.liar = Some(|bytes| bytes[4097] ^= 1));
    let verify = Command::Verify { first: probe::first_work_page(), count: 50, epoch: 7 };
    assert!(child.call(0, verify).unwrap()[0] > 0);
}

/// A worker that has escaped its seccomp filter maps the host image outside its userfaultfd and reads a hole. That puts a zero
/// page into the file, which must be detected before any child sees it.
fn hole_is_read(pool: &Pool) -> (Pager, Vec<Jailed>) {
    let pager = Pager::of(&image(pool, class(MIB, 1), PAGES));
    let (host_image, image) = pager.open(pool);
    let children = fork(pool, &image, 3);
    let last = ExtentIndex(u32::try_from(MIB * 16 / 4).unwrap());
    assert!(!host_image.has(0, last));
    let errno = children[0].read_hole(last.byte_offset() + 8192, false);
    println!("reading a hole: {errno:?}");
    (pager, children)
}

/// Returns a command that touches the extent that [`hole_is_read`] reads.
fn touch_it() -> Command {
    Command::Verify { first: types::PageIndex(MIB * 256 / 4), count: 16, epoch: 7 }
}

#[test]
fn a_hole_that_a_worker_has_read_poisons_the_host_image() {
    let pool = pool_without(Mechanism::Seccomp);
    let (pager, children) = hole_is_read(&pool);
    children[1].post(0, touch_it()).unwrap();
    for child in &children {
        assert_eq!(ended(child).reason, Reason::ImagePoisoned);
    }
    assert!(pager.state(|state| matches!(state.refused[..], [PublishError::Poisoned(_), ..])));
}

#[test]
fn without_the_placement_check_zeros_are_seen() {
    disable_guard(Guard::PresenceOnExists);
    let pool = pool_without(Mechanism::Seccomp);
    let (_pager, children) = hole_is_read(&pool);
    assert!(children[1].call(0, touch_it()).unwrap()[0] > 0);
}

#[test]
fn a_worker_in_its_jail_cannot_read_a_hole() {
    let pool = pool();
    let (pager, children) = hole_is_read(&pool);
    assert_eq!(ended(&children[0]).reason, Reason::JailViolation);
    assert_eq!(children[1].call(0, touch_it()).unwrap()[0], 0);
    assert!(pager.state(|state| state.refused.is_empty()));
}

/// Returns a command that touches the page that [`forked_reader`] reads.
fn touch_that_page() -> Command {
    Command::Verify { first: types::PageIndex(MIB * 256 / 4 + 2), count: 1, epoch: 7 }
}

/// Simulates a compromised worker that obeys its seccomp filter but tries to read a hole from a forked process, whose memory
/// the userfaultfd does not watch.
fn forked_reader(pool: &Pool) -> (Pager, Vec<Jailed>, Result<i32, vm::pool::PoolError>) {
    let pager = Pager::of(&image(pool, class(MIB, 1), PAGES));
    let (host_image, image) = pager.open(pool);
    let children = fork(pool, &image, 2);
    let at = MIB * 256 / 4 * 4096 + 8192;
    assert!(!host_image.has(0, ExtentIndex(u32::try_from(at / types::EXTENT_SIZE).unwrap())));
    let read = children[0].read_hole(at, true);
    println!("reading a hole in a process of its own: {read:?}");
    (pager, children, read)
}

#[test]
fn post_copy_worker_cannot_fork_a_hole_reader() {
    for settings in [settings(), Settings { groups: None, ..settings() }] {
        let pool = Pool::open(vm::harness::host(), settings).unwrap();
        let (_pager, children, read) = forked_reader(&pool);
        assert_eq!(read.unwrap(), rustix::io::Errno::AGAIN.raw_os_error());
        assert_eq!(children[1].call(0, touch_that_page()).unwrap()[0], 0);
        // The machine can still be branched.
        check(&fork(&pool, &children[0].freeze().unwrap().image, 1)[0], PAGES, 7);
    }
}

#[test]
fn without_the_fork_ban_a_sibling_reads_zeros() {
    disable_guard(Guard::NoProcesses);
    let pool = pool();
    let (_pager, children, read) = forked_reader(&pool);
    assert_eq!(read.unwrap(), 0);
    assert_eq!(children[1].call(0, touch_that_page()).unwrap()[0], 1);
    let image = children[1].image().unwrap();
    image.unsettled().unwrap().check_pages();
    assert!(children.iter().all(|child| ended(child).reason == Reason::ImagePoisoned));
}

/// Kills a child while it waits for a page, for which a KVM kernel thread may keep waiting. Returns the number of bytes that
/// this added to the host image, and whether another child then reads the right data.
fn kill_child_during_fault() -> (u64, bool) {
    let pool = pool();
    let pager = Pager::of(&image(&pool, class(MIB, 1), PAGES));
    let (host_image, image) = pager.open(&pool);
    let children = fork(&pool, &image, 2);
    pager.is_dead(true);
    let before = image.own_bytes().unwrap();
    children[0].post(0, touch_it()).unwrap();
    std::thread::sleep(Duration::from_millis(50));
    children[0].kill();
    assert_eq!(ended(&children[0]).reason, Reason::Killed);
    let started = std::time::Instant::now();
    while host_image.resident().children > 1 {
        assert!(started.elapsed() < TIMEOUT, "the killed child was not released");
        std::thread::sleep(Duration::from_millis(1));
    }
    std::thread::sleep(Duration::from_millis(200));
    let bytes = image.own_bytes().unwrap() - before;
    pager.is_dead(false);
    (bytes, children[1].call(0, touch_it()).is_ok_and(|[differ, ..]| differ == 0))
}

#[test]
fn child_killed_during_a_fault_leaves_no_zero_page() {
    assert_eq!(kill_child_during_fault(), (0, true));
}

#[test]
fn child_killed_during_a_fault_leaves_no_zero_page_on_linux_6_1() {
    vm::harness::kernels::imitate_linux_6_1();
    assert_eq!(kill_child_during_fault(), (0, true));
}

#[test]
fn without_poisoning_a_killed_childs_faults_zeros_appear() {
    if backend() == Backend::Soft {
        println!("skipped: no thread of the kernel's waits on behalf of the software CPU");
        return;
    }
    disable_guard(Guard::FailFaultsOnExit);
    let (bytes, is_right) = kill_child_during_fault();
    assert!(bytes > 0 && !is_right, "{bytes} bytes");
}

/// Closes the node's userfaultfds by dropping its pager. The workers' descriptors keep absent memory absent until they exit.
fn close_node_userfaultfds(pool: &Pool) -> (Arc<HostImage>, u64) {
    // Close them abruptly, as the kernel does when the node dies.
    disable_guard(Guard::FailFaultsOnExit);
    let pager = Pager::of(&image(pool, class(MIB, 1), PAGES));
    let (host_image, image) = pager.open(pool);
    let child = fork(pool, &image, 1).remove(0);
    pager.is_dead(true);
    let before = image.own_bytes().unwrap();
    child.post(0, touch_it()).unwrap();
    std::thread::sleep(Duration::from_millis(50));
    child.release_host_image_early();
    pager.state(|state| state.children.clear());
    std::thread::sleep(Duration::from_millis(200));
    let after = image.own_bytes().unwrap();
    child.kill();
    assert!(child.wait_for_end(TIMEOUT).is_some());
    (host_image, after - before)
}

#[test]
fn closing_the_nodes_userfaultfds_exposes_no_zero_page() {
    let (_, bytes) = close_node_userfaultfds(&pool());
    assert_eq!(bytes, 0);
}

#[test]
fn without_the_workers_own_userfaultfd_zeros_appear() {
    disable_guard(Guard::WorkerKeepsUserfaultfd);
    let (_, bytes) = close_node_userfaultfds(&pool());
    assert!(bytes > 0);
}
