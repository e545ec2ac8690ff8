//! Applies log entries to the state. This is deterministic: the same entries in the same order give the same state on every
//! node. A refused command changes only the time, the epoch and the response cached for its idempotency key.

mod catalog;
mod history;
mod images;
mod incarnation;
mod jobs;
mod networks;
mod nodes;
mod owned;
mod paused;
mod pools;
mod protections;
mod records;
mod tasks;
mod tenants;
mod users;
mod volumes;

use std::collections::BTreeSet;
use std::time::Duration;

use types::{Digest, Guard, NodeId, Reason};

pub use jobs::{JOBS_MAX, TASKS_MAX, TOTAL_TASKS_MAX};
pub use nodes::check_replace;
pub(crate) use pools::check_copies;

use self::incarnation::check_incarnation;
use crate::clock::Tick;
use crate::command::{Command, CommandResponse, Entry, Refusal};
use crate::state::table::Set;
use crate::state::{Hold, Holder, Image, ImageKey, Node, Outcome, Pools, Remembered, Replaced, Role, State, Task};

/// Retention period of finished jobs, and of idempotency keys that no node removes earlier.
pub const REMEMBERED: Duration = Duration::from_secs(24 * 60 * 60);
/// How long an image may have no complete copy before the tasks waiting for it fail. Equal to the term of a read lease.
pub const STRANDED_TIMEOUT: Duration = crate::lease::TERM;

/// Validity period of a join token.
pub const TOKEN_TERM: Duration = Duration::from_secs(15 * 60);

/// Debug builds validate states with up to this many nodes and images after each entry. A validation visits the whole state.
const VALIDATED_MAX: usize = 64;

/// The response to a command, or the reason why it is refused.
type CommandResult = Result<CommandResponse, Refusal>;

/// Applies an entry to the state.
///
/// # Panics
/// In debug builds, if the resulting state is not [valid](crate::validate::validate), which indicates a bug in this module.
pub fn apply(state: &mut State, entry: &Entry) -> CommandResponse {
    advance(state, entry.at);
    let before = entry.key.and_then(|key| Some((key, state.keys.get(&key)?)));
    let answer = match before {
        Some((_, remembered)) if remembered.request == request_digest(&entry.command) => remembered.answer.clone(),
        Some((key, _)) => CommandResponse::Refused(Refusal::KeyReused(key)),
        None => {
            let answer = execute(state, &entry.command).unwrap_or_else(CommandResponse::Refused);
            if let Some(key) = entry.key {
                let request = request_digest(&entry.command);
                state.keys.insert(key, Remembered { at: state.time, request, answer: answer.clone() });
            }
            answer
        }
    };
    update_derived(state);
    if Guard::Fences.stands() && Guard::Replacement.stands() && state.nodes.len() + state.images.len() <= VALIDATED_MAX {
        debug_assert_eq!(crate::validate::validate(state), Ok(()), "after {entry}");
    }
    answer
}

