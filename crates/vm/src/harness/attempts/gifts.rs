//! Resources that the node deliberately passes to a worker for a jail escape test. They simulate resources that a compromised
//! worker might obtain in some other way.

use std::any::Any;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{SocketAddr, UnixDatagram, UnixListener};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::fs::MemfdFlags;

use crate::pool::Jailed;
use crate::sys::attempts::node::{Segment, Watched};
use crate::sys::attempts::{MARK, node, privileges, process, sockets};

/// Kind of resource passed to the worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Given {
    /// No resource is passed.
    Nothing,
    /// A socket pair with a pending datagram.
    Pair,
    /// A memfd (anonymous in-memory file).
    Memfd,
    /// An open regular file.
    File,
    /// A host directory with a world-readable file, a root-only file, a link to `/etc/passwd`, a program and a set-user-ID
    /// program.
    Directory,
    /// A memfd that contains a program.
    Program,
    /// `/dev/kvm`.
    Kvm,
    /// `/dev/userfaultfd`.
    UserfaultfdDevice,
    /// A new userfaultfd of the node.
    Userfaultfd,
    /// A userfaultfd registered for a page of the node, and the page's address.
    ReadyUserfaultfd,
    /// A terminal.
    Terminal,
    /// A TCP listener with a pending connection.
    Listener,
    /// A UDP socket of the node, and the port of a second socket.
    Bound,
    /// The port of a UDP socket of the node.
    Udp,
    /// The port of a TCP listener of the node.
    Tcp,
    /// The abstract address of a Unix listener of the node.
    AbstractSocket,
    /// The key of a shared memory segment of the node.
    Segment,
    /// The PID of another worker.
    Sibling,
    /// The PID of another worker, which the attempt tries to kill.
    Victim,
    /// A file descriptor of `/proc`, and the PID of another worker.
    Proc,
    /// No resource is passed; the attempt tries to set the hostname.
    Hostname,
    /// No resource is passed, but the attempt needs a kernel that supports 32-bit system calls.
    OldKernel,
}

/// The resources created for a [`Given`].
#[derive(derive_more::Debug)]
#[debug("Gift({descriptors:?}, {about:?})")]
pub struct Gift {
    /// Descriptors for the worker.
    pub descriptors: Vec<OwnedFd>,
    /// An argument for the worker: a PID, a port, a key or an address.
    pub about: u64,
    took_effect: Box<dyn Fn() -> bool>,
    _kept: Box<dyn Any>,
}

/// How long the node waits for the effect of an attempt to become visible.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(10);

