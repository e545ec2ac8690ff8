//! `/init` of a guest's initial RAM disk.
#![forbid(unsafe_code)]

#[global_allocator]
static ALLOCATOR: agent::Allocator = agent::Allocator;

fn main() -> std::process::ExitCode {
    agent::guest::main()
}
