//! Finds OOM kills in the guest's kernel log.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;

use parking_lot::Mutex;

use super::log;
use crate::protocol::OOM_KILLS_MAX;

/// Maximum size of a /dev/kmsg record.
const RECORD_MAX: usize = 8192;

/// Record of the processes that the guest's OOM killer has killed since this machine was forked.
pub(super) struct OomLog {
    /// The kernel log, or `None` if the kernel keeps no log.
    kmsg: Option<File>,
    names: Mutex<Vec<String>>,
}

impl OomLog {
    pub(super) fn open() -> Self {
        let kmsg = File::options().read(true).custom_flags(libc::O_NONBLOCK).open("/dev/kmsg");
        let kmsg = kmsg.inspect_err(|error| log(&format!("OOM kills will not be reported: /dev/kmsg: {error}"))).ok();
        Self { kmsg, names: Mutex::default() }
    }

    /// Forgets the OOM kills so far. Called after a fork, because those kills happened in the parent machine.
    pub(super) fn clear(&self) {
        self.names.lock().clear();
        if let Some(Err(error)) = self.kmsg.as_ref().map(|kmsg| rustix::fs::seek(kmsg, rustix::fs::SeekFrom::End(0))) {
            log(&format!("cannot seek to the end of the kernel log: {error}"));
        }
    }

    /// Returns the names of the most recently killed processes, oldest first.
    pub(super) fn kills(&self) -> Vec<String> {
        let Some(mut kmsg) = self.kmsg.as_ref() else { return Vec::new() };
        let (mut names, mut record) = (self.names.lock(), vec![0; RECORD_MAX]);
        loop {
            match kmsg.read(&mut record) {
                Ok(count @ 1..) => names.extend(victim(&String::from_utf8_lossy(&record[..count]))),
                // The kernel has overwritten unread records. Continue with the oldest record that is left.
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
                Ok(0) | Err(_) => break,
            }
        }
        let excess = names.len().saturating_sub(OOM_KILLS_MAX);
        names.drain(..excess);
        names.clone()
    }
}

fn victim(record: &str) -> Option<String> {
    let (_, process) = record.split_once(": Killed process ")?;
    let (name, _) = process.split_once(" (")?.1.rsplit_once(") total-vm")?;
    Some(name.chars().take(64).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_victim_is_named() {
        let record = "3,301,9000,-;Out of memory: Killed process 57 (my (big) job) total-vm:262144kB, anon-rss:1kB";
        assert_eq!(victim(record).as_deref(), Some("my (big) job"));
        assert_eq!(victim("4,299,8000,-;python3 invoked oom-killer: gfp_mask=0x140dca"), None);
    }
}
