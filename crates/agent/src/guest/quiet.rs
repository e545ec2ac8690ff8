//! Finds out for how long the host can park the machine without a program or a network peer noticing.
//!
//! A sleeping program wakes for input, which the host sees, or for a timer. Most timers of programs are high-resolution timers,
//! which /proc/timer_list shows. The others are on the kernel's timer wheel, which nothing shows: the timeouts of sockets and of
//! terminals. So every thread must be in a wait that is known not to use the wheel. TCP's timers are in /proc/net. All other timers
//! are the kernel's housekeeping, and may be late.
//!
//! Too long a time would delay a program, and too short a one only costs memory. So whatever is not understood counts as busy.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use rustix::fs::FileType;
use rustix::net::sockopt::{Timeout, socket_timeout};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use rustix::termios::{LocalModes, SpecialCodeIndex, tcgetattr};

use super::Guest;
use super::freezer::{Thread, read_briefly, threads};
use crate::protocol::FromAgent;

/// The longest time that a kernel may skip. Before Linux 6.10, its arithmetic on the clock's cycles overflows after some minutes.
const SKIP_MAX: Duration = Duration::from_hours(24);
const OLD_KERNEL_SKIP_MAX: Duration = Duration::from_secs(400);
/// A timer that is closer than this may fire while the threads are examined.
const TIMER_MIN: Duration = Duration::from_secs(1);
/// Number of times that the guest is examined before it counts as busy, and the sleep before each.
const ATTEMPTS: u32 = 4;
const SETTLING_TIME: Duration = Duration::from_millis(1);
/// The unit of the timers in /proc/net/tcp.
const TCP_TICK: Duration = Duration::from_millis(10);

/// System calls that wait for an event, a signal or a high-resolution timer.
const PLAIN_WAITS: [libc::c_long; 20] = [
    libc::SYS_clock_nanosleep,
    libc::SYS_epoll_pwait,
    libc::SYS_epoll_pwait2,
    libc::SYS_epoll_wait,
    libc::SYS_flock,
    libc::SYS_futex,
    libc::SYS_futex_waitv,
    libc::SYS_msgrcv,
    libc::SYS_nanosleep,
    libc::SYS_pause,
    libc::SYS_poll,
    libc::SYS_ppoll,
    libc::SYS_pselect6,
    libc::SYS_restart_syscall,
    libc::SYS_rt_sigsuspend,
    libc::SYS_rt_sigtimedwait,
    libc::SYS_select,
    libc::SYS_semop,
    libc::SYS_wait4,
    libc::SYS_waitid,
];
/// System calls that wait for input on their first argument.
const INPUT_WAITS: [libc::c_long; 6] =
    [libc::SYS_accept, libc::SYS_accept4, libc::SYS_read, libc::SYS_readv, libc::SYS_recvfrom, libc::SYS_recvmsg];

/// The functions of the kernel's own high-resolution timers, such as its tick. Without symbols they are addresses.
pub(super) struct Housekeeping(BTreeSet<String>);

/// An entry of /proc/timer_list.
#[derive(Debug, PartialEq, Eq)]
struct Timer<'a> {
    function: &'a str,
    remaining: Duration,
    /// Whether it may fire late, as the sleeps of programs may and the kernel's periodic timers do not.
    has_slack: bool,
}

impl Housekeeping {
    /// Notes the timers that run now. Call this before the agent starts a program or a timed wait.
    pub(super) fn observe() -> Self {
        let list = read_briefly("/proc/timer_list").unwrap_or_default();
        let timers = timers_in(&list).unwrap_or_default();
        Self(timers.into_iter().filter(|timer| !timer.has_slack).map(|timer| timer.function.to_owned()).collect())
    }

    /// Returns the time until the next other timer, which is `Duration::MAX` if there is none. `None` if that is unknown.
    fn next_other_timer(&self) -> Option<Duration> {
        let list = read_briefly("/proc/timer_list").ok()?;
        let others = timers_in(&list)?.into_iter().filter(|timer| timer.has_slack || !self.0.contains(timer.function));
        Some(others.map(|timer| timer.remaining).min().unwrap_or(Duration::MAX))
    }
}

