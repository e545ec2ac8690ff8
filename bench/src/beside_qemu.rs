//! `bench qemu`: rows X7 and X8 of docs/performance/benchmarks.md. farfork and another VMM take turns with the same kernel, root file system
//! and command: QEMU's TCG beside the software CPU, and Firecracker on KVM.

use std::io::Write;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use chaos::network::{Host, Network};
use clap::Args;
use serde_json::json;

use crate::daemon::Daemon;
use crate::firecracker::Firecracker;
use crate::first_output::{self, FORK_MIB, MAIN, PAUSE, Setup, echo_hostname, keep};
use crate::qemu::Qemu;
use crate::report::{Report, announce};
use crate::rival::{self, Rival, TAP};
use crate::{images, linux};

const TEMPLATE: &str = "python";
/// Number of threads that drive the guests of a batch.
const CLIENTS: usize = 4;
/// The command of row X1. The other VMM's guests all have the host name that their parent got before its snapshot.
const ECHO: &str = "/bin/sh -c 'read line < /proc/sys/kernel/hostname; echo $line'";
const TRANSFER_MIB: u64 = 256;
const DISK_MIB: u64 = 1024;
/// Where KVM emulates guest kernels, the sizes of row X8 are divided by this, and a batch of row X7 has this many children.
const EMULATED_DIVISOR: u64 = 64;
const EMULATED_BATCH: usize = 10;
/// The two ends of the link to the other VMM's guest.
pub(crate) const RIVAL_HOST: Ipv4Addr = Ipv4Addr::new(10, 91, 0, 1);
pub(crate) const RIVAL_GUEST: Ipv4Addr = Ipv4Addr::new(10, 91, 0, 2);

/// Options of `bench qemu`.
#[derive(Args)]
#[group(id = "beside")]
pub(crate) struct Arguments {
    #[command(flatten)]
    pub(crate) common: first_output::Arguments,
    /// The QEMU binary (Debian package qemu-system-x86)
    #[arg(long, value_name = "PROGRAM", default_value = "qemu-system-x86_64")]
    qemu: PathBuf,
    /// The Firecracker binary, for `--cpu kvm`
    #[arg(long, value_name = "PROGRAM", default_value = "firecracker")]
    firecracker: PathBuf,
}

pub(crate) fn run(json: Option<&Path>, quick: bool, arguments: &Arguments) -> Result<()> {
    let (setup, mut report) = Setup::open(quick, &arguments.common)?;
    let (is_soft, guests) = (setup.cpu_flag == "soft", setup.guests.as_path());
    let program = if is_soft { &arguments.qemu } else { &arguments.firecracker };
    match rival::version(program) {
        None if is_soft => report.leave_out(&["X7", "X8"], "they need QEMU (Debian package qemu-system-x86)"),
        None => report.leave_out(&["X7", "X8"], "they need the program `firecracker` on the PATH"),
        Some(version) if is_soft => {
            report.note(format!("X7, X8: the control is {version}, with TCG."));
            measure(&mut report, &setup, &Qemu { program, guests }, quick)?;
        }
        Some(version) => {
            report.note(format!("X7, X8: the control is {version}, without its jailer."));
            measure(&mut report, &setup, &Firecracker::new(program, guests)?, quick)?;
        }
    }
    report.finish(json)
}

fn measure(report: &mut Report, setup: &Setup, rival: &impl Rival, quick: bool) -> Result<()> {
    restores(report, setup, rival, quick)?;
    transfers(report, setup, rival, if quick { 1 } else { 3 })
}

/// A snapshot of the other VMM's guest.
struct Snapshot<'a, R> {
    rival: &'a R,
    directory: tempfile::TempDir,
    hostname: String,
}

impl<'a, R: Rival> Snapshot<'a, R> {
    fn take(rival: &'a R, guests: &Path) -> Result<Self> {
        let (directory, hostname) = (tempfile::tempdir_in("/dev/shm")?, format!("q-{:x}", fastrand::u64(..)));
        std::fs::copy(guests.join("python.ext4"), directory.path().join("rootfs"))?;
        rival.take_snapshot(directory.path(), &format!("echo {hostname} > /proc/sys/kernel/hostname; {ECHO}; sync"))?;
        Ok(Self { rival, directory, hostname })
    }

    fn spawn(&self) -> Result<R::Guest> {
        self.rival.spawn(self.directory.path())
    }

    /// Restores the snapshot in a process, and waits for the command's output.
    fn restore(&self, guest: &mut R::Guest) -> Result<()> {
        R::wait_for_start(guest)?;
        R::restore(guest, self.directory.path())?;
        let console = R::console(guest)?;
        console.send_line(ECHO)?;
        console.read_until(&self.hostname).map(drop)
    }

