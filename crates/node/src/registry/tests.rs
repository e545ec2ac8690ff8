//! Tests of the registry.

use std::time::Duration;

use api::wire::{Lifecycle, Purpose, Terms};
use futures_util::FutureExt;

use super::*;
use crate::engine::Forked;

fn id(number: u128) -> MachineId {
    MachineId::from_uuid(Uuid::from_u128(number))
}

fn machine(id: MachineId) -> Machine {
    Machine {
        forked: Forked { id, times: Default::default() },
        image: ImageId::from_uuid(Uuid::nil()),
        tenant: Tenant::default_tenant(),
        parent: None,
        start: Start::Fork,
        created: identity::clock::wall(),
        limit_bytes: None,
        forked_ram_bytes: None,
        earlier_console: None,
        offline_egress: None,
        is_way_out_borrowed: false,
        private_address: None,
        original: None,
        claim_bytes: 1 << 20,
        purpose: Purpose::User,
        name: None,
        class: vm::Class::new(types::MemorySize::from_bytes(2 << 20).unwrap(), 1).unwrap(),
        terms: Arc::default(),
        secret: String::new().into(),
        published: Arc::default(),
        ends: None,
        is_due: false,
        volumes: Arc::default(),
        mounting: Arc::default(),
        task: None,
        verified_pages: None,
        readiness: None,
        history: Arc::new(crate::history::of_fork(id, None)),
        recorded_traffic: Arc::default(),
        state_at_branch: None,
        lifecycle: Lifecycle::Running,
        is_stopped: false,
        is_claimed: false,
        claimed_end: None,
        is_killed_on_request: false,
        is_successor: false,
        lease: None,
        is_saved: false,
        variables: None,
        uses: Arc::default(),
        asleep_on: None,
        exit: None,
    }
}

fn guard(registry: &Registry, number: u128) -> MachineGuard {
    registry.guard(id(number)).now_or_never().expect("the machine is not locked")
}

fn guest_exit() -> Ended {
    Ended { reason: Reason::GuestShutdown, detail: "test exit".to_owned() }
}

#[test]
fn exit_reported_before_registration_is_kept() {
    let registry = Registry::default();
    registry.starting(&[id(1), id(2)]);
    assert!(!registry.report_exit(id(1), &guest_exit()));
    assert_eq!(registry.started(machine(id(1))), Some(guest_exit()));
    assert_eq!(registry.started(machine(id(2))), None);
    assert!(registry.report_exit(id(2), &guest_exit()));
    assert!(!registry.report_exit(id(3), &guest_exit()), "unknown machine");
}

#[test]
fn machine_that_is_being_ended_already_reports_the_cause() {
    type Claim = fn(&Registry) -> bool;
    let now = Instant::now();
    let claims: [(Claim, &str); 3] = [
        (|registry| registry.report_exit(id(1), &guest_exit()), "test exit"),
        (|registry| registry.claim_for(id(1), &guest_exit()).is_ok(), "test exit"),
        (|registry| registry.claim_overdue(Instant::now()) == [id(1)], "its lifetime expired"),
    ];

    for (claim, cause) in claims {
        let registry = Registry::default();
        let error = || registry.running_machine(id(1)).unwrap_err().to_string();
        assert_eq!(registry.started(Machine { ends: Some(now), ..machine(id(1)) }), None);
        assert!(claim(&registry));
        assert!(error().contains(cause), "{}", error());

        registry.release_claim(id(1));
        registry.claim(id(1)).unwrap();
        assert!(!error().contains(cause), "{}", error());
    }
}

#[test]
fn a_machine_is_ended_once() {
    let registry = Registry::default();
    let full = id(0xABCD_1234);
    assert_eq!(registry.started(machine(id(0xABCD_1234))), None);
    assert_eq!(registry.taken(), (1, 1, 1 << 20));
    assert_eq!(registry.claim(full).unwrap(), id(0xABCD_1234));
    assert!(matches!(registry.claim(full), Err(NodeError::Ended { reason: Reason::Killed, .. })));
    assert!(!registry.report_exit(id(0xABCD_1234), &guest_exit()));
    registry.release_claim(id(0xABCD_1234));
    assert_eq!(registry.claim_all(), [id(0xABCD_1234)]);
    registry.ended(id(0xABCD_1234), guest_exit(), Arc::from([]), 0);
    assert!(matches!(registry.running_machine(full), Err(NodeError::Ended { reason: Reason::GuestShutdown, .. })));
    assert_eq!(registry.counts(), Counts { running: 0, ended: 1, images: 0 });
    assert_eq!(registry.taken(), (0, 0, 0));
}

#[test]
fn ambiguous_suffix_lists_the_candidates() {
    let registry = Registry::default();
    for number in [0x1_5555, 0x2_5555] {
        assert_eq!(registry.started(machine(id(number))), None);
    }
    let Err(NodeError::Ambiguous { candidates, .. }) = registry.machine_id("5555", None) else { panic!("not ambiguous") };
    assert_eq!(candidates, [id(0x1_5555).to_string(), id(0x2_5555).to_string()]);
    assert_eq!(registry.machine_id("15555", None).unwrap(), id(0x1_5555));
    assert!(matches!(registry.machine_id("35555", None), Err(NodeError::UnknownMachine { .. })));
}

#[test]
fn oldest_ended_machines_are_dropped() {
    let registry = Registry::default();
    for number in 0..=ENDED_MAX as u128 {
        assert_eq!(registry.started(machine(id(number))), None);
        assert!(registry.report_exit(id(number), &guest_exit()));
        registry.ended(id(number), guest_exit(), Arc::from([]), 0);
    }
    assert_eq!(registry.counts(), Counts { running: 0, ended: ENDED_MAX, images: 0 });
    assert!(registry.machine(id(0)).is_err());
    assert!(registry.machine(id(1)).is_ok());
}

