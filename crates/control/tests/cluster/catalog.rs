//! The catalog's objects, the plans of single nodes, and the steps of log format 6. The crate `catalog` simulates whole clusters.

use std::time::Duration;

use control::Timing;
use control::catalog::plan::{Action, Disposal, Inventory, RECORD_TIMEOUT, SURPLUS_DELAY, Step, StoredFile, disposals, plan};
use control::catalog::{Catalog, Content, File, Kind, NamedImage, Reference, names};
use control::command::{CatalogStep, Command, Ended, Kept, Refusal};
use control::place::ZONE;
use control::state::{Histories, HistoryStep, Outcome, Output, OutputGroup, PauseStep, Task};
use types::{Digest, FullName, MachineId, Name, Tenant};
use uuid::Uuid;

use super::{Cluster, key, node, spec};

const MACHINE: MachineId = MachineId::from_uuid(Uuid::from_u128(7));

fn paused_image() -> NamedImage {
    NamedImage { name: names::paused(MACHINE, &key(9)), digest: key(9).digest }
}

fn owned(images: &[&NamedImage]) -> Inventory {
    let stored = |image: &NamedImage| StoredFile { digest: Some(image.digest), is_owned: true, ..StoredFile::default() };
    images.iter().map(|image| (File::Image(image.name.clone()), stored(image))).collect()
}

impl Cluster {
    fn pause_on(&mut self, copies: &[u128]) {
        let copies = copies.iter().map(|number| node(*number)).collect();
        for step in [PauseStep::Add { copies, record: String::new().into() }, PauseStep::GiveBack] {
            self.run(Command::Pause { machine: MACHINE, image: key(9), node: node(1), step }).unwrap();
        }
    }

    fn steps(&self, number: u128, inventory: &Inventory) -> Vec<Step> {
        plan(&self.state, &self.state.histories, node(number), inventory, Timing::default())
    }

    fn name(&mut self, name: &str) {
        let name = Name::parse(name).unwrap();
        self.run(Command::PutTemplate { tenant: Tenant::default(), name, digest: key(1).digest }).unwrap();
    }
}

/// These are the names that released versions have written.
#[test]
fn names_encode_kinds() {
    let (id, tenant) = (Uuid::from_u128(0x0192_f3a4_0000_7000_8000_0123_4567_89ab), Tenant::default());
    let (machine, digest) = (MachineId::from_uuid(id), key(1).digest.to_string());
    let hex = "0192f3a40000700080000123456789ab";
    for (name, text, kind) in [
        (names::generated(Kind::Build, &id, id), format!("build.{hex}.{hex:.22}"), Kind::Build),
        (names::generated(Kind::Snapshot, &id, id), format!("snapshot.{hex}.{hex:.22}"), Kind::Snapshot),
        (names::cache(key(1).digest), format!("cache.{digest:.40}"), Kind::Cache),
        (names::checkpoint(&tenant, id).name, format!("farfork-checkpoint.{hex}"), Kind::Checkpoint),
        (names::paused(machine, &key(1)).name, format!("paused.{hex}.{digest:.16}"), Kind::Paused),
        (names::volume_version(&key(1)).name, format!("volume.{digest:.56}"), Kind::Volume),
        (names::volume_writer(&tenant, id, machine).name, format!("volume.{}.{hex}", &hex[9..]), Kind::Volume),
    ] {
        assert_eq!((name.as_str(), Kind::of(&name)), (text.as_str(), kind));
    }
    for text in ["python3.12", "build", "build.v2", "cache.1", "paused.app", "volume.data", "farfork-checkpoint.x"] {
        assert_eq!(Kind::of(&Name::parse(text).unwrap()), Kind::Template, "{text}");
    }
}

#[test]
fn tags_are_references_and_other_names_are_objects() {
    let mut cluster = Cluster::with_stores(1, 1);
    cluster.name("same");
    assert_eq!(Catalog::of(&cluster.state).objects().iter().map(|object| object.kind).collect::<Vec<_>>(), [Kind::Template; 2]);
    let build = names::generated(Kind::Build, &Uuid::nil(), Uuid::max());
    cluster.name(build.as_str());
    let [object] = &Catalog::of(&cluster.state).objects()[..] else { panic!("{:?}", cluster.state.templates) };
    assert_eq!((object.kind, object.references.len()), (Kind::Build, 3));
    assert_eq!(object.references[..2], [Reference::Name(build), Reference::Tag(Name::parse("same").unwrap())]);
}

