//! Tests of `deploy/look.sh` on simulated hosts, each with only the tools that the test provides.

use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/look.sh");
/// The required version of Rust, as `MAJOR.MINOR`.
const RUST_VERSION: &str = env!("CARGO_PKG_RUST_VERSION");
/// Tools that every Linux system has.
const EVERYWHERE: [&str; 7] = ["awk", "cut", "dirname", "nproc", "printf", "sed", "sh"];

struct Host {
    directory: TempDir,
    cpu: &'static str,
}

impl Host {
    /// A Debian host with Rust and root, on which nothing is built yet.
    fn new() -> Self {
        let host = Self { directory: tempfile::tempdir().unwrap(), cpu: "auto" };
        std::fs::create_dir(host.tools()).unwrap();
        for name in EVERYWHERE {
            let found =
                std::env::split_paths(&std::env::var_os("PATH").unwrap()).map(|at| at.join(name)).find(|at| at.exists());
            symlink(found.unwrap(), host.tools().join(name)).unwrap();
        }
        for name in ["cargo", "apt-get", "cc", "git", "flex", "bison", "bc", "cpio", "mke2fs"] {
            host.tool(name, "true");
        }
        host.system("Linux", "x86_64", "6.12.41+deb13-amd64");
        host.rustc(&format!("{RUST_VERSION}.0"));
        host.tool("id", "echo 0");
        host.free(100_000);
        host
    }

    fn tools(&self) -> PathBuf {
        self.directory.path().join("bin")
    }

    fn tool(&self, name: &str, does: &str) {
        let path = self.tools().join(name);
        std::fs::write(&path, format!("#!/bin/sh\n{does}\n")).unwrap();
        std::fs::set_permissions(path, PermissionsExt::from_mode(0o755)).unwrap();
    }

    fn remove_tool(&self, name: &str) {
        std::fs::remove_file(self.tools().join(name)).unwrap();
    }

    fn system(&self, name: &str, machine: &str, release: &str) {
        self.tool("uname", &format!("case $1 in -s) echo {name};; -m) echo {machine};; -r) echo {release};; esac"));
    }

    fn rustc(&self, version: &str) {
        self.tool("rustc", &format!("echo 'rustc {version} (000000000 2026-01-01)'"));
    }

    fn free(&self, mib: u32) {
        self.tool("df", &format!("echo Filesystem 1M-blocks Used Available; echo /dev/sda 9 9 {mib}"));
    }

    /// Creates placeholder files at the paths in `parts`, as if an earlier run had built them.
    fn add_outputs(&self, parts: &[&str]) {
        for part in parts {
            let path = self.directory.path().join(part);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::copy(Path::new("/bin/true"), path).unwrap();
        }
    }

    fn look(&self) -> Result<String, String> {
        self.run(&[])
    }

