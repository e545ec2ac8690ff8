//! Steps that give a machine its own identity after a fork, or update its clock and address after a resume. Each step is timed
//! and reported, whether or not it succeeds.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use rustix::net::{AddressFamily, SocketType};
use rustix::process::{Pid, Signal};
use rustix::time::{ClockId, Timespec, clock_settime};

use super::etc::{self, replace, write_over};
use super::{Guest, connections, random, variables};
use crate::interface;
use crate::protocol::{Address, Exit, Identity, MEMBER_CONNECTIONS, Outcome, Phase, STEPS_MAX, Step, TEXT_MAX};
use crate::sys;

const HOOKS: &str = "/etc/farfork/fork.d";
const SERVICES: &str = "/etc/farfork/services";
const SEED_FILES: [&str; 2] = ["/var/lib/systemd/random-seed", "/var/lib/urandom/random-seed"];
/// The part of the shell's file that a template keeps in its page cache. All of BusyBox fits.
const SHELL_BYTES_MAX: u64 = 4 << 20;
const INTERFACE: &str = "eth0";
/// Time that each fork hook may run, in seconds.
const HOOK_SECONDS: u32 = 60;

/// The result of a step: `None` if it was done, otherwise the reason that it was skipped.
type StepResult = io::Result<Option<String>>;

/// Gives the machine its identity and reports each step. If the machine already has this identity, it was resumed, and only its
/// clock and network are set.
pub(super) fn apply(guest: &Guest, identity: &Identity) -> Vec<Step> {
    let is_resume = guest.machine.lock().replace(identity.id) == Some(identity.id);
    let mut steps = Vec::new();
    let mut step = |name: &str, action: &mut dyn FnMut() -> StepResult| {
        let started = Instant::now();
        let is_skipped = identity.without.iter().any(|without| without == name);
        let outcome = match if is_skipped { Ok(Some("skipped on request".to_owned())) } else { action() } {
            Ok(None) => Outcome::Done,
            Ok(Some(why)) => Outcome::Skipped(truncate(&why)),
            Err(error) => Outcome::Failed(truncate(&error.to_string())),
        };
        let took_us = u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX);
        if steps.len() < STEPS_MAX {
            steps.push(Step { name: truncate(name), took_us, outcome });
        }
    };
    if is_resume {
        step("clock", &mut || set_clock(identity.unix_ns));
        step("connections", &mut || reset_connections(guest, identity, is_resume));
        step("addresses", &mut || set_addresses(guest, identity));
        return steps;
    }
    step("rng", &mut || sys::reseed(&guest.urandom, &identity.seed).map(|()| None));
    let is_prepared = guest.phase() == Phase::Gated;
    let servers = random::to_reseed(guest, is_prepared);
    if !servers.is_empty() {
        step("servers", &mut || random::reseed(&servers, is_prepared).map(|()| None));
    }
    guest.oom.clear();
    step("clock", &mut || set_clock(identity.unix_ns));
    step("hostname", &mut || etc::set_hostname(&identity.hostname).map(|()| None));
    step("machine-id", &mut || set_machine_id(identity));
    step("random-seed", &mut || write_seed_files(&guest.urandom, identity));
    step("connections", &mut || reset_connections(guest, identity, is_resume));
    step("addresses", &mut || set_addresses(guest, identity));
    for (service, signal) in services() {
        step(&format!("service {service}"), &mut || signal_service(&service, signal));
    }
    for hook in hooks() {
        step(&format!("fork.d/{hook}"), &mut || run_hook(guest, &hook, identity));
    }
    step("main", &mut || match guest.main.get() {
        Some(main) => main.notify_fork(identity, guest.freezer.lock().as_ref()),
        None => Ok(Some("no main process".to_owned())),
    });
    let mut phase = guest.phase.lock();
    if *phase == Phase::Gated && !steps.iter().any(|step| matches!(step.outcome, Outcome::Failed(_))) {
        *phase = Phase::Ready;
    }
    steps
}

