//! Finds out why a host denies the namespaces of the workers' jail. The kernel reports only `EPERM` or `ENOSPC` for all causes.

use std::path::{Path, PathBuf};

use rustix::io::Errno;
use types::Digest;
use vm::jail::SEE_DOCTOR;
use vm::pool::PoolError;

/// The kinds of namespaces that the jail uses, as they are named in `/proc/sys/user`.
const NAMESPACES: [&str; 6] = ["user", "mnt", "pid", "net", "ipc", "uts"];
/// Recommended limit for each kind of namespace.
const NAMESPACE_LIMIT: u64 = 65_536;
/// A limit below this one was lowered on purpose: the kernel's default is about 4,000 for each GiB of memory.
const LOW_NAMESPACE_LIMIT: u64 = 1024;
const CAP_SYS_ADMIN: u64 = 1 << 21;
const CONTAINER_REMEDY: &str =
    "docker run --cap-add SYS_ADMIN --security-opt seccomp=unconfined --security-opt apparmor=unconfined IMAGE";

/// A host setting that prevents the jail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    /// The setting and its effect.
    pub cause: String,
    /// The command that fixes it.
    pub remedy: String,
}

impl Denial {
    /// Returns the cause of `error` on this host, if it is a denial of the jail's namespaces.
    #[must_use]
    pub fn of(error: &PoolError) -> Option<Self> {
        // Any other error already has a specific remedy.
        if !matches!(error, PoolError::Failed(_)) || error.remedy() != SEE_DOCTOR {
            return None;
        }

        let process = Process {
            root: PathBuf::from("/"),
            program: std::env::current_exe().ok()?,
            is_root: rustix::process::geteuid().is_root(),
        };
        match Errno::from_raw_os_error(error.errno()?) {
            Errno::NOSPC => Some(process.exhausted_limit()),
            Errno::PERM | Errno::ACCESS => Some(process.missing_permission()),
            _ => None,
        }
    }

    fn new(cause: &str, remedy: &str) -> Self {
        Self { cause: cause.to_owned(), remedy: remedy.to_owned() }
    }
}

/// The denied process. Its files are read below `root`, so that tests can supply them.
struct Process {
    root: PathBuf,
    program: PathBuf,
    is_root: bool,
}

impl Process {
    fn exhausted_limit(&self) -> Denial {
        let mut causes = Vec::new();
        let mut kinds = Vec::new();
        for kind in NAMESPACES {
            if let Ok(limit) = self.read(&format!("proc/sys/user/max_{kind}_namespaces")).parse::<u64>()
                && limit < LOW_NAMESPACE_LIMIT
            {
                causes.push(format!("user.max_{kind}_namespaces is {limit}"));
                kinds.push(kind);
            }
        }

        // A container does not see the limits of its host, which apply all the same.
        if kinds.is_empty() {
            causes.push("a limit of the host on namespaces is used up".to_owned());
            kinds.extend(NAMESPACES);
        }

        let settings: Vec<String> = kinds.iter().map(|kind| format!("user.max_{kind}_namespaces={NAMESPACE_LIMIT}")).collect();
        Denial { cause: causes.join(", "), remedy: format!("sudo sysctl {}", settings.join(" ")) }
    }

    fn missing_permission(&self) -> Denial {
        if !self.is_root && self.read("proc/sys/kernel/unprivileged_userns_clone") == "0" {
            return Denial::new("kernel.unprivileged_userns_clone is 0", "sudo sysctl kernel.unprivileged_userns_clone=1");
        }

        // A container sees the sysctl of an Ubuntu host too, but has a profile, and the sysctl affects only programs without one.
        let label = self.read("proc/self/attr/current");
        let profile = label.strip_suffix(" (enforce)");
        let is_restricted = self.read("proc/sys/kernel/apparmor_restrict_unprivileged_userns") == "1";
        if !self.is_root && is_restricted && profile.is_none() {
            let cause = "AppArmor forbids user namespaces to programs without a profile";
            return Denial::new(cause, &apparmor_command(&self.program));
        }

        if self.status("Seccomp:") == "2" {
            if let Some(unit) = self.service() {
                let remedy = format!("clear RestrictNamespaces= and SystemCallFilter= with: sudo systemctl edit {unit}");
                return Denial::new(&format!("a seccomp filter of {unit} forbids namespaces"), &remedy);
            }
            return Denial::new("a seccomp filter, such as Docker's default, forbids namespaces", CONTAINER_REMEDY);
        }
        if self.is_root && u64::from_str_radix(&self.status("CapEff:"), 16).is_ok_and(|held| held & CAP_SYS_ADMIN == 0) {
            return Denial::new("root lacks CAP_SYS_ADMIN, as in a container", CONTAINER_REMEDY);
        }

        let find_rule = "find the rule that denies them: sudo journalctl --boot --grep denied";
        match profile {
            Some("docker-default") => Denial::new("Docker's AppArmor profile forbids mounts", CONTAINER_REMEDY),
            Some(profile) => Denial::new(&format!("the AppArmor profile {profile} forbids namespaces"), find_rule),
            None => Denial::new("a security module or a chroot forbids namespaces", find_rule),
        }
    }

