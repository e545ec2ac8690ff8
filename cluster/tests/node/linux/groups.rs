//! Machines that join and leave private networks while they run, and operations on the groups that those connect.

use rustix::process::{Signal, kill_process};
use serde_json::Value;
use vm::harness::count;

use super::in_time;
use super::private::{address_of, member_field, refusal, run};
use super::router::router_of;
use super::world::{ECHO_PORT, Guest, NAMED, PUBLIC, Protocol, Uplink, World, words};
use crate::support::{Node, eventually};

const UPLINKS: [Uplink; 2] = [Uplink::Taps, Uplink::Router];

/// A group of an echo server `db` and its client `app`.
struct Pair<'a> {
    network: String,
    db: Guest<'a>,
    app: Guest<'a>,
}

impl<'a> Pair<'a> {
    /// Starts the group on the network `back`. `flags` are those of `app`.
    fn start(world: &'a World, host: usize, flags: &str) -> Self {
        run(world.node(), "network create back --internal");
        let db = world.fork(&format!("--name db --join back --on node-{host}"));
        let app = world.fork(&format!("--join back --alias app {flags}"));
        db.run("serve()");
        Self { network: "back".to_owned(), db, app }
    }

    /// Runs a command line that starts one copy.
    fn copy(node: &'a Node, line: &str) -> Self {
        let copy = run(node, line)["copies"][0].take();
        let guest = |service: &str| {
            let member = copy["members"].as_array().unwrap().iter().find(|member| member["service"] == service);
            Guest { node, id: member.unwrap_or_else(|| panic!("{copy}"))["machine"].as_str().unwrap().to_owned() }
        };
        Self { network: copy["network"].as_str().unwrap().to_owned(), db: guest("db"), app: guest("app") }
    }

    fn branch(&self, flags: &str) -> Self {
        Self::copy(self.db.node, &format!("network branch {} {flags}", self.network))
    }

    /// Asserts that the group runs on a host, and that the connection `reader` from `app` to `db` is still open.
    #[track_caller]
    fn assert_continues_on(&self, world: &World, host: usize) {
        let id = world.cluster.row(0, host)["id"].take();
        assert_eq!(member_field(world.node(), &self.network, "node"), [id.clone(), id]);
        assert_eq!(self.app.value("reader.send()"), "echo");
    }

    fn kill(self) {
        run(self.db.node, &format!("network kill {}", self.network));
    }
}