/// Reads the files that a child accesses after a fork, so that the template's page and dentry caches already cover them.
pub(super) fn warm_page_cache() {
    for path in [etc::HOSTNAME, etc::HOSTS, "/etc/machine-id", SERVICES].into_iter().chain(SEED_FILES) {
        fs::read(path).unwrap_or_default();
    }
    hooks();

    // Most first commands use the shell, and would each read another part of it from the disk. An image need not have one.
    if let Ok(shell) = File::open("/bin/sh") {
        io::copy(&mut io::Read::take(shell, SHELL_BYTES_MAX), &mut io::sink()).unwrap_or_default();
    }
}

fn set_clock(unix_ns: u64) -> StepResult {
    let (seconds, nanoseconds) = (unix_ns / 1_000_000_000, unix_ns % 1_000_000_000);
    let time = Timespec { tv_sec: i64::try_from(seconds).map_err(io::Error::other)?, tv_nsec: nanoseconds.cast_signed() };
    clock_settime(ClockId::Realtime, time)?;
    Ok(None)
}

fn set_machine_id(identity: &Identity) -> StepResult {
    replace("/etc/machine-id", format!("{}\n", identity.id.as_uuid().simple()).as_bytes())?;
    Ok(None)
}

/// Overwrites the image's RNG seed files with fresh random bytes, so that children do not share a seed for their next boot.
fn write_seed_files(mut urandom: &File, identity: &Identity) -> StepResult {
    let there: Vec<&str> = SEED_FILES.into_iter().filter(|path| Path::new(path).exists()).collect();
    if there.is_empty() {
        return Ok(Some("the image has no seed files".to_owned()));
    }
    let mut seed = [0; 512];
    io::Read::read_exact(&mut urandom, &mut seed)?;
    for (byte, other) in seed.iter_mut().zip(identity.id.as_uuid().as_bytes()) {
        *byte ^= other;
    }
    there.into_iter().try_for_each(|path| write_over(path, &seed))?;
    Ok(None)
}

/// Resets the connections that led out of the machine. A kernel that cannot do that does not fail the fork.
fn reset_connections(guest: &Guest, identity: &Identity, is_resume: bool) -> StepResult {
    let Some(old) = guest.address.lock().clone() else { return Ok(Some("the machine had no network".to_owned())) };
    let keeps_members = is_resume || identity.without.iter().any(|step| step == MEMBER_CONNECTIONS);
    let change = connections::Change { old: &old, new: identity.address.as_ref(), keeps_members };
    Ok(connections::reset(&change).err().map(|error| format!("the kernel cannot reset connections: {error}")))
}

fn set_addresses(guest: &Guest, identity: &Identity) -> StepResult {
    let Some(address) = &identity.address else { return Ok(Some("no network was requested".to_owned())) };
    set_address(guest, address)?;
    Ok(None)
}

/// Opens the network interface, which has no address and no carrier yet. Otherwise each child with a network would allocate the
/// card's buffers, and configure IPv6, which links do not carry.
pub(super) fn prepare_interface(socket: &impl AsFd) {
    // The kernel may lack IPv6, and the machine a card.
    let _ = fs::write(format!("/proc/sys/net/ipv6/conf/{INTERFACE}/disable_ipv6"), "1");
    let _ = interface::set_up(socket, INTERFACE);
}

/// Sets the address and default route of the network interface.
pub(super) fn set_address(guest: &Guest, address: &Address) -> io::Result<()> {
    *guest.address.lock() = Some(address.clone());

    let socket = rustix::net::socket(AddressFamily::INET, SocketType::DGRAM, None)?;
    interface::set_address(&socket, INTERFACE, address.address, address.prefix)?;
    interface::set_up(&socket, INTERFACE)?;
    if let Some(gateway) = address.gateway {
        interface::set_default_route(&socket, gateway)?;
    }
    Ok(())
}

/// Parses `/etc/farfork/services`. Each line has a PID file and the signal that the service gets in each child (`hup`, `term`,
/// `usr1` or `usr2`), or `keep` for none. A service that is stopped in the gate receives the signal when it resumes.
fn services() -> Vec<(String, Option<Signal>)> {
    services_in(&fs::read_to_string(SERVICES).unwrap_or_default())
}