    fn run(&self, arguments: &[&str]) -> Result<String, String> {
        let output = Command::new("/bin/sh")
            .arg(SCRIPT)
            .args(arguments)
            .env_clear()
            .env("PATH", self.tools())
            .env("HOME", self.directory.path())
            .env("FARFORK_CACHE", self.directory.path().join("cache"))
            .env("CARGO_TARGET_DIR", self.directory.path().join("target"))
            .env("FARFORK_CPU", self.cpu)
            .output()
            .unwrap();
        let [stdout, error] = [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
        match output.status.code() {
            Some(0) if error.is_empty() => Ok(stdout),
            Some(4) if stdout.is_empty() && error.starts_with("error: ") && error.lines().count() == 1 => Err(error),
            other => panic!("exited with {other:?}: {stdout}{error}"),
        }
    }
}

#[test]
fn remaining_steps_are_listed() {
    let host = Host::new();
    let stdout = host.look().unwrap();
    for part in ["Linux 6.12.41", "guest images", "farfork, the demo itself", "minutes"] {
        assert!(stdout.contains(part), "{part}: {stdout}");
    }
    host.add_outputs(&["cache/guest/current/vmlinux", "cache/guest/current/initrd", "cache/guest/current/python.ext4"]);
    let stdout = host.look().unwrap();
    assert!(stdout.contains("to do     farfork, the demo itself"), "{stdout}");
    // Once everything is built, no packages are needed.
    host.add_outputs(&["target/quick/farfork"]);
    host.remove_tool("apt-get");
    let stdout = host.look().unwrap();
    assert!(stdout.contains("to do     the demo itself: about 1 minute\n"), "{stdout}");
}

/// The demo uses Debian's kernel, unless `make guest` has already compiled one.
#[test]
fn no_kernel_is_compiled_for_a_demo() {
    let host = Host::new();
    assert_eq!(host.run(&["kernel"]), Ok("debian-kernel\n".to_owned()));
    host.add_outputs(&["cache/guest/current/vmlinux"]);
    assert_eq!(host.run(&["kernel"]), Ok("\n".to_owned()));
}

#[test]
fn unsuitable_host_is_refused_with_the_cause() {
    type Spoil = dyn Fn(&Host);
    let cases: [(&str, &Spoil); 6] = [
        ("x86-64", &|host| host.system("Linux", "aarch64", "6.12.1")),
        ("Darwin", &|host| host.system("Darwin", "x86_64", "24.0")),
        ("rustup", &|host| host.remove_tool("cargo")),
        ("not Debian", &|host| host.remove_tool("apt-get")),
        ("MiB are free", &|host| host.free(2000)),
        ("only root can install them: cpio", &|host| {
            host.tool("id", "echo 1000");
            host.remove_tool("cpio");
        }),
    ];
    for (cause, spoil) in cases {
        let host = Host::new();
        spoil(&host);
        let error = host.look().unwrap_err();
        assert!(error.contains(cause), "{cause}: {error}");
    }
}

#[test]
fn older_compilers_are_refused() {
    let (major, minor) = RUST_VERSION.split_once('.').unwrap();
    let previous = format!("{major}.{}.1", minor.parse::<u32>().unwrap() - 1);

    // As text or as a decimal number, 1.95 would be greater than 1.100.
    for version in [previous.as_str(), "1.95.0"] {
        let host = Host::new();
        host.rustc(version);
        let error = host.look().unwrap_err();
        assert!(error.contains(&format!("needs Rust {RUST_VERSION} or newer, and this is {version}")), "{error}");
    }
}

#[test]
fn other_kernels_and_newer_compilers_are_accepted() {
    for release in ["5.15.0-101-generic", "custom", "6.1.0-60-amd64", "6.10.3-amd64", "7.0.0-rc1", "10.1"] {
        let host = Host::new();
        host.system("Linux", "x86_64", release);
        host.rustc("2.1.0-nightly");
        assert!(host.look().is_ok(), "{release}");
    }
}

#[test]
fn cpu_backend_is_reported() {
    let had_kvm = Path::new("/dev/kvm").exists();
    let mut host = Host::new();
    host.cpu = "soft";
    assert!(host.look().unwrap().contains("run on the software CPU, as set by FARFORK_CPU"));
    host.cpu = "kvm";
    // Accept either result, since the host that runs this test may or may not have KVM.
    match host.look() {
        Ok(stdout) => assert!(stdout.contains("run on KVM"), "{stdout}"),
        Err(error) => assert!(error.contains("/dev/kvm cannot be opened"), "{error}"),
    }
    assert_eq!(Path::new("/dev/kvm").exists(), had_kvm);
}

#[test]
fn make_finds_mke2fs_with_the_path_of_an_ordinary_user() {
    let mut make = Command::new("make");
    make.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/..")).env_remove("MAKEFLAGS").env("PATH", "/usr/bin:/bin");
    let output = make.args(["--eval", "probe: ; @command -v mke2fs", "probe"]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}
