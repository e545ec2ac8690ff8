//! Fuzz targets, like [`node::fuzzing`], for Raft messages, join requests, references to secrets and guests' mount tables. The
//! targets for jobs are in [`jobs::fuzzing`].

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use consensus::wire;
use control::command::{Command, Key};
use control::state::ImageKey;
use machines::merges::survey::mounts_in;
use membership::join;
use membership::token::JoinToken;
use node::fuzzing::Target;
pub use storage::fuzzing::note as store_note;
use types::{Digest, Name, NodeId, Tenant};
use uuid::Uuid;

/// All targets of this module.
pub const TARGETS: [Target; 6] = [
    ("join", join_request),
    ("join_token", token),
    ("raft_message", raft_message),
    ("secret_header", secret_header),
    ("guest_mounts", guest_mounts),
    ("store_note", store_note),
];

/// Decodes a join request, which unauthenticated clients can send to a voter, and a reply, which a new node takes from anyone.
pub fn join_request(bytes: &[u8]) {
    if let Ok(reply) = join::decode_reply(bytes) {
        assert_eq!(join::decode_reply(&postcard::to_vec(&reply).expect("a reply serializes")).ok(), Some(reply));
    }
    if let Ok(request) = join::read(bytes) {
        let again = postcard::to_vec(&request).expect("serialization cannot fail");
        assert_eq!(join::read(&again).ok(), Some(request));
    }
}

/// Parses a join token given by a user.
pub fn token(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    if let Ok(token) = text.parse::<JoinToken>() {
        assert_eq!(token.to_string().parse(), Ok(token));
    }
}

/// Fills in the references to secrets in a header's value. A secret appears only where it is named.
pub fn secret_header(bytes: &[u8]) {
    let template = String::from_utf8_lossy(bytes).replace('\0', "");
    if let Ok(filled) = tenants::secrets::fill(&template, |name| Ok(if name == "a" { "\0" } else { "" })) {
        assert!(filled.matches('\0').count() <= template.matches("secrets.a}").count() && filled.len() <= template.len());
    }
}

/// Parses a guest's `/proc/mounts`. Each line is parsed on its own, so a malformed one cannot hide another mount.
pub fn guest_mounts(bytes: &[u8]) {
    let by_line: BTreeMap<_, _> = bytes.split(|byte| *byte == b'\n').flat_map(mounts_in).collect();
    assert_eq!(mounts_in(bytes), by_line);
}

/// Decodes a message from another member.
pub fn raft_message(bytes: &[u8]) {
    if let Ok(request) = wire::decode::<wire::Request>(bytes) {
        let once = wire::encode(&request);
        let twice = wire::decode::<wire::Request>(&once).expect("a re-encoded request decodes");
        assert_eq!(wire::encode(&twice), once);
    }
    if let Ok(response) = wire::decode::<wire::Response>(bytes) {
        let once = wire::encode(&response);
        let twice = wire::decode::<wire::Response>(&once).expect("a re-encoded response decodes");
        assert_eq!(wire::encode(&twice), once);
    }
}

fn sample_token() -> JoinToken {
    let (addresses, authority) = (vec![SocketAddr::from((Ipv4Addr::LOCALHOST, 7117))], Digest::of(b"an authority"));
    JoinToken {
        addresses,
        authority,
        name: Name::parse("node-2").expect("the name is valid"),
        secret: [7; 32],
        is_reusable: false,
    }
}

fn sample_proposal() -> wire::Request {
    let key = ImageKey { tenant: Tenant::default_tenant(), digest: Digest::of(b"an image") };
    let (node, epoch) = (NodeId::from_uuid(Uuid::max()), types::Epoch(9));
    let command = Command::Report {
        node,
        incarnation: 3,
        progress: vec![(key.clone(), epoch, 40)],
        gone: vec![(key, epoch)],
        ended: Vec::new(),
        local: None,
    };
    wire::Request::Propose { key: Some(Key(Uuid::max())), command }
}

/// Returns seeds for the corpora: the target, the seed's name, and bytes that the target accepts.
#[must_use]
pub fn seeds() -> Vec<(&'static str, &'static str, Vec<u8>)> {
    let join_requests = join::requests().map(|(name, request)| ("join", name, request));
    let seeds = vec![
        ("join_token", "token", sample_token().to_string().into_bytes()),
        ("secret_header", "references", b"Bearer ${secrets.a}:${e2b.secrets.b}".to_vec()),
        ("guest_mounts", "volume", b"/dev/vda / ext4 rw 0 0\nproc /proc proc rw 0 0\n/dev/vdb1 /data ext4 rw 0 0\n".to_vec()),
        ("guest_mounts", "escapes", b"none /a\\040b\\011\\012\\134 tmpfs rw 0 0\nnone /\xff devtmpfs\nbroken".to_vec()),
        ("raft_message", "alive", wire::encode(&wire::Request::Alive { incarnation: 7 })),
        ("raft_message", "propose", wire::encode(&sample_proposal())),
        (
            "raft_message",
            "answered",
            wire::encode(&wire::Response::EntryResult(control::CommandResponse::Granted(types::Epoch(7)))),
        ),
        ("raft_message", "heard", wire::encode(&wire::Response::Heard(wire::Registration::Unknown { above: 3 }))),
    ];
    seeds.into_iter().chain(join_requests).collect()
}