/// Returns the response to [`QuietTime`](crate::protocol::ToAgent::QuietTime).
pub(super) fn report(guest: &Guest) -> FromAgent {
    // The kernel's threads that have delivered the request count as running until the scheduler has been idle, and so do the
    // programs of a new child.
    let examine = |_| {
        std::thread::sleep(SETTLING_TIME);
        next_timer(guest)
    };
    let next_timer = (0..ATTEMPTS).find_map(examine).unwrap_or_default();

    let time = next_timer.min(skip_max(&rustix::system::uname().release().to_string_lossy()));
    FromAgent::QuietFor { milliseconds: types::time::milliseconds(time), has_timer: next_timer != Duration::MAX }
}

/// Returns the time until anything happens, or `None` if the guest is busy.
fn next_timer(guest: &Guest) -> Option<Duration> {
    if guest.freezer.try_lock()?.is_some() || flush_volumes(guest) {
        return None;
    }

    // A thread that sets a timer and sleeps meanwhile is seen by the second look at the timers, or else as running.
    guest.housekeeping.next_other_timer().filter(|time| *time >= TIMER_MIN && is_only_thread_running())?;
    let threads = threads();
    let own = rustix::thread::gettid().as_raw_pid();
    if !threads.iter().all(|thread| thread.id == own || is_waiting(*thread) == Some(true)) {
        return None;
    }

    let time = next_tcp_timer(&threads)?.min(guest.housekeeping.next_other_timer()?);
    is_only_thread_running().then_some(time)
}

/// Writes what the guest has cached, if it has volumes, since its writeback would be late. Returns whether there was anything.
fn flush_volumes(guest: &Guest) -> bool {
    if guest.volumes.is_empty() {
        return false;
    }

    let memory = read_briefly("/proc/meminfo").unwrap_or_default();
    let is_clean = memory.lines().any(|line| line.split_whitespace().eq(["Dirty:", "0", "kB"]));
    if !is_clean {
        rustix::fs::sync();
    }
    !is_clean
}

fn is_only_thread_running() -> bool {
    read_briefly("/proc/loadavg").is_ok_and(|load| load.contains(" 1/"))
}

/// Whether only input or a high-resolution timer can wake a thread. `None` if it cannot be examined.
fn is_waiting(thread: Thread) -> Option<bool> {
    let directory = format!("/proc/{}/task/{}", thread.process, thread.id);
    let call = read_briefly(&format!("{directory}/syscall")).ok()?;
    let mut fields = call.split(' ');
    let number: libc::c_long = fields.next()?.parse().ok()?;

    if PLAIN_WAITS.contains(&number) {
        return Some(true);
    }
    if INPUT_WAITS.contains(&number) {
        let descriptor = i32::from_str_radix(fields.next()?.strip_prefix("0x")?, 16).ok()?;
        return waits_without_timeout(thread.process, descriptor);
    }

    let stat = read_briefly(&format!("{directory}/stat")).ok()?;
    Some(stat.rsplit_once(") ")?.1.starts_with('Z'))
}

fn waits_without_timeout(process: i32, descriptor: i32) -> Option<bool> {
    let pidfd = pidfd_open(Pid::from_raw(process)?, PidfdFlags::empty()).ok()?;
    let file = pidfd_getfd(pidfd, descriptor, PidfdGetfdFlags::empty()).ok()?;

    Some(match FileType::from_raw_mode(rustix::fs::fstat(&file).ok()?.st_mode) {
        FileType::Socket => socket_timeout(&file, Timeout::Recv).ok()?.is_none(),
        FileType::CharacterDevice => tcgetattr(&file).map_or(true, |terminal| {
            terminal.local_modes.contains(LocalModes::ICANON) || terminal.special_codes[SpecialCodeIndex::VTIME] == 0
        }),
        // Files such as an eventfd have no type.
        FileType::Fifo | FileType::Unknown => true,
        _ => false,
    })
}

/// Returns the time until the next retransmission or keepalive, in any network namespace that has a process.
fn next_tcp_timer(threads: &[Thread]) -> Option<Duration> {
    // This count covers all namespaces.
    if read_briefly("/proc/net/sockstat").ok()?.contains(" alloc 0 ") {
        return Some(Duration::MAX);
    }

    let mut namespaces = BTreeSet::new();
    let mut next = Duration::MAX;
    for thread in threads.iter().filter(|thread| thread.id == thread.process) {
        // A zombie has no namespace.
        let Ok(namespace) = fs::read_link(format!("/proc/{}/ns/net", thread.process)) else { continue };
        if !namespaces.insert(namespace) {
            continue;
        }

        // The kernel may lack IPv6.
        let ipv4 = read_briefly(&format!("/proc/{}/net/tcp", thread.process)).ok()?;
        let ipv6 = read_briefly(&format!("/proc/{}/net/tcp6", thread.process)).unwrap_or_default();
        next = next.min(next_timer_in_table(&ipv4)?).min(next_timer_in_table(&ipv6)?);
    }
    Some(next)
}

