//! Carries out a build: its steps run in a fork of another template, which is then sealed and saved.

use std::collections::BTreeMap;
use std::io::Seek;
use std::time::Duration;

use agent::protocol::{Exec, Exit, FromAgent, GateRules, OfImage, ToAgent};
use agent::sandbox::{FileVerb, Spawn, USUAL_USER};
use api::Caller;
use api::wire::{Egress, ForkRequest, ForkSource, Terms};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;

use super::builds::{BUILT_WITHIN, Build};
use super::create::{discard, found};
use super::inside::{Inside, TAIL_BYTES, ask, failed, file, nonsense, shell, write};
use super::{Refusal, templates};
use crate::App;

/// How often, and for how long, it is asked whether what was started is ready.
const READY_EVERY: Duration = Duration::from_millis(250);
const READY_WITHIN: Duration = Duration::from_secs(600);
/// Where the archive of a `COPY` is for a moment.
const ARCHIVE: &str = "/.farfork-copy.tar";
/// Shell functions for `COPY` and `WORKDIR`.
const SCRIPT: &str = include_str!("steps.sh");

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Recipe {
    from_image: Option<String>,
    from_template: Option<String>,
    from_image_registry: Option<Value>,
    #[serde(default)]
    steps: Vec<Step>,
    start_cmd: Option<String>,
    ready_cmd: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Step {
    r#type: String,
    #[serde(default)]
    args: Vec<String>,
    files_hash: Option<String>,
}

/// A machine in which steps run, and what those so far have set.
struct Site<'a> {
    build: &'a Build,
    inside: Inside,
    user: String,
    /// `None`: the user's home.
    directory: Option<String>,
    variables: BTreeMap<String, String>,
}

