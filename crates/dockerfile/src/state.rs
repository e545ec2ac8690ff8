//! Evaluates the instructions of a stage, one after another.

use std::collections::BTreeMap;

use crate::action::{Action, CopyFiles, Filter, Run, SCRIPT_PATH, Source};
use crate::config::{Config, Empty};
use crate::expand::{Expander, raw_words};
use crate::flags::check_not_git;
use crate::mode::Mode;
use crate::paths::absolute;
use crate::plan::{Plan, check_size, declaration, is_proxy, is_url};
use crate::syntax::{Command, Instruction, Kind};
use crate::{Error, health, mount};

const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The settings and arguments of a stage after some of its instructions.
#[derive(Clone, Debug)]
pub struct State {
    /// The image's settings.
    pub config: Config,
    /// The arguments that no later `ENV` has replaced.
    arguments: BTreeMap<String, String>,
    /// The last stage that had a `CMD`. An `ENTRYPOINT` clears only an inherited command.
    stage_of_command: Option<usize>,
}

impl State {
    /// Returns the state at the start of a stage whose base image has these settings. A stage that is based on another continues
    /// with a clone of its state.
    #[must_use]
    pub fn new(mut config: Config) -> Self {
        if !config.variables().any(|(name, _)| name == "PATH") {
            config.set_variable("PATH", DEFAULT_PATH);
        }
        Self { config, arguments: BTreeMap::new(), stage_of_command: None }
    }

    /// Evaluates an instruction of the stage with this index. Returns `None` if it changes only settings.
    ///
    /// # Errors
    /// If the instruction is invalid once its variables are expanded.
    pub fn evaluate(&mut self, plan: &Plan, stage: usize, instruction: &Instruction) -> Result<Option<Action>, Error> {
        // All values of one instruction see the variables from before it.
        let before = self.clone();
        let expander = Expander { escape: plan.file.escape, lookup: &|name| before.variable(name) };
        let evaluated = match &instruction.kind {
            Kind::Run(command) => self.run(plan, stage, instruction, command, expander).map(|run| Some(Action::Run(run))),
            Kind::Copy { .. } => self.copy(plan, stage, instruction, expander).map(|copy| Some(Action::Copy(copy))),
            Kind::Workdir(path) => expander.word(path).map(|path| {
                self.config.working_dir = absolute(&self.config.working_dir, &path);
                Some(Action::Directory { path: self.config.working_dir.clone(), owner: self.config.user() })
            }),
            _ => self.set(plan, stage, instruction, expander).map(|()| None),
        };
        evaluated.map_err(Error::at(instruction.line))
    }

    /// Returns a variable's value. As in BuildKit, the later of `ARG` and `ENV` applies.
    fn variable(&self, name: &str) -> Option<String> {
        let of_image = self.config.variables().rfind(|(other, _)| *other == name);
        self.arguments.get(name).cloned().or_else(|| of_image.map(|(_, value)| value.to_owned()))
    }

