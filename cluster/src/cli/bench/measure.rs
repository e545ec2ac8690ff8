//! All measurements, in their order, and the figures that they give.

use std::time::Duration;

use super::crowd;
use super::figure::{Control, Figure, LeftOut};
use super::forks::{Rounds, firsts, order, rounds};
use super::ground::{GUEST_BYTES, Ground, Host};
use super::guests::{jobs, programs};
use super::made::Made;
use super::plan::Scale;
use super::samples::{Samples, fits};
use crate::cli::error::CliError;
use crate::cli::progress::Progress;
use api::wire::{ForkRequest, ForkSource, Guest};

/// So many nodes that are closed are named.
const CLOSED_MAX: usize = 20;
/// A job has at least so many tasks.
const TASKS_LEAST: u64 = 8;

/// Figures, and what is missing among them.
type Measured = (Vec<Figure>, Vec<LeftOut>);

/// Measures all that the ground allows. What fails is left out, except for forks on the node that is asked.
pub(super) async fn all(
    made: &mut Made<'_>,
    ground: &Ground,
    scale: &Scale,
    progress: &Progress,
) -> Result<Measured, CliError> {
    let closed = ground.closed.iter().take(CLOSED_MAX);
    let mut left_out: Vec<LeftOut> = closed.map(|(name, why)| LeftOut::because(format!("forks on {name}"), why)).collect();
    progress.say("making an image".to_owned());
    let (from, own) = image(made, ground).await?;
    let (mut with_image, mut first) = (Vec::new(), Vec::new());
    for host in &ground.others {
        if host.has_template {
            with_image.push(host);
            left_out.push(LeftOut::because(first_on(host), "it has the template's image already"));
            continue;
        }
        let Some(own) = &own else {
            left_out.push(LeftOut::because(first_on(host), no_copy(ground)));
            continue;
        };
        progress.say(first_on(host));
        let is_kept = ground.template.is_none();
        match firsts(made, own, host, is_kept, scale).await {
            Ok(firsts) if firsts.trips.n() > 0 => first.push((host, firsts)),
            Ok(_) => left_out.push(LeftOut::because(first_on(host), "an image with the same memory is there")),
            Err(error) => {
                left_out.push(failed(made, first_on(host), &error)?);
                continue;
            }
        }
        if is_kept {
            with_image.push(host);
        }
    }
    progress.say("single forks".to_owned());
    let Rounds { requests, here, ran_on, others } = rounds(made, &from, &with_image, scale).await?;
    let request = Figure::new(
        "request",
        "a request".to_owned(),
        format!("A whoami request on a new connection, from the call until {} responds.", ground.here.name),
        &Samples::of(&requests),
    );
    let runs_on = [&ground.here].into_iter().chain(&ground.others).find(|host| ran_on.is_none_or(|node| node == host.id));
    let runs_on = runs_on.map_or("a node of the cluster's choice", |host| &host.name);
    let fork = here.figure("fork", format!("a fork on {runs_on}"), forked(ground)).beside(&request.as_control());
    let control = fork.as_control();
    let mut figures = vec![fork];
    for (host, trips) in with_image.iter().zip(others) {
        let what = format!("a fork on {}, which has the image", host.name);
        match trips {
            Ok(trips) => {
                let method = format!("Asked of {}, which passes it on. {}", ground.here.name, forked(ground));
                figures.push(trips.figure("fork-elsewhere", what, method).beside(&control));
            }
            Err(error) => left_out.push(failed(made, what, &error)?),
        }
    }
    for (host, firsts) in first {
        let method = format!(
            "{} has nothing of the image: the machine runs before its memory has arrived. {}",
            host.name,
            forked(ground)
        );
        figures.push(firsts.trips.figure("first-fork", first_on(host), method).beside(&control));
        let method = "From opening the image there until all of its memory has arrived and is verified, by that node's clock; \
                      the machine runs meanwhile.";
        let what = format!("all memory on {}", host.name);
        figures.push(Figure::new("settled", what, method, &Samples::from_us(firsts.settled_us)).beside(&control));
    }
    progress.say("many forks at once".to_owned());
    let many = crowd::measure(made, ground, &from, &with_image, &control, scale).await;
    add("many forks at once", many.map(|figure| vec![figure]), made, &mut figures, &mut left_out)?;
    match &ground.template {
        Some(template) => {
            progress.say("programs".to_owned());
            let ran = programs(made, &from, scale).await.map(|took| vec![program(&took, &request.as_control())]);
            let can_run = add("programs", ran, made, &mut figures, &mut left_out)?;
            if !ground.here.is_in_cluster {
                left_out.push(LeftOut::because("jobs", "they run in clusters, and this node is in none"));
            } else if can_run {
                progress.say("jobs".to_owned());
                let ran = job(made, template, &control, scale).await.map(|figure| vec![figure]);
                add("jobs", ran, made, &mut figures, &mut left_out)?;
            }
        }
        None => left_out.push(LeftOut::because("programs and jobs", "name a Linux template with --template")),
    }
    figures.push(request);
    Ok((figures, left_out))
}

