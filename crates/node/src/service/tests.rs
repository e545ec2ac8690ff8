//! Tests of the service on the fake engine.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::wire::{EventKind, Lifecycle};
use futures_util::FutureExt;
use types::{FullName, ImageId, MachineId, MemorySize, Name, NodeId, Reason};
use uuid::Uuid;
use vm::Class;

use super::{ForkFrom, ForkReport, ForkSpec, Service};
use crate::engine::{Ended, Guest};
use crate::error::NodeError;
use crate::fake::FakeEngine;
use crate::guest::blocking::AgentError;
use crate::guest::guest_error;
use crate::lifecycle::Step;
use crate::registry::{Exit, Image, Origin};
use crate::settings::MachineSettings;

fn service(options: &str) -> (Arc<Service>, tempfile::TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let data = crate::DataDirectory::open(directory.path()).unwrap();
    let credentials = crate::quic::Credentials::open(&data, None).unwrap();
    (Service::start(FakeEngine::start(options.parse().unwrap(), &data, &credentials).unwrap().0, None), directory)
}

/// Returns a fork source: the built-in probe guest, with a 4 MiB image.
fn probe() -> ForkFrom {
    ForkFrom::Guest(Guest::Probe, Class::new(MemorySize::from_bytes(16 << 20).unwrap(), 1).unwrap())
}

fn fork(service: &Service, from: ForkFrom, count: u64) -> Result<ForkReport, NodeError> {
    let settings = MachineSettings::default();
    service.fork(&ForkSpec { from, count, limit_bytes: None, verify: false, network: false, tenant: None, settings })
}

fn first_child(report: &ForkReport) -> MachineId {
    report.children[0].id
}

/// Branches a machine and kills the child. Returns the branch's image.
fn killed_branch(service: &Service, parent: MachineId) -> Image {
    let report = fork(service, ForkFrom::Machine(parent), 1).unwrap();
    service.machines().kill_one(first_child(&report)).unwrap();
    report.image
}

/// Records a branch as if it had come from another node.
fn record_as_reader(service: &Service, image: &Image) {
    let from = ForkFrom::Remote { image: types::Digest::of(b"branch"), holders: Vec::new() };
    let settings = MachineSettings { inheritance: image.inheritance.clone(), ..MachineSettings::default() };
    let spec = ForkSpec { from, count: 1, limit_bytes: None, verify: false, network: false, tenant: None, settings };
    service.images().record_fork(image, &spec);
}

/// Records a branch as if it had come from another node, and removes it as a client does.
fn retain_as_reader(service: &Service, image: &Image) -> ImageId {
    record_as_reader(service, image);
    service.images().forget(&image.facts.id.to_string()).unwrap()
}

fn is_in_memory(service: &Service, image: ImageId) -> bool {
    service.engine.image(image).is_ok()
}

#[test]
fn child_that_ends_during_its_setup_fails_with_the_reason() {
    let (service, _data) = service("");
    let machines = service.machines();
    let child = first_child(&fork(&service, probe(), 1).unwrap());
    let ended = Ended { reason: Reason::PageSourceLost, detail: "an extent is corrupt".to_owned() };
    machines.reap_claimed(machines.registry.claim(child).unwrap(), ended);

    let error = machines.end_failed(child, guest_error("setting the identity", &AgentError::Gone, &[])).to_string();
    assert!(error.contains("an extent is corrupt") && error.contains("setting the identity"), "{error}");
}

#[test]
fn reader_retains_the_last_removed_branch_until_its_parent_ends() {
    let (service, _data) = service("");
    let images = service.images();
    let parent = first_child(&fork(&service, probe(), 1).unwrap());
    let first = retain_as_reader(&service, &killed_branch(&service, parent));
    images.trim_series();
    assert!(is_in_memory(&service, first));
    assert_eq!(service.counts().images, 1, "a removed image is not listed");
    fork(&service, ForkFrom::Image(first.to_string()), 1).unwrap_err();

    let second = retain_as_reader(&service, &killed_branch(&service, parent));
    images.trim_series();
    assert_eq!([first, second].map(|image| is_in_memory(&service, image)), [false, true]);
    assert_eq!(Vec::from_iter(images.remote_parents().into_keys()), [parent]);

    images.end_series(parent);
    assert!(!is_in_memory(&service, second) && images.remote_parents().is_empty());
}

