use std::collections::BTreeMap;

use api::ErrorCode;
use control::Tick;
use control::state::{Hold, Image, ImageFacts, NodeFacts, Resources, Rights, Role};
use types::{CpuProfile, Digest, Epoch, Name};
use uuid::Uuid;

use super::*;

/// Number of machines that each node has room for.
const ROOM: u64 = 10;

/// Returns the ID of test node `number`. The IDs differ only in their first digits, so that an ID suffix matches several nodes.
fn id(number: u8) -> NodeId {
    NodeId::from_uuid(Uuid::from_u128((u128::from(number) << 120) | 0xabcd_abcd))
}

fn address(number: u8) -> SocketAddr {
    ([192, 0, 2, number], 7117).into()
}

fn key() -> ImageKey {
    ImageKey { tenant: Tenant::default(), digest: Digest::of(b"image") }
}

/// Returns a state with nodes 1 to 3 and the template `python`. The nodes in `holders` have a complete copy of its image.
fn cluster(holders: &[u8]) -> State {
    let profile =
        CpuProfile { vendor: "GenuineIntel".into(), family: 6, model: 1, cpuid: Digest::of(&[1]), tsc_khz: 2_000_000 };
    let mut state = State::default();
    for number in 1..=3 {
        let facts = NodeFacts {
            name: Name::parse(&format!("node-{number}")).unwrap(),
            address: address(number),
            profile: profile.clone(),
            labels: BTreeMap::new(),
            capacity: Resources { memory_bytes: 1 << 30, cpu_millis: 1000, machines: ROOM },
        };
        let node = Node {
            facts,
            life: Life::Up,
            incarnation: 1,
            registered: Tick::default(),
            role: Role::Voter,
            is_cordoned: false,
            is_draining: false,
            lease: None,
            local: Resources::default(),
        };
        state.nodes.insert(id(number), node);
    }
    let settled = |number: &u8| (id(*number), Holder { epoch: Epoch(1), percent: 100, sources: Vec::new(), hold: Hold::Kept });
    let facts = ImageFacts { profile, data_bytes: 1 << 20, working_set_bytes: 1 << 20, dirty_bytes: 1 << 20 };
    state.images.insert(key(), Image { facts, holders: holders.iter().map(settled).collect(), stranded: None, unneeded: None });
    state.templates.insert((Tenant::default(), Name::parse("python").unwrap()), key().digest);
    state
}

fn with(mut state: State, number: u8, change: impl FnOnce(&mut Node)) -> State {
    change(state.nodes.get_mut(&id(number)).unwrap());
    state
}

fn template(name: &str, count: u64) -> ForkRequest {
    ForkRequest { count, ..ForkRequest::of(ForkSource::Template(name.to_owned())) }
}

fn machine() -> ForkRequest {
    ForkRequest::of(ForkSource::Machine("abcd".to_owned()))
}

fn on(node: &str, request: ForkRequest) -> ForkRequest {
    ForkRequest { on: Some(node.to_owned()), ..request }
}

fn admin() -> Caller {
    Caller::of_host(0, true, true)
}

/// Calls `route` repeatedly as node 1, starting at `stage`, until it returns a route that starts children. Addresses are
/// resolved without DNS. Returns that route and the number of linearizable reads that the stages required.
fn follow(
    caller: &Caller,
    state: Option<&State>,
    mut stage: Stage,
    request: &ForkRequest,
) -> Result<(Route, usize), OperationError> {
    let mut reads = 0;
    loop {
        reads += usize::from(state.is_some_and(|state| stage.is_linearizable(request, state)));
        let cluster = state.map(|state| (id(1), Arc::new(state.clone())));
        let next = route(Facts { caller, cluster, loads: &Loads::new(), stage: &stage }, request)?;
        stage = match next {
            Route::Next(stage) => stage,
            Route::Resolve(address) => Stage::Resolved(address.clone(), vec![address.literal().unwrap()]),
            Route::Unstarted { image, .. } => Stage::AtOnce(image),
            last => return Ok((last, reads)),
        };
    }
}

