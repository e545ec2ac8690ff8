//! R9: the page source is killed or cut off, or its link corrupts data, while a child works. This short version reports the
//! outcomes and their times; the tests inject far more faults, including holders that send wrong data.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use chaos::relay::{Impairment, Probability};

use super::Run;
use super::bed::{Bed, Site, touch_by};
use super::workload::WorkingSet;
use crate::report::{Report, Row, Samples, announce};

const MIB: u64 = 64;
/// How long a child may wait for a remote page before it is stopped. [`LIMIT`] adds the time that stopping the child may take.
const DEADLINE: &str = "2s";
const LIMIT: Duration = Duration::from_secs(2 + 3);
const PACE_MBIT: u64 = 50;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Killed,
    Cut,
    Corrupting,
}

pub(super) fn run(report: &mut Report, bed: &Bed, run: &Run) -> Result<()> {
    let options: &[&str] = &["--no-stream", "--page-deadline", DEADLINE];
    let [mut here, mut there] = bed.sites([options, options])?;
    let set = WorkingSet::of(MIB)?;
    let mut rng = fastrand::Rng::with_seed(9);
    let mut outcomes: BTreeMap<String, u64> = BTreeMap::new();
    let mut took = Vec::new();
    let faults = run.n(3, 21);
    for number in 0..faults {
        let fault = [Fault::Killed, Fault::Cut, Fault::Corrupting][number % 3];
        announce(&format!("R9: {fault:?}, {} of {faults}", number + 1));
        let (_, digest) = here.load(&bed.images, MIB)?;
        let chance = Probability::new(0.02)?;
        let relay = bed.impaired(0, here.address, Impairment::default())?;
        let opened = there.open(&digest, &[relay.address()], 1)?;
        bed.set_rate(1, Some(PACE_MBIT))?;
        let mut connection = there.daemon.connect()?;
        let wait = Duration::from_millis(rng.u64(20..300));
        let (outcome, lasted) = std::thread::scope(|scope| -> Result<_> {
            let work = scope.spawn(|| (touch_by(&mut connection, &opened.ids[0], &set), Instant::now()));
            std::thread::sleep(wait);
            let began = Instant::now();
            match fault {
                Fault::Killed => here.daemon.kill()?,
                Fault::Cut => bed.network.set_link(0, false)?,
                Fault::Corrupting => {
                    let both = Impairment { corrupt: chance, ..Impairment::default() };
                    relay.set(chaos::relay::Direction::ToClient, both);
                    relay.set(chaos::relay::Direction::ToUpstream, both);
                }
            }
            let (outcome, ended) = work.join().expect("the thread does not panic");
            Ok((outcome, ended.saturating_duration_since(began)))
        })?;
        bed.network.set_link(0, true)?;
        bed.set_rate(1, None)?;
        let end = match &outcome {
            Ok(_) => "complete, every byte right".to_owned(),
            Err(error) if format!("{error:#}").contains("PAGE_SOURCE_LOST") => "PAGE_SOURCE_LOST".to_owned(),
            Err(error) => bail!("{fault:?}: the child neither finished nor failed with PAGE_SOURCE_LOST: {error:#}"),
        };
        ensure!(outcome.is_ok() || lasted < LIMIT, "{fault:?}: the child took {lasted:?} to fail");
        *outcomes.entry(format!("{fault:?}: {end}")).or_default() += 1;
        took.push(lasted);
        there.kill_all()?;
        there.daemon.request("DELETE", &format!("/v1/images/{}", opened.image), "")?;
        if matches!(fault, Fault::Killed) {
            let certificate = there.certificate.clone();
            here = bed.again(0, here, options)?;
            here.trust(&certificate)?;
        } else {
            forget_all(&mut here)?;
        }
        std::thread::sleep(Duration::from_millis(1300));
    }
    let list: Vec<String> = outcomes.iter().map(|(end, count)| format!("{end}: {count}")).collect();
    report.note(format!("R9: {faults} faults, 0 wrong bytes, 0 hangs; {}", list.join("; ")));
    let took = Samples::of(&took);
    report.keep("R9 injury to end", &took);
    let what =
        format!("source killed, cut off or corrupting ({faults}): until the child finishes or fails, page deadline {DEADLINE}");
    report.add(Row::new("R9", what, &took, None).with_target("0 wrong, 0 hangs", true));
    Ok(())
}

fn forget_all(site: &mut Site) -> Result<()> {
    let image = site.only_image()?;
    site.daemon.request("DELETE", &format!("/v1/images/{image}"), "")?;
    Ok(())
}