#[test]
fn reader_watches_the_parent_of_an_unused_branch_that_is_still_listed() {
    let (service, _data) = service("");
    let parent = first_child(&fork(&service, probe(), 1).unwrap());
    let branch = fork(&service, ForkFrom::Machine(parent), 1).unwrap();
    record_as_reader(&service, &branch.image);
    assert!(service.images().remote_parents().is_empty());

    service.machines().kill_one(first_child(&branch)).unwrap();
    assert_eq!(Vec::from_iter(service.images().remote_parents().into_keys()), [parent]);
}

#[test]
fn only_a_large_branch_is_retained_after_its_parent_has_moved() {
    for (layer_mib, stays) in [(1, false), (200, true)] {
        let (service, _data) = service(&format!("machine_mib=1,layer_mib={layer_mib}"));
        let parent = first_child(&fork(&service, probe(), 1).unwrap());
        let retained = retain_as_reader(&service, &killed_branch(&service, parent));

        service.images().end_small_series(parent);
        assert_eq!(is_in_memory(&service, retained), stays, "{layer_mib} MiB");
    }
}

#[test]
fn source_retains_a_branch_until_the_next_is_read_or_its_parent_ends() {
    let (service, _data) = service("");
    let images = service.images();
    let reader = NodeId::from_uuid(Uuid::nil());
    let parent = first_child(&fork(&service, probe(), 1).unwrap());
    let first = killed_branch(&service, parent).facts.id;
    // The child uses the image as the reader's lease would.
    let being_read = fork(&service, ForkFrom::Machine(parent), 1).unwrap();
    let second = being_read.image.facts.id;
    for image in [first, second] {
        images.record_sent(image, parent, reader);
        images.forget_image(image).unwrap();
    }
    let trim = || {
        images.trim_series();
        [first, second].map(|image| is_in_memory(&service, image))
    };
    assert_eq!(trim(), [true, true]);
    assert_eq!(images.readers_of(parent), [reader]);

    service.machines().kill_one(first_child(&being_read)).unwrap();
    assert_eq!(trim(), [false, true]);

    // During a rollback, no worker has the parent's ID.
    let guard = service.machines().guard(parent).now_or_never().unwrap();
    assert_eq!(service.leave(&guard), None);
    assert_eq!(trim(), [false, true]);

    drop(guard);
    assert_eq!(trim(), [false, false]);
    assert!(images.readers_of(parent).is_empty());
}

#[test]
fn retained_branch_counts_as_memory_but_gives_way_to_a_request() {
    let (service, _data) = service("machine_mib=1");
    let machines = service.machines();
    let parent = first_child(&fork(&service, probe(), 1).unwrap());
    let retained = retain_as_reader(&service, &killed_branch(&service, parent));
    machines.measure();
    assert_eq!(machines.memory_use().used_bytes, 6 << 20, "the parent, its image and the branch");
    assert_eq!(machines.accounts().uncounted_bytes(), 4 << 20, "placement ignores the branch");

    machines.limit_memory(6 << 20);
    service.admit_snapshot(parent).unwrap();
    assert!(!is_in_memory(&service, retained) && machines.known(parent).unwrap().is_live());
}