fn describe(route: &Route) -> String {
    let number = |node: &NodeId| (1..=3).find(|number| id(*number) == *node).unwrap();
    match route {
        Route::Next(_) | Route::Resolve(_) | Route::Unstarted { .. } => unreachable!("`follow` does not stop at these routes"),
        Route::Here => "here".to_owned(),
        Route::Leased(_) => "leased".to_owned(),
        Route::Holder { node, .. } => format!("holder {}", number(node)),
        Route::Placed(placement) => {
            let counts: Vec<u64> = placement.parts.iter().map(|(_, part)| part.count).collect();
            format!("placed {counts:?}")
        }
        Route::Member { node, .. } => format!("member {}", number(node)),
        Route::Offer { node, .. } => format!("offer {}", number(node)),
        Route::Peer(address) => format!("peer {address}"),
    }
}

#[test]
fn routes_and_their_linearizable_reads() {
    let (here, there) = (cluster(&[1]), cluster(&[2]));
    let cordoned = with(cluster(&[1, 2]), 1, |node| node.is_cordoned = true);
    let holder_cordoned = with(cluster(&[2]), 2, |node| node.is_cordoned = true);
    let python = || template("python", 1);
    let digest = |digest: Digest| ForkRequest::of(ForkSource::Image(digest.to_string()));
    let retry = Stage::Named { node: id(2), is_retry: true };
    let cases = [
        ("standalone", None, Stage::New, python(), "here", 0),
        ("standalone, address", None, Stage::New, on("192.0.2.2:7117", python()), "peer 192.0.2.2:7117", 0),
        ("machine", Some(&here), Stage::New, machine(), "here", 0),
        ("unknown digest", Some(&here), Stage::New, digest(Digest::of(b"other")), "here", 0),
        ("unknown template", Some(&here), Stage::New, template("ruby", 1), "here", 1),
        ("template found by the read", Some(&here), Stage::Lookup, python(), "leased", 1),
        ("local template", Some(&here), Stage::New, python(), "leased", 0),
        ("local digest", Some(&here), Stage::New, digest(key().digest), "leased", 0),
        ("lease too small", Some(&here), Stage::Shortcut(key()), python(), "holder 1", 0),
        ("template on another node", Some(&there), Stage::New, python(), "holder 2", 0),
        ("this node is cordoned", Some(&cordoned), Stage::New, python(), "holder 2", 0),
        ("the only holder is cordoned", Some(&holder_cordoned), Stage::New, python(), "placed [1]", 1),
        ("the holder started nothing", Some(&there), Stage::Placement(key()), python(), "placed [1]", 1),
        ("several children", Some(&here), Stage::New, template("python", 2), "placed [2]", 1),
        ("more than one node's processors", Some(&here), Stage::New, template("python", ROOM + 1), "placed [4, 4, 3]", 1),
        (
            "no quorum",
            Some(&there),
            Stage::NoQuorum(Box::new(OperationError::Invalid(String::new()).body())),
            python(),
            "here",
            0,
        ),
        ("member by name", Some(&here), Stage::New, on("node-2", python()), "member 2", 1),
        ("member by ID", Some(&here), Stage::New, on(&id(3).to_string(), python()), "member 3", 1),
        ("member by address", Some(&here), Stage::New, on("192.0.2.2:7117", python()), "member 2", 1),
        ("this node by name", Some(&there), Stage::New, on("node-1", python()), "member 1", 1),
        ("retry on a node closed since", Some(&holder_cordoned), retry, on("node-2", python()), "member 2", 1),
        ("machine, on this node", Some(&here), Stage::New, on("node-1", machine()), "here", 0),
        ("machine, on a member", Some(&here), Stage::New, on("node-2", machine()), "offer 2", 0),
        ("address of no member", Some(&here), Stage::New, on("192.0.2.9:7117", python()), "peer 192.0.2.9:7117", 0),
    ];
    for (name, state, stage, request, expected, expected_reads) in cases {
        let (route, reads) = follow(&admin(), state, stage, &request).unwrap_or_else(|error| panic!("{name}: {error}"));
        assert_eq!((describe(&route).as_str(), reads), (expected, expected_reads), "{name}");
    }
}