/// Takes figures, or the reason why there are none. Returns whether there are any.
fn add(
    what: &str,
    measured: Result<Vec<Figure>, CliError>,
    made: &Made<'_>,
    figures: &mut Vec<Figure>,
    left_out: &mut Vec<LeftOut>,
) -> Result<bool, CliError> {
    match measured {
        Ok(more) => {
            figures.extend(more);
            Ok(true)
        }
        Err(error) => {
            left_out.push(failed(made, what.to_owned(), &error)?);
            Ok(false)
        }
    }
}

/// An error leaves out one figure, but Ctrl-C ends all.
fn failed(made: &Made<'_>, what: String, error: &CliError) -> Result<LeftOut, CliError> {
    made.check()?;
    Ok(LeftOut::failed(what, error.body()))
}

/// What is forked, and an image of ours that other nodes can be without.
async fn image(made: &mut Made<'_>, ground: &Ground) -> Result<(ForkSource, Option<String>), CliError> {
    let Some(template) = &ground.template else {
        let order =
            ForkRequest { memory_bytes: Some(GUEST_BYTES), verify: true, ..order(&ForkSource::Guest(Guest::Probe), 1, None) };
        let (answer, _) = made.fork(order).await?;
        made.own_image(&answer.image);
        let id = answer.image.id.to_string();
        made.hash(&id, None).await?;
        made.kill_all().await?;
        return Ok((ForkSource::Image(id.clone()), Some(id)));
    };
    let from = ForkSource::Template(template.clone());
    if !ground.here.has_template || ground.others.iter().all(|host| host.has_template) {
        return Ok((from, None));
    }
    // A copy of one of its machines: no other node has that, and it can be removed.
    let (answer, _) = made.fork(order(&from, 1, Some(&ground.here))).await?;
    let Some(child) = answer.children.first() else { return Ok((from, None)) };
    let id = made.branch(child.id).await?.image.id.to_string();
    let is_new = made.hash(&id, ground.template_image.as_deref()).await?;
    made.kill_all().await?;
    Ok((from, is_new.then_some(id)))
}

/// Why there is no image that other nodes are sure to be without.
fn no_copy(ground: &Ground) -> String {
    let name = &ground.here.name;
    if ground.here.has_template {
        "a copy of one of its machines is the template's own image".to_owned()
    } else {
        format!("{name} has not all of the template's image; ask a node that has")
    }
}

fn first_on(host: &Host) -> String {
    format!("a first fork on {}", host.name)
}

/// The method of a single fork.
fn forked(ground: &Ground) -> &'static str {
    match ground.template {
        Some(_) => "From the request to the answer, on a connection of its own: the machine has its own identity by then.",
        None => {
            "From the request to the answer, on a connection of its own: the machine has run its first instruction by then."
        }
    }
}

fn program(took: &[Duration], request: &Control) -> Figure {
    let method = "From connecting to a machine that runs until `true` has ended in it with status 0.";
    Figure::new("exec", "a program in a machine".to_owned(), method, &Samples::of(took)).beside(request)
}

async fn job(made: &mut Made<'_>, template: &str, fork: &Control, scale: &Scale) -> Result<Figure, CliError> {
    let tasks = u64::from(scale.tasks).min(fits(scale.jobs_within, fork.p50_us).max(TASKS_LEAST));
    let tasks = u32::try_from(tasks).unwrap_or(scale.tasks);
    let jobs = jobs(made, template, tasks, scale).await?;
    let busy = Control { what: "its tasks alone".to_owned(), p50_us: Samples::from_us(jobs.busy_us).p50() };
    let method = "From submitting it until all results are here. Its tasks alone: from the first fork to the last end \
                  of a task, on the node that was busy longest; the rest is overhead. Each task runs `true` in a \
                  machine of its own.";
    Ok(Figure::new("job", format!("a job of {tasks} tasks"), method, &Samples::of(&jobs.wholes)).beside(&busy))
}
