//! The node's side of [rebasing](crate::machine::rebase).
//!
//! After a freeze, the machine is rebased onto its new image, so that the two share their memory. Neither the balloon nor paging
//! out can free a sealed layer. So once no image uses a machine's layers any more, the machine *releases* them if it has freed or
//! overwritten most of their pages, or is paged out: it takes private copies of what it needs, and its last image has zeros there.

use std::fs::File;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use types::{EXTENT_SIZE, PAGE_SIZE, Reason, Source};

use super::PoolError;
use super::last_image::{Turn, is_sole, loose_bytes};
use super::machine::Jailed;
use crate::ended::Ended;
use crate::image::{ImageRegion, Layer};
use crate::machine::rebase::Onto;
use crate::worker::protocol::ToWorker;

/// Number of extents that are rebased in one pause of the machine: 16 MiB.
const PAUSE_EXTENTS: u32 = 256;
/// Time for which the guest runs between two pauses.
const PAUSE_INTERVAL: Duration = Duration::from_millis(1);
/// Minimum interval at which a machine is asked how much of its layers it uses.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Time for which lowering a memory limit is retried, and the interval between the attempts.
const LIMIT_TIMEOUT: Duration = Duration::from_secs(2);
const LIMIT_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Layers are released only if that frees this multiple of the policy's slack.
const RELEASE_SLACK_FACTOR: u64 = 4;

/// Makes `regions`, which a freeze has built on `previous`, the machine's last image.
pub(super) fn adopt(turn: &Turn, previous: Vec<ImageRegion>, regions: &[ImageRegion]) {
    // A machine that has written more than its limit keeps its private pages. Otherwise each freeze would renew its allowance.
    let is_limited = turn.limit_bytes < turn.worker.class.memory().bytes();
    let written_bytes =
        || turn.lock().charged_bytes_in(regions) + loose_bytes(regions).saturating_sub(turn.inherited_loose_bytes);
    if is_limited && written_bytes() > turn.limit_bytes {
        return;
    }
    if turn.worker.mail().was_killed || turn.worker.send(&ToWorker::Confirm, &[]).is_err() {
        return;
    }

    turn.lock().regions = Some(regions.to_vec());
    let rebased = (0..).zip(previous.iter().zip(regions)).try_for_each(|(number, (old, new))| rebase(turn, number, old, new));

    let mut state = turn.lock();
    match rebased {
        Ok(()) => {
            state.released_bytes = 0;
            // All paged-out extents have been replaced, unless some of their pages are loose.
            state.page_file.take_if(|_| regions.iter().all(|region| region.loose().extent_count() == 0));
        }
        Err(error) => {
            tracing::debug!(%error, "cannot rebase a machine; its next freeze will copy more");
            let is_kept = |old: &Arc<Layer>| regions.iter().flat_map(ImageRegion::layers).any(|new| Arc::ptr_eq(old, new));
            state.stranded.extend(previous.iter().flat_map(ImageRegion::layers).filter(|old| !is_kept(old)).cloned());
        }
    }

    // Freeing a layer takes long, so it happens outside the lock.
    drop(state);
    drop(previous);
}

fn rebase(turn: &Turn, region: u8, old: &ImageRegion, new: &ImageRegion) -> Result<(), PoolError> {
    let layer = new.layers().last().expect("an image's own layer is on top").read_only();
    let layer = layer.map_err(|source| PoolError::Step { step: "opening the image read-only", source })?;
    remap(turn, region, &new.own_extents(), layer, Onto::LastImage)?;

    let freed = newly_zero(old, new);
    if !freed.is_empty() {
        remap(turn, region, &freed, &open_zeros()?, Onto::Zeros)?;
    }

    let Some(tracker) = turn.worker.tracker() else { return Ok(()) };
    for extents in new.loose_ranges() {
        if let Err(error) = tracker.track_writes(usize::from(region), &extents) {
            tracing::debug!(%error, "cannot track writes to loose pages; the next freeze will copy them again");
        }
    }
    Ok(())
}

/// Returns the extents that are zeros in `new` but not in `old`.
fn newly_zero(old: &ImageRegion, new: &ImageRegion) -> Vec<Range<u32>> {
    let zeros = new.map().runs().iter().filter(|run| run.source == Source::Zero);
    let overlaps = zeros.flat_map(|zero| {
        old.map().data_runs().map(|data| zero.start.max(data.start).0..zero.extents().end.min(data.extents().end))
    });
    overlaps.filter(|extents| !extents.is_empty()).collect()
}

/// Has the worker map a file over extents, in short pauses.
fn remap(turn: &Turn, region: u8, extents: &[Range<u32>], file: &File, onto: Onto) -> Result<(), PoolError> {
    for (number, batch) in batches(extents).into_iter().enumerate() {
        if number > 0 {
            std::thread::sleep(PAUSE_INTERVAL);
        }

        turn.worker.request_with_file(&ToWorker::Rebase { region, extents: batch.clone(), onto }, file)?;
        if let Some(tracker) = turn.worker.tracker() {
            for extents in &batch {
                tracker.remove_lazy(usize::from(region), extents);
            }
        }
    }
    Ok(())
}