#[test]
fn cached_copy_with_a_machine_stays_and_is_not_busy() {
    let (service, _data) = service("");
    let images = service.images();
    let report = fork(&service, probe(), 1).unwrap();
    let id = report.image.facts.id;
    let facts = images.hashed(&id.to_string()).unwrap().image.facts;
    images.registry.remove_image(id);
    images.register_image(facts, Origin::Remote, None);

    assert_eq!(images.free_cached(|_| true).unwrap(), 0, "a collection must not wait for a machine");
    assert!(is_in_memory(&service, id));

    service.machines().kill_one(first_child(&report)).unwrap();
    assert_eq!(images.free_cached(|_| true).unwrap(), 0);
    assert!(!is_in_memory(&service, id));
}

#[test]
fn images_of_killed_branches_are_freed_and_saved_ones_stay() {
    let (service, _data) = service("");
    let parent = first_child(&fork(&service, probe(), 1).unwrap());
    let branches = [(); 3].map(|()| fork(&service, ForkFrom::Machine(parent), 1).unwrap());
    let [saved, forked_again, left] = branches.each_ref().map(|branch| branch.image.facts.id.to_string());
    service.images().save(&saved, &Name::parse("kept").unwrap()).unwrap();
    let kill = |report: &ForkReport| service.machines().kill_one(first_child(report)).unwrap();
    for branch in &branches {
        kill(branch);
    }
    let (now, grace) = (Instant::now(), Duration::from_secs(60));
    service.images().free_unused(now, grace, |_| false).unwrap();
    assert_eq!(service.counts().images, 4);
    kill(&fork(&service, ForkFrom::Image(forked_again), 1).unwrap());
    service.images().free_unused(now + grace, grace, |_| false).unwrap();
    assert!(service.images().image(&left).is_err());
    assert_eq!(service.counts().images, 3);
    service.images().free_unused(now + 2 * grace, grace, |_| false).unwrap();
    assert_eq!(service.counts().images, 2, "the parent's and the saved one");
}

#[test]
fn only_the_last_few_unused_branches_stay_forkable() {
    let (service, _data) = service("");
    let parent = first_child(&fork(&service, probe(), 1).unwrap());
    let running = fork(&service, ForkFrom::Machine(parent), 1).unwrap().image.facts.id;
    let forked_again = killed_branch(&service, parent).facts.id;
    let child = first_child(&fork(&service, ForkFrom::Image(forked_again.to_string()), 1).unwrap());
    service.machines().kill_one(child).unwrap();
    let killed = [(); 20].map(|()| killed_branch(&service, parent).facts.id);

    service.images().free_leftovers(Instant::now(), |_| false).unwrap();
    let kept: Vec<ImageId> = killed.into_iter().filter(|image| is_in_memory(&service, *image)).collect();
    assert_eq!(kept, killed[3..]);
    assert!(is_in_memory(&service, running) && is_in_memory(&service, forked_again));
}

#[test]
fn large_unused_branches_are_freed_except_for_the_last_of_each_machine_and_one_more() {
    let (service, _data) = service("machine_mib=40,layer_mib=40");
    let [first, second] = [(); 2].map(|()| first_child(&fork(&service, probe(), 1).unwrap()));
    let killed = [first, first, second, second, second].map(|parent| killed_branch(&service, parent).facts.id);

    service.images().free_leftovers(Instant::now(), |_| false).unwrap();
    assert_eq!(killed.map(|image| is_in_memory(&service, image)), [false, true, false, true, true]);
}

#[test]
fn last_image_of_a_machine_is_freed_once_another_has_its_id() {
    for kind in [EventKind::Adopt, EventKind::Rollback] {
        let (service, _data) = service("machine_mib=40,layer_mib=40");
        let [replaced, other] = [(); 2].map(|()| first_child(&fork(&service, probe(), 1).unwrap()));
        let [last, ..] = [replaced, other, other].map(|parent| killed_branch(&service, parent).facts.id);

        let guard = service.machines().guard(replaced).now_or_never().unwrap();
        service.machines().add_event(&guard, crate::history::event(kind, replaced, None), &[]).unwrap();
        service.images().free_leftovers(Instant::now(), |_| false).unwrap();
        assert!(!is_in_memory(&service, last), "{kind:?}");
    }
}