    fn set(&mut self, plan: &Plan, stage: usize, instruction: &Instruction, expander: Expander<'_>) -> Result<(), String> {
        let config = &mut self.config;
        match &instruction.kind {
            Kind::Arg(text) => {
                for word in raw_words(text, expander.escape) {
                    let expander = Expander { lookup: &|name| self.variable(name), ..expander };
                    let (name, default) = declaration(word, expander)?;
                    self.arguments.extend(plan.value_of(&name, default).map(|value| (name, value)));
                    check_size(self.arguments.values())?;
                }
            }
            Kind::Env(text) => {
                for (name, value) in pairs(text, expander)? {
                    config.set_variable(&name, &value);
                    self.arguments.remove(&name);
                }
            }
            Kind::Label(text) => config.labels.extend(pairs(text, expander)?),
            Kind::Cmd(command) => (config.cmd, self.stage_of_command) = (arguments_of(command, config), Some(stage)),
            Kind::Entrypoint(command) => {
                config.entrypoint = arguments_of(command, config);
                if self.stage_of_command != Some(stage) {
                    config.cmd.clear();
                }
            }
            Kind::HealthCheck(command) => config.healthcheck = Some(health::evaluate(instruction, command.as_ref())?),
            Kind::Expose(ports) => {
                for port in words(ports, expander)?.join(" ").split_whitespace() {
                    let port = if port.contains('/') { port.to_lowercase() } else { format!("{port}/tcp") };
                    config.exposed_ports.insert(port, Empty {});
                }
            }
            Kind::Volume(paths) => config.volumes.extend(words(paths, expander)?.into_iter().map(|path| (path, Empty {}))),
            Kind::Shell(shell) => config.shell.clone_from(shell),
            Kind::StopSignal(signal) => config.stop_signal = expander.word(signal)?,
            Kind::User(user) => config.user = expander.word(user)?,
            Kind::Maintainer | Kind::OnBuild | Kind::From { .. } | Kind::Run(_) | Kind::Copy { .. } | Kind::Workdir(_) => {}
        }
        let Config { env, labels, exposed_ports, volumes, .. } = &self.config;
        check_size(env.iter().chain(labels.keys()).chain(labels.values()).chain(exposed_ports.keys()).chain(volumes.keys()))
    }

    fn run(
        &self,
        plan: &Plan,
        stage: usize,
        instruction: &Instruction,
        command: &Command,
        expander: Expander<'_>,
    ) -> Result<Run, String> {
        let mut script = None;
        let arguments = match (command, &instruction.heredocs[..]) {
            (Command::Shell(text), _) if text.is_empty() => return Err("RUN needs a command".to_owned()),
            (Command::Shell(text), [only]) if *text == only.word && only.body().starts_with("#!") => {
                script = Some(only.body());
                vec![SCRIPT_PATH.to_owned()]
            }
            (Command::Shell(text), [only]) if *text == only.word => self.config.in_shell(&only.body()),
            (Command::Shell(text), heredocs) => {
                let bodies: String = heredocs.iter().flat_map(|heredoc| ["\n", &heredoc.raw, &heredoc.name]).collect();
                self.config.in_shell(&format!("{text}{bodies}"))
            }
            (Command::Exec(arguments), _) => arguments.clone(),
        };
        let mount = |text: &str| {
            let from = plan.origin(stage, mount::option(text, &["from"]))?;
            mount::evaluate(text, from, &self.config.working_dir, expander)
        };
        let mut mounts = instruction.flags_named("mount").map(mount).collect::<Result<Vec<_>, _>>()?;
        // As in BuildKit, a mount comes before those within it, which it would otherwise hide.
        mounts.sort_by(|one, other| one.target.cmp(&other.target));

        let of_image = self.config.variables().filter(|(name, _)| !self.arguments.contains_key(*name));
        let of_image = of_image.map(|(name, value)| (name.to_owned(), value.to_owned()));
        Ok(Run {
            arguments,
            environment: self.arguments.clone().into_iter().chain(of_image).collect(),
            proxies: plan.arguments.clone().into_iter().filter(|(name, _)| is_proxy(name)).collect(),
            directory: self.config.directory(),
            user: self.config.user(),
            script,
            mounts,
            has_network: instruction.flag("network") != Some("none"),
        })
    }

