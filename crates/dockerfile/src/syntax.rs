//! Parses a Dockerfile into stages and instructions. Variables are not expanded yet.

use parse_dockerfile as parser;
use parse_dockerfile::Instruction as Parsed;

use crate::Error;
use crate::lines::{self, Heredoc, Line};

/// Maximum size of a Dockerfile, in bytes.
pub const TEXT_BYTES_MAX: usize = 512 << 10;
const INSTRUCTIONS_MAX: usize = 2000;
/// A Unicode noncharacter that hides `<<` from the parser, since the here-documents have already been collected.
const HIDDEN: &str = "\u{FDD0}";

/// A parsed Dockerfile.
#[derive(Clone, Debug)]
pub struct Dockerfile {
    pub(crate) escape: char,
    /// The `ARG` instructions before the first `FROM`.
    pub(crate) globals: Vec<Instruction>,
    /// The stages; at least one.
    pub stages: Vec<Stage>,
}

/// A `FROM` instruction and those that follow it.
#[derive(Clone, Debug)]
pub struct Stage {
    /// Number of the line with `FROM`.
    pub line: usize,
    /// The name after `AS`, in lower case.
    pub name: Option<String>,
    pub(crate) image: String,
    pub(crate) platform: Option<String>,
    /// The instructions after `FROM`.
    pub instructions: Vec<Instruction>,
}

/// An instruction other than `FROM`.
#[derive(Clone, Debug)]
pub struct Instruction {
    /// Number of its first line.
    pub line: usize,
    /// The instruction on one line, without here-documents.
    pub text: String,
    pub(crate) kind: Kind,
    pub(crate) flags: Vec<(String, String)>,
    pub(crate) heredocs: Vec<Heredoc>,
}

#[derive(Clone, Debug)]
pub(crate) enum Kind {
    Arg(String),
    Cmd(Command),
    Copy { is_add: bool, sources: Vec<String>, destination: String },
    Entrypoint(Command),
    Env(String),
    Expose(Vec<String>),
    From { image: String, name: Option<String> },
    HealthCheck(Option<Command>),
    Label(String),
    Maintainer,
    OnBuild,
    Run(Command),
    Shell(Vec<String>),
    StopSignal(String),
    User(String),
    Volume(Vec<String>),
    Workdir(String),
}

#[derive(Clone, Debug)]
pub(crate) enum Command {
    Exec(Vec<String>),
    Shell(String),
}

impl Dockerfile {
    /// Parses a Dockerfile with any kind of line ending.
    ///
    /// # Errors
    /// If the text is invalid or too large, or is written for another frontend.
    pub fn parse(text: &str) -> Result<Self, Error> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(Error { line: 1, message: format!("the Dockerfile is larger than {} KiB", TEXT_BYTES_MAX >> 10) });
        }
        let text = text.trim_start_matches('\u{FEFF}').replace("\r\n", "\n").replace('\r', "\n");
        if let Some(line) = text.split('\n').position(|line| line.contains('\0') || line.contains(HIDDEN)) {
            return Err(Error { line: line + 1, message: "this is not text: it has a NUL byte or a noncharacter".to_owned() });
        }
        let escape = escape_of(&text)?;
        let mut file = Self { escape, globals: Vec::new(), stages: Vec::new() };
        for (count, line) in lines::split(&text, escape)?.into_iter().enumerate() {
            let at = Error::at(line.number);
            if count == INSTRUCTIONS_MAX {
                return Err(at(format!("the Dockerfile has more than {INSTRUCTIONS_MAX} instructions")));
            }
            Instruction::parse(line).and_then(|instruction| file.push(instruction)).map_err(at)?;
        }
        if file.stages.is_empty() {
            return Err(Error { line: 1, message: "the Dockerfile has no FROM instruction".to_owned() });
        }
        Ok(file)
    }

    fn push(&mut self, instruction: Instruction) -> Result<(), String> {
        if let Kind::From { image, name } = &instruction.kind {
            let name = name.as_ref().map(|name| name.to_lowercase());
            instruction.check_supported()?;
            let platform = instruction.flag("platform").map(str::to_owned);
            self.stages.push(Stage { line: instruction.line, name, image: image.clone(), platform, instructions: Vec::new() });
            return Ok(());
        }
        match self.stages.last_mut() {
            Some(stage) => stage.instructions.push(instruction),
            None if matches!(instruction.kind, Kind::Arg(_)) => self.globals.push(instruction),
            None => return Err("only ARG may come before the first FROM".to_owned()),
        }
        Ok(())
    }

    /// Finds a stage among the first `count`. As in BuildKit, the last of several with one name counts.
    pub(crate) fn stage_named(&self, name: &str, count: usize) -> Option<usize> {
        let name = name.to_lowercase();
        self.stages[..count].iter().rposition(|stage| stage.name.as_ref() == Some(&name))
    }
}

/// Reads the parser directives, and returns the escape character.
fn escape_of(text: &str) -> Result<char, Error> {
    let header: String = text.split_inclusive('\n').take_while(|line| line.starts_with('#')).collect();
    let header = format!("{header}\nFROM scratch\n");
    let parsed = parser::parse(&header).map_err(|error| Error { line: error.line().max(1), message: format!("{error:#}") })?;
    if let Some(syntax) = parsed.parser_directives.syntax.filter(|syntax| !syntax.value.value.contains("docker/dockerfile")) {
        return Err(Error { line: 1, message: format!("the frontend {} is not supported", syntax.value.value) });
    }
    Ok(parsed.parser_directives.escape.map_or('\\', |escape| escape.value.value))
}

