//! Names of network namespaces, which identify the process that created them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process;
use std::sync::Once;
use std::sync::atomic::{AtomicU32, Ordering};

use super::NetworkError;
use super::iproute::Tool;

/// Directory in which `ip` keeps named namespaces.
const DIRECTORY: &str = "/run/netns";
/// Prefix of all names created here. The PID follows.
const PREFIX: &str = "farfork-chaos-";

/// `farfork-chaos-<pid>-<network number>-<name>`, followed by a suffix for the switch or the host.
#[derive(Clone, Debug, derive_more::Display)]
pub(super) struct Name(String);

impl Name {
    /// Creates the common prefix of a new network's namespaces.
    pub(super) fn new(name: &str) -> Result<Self, NetworkError> {
        static MADE: AtomicU32 = AtomicU32::new(0);
        let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        if !(1..=32).contains(&name.len()) || !name.bytes().all(is_plain) {
            return Err(NetworkError::Name(name.to_owned()));
        }
        let number = MADE.fetch_add(1, Ordering::Relaxed);
        Ok(Self(format!("{PREFIX}{}-{number}-{name}", process::id())))
    }

    pub(super) fn of_switch(&self) -> Self {
        Self(format!("{self}-switch"))
    }

    pub(super) fn of_host(&self, index: usize) -> Self {
        Self(format!("{self}-host{index}"))
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }

    pub(super) fn path(&self) -> PathBuf {
        Path::new(DIRECTORY).join(&self.0)
    }
}

/// Removes a namespace's name. The namespace itself disappears with its last process and socket.
pub(super) fn remove(name: &str) {
    // Ignore errors: another process may have removed the namespace first, and otherwise a later `sweep` tries again.
    let _ = Tool::netns().run(&["del", name]);
}

/// Removes the namespaces of dead processes. Runs once per process, before its first network is created.
pub(super) fn sweep() {
    static SWEPT: Once = Once::new();
    // Names with this process's PID come from an earlier process, because this one has not created any yet.
    SWEPT.call_once(|| remove_those(|process| process == process::id() || !is_alive(process)));
}

/// Removes the namespaces whose creator's PID satisfies `is_gone`.
fn remove_those(is_gone: impl Fn(u32) -> bool) {
    // If the directory does not exist, there is nothing to remove.
    for entry in fs::read_dir(DIRECTORY).into_iter().flatten().flatten() {
        let name = entry.file_name();
        if let Some(name) = name.to_str()
            && process_of(name).is_some_and(&is_gone)
        {
            remove(name);
        }
    }
}

/// Returns the creator's PID, if the name was created by this module.
fn process_of(name: &str) -> Option<u32> {
    let (process, _) = name.strip_prefix(PREFIX)?.split_once('-')?;
    process.parse().ok()
}

fn is_alive(process: u32) -> bool {
    Path::new("/proc").join(process.to_string()).exists()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_names_contain_a_pid() {
        let name = Name::new("pages-2").unwrap();
        assert_eq!(process_of(name.of_switch().as_str()), Some(process::id()));
        assert_eq!(process_of(name.of_host(249).as_str()), Some(process::id()));
        assert_ne!(name.as_str(), Name::new("pages-2").unwrap().as_str());
        for other in
            ["lab", "farfork-1-0-x", "farfork-chaos-", "farfork-chaos-x-0-y", "farfork-chaos-12", "my-farfork-chaos-1-0-x"]
        {
            assert_eq!(process_of(other), None, "{other}");
        }
    }

    #[test]
    fn sweep_removes_only_namespaces_of_dead_processes() {
        if !rustix::process::geteuid().is_root() {
            println!("SKIPPED: only root may make network namespaces");
            return;
        }
        let mut child = process::Command::new("true").spawn().unwrap();
        child.wait().unwrap();
        let left = Name(format!("{PREFIX}{}-0-left-switch", child.id()));
        let foreign = Name(format!("lab-{}", child.id()));
        let living = Name::new("living").unwrap().of_switch();
        for name in [&left, &foreign, &living] {
            Tool::netns().run(&["add", name.as_str()]).unwrap();
        }
        remove_those(|process| !is_alive(process));
        let is_there = [&left, &foreign, &living].map(|name| name.path().exists());
        remove(foreign.as_str());
        remove(living.as_str());
        assert_eq!(is_there, [false, true, true]);
    }

    #[test]
    fn invalid_names_are_rejected() {
        for bad in ["", "../x", "a b", "A", "a/b", "-\n", &"x".repeat(33)] {
            assert!(matches!(Name::new(bad), Err(NetworkError::Name(_))), "{bad:?}");
        }
    }
}