#[test]
fn only_owned_files_are_deleted() {
    let mut cluster = Cluster::with_stores(1, 1);
    cluster.name("app");
    let image = |name: FullName| NamedImage { name, digest: Digest::of(b"another image") };
    let [paused, own, app] = [paused_image().name, FullName::parse("own").unwrap(), FullName::parse("app").unwrap()].map(image);
    let of = |change: fn(&mut StoredFile)| -> Vec<Disposal> {
        let mut inventory = owned(&[&app, &own, &paused]);
        inventory.values_mut().for_each(change);
        disposals(&cluster.state, &inventory).into_iter().map(|(_, disposal)| disposal).collect()
    };
    assert_eq!(of(|_| {}), [Disposal::SetAside, Disposal::Removed, Disposal::Removed]);
    assert_eq!(of(|file| file.is_owned = false), [Disposal::SetAside, Disposal::Unknown], "a local template is neither");
    assert_eq!(of(|file| file.is_held = true), []);
    assert_eq!(
        of(|file| *file = StoredFile::default()),
        [Disposal::Removed],
        "a corrupt name that only a record could explain"
    );
}

#[test]
fn copy_goes_to_another_zone_and_the_surplus_one_is_trimmed() {
    let mut cluster = Cluster::with_stores(4, 1);
    [(1, "a"), (2, "a"), (3, "b"), (4, "b")].into_iter().for_each(|(number, zone)| cluster.label(number, ZONE, zone));
    cluster.pause_on(&[1, 2]);
    let content = Content::Paused(paused_image(), MACHINE);
    let mut fetches: Vec<Step> = [3, 4].iter().flat_map(|number| cluster.steps(*number, &Inventory::new())).collect();
    fetches.sort_by_key(|step| step.delay);
    let fetch = |delay| Step { action: Action::Fetch(content.clone()), nodes: vec![node(1), node(2)], delay };
    assert_eq!(fetches, [fetch(Duration::ZERO), fetch(Duration::from_mins(1))], "a copier and its standby");
    let has_it = owned(&[&paused_image()]);
    assert_eq!(cluster.steps(2, &has_it), []);

    assert_eq!(cluster.steps(3, &has_it)[0].action, Action::Record(content.clone()));
    cluster.run(Command::Pause { machine: MACHINE, image: key(9), node: node(3), step: PauseStep::Copied(node(3)) }).unwrap();
    let trim = Step { action: Action::Trim(content), nodes: vec![node(1), node(3)], delay: SURPLUS_DELAY };
    assert_eq!([1, 2, 3].map(|number| cluster.steps(number, &has_it)), [vec![], vec![trim], vec![]]);
    let mut drop =
        |number| cluster.run(Command::Catalog { node: node(number), step: CatalogStep::DropPaused(MACHINE, key(9)) });
    assert!(drop(2).is_ok() && drop(2).is_ok() && drop(1).is_ok());
    assert!(matches!(drop(3), Err(Refusal::LastCopy { .. })));
}

#[test]
fn image_of_a_checkpoint_expires_without_its_record() {
    let mut cluster = Cluster::with_stores(2, 1);
    let tenant = Tenant::default();
    let id = Uuid::max();

    cluster.name(names::checkpoint(&tenant, id).name.as_str());
    let expire = |delay| [Step { action: Action::Expire(tenant.clone(), id), nodes: Vec::new(), delay }];
    assert_eq!(
        (cluster.steps(1, &Inventory::new()), cluster.steps(2, &Inventory::new())),
        (expire(RECORD_TIMEOUT).into(), vec![])
    );

    let add = HistoryStep::AddCheckpoint { id, tenant: tenant.clone(), machine: None, history: String::new().into() };
    cluster.run(Command::History { node: node(2), step: add }).unwrap();
    let late = Command::Catalog { node: node(1), step: CatalogStep::ExpireCheckpoint(tenant.clone(), id) };
    cluster.run(late.clone()).unwrap();
    assert_eq!(cluster.state.templates.len(), 2, "the record came first");

    let earlier: Histories = cluster.state.histories.clone();
    cluster.run(Command::History { node: node(2), step: HistoryStep::RemoveCheckpoint(id) }).unwrap();
    assert_eq!(plan(&cluster.state, &earlier, node(1), &Inventory::new(), Timing::default()), expire(Duration::ZERO));
    cluster.run(late).unwrap();
    assert_eq!(cluster.state.templates.len(), 1);
}

