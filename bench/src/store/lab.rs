//! The test bed of `bench store`: the sizes of a run, its templates, and nodes that start with a template on their disk.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{Read, Seek};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::files::{Files, Layers};
use crate::daemon::Daemon;
use crate::failover::{Nodes, eventually};
use crate::first_output::{self, MAIN, PAUSE, Setup};
use crate::host;
use crate::report::{Report, Row, Samples, announce};
use crate::{images, linux};

/// Name of the template on a node from [`Lab::node`].
pub(super) const TEMPLATE: &str = "files";
/// Name of the template in a cluster from [`Lab::cluster`].
pub(super) const CLUSTER_TEMPLATE: &str = "shared";

/// The sizes of a run. The size of an image is that of the files on its disk.
#[derive(Clone, Copy)]
pub(super) struct Sizes {
    pub(super) memory_mib: u64,
    /// The standard image, which has only real files. Larger images add generated data to it.
    pub(super) image_mib: u64,
    /// The large image of rows D3 and D5.
    pub(super) large_mib: u64,
    /// The small and the large image of row X2.
    pub(super) branch_mib: [u64; 2],
    /// Data that the machine of row D7 writes.
    pub(super) written_mib: u64,
    /// Number of templates in row D9, a multiple of 3.
    pub(super) templates: usize,
    /// The package of row D10.
    pub(super) package_mib: u64,
    /// Length of the chain of derived templates in row D10.
    pub(super) depth: usize,
    /// Number of samples that each take milliseconds.
    pub(super) samples: usize,
    /// Number of samples that each take seconds.
    pub(super) slow_samples: usize,
    /// Number of samples that each transfer a whole image.
    pub(super) transfers: usize,
    /// Timeout of every request and wait.
    pub(super) timeout: Duration,
}

impl Sizes {
    pub(super) const FULL: Self = Self {
        memory_mib: 1024,
        image_mib: 750,
        large_mib: 20 << 10,
        branch_mib: [256, 8 << 10],
        written_mib: 2560,
        templates: 300,
        package_mib: 20,
        depth: 20,
        samples: 15,
        slow_samples: 10,
        transfers: 5,
        timeout: Duration::from_secs(1800),
    };
    pub(super) const QUICK: Self = Self {
        large_mib: 3 << 10,
        branch_mib: [256, 3 << 10],
        samples: 7,
        slow_samples: 3,
        transfers: 1,
        timeout: Duration::from_secs(150),
        ..Self::FULL
    };
    pub(super) const TINY: Self = Self {
        memory_mib: 192,
        image_mib: 80,
        large_mib: 96,
        branch_mib: [80, 96],
        written_mib: 16,
        templates: 6,
        package_mib: 1,
        depth: 2,
        samples: 1,
        slow_samples: 1,
        transfers: 1,
        timeout: Duration::from_secs(60),
    };
}

/// The test bed.
pub(super) struct Lab {
    pub(super) setup: Setup,
    pub(super) sizes: Sizes,
    pub(super) files: Files,
    /// For each image size that was built: a directory with a store that has only this template.
    stores: RefCell<BTreeMap<u64, TempDir>>,
}

impl Lab {
    pub(super) fn new(setup: Setup, sizes: Sizes, files: Option<&Path>) -> Result<Self> {
        let files = Files::find(&setup.guests, files, sizes.package_mib)?;
        Ok(Self { setup, sizes, files, stores: RefCell::default() })
    }

    /// Describes the images, as a note for the report.
    pub(super) fn describe(&self) -> Result<String> {
        let (mib, origin) = (self.files_mib(self.sizes.image_mib), &self.files.origin);
        let warning =
            if host::is_disk_in_memory()? { " TMPDIR is in memory, so no row says anything about a disk." } else { "" };
        Ok(format!(
            "D1 to D10: the image has {mib} MiB of files, from the Python guest and {origin}. Larger images add generated data, \
             which is distinct but compresses well.{warning}"
        ))
    }

    /// Returns the actual size in MiB of an image, which is smaller than `mib` if there are too few real files.
    pub(super) fn files_mib(&self, mib: u64) -> u64 {
        self.files.bytes_within(mib.min(self.sizes.image_mib)).div_ceil(1 << 20) + mib.saturating_sub(self.sizes.image_mib)
    }

