//! Asks a guest for the mounts and symbolic links that a diff or merge has to know. Its responses are not trusted.

use std::collections::{BTreeMap, BTreeSet};

use agent::client::{GuestError, old_agents};
use agent::compare::{CompareRequest, HOSTS, SCRATCH_DIRECTORIES, is_system_path, split_hosts};
use agent::protocol::{FromAgent, ToAgent};
use agent::sandbox::{FileOperation, FileOrder, Stat};
use types::volume::{MOUNTS_MAX, Mount};

use crate::error::HistoryError;
use crate::guest::Agent;

/// Maximum size of a guest's table of mounts or of hosts.
const TABLE_BYTES_MAX: usize = 16 << 20;
/// Prefix of the devices of volumes.
const VOLUME_DEVICE: &str = "/dev/vdb";
/// Maximum number of symbolic links to follow, as in Linux.
const LINKS_MAX: usize = 40;
/// Option of the overlay that adds the CA for secrets to a guest's bundle. The agent removes it during a comparison.
const TRUST_OVERLAY: &str = "upperdir=/dev/.farfork-ca/";
/// Types of file systems whose files only show the state of the kernel.
const KERNEL_TYPES: [&str; 8] = ["binfmt_misc", "cgroup", "cgroup2", "devpts", "mqueue", "nsfs", "proc", "sysfs"];
/// The bits of a Linux file mode that give the type, and their values for a socket and a directory.
const TYPE_MASK: u32 = 0o170_000;
const SOCKET: u32 = 0o140_000;
const DIRECTORY: u32 = 0o040_000;
const ENOENT: i32 = 2;
const ENOTDIR: i32 = 20;

/// The file systems of a guest.
pub(crate) struct Survey {
    /// Whether the agent can compare volumes.
    pub(crate) knows_volumes: bool,
    /// Whether the agent compares scratch directories, /etc/hosts and extended attributes.
    pub(crate) sees_everything: bool,
    /// The volumes that the agent can compare.
    pub(crate) volumes: Vec<Mount>,
    /// The mount points of all volumes and other file systems, each with `volume` or `mount`.
    pub(crate) mounts: BTreeMap<String, &'static str>,
    /// Those of the mount points below which programs can store files.
    pub(crate) writable: BTreeSet<String>,
}

/// A line of `/proc/mounts`.
struct Mounted {
    path: String,
    /// `volume` or `mount`.
    kind: &'static str,
    is_writable: bool,
}

/// The files that an older agent does not compare.
pub(crate) struct Unseen {
    /// The files in scratch directories, without times that reading changes.
    scratch: BTreeMap<String, Stat>,
    hosts: Vec<u8>,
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
        let mut survey = Self {
            knows_volumes: has.compare_volumes,
            sees_everything: has.complete_copies,
            volumes: Vec::new(),
            mounts: BTreeMap::new(),
            writable: BTreeSet::new(),
        };
        if survey.knows_volumes {
            let FromAgent::Data(list) = agent.round_trip(&ToAgent::Compare(CompareRequest::Volumes)).await? else {
                return Err(GuestError::Unexpected);
            };
            survey.volumes = postcard::from_bytes(&list).map_err(|_| GuestError::Unexpected)?;
            survey.volumes.truncate(MOUNTS_MAX);
        }