#[test]
fn real_running_machine_joins_and_leaves_networks() {
    let Some(mut world) = World::new("joining", &UPLINKS) else { return };
    world.start("");
    world.provide_python();
    let node = world.node();
    run(node, "network create front");
    run(node, "network create back --internal");

    for (host, uplink) in UPLINKS.into_iter().enumerate() {
        println!("on the node with {uplink:?}");
        let db = world.fork(&format!("--name db --join back --on node-{host}"));
        let app = world.fork(&format!("--name app --on node-{host}"));
        db.run("serve()");
        assert_eq!(refusal(node, "network connect absent app"), "UNKNOWN_NETWORK");

        let address = run(node, "network connect back app --alias Old_name.1")["address"].as_str().unwrap().to_owned();
        assert_eq!([db.value("resolve('old_name.1')"), db.value("resolve('app')")], [address.as_str(); 2]);
        app.run("reader = Reader('db')");
        app.assert_reach(PUBLIC, ECHO_PORT, &[Protocol::Tcp], false, "an internal network");

        run(node, "network connect front app");
        app.run(&format!("outside = Reader('{PUBLIC}')"));
        assert_eq!(app.value("reader.send()"), "echo", "after it has got a way out");

        run(node, "network disconnect back app");
        assert_eq!(db.value("resolve('app')"), "");
        app.assert_reach(&address_of(&db), ECHO_PORT, &[Protocol::Tcp], false, "a network that it has left");
        assert_eq!(app.value("outside.send()"), "echo");
        assert!(run(node, "network disconnect front app")["address"].is_null());
        app.assert_reach(PUBLIC, ECHO_PORT, &[Protocol::Tcp], false, "after it has left the network that gave it a way out");

        assert_eq!(run(node, "network connect back app --alias new")["address"], address.as_str());
        assert_eq!(app.value("reader.send()"), "echo");
        assert_eq!(db.value("resolve('old_name.1')"), "");

        let router = router_of(world.cluster.node(host)).unwrap();
        kill_process(router, Signal::KILL).unwrap();
        eventually("the router has restarted", || router_of(world.cluster.node(host)).is_some_and(|new| new != router));
        in_time("the new router knows the alias", || db.value("resolve('new')") == address);

        node.json(&["pause", &app.id]);
        node.json(&["resume", &app.id]);
        assert_eq!(db.value("resolve('new')"), address, "after a pause");

        let copies = run(node, "network branch back");
        let copy = &copies["copies"][0];
        let is_app = |member: &&Value| member["address"] == address.as_str();
        let twin = copy["members"].as_array().unwrap().iter().find(is_app).unwrap()["machine"].as_str().unwrap();
        let copied = copy["network"].as_str().unwrap();
        run(node, &format!("network disconnect {copied} {twin}"));
        node.json(&["pause", &app.id]);
        assert_eq!(refusal(node, &format!("network connect back {twin}")), "REFUSED", "a paused member keeps its address");
        node.json(&["resume", &app.id]);
        run(node, &format!("network kill {copied}"));
        node.json(&["kill", twin]);
        run(node, "network kill back");
    }

    for (flags, keeps_way_out) in [("--join front", false), ("--join front --network", true)] {
        let member = world.fork(flags).id;
        node.json(&["pause", &member]);
        node.json(&["resume", &member]);
        assert_eq!(run(node, &format!("network disconnect front {member}"))["has_way_out"], keeps_way_out, "{flags}");
    }
}

#[test]
fn real_group_keeps_its_connection_in_every_operation() {
    let Some(mut world) = World::new("group", &UPLINKS) else { return };
    world.start("");
    world.provide_python();
    let node = world.node();
    let group = Pair::start(&world, 1, &format!("--network --deny {NAMED}"));
    group.app.run(&format!("reader = Reader('db'); outside = Reader('{PUBLIC}')"));

    let copy = group.branch("--on node-0");
    copy.assert_continues_on(&world, 0);
    assert_is_a_copy(&copy.app, &group.app);
    assert_copies_are_isolated(&world, &copy, 0);
    copy.kill();
    assert_copies_are_isolated(&world, &group, 1);
    assert_eq!(group.app.value("outside.send()"), "echo", "the original keeps its connections to the outside");
    assert_eq!(run(node, "network ls")["networks"].as_array().unwrap().len(), 1, "copies end with their machines");

    run(node, "network pause back");
    assert_eq!(member_field(node, "back", "node"), [Value::Null, Value::Null]);
    run(node, "network resume back --on node-0");
    group.assert_continues_on(&world, 0);

    let refused = node.cli(&words("move db"));
    assert!(refused.err.contains("farfork network move back"), "{refused:?}");
    run(node, "network move back --on node-1");
    group.assert_continues_on(&world, 1);

    group.db.run("version = 1");
    run(node, "network checkpoint back");
    group.db.run("version = 2");
    assert_eq!(group.app.value("reader.send()"), "echo");
    run(node, "network rollback back");
    assert_eq!(group.db.value("version"), "1");
    group.assert_continues_on(&world, 1);
    group.app.assert_reach(NAMED, ECHO_PORT, &[Protocol::Tcp], false, "the deny list after a rollback");

    // The members have ended, so the group may start on either node.
    run(node, "network kill back");
    run(node, "network rollback back");
    run(node, "network move back --on node-0");
    run(node, "network rollback back");
    group.assert_continues_on(&world, 0);
    run(node, "network move back --on node-1");
    assert_eq!(run(node, "network ls")["networks"].as_array().unwrap().len(), 1, "the successors have left their copy");

    run(node, "network snapshot back saved");
    assert_eq!(refusal(node, "network snapshot back saved"), "NAME_TAKEN");
    let fork = Pair::copy(node, "network fork saved --on node-0");
    let templates = node.cli(&["template", "ls"]).out;
    let member = templates.split_whitespace().find(|name| name.starts_with("saved.")).unwrap();
    assert_eq!(refusal(node, &format!("template rm {member}")), "REFUSED");
    run(node, "network snapshots rm saved");
    assert!(!node.cli(&words("template ls")).out.contains("saved."));
    fork.assert_continues_on(&world, 0);
    fork.kill();

    run(node, "node drain node-1");
    in_time("the node is drained", || node.cli(&["node", "ls"]).out.contains("up, drained"));
    group.assert_continues_on(&world, 0);
}