    /// Returns a command that runs farfork on the selected CPU.
    pub(super) fn farfork(&self) -> Command {
        let mut command = Command::new(&self.setup.program);
        command.env("FARFORK_CPU", self.setup.cpu_flag).env("FARFORK_GUESTS", &self.setup.guests);
        command
    }

    /// Runs a subcommand against a node.
    pub(super) fn command(&self, node: &Daemon, words: &[&str]) -> Result<()> {
        let mut errors = tempfile::tempfile()?;
        let mut command = self.farfork();
        command.arg("--socket").arg(node.socket()).args(words);
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(errors.try_clone()?).spawn()?;
        let status = eventually(&format!("`farfork {}` exits", words.join(" ")), || Ok(child.try_wait()?));
        child.kill()?;
        child.wait()?;
        let mut text = String::new();
        errors.rewind()?;
        errors.read_to_string(&mut text)?;
        ensure!(status?.success(), "`farfork {}` failed: {}", words.join(" "), text.trim());
        Ok(())
    }

    /// Builds a template with `mib` MiB of files.
    pub(super) fn build(&self, node: &Daemon, name: &str, mib: u64, layers: Layers) -> Result<()> {
        announce(&format!("a template with {} MiB of files", self.files_mib(mib)));
        let Sizes { image_mib, memory_mib, written_mib, .. } = self.sizes;
        let image = self.files.image(mib.min(image_mib), mib.saturating_sub(image_mib), layers)?;
        let rootfs = image.path().to_str().context("the path of the temporary directory is not UTF-8")?;
        let disk_mib = (mib * 3 / 2 + written_mib * 5 / 4 + 256).next_multiple_of(2);
        let (memory, disk) = (format!("{memory_mib}MiB"), format!("{disk_mib}MiB"));
        self.command(node, &["template", "build", name, "--rootfs", rootfs, "--ram", &memory, "--disk", &disk, "--main", MAIN])
    }

    /// Creates a data directory whose store has the template with `mib` MiB of files. Each template is built only once.
    pub(super) fn install(&self, mib: u64, data: &Path) -> Result<()> {
        if !self.stores.borrow().contains_key(&mib) {
            let (node, kept) = (Daemon::start(self.farfork(), [""; 0])?, tempfile::tempdir()?);
            self.build(&node, TEMPLATE, mib, Layers::Plain)?;
            // Only a collection seals the last pack. Otherwise every new node would have to index it.
            stored_bytes(&mut Daemon::attach(node.socket())?, &data_of(&node)?)?;
            host::link_store(&data_of(&node)?, kept.path())?;
            self.stores.borrow_mut().insert(mib, kept);
        }
        host::link_store(self.stores.borrow()[&mib].path(), data)
    }

    /// Starts a new node that has the template [`TEMPLATE`] with `mib` MiB of files on its disk.
    pub(super) fn node(&self, mib: u64, flags: &[&str]) -> Result<Daemon> {
        self.node_with(self.farfork(), mib, flags)
    }

    /// Like [`Self::node`], with another command that runs farfork.
    pub(super) fn node_with(&self, command: Command, mib: u64, flags: &[&str]) -> Result<Daemon> {
        let directory = tempfile::tempdir()?;
        self.install(mib, &directory.path().join("data"))?;
        Daemon::start_in(directory, command, flags)
    }

    /// Starts a cluster of one or two nodes that all store the template [`CLUSTER_TEMPLATE`]. Also returns its digest.
    pub(super) fn cluster(&self, mib: u64, count: usize, mut environment: Vec<(String, String)>) -> Result<(Nodes, Value)> {
        let (program, cpu) = (self.setup.program.clone(), Some(self.setup.cpu_flag));
        environment.push(("FARFORK_TEMPLATE_COPIES".to_owned(), count.to_string()));
        let nodes = Nodes::start_with(program, cpu, count, environment, |data| self.install(mib, data))?;
        // A cluster does not know the names that a node's store had before it joined.
        let image = nodes.request(0, "POST", "/v1/images/load", &json!({"name": TEMPLATE}).to_string())?;
        let path = format!("/v1/images/{}/save", linux::id_of(&image)?);
        let saved = nodes.request(0, "POST", &path, &json!({"name": CLUSTER_TEMPLATE}).to_string())?;
        for node in 0..count {
            eventually("each node stores the template", || {
                let listed = nodes.request(node, "GET", "/v1/images", "")?;
                Ok(listed["stored"].as_array().into_iter().flatten().any(|of| of["name"] == CLUSTER_TEMPLATE).then_some(()))
            })?;
        }
        Ok((nodes, saved["digest"].clone()))
    }

