//! Rejected join attempts, and data directories that a node refuses to start from.

use std::fs;
use std::io::{Read, Seek, SeekFrom, Write};

use super::stage::Cluster;
use crate::support::eventually;

/// Arguments for a node that is expected to fail at startup.
const START: [&str; 9] =
    ["node", "--fake-engine", "", "--listen", "127.0.0.1:0", "--socket", "/nonexistent/s", "--output", "json"];

#[test]
fn join_token_admits_one_named_node_once() {
    let mut cluster = Cluster::unstarted_with_fakes("doors", 4);
    cluster.init(0);
    let token = cluster.token(0, "node-1", true);
    let refused = |cluster: &Cluster, host, token: &str| {
        let said = cluster.offline(host, &["cluster", "join", token, "--output", "json"]);
        assert_ne!(said.code, Some(0), "{said:?}");
        (said.code.unwrap(), said.err)
    };
    // Joining fails with a corrupt token, a token of another cluster, or a name that is taken.
    let (code, err) = refused(&cluster, 1, &token[..token.len() - 3]);
    assert!(code == 2 && err.contains("invalid join token"), "{err}");
    let mut other = Cluster::unstarted_with_fakes("others", 1);
    other.init(0);
    let foreign = other.token(0, "node-1", true);
    // The token's CA is not the CA of the cluster at that address.
    let (mixed_code, mixed) = refused(&cluster, 1, &with_address_of(&token, &foreign));
    assert!(mixed_code == 3 && mixed.contains("trust"), "{mixed}");
    let taken = cluster.node(0).cli(&["cluster", "token", "node-0", "--output", "json"]);
    assert_eq!((taken.code, &*taken.error_code()), (Some(4), "REFUSED"), "{taken:?}");
    // The token works only once.
    assert_eq!(cluster.offline(1, &["cluster", "join", &token]).code, Some(0));
    let (code, err) = refused(&cluster, 2, &token);
    assert!(code == 4 && err.contains("used"), "{err}");
    let again = cluster.offline(1, &["cluster", "join", &token, "--output", "json"]);
    assert!(again.code == Some(4) && again.err.contains("already belongs to a cluster member"), "{again:?}");
    cluster.start(1);
    cluster.wait_for_nodes(2, 2);
    // Joining fails if no member of the cluster is reachable.
    let late = cluster.token(0, "node-3", false);
    cluster.crash(0);
    cluster.crash(1);
    let (code, err) = refused(&cluster, 3, &late);
    assert!(code == 3, "{err}");
}

/// Returns a token with the addresses of `ours` and the CA of `theirs`.
fn with_address_of(ours: &str, theirs: &str) -> String {
    use membership::token::JoinToken;
    let (ours, theirs): (JoinToken, JoinToken) = (ours.parse().unwrap(), theirs.parse().unwrap());
    JoinToken { addresses: ours.addresses, ..theirs }.to_string()
}

#[test]
fn data_directory_is_exclusive_and_a_wiped_node_rejoins_with_a_new_id() {
    let mut cluster = Cluster::with_fakes("wiped", 3, 3);
    let data = cluster.node(1).path().join("data");
    let second = std::process::Command::new(crate::support::PROGRAM)
        .args(["node", "--fake-engine", "", "--listen", "127.0.0.1:0", "--socket", "/nonexistent/s", "--data"])
        .arg(&data)
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&second.stderr).into_owned();
    assert!(second.status.code() == Some(4) && said.contains("another node"), "{said}");
    // Deleting the data directory loses the node's ID. Remove the old node, and join a new node under the same name.
    cluster.crash(1);
    fs::remove_dir_all(cluster.directory(1).join("data")).unwrap();
    eventually("the node is marked lost", || cluster.row(0, 1)["life"] == "lost");
    let before = cluster.row(0, 1)["id"].clone();
    cluster.node(2).json(&["node", "rm", "node-1"]);
    cluster.add_node(1, true);
    cluster.wait_for_nodes(3, 3);
    assert_ne!(cluster.row(0, 1)["id"], before);
}

/// Corruption is reported. The directory is left unchanged and is never treated as new.
#[test]
fn corrupt_data_directory_is_rejected_and_left_unchanged() {
    let mut cluster = Cluster::with_fakes("damage", 1, 1);
    cluster.crash(0);
    let data = cluster.directory(0).join("data");
    let whole: Vec<(&str, Vec<u8>)> = ["cluster.json", "ca.pem", "raft.redb", "node.pem"]
        .into_iter()
        .map(|file| (file, fs::read(data.join(file)).unwrap()))
        .collect();
    for (file, bytes) in &whole {
        let path = data.join(file);
        let starts = |what: &str| {
            let said = cluster.offline(0, &START);
            assert_eq!(said.code, Some(4), "{file} {what}: {said:?}");
            assert!(said.err.contains("remedy"), "{said:?}");
        };
        fs::write(&path, &bytes[..bytes.len() / 2]).unwrap();
        starts("is truncated");
        // The refused start must not reinitialize the truncated file. For `raft.redb`, check only that it has not shrunk:
        // opening it may rewrite its header and extend it to its original length.
        let left = fs::read(&path).unwrap();
        let is_left = if *file == "raft.redb" { left.len() >= bytes.len() / 2 } else { left == bytes[..bytes.len() / 2] };
        assert!(is_left, "{file} is left as it was");
        let mut foreign = bytes.clone();
        foreign[..8].copy_from_slice(b"NOTTHIS!");
        fs::write(&path, &foreign).unwrap();
        starts("has a foreign header");
        if *file != "cluster.json" && *file != "node.pem" {
            fs::remove_file(&path).unwrap();
            starts("is missing");
        }
        fs::write(&path, bytes).unwrap();
    }
    // Corrupt the pages after the Raft log's header.
    let log = data.join("raft.redb");
    let mut file = fs::File::options().read(true).write(true).open(&log).unwrap();
    let len = file.metadata().unwrap().len();
    let mut flipped = 0;
    for at in (4096..len).step_by(4096) {
        let mut byte = [0];
        file.seek(SeekFrom::Start(at + 100)).unwrap();
        file.read_exact(&mut byte).unwrap();
        if byte[0] != 0 {
            file.seek(SeekFrom::Start(at + 100)).unwrap();
            file.write_all(&[byte[0] ^ 0xFF]).unwrap();
            flipped += 1;
        }
    }
    drop(file);
    assert!(flipped > 0);
    let said = cluster.offline(0, &START);
    assert_eq!(said.code, Some(4), "{said:?}");
    // With the files restored, the node starts.
    for (file, bytes) in &whole {
        fs::write(data.join(file), bytes).unwrap();
    }
    cluster.start(0);
    cluster.wait_for_nodes(1, 1);
}