fn execute(state: &mut State, command: &Command) -> CommandResult {
    networks::check(state, command)?;

    match command {
        Command::Note => Ok(CommandResponse::Done),
        Command::Register { node, incarnation, facts, images } => nodes::register(state, *node, *incarnation, facts, images),
        Command::Heard { node, incarnation } => nodes::heard(state, *node, *incarnation),
        Command::Suspect { node, incarnation } => nodes::suspect(state, *node, *incarnation),
        Command::GiveUp { node, incarnation } => nodes::give_up(state, *node, *incarnation),
        Command::SetRole { node, role } => nodes::change(state, *node, |node| node.role = *role),
        Command::Cordon { node, is_cordoned } => nodes::change(state, *node, |node| node.is_cordoned = *is_cordoned),
        Command::Drain { node, is_draining } => nodes::change(state, *node, |node| node.is_draining = *is_draining),
        Command::AddToken { token, name, role } => nodes::add_token(state, *token, name, *role),
        Command::Records(tenant, changes) => records::change(&mut state.records, tenant, changes),
        Command::Pool(step) => pools::step(state, step),
        Command::UseToken { token, node, proven, name } if state.pools.with_token(*token).is_some() => {
            pools::join(state, *token, (*node, *proven), name)
        }
        Command::UseToken { token, node, proven, name } => nodes::use_token(state, *token, (*node, *proven), name),
        Command::AddUser { name, credential, rights, lasts_ms } => users::add(state, name, *credential, rights, *lasts_ms),
        Command::RemoveUser { name } => users::remove(state, name),
        Command::Revoke { node } => nodes::revoke(state, *node).inspect(|_| volumes::hand_over(state, *node, None)),
        Command::Remove { node } => {
            check_copies(state, *node)?;
            nodes::remove(state, *node).inspect(|_| volumes::hand_over(state, *node, None))
        }
        Command::Volume { tenant, node, step } => volumes::step(state, tenant, *node, step),
        Command::History { node, step } => history::step(state, *node, step),
        Command::Catalog { node, step } => catalog::step(state, *node, step),
        Command::Tenants(step) => tenants::step(state, step),
        Command::Pause { machine, image, node, step } => paused::step(state, *machine, image, *node, step),
        Command::PauseGroup { node, steps } => {
            all_or_none(state, steps, |state, (machine, image, step)| paused::step(state, *machine, image, *node, step))
        }
        Command::MoveGroup { node, steps } => all_or_none(state, steps, |state, step| history::step(state, *node, step)),
        Command::Checkpoint { node, incarnation, key, facts, checkpoint } => atomically(state, |state| {
            images::add(state, key, facts, *node, *incarnation)?;
            history::add_checkpoint(state, *node, key, checkpoint)
        }),
        Command::Transfer { node, incarnation, transfers } => {
            all_or_none(state, transfers, |state, transfer| owned::transfer(state, *node, *incarnation, transfer))
        }
        Command::Protect { node, incarnation, standby, machines } => {
            check_incarnation(state, *node, *incarnation)?;
            all_or_none(state, machines, |state, (machine, epoch)| {
                protections::protect(state, *node, *standby, *machine, *epoch)
            })
        }
        Command::Unprotect { node, machines } => {
            for (machine, epoch) in machines {
                protections::unprotect(state, *node, *machine, *epoch);
            }
            Ok(CommandResponse::Done)
        }
        Command::Promote { node, incarnation, promotions } => {
            all_or_none(state, promotions, |state, promotion| protections::promote(state, *node, *incarnation, promotion))
        }
        Command::Replace { old, new, proven } => {
            nodes::replace(state, *old, (*new, *proven)).inspect(|_| volumes::hand_over(state, *old, Some(*new)))
        }
        Command::GrantCapacity { node, incarnation, resources, lasts_ms } => {
            nodes::grant(state, *node, *incarnation, *resources, *lasts_ms)
        }
        Command::ReturnCapacity { node, epoch } => nodes::give_back(state, *node, *epoch),
        Command::AddImage { key, facts, node, incarnation } => images::add(state, key, facts, *node, *incarnation),
        Command::PutTemplate { tenant, name, digest } => images::put_template(state, tenant, name, *digest),
        Command::RemoveTemplate { tenant, name } => images::remove_template(state, tenant, name),
        Command::Open { key, node, sources } => {
            let mut usage = state.usage();
            images::open(state, &mut usage, key, *node, sources)
        }
        Command::LetGo { key, node } => images::let_go(state, key, *node),
        Command::Submit { job, spec } => jobs::submit(state, *job, spec),
        Command::Place { job, opens, on } => jobs::place(state, *job, opens, on),
        Command::Cancel { job } => jobs::cancel(state, *job),
        Command::Forget { job } => jobs::forget(state, *job),
        Command::ForgetKeys(keys) => {
            for key in keys {
                state.keys.remove(key);
            }
            Ok(CommandResponse::Done)
        }
        Command::Report { node, incarnation, progress, gone, ended, local } => {
            let reporter = check_incarnation(state, *node, *incarnation)?;
            reporter.local = local.unwrap_or(reporter.local);
            progress.iter().for_each(|(key, epoch, percent)| images::progress(state, *node, key, *epoch, *percent));
            // Apply task results before image changes, so that a task that finished before its image was lost keeps its result.
            ended.iter().for_each(|ended| jobs::ended(state, *node, ended));
            gone.iter().for_each(|(key, epoch)| images::gone(state, *node, key, *epoch));
            Ok(CommandResponse::Done)
        }
    }
}

/// Applies the steps of a group's machines, unless one of them is refused.
fn all_or_none<T>(state: &mut State, steps: &[T], apply_step: impl Fn(&mut State, &T) -> CommandResult) -> CommandResult {
    atomically(state, |state| steps.iter().try_fold(CommandResponse::Done, |_, step| apply_step(state, step)))
}

/// Makes several changes, or none if the result is a refusal.
fn atomically(state: &mut State, change: impl FnOnce(&mut State) -> CommandResult) -> CommandResult {
    let mut after = state.clone();
    change(&mut after)?;

    *state = after;
    Ok(CommandResponse::Done)
}

