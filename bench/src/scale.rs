//! `bench scale`: row N4, the work of the control plane's code on a large state, beside a small one.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use control::command::{Command, CommandResponse, Ended, Entry, Kept};
use control::leader::{Heard, tend};
use control::place::{Loads, Wanted, plan_fork};
use control::reconcile::{Action, Observed, Seen, active_images, reconcile};
use control::state::{ImageFacts, ImageKey, JobId, JobSpec, Outcome, Sketch, Spread, State, Task};
use control::{Tick, apply};
use types::{Digest, Name};
use uuid::Uuid;

use crate::cluster::{cluster, each, key, node};
use crate::floor;
use crate::report::{Report, Row, Samples, announce};

const NODES: u32 = 100;
const TASKS_PER_NODE: u32 = 10;
const JOB: JobId = JobId(Uuid::nil());
/// Number of idle images that a busy node examines in each reconciliation.
const IDLE_IMAGES: usize = 5;
const SAMPLES: usize = 500;
const STEPS: [&str; 4] = [
    "applying a task's result, while a reader holds the state",
    "placing a fork",
    "a pass of the leader",
    "the actions of a node that holds its share of the templates",
];

pub(crate) fn run(json: Option<&Path>, quick: bool) -> Result<()> {
    let mut report = Report::new(&floor::open_host()?, quick);
    let (templates, tasks) = if quick { (10_000, 100_000) } else { (100_000, 1_000_000) };
    announce(&format!("N4: {templates} templates and a job of {tasks} tasks"));
    let states = [state(100, 2000)?, state(templates, tasks)?];
    let mut samples = [const { [const { Vec::new() }; STEPS.len()] }; 2];
    for _ in 0..SAMPLES {
        for (state, samples) in states.iter().zip(&mut samples) {
            samples.iter_mut().zip(measure(state)?).for_each(|(samples, took)| samples.push(took));
        }
    }
    for (step, what) in STEPS.into_iter().enumerate() {
        let [small, large] = [0, 1].map(|size| Samples::of(&samples[size][step]));
        report.keep(&format!("N4 {what}"), &large);
        report.add(Row::new("N4", what, &large, Some(small.p50())).with_target("<= 2x", large.p50() <= 2.0 * small.p50()));
    }
    report.note(format!(
        "{NODES} nodes, {templates} templates with two copies each, and a job of {tasks} tasks with random results, of which each \
         node still has {TASKS_PER_NODE}. Its snapshot has {} MiB. The control has 100 templates and 2,000 tasks.",
        postcard::to_vec(&states[1])?.len() >> 20
    ));
    drop(states);
    let (largest, building) = timed(|| state(templates * 10, 2000));
    let largest = largest?;
    let (snapshot, encoding) = timed(|| postcard::to_vec(&largest));
    let snapshot = snapshot?;
    let (decoded, decoding) = timed(|| postcard::from_bytes::<State>(&snapshot));
    ensure!(decoded?.templates.len() == largest.templates.len(), "the snapshot has lost templates");
    report.note(format!(
        "{} templates were added in {building:.0?}. Their snapshot has {} MiB, and is written in {encoding:.1?} and read in {decoding:.1?}.",
        templates * 10,
        snapshot.len() >> 20
    ));
    report.finish(json)
}

fn commit(state: &mut State, command: Command) -> Result<()> {
    let response = apply(state, &Entry { at: Tick(0), key: None, command });
    ensure!(!matches!(response, CommandResponse::Refused(_)), "{response:?}");
    Ok(())
}

fn state(templates: u32, tasks: u32) -> Result<State> {
    let (mut state, mut rng) = (cluster(NODES, TASKS_PER_NODE.into(), NODES), fastrand::Rng::with_seed(1));
    for number in 0..templates {
        let (profile, digest) = (state.images[&key()].facts.profile.clone(), Digest::of(&number.to_le_bytes()));
        let (facts, key) = (ImageFacts::stored(profile, 1 << 30, 1 << 20, Sketch::of([digest])), ImageKey { digest, ..key() });
        for holder in [number, number + 1].map(|index| node(index % NODES)) {
            commit(&mut state, Command::AddImage { key: key.clone(), facts: facts.clone(), node: holder, incarnation: 1 })?;
        }
        commit(&mut state, Command::PutTemplate { tenant: key.tenant, name: Name::parse(&format!("t{number}"))?, digest })?;
    }
    commit(&mut state, Command::Submit { job: JOB, spec: JobSpec::new(key(), tasks, each()) })?;
    let done = tasks - NODES * TASKS_PER_NODE;
    state.jobs.change(&JOB, |job| {
        (0..done).for_each(|task| job.tasks.change(task..task + 1, |_| Task::ended(Outcome::Exited(rng.i32(0..2)))));
    });
    let share = |index| (node(index), done + index * TASKS_PER_NODE..done + (index + 1) * TASKS_PER_NODE);
    commit(&mut state, Command::Place { job: JOB, opens: Vec::new(), on: (0..NODES).map(share).collect() })?;
    Ok(state)
}

/// Times each of the [`STEPS`] once, and checks its result.
fn measure(state: &State) -> Result<[Duration; STEPS.len()]> {
    let tasks = &state.jobs[&JOB].tasks;
    let Some(Task::Placed { node: last, epoch, .. }) = tasks.get(tasks.count() - 1) else {
        bail!("the last task is not placed")
    };
    let ended = vec![Ended { job: JOB, kept: Kept::Here, tasks: vec![(tasks.count() - 1, epoch, Outcome::Exited(0))] }];
    let report = Command::Report { node: last, incarnation: 1, progress: Vec::new(), gone: Vec::new(), ended, local: None };
    let (applied, applying) = timed(|| {
        let mut copy = state.clone();
        commit(&mut copy, report).map(|()| copy)
    });
    let applied = applied?;

    let image = ImageKey { digest: Digest::of(&0u32.to_le_bytes()), ..key() };
    let (each, labels) = (control::place::needs_of_child(state, &image), BTreeMap::new());
    let wanted = Wanted { image: &image, count: 1, each, spread: Spread::Spread, labels: &labels, not_on: None };
    let (plan, placing) = timed(|| plan_fork(&applied, &Loads::new(), &wanted));
    ensure!(plan.on == [(last, 1)], "the child was not placed on the only node with room");
    let (commands, leading) = timed(|| tend(state, &Heard::since(Tick(0)), Tick(0)));
    ensure!(commands.is_empty(), "the leader has found something to do");

    let (actions, reconciling) = timed(|| {
        let examined = active_images(state, last).chain(state.images.held_in_turn(last, None).take(IDLE_IMAGES));
        let images = examined.map(|key| (key.clone(), Seen { percent: 100, sources: Vec::new() })).collect();
        reconcile(state, last, &Observed { incarnation: 1, images, ..Observed::default() })
    });
    ensure!(actions.iter().filter(|action| matches!(action, Action::Start { .. })).count() == TASKS_PER_NODE as usize);
    Ok([applying, placing, leading, reconciling])
}

fn timed<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let began = Instant::now();
    (black_box(work()), began.elapsed())
}