#[test]
fn large_checkpoint_does_not_displace_the_small_branches_before_it() {
    let (service, _data) = service("machine_mib=1");
    let class = Class::new(MemorySize::from_bytes(256 << 20).unwrap(), 1).unwrap();
    let parent = first_child(&fork(&service, probe(), 1).unwrap());
    let small = [(); 4].map(|()| killed_branch(&service, parent).facts.id);

    let large = fork(&service, ForkFrom::Guest(Guest::Probe, class), 1).unwrap();
    service.machines().kill_one(first_child(&large)).unwrap();
    let name = Name::parse(&format!("farfork-checkpoint.{}", Uuid::now_v7().simple())).unwrap();
    service.images().save(&large.image.facts.id.to_string(), &name).unwrap();

    service.images().free_leftovers(Instant::now(), |_| false).unwrap();
    assert_eq!(small.map(|image| is_in_memory(&service, image)), [true; 4]);
}

#[test]
fn image_of_a_rollback_is_freed_with_its_machine_unless_the_cluster_needs_it() {
    let (service, _data) = service("");
    let original = fork(&service, probe(), 1).unwrap();
    let image = original.image.facts.id;
    service.images().hashed(&image.to_string()).unwrap();
    let settings = MachineSettings { is_replacement: true, ..MachineSettings::default() };
    let from = ForkFrom::Image(image.to_string());
    let spec = ForkSpec { from, count: 1, limit_bytes: None, verify: false, network: false, tenant: None, settings };
    service.images().record_fork(&original.image, &spec);
    let stays = |is_needed: bool| {
        service.images().free_leftovers(Instant::now(), |_| is_needed).unwrap();
        is_in_memory(&service, image)
    };
    assert!(stays(false));

    service.machines().kill_one(first_child(&original)).unwrap();
    assert!(stays(true));
    assert!(!stays(false));
}

#[test]
fn machines_that_grow_past_the_memory_limit_are_killed_with_a_reason() {
    let (service, _data) = service("machine_mib=40");
    let machines = service.machines();
    machines.limit_memory(256 << 20);
    fork(&service, probe(), 20).unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    while service.counts().running > 6 {
        assert!(Instant::now() < deadline, "machines are not killed");
        std::thread::sleep(Duration::from_millis(10));
    }
    machines.check_memory();
    assert_eq!((service.counts().running, machines.memory_use().used_bytes), (6, 244 << 20));
    assert!(machines.taken().memory_bytes >= 244 << 20, "measured usage is reported to the cluster");
    for machine in machines.all() {
        if let Some(Exit { ended, .. }) = machine.exit {
            assert!(ended.reason == Reason::Oom && ended.detail.contains("--machine-memory (256 MiB)"), "{ended:?}");
        }
    }
    let survivor = machines.all().into_iter().find(|machine| machine.is_live()).unwrap().forked.id;
    let refusals = [
        fork(&service, probe(), 9).map(drop),
        fork(&service, ForkFrom::Machine(survivor), 1).map(drop),
        service.admit_snapshot(survivor),
    ];
    for refused in refusals.map(Result::unwrap_err) {
        assert!(refused.to_string().contains("use 244 of 256 MiB"), "{refused}");
    }
    machines.kill_all().unwrap();
    fork(&service, probe(), 1).unwrap();
}

#[test]
fn branch_needs_room_only_for_what_has_changed() {
    let (service, _data) = service("machine_mib=40,changed_mib=2");
    let parent = first_child(&fork(&service, probe(), 1).unwrap());
    service.machines().limit_memory(64 << 20);
    service.machines().measure();

    service.admit_snapshot(parent).unwrap();
    assert_eq!(service.machines().written_bytes(parent), 40 << 20, "another node needs all of it");
    fork(&service, ForkFrom::Machine(parent), 1).unwrap();
}