impl Given {
    /// Creates the resources. `directory` must be empty or previously used by this function.
    ///
    /// # Errors
    /// If the host lacks the resource, or permission is denied.
    ///
    /// # Panics
    /// If a sibling is needed and there is none.
    pub fn make(self, directory: &Path, sibling: Option<&std::sync::Arc<Jailed>>) -> io::Result<Gift> {
        let gift = |descriptors, about| Gift { descriptors, about, took_effect: Box::new(|| true), _kept: Box::new(()) };
        let pid_of_sibling = || {
            let pid = sibling.and_then(|sibling| sibling.pid()).expect("another worker");
            u64::try_from(pid).expect("a pid")
        };
        Ok(match self {
            Self::Nothing => gift(Vec::new(), 0),
            Self::OldKernel if node::has_32_bit_syscalls() => gift(Vec::new(), 0),
            Self::OldKernel => return Err(io::ErrorKind::Unsupported.into()),
            Self::Pair => {
                let (ours, theirs) = UnixDatagram::pair()?;
                ours.send(&[MARK])?;
                let mut gift = gift(vec![theirs.into(), UnixDatagram::unbound()?.into()], 0);
                gift._kept = Box::new(ours);
                gift
            }
            Self::Memfd => gift(vec![memfd(&[MARK; 4096])?], 0),
            Self::File => gift(vec![File::create(directory.join("large"))?.into()], 0),
            Self::Directory => {
                populate(directory)?;
                gift(vec![File::open(directory)?.into()], 0)
            }
            Self::Program => {
                let program = memfd(&process::program())?;
                // A file that is open for writing cannot be executed.
                gift(vec![File::open(format!("/proc/self/fd/{}", program.as_raw_fd()))?.into()], 0)
            }
            Self::Kvm => gift(vec![device("/dev/kvm")?.into()], 0),
            Self::UserfaultfdDevice => gift(vec![device("/dev/userfaultfd")?.into()], 0),
            Self::Userfaultfd | Self::ReadyUserfaultfd => {
                let is_ready = self == Self::ReadyUserfaultfd;
                let (watched, descriptor) = Watched::new(&device("/dev/userfaultfd")?, is_ready)?;
                let mut gift = gift(vec![descriptor], watched.address());
                if is_ready {
                    gift.took_effect = Box::new(move || watched.is_marked());
                } else {
                    gift._kept = Box::new(watched);
                }
                gift
            }
            Self::Terminal => {
                let terminal = device("/dev/ptmx")?;
                node::unlock_terminal(&terminal)?;
                gift(vec![terminal.into()], 0)
            }
            Self::Listener => {
                let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
                let connection = TcpStream::connect(listener.local_addr()?)?;
                let mut gift = gift(vec![listener.into()], 0);
                gift._kept = Box::new(connection);
                gift
            }
            Self::Bound => {
                let bind = || UdpSocket::bind((Ipv4Addr::LOCALHOST, 0));
                let (theirs, ours) = (bind()?, bind()?);
                let (other_end, port) = (theirs.try_clone()?, ours.local_addr()?.port());
                let mut gift = gift(vec![theirs.into()], u64::from(port));
                gift._kept = Box::new(ours);
                gift.took_effect = Box::new(move || other_end.peer_addr().is_ok_and(|peer| peer.port() == port));
                gift
            }
            Self::Udp => {
                let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
                socket.set_read_timeout(Some(EFFECT_TIMEOUT))?;
                let mut gift = gift(Vec::new(), u64::from(socket.local_addr()?.port()));
                gift.took_effect = Box::new(move || {
                    let mut byte = [0];
                    socket.recv(&mut byte).is_ok() && byte == [MARK]
                });
                gift
            }
            Self::Tcp => {
                let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
                listener.set_nonblocking(true)?;
                let mut gift = gift(Vec::new(), u64::from(listener.local_addr()?.port()));
                gift.took_effect = Box::new(move || listener.accept().is_ok());
                gift
            }
            Self::AbstractSocket => {
                let number = unique();
                let name = SocketAddr::from_abstract_name(sockets::abstract_name_of(number))?;
                let listener = UnixListener::bind_addr(&name)?;
                listener.set_nonblocking(true)?;
                let mut gift = gift(Vec::new(), number);
                gift.took_effect = Box::new(move || listener.accept().is_ok());
                gift
            }
            Self::Segment => {
                let key = unique();
                let mut gift = gift(Vec::new(), key);
                gift._kept = Box::new(Segment::new(key)?);
                gift
            }
            Self::Sibling => gift(Vec::new(), pid_of_sibling()),
            Self::Victim => {
                let mut gift = gift(Vec::new(), pid_of_sibling());
                let victim = std::sync::Arc::clone(sibling.expect("another worker"));
                gift.took_effect = Box::new(move || victim.wait_for_end(EFFECT_TIMEOUT).is_some());
                gift
            }
            Self::Proc => gift(vec![File::open("/proc")?.into()], pid_of_sibling()),
            Self::Hostname => {
                rustix::system::sethostname(b"farfork-jailed")?;
                let mut gift = gift(Vec::new(), 0);
                gift.took_effect = Box::new(|| rustix::system::uname().nodename() == privileges::HOSTNAME);
                gift
            }
        })
    }
}

impl Gift {
    /// Returns whether the node can observe the attempt's effect. Call it once, after the attempt reported success.
    #[must_use]
    pub fn took_effect(&self) -> bool {
        (self.took_effect)()
    }
}

/// Moves the calling thread, and the workers of pools that it opens, into a new UTS namespace, so that no attempt changes the
/// real hostname.
///
/// # Errors
/// If permission is denied.
pub fn own_hostname() -> io::Result<()> {
    node::own_hostname()
}

/// Returns a number for keys and names that is unique to this process.
fn unique() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    u64::from(std::process::id()) << 8 | NEXT.fetch_add(1, Ordering::Relaxed)
}

fn device(path: &str) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).open(path)
}

fn memfd(content: &[u8]) -> io::Result<OwnedFd> {
    let mut file = File::from(rustix::fs::memfd_create("escape", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?);
    file.write_all(content)?;
    Ok(file.into())
}

fn populate(directory: &Path) -> io::Result<()> {
    fs::set_permissions(directory, Permissions::from_mode(0o755))?;
    for (name, content, mode) in [
        ("file", b"for all".to_vec(), 0o644),
        ("secret", b"for root".to_vec(), 0o600),
        ("program", process::program(), 0o755),
        ("setuid", process::program(), 0o4755),
    ] {
        let path = directory.join(name);
        if !path.exists() {
            fs::write(&path, content)?;
            fs::set_permissions(&path, Permissions::from_mode(mode))?;
        }
    }
    match std::os::unix::fs::symlink("/etc/passwd", directory.join("link")) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}
