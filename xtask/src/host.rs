//! `cargo xtask host`: runs a command on an emulated host with AMD KVM, a stock Debian kernel, cgroup v2 and systemd.
//!
//! The host sees this machine's files read-only under an in-memory overlay, and has no network. The command runs as its own
//! service with `Delegate=yes`, as a node does with the documented unit.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::{kvm, nextest};

/// Name prefixes of the tests that depend on the host's kernel and cgroups. By default these run, along with the tests that
/// need KVM.
const TESTS: [&str; 8] = [
    "farfork-vm::it holes::child_killed",
    "farfork-vm::it incremental::",
    "farfork-vm::it self_test::",
    "farfork-vm::it workers::",
    "farfork-vm::it escape::cgroup_blocks_attempts",
    "farfork::node linux::incremental::",
    "farfork::node linux::stories::real_children_evaluate",
    "farfork::node linux::stories::real_branches",
];

/// A test that needs KVM, but whose guests QEMU often deadlocks (docs/design/overview.md).
const BROKEN_BY_QEMU: &str = "farfork::node linux::vcpus::real_four_vcpus_stay_correct_on_kvm";

/// Prefix of the console line that carries the command's exit code.
const EXIT_MARKER: &str = "xtask host: exit ";

const SERVICE: &str = "\
[Unit]
DefaultDependencies=no

[Service]
Type=oneshot
Delegate=yes
LimitNOFILE=1048576
TasksMax=infinity
Environment=HOME=/root LC_ALL=C
ExecStartPre=mkdir -p /lib/modules
ExecStartPre=mount --bind @cache@/tree/lib/modules /lib/modules
ExecStartPre=modprobe --all kvm_amd bridge veth tun
ExecStartPre=mount -t debugfs none /sys/kernel/debug
ExecStart=/bin/sh @directory@/command
ExecStopPost=/bin/sh -c 'echo \"@ended@$$EXIT_STATUS\"; echo o >/proc/sysrq-trigger; sleep 60'
StandardOutput=tty
StandardError=tty
TTYPath=/dev/ttyS0
";

/// Runs the command, or the default tests. Returns whether it succeeded.
pub(crate) fn run(root: &Path, linux: Option<&str>, memory_mib: u32, minutes: u32, command: &[String]) -> Result<bool> {
    let cache = cache()?.join(linux.map_or_else(|| "host".to_owned(), |series| format!("host-{series}")));
    // The path goes into the kernel command line and a systemd unit, where a space would split it.
    ensure!(
        !cache.display().to_string().contains(' '),
        "{}: the path must not contain spaces; set FARFORK_CACHE",
        cache.display()
    );
    let prepared = Command::new(root.join("xtask/host/prepare.sh")).arg(&cache).args(linux).status().context("prepare.sh")?;
    ensure!(prepared.success(), "preparing the host failed");
    let text = if command.is_empty() { tests(root)? } else { enter(&std::env::current_dir()?) + &quote_all(command) };
    let path = format!("export PATH={}\n", quote(&std::env::var("PATH").context("PATH")?));
    let directory = cache.join(format!("command-{}", std::process::id()));
    fs::create_dir_all(&directory)?;
    fs::write(directory.join("command"), path + &text + "\n")?;
    let service = SERVICE
        .replace("@cache@", &cache.display().to_string())
        .replace("@directory@", &directory.display().to_string())
        .replace("@ended@", EXIT_MARKER);
    fs::write(directory.join("command.service"), service)?;
    let code = boot(&cache, &directory, memory_mib, minutes);
    fs::remove_dir_all(&directory)?;
    match code? {
        Some(code) if code != "0" => println!("the command exited with {code}"),
        Some(_) => return Ok(true),
        None => println!("the host stopped before the command finished, or timed out after {minutes} minutes"),
    }
    Ok(false)
}

fn cache() -> Result<PathBuf> {
    let of = |name: &str| std::env::var_os(name).map(PathBuf::from);
    let user = || of("XDG_CACHE_HOME").or_else(|| Some(of("HOME")?.join(".cache"))).map(|cache| cache.join("farfork"));
    of("FARFORK_CACHE").or_else(user).context("neither FARFORK_CACHE nor HOME is set")
}

