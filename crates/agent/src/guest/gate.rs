//! The gate keeps every process except the agent stopped. It closes before a machine is frozen, and opens in each child once
//! the child has its own identity.

use std::fs;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use rustix::process::Signal;

use super::freezer::{Freezer, processes, signal_all};
use super::main_process::MainProcess;
use super::{Guest, identity, memory, random, secrets};
use crate::protocol::{GateRules, Phase};

/// Time allowed for processes to exit after SIGTERM.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of violations (secrets and open connections) that are reported to the host.
const FOUND_MAX: usize = 32;
/// `ESTABLISHED` in /proc/net/tcp.
const ESTABLISHED: &str = "01";

/// Stops every process except the agent, unless the guest has open connections or secrets that `rules` forbid. In that case it
/// stops nothing and returns a description of each violation.
pub(super) fn close(guest: &Guest, rules: GateRules) -> io::Result<Vec<String>> {
    let mut found = Vec::new();
    if !rules.allow_connections {
        found.extend(connections());
    }
    if !rules.allow_secrets {
        found.extend(secrets::find(processes().map(|(pid, _)| pid)));
    }
    if found.is_empty() {
        identity::warm_page_cache();
        let mut phase = guest.phase.lock();
        rustix::fs::sync();
        stop_processes(guest)?;
        random::prepare(guest);
        guest.changes.before_freeze();
        *phase = Phase::Gated;
        guest.page_cache.mark_inherited();
        memory::report_free_pages();
    }
    found.truncate(FOUND_MAX);
    Ok(found)
}

/// Stops every process except the agent. Returns `false` if they were stopped already.
pub(super) fn stop_processes(guest: &Guest) -> io::Result<bool> {
    let mut freezer = guest.freezer.lock();
    let were_running = freezer.is_none();
    if were_running {
        *freezer = Some(Freezer::freeze(guest.main.get().map(MainProcess::group))?);
    }
    Ok(were_running)
}

/// Resumes every process.
pub(super) fn open(guest: &Guest) -> io::Result<()> {
    let mut phase = guest.phase.lock();
    thaw(guest)?;
    *phase = Phase::Running;
    Ok(())
}

pub(super) fn thaw(guest: &Guest) -> io::Result<()> {
    guest.freezer.lock().take().map_or(Ok(()), Freezer::thaw)
}

/// Terminates every process and syncs the disk.
pub(super) fn shut_down(guest: &Guest) -> io::Result<()> {
    thaw(guest)?;
    signal_all(Signal::CONT)?;
    signal_all(Signal::TERM)?;
    let started = std::time::Instant::now();
    while started.elapsed() < SHUTDOWN_TIMEOUT && processes().next().is_some() {
        std::thread::sleep(Duration::from_millis(20));
    }
    signal_all(Signal::KILL)?;
    rustix::fs::sync();
    Ok(())
}

/// Describes each established TCP connection to another host.
fn connections() -> Vec<String> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(|path| fs::read_to_string(path).unwrap_or_default());
    tables.iter().flat_map(|table| connections_in(table)).collect()
}

fn connections_in(table: &str) -> Vec<String> {
    let mut found = Vec::new();
    for line in table.lines().skip(1) {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (Some(remote), Some(&ESTABLISHED)) = (fields.get(2), fields.get(3)) else { continue };
        let address = remote.split_once(':').and_then(|(address, port)| {
            // /proc/net/tcp prints an address as hexadecimal 32-bit words in host byte order: one for IPv4, four for IPv6.
            let words = address.as_bytes().chunks(8).map(|word| std::str::from_utf8(word).ok());
            let words: Option<Vec<u32>> = words.map(|word| u32::from_str_radix(word?, 16).ok()).collect();
            let bytes: Vec<u8> = words?.into_iter().flat_map(u32::to_le_bytes).collect();
            let address = match bytes.len() {
                4 => IpAddr::from(<[u8; 4]>::try_from(bytes).ok()?),
                _ => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
            };
            Some((address, u16::from_str_radix(port, 16).ok()?))
        });
        if let Some((address, port)) = address.filter(|(address, _)| !address.is_loopback()) {
            found.push(format!("an established connection with {address}, port {port}"));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_with_others_are_found() {
        let table = "  sl  local_address rem_address   st tx_queue\n\
                     0: 0100007F:1F90 00000000:0000 0A 0\n\
                     1: 0100007F:1F90 0100007F:C350 01 0\n\
                     2: 0201A8C0:C350 0101A8C0:01BB 01 0\n\
                     3: 0201A8C0:C351 0101A8C0:01BB 06 0\n\
                     broken\n\
                     4: 0000000000000000FFFF00000201A8C0:C350 0000000000000000FFFF00000301A8C0:01BB 01 0\n\
                     5: 00000000000000000000000001000000:C350 00000000000000000000000001000000:01BB 01 0\n";
        let found = ["192.168.1.1", "192.168.1.3"].map(|host| format!("an established connection with {host}, port 443"));
        assert_eq!(connections_in(table), found);
    }
}