#[test]
fn paging_out_one_machine_does_not_lift_the_limit_for_the_others() {
    let (service, _data) = service("machine_mib=40,pages_out=1");
    let idle = fork(&service, probe(), 10).unwrap().children.iter().map(|child| child.id).max().unwrap();
    std::thread::sleep(Duration::from_millis(50));
    service.machines().measure();
    std::thread::sleep(Duration::from_millis(50));
    service.machines().limit_memory(256 << 20);
    (0..3).for_each(|_| _ = service.machines().check_memory());
    assert!(service.counts().running <= 7, "six machines fit, and one is being paged out");
    assert!(service.machines().known(idle).unwrap().is_live());
}

#[test]
fn no_machine_is_killed_for_images_that_wait_to_be_freed() {
    let (service, _data) = service("machine_mib=1");
    let machines = service.machines();
    for _ in 0..3 {
        machines.kill_one(first_child(&fork(&service, probe(), 1).unwrap())).unwrap();
    }
    fork(&service, probe(), 1).unwrap();
    machines.limit_memory(16 << 20);
    for _ in 0..3 {
        machines.check_memory();
    }
    assert_eq!((service.counts().running, machines.memory_use().used_bytes), (1, 17 << 20));
}

#[test]
fn dropped_transition_restarts_its_machine_unless_it_is_fenced() {
    let (service, _data) = service("machine_mib=1");
    let id = first_child(&fork(&service, probe(), 1).unwrap());
    let state = || service.machines().known(id).map(|machine| (machine.lifecycle, machine.is_stopped)).unwrap();
    let guard = service.machines().guard(id).now_or_never().unwrap();
    let stopped = |step| {
        let transition = service.begin(&guard, step).unwrap();
        // The fake engine has no vCPUs, but even a failed attempt to stop them is undone.
        service.stop_vcpus(&guard).unwrap_err();
        transition
    };
    for (step, lifecycle) in
        [(Step::Pause, Lifecycle::Pausing), (Step::Move, Lifecycle::Moving), (Step::Replace, Lifecycle::Replacing)]
    {
        let transition = stopped(step);
        assert_eq!(state(), (lifecycle, true));
        drop(transition);
        assert_eq!(state(), (Lifecycle::Running, false));
    }
    let mut transition = stopped(Step::Move);
    transition.fence();
    transition.cancel();
    assert_eq!(state(), (Lifecycle::Running, false));
    stopped(Step::Pause).fence();
    assert_eq!(state(), (Lifecycle::Pausing, true), "another node may run the machine");

    // The end of an interruption would restart it.
    let refusal = service.interrupt(&guard).err().unwrap();
    assert!(refusal.to_string().contains("cannot copy a machine that is pausing"), "{refusal}");
}

#[test]
fn stored_template_stays_complete_while_the_memory_that_it_shares_arrives() {
    let (service, _data) = service("settle_ms=600000");
    let images = service.images();
    let name = FullName::parse("demo").unwrap();
    let original = fork(&service, probe(), 1).unwrap().image.facts.id.to_string();
    let digest = images.save(&original, &name.name).unwrap().image.facts.digest.unwrap();
    images.forget(&original).unwrap();
    let id = images.open_image(&name.tenant, digest, Vec::new()).unwrap();
    let percent = || images.held_images(|_| true).unwrap()[0].percent;
    assert!(percent() < 100);
    let facts = images.image(&id.to_string()).unwrap().image.facts;
    images.registry.remove_image(id);
    images.register_image(facts, Origin::Store, Some(name));
    assert_eq!(percent(), 100);
}

#[test]
fn failed_arrival_tells_a_clients_kill_from_the_nodes_own() {
    let (service, _data) = service("");
    let machines = service.machines();
    let start = || machines.guard(first_child(&fork(&service, probe(), 1).unwrap())).now_or_never().unwrap();
    assert!(!service.abandon(&start()));

    let by_node = start();
    machines.kill_all().unwrap();
    assert!(!service.abandon(&by_node));

    let by_id = start();
    let outcomes = machines.kill(&[by_node.id(), by_id.id(), by_id.id()]);
    assert!(
        matches!(outcomes.as_slice(), [Err(NodeError::UnknownMachine { .. }), Ok(_), Err(NodeError::Ended { .. })]),
        "{outcomes:?}"
    );
    assert!(service.abandon(&by_id));

    let among_all = start();
    assert_eq!(machines.kill_running(None).0, [among_all.id()]);
    assert!(service.abandon(&among_all));
}