/// Turns the state of a cluster that has lost its majority into that of a cluster without members, in which node `new` takes the
/// place of `survivor`. All earlier members are revoked. `proven` is the digest of the new node's key.
pub fn recover(state: &mut State, survivor: NodeId, (new, proven): (NodeId, Digest)) {
    protections::release_writers(state, survivor);
    volumes::hand_over(state, survivor, Some(new));
    protections::hand_over(state, survivor, new);
    let replaced = Replaced { by: new, proven, role: Role::Voter, is_cordoned: false, is_draining: false };
    state.replaced.insert(survivor, replaced);
    // Some nodes have been admitted without having registered yet, and removed ones could register again.
    let admitted = state.tokens.values().filter_map(|token| Some(token.used_by?.0));
    let replacements = state.replaced.values().map(|replaced| replaced.by).filter(|node| *node != new);
    let known = state.nodes.keys().chain(state.removed.keys()).chain(state.pools.workers.keys()).copied();
    let earlier: Vec<NodeId> = known.chain(admitted).chain(replacements).chain([survivor]).collect();
    for node in earlier {
        nodes::revoke(state, node).expect("a revocation is never refused");
        volumes::hand_over(state, node, None);
    }
    state.tokens.clear();
    state.pools = Pools::default();
    state.recovered_by = Some(new);
    update_derived(state);
}

/// Advances the cluster time to `at`, and removes everything that has expired by then.
fn advance(state: &mut State, at: Tick) {
    state.time = state.time.max(at);
    let now = state.time;
    let is_expired = |node: &Node| node.lease.is_some_and(|lease| lease.until <= now);
    for id in state.nodes.iter().filter(|(_, node)| is_expired(node)).map(|(id, _)| *id).collect::<Vec<_>>() {
        state.nodes.change(&id, |node| node.lease = None);
    }
    for id in due(&state.jobs.indexes.deadlines, |deadline| deadline <= now) {
        state.jobs.change(&id, |job| job.tasks.change_unfinished(|task| tasks::ended_by(task, Reason::DeadlineExceeded)));
    }
    let is_stranded = |image: &Image| image.stranded.is_some_and(|since| now - since >= STRANDED_TIMEOUT);
    let images = &state.images;
    let has_no_source = |key: &ImageKey| images.get(key).is_some_and(is_stranded);
    if state.jobs.indexes.images.counts.keys().any(has_no_source) {
        let fail = |task| {
            if matches!(task, Task::Waiting { .. }) { Task::ended(Outcome::Failed(Reason::PageSourceLost)) } else { task }
        };
        state.jobs.change_running(|job| has_no_source(&job.spec.image), |job| job.tasks.change_unfinished(fail));
    }
    let stranded =
        images.in_transition().filter(|(_, image)| is_stranded(image) && image.holders.values().any(Holder::is_kept));
    for key in stranded.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
        // No holder can complete its copy any more, so tell them all to release the image.
        state.images.change(&key, |image| {
            for holder in image.holders.values_mut().filter(|holder| holder.is_kept()) {
                state.epoch.0 += 1;
                (holder.epoch, holder.hold) = (state.epoch, Hold::LetGo);
                holder.sources.clear();
            }
        });
    }
    history::expire(&mut state.histories, now);
    owned::expire(state);
    state.tokens.retain(|_, token| token.until > now);
    state.users.retain(|_, user| user.until.is_none_or(|until| until > now));
    let is_old = |at: Tick| now - at >= REMEMBERED;
    due(&state.keys.indexes.by_time, is_old).iter().for_each(|key| _ = state.keys.remove(key));
    due(&state.jobs.indexes.ended, is_old).iter().for_each(|id| _ = state.jobs.remove(id));
}

/// Returns the first entries of a queue, up to one whose time is not due.
fn due<T: Ord + Copy>(queue: &Set<(Tick, T)>, is_due: impl Fn(Tick) -> bool) -> Vec<T> {
    queue.keys().take_while(|(at, _)| is_due(*at)).map(|(_, entry)| *entry).collect()
}

/// Updates derived state: which jobs have finished, which images no template or job needs (unneeded), and which images have no
/// complete copy (stranded).
fn update_derived(state: &mut State) {
    let now = state.time;
    for id in state.jobs.indexes.finishing.clone().keys() {
        state.jobs.change(id, |job| job.ended = Some(now));
    }
    if std::mem::take(&mut state.jobs.indexes.has_removal) {
        state.output_copies.retain(|group, _| state.jobs.contains_key(&group.job));
    }
    let lists =
        [&mut state.images.indexes.changed, &mut state.templates.indexes.changed, &mut state.jobs.indexes.images.changed];
    for key in lists.into_iter().flat_map(std::mem::take).collect::<BTreeSet<ImageKey>>() {
        let (Some(image), is_needed) = (state.images.get(&key), state.is_needed(&key)) else { continue };
        let unneeded = if is_needed { None } else { image.unneeded.or(Some(now)) };
        let stranded = if image.settled().next().is_some() { None } else { image.stranded.or(Some(now)) };
        if !is_needed && image.holders.is_empty() {
            state.images.remove(&key);
        } else if (unneeded, stranded) != (image.unneeded, image.stranded) {
            state.images.change(&key, |image| (image.unneeded, image.stranded) = (unneeded, stranded));
        }
    }
    state.images.indexes.changed = Vec::new();
}

fn request_digest(command: &Command) -> Digest {
    Digest::of(&postcard::to_vec(command).expect("commands are plain data"))
}