#[test]
fn refusals() {
    let admin = admin();
    let user = Caller::of_user(&Name::parse("ann").unwrap(), &Rights { tenant: Some(Tenant::default()), ..Rights::ALL });
    let (open, no_holder) = (cluster(&[1]), cluster(&[]));
    let lost = with(cluster(&[1]), 2, |node| node.life = Life::Lost);
    let draining = with(cluster(&[1]), 2, |node| node.is_draining = true);
    let python = || template("python", 1);
    let remote = ForkRequest::of(ForkSource::Remote(RemoteSource { image: key().digest.to_string(), holders: Vec::new() }));
    let too_large = ForkRequest { count: 2, limit_bytes: Some(1 << 40), ..python() };
    let bad_address = NodeError::from("node-2".parse::<NodeAddress>().unwrap_err()).code();
    let cases = [
        ("remote image with `on`", &admin, Some(&open), on("node-2", remote), NodeError::RemoteElsewhere.code()),
        ("address from a tenant's user", &user, Some(&open), on("192.0.2.2:7117", python()), ErrorCode::Forbidden),
        ("the same, standalone", &user, None, on("192.0.2.2:7117", python()), ErrorCode::Forbidden),
        ("name, standalone", &admin, None, on("node-2", python()), bad_address),
        ("unknown node", &admin, Some(&open), on("node-9", python()), ErrorCode::UnknownNode),
        ("ambiguous node", &admin, Some(&open), on("abcdabcd", python()), ErrorCode::AmbiguousId),
        ("lost node", &admin, Some(&lost), on("node-2", python()), ErrorCode::Unreachable),
        ("draining node", &admin, Some(&draining), on("node-2", python()), ErrorCode::Refused),
        ("no room", &admin, Some(&open), too_large, ErrorCode::NoPlace),
    ];
    for (name, caller, state, request, expected) in cases {
        let Err(error) = follow(caller, state, Stage::New, &request) else { panic!("{name}: not refused") };
        assert_eq!(error.code(), expected.as_str(), "{name}: {error}");
    }
    let result = follow(&admin, Some(&no_holder), Stage::New, &python());
    assert!(matches!(result, Err(OperationError::Cluster(ClusterError::ImageLost))));
}

#[test]
fn placement_names_holders_and_reports_unplaced_children() {
    let placement = place(&cluster(&[1]), &Loads::new(), &key(), &template("python", 3 * ROOM + 4)).unwrap();
    assert_eq!(placement.opens.len(), 2);
    assert_eq!(placement.unplaced.unwrap().id, "4 nowhere");
    for (node, part) in placement.parts {
        assert_eq!((part.count, part.tenant), (ROOM, Some(key().tenant.to_string())));
        match part.from {
            ForkSource::Image(digest) => assert_eq!((node, digest), (id(1), key().digest.to_string())),
            ForkSource::Remote(remote) => assert!(node != id(1) && !remote.holders.is_empty()),
            other => panic!("unexpected source {other:?}"),
        }
    }
}

#[test]
fn local_routes_release_the_state() {
    let (caller, state) = (admin(), Arc::new(cluster(&[1])));
    for request in [template("python", 1), machine()] {
        let facts =
            Facts { caller: &caller, cluster: Some((id(1), Arc::clone(&state))), loads: &Loads::new(), stage: &Stage::New };
        let _route = route(facts, &request).unwrap();
        assert_eq!(Arc::strong_count(&state), 1);
    }
}

