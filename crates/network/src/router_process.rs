//! The router's process: its start by the node, and its main function.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;

use router::channel;
use router::protocol::FromRouter;
use rustix::net::sockopt::{self, Timeout};
use rustix::net::{AddressFamily, SocketFlags, SocketType};

/// Timeout for the router to enter its jail, and later to take a message. It is then replaced.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Runs the router on the socket at its standard input. Must be called before any thread has been started.
pub fn router_main() -> ExitCode {
    let stdin = io::stdin();
    let control = stdin.as_fd();
    let seed = fastrand::u64(..);

    let jailed = rustix::io::ioctl_fionbio(control, true).map_err(io::Error::from).and_then(|()| vm::jail::router::enter());
    let report = FromRouter::Started(jailed.as_ref().copied().map_err(ToString::to_string));
    let served = channel::send(control, &report, &[]).and(jailed).and_then(|()| router::process::serve(control, seed));

    match served {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("farfork router: {error}");
            ExitCode::FAILURE
        }
    }
}

/// A running router. It exits with the thread that has started it, and is killed when this is dropped.
pub(crate) struct RouterProcess {
    child: Child,
    /// The blocking socket for its messages.
    pub(crate) control: OwnedFd,
}

impl RouterProcess {
    /// Starts a router, and waits until it is in its jail.
    pub(crate) fn start() -> io::Result<Self> {
        let (control, its) = rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        sockopt::set_socket_timeout(&control, Timeout::Send, Some(TIMEOUT))?;
        sockopt::set_socket_timeout(&control, Timeout::Recv, Some(TIMEOUT))?;

        let child = {
            use std::os::unix::process::CommandExt;

            let mut command = Command::new("/proc/self/exe");
            // In a group of its own, the router outlives a Ctrl-C, during which the node still saves its machines.
            command.arg0("farfork").arg("router").process_group(0).env_clear();
            command.stdin(its).stdout(Stdio::null()).spawn()?
        };
        let process = Self { child, control };

        match channel::receive(&process.control, &mut [0; 1024])? {
            (FromRouter::Started(Ok(())), _) => {}
            (FromRouter::Started(Err(why)), _) => return Err(io::Error::other(why)),
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }
        sockopt::set_socket_timeout(&process.control, Timeout::Recv, None)?;
        Ok(process)
    }

    /// Kills the router unless it has exited, and describes its exit.
    pub(crate) fn stop(&mut self) -> String {
        // This fails only if the process has already been reaped.
        let _ = self.child.kill();
        self.child.wait().map_or_else(|error| error.to_string(), |status| status.to_string())
    }
}

impl Drop for RouterProcess {
    fn drop(&mut self) {
        self.stop();
    }
}
