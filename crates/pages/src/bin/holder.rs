//! A standalone image server (holder) for tests with hostile peers. Every trusted peer may read every image.
//!
//! `holder CERTIFICATE...` trusts these PEM files and prints its address, its image's digest and its certificate. For each line
//! of stdin it then prints its peak resident bytes and its counters. It exits when stdin is closed.
#![forbid(unsafe_code)]

use std::io::BufRead;
use std::sync::Arc;
use std::time::Duration;

use identity::{Certificate, Identity, Role, Trust};
use pages::Server;
use pages::endpoint::{Limits, Tuning};
use pages::fakes::{MemoryImage, MemoryStore, OpenGate};
use pages::server::Setup;
use types::{NodeId, Tenant};
use uuid::Uuid;

fn main() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("failed to start the runtime");
    let _inside = runtime.enter();
    let identity =
        Identity::generate(NodeId::from_uuid(Uuid::now_v7()), Role::Learner).expect("failed to generate an identity");
    let trust = Trust::new();
    for path in std::env::args().skip(1) {
        let certificate = Certificate::from_pem(&std::fs::read(path).expect("unreadable file")).expect("invalid certificate");
        trust.add(&certificate, [Tenant::default_tenant()]).expect("failed to trust the peer");
    }
    let image = MemoryImage::patterned(Tenant::default_tenant(), 1024);
    let digest = image.digest();
    let setup = Setup {
        listen: "127.0.0.1:0".parse().expect("valid address"),
        identity: &identity,
        trust,
        store: Arc::new(MemoryStore::new(OpenGate, [image])),
        services: Vec::new(),
        tuning: Tuning::default(),
        limits: Limits { response_timeout: Duration::from_secs(2), ..Limits::default() },
    };
    let server = Server::start(setup).expect("failed to start the server");
    println!("{}", server.address());
    println!("{digest}");
    println!("{}", identity.certificate_pem());
    println!("ready");
    for _ in std::io::stdin().lock().lines() {
        println!("{} {:?}", peak_bytes(), server.counters());
    }
}

/// Returns this process's peak resident memory in bytes. Reporting the current value would miss spikes between two reports.
fn peak_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").expect("/proc is mounted");
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("status has VmHWM");
    let kib: u64 = peak.trim().trim_end_matches(" kB").parse().expect("VmHWM is a number");
    kib << 10
}