#[test]
fn children_that_do_not_fit_are_offered_to_the_holders_if_they_may_wait() {
    let state = with(cluster(&[1, 3]), 3, |node| node.facts.capacity.memory_bytes *= 2);
    let shares = |request: ForkRequest| {
        let cluster = Some((id(1), Arc::new(state.clone())));
        let facts = Facts { caller: &admin(), cluster, loads: &Loads::new(), stage: &Stage::Placement(key()) };
        match route(facts, &request).unwrap() {
            Route::Unstarted { parts, .. } => parts.into_iter().map(|(node, part)| (node, part.count)).collect(),
            _ => Vec::new(),
        }
    };

    assert_eq!(shares(template("python", 100)), [(id(1), 33), (id(3), 67)]);
    for request in [
        template("python", 3 * ROOM),
        ForkRequest { limit_bytes: Some(1 << 20), ..template("python", 100) },
        ForkRequest { env: [("A".to_owned(), "b".to_owned().into())].into(), ..template("python", 100) },
    ] {
        assert_eq!(shares(request), []);
    }
}

#[test]
fn unused_lease_is_room_for_a_fork() {
    let machines = |machines| Resources { machines, ..Resources::default() };
    let lease =
        control::state::CapacityLease { epoch: Epoch(1), resources: machines(3), base: machines(0), until: Tick::default() };
    let state = with(cluster(&[1, 2, 3]), 1, |node| (node.lease, node.local) = (Some(lease), machines(1)));
    let fits = |count| match follow(&admin(), Some(&state), Stage::New, &template("python", count)).unwrap().0 {
        Route::Placed(placement) => placement.unplaced.is_none(),
        other => panic!("{}", describe(&other)),
    };
    assert_eq!([3 * ROOM - 1, 3 * ROOM].map(fits), [true, false]);
}

#[test]
fn children_with_a_network_go_to_a_node_that_has_one() {
    let state = with(cluster(&[1, 2, 3]), 3, |node| drop(node.facts.labels.insert(labels::NAT.to_owned(), "yes".to_owned())));
    let mut request = ForkRequest { network: true, ..template("python", 1) };
    request.terms.egress = Some(api::wire::Egress::default());
    let routed = |state: &State| describe(&follow(&admin(), Some(state), Stage::New, &request).unwrap().0);
    assert_eq!(routed(&state), "holder 3");
    assert_eq!(routed(&cluster(&[1, 2, 3])), "leased", "without any, the node says what it lacks");
}

#[test]
fn children_of_a_failed_node_go_to_the_others() {
    let nodes = |count, failed: &[NodeId]| {
        let placement = place_elsewhere(&cluster(&[1, 2, 3]), &Loads::new(), &key(), &template("python", count), failed)?;
        Some(placement.parts.iter().map(|(node, _)| *node).collect::<Vec<_>>())
    };
    assert_eq!(nodes(2, &[id(2)]), Some(vec![id(1), id(3)]));
    assert_eq!(nodes(ROOM + 1, &[id(1), id(2)]), None);
}

#[test]
fn busy_node_sends_a_child_to_an_idle_holder() {
    let (state, caller) = (Arc::new(cluster(&[1, 2])), Caller::of_host(0, true, true));
    let loads = Loads::from([(id(1), control::place::Load { busy_millis: u64::MAX, ..Default::default() })]);
    let next = |stage| {
        let facts = Facts { caller: &caller, cluster: Some((id(1), Arc::clone(&state))), loads: &loads, stage: &stage };
        route(facts, &template("python", 1)).unwrap()
    };
    let Route::Next(stage) = next(Stage::New) else { panic!("the child starts on the busy node") };
    assert!(matches!(next(stage), Route::Holder { node, .. } if node == id(2)));
}

#[test]
fn nodes_without_userfaultfd_get_ordinary_digests() {
    let mut state = cluster(&[1]);
    state.nodes.get_mut(&id(2)).unwrap().facts.labels.insert(control::place::FETCHES_FIRST.to_owned(), "yes".to_owned());

    let opens = [1, 2].map(|number| crate::fork::opens_provisional(&state, id(number)));
    assert_eq!(opens, [true, false]);
}
