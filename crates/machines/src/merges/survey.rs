//! Asks a guest for the mounts and symbolic links that a diff or merge has to know. Its responses are not trusted.

use std::collections::BTreeMap;
use std::path::Path;

use agent::client::GuestError;
use agent::compare::{CompareRequest, SCRATCH_DIRECTORIES};
use agent::protocol::{FromAgent, ToAgent};
use agent::sandbox::{FileOperation, FileOrder};
use types::volume::{MOUNTS_MAX, Mount};

use crate::error::HistoryError;
use crate::guest::Agent;

/// Maximum size of a guest's table of mounts.
const TABLE_BYTES_MAX: usize = 4 << 20;
/// Prefix of the devices of volumes.
const VOLUME_DEVICE: &str = "/dev/vdb";
/// Maximum number of symbolic links to follow, as in Linux.
const LINKS_MAX: usize = 40;
const ENOENT: i32 = 2;
const ENOTDIR: i32 = 20;

/// The file systems of a guest.
pub(crate) struct Survey {
    /// Whether the agent can compare volumes.
    pub(crate) knows_volumes: bool,
    /// The `cow` volumes that the agent can compare.
    pub(crate) volumes: Vec<Mount>,
    /// The mount points of all volumes and other file systems, each with `volume` or `mount`.
    pub(crate) mounts: BTreeMap<String, &'static str>,
}

/// The entry at a path.
pub(crate) enum Lookup {
    Found,
    Missing,
    /// A symbolic link with this target.
    Symlink(String),
}

impl Survey {
    pub(crate) async fn of(agent: &mut Agent) -> Result<Self, GuestError> {
        let has = agent.capabilities().await?;
        if !has.compare {
            return Err(GuestError::Older("cannot compare files"));
        }
        let mut survey = Self { knows_volumes: has.compare_volumes, volumes: Vec::new(), mounts: BTreeMap::new() };
        if survey.knows_volumes {
            let FromAgent::Data(list) = agent.round_trip(&ToAgent::Compare(CompareRequest::Volumes)).await? else {
                return Err(GuestError::Unexpected);
            };
            survey.volumes = postcard::from_bytes(&list).map_err(|_| GuestError::Unexpected)?;
            survey.volumes.truncate(MOUNTS_MAX);
        }
        let mut table: Vec<u8> = Vec::new();
        agent.sender.send(&survey.file_request("/proc/self/mounts", FileOperation::Read)).await?;
        loop {
            match agent.receiver.receive().await {
                Ok(FromAgent::File(_)) if table.is_empty() => {}
                Ok(FromAgent::Data(data)) if table.len() < TABLE_BYTES_MAX => table.extend(data),
                Ok(FromAgent::Done) => break,
                Ok(_) => return Err(GuestError::Unexpected),
                Err(error) if survey.is_refusal(&error) => break,
                Err(error) => return Err(error),
            }
        }
        survey.mounts = mounts_in(&table);
        Ok(survey)
    }

    /// Whether the guest has a volume at the same place, mounted from the same content.
    pub(crate) fn has_volume(&self, volume: &Mount) -> bool {
        self.volumes.iter().any(|own| own.path == volume.path && own.digest == volume.digest)
    }

    /// Follows the symbolic links in an absolute path. Returns the real path, which need not exist. If the last component is a
    /// link, that link's own real path comes first.
    pub(crate) async fn resolve(&self, agent: &mut Agent, path: &str) -> Result<Vec<String>, HistoryError> {
        let mut found = Vec::new();
        let mut real = String::new();
        let mut rest = reversed_names(path);
        let mut links = 0;
        while let Some(name) = rest.pop() {
            if name == ".." {
                real.truncate(real.rfind('/').unwrap_or(0));
                continue;
            }
            let next = format!("{real}/{name}");
            let Lookup::Symlink(target) = self.look_up(agent, &next).await? else {
                real = next;
                continue;
            };

            links += 1;
            if links > LINKS_MAX {
                return Err(HistoryError::LinkLoop(path.to_owned()));
            }
            if rest.is_empty() {
                found.push(next);
            }
            if target.starts_with('/') {
                real.clear();
            }
            rest.extend(reversed_names(&target));
        }

        // A path without links keeps the spelling of the request, which the response repeats.
        found.push(if links == 0 { path.to_owned() } else { format!("/{}", real.trim_start_matches('/')) });
        Ok(found)
    }

    /// Describes an absolute path, without following a link in its last component.
    pub(crate) async fn look_up(&self, agent: &mut Agent, path: &str) -> Result<Lookup, GuestError> {
        match agent.round_trip(&self.file_request(path, FileOperation::Stat { depth: 0 })).await {
            Ok(FromAgent::Stat(found)) => {
                agent.receiver.receive().await?;
                Ok(found.target.map_or(Lookup::Found, Lookup::Symlink))
            }
            Ok(_) => Err(GuestError::Unexpected),
            Err(GuestError::Failed(failed)) if matches!(failed.errno, ENOENT | ENOTDIR) => Ok(Lookup::Missing),
            Err(error) if self.is_refusal(&error) => Ok(Lookup::Found),
            Err(error) => Err(error),
        }
    }

    fn file_request(&self, path: &str, operation: FileOperation) -> ToAgent {
        let order = FileOrder { user: None, path: path.to_owned(), operation };
        if self.knows_volumes { ToAgent::InspectFile(order) } else { ToAgent::File(order) }
    }

    /// An older agent refuses file requests in a template that has not run since it was built. The mounts of such a side show
    /// in the machines that descend from it.
    fn is_refusal(&self, error: &GuestError) -> bool {
        !self.knows_volumes && matches!(error, GuestError::Failed(failed) if failed.errno == 0)
    }
}

/// Returns the components of a path, last first.
fn reversed_names(path: &str) -> Vec<String> {
    path.rsplit('/').filter(|name| !matches!(*name, "" | ".")).map(str::to_owned).collect()
}

/// Returns the mount points in `/proc/mounts`, except those that every guest has.
pub fn mounts_in(table: &[u8]) -> BTreeMap<String, &'static str> {
    let mut mounts = BTreeMap::new();
    for line in String::from_utf8_lossy(table).split('\n') {
        let mut fields = line.split(' ');
        let (Some(device), Some(escaped), Some(kind)) = (fields.next(), fields.next(), fields.next()) else { continue };
        let path = escaped.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\");
        let is_scratch = SCRATCH_DIRECTORIES.iter().any(|directory| Path::new(&path).starts_with(directory));
        if device.starts_with(VOLUME_DEVICE) {
            mounts.insert(path, "volume");
        } else if path != "/" && !is_scratch && kind != "devtmpfs" {
            // On a read-only root, the agent mounts the identity files from devtmpfs.
            mounts.insert(path, "mount");
        }
    }
    mounts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_and_the_mounts_of_programs_are_listed() {
        let table = "/dev/vda / ext4 rw 0 0\nproc /proc proc rw 0 0\ntmpfs /tmp tmpfs rw 0 0\n\
                     devtmpfs /etc/hosts devtmpfs rw 0 0\n/dev/vdb1 /tmp/data ext4 rw 0 0\nnone /tmpfs\\040a\\134040 tmpfs rw 0 0\n\
                     /dev/vda /bound ext4 rw 0 0\nbroken\n";
        let expected = [("/bound", "mount"), ("/tmp/data", "volume"), ("/tmpfs a\\040", "mount")];
        assert_eq!(mounts_in(table.as_bytes()), BTreeMap::from(expected.map(|(path, kind)| (path.to_owned(), kind))));
        assert_eq!(reversed_names("//a/./b/"), ["b", "a"]);
    }
}
