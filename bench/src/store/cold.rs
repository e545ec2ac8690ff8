//! Rows D3 and D9: forks of templates that are only on the node's disk.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::json;

use super::lab::{self, Lab, TEMPLATE, mib_row};
use crate::host;
use crate::report::{Report, announce};
use crate::{first_output, linux};

/// Flags of the node in row D9. The idle timeout is the default for an image with one child.
const LIMITED: [&str; 4] = ["--machine-memory", "4GiB", "--image-idle-timeout", "60s"];

/// Measures row D3: the first fork after a node's start, until the first output.
pub(super) fn first_fork(report: &mut Report, lab: &Lab) -> Result<()> {
    let (image_mib, large_mib, n) = (lab.sizes.image_mib, lab.sizes.large_mib, lab.sizes.samples);
    let warm = lab::time_hot_forks(&mut lab.node(image_mib, &[])?, TEMPLATE, n)?;
    let (mut cold, mut cached, mut large) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..n {
        cold.push(time_first_fork(lab, image_mib, true)?);
        cached.push(time_first_fork(lab, image_mib, false)?);
    }
    let what = "fork to first output, template only on disk, page cache dropped, no workers; control: a hot template";
    lab.add_times(report, "D3", what, [&cold, &warm], Some(3.0));
    lab.add_times(report, "D3", "the same, with its data in the page cache", [&cached, &warm], None);
    for _ in 0..n {
        large.push(time_first_fork(lab, large_mib, true)?);
    }
    let (small_mib, large_mib) = (lab.files_mib(image_mib), lab.files_mib(large_mib));
    let what = format!("flatness: page cache dropped, {large_mib} MiB of files; control: {small_mib} MiB");
    lab.add_times(report, "D3", &what, [&large, &cold], Some(1.15));
    if lab.sizes.large_mib < lab::Sizes::FULL.large_mib {
        report.note(format!("D3, D5, X2: with --quick, the large image has {large_mib} MiB instead of 20 GiB (8 GiB in X2)."));
    }
    Ok(())
}

/// Starts a node, and times its first fork.
pub(super) fn time_first_fork(lab: &Lab, mib: u64, drops_cache: bool) -> Result<Duration> {
    let mut node = lab.node(mib, &[])?;
    // The node has opened its store once it responds.
    node.request("GET", "/v1/node", "")?;
    if drops_cache {
        host::drop_cache(&lab::data_of(&node)?)?;
    }
    lab::time_fork(&mut node, TEMPLATE)
}

/// Measures row D9: each of many templates is forked once, on a node whose memory could hold only a few of them whole.
pub(super) fn many_templates(report: &mut Report, lab: &Lab) -> Result<()> {
    let (mut node, count) = (lab.node(lab.sizes.image_mib, &[])?, lab.sizes.templates);
    let data = lab::data_of(&node)?;
    let parent = lab::fork(&mut node, TEMPLATE)?;
    for number in 0..count {
        lab::shell(&node, &parent, &format!("echo template-{number} > /token"))?;
        let body = json!({"name": format!("template-{number}")}).to_string();
        node.request("POST", &format!("/v1/machines/{parent}/snapshot"), &body)
            .with_context(|| format!("snapshot {number}"))?;
    }
    linux::kill(&mut node, &parent)?;
    let size = node.request("GET", "/v1/store", "")?["tenants"][0]["images"][0]["data_bytes"].as_u64();
    let size_mib = size.context("the store lists no image")? >> 20;

    announce("D9: forks");
    let mut node = node.restart(lab.farfork(), LIMITED)?;
    node.request("GET", "/v1/node", "")?;
    host::drop_cache(&data)?;
    let before = host::memory_mib()?;
    let mut order: Vec<usize> = (0..count).collect();
    fastrand::Rng::with_seed(9).shuffle(&mut order);
    let (mut times, mut memory) = (Vec::new(), Vec::new());
    for (done, number) in order.into_iter().enumerate() {
        let (name, started) = (format!("template-{number}"), Instant::now());
        let child = lab::fork(&mut node, &name).with_context(|| format!("after {done} templates"))?;
        times.push(first_output::echo_file(&node, &child, "/token", &name)? - started);
        memory.push(host::memory_mib()? - before);
        linux::kill(&mut node, &child)?;
    }
    let third = count / 3;
    let what =
        format!("fork to first output of the last {third} of {count} templates, 4 GiB limit; control: the first {third}");
    lab.add_times(report, "D9", &what, [&times[count - third..], &times[..third]], Some(1.2));
    let row = mib_row(report, "D9", "host memory of the node's images and machines after each fork", memory, None);
    lab.add(report, row);
    report.note(format!(
        "D9: all {count} templates answered. They are snapshots of one machine, each with {size_mib} MiB of data, and share most \
         of it: the store has {} MiB.",
        host::store_bytes(&data)? >> 20
    ));
    Ok(())
}
