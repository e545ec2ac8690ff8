//! Runs all measurements in order, and turns them into figures.

use super::crowd;
use super::figure::{Control, Figure, LeftOut};
use super::forks::{Rounds, firsts, fork_request, rounds};
use super::guests::{first_programs, jobs, programs};
use super::plan::Scale;
use super::samples::{Samples, fits};
use super::session::Session;
use super::setup::{GUEST_BYTES, Host, Setup};
use crate::cli::error::CliError;
use crate::cli::progress::Progress;
use api::wire::{ForkRequest, ForkSource, Guest};

/// Maximum number of unavailable nodes to list.
const CLOSED_MAX: usize = 20;
/// Minimum number of tasks in a job.
const TASKS_MIN: u64 = 8;

/// The figures, and the measurements that were skipped or failed.
type Measured = (Vec<Figure>, Vec<LeftOut>);

/// Runs every measurement that this cluster supports. A failed measurement is listed in the report as left out, except that a
/// failed fork on the connected node fails the whole run.
pub(super) async fn all(
    session: &mut Session<'_>,
    setup: &Setup,
    scale: &Scale,
    progress: &Progress,
) -> Result<Measured, CliError> {
    let closed = setup.closed.iter().take(CLOSED_MAX);
    let mut left_out: Vec<LeftOut> = closed.map(|(name, why)| LeftOut::because(format!("forks on {name}"), why)).collect();
    progress.say("creating an image".to_owned());
    let (from, own) = image(session, setup).await?;
    let (mut with_image, mut first) = (Vec::new(), Vec::new());
    for host in &setup.others {
        if host.has_template {
            with_image.push(host);
            left_out.push(LeftOut::because(first_on(host), "it has the template's image already"));
            continue;
        }
        let Some(own) = &own else {
            left_out.push(LeftOut::because(first_on(host), no_copy(setup)));
            continue;
        };
        progress.say(first_on(host));
        let is_kept = setup.template.is_none();
        match firsts(session, own, host, is_kept, scale).await {
            Ok(firsts) if firsts.trips.n() > 0 => first.push((host, firsts)),
            Ok(_) => left_out.push(LeftOut::because(first_on(host), "it already has an image with the same memory")),
            Err(error) => {
                left_out.push(failed(session, first_on(host), &error)?);
                continue;
            }
        }
        if is_kept {
            with_image.push(host);
        }
    }
    progress.say("single forks".to_owned());
    let Rounds { requests, here, ran_on, others } = rounds(session, &from, &with_image, scale).await?;
    let request = Figure::new(
        "request",
        "a request".to_owned(),
        format!("A whoami request on a new connection, from the call until {} responds.", setup.here.name),
        &Samples::of(&requests),
    );
    let runs_on = [&setup.here].into_iter().chain(&setup.others).find(|host| ran_on.is_none_or(|node| node == host.id));
    let runs_on = runs_on.map_or("a node of the cluster's choice", |host| &host.name);
    let fork = here.figure("fork", format!("a fork on {runs_on}"), forked(setup)).with_control(&request.as_control());
    let control = fork.as_control();
    let mut figures = vec![fork];
    for (host, trips) in with_image.iter().zip(others) {
        let what = format!("a fork on {}, which has the image", host.name);
        match trips {
            Ok(trips) => {
                let method = format!("Sent to {}, which forwards it. {}", setup.here.name, forked(setup));
                figures.push(trips.figure("fork-elsewhere", what, method).with_control(&control));
            }
            Err(error) => left_out.push(failed(session, what, &error)?),
        }
    }
    for (host, firsts) in first {
        let method =
            format!("{} has none of the image: the machine runs before its memory has arrived. {}", host.name, forked(setup));
        figures.push(firsts.trips.figure("first-fork", first_on(host), method).with_control(&control));
        let method = "From opening the image there until all of its memory has arrived and is verified, by that node's clock; \
                      the machine runs meanwhile.";
        let what = format!("all memory on {}", host.name);
        figures.push(Figure::new("settled", what, method, &Samples::from_us(firsts.settled_us)).with_control(&control));
    }
    progress.say("many forks at once".to_owned());
    let many = crowd::measure(session, setup, &from, &with_image, &control, scale).await;
    add("many forks at once", many.map(|figure| vec![figure]), session, &mut figures, &mut left_out)?;
    match &setup.template {
        Some(template) => {
            progress.say("programs".to_owned());
            let ran = program_figures(session, &from, &request.as_control(), scale).await;
            let can_run = add("programs", ran, session, &mut figures, &mut left_out)?;
            if !setup.here.is_in_cluster {
                left_out.push(LeftOut::because("jobs", "jobs need a cluster, and this node is standalone"));
            } else if can_run {
                progress.say("jobs".to_owned());
                let ran = job(session, template, &control, scale).await.map(|figure| vec![figure]);
                add("jobs", ran, session, &mut figures, &mut left_out)?;
            }
        }
        None => left_out.push(LeftOut::because("programs and jobs", "name a Linux template with --template")),
    }
    figures.push(request);
    Ok((figures, left_out))
}

