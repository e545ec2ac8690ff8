//! The steps after a fork, before any users' code runs. Each is timed and reported, whether it succeeds or not.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use rustix::net::{AddressFamily, SocketType};
use rustix::process::{Pid, Signal};
use rustix::time::{ClockId, Timespec, clock_settime};

use super::{Guest, boot};
use crate::interface;
use crate::protocol::{Address, Exit, Identity, Outcome, Phase, STEPS_MAX, Step, TEXT_MAX};
use crate::sandbox::NAME_SERVER;
use crate::sys;

const HOOKS: &str = "/etc/farfork/fork.d";
const SERVICES: &str = "/etc/farfork/services";
const SEED_FILES: [&str; 2] = ["/var/lib/systemd/random-seed", "/var/lib/urandom/random-seed"];
const RESOLVER: &str = "/etc/resolv.conf";
const INTERFACE: &str = "eth0";
/// How long one hook may take.
const HOOK_SECONDS: u32 = 60;

/// `None` if the step was done, otherwise why there was nothing to do.
type Done = io::Result<Option<String>>;

/// Gives the machine its identity, and reports each step.
pub(super) fn become_somebody(guest: &Guest, who: &Identity) -> Vec<Step> {
    let was_gated = guest.phase() == Phase::Gated;
    let mut steps = Vec::new();
    let mut step = |name: &str, does: &mut dyn FnMut() -> Done| {
        let started = Instant::now();
        let done =
            if who.without.iter().any(|without| without == name) { Ok(Some("left out, as asked".to_owned())) } else { does() };
        let outcome = match done {
            Ok(None) => Outcome::Done,
            Ok(Some(why)) => Outcome::Skipped(shortened(&why)),
            Err(error) => Outcome::Failed(shortened(&error.to_string())),
        };
        let took_us = u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX);
        if steps.len() < STEPS_MAX {
            steps.push(Step { name: shortened(name), took_us, outcome });
        }
    };
    step("rng", &mut || sys::reseed(&fs::File::options().write(true).open("/dev/urandom")?, &who.seed).map(|()| None));
    step("clock", &mut || set_clock(who.unix_ns));
    step("hostname", &mut || set_hostname(&who.hostname));
    step("machine-id", &mut || set_machine_id(who));
    step("random-seed", &mut || write_seed_files(who));
    step("addresses", &mut || set_addresses(who));
    for (service, signal) in services() {
        step(&format!("service {service}"), &mut || tell_service(&service, signal));
    }
    for hook in hooks() {
        step(&format!("fork.d/{hook}"), &mut || run_hook(guest, &hook, who));
    }
    step("main", &mut || tell_main(guest, who, was_gated));
    let mut phase = guest.lock_phase();
    if *phase == Phase::Gated {
        *phase = Phase::Ready;
    }
    steps
}

/// Reads all files that a child will read or write, so that it finds their content, or that there is none, in memory.
pub(super) fn look_ahead() {
    for path in ["/etc/hostname", "/etc/machine-id", SERVICES].into_iter().chain(SEED_FILES) {
        fs::read(path).unwrap_or_default();
    }
    hooks();
}

fn set_clock(unix_ns: u64) -> Done {
    let (seconds, nanoseconds) = (unix_ns / 1_000_000_000, unix_ns % 1_000_000_000);
    let time = Timespec { tv_sec: i64::try_from(seconds).map_err(io::Error::other)?, tv_nsec: nanoseconds.cast_signed() };
    clock_settime(ClockId::Realtime, time)?;
    Ok(None)
}

fn set_hostname(name: &str) -> Done {
    rustix::system::sethostname(name.as_bytes())?;
    if Path::new("/etc/hostname").exists() {
        replace("/etc/hostname", &format!("{name}\n"))?;
    }
    Ok(None)
}

/// Overwrites a file in place. If it were emptied first, ext4 would write its blocks at once, and a child would wait for that.
fn write_over(path: &str, bytes: &[u8]) -> io::Result<()> {
    let mut file = fs::File::options().write(true).create(true).truncate(false).open(path)?;
    file.write_all(bytes)?;
    let length = bytes.len() as u64;
    if file.metadata()?.len() == length { Ok(()) } else { file.set_len(length) }
}

/// Writes a file. If the root file system is read-only, a new file is mounted over it, for as long as the machine lives.
fn replace(path: &str, text: &str) -> io::Result<()> {
    match write_over(path, text.as_bytes()) {
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
            let name = Path::new(path).file_name().and_then(|name| name.to_str()).unwrap_or("file");
            let own = format!("/run/farfork-{name}");
            fs::write(&own, text)?;
            if !Path::new(path).exists() {
                return Err(io::Error::new(io::ErrorKind::NotFound, format!("{path} is missing, and / is read-only")));
            }
            Ok(rustix::mount::mount_bind(&own, path)?)
        }
        written => written,
    }
}

fn set_machine_id(who: &Identity) -> Done {
    replace("/etc/machine-id", &format!("{}\n", who.id.as_uuid().simple()))?;
    Ok(None)
}

/// Writes new random bytes, not the seed: they are mixed in at the next boot, and must not be what this boot began with.
fn write_seed_files(who: &Identity) -> Done {
    let there: Vec<&str> = SEED_FILES.into_iter().filter(|path| Path::new(path).exists()).collect();
    if there.is_empty() {
        return Ok(Some("the image keeps none".to_owned()));
    }
    let mut seed = [0; 512];
    let mut random = fs::File::open("/dev/urandom")?;
    io::Read::read_exact(&mut random, &mut seed)?;
    for (byte, other) in seed.iter_mut().zip(who.id.as_uuid().as_bytes()) {
        *byte ^= other;
    }
    there.into_iter().try_for_each(|path| write_over(path, &seed))?;
    Ok(None)
}

