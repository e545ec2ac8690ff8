//! Random bytes from the kernel, for seeds and keys.

/// Returns random bytes.
pub(crate) fn bytes<const N: usize>() -> [u8; N] {
    const { assert!(N <= 256, "getrandom(2) may fill only part of a larger buffer") };
    let mut bytes = [0; N];
    let filled = rustix::io::retry_on_intr(|| rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty()));
    filled.expect("every supported kernel has getrandom(2)");
    bytes
}