#[test]
fn kill_of_all_reports_a_machine_that_is_being_handed_over_unless_another_node_has_it() {
    for (step, reported) in [(Step::Replace, 1), (Step::Pause, 1), (Step::Move, 0)] {
        let (service, _data) = service("");
        let children = fork(&service, probe(), 2).unwrap().children;
        let guard = service.machines().guard(children[0].id).now_or_never().unwrap();
        let _transition = service.begin(&guard, step).unwrap();
        service.machines().registry.claim(guard.id()).unwrap();

        let (killed, failures) = service.machines().kill_running(None);
        assert_eq!(killed, [children[1].id]);
        assert_eq!(failures.len(), reported, "{step:?}: {failures:?}");
        assert!(failures.iter().all(|(_, error)| matches!(error, NodeError::Transition(_))), "{failures:?}");
    }
}

#[test]
fn child_cannot_be_killed_while_its_adoption_kills_the_parent() {
    let (service, _data) = service("");
    let machines = service.machines();
    let children = fork(&service, probe(), 2).unwrap().children;
    let parent = machines.known(children[0].id).unwrap();
    let child = machines.known(children[1].id).unwrap();
    let child_id = child.forked.id;
    let guard = machines.guard(parent.forked.id).now_or_never().unwrap();
    let event = crate::history::event(EventKind::Adopt, guard.id(), None);

    // The adoption waits for the holder of this claim to kill the parent.
    machines.registry.claim(guard.id()).unwrap();
    let killed = std::thread::scope(|scope| {
        let adopting = scope.spawn(|| service.adopt(&guard, &parent, &child, None, event));
        let deadline = Instant::now() + Duration::from_secs(60);
        while machines.known(child_id).unwrap().lifecycle != Lifecycle::Replacing && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }

        let killed = [machines.registry.claim_on_request(child_id), machines.registry.claim(child_id)];
        machines.end_claimed(guard.id(), "killed on request").unwrap();
        adopting.join().unwrap().unwrap_err();
        killed
    });
    assert!(killed.iter().all(|outcome| matches!(outcome, Err(NodeError::Transition(_)))), "{killed:?}");

    // The adoption has failed, so the child is an ordinary machine again.
    machines.kill_one(child_id).unwrap();
}

#[test]
fn machine_outlives_a_successor_that_another_operation_has_taken() {
    let (service, _data) = service("");
    let machines = service.machines();
    let children = fork(&service, probe(), 2).unwrap().children;
    let old = machines.known(children[0].id).unwrap();
    let guard = machines.guard(old.forked.id).now_or_never().unwrap();

    // A stop or a drain sees the successor of a rollback as an ordinary machine.
    let successor = machines.guard(children[1].id).now_or_never().unwrap();
    let _moving = service.begin(&successor, Step::Move).unwrap();

    let history = crate::history::of_fork(guard.id(), None);
    service.take_over(&guard, &old, super::Successor::new(successor.id(), history, false)).unwrap_err();
    assert!(machines.known(guard.id()).is_some_and(|machine| machine.is_live()));
}

#[test]
fn kill_reports_the_output_that_a_hung_worker_keeps() {
    let (service, _directory) = service("console_hangs=1");
    let id = first_child(&fork(&service, probe(), 1).unwrap());
    service.machines().kill_one(id).unwrap();

    let console = service.machines().known(id).unwrap().exit.unwrap().console;
    assert_eq!(String::from_utf8_lossy(&console).trim(), "farfork: the machine's last output is lost: timed out");
}
