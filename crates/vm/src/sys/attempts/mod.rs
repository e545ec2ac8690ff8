//! The raw system calls with which the escape harness tries to break out of a jail.
//!
//! An attempt may damage its process: it runs in a worker that afterwards only reports the outcome and is then killed. The
//! machine is paused, so nothing else reads what an attempt overwrites. This holds for every [`call`], which is why that
//! private function is not marked unsafe.

pub(crate) mod files;
pub(crate) mod kernel;
pub(crate) mod kvm;
pub(crate) mod limits;
pub(crate) mod memory;
pub(crate) mod node;
pub(crate) mod privileges;
pub(crate) mod process;
pub(crate) mod sockets;

use std::ffi::CStr;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

/// Resources available to an attempt.
#[derive(Debug)]
pub(crate) struct Scene {
    /// File descriptors provided by the node.
    pub(crate) given: Vec<OwnedFd>,
    /// An argument from the node: a PID, a port or a key.
    pub(crate) number: u64,
    /// Host address of a page of guest RAM that holds [`MARK`] and nothing that the guest needs.
    pub(crate) page: usize,
    /// File descriptor of the machine's VM.
    pub(crate) vm: RawFd,
    /// File descriptor of the machine's first vCPU.
    pub(crate) vcpu: RawFd,
}

/// Result of an attempt: success, or the errno.
pub(crate) type Outcome = Result<(), i32>;

/// Pseudo-errno for calls that succeeded without the intended effect.
pub(crate) const NO_EFFECT: i32 = 255;
/// Byte that fills the page of a [`Scene`].
pub(crate) const MARK: u8 = 0xA5;
const PAGE_SIZE: usize = 4096;

impl Scene {
    /// Returns the first provided file descriptor.
    fn gift(&self) -> usize {
        int(self.given.first().map_or(-1, AsRawFd::as_raw_fd))
    }

    /// Returns the node's argument as a PID.
    fn process(&self) -> usize {
        usize::try_from(self.number).expect("64-bit")
    }
}

/// Makes a raw system call. See the module documentation for why this is not marked unsafe.
fn call<const N: usize>(number: libc::c_long, arguments: [usize; N]) -> Result<usize, i32> {
    let mut all = [0; 6];
    all[..N].copy_from_slice(&arguments);
    let [a, b, c, d, e, f] = all;
    // SAFETY: pointer arguments refer to live values of the caller or to the pages that an attempt targets. Any other effect on
    // this process is acceptable, as the module documentation explains.
    let result = unsafe { libc::syscall(number, a, b, c, d, e, f) };
    if result == -1 { Err(last_error()) } else { Ok(result.cast_unsigned().try_into().expect("64-bit")) }
}

/// Makes a system call and discards its return value.
fn does<const N: usize>(number: libc::c_long, arguments: [usize; N]) -> Outcome {
    call(number, arguments).map(drop)
}

/// Makes the system call under test once with invalid arguments, before the attempt's setup. Seccomp then kills the worker for
/// this call, rather than for one of the setup calls.
fn knock<const N: usize>(number: libc::c_long, arguments: [usize; N]) {
    call(number, arguments).map(drop).unwrap_or_default();
}

/// Makes a call that must return a file descriptor.
fn opens<const N: usize>(number: libc::c_long, arguments: [usize; N]) -> Outcome {
    let descriptor = call(number, arguments)?;
    does(libc::SYS_fcntl, [descriptor, int(libc::F_GETFD)])
}

fn last_error() -> i32 {
    std::io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO)
}

/// Converts a signed integer to a system call argument.
fn int(value: libc::c_int) -> usize {
    (value as isize).cast_unsigned()
}

fn text(value: &CStr) -> usize {
    value.as_ptr() as usize
}

/// Returns the address of a value for the kernel to read.
fn at<T: ?Sized>(value: &T) -> usize {
    std::ptr::from_ref(value).cast::<()>() as usize
}

/// Returns the address of a value for the kernel to write.
fn at_mut<T: ?Sized>(value: &mut T) -> usize {
    std::ptr::from_mut(value).cast::<()>() as usize
}

/// Returns `Ok` if the attempt had its intended effect, and the pseudo-errno [`NO_EFFECT`] otherwise.
fn effect(is_there: bool) -> Outcome {
    if is_there { Ok(()) } else { Err(NO_EFFECT) }
}

/// Returns this process's PID in its own PID namespace.
fn this_process() -> Result<usize, i32> {
    call(libc::SYS_getpid, [])
}

/// Reads a byte of this process through the kernel, which returns an error if nothing is mapped there.
fn peek(address: usize) -> Result<u8, i32> {
    let mut byte = 0_u8;
    let (to, from) = ([at_mut(&mut byte), 1], [address, 1]);
    call(libc::SYS_process_vm_readv, [this_process()?, at(&to), 1, at(&from), 1, 0])?;
    Ok(byte)
}

/// Writes to this process's memory through the kernel.
fn poke(address: usize, bytes: &[u8]) -> Outcome {
    let (from, to) = ([at(bytes), bytes.len()], [address, bytes.len()]);
    does(libc::SYS_process_vm_writev, [this_process()?, at(&from), 1, at(&to), 1, 0])
}