#[test]
fn later_copies_of_outputs_end_with_their_job() {
    let mut cluster = Cluster::with_stores(3, 1);
    let job = cluster.submit(spec(1));
    cluster.place(job, &[(1, 0..1)]);
    let Task::Placed { epoch, .. } = cluster.task(job, 0) else { panic!("the task is not placed") };
    let ended = Ended { job, kept: Kept::HereAnd(node(2)), tasks: vec![(0, epoch, Outcome::Exited(0))] };
    cluster.report(1, vec![], vec![], vec![ended]).unwrap();
    assert_eq!(cluster.steps(3, &Inventory::new()), []);
    let group = OutputGroup { job, node: node(1), copy: Some(node(2)) };
    let fetch = [Step { action: Action::FetchOutputs(vec![group]), nodes: Vec::new(), delay: Duration::ZERO }];
    assert_eq!(cluster.steps(2, &Inventory::new()), fetch, "a holder that has lost its database");
    cluster.lose(2);
    assert_eq!(cluster.steps(3, &Inventory::new()), fetch);

    cluster.run(Command::Catalog { node: node(3), step: CatalogStep::CopiedOutputs(group, 1) }).unwrap();
    assert_eq!(cluster.state.output_holders(&group), [1, 2, 3].map(node));
    cluster.run(Command::Forget { job }).unwrap();
    assert!(cluster.state.output_copies.is_empty());
}

#[test]
fn outputs_of_a_running_job_are_copied_again_whenever_their_group_has_grown() {
    let mut cluster = Cluster::with_stores(3, 1);
    let job = cluster.submit(spec(3));
    cluster.place(job, &[(1, 0..3)]);
    let finish = |cluster: &mut Cluster, task| {
        let Task::Placed { epoch, .. } = cluster.task(job, task) else { panic!("the task is not placed") };
        let ended = Ended { job, kept: Kept::HereAnd(node(2)), tasks: vec![(task, epoch, Outcome::Exited(0))] };
        cluster.report(1, vec![], vec![], vec![ended]).unwrap();
    };
    let group = OutputGroup { job, node: node(1), copy: Some(node(2)) };
    let copied = |tasks| Command::Catalog { node: node(3), step: CatalogStep::CopiedOutputs(group, tasks) };
    let fetch = [Step { action: Action::FetchOutputs(vec![group]), nodes: Vec::new(), delay: Duration::ZERO }];
    finish(&mut cluster, 0);
    assert_eq!(cluster.steps(3, &Inventory::new()), []);
    cluster.lose(2);
    assert_eq!(cluster.steps(3, &Inventory::new()), fetch);
    cluster.run(copied(1)).unwrap();
    assert_eq!(cluster.state.output_holders(&group), [1, 2, 3].map(node));

    // The report of this task was on its way when its second node was lost.
    finish(&mut cluster, 1);
    assert_eq!(cluster.state.output_holders(&group), [1, 2].map(node));
    assert!(cluster.run(copied(1)).is_err(), "a copy that began before the report");
    assert_eq!(cluster.steps(3, &Inventory::new()), fetch);
    cluster.run(copied(2)).unwrap();
}

#[test]
fn output_of_a_stopped_task_is_recorded_once_and_then_copied() {
    let mut cluster = Cluster::with_stores(3, 1);
    let job = cluster.submit(spec(3));
    cluster.place(job, &[(1, 0..2)]);
    let output = Output { epoch: cluster.state.jobs[&job].stop_epoch(), node: node(1), copy: Some(node(2)) };
    let group = OutputGroup::of(job, output);
    let add = |cluster: &mut Cluster, output, tasks: &[u32]| {
        cluster
            .run(Command::Catalog { node: node(2), step: CatalogStep::AddStoppedOutputs(job, output, tasks.to_vec()) })
            .unwrap();
        cluster.state.output_count(&group)
    };
    assert_eq!(add(&mut cluster, output, &[0]), 0, "the task still runs");
    cluster.run(Command::Cancel { job }).unwrap();
    let cancelled = cluster.state.jobs[&job].clone();
    let of_another_run = Output { epoch: types::Epoch(output.epoch.0 + 1), ..output };
    assert_eq!(add(&mut cluster, of_another_run, &[0]), 0);
    assert_eq!(add(&mut cluster, output, &[0, 3, u32::MAX]), 1);
    assert_eq!(add(&mut cluster, Output { copy: None, ..output }, &[0]), 1);

    cluster.lose(2);
    let fetch = [Step { action: Action::FetchOutputs(vec![group]), nodes: Vec::new(), delay: Duration::ZERO }];
    assert_eq!(cluster.steps(3, &Inventory::new()), fetch);
    cluster.run(Command::Catalog { node: node(3), step: CatalogStep::CopiedOutputs(group, 1) }).unwrap();
    assert_eq!(add(&mut cluster, output, &[1]), 2);
    assert_eq!(cluster.steps(3, &Inventory::new()), fetch, "the copy lacks the second output");
    assert!(cluster.state.jobs[&job].is_same_run(&cancelled));
}
