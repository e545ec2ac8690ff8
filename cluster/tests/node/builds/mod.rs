//! Builds from images and Dockerfiles, with Debian's `docker-registry` on loopback. Needs the output of `make guest`.

mod buildah;
mod cluster;
pub(crate) mod docker;
mod dockerfiles;
mod guide;
mod habits;
mod images;
mod recipes;
mod replacing;

use std::fs;
use std::path::Path;
use std::process::Command;

use artifact::testing::Registry;
use serde_json::Value;
use tempfile::TempDir;

use crate::linux;
use crate::support::{CliOutput, Node, ids};

/// A registry with BusyBox images.
pub(crate) struct Images {
    pub(crate) registry: Registry,
    work: TempDir,
    busybox: Vec<u8>,
}

impl Images {
    pub(crate) fn start(is_private: bool) -> Self {
        let work = tempfile::tempdir().unwrap();
        let script = r#"mkdir tree; PATH=$PATH:/usr/sbin debugfs -R 'rdump / tree' "$1" 2>/dev/null; chmod 1777 tree/tmp
            tar -czf busybox.tgz --owner 0 --group 0 --exclude lost+found --exclude farfork -C tree ."#;
        shell(work.path(), script, &[linux::guests().join("base.ext4").to_str().unwrap()]);
        let (registry, busybox) =
            (Registry::start(work.path(), is_private), fs::read(work.path().join("busybox.tgz")).unwrap());
        Self { registry, work, busybox }
    }

    /// Pushes BusyBox with a second layer that has `content` in /version. Returns the image's name without `docker://`.
    pub(crate) fn push(&self, tag: &str, content: &str, config: Value) -> String {
        let (mut layer, mut header) = (tar::Builder::new(Vec::new()), tar::Header::new_gnu());
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        layer.append_data(&mut header, "version", content.as_bytes()).unwrap();
        let busybox = fs::File::open(self.work.path().join("busybox.tgz")).unwrap();
        let unpacked = Command::new("gzip").arg("-dc").stdin(busybox).output().unwrap().stdout;
        let layer = layer.into_inner().unwrap();
        self.registry.push_image(tag, &[(&self.busybox, &unpacked), (&layer, &layer)], &config)
    }

    /// Pushes Debian 12 with Python and git, and further layers. Needs the output of `make sandboxes`.
    pub(crate) fn push_debian(&self, tag: &str, layers: &[&[u8]], config: &Value) -> String {
        let debian = fs::read(linux::guests().join("sandbox.tar")).unwrap();
        let layers: Vec<(&[u8], &[u8])> = [&debian[..]].iter().chain(layers).map(|layer| (*layer, *layer)).collect();
        self.registry.push_image(tag, &layers, config)
    }

    /// Returns how often the BusyBox layer was downloaded since the last call.
    fn base_downloads(&self) -> usize {
        self.registry.take_requests().iter().filter(|request| request.is("GET", &sha256(&self.busybox))).count()
    }
}

fn sha256(bytes: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    digest.as_ref().iter().fold("sha256:".to_owned(), |text, byte| format!("{text}{byte:02x}"))
}

fn shell(directory: &Path, script: &str, arguments: &[&str]) {
    assert!(Command::new("sh").args(["-ec", script, "sh"]).args(arguments).current_dir(directory).status().unwrap().success());
}

/// Returns the command that builds `dockerfile` in a context as a small template.
fn build_command(node: &Node, name: &str, context: &Path, dockerfile: &str, more: &[&str]) -> Command {
    let file = format!("{name}.Dockerfile");
    fs::write(context.join(&file), dockerfile).unwrap();
    let mut command = node.command(&[&["template", "build", name, "-f", &file, ".", "--ram", "128MiB"], more].concat());
    command.current_dir(context);
    command
}

fn build(node: &Node, name: &str, context: &Path, dockerfile: &str, more: &[&str]) -> CliOutput {
    CliOutput::of(build_command(node, name, context, dockerfile, more).output().unwrap())
}

/// Asserts that a build has succeeded, and returns the steps that changed files and were not cached.
#[track_caller]
fn steps_run(said: &CliOutput) -> Vec<&str> {
    assert_eq!(said.code, Some(0), "{}", said.err);
    let steps = said.err.lines().filter_map(|line| line.strip_prefix("==> ")).filter(|step| !step.ends_with("(cached)"));
    let keywords = steps.filter_map(|step| step.split(' ').next());
    keywords.filter(|keyword| ["FROM", "RUN", "COPY", "ADD", "WORKDIR", "start"].contains(keyword)).collect()
}

/// Runs a shell command in a new fork, which is then killed.
#[track_caller]
fn in_fork(node: &Node, source: &[&str], command: &str) -> String {
    let machine = ids(&node.json(&[&["fork"], source].concat())["children"]).remove(0);
    let output = linux::sh(node, &machine, command);
    node.json(&["kill", &machine]);
    output
}