        let mut table: Vec<u8> = Vec::new();
        match survey.read(agent, "/proc/self/mounts", TABLE_BYTES_MAX as u64, |piece| table.extend_from_slice(piece)).await {
            Err(error) if !survey.is_refusal(&error) => return Err(error),
            _ => {}
        }
        survey.mounts = mounts_in(&table);
        survey.writable = parse_mounts(&table).into_iter().filter(|mount| mount.is_writable).map(|mount| mount.path).collect();
        Ok(survey)
    }

    /// Passes the pieces of a file to `take`, and returns its length. Fails if that exceeds `bytes_max`.
    pub(crate) async fn read(
        &self,
        agent: &mut Agent,
        path: &str,
        bytes_max: u64,
        mut take: impl FnMut(&[u8]),
    ) -> Result<u64, GuestError> {
        let FromAgent::File(_) = agent.round_trip(&self.file_request(path, FileOperation::Read)).await? else {
            return Err(GuestError::Unexpected);
        };

        let mut bytes = 0;
        while let Some(piece) = agent.receiver.next_piece().await? {
            bytes += piece.len() as u64;
            if bytes > bytes_max {
                return Err(GuestError::Unexpected);
            }
            take(&piece);
        }
        Ok(bytes)
    }

    /// Describes the files that an older agent does not compare. `None` if it refuses the requests.
    pub(crate) async fn unseen(&self, agent: &mut Agent) -> Result<Option<Unseen>, GuestError> {
        let mut hosts: Vec<u8> = Vec::new();
        match self.read(agent, HOSTS, TABLE_BYTES_MAX as u64, |piece| hosts.extend_from_slice(piece)).await {
            Err(error) if self.is_refusal(&error) => return Ok(None),
            Ok(_) | Err(GuestError::Failed(_)) => {}
            Err(error) => return Err(error),
        }

        let mut scratch = BTreeMap::new();
        for directory in SCRATCH_DIRECTORIES {
            let request = self.file_request(directory, FileOperation::Stat { depth: u32::MAX });
            for (path, mut file) in old_agents::listing(agent, &request).await? {
                file.times[0] = (0, 0);
                if file.mode & TYPE_MASK == DIRECTORY {
                    file.times = [(0, 0); 3];
                    file.size = 0;
                }
                if file.mode & TYPE_MASK != SOCKET && !is_system_path(path.as_bytes()) {
                    scratch.insert(path, file);
                }
            }
        }
        Ok(Some(Unseen { scratch, hosts: split_hosts(&hosts).shared }))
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

impl Unseen {
    /// Returns the paths at which another side differs.
    pub(crate) fn differences(&self, other: &Self) -> BTreeSet<String> {
        let all = self.scratch.keys().chain(other.scratch.keys());
        let mut paths: BTreeSet<String> =
            all.filter(|path| self.scratch.get(*path) != other.scratch.get(*path)).cloned().collect();
        if self.hosts != other.hosts {
            paths.insert(HOSTS.to_owned());
        }
        paths
    }
}

/// Returns the components of a path, last first.
fn reversed_names(path: &str) -> Vec<String> {
    path.rsplit('/').filter(|name| !matches!(*name, "" | ".")).map(str::to_owned).collect()
}

/// Returns the mount points in `/proc/mounts`, except those that every guest has.
pub fn mounts_in(table: &[u8]) -> BTreeMap<String, &'static str> {
    parse_mounts(table).into_iter().map(|mount| (mount.path, mount.kind)).collect()
}

fn parse_mounts(table: &[u8]) -> Vec<Mounted> {
    let mut mounts = Vec::new();
    for line in String::from_utf8_lossy(table).split('\n') {
        let mut fields = line.split(' ');
        let (Some(device), Some(escaped), Some(kind)) = (fields.next(), fields.next(), fields.next()) else { continue };
        let path = escaped.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\");
        let options = fields.next().unwrap_or_default();
        if options.contains(TRUST_OVERLAY) {
            continue;
        }
        let is_read_only = options.split(',').any(|option| option == "ro");
        let is_writable = !is_read_only && !KERNEL_TYPES.contains(&kind);

        let is_scratch = SCRATCH_DIRECTORIES.contains(&path.as_str()) && matches!(kind, "tmpfs" | "overlay");
        if device.starts_with(VOLUME_DEVICE) {
            mounts.push(Mounted { path, kind: "volume", is_writable });
        } else if path != "/" && !is_scratch && !is_system_path(path.as_bytes()) && kind != "devtmpfs" {
            // On a read-only root, the agent mounts the identity files from devtmpfs.
            mounts.push(Mounted { path, kind: "mount", is_writable });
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

    #[test]
    fn only_mounts_that_store_files_are_writable() {
        let table = "/dev/vdb1 /ro ext4 ro,noatime 0 0\nproc /jail/proc proc rw 0 0\nnone /tmp/inner tmpfs rw,errors=ro 0 0\n\
                     overlay /etc/ssl/certs overlay rw,upperdir=/dev/.farfork-ca/upper 0 0\n";
        let found: Vec<bool> = parse_mounts(table.as_bytes()).iter().map(|mount| mount.is_writable).collect();
        assert_eq!(found, [false, false, true]);
    }
}