pub(super) async fn run(app: &App, caller: &Caller, build: &Build, recipe: &Recipe) -> Result<(), Refusal> {
    let base = match (&recipe.from_template, recipe.from_image.as_deref().map(|image| image.trim_end_matches(":latest"))) {
        (Some(template), _) => template,
        (None, None | Some("e2bdev/base")) => "base",
        (None, Some("e2bdev/code-interpreter")) => "code-interpreter",
        (None, Some(image)) => {
            let how = format!("on a node, run `farfork template build NAME --rootfs docker://{image}`, and build from that");
            return Err(Refusal::unsupported(format!("images of registries here: {how} template")));
        }
    };
    if recipe.from_image_registry.is_some() {
        return Err(Refusal::unsupported("credentials of registries in builds"));
    }
    let (base, _) = templates::known(app, caller, base).await?;
    if base.tenant != build.tenant {
        return Err(Refusal::bad(format!("{base} is not of tenant {}", build.tenant)));
    }
    let terms = Terms {
        labels: BTreeMap::from([("farfork.build".to_owned(), build.id.to_string())]),
        lifetime_ms: Some(BUILT_WITHIN.as_secs() * 1000),
        egress: Some(Egress::default()),
        ..Terms::default()
    };
    let request =
        ForkRequest { on: Some(app.node().to_string()), terms, ..ForkRequest::of(ForkSource::Template(base.to_string())) };
    let child =
        app.operations().fork(caller, request).await.map_err(Refusal::of_start)?.children.pop().ok_or_else(Refusal::gone)?;
    let building = async {
        let sandbox = found(app, &child).await?;
        let (cpus, memory_mb) = (sandbox.record.vcpus, sandbox.record.memory_bytes >> 20);
        let network = if sandbox.record.is_connected { "a" } else { "no" };
        build.log(&format!("FROM {base}, whose size it has: {cpus} CPU, {memory_mb} MiB. The build has {network} network"));
        for warning in build.resources.check(u64::from(cpus), memory_mb)? {
            build.log(&warning);
        }
        let inside = Inside::of(app, sandbox);
        let mut site = Site { build, inside, user: USUAL_USER.to_owned(), directory: None, variables: BTreeMap::new() };
        site.inherit().await?;
        for (number, step) in (1..).zip(&recipe.steps) {
            build.now.lock().step = Some(number.to_string());
            // Values of variables may be secret.
            let first = step.args.first().map_or("", String::as_str);
            build.log(&format!("[{number}/{}] {} {first}", recipe.steps.len(), step.r#type));
            site.take(step).await?;
        }
        build.now.lock().step = Some("finalize".to_owned());
        site.check_free_disk().await?;
        site.finish(recipe).await?;
        templates::save(app, caller, &site.inside.sandbox, &build.id, &build.names).await
    };
    let outcome = building.await;
    discard(app, caller, child.id).await;
    outcome
        .map_err(|refusal| if refusal.is_gone() { Refusal::bad("its machine has ended, or its hour is over") } else { refusal })
}

impl Site<'_> {
    /// Begins with the user and the directory of the template.
    async fn inherit(&mut self) -> Result<(), Refusal> {
        let asked = shell(r#"id -un 2>/dev/null || true; [ "$PWD" = "$HOME" ] || pwd"#, &[]);
        let said = self.spawned(Exec { user: Some(self.user.clone()), ..asked }, false).await?;
        let mut lines = said.lines().map(str::to_owned);
        (self.user, self.directory) = (lines.next().unwrap_or_else(|| "root".to_owned()), lines.next());
        if self.directory.is_none() {
            // The template's directory may be that user's home. Then root begins there, too.
            let probe = Exec { user: Some("0".to_owned()), ..shell(r#"[ "$PWD" = "$HOME" ] || pwd"#, &[]) };
            self.directory = self.spawned(probe, false).await?.lines().next().map(str::to_owned);
        }
        Ok(())
    }

    async fn take(&mut self, step: &Step) -> Result<(), Refusal> {
        let argument = |at: usize| step.args.get(at).map(String::as_str).filter(|text| !text.is_empty());
        let needed = |at| argument(at).ok_or_else(|| Refusal::bad(format!("{} lacks an argument", step.r#type)));
        match step.r#type.as_str() {
            "RUN" => drop(self.command(needed(0)?, argument(1).unwrap_or(&self.user), true).await?),
            "USER" => {
                let script =
                    r#"case $1 in *:* | [0-9]*) ;; *) id "$1" || useradd -m -s /bin/bash "$1" || adduser -D "$1" ;; esac"#;
                self.inside.output(shell(script, &[needed(0)?])).await?;
                needed(0)?.clone_into(&mut self.user);
            }
            "WORKDIR" => {
                let path = self.absolute(needed(0)?, self.directory.as_deref().unwrap_or("/")).await?;
                self.directory = Some(self.inside.output(shell(SCRIPT, &["workdir", &path, &self.user])).await?);
            }
            "ENV" | "ARG" => {
                let (pairs, []) = step.args.as_chunks::<2>() else {
                    return Err(Refusal::bad(format!("{} has a name without a value", step.r#type)));
                };
                for [name, value] in pairs {
                    // Other variables are put in, and no command is run.
                    let quoted = value.replace('\\', r"\\").replace('"', r#"\""#).replace('`', r"\`").replace("$(", r"\$(");
                    let value = self.spawned(self.placed(shell(&format!(r#"printf %s "{quoted}""#), &[])), false).await?;
                    self.variables.insert(name.clone(), value);
                }
            }
            "COPY" => {
                let hash = step.files_hash.as_deref().unwrap_or_default();
                let archive = self.build.now.lock().uploads.get(hash).map(std::fs::File::try_clone);
                let mut archive = archive.ok_or_else(|| Refusal::bad("its files were not uploaded"))?.map_err(Refusal::bad)?;
                archive.rewind().map_err(Refusal::bad)?;
                let order = file("0", ARCHIVE, FileVerb::Write { attributes: Vec::new() });
                write(&mut self.inside.brief().await?.0, &order, tokio::fs::File::from_std(archive)).await?;
                let (from, to) = (source_of(needed(0)?), self.absolute(needed(1)?, "").await?);
                let (owner, mode) = (argument(2).unwrap_or(&self.user), argument(3).unwrap_or_default());
                self.inside.output(shell(SCRIPT, &["copy", ARCHIVE, &from, &to, owner, mode])).await?;
            }
            other => return Err(Refusal::unsupported(format!("steps of type {other}"))),
        }
        Ok(())
    }

    async fn check_free_disk(&self) -> Result<(), Refusal> {
        let Some(wanted_mb) = self.build.resources.free_disk_mb.filter(|wanted| *wanted > 0) else { return Ok(()) };
        let output = self.inside.output(shell("echo $(($(stat -f -c '%a * %S' /) >> 20))", &[])).await?;
        let free_mb: u64 = output.trim().parse().map_err(|_| Refusal::bad(format!("stat printed {output:.200}")))?;
        if free_mb < wanted_mb {
            // The SDKs describe it as best effort.
            self.build.log(&format!(
                "warning: minFreeDiskMb is {wanted_mb}, and {free_mb} MiB are free; start from a template made with \
                 `farfork template build --disk`"
            ));
        }
        Ok(())
    }

    async fn finish(&self, recipe: &Recipe) -> Result<(), Refusal> {
        let last_failure = Mutex::new("the ready command has not exited".to_owned());
        let starts = async {
            if let Some(command) = &recipe.start_cmd {
                self.command(command, &self.user, true).await?;
            }
            std::future::pending().await
        };
        let is_ready = async {
            let Some(command) = recipe.ready_cmd.as_deref().or(recipe.start_cmd.as_ref().map(|_| "sleep 1")) else {
                return Ok(());
            };
            loop {
                tokio::time::sleep(READY_EVERY).await;
                match self.command(command, &self.user, false).await {
                    Err(refusal) if !refusal.is_gone() => *last_failure.lock() = refusal.message,
                    outcome => return outcome.map(drop),
                }
            }
        };
        // What was started goes on when nobody looks at it any more.
        tokio::select! {
            failure = starts => return failure,
            ready = tokio::time::timeout(READY_WITHIN, is_ready) => {
                ready.map_err(|_| Refusal::bad(format!("not ready within {} s: {}", READY_WITHIN.as_secs(), last_failure.lock())))??;
            }
        }
        let mut line = self.inside.brief().await?;
        ask(&mut line, &ToAgent::Image(OfImage { directory: self.directory.clone(), user: Some(self.user.clone()) })).await?;
        ask(&mut line, &ToAgent::Gate(GateRules { allow_connections: true, allow_secrets: true })).await.map(drop)
    }

    /// Resolves `~`, and a relative path against `base`, or if that is empty against the directory in which steps run.
    async fn absolute(&self, path: &str, base: &str) -> Result<String, Refusal> {
        let script =
            r#"case $1 in /*) printf %s "$1" ;; '~' | '~/'*) printf %s "$HOME${1#?}" ;; *) printf %s "${2:-$PWD}/$1" ;; esac"#;
        self.spawned(self.placed(shell(script, &[path, base])), false).await
    }

    async fn command(&self, command: &str, user: &str, is_logged: bool) -> Result<String, Refusal> {
        let program = shell(r#"[ ! -x /bin/bash ] || exec /bin/bash -l -c "$1"; exec /bin/sh -c "$1""#, &[command]);
        let ran = self.spawned(Exec { user: Some(user.to_owned()), ..self.placed(program) }, is_logged).await;
        ran.map_err(|refusal| refusal.about(format!("failed to run command '{command}'")))
    }

    /// A program with the user, the directory and the variables that are set.
    fn placed(&self, program: Exec) -> Exec {
        let environment = self.variables.clone().into_iter().collect();
        Exec { user: Some(self.user.clone()), directory: self.directory.clone(), environment, ..program }
    }

    /// Runs a program to its end, which has to be a success. Returns the beginning of its output, unless that goes to the log.
    async fn spawned(&self, program: Exec, is_logged: bool) -> Result<String, Refusal> {
        const KEPT_BYTES_MAX: usize = 128 << 10;
        let (mut line, mut said, mut tail) = (self.inside.lasting().await?, Vec::new(), Vec::new());
        line.spawn(Spawn { program, tag: None, deadline_ms: None }).await?;
        loop {
            match line.hears.hear().await? {
                FromAgent::Stdout(bytes) | FromAgent::Stderr(bytes) if is_logged => {
                    self.build.log(&String::from_utf8_lossy(&bytes))
                }
                FromAgent::Stdout(bytes) if said.len() < KEPT_BYTES_MAX => said.extend(bytes),
                FromAgent::Stderr(bytes) => {
                    tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
                    tail.extend(bytes);
                }
                FromAgent::Started { .. } | FromAgent::Stdout(_) => {}
                FromAgent::Exited(Exit::Status(0)) => return Ok(String::from_utf8_lossy(&said).into_owned()),
                FromAgent::Exited(exit) => return Err(failed(exit, &[said, tail].concat())),
                _ => return Err(nonsense()),
            }
        }
    }
}

/// The path in the archive of a `COPY`. The archive has only what a pattern matches, so a pattern becomes `DIRECTORY/.`.
fn source_of(pattern: &str) -> String {
    let Some(wildcard) = pattern.find(['*', '?', '[', '{']) else { return pattern.to_owned() };
    format!("{}.", &pattern[..pattern[..wildcard].rfind('/').map_or(0, |slash| slash + 1)])
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::MetadataExt;
    use std::process::{Command, Output};

    use tempfile::TempDir;

    use super::*;

    /// The files of a build in `context`, and a file system like Debian's in `root`.
    const TREES: &str = "
        umask 022
        mkdir -p context/tree/bin context/tree/etc root/usr/bin root/etc root/taken/file
        echo tool >context/tree/bin/tool; echo new >context/tree/etc/link; echo >context/tree/etc/.hidden; echo >context/file
        chmod 700 context/tree/etc
        ln -s usr/bin root/bin; echo old >root/other; ln -s ../other root/etc/link
        tar -czf files.tar -C context .";

    fn run_step(arguments: &[&str]) -> (TempDir, Output) {
        let directory = tempfile::tempdir().unwrap();
        let run = |script: &str, arguments: &[&str]| {
            Command::new("sh").args(["-ec", script, "sh"]).args(arguments).current_dir(directory.path()).output().unwrap()
        };
        assert!(run(TREES, &[]).status.success());
        let output = run(SCRIPT, arguments);
        (directory, output)
    }

    fn own_user() -> String {
        format!("{}:{}", rustix::process::getuid().as_raw(), rustix::process::getgid().as_raw())
    }

    #[test]
    fn copy_merges_into_directories_and_replaces_links_to_files() {
        let (directory, output) = run_step(&["copy", "files.tar", "tree", "root/", &own_user(), ""]);
        assert!(output.status.success(), "{output:?}");
        let root = directory.path().join("root");
        let texts =
            ["usr/bin/tool", "etc/link", "other", "etc/.hidden"].map(|path| fs::read_to_string(root.join(path)).unwrap());
        assert_eq!(texts, ["tool\n", "new\n", "old\n", "\n"]);
        assert!(root.join("bin").is_symlink());
        assert_eq!(root.join("etc").metadata().unwrap().mode() & 0o777, 0o755);
    }

    #[test]
    fn copy_fails_if_anything_cannot_be_copied() {
        for (from, to) in [("file", "root/taken"), ("tree", "root/other"), ("file", "root/other/below"), ("missing", "root")] {
            let (_directory, output) = run_step(&["copy", "files.tar", from, to, &own_user(), ""]);
            assert!(!output.status.success() && !output.stderr.is_empty(), "{from} to {to}: {output:?}");
        }
    }

    #[test]
    fn patterns_copy_the_content_of_their_directory() {
        assert_eq!(["*.txt", "a/b/c*/d", "a/b"].map(source_of), [".", "a/b/.", "a/b"]);
    }
}