#[test]
fn expired_machines_are_claimed_once() {
    let (registry, now) = (Registry::default(), Instant::now());
    let after = |seconds| now + Duration::from_secs(seconds);
    for (number, ends) in [(1, Some(after(9))), (2, None), (3, Some(after(5)))] {
        assert_eq!(registry.started(Machine { ends, ..machine(id(number)) }), None);
    }
    assert_eq!(registry.claim_overdue(after(4)), []);
    assert_eq!(registry.claim_overdue(after(5)), [id(3)]);
    assert_eq!(registry.claim_overdue(after(6)), [], "already claimed");
    // Simulate a failed kill, after which the claim is released.
    registry.release_claim(id(3));
    assert_eq!(registry.claim_overdue(after(6)), [id(3)]);
    registry.set_lifetime(&guard(&registry, 1), None).unwrap();
    registry.set_lifetime(&guard(&registry, 2), Some(Duration::from_secs(60))).unwrap();
    assert_eq!(registry.claim_overdue(after(30)), []);
    assert_eq!(registry.claim_overdue(after(600)), [id(2)]);
}

#[test]
fn new_lifetime_cancels_a_pending_pause() {
    let registry = Registry::default();
    let now = Instant::now();
    let terms = Arc::new(Terms { at_end: api::wire::AtEnd::Pause, ..Terms::default() });
    assert_eq!(registry.started(Machine { ends: Some(now), terms, ..machine(id(1)) }), None);
    for expected in [vec![id(1)], vec![]] {
        assert_eq!((registry.claim_overdue(now), registry.take_to_pause()), (vec![], expected));
    }
    assert!(registry.machine(id(1)).unwrap().is_due);
    registry.set_lifetime(&guard(&registry, 1), Some(Duration::from_secs(9))).unwrap();
    assert!(!registry.machine(id(1)).unwrap().is_due);
}

#[test]
fn lifetime_expires_only_after_the_operation_in_progress() {
    let registry = Registry::default();
    let now = Instant::now();
    assert_eq!(registry.started(Machine { ends: Some(now), is_stopped: true, ..machine(id(1)) }), None);
    registry.change(&guard(&registry, 1), |machine| machine.lifecycle = Lifecycle::Moving).unwrap();
    assert_eq!(registry.claim_overdue(now), []);
    assert_eq!(registry.advance(&guard(&registry, 1), Step::Cancel), Ok(true), "the vCPUs are restarted");
    assert_eq!(registry.claim_overdue(now), [id(1)]);
}

#[test]
fn no_step_of_an_operation_brings_back_an_exited_machine() {
    let registry = Registry::default();
    let lifecycle = || registry.machine(id(1)).unwrap().lifecycle;
    assert_eq!(registry.started(machine(id(1))), None);
    assert_eq!(registry.advance(&guard(&registry, 1), Step::Pause), Ok(false));
    assert!(matches!(registry.advance(&guard(&registry, 1), Step::Move), Err(NodeError::Transition(_))));
    assert!(registry.report_exit(id(1), &guest_exit()));
    registry.ended(id(1), guest_exit(), Arc::from([]), 0);
    for step in [Step::Cancel, Step::Finish, Step::Pause] {
        assert!(matches!(
            registry.advance(&guard(&registry, 1), step),
            Err(NodeError::Ended { reason: Reason::GuestShutdown, .. })
        ));
    }
    assert_eq!((registry.advance(&guard(&registry, 1), Step::Replace), lifecycle()), (Ok(false), Lifecycle::Replacing));
    assert_eq!((registry.advance(&guard(&registry, 1), Step::Cancel), lifecycle()), (Ok(false), Lifecycle::Ended));
}

#[test]
fn lifetime_does_not_expire_while_a_change_waits_for_the_guard() {
    let registry = Registry::default();
    let now = Instant::now();
    assert_eq!(registry.started(Machine { ends: Some(now), ..machine(id(1)) }), None);

    let checkpoint = guard(&registry, 1);
    let mut renewal = Box::pin(registry.guard(id(1)));
    assert!(renewal.as_mut().now_or_never().is_none());
    assert_eq!(registry.claim_overdue(now), []);

    drop(checkpoint);
    assert_eq!(registry.claim_overdue(now), []);

    drop(renewal);
    assert_eq!(registry.claim_overdue(now), [id(1)]);
}

#[test]
fn name_is_a_label_only_in_the_json_of_a_record() {
    let name = Some(types::Name::parse("web").unwrap());
    let mut json = serde_json::to_value(Machine { name: name.clone(), ..machine(id(1)) }.record()).unwrap();
    assert_eq!(json["terms"]["labels"], serde_json::json!({ "farfork.name": "web" }));
    assert_eq!(json.get("name"), None);

    let record: crate::settings::Record = serde_json::from_str(&json.to_string()).unwrap();
    assert_eq!((record.name, record.terms.labels.len()), (name, 0));

    json["terms"]["labels"]["farfork.name"] = "Not a name".into();
    let record: crate::settings::Record = serde_json::from_str(&json.to_string()).unwrap();
    assert_eq!(record.name, None);
    assert_eq!(serde_json::to_value(record).unwrap(), json);
}

#[test]
fn kill_is_not_told_that_a_leaving_machine_has_ended() {
    for step in [Step::Pause, Step::Move, Step::Replace] {
        let registry = Registry::default();
        assert_eq!(registry.started(machine(id(1))), None);
        registry.advance(&guard(&registry, 1), step).unwrap();
        registry.claim(id(1)).unwrap();
        assert!(matches!(registry.claim_on_request(id(1)), Err(NodeError::Transition(_))), "{step:?}");
    }
}