/// Records the figures of a measurement, or its failure. Returns whether it succeeded.
fn add(
    what: &str,
    measured: Result<Vec<Figure>, CliError>,
    session: &Session<'_>,
    figures: &mut Vec<Figure>,
    left_out: &mut Vec<LeftOut>,
) -> Result<bool, CliError> {
    match measured {
        Ok(more) => {
            figures.extend(more);
            Ok(true)
        }
        Err(error) => {
            left_out.push(failed(session, what.to_owned(), &error)?);
            Ok(false)
        }
    }
}

/// Records an error as a measurement that was left out. After Ctrl-C, returns an error that ends the whole run instead.
fn failed(session: &Session<'_>, what: String, error: &CliError) -> Result<LeftOut, CliError> {
    session.check()?;
    Ok(LeftOut::failed(what, error.body()))
}

/// Returns the source to fork from. Also returns the ID of a new image that no other node has, for timing forks that must fetch
/// their memory. That ID is `None` if no such image is needed or none can be made.
async fn image(session: &mut Session<'_>, setup: &Setup) -> Result<(ForkSource, Option<String>), CliError> {
    let Some(template) = &setup.template else {
        let request = ForkRequest {
            memory_bytes: Some(GUEST_BYTES),
            verify: true,
            ..fork_request(&ForkSource::Guest(Guest::Probe), 1, None)
        };
        let (response, _) = session.fork(request).await?;
        session.own_image(&response.image);
        let id = response.image.id.to_string();
        session.hash(&id).await?;
        session.kill_all().await?;
        return Ok((ForkSource::Image(id.clone()), Some(id)));
    };
    let from = ForkSource::Template(template.clone());
    if !setup.here.has_template || setup.others.iter().all(|host| host.has_template) {
        return Ok((from, None));
    }
    // Create the image by branching a machine of the template. No other node has the resulting image, and the benchmark can
    // remove it afterwards.
    let (response, _) = session.fork(fork_request(&from, 1, Some(&setup.here))).await?;
    let Some(child) = response.children.first() else { return Ok((from, None)) };
    let id = session.branch(child.id).await?.image.id.to_string();
    session.hash(&id).await?;
    session.kill_all().await?;
    Ok((from, Some(id)))
}

/// Explains why the benchmark has no image for timing forks on nodes that must fetch their memory.
fn no_copy(setup: &Setup) -> String {
    let name = &setup.here.name;
    if setup.here.has_template {
        format!("no machine of the template has started on {name}")
    } else {
        format!("{name} does not have the template's whole image; connect to a node that does")
    }
}

fn first_on(host: &Host) -> String {
    format!("a first fork on {}", host.name)
}

/// Returns the report's text on how a single fork is timed.
fn forked(setup: &Setup) -> &'static str {
    match setup.template {
        Some(_) => "From request to response, on a new connection: the machine has its own identity by then.",
        None => "From request to response, on a new connection: the machine has run its first instruction by then.",
    }
}

async fn program_figures(
    session: &mut Session<'_>,
    from: &ForkSource,
    request: &Control,
    scale: &Scale,
) -> Result<Vec<Figure>, CliError> {
    let method = "From connecting to a running machine until `true` has exited with status 0.";
    let took = Samples::of(&programs(session, from, scale).await?);
    let repeated = Figure::new("exec", "a program in a machine".to_owned(), method, &took).with_control(request);
    let method = "From the fork request until `true` has exited in the child. The template was forked 150 ms before, so the node \
                  may have a spare child.";
    let took = Samples::of(&first_programs(session, from, scale).await?);
    let first = Figure::new("first-exec", "a fork and its first program".to_owned(), method, &took)
        .with_control(&repeated.as_control());
    Ok(vec![repeated, first])
}

async fn job(session: &mut Session<'_>, template: &str, fork: &Control, scale: &Scale) -> Result<Figure, CliError> {
    let tasks = u64::from(scale.tasks).min(fits(scale.jobs_budget, fork.p50_us).max(TASKS_MIN));
    let tasks = u32::try_from(tasks).unwrap_or(scale.tasks);
    let jobs = jobs(session, template, tasks, scale).await?;
    let busy = Control { what: "its tasks alone".to_owned(), p50_us: Samples::from_us(jobs.busy_us).p50() };
    let method = "From submitting it until all results have arrived. Its tasks alone: from the first fork to the last exit \
                  of a task, on the node that was busy longest; the rest is overhead. Each task runs `true` in a \
                  machine of its own.";
    Ok(Figure::new("job", format!("a job of {tasks} tasks"), method, &Samples::of(&jobs.wholes)).with_control(&busy))
}