    fn copy(&self, plan: &Plan, stage: usize, instruction: &Instruction, expander: Expander<'_>) -> Result<CopyFiles, String> {
        let Kind::Copy { is_add, sources: written, destination } = &instruction.kind else {
            return Err("expected COPY or ADD".to_owned());
        };
        let flag = |name: &str| instruction.flag(name).map(|value| expander.word(value)).transpose();
        let (checksum, mut heredocs, mut sources) = (flag("checksum")?, instruction.heredocs.iter(), Vec::new());
        let mut written = written.iter();
        while let Some(word) = written.next() {
            let source = match word.starts_with("<<").then(|| heredocs.next()).flatten() {
                Some(heredoc) => {
                    if heredoc.word.contains(' ') {
                        written.next();
                    }
                    let content = if heredoc.expands { expander.body(&heredoc.body())? } else { heredoc.body() };
                    Source::Text { name: heredoc.name.clone(), content }
                }
                None => match expander.word(word).and_then(|source| check_not_git(&source).map(|()| source))? {
                    url if is_url(&url) && *is_add => Source::Url { url, checksum: checksum.clone() },
                    url if is_url(&url) => return Err("COPY cannot download a URL; use ADD".to_owned()),
                    _ if checksum.is_some() => return Err("--checksum applies only to URLs".to_owned()),
                    path => Source::Path(path),
                },
            };
            sources.push(source);
            check_size(sources.iter().map(text_of))?;
        }
        let given = expander.word(destination)?;
        let is_directory = sources.len() > 1 || matches!(given.rsplit('/').next(), Some("" | "." | ".."));
        let mut destination = absolute(&self.config.working_dir, &given);
        if is_directory && !destination.ends_with('/') {
            destination.push('/');
        }
        let mode = flag("chmod")?.filter(|text| !text.is_empty()).map(|text| Mode::parse(&text)).transpose()?;
        // A number without a group is also the group's ID.
        let owner = flag("chown")?.filter(|owner| !owner.is_empty());
        let owner = owner.map(|owner| if owner.parse::<u32>().is_ok() { format!("{owner}:{owner}") } else { owner });
        let from = plan.origin(stage, instruction.flag("from"))?;
        let excluded: Vec<String> = instruction.flags_named("exclude").map(str::to_owned).collect();
        let filter = Filter { keeps_parents: instruction.keeps_parents(), excluded: words(&excluded, expander)? };
        let unpacks = instruction.switch("unpack").unwrap_or(*is_add);
        let unpacks_downloads = instruction.switch("unpack").unwrap_or(false);
        Ok(CopyFiles { from, sources, destination, owner, mode, unpacks, unpacks_downloads, filter })
    }
}

fn text_of(source: &Source) -> &String {
    match source {
        Source::Path(text) | Source::Url { url: text, .. } | Source::Text { content: text, .. } => text,
    }
}

fn arguments_of(command: &Command, config: &Config) -> Vec<String> {
    match command {
        Command::Exec(arguments) => arguments.clone(),
        Command::Shell(text) => config.in_shell(text),
    }
}

fn words(written: &[String], expander: Expander<'_>) -> Result<Vec<String>, String> {
    let mut words = Vec::new();
    for word in written {
        words.push(expander.word(word)?);
        check_size(words.iter())?;
    }
    Ok(words)
}

/// Evaluates `NAME=VALUE ...`, or the older form `NAME VALUE`.
pub(crate) fn pairs(text: &str, expander: Expander<'_>) -> Result<Vec<(String, String)>, String> {
    let all = raw_words(text, expander.escape);
    let written: Vec<String> = match all[..] {
        [name] if !name.contains('=') => return Err(format!("{name} has no value; write NAME=VALUE")),
        [name, ..] if !name.contains('=') => vec![name.to_owned(), text.trim_start()[name.len()..].trim_start().to_owned()],
        _ => {
            let split = |word: &str| word.split_once('=').map(|(name, value)| [name.to_owned(), value.to_owned()]);
            let split = all.iter().map(|word| split(word).ok_or_else(|| format!("{word} has no value; write NAME=VALUE")));
            split.collect::<Result<Vec<_>, _>>()?.concat()
        }
    };
    let expanded = words(&written, expander)?;
    let pair = |[name, value]: &[String; 2]| match name.as_str() {
        "" => Err("a name is empty".to_owned()),
        _ => Ok((name.clone(), value.clone())),
    };
    expanded.as_chunks::<2>().0.iter().map(pair).collect()
}
