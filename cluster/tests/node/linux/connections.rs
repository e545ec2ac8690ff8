//! Open TCP connections of machines that are branched, moved or resumed.

use super::world::{Guest, PUBLIC, Uplink, World};

#[test]
fn real_outside_connections_end_at_once_in_a_branch_and_after_a_move_or_a_resume() {
    let uplinks = [Uplink::Taps, Uplink::Router];
    let Some(mut world) = World::new("connections", &uplinks) else { return };
    world.start("");
    world.provide_python();
    let node = world.node();
    let connect = format!("outside = Reader('{PUBLIC}')");

    for (host, uplink) in uplinks.into_iter().enumerate() {
        let here = format!("node-{host}");
        let guest = world.fork(&format!("--network --on {here}"));
        guest.run(&format!("serve(); inside = Reader('127.0.0.1'); {connect}"));

        for flags in ["--network", ""] {
            let branch = guest.branch(flags);
            assert_only_outside_has_ended(&branch, &format!("{uplink:?}: branch {flags}"));
            assert_eq!(guest.value("outside.send()"), "echo", "{uplink:?}: the parent of branch {flags}");
            branch.kill();
        }

        node.json(&["pause", &guest.id]);
        node.json(&["resume", &guest.id, "--on", &here]);
        assert_only_outside_has_ended(&guest, &format!("{uplink:?}: resume"));

        guest.run(&connect);
        node.json(&["move", &guest.id, "--on", &format!("node-{}", 1 - host)]);
        assert_only_outside_has_ended(&guest, &format!("{uplink:?}: move"));
        guest.assert_reaches("any.test", "after the move");
        guest.kill();
    }
}

/// Nothing is sent on the outside connection, so its reader stays blocked unless the connection was destroyed.
fn assert_only_outside_has_ended(guest: &Guest<'_>, context: &str) {
    assert_eq!(guest.value("outside.wait(), inside.send()"), "ECONNABORTED echo", "{context}");
}