fn set_addresses(who: &Identity) -> Done {
    let Some(address) = &who.address else { return Ok(Some("no network was asked for".to_owned())) };
    set_address(address)?;
    Ok(None)
}

/// Gives the network card its address, and the machine a name server if it has none.
pub(super) fn set_address(address: &Address) -> io::Result<()> {
    let socket = rustix::net::socket(AddressFamily::INET, SocketType::DGRAM, None)?;
    interface::set_address(&socket, INTERFACE, address.address, address.prefix)?;
    interface::set_up(&socket, INTERFACE)?;
    if let Some(gateway) = address.gateway {
        interface::set_default_route(&socket, gateway)?;
    }
    if !fs::metadata(RESOLVER).is_ok_and(|file| file.len() > 0) {
        // A root that is read-only stays without.
        fs::write(RESOLVER, format!("nameserver {NAME_SERVER}\n")).unwrap_or_default();
    }
    Ok(())
}

/// `/etc/farfork/services`: on each line a process id file, and which signal that service gets in each child (`hup`, `term`,
/// `usr1` or `usr2`), or `keep` for none. A service that is stopped in the gate gets the signal when it goes on.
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

fn tell_service(file: &str, signal: Option<Signal>) -> Done {
    let Some(signal) = signal else { return Ok(Some("it is kept as it is".to_owned())) };
    let pid = match fs::read_to_string(file) {
        Ok(text) => text.trim().parse().ok().and_then(Pid::from_raw),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Some("it does not run".to_owned())),
        Err(error) => return Err(error),
    };
    // The first process is this one.
    let pid = pid.filter(|pid| pid.as_raw_pid() > 1).ok_or_else(|| io::Error::other(format!("{file} names no process")))?;
    match rustix::process::kill_process(pid, signal) {
        Err(rustix::io::Errno::SRCH) => Ok(Some("it does not run".to_owned())),
        told => Ok(told.map(|()| None)?),
    }
}

/// The image's own hooks: programs, sorted by name.
fn hooks() -> Vec<String> {
    let entries = fs::read_dir(HOOKS).into_iter().flatten().flatten();
    let is_program = |entry: &fs::DirEntry| {
        entry.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
    };
    let mut names: Vec<String> = entries.filter(is_program).filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.sort_unstable();
    names
}

fn run_hook(guest: &Guest, hook: &str, who: &Identity) -> Done {
    let mut command = Command::new(format!("{HOOKS}/{hook}"));
    command.env_clear().envs(boot::ENVIRONMENT).current_dir("/").stdin(Stdio::null()).stdout(Stdio::null());
    command.stderr(Stdio::null());
    command.env("FARFORK_MACHINE_ID", who.id.as_uuid().to_string()).env("FARFORK_HOSTNAME", &who.hostname);
    let (child, end) = guest.reaper.spawn(&mut command)?;
    let pid = Pid::from_child(&child);
    let mut fds = [rustix::event::PollFd::new(&end, rustix::event::PollFlags::IN)];
    let patience = Timespec { tv_sec: i64::from(HOOK_SECONDS), tv_nsec: 0 };
    let is_late = rustix::event::poll(&mut fds, Some(&patience))? == 0;
    if is_late {
        rustix::process::kill_process(pid, rustix::process::Signal::KILL)?;
    }
    match guest.reaper.wait(pid.as_raw_pid()) {
        _ if is_late => Err(io::Error::other(format!("it took more than {HOOK_SECONDS} s, and was killed"))),
        Exit::Status(0) => Ok(None),
        Exit::Status(status) => Err(io::Error::other(format!("it ended with status {status}"))),
        Exit::Signal(signal) => Err(io::Error::other(format!("it was ended by signal {signal}"))),
    }
}

fn tell_main(guest: &Guest, who: &Identity, was_gated: bool) -> Done {
    // After a branch, the main process may be busy with a request. It cannot be told then: its answer would be to that request.
    let Ok(mut warm) = guest.warm.try_lock() else { return Ok(Some("it is at work".to_owned())) };
    let Some(warm) = warm.as_mut() else { return Ok(Some("there is none".to_owned())) };
    let answer = warm.forked(&who.seed, &who.id.as_uuid().to_string(), was_gated)?;
    if answer.starts_with(b"{\"ok\":true") || answer.starts_with(b"{\"ok\": true") {
        return Ok(None);
    }
    Err(io::Error::other(format!("it answered {}", String::from_utf8_lossy(&answer))))
}

fn shortened(text: &str) -> String {
    text.chars().take(TEXT_MAX / 4).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_has_what_was_written_over_it_alone() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("hostname");
        for text in ["a-long-name\n", "short\n", "a-longer-name\n", ""] {
            write_over(path.to_str().unwrap(), text.as_bytes()).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
        }
    }

    #[test]
    fn what_an_image_declares_of_its_services_is_read() {
        let text = "# ours\n/run/nginx.pid hup\n/run/cron.pid   term\n/run/db.pid keep\n/run/odd.pid explode\n/run/none\n\n";
        let declared = services_in(text);
        let expected = [("/run/nginx.pid", Some(Signal::HUP)), ("/run/cron.pid", Some(Signal::TERM)), ("/run/db.pid", None)];
        assert!(declared.iter().map(|(file, signal)| (file.as_str(), *signal)).eq(expected), "{declared:?}");
        assert_eq!(tell_service("/nonexistent.pid", Some(Signal::HUP)).unwrap().as_deref(), Some("it does not run"));
    }
}