    /// Returns the systemd service that the process belongs to, if the service has started it directly.
    fn service(&self) -> Option<String> {
        if self.status("PPid:") != "1" {
            return None;
        }
        let cgroups = self.read("proc/self/cgroup");
        cgroups.rsplit(['/', '\n']).find(|name| name.ends_with(".service")).map(str::to_owned)
    }

    fn status(&self, field: &str) -> String {
        let status = self.read("proc/self/status");
        status.lines().find_map(|line| line.strip_prefix(field)).unwrap_or_default().trim().to_owned()
    }

    /// Returns the trimmed text of a file. It is empty if the kernel lacks the file.
    fn read(&self, path: &str) -> String {
        std::fs::read_to_string(self.root.join(path)).unwrap_or_default().trim().to_owned()
    }
}

/// Returns the shell command that installs a profile like `deploy/apparmor/farfork` for `program`.
fn apparmor_command(program: &Path) -> String {
    let path = program.to_string_lossy();
    // Each copy of the program gets its own profile, so that installing one does not replace another.
    let digest = Digest::of(path.as_bytes()).to_string();
    let name = format!("farfork-{}", &digest[..8]);

    let mut pattern = String::new();
    for character in path.chars() {
        if "\\\"*?[]{}^".contains(character) {
            pattern.push('\\');
        }
        pattern.push(character);
    }

    let profile = format!("abi <abi/4.0>, profile {name} \"{pattern}\" flags=(unconfined) {{ userns, }}");
    let quoted = profile.replace('\'', r"'\''");
    format!("printf '%s\\n' '{quoted}' | sudo tee /etc/apparmor.d/{name} && sudo apparmor_parser -r /etc/apparmor.d/{name}")
}

#[cfg(test)]
mod tests {
    use super::*;

    const UBUNTU: (&str, &str) = ("proc/sys/kernel/apparmor_restrict_unprivileged_userns", "1\n");
    const DOCKER_PROFILE: (&str, &str) = ("proc/self/attr/current", "docker-default (enforce)\n");
    const FILTERED: (&str, &str) = ("proc/self/status", "CapEff:\t00000000a80425fb\nSeccomp:\t2\nSeccomp_filters:\t1\n");
    const UNFILTERED: (&str, &str) = ("proc/self/status", "CapEff:\t00000000a80425fb\nSeccomp:\t0\n");

    fn diagnose(is_root: bool, files: &[(&str, &str)], find: fn(&Process) -> Denial) -> Denial {
        let tree = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = tree.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        find(&Process { root: tree.path().to_owned(), program: "/venv/bin/farfork".into(), is_root })
    }

    #[test]
    fn each_missing_permission_has_its_own_cause() {
        let service =
            vec![("proc/self/status", "PPid:\t1\nSeccomp:\t2"), ("proc/self/cgroup", "0::/system.slice/ff.service/node")];
        let cases = [
            (true, service, "filter of ff.service", "systemctl edit ff.service"),
            (false, vec![UBUNTU], "without a profile", "\"/venv/bin/farfork\""),
            (false, vec![UBUNTU, DOCKER_PROFILE, FILTERED], "seccomp", "seccomp=unconfined"),
            (false, vec![UBUNTU, DOCKER_PROFILE, UNFILTERED], "Docker's AppArmor", "apparmor=unconfined"),
            (true, vec![UBUNTU, UNFILTERED], "CAP_SYS_ADMIN", "--cap-add SYS_ADMIN"),
            (false, vec![("proc/sys/kernel/unprivileged_userns_clone", "0")], "userns_clone is 0", "userns_clone=1"),
            (true, vec![("proc/self/attr/current", "strict (enforce)")], "profile strict", "journalctl"),
            (true, vec![UBUNTU], "security module", "journalctl"),
        ];
        for (is_root, files, cause, remedy) in cases {
            let denial = diagnose(is_root, &files, Process::missing_permission);
            assert!(denial.cause.contains(cause) && denial.remedy.contains(remedy), "{files:?}: {denial:?}");
        }
    }

    #[test]
    fn only_low_limits_are_named() {
        let files = [("proc/sys/user/max_pid_namespaces", "2"), ("proc/sys/user/max_user_namespaces", "15000")];
        let expected = Denial::new("user.max_pid_namespaces is 2", "sudo sysctl user.max_pid_namespaces=65536");
        assert_eq!(diagnose(true, &files, Process::exhausted_limit), expected);
        assert_eq!(diagnose(true, &[], Process::exhausted_limit).remedy.matches("=65536").count(), NAMESPACES.len());
    }

    #[test]
    fn the_profile_names_any_path_literally() {
        let command = apparmor_command(Path::new("/home/o'neil/my $env [1]/farfork"));
        let (print, _install) = command.split_once(" | sudo").unwrap();
        let output = std::process::Command::new("sh").args(["-c", print]).output().unwrap();
        let profile = String::from_utf8(output.stdout).unwrap();
        assert!(profile.contains(r#" "/home/o'neil/my $env \[1\]/farfork" flags=(unconfined) { userns, }"#), "{profile}");
    }
}
