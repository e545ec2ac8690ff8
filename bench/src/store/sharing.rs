//! Rows D1, D2 and D10: the disk space and memory that one more template takes.

use anyhow::{Result, ensure};

use super::files::{EXTRA_LEN, Layers, PACKAGE};
use super::lab::{self, Lab, TEMPLATE, at_most, mib_row, ratio_at_most};
use crate::daemon::Daemon;
use crate::host::{self, mib};
use crate::linux;
use crate::report::Report;

/// Measures row D1: the growth of the store by a second template with the same files in other layers.
pub(super) fn second_template(report: &mut Report, lab: &Lab) -> Result<()> {
    let mut node = lab.node(lab.sizes.image_mib, &[])?;
    let data = lab::data_of(&node)?;
    let first = lab::stored_bytes(&mut node, &data)?;
    lab.build(&node, "second", lab.sizes.image_mib, Layers::Shuffled)?;
    let second = lab::stored_bytes(&mut node, &data)?.saturating_sub(first);
    let child = lab::fork(&mut node, "second")?;
    let read = lab::shell(&node, &child, "cat /opt/extra | wc -c")?;
    ensure!(read == EXTRA_LEN.to_string(), "the second template's own file has {read} bytes");
    let what = "disk space of a second template with the same files in other layers, and 5 MiB more; control: the first";
    let row = mib_row(report, "D1", what, vec![mib(second)], Some(vec![mib(first)]));
    lab.add(report, ratio_at_most(row, 0.05, "5 %"));
    Ok(())
}

/// Measures row D2: the memory of a node with an unused template, compared with a node without one.
pub(super) fn unused_template(report: &mut Report, lab: &Lab) -> Result<()> {
    let image_mib = lab.sizes.image_mib;
    let with_templates = |mut node: Daemon, count: usize| {
        let listed = node.request("GET", "/v1/templates", "")?;
        ensure!(listed["templates"].as_array().map(Vec::len) == Some(count), "expected {count} templates: {listed}");
        host::settled_memory_mib()
    };
    let mut pinned = Vec::new();
    for _ in 0..lab.sizes.slow_samples {
        let with = with_templates(lab.node(image_mib, &[])?, 1)?;
        pinned.push(with - with_templates(Daemon::start(lab.farfork(), [""; 0])?, 0)?);
    }
    let row = mib_row(report, "D2", "host memory of an unused template, after a restart", pinned, None);
    lab.add(report, at_most(row, 1.0, "1 MiB"));

    let mut node = lab.node(image_mib, &["--image-idle-timeout", "1s"])?;
    let before = host::memory_mib()?;
    lab::make_hot(&mut node, TEMPLATE)?;
    let hot = host::memory_mib()? - before;
    // Wait for the idle timeout, for the node to notice it, and for the memory to be released.
    host::settled_memory_mib()?;
    host::settled_memory_mib()?;
    let closed = host::settled_memory_mib()? - before;
    lab::time_fork(&mut node, TEMPLATE)?;
    let what = "the same after forks and the idle timeout, including prebuilt workers; control: while it was hot";
    let row = mib_row(report, "D2", what, vec![closed], Some(vec![hot]));
    lab.add(report, row);
    Ok(())
}

/// Measures row D10: the size of a template that adds a package to another, and forks at the end of a chain of such templates.
pub(super) fn derived_templates(report: &mut Report, lab: &Lab) -> Result<()> {
    let mut node = lab.node(lab.sizes.image_mib, &[])?;
    let (data, depth) = (lab::data_of(&node)?, lab.sizes.depth);
    let before = lab::stored_bytes(&mut node, &data)?;
    let install = format!("mkdir /package && tar -xf /{PACKAGE} -C /package && echo 1 > /depth && sync");
    lab.command(&node, &["template", "build", "depth-1", "--from", TEMPLATE, "--warm", &install])?;
    let (added, package) = (mib(lab::stored_bytes(&mut node, &data)?.saturating_sub(before)), mib(lab.files.package_bytes));
    let what = "disk space of a template that unpacks a package into another; control: the package's files";
    let row = mib_row(report, "D10", what, vec![added], Some(vec![package]));
    lab.add(report, at_most(row, 1.5 * package + 30.0, "1.5x + 30 MiB"));

    for level in 2..=depth {
        let (name, parent) = (format!("depth-{level}"), format!("depth-{}", level - 1));
        lab.command(&node, &["template", "build", &name, "--from", &parent, "--warm", &format!("echo {level} >> /depth")])?;
    }
    let deepest = format!("depth-{depth}");
    let child = lab::fork(&mut node, &deepest)?;
    let found = lab::shell(&node, &child, "wc -l < /depth; find /package -type f -exec cat {} + | wc -c")?;
    ensure!(found == format!("{depth}\n{}", lab.files.package_bytes), "the last template has these levels and bytes: {found}");
    linux::kill(&mut node, &child)?;

    let control = lab::time_hot_forks(&mut node, TEMPLATE, 2 * lab.sizes.samples)?;
    let times = lab::time_hot_forks(&mut node, &deepest, 2 * lab.sizes.samples)?;
    let what = format!("fork to first output of a hot template at depth {depth}; control: at depth 0");
    lab.add_times(report, "D10", &what, [&times, &control], Some(1.1));
    Ok(())
}