fn services_in(text: &str) -> Vec<(String, Option<Signal>)> {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines
        .filter_map(|line| line.split_once(char::is_whitespace))
        .filter_map(|(file, policy)| {
            let signal = match policy.trim() {
                "keep" => None,
                "hup" => Some(Signal::HUP),
                "term" => Some(Signal::TERM),
                "usr1" => Some(Signal::USR1),
                "usr2" => Some(Signal::USR2),
                _ => return None,
            };
            Some((file.to_owned(), signal))
        })
        .collect()
}

fn signal_service(file: &str, signal: Option<Signal>) -> StepResult {
    let Some(signal) = signal else { return Ok(Some("its policy is keep".to_owned())) };
    let pid = match fs::read_to_string(file) {
        Ok(text) => text.trim().parse().ok().and_then(Pid::from_raw),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Some("the service is not running".to_owned())),
        Err(error) => return Err(error),
    };
    // Reject a PID file that names PID 1, so that the agent never signals itself.
    let pid =
        pid.filter(|pid| pid.as_raw_pid() > 1).ok_or_else(|| io::Error::other(format!("{file} contains no valid PID")))?;
    match rustix::process::kill_process(pid, signal) {
        Err(rustix::io::Errno::SRCH) => Ok(Some("the service is not running".to_owned())),
        result => Ok(result.map(|()| None)?),
    }
}

/// Lists the image's executable fork hooks, sorted by name.
fn hooks() -> Vec<String> {
    let entries = fs::read_dir(HOOKS).into_iter().flatten().flatten();
    let is_program = |entry: &fs::DirEntry| {
        entry.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
    };
    let mut names: Vec<String> = entries.filter(is_program).filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.sort_unstable();
    names
}

fn run_hook(guest: &Guest, hook: &str, identity: &Identity) -> StepResult {
    let mut command = Command::new(format!("{HOOKS}/{hook}"));
    command.env_clear().envs(variables::DEFAULTS).current_dir("/").stdin(Stdio::null()).stdout(Stdio::null());
    command.stderr(Stdio::null());
    command.env("FARFORK_MACHINE_ID", identity.id.as_uuid().to_string()).env("FARFORK_HOSTNAME", &identity.hostname);
    let (child, end) = guest.reaper.spawn(&mut command)?;
    let pid = Pid::from_child(&child);
    let mut fds = [rustix::event::PollFd::new(&end, rustix::event::PollFlags::IN)];
    let timeout = Timespec { tv_sec: i64::from(HOOK_SECONDS), tv_nsec: 0 };
    let has_timed_out = rustix::event::poll(&mut fds, Some(&timeout))? == 0;
    if has_timed_out {
        rustix::process::kill_process(pid, rustix::process::Signal::KILL)?;
    }
    match guest.reaper.wait(pid.as_raw_pid()) {
        _ if has_timed_out => Err(io::Error::other(format!("the hook timed out after {HOOK_SECONDS} s and was killed"))),
        Exit::Status(0) => Ok(None),
        Exit::Status(status) => Err(io::Error::other(format!("the hook exited with status {status}"))),
        Exit::Signal(signal) => Err(io::Error::other(format!("the hook was killed by signal {signal}"))),
    }
}

fn truncate(text: &str) -> String {
    text.chars().take(TEXT_MAX / 4).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_services_file_is_parsed() {
        let text = "# ours\n/run/nginx.pid hup\n/run/cron.pid   term\n/run/db.pid keep\n/run/odd.pid explode\n/run/none\n\n";
        let declared = services_in(text);
        let expected = [("/run/nginx.pid", Some(Signal::HUP)), ("/run/cron.pid", Some(Signal::TERM)), ("/run/db.pid", None)];
        assert!(declared.iter().map(|(file, signal)| (file.as_str(), *signal)).eq(expected), "{declared:?}");
        assert_eq!(
            signal_service("/nonexistent.pid", Some(Signal::HUP)).unwrap().as_deref(),
            Some("the service is not running")
        );
    }
}