    /// Times the first output of `count` guests. With `is_prepared`, their processes are started before the clock.
    fn time(&self, count: usize, is_prepared: bool) -> Result<Duration> {
        let mut guests: Vec<Option<R::Guest>> =
            (0..count).map(|_| is_prepared.then(|| self.spawn()).transpose()).collect::<Result<_>>()?;
        guests.iter_mut().flatten().try_for_each(R::wait_for_start)?;
        std::thread::sleep(PAUSE);
        let started = Instant::now();
        in_parallel(&mut guests, |guest| match guest {
            Some(guest) => self.restore(guest),
            None => self.restore(guest.insert(self.spawn()?)),
        })?;
        Ok(started.elapsed())
    }
}

fn in_parallel<T: Send>(items: &mut [T], work: impl Fn(&mut T) -> Result<()> + Sync) -> Result<()> {
    let (share, work) = (items.len().div_ceil(CLIENTS), &work);
    std::thread::scope(|scope| {
        let threads: Vec<_> =
            items.chunks_mut(share).map(|some| scope.spawn(move || some.iter_mut().try_for_each(work))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// Times a fork of `count` children until each has printed its host name.
fn time_fork(node: &mut Daemon, count: usize) -> Result<Duration> {
    std::thread::sleep(PAUSE);
    let started = Instant::now();
    let forked = node.request("POST", "/v1/forks", &json!({"from": {"template": TEMPLATE}, "count": count}).to_string())?;
    let mut ids: Vec<String> = forked["children"].as_array().into_iter().flatten().map(linux::id_of).collect::<Result<_>>()?;
    ensure!(ids.len() == count, "only {} of {count} children are ready", ids.len());
    in_parallel(&mut ids, |id| echo_hostname(node, id).map(drop))?;
    let took = started.elapsed();
    node.request("POST", "/v1/machines/kill", r#"{"all": true}"#)?;
    // Let the node finish its cleanup and its preparations before the other VMM's turn.
    std::thread::sleep(PAUSE + Duration::from_millis(15) * u32::try_from(count)?);
    Ok(took)
}

/// Measures row X7.
fn restores<R: Rival>(report: &mut Report, setup: &Setup, rival: &R, quick: bool) -> Result<()> {
    announce("X7: template and snapshot");
    let snapshot = Snapshot::take(rival, &setup.guests)?;
    let mut node = Daemon::start(Command::new(&setup.program), ["--cpu", setup.cpu_flag])?;
    node.request(
        "POST",
        "/v1/templates",
        &linux::build_request(&setup.guests, TEMPLATE, FORK_MIB, ("main", MAIN))?.to_string(),
    )?;
    images::make_hot(&mut node, &json!({"from": {"template": TEMPLATE}}))?;
    let (singles, batches) = if quick { (3, 1) } else { (20, 3) };
    let (name, batch) = (R::NAME, if setup.is_kernel_emulated { EMULATED_BATCH } else { 100 });
    for (count, is_prepared, rounds, what) in [
        (1, true, singles, format!("first output of one child; control: {name}, its process started in advance")),
        (1, false, singles, format!("the same; control: {name}, including its start")),
        (batch, true, batches, format!("first output of {batch} children; control: {name}, its processes started in advance")),
    ] {
        announce(&format!("X7: {what}"));
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        for _ in 0..rounds {
            ours.push(time_fork(&mut node, count)?);
            theirs.push(snapshot.time(count, is_prepared)?);
        }
        let row = keep(report, "X7", &what, &ours, &theirs, Some(0.33));
        report.add(row.with_guest(setup.guest(FORK_MIB)));
    }
    Ok(())
}

/// Measures row X8, in a network namespace of its own.
fn transfers<R: Rival>(report: &mut Report, setup: &Setup, rival: &R, rounds: usize) -> Result<()> {
    let network = Network::new("bench", 1)?;
    if let Some(why) = network.why_shared() {
        report.leave_out(&["X8"], &format!("it needs network namespaces: {why}"));
        return Ok(());
    }
    announce("X8: boots");
    let host = network.host(0);
    let in_host = |program: &Path| Ok::<_, anyhow::Error>(host.command(program.to_str().context("a path is not UTF-8")?));
    let mut node = Daemon::start(in_host(&setup.program)?, ["--cpu", setup.cpu_flag, "--guest-network", "10.90.0.0/24"])?;
    let mut build = linux::build_request(&setup.guests, TEMPLATE, FORK_MIB, ("warm", "python3 -c 'import socket'"))?;
    build["disk_bytes"] = json!((2 * DISK_MIB) << 20);
    node.request("POST", "/v1/templates", &build.to_string())?;
    let forked = node.request("POST", "/v1/forks", &json!({"from": {"template": TEMPLATE}, "network": true}).to_string())?;
    let child = linux::id_of(&forked["children"][0])?;
    let address: Ipv4Addr = forked["children"][0]["address"].as_str().context("the child has no address")?.parse()?;
    let in_child = |script: &str| {
        Ok(String::from_utf8(linux::run_program(&mut linux::agent(&node, &child)?, &["/bin/sh", "-c", script])?)?)
    };

    let directory = tempfile::tempdir()?;
    let mut control =
        boot_with_network(rival, in_host(&rival.program())?, host, &setup.guests, &directory.path().join("rootfs"))?;
    let mut in_rival = |script: &str| Ok(R::console(&mut control)?.run(script)?.1);

    announce("X8: transfers");
    let [transfer_mib, disk_mib] =
        [TRANSFER_MIB, DISK_MIB].map(|mib| if setup.is_kernel_emulated { mib / EMULATED_DIVISOR } else { mib });
    let mut times: [Vec<Duration>; 4] = Default::default();
    for _ in 0..rounds {
        times[0].push(download(host, Ipv4Addr::from(u32::from(address) - 1), transfer_mib, &mut { in_child })?);
        times[1].push(download(host, RIVAL_HOST, transfer_mib, &mut in_rival)?);
        times[2].push(write_disk(disk_mib, &mut { in_child })?);
        times[3].push(write_disk(disk_mib, &mut in_rival)?);
    }
    let labels =
        [format!("{transfer_mib} MiB over TCP from the host to the guest"), format!("writing and syncing {disk_mib} MiB")];
    for (what, pair) in labels.iter().zip(times.chunks(2)) {
        let row = keep(report, "X8", &format!("{what}; control: {}", R::NAME), &pair[0], &pair[1], Some(1.0));
        report.add(row.with_guest(setup.guest(FORK_MIB)));
    }
    Ok(())
}

/// Boots the other VMM with a network, and a disk as large as that of farfork's guest.
fn boot_with_network<R: Rival>(rival: &R, command: Command, host: &Host, guests: &Path, rootfs: &Path) -> Result<R::Guest> {
    grow_copy(guests, rootfs, 2 * DISK_MIB)?;
    let mut guest = rival.boot_with_tap(command, rootfs)?;
    configure_rival_tap(host)?;
    R::console(&mut guest)?
        .run(&format!("ip addr add {RIVAL_GUEST}/30 dev eth0; ip link set eth0 up; python3 -c 'import socket'"))?;
    Ok(guest)
}

/// Copies the Python guest's file system to `rootfs`, and grows it.
pub(crate) fn grow_copy(guests: &Path, rootfs: &Path, mib: u64) -> Result<()> {
    std::fs::copy(guests.join("python.ext4"), rootfs)?;
    let resized = Command::new("resize2fs").arg("-f").arg(rootfs).arg(format!("{mib}M")).output();
    ensure!(resized.context("running resize2fs (Debian package e2fsprogs)")?.status.success(), "resize2fs failed");
    Ok(())
}

/// Gives the other VMM's tap its address.
pub(crate) fn configure_rival_tap(host: &Host) -> std::io::Result<()> {
    host.run_in(|| {
        let socket = rustix::net::socket(rustix::net::AddressFamily::INET, rustix::net::SocketType::DGRAM, None)?;
        agent::interface::set_address(&socket, TAP, RIVAL_HOST.octets(), 30)?;
        agent::interface::set_up(&socket, TAP)
    })
}

/// Runs a shell script in a guest, and returns its output.
pub(crate) type Shell<'a> = &'a mut dyn FnMut(&str) -> Result<String>;

/// Times a download from the host, from the connection until the guest has closed it.
pub(crate) fn download(host: &Host, gateway: Ipv4Addr, mib: u64, shell: Shell<'_>) -> Result<Duration> {
    let listener = host.run_in(|| TcpListener::bind((gateway, 0)))?;
    let port = listener.local_addr()?.port();
    let server = std::thread::spawn(move || -> Result<Duration> {
        let (mut stream, block) = (listener.accept()?.0, vec![7; 1 << 20]);
        let started = Instant::now();
        (0..mib).try_for_each(|_| stream.write_all(&block))?;
        stream.shutdown(std::net::Shutdown::Write)?;
        std::io::copy(&mut stream, &mut std::io::sink())?;
        Ok(started.elapsed())
    });
    let output = shell(&format!(
        "python3 -c \"import socket; s = socket.socket(); s.connect(('{gateway}', {port})); b = bytearray(1 << 20); \
         print(sum(iter(lambda: s.recv_into(b), 0)), b[0]); s.close()\""
    ))?;
    ensure!(output.contains(&format!("{} 7", mib << 20)), "the download failed: {output}");
    server.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Times writing a file and syncing it. Its content is not zeros, which a disk could skip.
pub(crate) fn write_disk(mib: u64, shell: Shell<'_>) -> Result<Duration> {
    shell("rm -f /data; sync")?;
    let started = Instant::now();
    let output = shell(&format!(
        "python3 -c \"import os; b = os.urandom(1 << 20); f = open('/data', 'wb', 0); \
         print(sum(f.write(b) for _ in range({mib})), os.fsync(f.fileno()))\""
    ))?;
    ensure!(output.contains(&format!("{} None", mib << 20)), "the write failed: {output}");
    Ok(started.elapsed())
}