    /// Records a row of times, with its samples and those of its control.
    pub(super) fn add_times(&self, report: &mut Report, id: &str, what: &str, times: [&[Duration]; 2], max_ratio: Option<f64>) {
        let row = first_output::keep(report, id, what, times[0], times[1], max_ratio);
        self.add(report, row);
    }

    pub(super) fn add(&self, report: &mut Report, row: Row) {
        report.add(row.with_guest(self.setup.guest(self.sizes.memory_mib)));
    }
}

/// Records samples in MiB, and returns their row.
pub(super) fn mib_row(report: &mut Report, id: &str, what: &str, mib: Vec<f64>, control: Option<Vec<f64>>) -> Row {
    let (samples, control) = (Samples::from_us(mib), control.map(Samples::from_us));
    report.keep(&format!("{id} {what}"), &samples);
    if let Some(control) = &control {
        report.keep(&format!("{id} {what}: control"), control);
    }
    Row::new(id, what, &samples, control.map(|control| control.p50())).in_mib()
}

/// Gives a row the target that its median is at most `max`.
pub(super) fn at_most(row: Row, max: f64, target: &str) -> Row {
    let is_met = row.p50 <= max;
    row.with_target(format!("<= {target}"), is_met)
}

/// Gives a row the target that its median is at most `max` times that of its control.
pub(super) fn ratio_at_most(row: Row, max: f64, target: &str) -> Row {
    let max = max * row.floor_p50.unwrap_or(f64::NAN);
    at_most(row, max, target)
}

pub(super) fn data_of(node: &Daemon) -> Result<PathBuf> {
    Ok(node.directory().context("the node was not started by this process")?.join("data"))
}

/// Collects a node's garbage, and returns the size of its store in bytes.
pub(super) fn stored_bytes(node: &mut Daemon, data: &Path) -> Result<u64> {
    node.request("POST", "/v1/store/gc", "")?;
    host::store_bytes(data)
}

/// Forks a template, and returns the child's ID.
pub(super) fn fork(node: &mut Daemon, template: &str) -> Result<String> {
    let forked = node.request("POST", "/v1/forks", &json!({"from": {"template": template}}).to_string())?;
    linux::id_of(&forked["children"][0]).with_context(|| forked.to_string())
}

pub(super) fn make_hot(node: &mut Daemon, template: &str) -> Result<()> {
    images::make_hot(node, &json!({"from": {"template": template}}))
}

/// Times a fork until the child has printed its host name, and kills the child.
pub(super) fn time_fork(node: &mut Daemon, template: &str) -> Result<Duration> {
    std::thread::sleep(PAUSE);
    let started = Instant::now();
    let child = fork(node, template)?;
    let took = first_output::echo_hostname(node, &child)? - started;
    linux::kill(node, &child)?;
    Ok(took)
}

/// Makes a template hot, and times `n` forks of it.
pub(super) fn time_hot_forks(node: &mut Daemon, template: &str, n: usize) -> Result<Vec<Duration>> {
    make_hot(node, template)?;
    // After this fork, a worker is prepared for the hot image.
    time_fork(node, template)?;
    (0..n).map(|_| time_fork(node, template)).collect()
}

/// Runs a shell script in a machine, and returns its trimmed output.
pub(super) fn shell(node: &Daemon, machine: &str, script: &str) -> Result<String> {
    let output = linux::run_program(&mut linux::agent(node, machine)?, &["/bin/sh", "-ec", script])?;
    Ok(String::from_utf8_lossy(&output).trim().to_owned())
}