/// Divides ranges into batches of at most [`PAUSE_EXTENTS`] extents.
fn batches(ranges: &[Range<u32>]) -> Vec<Vec<Range<u32>>> {
    let mut batches: Vec<Vec<Range<u32>>> = Vec::new();
    let mut room = 0;
    for mut range in ranges.iter().cloned() {
        while !range.is_empty() {
            if room == 0 {
                batches.push(Vec::new());
                room = PAUSE_EXTENTS;
            }

            let end = range.end.min(range.start + room);
            batches.last_mut().expect("pushed above").push(range.start..end);
            room -= end - range.start;
            range.start = end;
        }
    }
    batches
}

/// Opens the file whose private mappings are anonymous memory.
fn open_zeros() -> Result<File, PoolError> {
    File::open("/dev/zero").map_err(|source| PoolError::Step { step: "opening /dev/zero", source })
}

/// Takes a temporary allowance of memory away. A machine that cannot do without it has exceeded its limit, and is killed.
pub(super) fn restore_limit(turn: &Turn) {
    // Children that are exiting may still map layers that no longer count.
    let deadline = Instant::now() + LIMIT_TIMEOUT;
    while let Err(error) = turn.limit_memory(0) {
        if Instant::now() >= deadline {
            let detail = format!("the machine exceeded its memory limit during a freeze ({error})");
            turn.worker.kill_with_reason(Ended { reason: Reason::Oom, detail });
            return;
        }
        std::thread::sleep(LIMIT_RETRY_INTERVAL);
    }
}

/// Returns the extents of each region that are in layers which only the machine uses.
fn sole_extents(turn: &Turn) -> Vec<Vec<Range<u32>>> {
    let of_region = |region: &ImageRegion| {
        region.runs_with_layers().filter(|(_, layer)| is_sole(layer)).map(|(run, _)| run.extents()).collect()
    };
    turn.lock().regions.iter().flatten().map(of_region).collect()
}

/// Releases a part of the layers that only the machine uses. Returns its size in bytes, or 0 if there are no such layers.
pub(super) fn release_some(turn: &Turn) -> Result<u64, PoolError> {
    let Some((region, runs)) = (0u8..).zip(sole_extents(turn)).find(|(_, runs)| !runs.is_empty()) else { return Ok(0) };
    let mut memory = turn.lock().regions.as_ref().expect("it has layers")[usize::from(region)].clone();

    let mut released = Vec::new();
    for (part, run) in batches(&runs).swap_remove(0).into_iter().zip(runs) {
        // A part of a run adds a run to the map, but a whole one does not.
        let with_zeros = |extents: Range<u32>| Some((memory.with_zeros(&extents)?, extents));
        let (next, extents) = with_zeros(part).or_else(|| with_zeros(run)).expect("no more runs than before");
        memory = next;
        released.push(extents);
    }

    let bytes = released.iter().map(|extents| extents.len() as u64 * EXTENT_SIZE).sum();
    turn.lock().released_bytes += bytes;
    turn.limit_memory(0)?;
    remap(turn, region, &released, &open_zeros()?, Onto::Zeros)?;

    // Freeing a layer takes long, so it happens outside the lock.
    std::mem::swap(&mut turn.lock().regions.as_mut().expect("it has layers")[usize::from(region)], &mut memory);
    drop(memory);
    restore_limit(turn);
    Ok(bytes)
}

/// Releases the layers that only the machine uses, if it needs less than half of them.
fn release_if_unused(turn: &Turn, gain_bytes_min: u64) -> Result<(), PoolError> {
    let held_bytes = turn.sole_bytes();
    let mut used_bytes = 0;
    for (region, extents) in (0u8..).zip(sole_extents(turn)) {
        let mapped_bytes: u64 = extents.iter().map(|extents| extents.len() as u64 * EXTENT_SIZE).sum();
        let unused_pages = turn.worker.request_count(&ToWorker::CountUnused { region, extents })?;
        used_bytes += mapped_bytes.saturating_sub(unused_pages.saturating_mul(PAGE_SIZE));
    }

    if held_bytes.saturating_sub(used_bytes) < gain_bytes_min.max(used_bytes) {
        return Ok(());
    }
    // A freeze would only have to copy again what is released.
    while !turn.is_wanted_within(PAUSE_INTERVAL) && release_some(turn)? > 0 {}
    Ok(())
}

impl Jailed {
    /// Starts freeing the layers that only this machine keeps, if it has freed or overwritten most of their pages. Call this
    /// periodically. It does not block.
    pub fn release_unused_layers(&self) {
        let gain_bytes_min = RELEASE_SLACK_FACTOR * self.inner.policy.slack_bytes;
        if self.last.sole_bytes() < gain_bytes_min || self.is_disk_busy() {
            return;
        }

        let Ok(cpu_time) = self.cpu_time() else { return };
        let is_recent = |(at, cpu_time_then): (Instant, Duration)| at.elapsed() < CHECK_INTERVAL || cpu_time == cpu_time_then;
        if self.last.lock().checked.is_some_and(is_recent) {
            return;
        }

        let Some(turn) = self.last.try_turn() else { return };
        turn.lock().checked = Some((Instant::now(), cpu_time));
        turn.continue_in_background(move |turn| {
            if let Err(error) = release_if_unused(turn, gain_bytes_min) {
                tracing::debug!(%error, "cannot release the layers of a machine");
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_are_full_and_keep_the_order() {
        assert_eq!(batches(&[0..200, 300..400, 500..501]), [vec![0..200, 300..356], vec![356..400, 500..501]]);
        assert_eq!(batches(&[]), Vec::<Vec<Range<u32>>>::new());
    }
}
