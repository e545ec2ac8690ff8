//! Zygote binary for this crate's tests. In production, the node's own binary runs the zygote.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    vm::worker::zygote::main()
}