impl Instruction {
    fn parse(line: Line) -> Result<Self, String> {
        let Line { number, text, heredocs } = line;
        let (keyword, rest) = text.split_once([' ', '\t']).unwrap_or((&text, ""));
        let keyword = keyword.to_ascii_uppercase();
        if keyword == "ONBUILD" {
            return Ok(Self { line: number, text, kind: Kind::OnBuild, flags: Vec::new(), heredocs });
        }
        // The parser refuses `ENTRYPOINT []`, which Docker accepts. CMD has the same syntax.
        let given = if keyword == "ENTRYPOINT" { "CMD" } else { &keyword };
        let source = format!("FROM scratch\n{given} {}", rest.replace("<<", HIDDEN));
        let parsed = parser::parse_iter(&source).and_then(|mut all| all.nth(1).transpose());
        let parsed = parsed.map_err(|error| format!("{keyword:.40}: {error:#}"))?.ok_or("expected an instruction")?;
        let (kind, flags): (Kind, &[parser::Flag<'_>]) = match &parsed {
            Parsed::Add(add) => (copy(true, &add.src, &add.dest), &add.options),
            Parsed::Copy(of) => (copy(false, &of.src, &of.dest), &of.options),
            Parsed::From(from) => {
                let kind = Kind::From { image: restored(&from.image), name: from.as_.as_ref().map(|(_, name)| restored(name)) };
                (kind, &from.options)
            }
            Parsed::Healthcheck(check) => {
                let test = match &check.arguments {
                    parser::HealthcheckArguments::Cmd { arguments, .. } => Some(command(arguments)),
                    _ => None,
                };
                (Kind::HealthCheck(test), &check.options)
            }
            Parsed::Run(run) => (Kind::Run(command(&run.arguments)), &run.options),
            other => (without_flags(other, &keyword)?, &[]),
        };
        let flags: Vec<(String, String)> =
            flags.iter().map(|flag| (restored(&flag.name), flag.value.as_ref().map(restored).unwrap_or_default())).collect();
        Ok(Self { line: number, text, kind, flags, heredocs })
    }

    pub(crate) fn keeps_parents(&self) -> bool {
        self.switch("parents").unwrap_or(false)
    }

    /// Returns the value of a boolean flag, if it is given.
    pub(crate) fn switch(&self, name: &str) -> Option<bool> {
        self.flag(name).map(|value| !value.eq_ignore_ascii_case("false"))
    }

    /// Returns the last value of a flag.
    pub(crate) fn flag<'a>(&'a self, name: &'a str) -> Option<&'a str> {
        self.flags_named(name).last()
    }

    pub(crate) fn flags_named<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.flags.iter().filter(move |(other, _)| other == name).map(|(_, value)| value.as_str())
    }
}

fn without_flags(parsed: &Parsed<'_>, keyword: &str) -> Result<Kind, String> {
    Ok(match parsed {
        Parsed::Arg(arg) => Kind::Arg(restored(&arg.arguments)),
        Parsed::Cmd(cmd) if keyword == "ENTRYPOINT" => Kind::Entrypoint(command(&cmd.arguments)),
        Parsed::Cmd(cmd) => Kind::Cmd(command(&cmd.arguments)),
        Parsed::Env(env) => Kind::Env(restored(&env.arguments)),
        Parsed::Expose(expose) => Kind::Expose(all(&expose.arguments)),
        Parsed::Label(label) => Kind::Label(restored(&label.arguments)),
        Parsed::Maintainer(_) => Kind::Maintainer,
        Parsed::Shell(shell) => Kind::Shell(all(&shell.arguments)),
        Parsed::Stopsignal(signal) => Kind::StopSignal(restored(&signal.arguments)),
        Parsed::User(user) => Kind::User(restored(&user.arguments)),
        Parsed::Volume(volume) => Kind::Volume(match &volume.arguments {
            parser::JsonOrStringArray::Json(paths) => all(&paths.value),
            parser::JsonOrStringArray::String(paths) => all(paths),
        }),
        Parsed::Workdir(workdir) => Kind::Workdir(restored(&workdir.arguments)),
        _ => return Err(format!("{keyword} is not supported")),
    })
}

fn copy(is_add: bool, sources: &[parser::Source<'_>], destination: &parser::UnescapedString<'_>) -> Kind {
    let paths = sources.iter().filter_map(|source| if let parser::Source::Path(path) = source { Some(path) } else { None });
    Kind::Copy { is_add, sources: paths.map(restored).collect(), destination: restored(destination) }
}

fn command(parsed: &parser::Command<'_>) -> Command {
    match parsed {
        parser::Command::Exec(arguments) => Command::Exec(all(&arguments.value)),
        parser::Command::Shell(text) => Command::Shell(text.value.trim().replace(HIDDEN, "<<")),
        _ => Command::Exec(Vec::new()),
    }
}

fn restored(text: &parser::UnescapedString<'_>) -> String {
    text.value.replace(HIDDEN, "<<")
}

fn all(texts: &[parser::UnescapedString<'_>]) -> Vec<String> {
    texts.iter().map(restored).collect()
}