fn next_timer_in_table(table: &str) -> Option<Duration> {
    const NO_TIMER: &str = "00";
    const TIME_WAIT: &str = "03";

    let mut next = Duration::MAX;
    for line in table.lines().skip(1) {
        let (kind, ticks) = line.split_whitespace().nth(5)?.split_once(':')?;
        if kind != NO_TIMER && kind != TIME_WAIT {
            next = next.min(TCP_TICK * u32::from_str_radix(ticks, 16).ok()?);
        }
    }
    Some(next)
}

/// Parses /proc/timer_list. Returns `None` if it has an unknown form.
fn timers_in(list: &str) -> Option<Vec<Timer<'_>>> {
    let mut lines = list.strip_prefix("Timer List Version")?.lines().filter(|line| line.starts_with(" #"));
    let mut timers = Vec::new();
    while let Some(line) = lines.next() {
        let function = line.split(", ").nth(1)?;
        let (earliest, latest) = lines.next()?.split_once("[in ")?.1.strip_suffix(" nsecs]")?.split_once(" to ")?;

        let remaining = Duration::from_nanos(earliest.parse::<i64>().ok()?.try_into().unwrap_or(0));
        timers.push(Timer { function, remaining, has_slack: earliest != latest });
    }
    Some(timers)
}

fn skip_max(release: &str) -> Duration {
    let version: Vec<u32> = release.split(['.', '-']).map_while(|part| part.parse().ok()).collect();
    if version[..] >= [6, 10][..] { SKIP_MAX } else { OLD_KERNEL_SKIP_MAX }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn timers_are_read_from_the_list() {
        let list = "Timer List Version: v0.10\ncpu: 0\n \
                    #0: <00000000c03661c5>, 0xffffffff810c4d50, S:01\n \
                    # expires at 2020000000-2020000000 nsecs [in -5 to -5 nsecs]\n \
                    #1: <0000000004caa23c>, hrtimer_wakeup, S:01\n \
                    # expires at 100996114558-100996164558 nsecs [in 98000000000 to 98000050000 nsecs]\n  .nohz : 1\n";
        let tick = Timer { function: "0xffffffff810c4d50", remaining: Duration::ZERO, has_slack: false };
        let sleep = Timer { function: "hrtimer_wakeup", remaining: Duration::from_secs(98), has_slack: true };

        assert_eq!(timers_in(list), Some(vec![tick, sleep]));
        assert_eq!(timers_in(&list.replace("[in", "[at")), None);
        assert_eq!(timers_in(""), None);
    }

    #[test]
    fn tcp_timers_count_except_for_closed_connections() {
        let table = |timer: &str| format!("sl\n 0: 0100007F:0050 0100007F:C350 01 00000000:00000000 {timer} 00000000 0\n");
        let next = ["00:00000000", "03:00000010", "02:00000064", "none"].map(|timer| next_timer_in_table(&table(timer)));
        assert_eq!(next, [Some(Duration::MAX), Some(Duration::MAX), Some(Duration::from_secs(1)), None]);
    }

    #[test]
    fn old_kernels_skip_only_minutes() {
        let releases = ["6.1.0-40-amd64", "5.15", "6.12.124-farfork", "7.0"];
        assert_eq!(releases.map(skip_max), [OLD_KERNEL_SKIP_MAX, OLD_KERNEL_SKIP_MAX, SKIP_MAX, SKIP_MAX]);
    }

    #[test]
    fn read_with_a_timeout_is_no_plain_wait() {
        let process = rustix::process::getpid().as_raw_pid();
        let (socket, _) = UnixStream::pair().unwrap();
        assert_eq!(waits_without_timeout(process, socket.as_raw_fd()), Some(true));

        socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        assert_eq!(waits_without_timeout(process, socket.as_raw_fd()), Some(false));
    }
}