#[test]
fn real_stream_survives_branches_only_with_the_common_pause() {
    let Some(mut world) = World::new("stream", &[Uplink::Router]) else { return };
    world.start("");
    world.provide_python();

    // Each copy is the parent of the next, so that the stream passes through all branches.
    let mut group = Pair::start(&world, 0, "");
    group.app.run("stream = Stream('db')");
    for round in 0..count(8, 100) {
        let copy = group.branch("");
        assert_eq!(group.app.value("stream.state()"), "flowing", "the parent of branch {round}");
        std::mem::replace(&mut group, copy).kill();
        assert_eq!(group.app.value("stream.state()"), "flowing", "branch {round}");
    }
    group.kill();
    run(world.node(), "network rm back");

    world.cluster.node_env.push(("FARFORK_TEST_WITHOUT", "common-pause".into()));
    world.restart("");
    let group = Pair::start(&world, 0, "");
    group.app.run("stream = Stream('db')");

    // A copy is intact if no block happened to pass between its two captures, so one branch proves nothing.
    let breaks_a_copy = |round: u32| {
        assert_eq!(group.app.value("stream.state()"), "flowing", "the parent of branch {round}");
        let copy = group.branch("");
        let state = copy.app.value("stream.state(2)");
        copy.kill();
        state != "flowing"
    };
    assert!((0..20).any(breaks_a_copy), "the stream has survived all branches without the common pause");
}

/// Both have the connection `outside`, and may not reach [`NAMED`].
fn assert_is_a_copy(copy: &Guest<'_>, original: &Guest<'_>) {
    let both = |expression: &str| [copy, original].map(|guest| guest.value(expression));
    let [names, original_names] = both("socket.gethostname(), resolve(socket.gethostname() + '.back'), resolve('db.back')");
    assert_eq!(names, original_names);
    assert_eq!(names.matches("10.240.").count(), 2, "{names}");
    let [id, original_id] = both("open('/etc/machine-id').read()");
    assert_ne!(id, original_id);

    assert_eq!(copy.value("outside.wait()"), "ECONNABORTED");
    copy.assert_reach(PUBLIC, ECHO_PORT, &[Protocol::Tcp], true, "the way out of a copy");
    copy.assert_reach(NAMED, ECHO_PORT, &[Protocol::Tcp], false, "the deny list of a copy");
}

/// Branches a group on its own host, where the copy has the same addresses.
fn assert_copies_are_isolated(world: &World, group: &Pair<'_>, host: usize) {
    let copy = group.branch("");
    copy.assert_continues_on(world, host);
    assert_eq!(address_of(&copy.db), address_of(&group.db));

    world.node().json(&["kill", &copy.db.id]);
    copy.app.assert_reach(&address_of(&group.db), ECHO_PORT, &[Protocol::Tcp, Protocol::Udp], false, "the original's server");
    group.assert_continues_on(world, host);
    copy.kill();
}
