//! Handling of nodes with an incompatible protocol version.

use std::assert_matches;
use std::fs;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use control::state::format::NEWEST;
use identity::{Identity, Role, Root, Trust};
use membership::carrier::ALPN_RAFT;
use membership::forward::ALPN_API;
use membership::join::Reply;
use membership::token::JoinToken;
use node::DataDirectory;
use node::fake::FakeEngine;
use node::quic::Credentials;
use pages::client::NoResponse;
use pages::endpoint::Tuning;
use pages::{Client, LinkError, join};
use types::NodeId;
use uuid::Uuid;

use super::stage::Cluster;
use crate::support::DEADLINE;

fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work)
}

#[test]
fn join_request_of_another_version_is_rejected_with_the_reason() {
    let mut cluster = Cluster::unstarted_with_fakes("versions", 2);
    cluster.init(0);
    let token = cluster.token(0, "node-1", true);
    let parsed: JoinToken = token.parse().unwrap();
    let stranger = Identity::generate(NodeId::from_uuid(Uuid::now_v7()), Role::Learner).unwrap();
    let refusal_of = |request: &[u8]| {
        let ask = || {
            let request = Bytes::copy_from_slice(request);
            block_on(join::ask(&stranger, parsed.addresses[0], parsed.fingerprint(), request, DEADLINE))
        };
        let answer = cluster.run_in(1, ask).unwrap();
        let Reply::Refused { message, remedy } = postcard::from_bytes(&answer).unwrap() else { panic!("{answer:?}") };
        format!("{message}; {remedy}")
    };

    // The node refuses a join request with an unknown protocol version, and join requests that it cannot parse.
    for (request, why) in
        [(&[2, 9, 9, 9][..], "version 2"), (&[0xFF; 4], "cannot be read"), (&[], "cannot be read"), (&[1], "cannot be read")]
    {
        let refusal = refusal_of(request);
        assert!(refusal.contains(why) && refusal.contains("same version"), "{refusal}");
    }

    // A request to join with a wrong secret, followed by the log format of its sender.
    let join_with = |format: &[u8]| refusal_of(&[&[1, 0, 1, b'n'][..], &[7; 32][..], format].concat());
    assert!(join_with(&[NEWEST]).contains("token is invalid"));
    for other in [&[][..], &[NEWEST - 1], &[NEWEST + 1]] {
        let refusal = join_with(other);
        assert!(
            refusal.contains(&format!("the cluster has log format {NEWEST}")) && refusal.contains("stop all nodes"),
            "{refusal}"
        );
    }

    // The refused requests have not used up the join token.
    assert_eq!(cluster.offline(1, &["cluster", "join", &token]).code, Some(0));
}

#[test]
fn nodes_have_the_labels_that_stored_jobs_require() {
    let directory = tempfile::tempdir().unwrap();
    let data = DataDirectory::open(directory.path()).unwrap();
    let (engine, _) = FakeEngine::start("".parse().unwrap(), &data, &Credentials::open(&data, None).unwrap()).unwrap();

    let labels = membership::labels::of_node(&*engine);
    for format in 2..=4 {
        assert_eq!(labels[&format!("farfork-job-format-{format}")], "yes");
    }
}

#[test]
fn program_prints_its_log_format() {
    let printed = Command::new(env!("CARGO_BIN_EXE_farfork")).args(["node", "--print-log-format"]).output().unwrap();
    assert!(printed.status.success(), "{printed:?}");
    assert_eq!(printed.stdout, format!("{NEWEST}\n").as_bytes());
}

#[test]
fn member_with_another_protocol_is_rejected_without_harm() {
    let mut cluster = Cluster::with_fakes("protocols", 3, 3);
    let address = cluster.address(0).parse().unwrap();
    // Act as a member with a valid certificate and a later protocol version.
    cluster.crash(2);
    let data = cluster.directory(2).join("data");
    let read = |file: &str| fs::read(data.join(file)).unwrap();
    let identity = Identity::from_pem(&read("node.pem"), &read("node.key")).unwrap();
    let trust = Trust::new();
    trust.join(Root::from_pem(&read("ca.pem")).unwrap());
    let ask = |alpn: Vec<u8>| {
        let (identity, trust) = (&identity, &trust);
        let work = move || {
            block_on(async {
                let client = Client::new(identity, trust, &Tuning::default()).unwrap();
                let way = client.way(identity, &alpn, address, None, true).unwrap();
                way.ask(Bytes::from_static(&[0xFF; 64]), 1 << 20, Duration::from_secs(10)).await
            })
        };
        cluster.run_in(2, work)
    };
    for alpn in [ALPN_RAFT, ALPN_API] {
        let later = [&alpn[..alpn.len() - 1], b"2"].concat();
        let refused = ask(later);
        let Err(NoResponse::NotSent(error)) = refused else { panic!("{refused:?}") };
        assert_matches!(error, LinkError::OtherProtocol { .. });
        assert!(error.to_string().contains("does not support") && error.remedy().contains("same version"), "{error}");
    }
    // With the current version even a garbage request gets a response.
    assert!(ask(ALPN_RAFT.to_vec()).is_ok());
    cluster.start(2);
    cluster.wait_for_nodes(3, 3);
}
