//! Links unoptimised test builds at a fixed address. Relocating their 400,000 pointers would take over half the time of a
//! command, and the tests run about 10,000. All other builds stay position-independent.

use std::env;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");

    let is_test_build = env::var_os("CARGO_FEATURE_TESTING").is_some();
    let is_debug = env::var("PROFILE").is_ok_and(|profile| profile == "debug");
    if is_test_build && is_debug {
        println!("cargo::rustc-link-arg=-no-pie");
    }
}