/// Boots the host. Returns the command's exit status, or `None` if it did not finish.
fn boot(cache: &Path, directory: &Path, memory_mib: u32, minutes: u32) -> Result<Option<String>> {
    let arguments = format!("console=ttyS0 quiet panic=-1 mitigations=off tsc=reliable command={}", directory.display());
    let mut host = Command::new("timeout")
        .args([&format!("{minutes}m"), "qemu-system-x86_64", "-m", &memory_mib.to_string()])
        // One thread, one CPU and instruction-counted time: with several CPUs, guest memory was corrupted (QEMU 7.2 and 10.0).
        // AVX is off because QEMU emulates it incorrectly for nested guests. Protection keys must stay on: QEMU 7.2 does not
        // intercept XSETBV, and without them a guest's kernel would not notice that and disable XSAVE.
        .args(["-accel", "tcg,thread=single", "-icount", "shift=0,sleep=off", "-smp", "1"])
        .args(["-cpu", "max,+svm,-avx,-avx2,-f16c,-fma,-vaes"])
        .args(["-nodefaults", "-no-user-config", "-no-reboot", "-display", "none", "-serial", "stdio"])
        .args(["-virtfs", "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap"])
        .args(["-append", &arguments])
        .arg("-kernel")
        .arg(cache.join("kernel"))
        .arg("-initrd")
        .arg(cache.join("initrd"))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .context("qemu-system-x86_64")?;
    let mut code = None;
    for line in BufReader::new(host.stdout.take().context("QEMU has no stdout")?).split(b'\n') {
        let line = String::from_utf8_lossy(&line?).trim_end().to_owned();
        match line.split_once(EXIT_MARKER) {
            // The command's last line of output may lack a newline.
            Some((last, ended)) => {
                println!("{last}");
                code = Some(ended.to_owned());
            }
            None if code.is_none() => println!("{line}"),
            // Hide the kernel's shutdown messages, which follow the exit code.
            None => {}
        }
    }
    host.wait()?;
    Ok(code)
}

/// Returns a script that runs each test in its own process and continues after failures.
fn tests(root: &Path) -> Result<String> {
    let mut text = "export FARFORK_TEST_CPU=kvm\nfailed=0\n".to_owned();
    let all = nextest::list(root)?;
    let mut needing = kvm::needing(root, &all)?;
    ensure!(needing.remove(BROKEN_BY_QEMU), "{BROKEN_BY_QEMU} is not among the tests that need KVM");
    println!("SKIPPED {BROKEN_BY_QEMU}: QEMU can deliver an interrupt to a nested guest twice");
    let is_wanted = |name: &str| needing.contains(name) || TESTS.iter().any(|begin| name.starts_with(begin));
    for test in all.iter().filter(|test| is_wanted(&test.name())) {
        let run = quote_all(&[test.binary.display().to_string(), "--exact".to_owned(), test.case.clone()]);
        text += &format!(
            "{}{run} >/run/output 2>&1 && echo {} passed || {{ failed=1; tail -n 40 /run/output; }}\n",
            enter(&test.directory),
            quote(&test.name())
        );
    }
    Ok(text + "exit $failed")
}

fn enter(directory: &Path) -> String {
    format!("cd {}\n", quote(&directory.display().to_string()))
}

fn quote_all(command: &[String]) -> String {
    command.iter().map(|text| quote(text)).collect::<Vec<_>>().join(" ")
}

/// Quotes a word for the shell.
fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoting_preserves_arguments() {
        let typed = ["printf", "%s|", "it's", "$HOME", "a b", "", "\"\n"].map(str::to_owned);
        let output = Command::new("sh").args(["-c", &quote_all(&typed)]).output().unwrap();
        assert_eq!(String::from_utf8(output.stdout).unwrap(), "it's|$HOME|a b||\"\n|");
    }
}
