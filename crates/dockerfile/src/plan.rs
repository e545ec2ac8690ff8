//! Resolves the bases of stages, and finds the stages that the target needs.

use std::collections::{BTreeMap, BTreeSet};

use crate::action::Origin;
use crate::expand::{Expander, raw_words};
use crate::syntax::{Dockerfile, Instruction, Kind};
use crate::{Error, mount};

/// The arguments that are defined in every build, besides `TARGETSTAGE`.
const PREDEFINED: [(&str, &str); 10] = [
    ("BUILDARCH", "amd64"),
    ("BUILDOS", "linux"),
    ("BUILDOSVERSION", ""),
    ("BUILDPLATFORM", "linux/amd64"),
    ("BUILDVARIANT", ""),
    ("TARGETARCH", "amd64"),
    ("TARGETOS", "linux"),
    ("TARGETOSVERSION", ""),
    ("TARGETPLATFORM", "linux/amd64"),
    ("TARGETVARIANT", ""),
];
/// Maximum total size of all arguments and variables, in bytes. Linux passes no more to a program.
pub(crate) const VARIABLES_BYTES_MAX: usize = 2 << 20;

/// What a stage starts from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Base {
    /// An empty file system.
    Scratch,
    /// An image in a registry.
    Image(String),
    /// The earlier stage with this index.
    Stage(usize),
}

/// A Dockerfile with its build arguments and its target.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The Dockerfile.
    pub file: Dockerfile,
    /// The base of each stage that has to be built, by the stage's index. The last stage is the target.
    pub stages: BTreeMap<usize, Base>,
    /// All images that those stages use.
    pub images: BTreeSet<String>,
    pub(crate) arguments: BTreeMap<String, String>,
    /// Values of the arguments that are declared before the first stage.
    pub(crate) globals: BTreeMap<String, String>,
}

impl Plan {
    /// Plans the build of the stage `target`, by default the last.
    ///
    /// # Errors
    /// If the target does not exist, or a needed stage has an invalid base, refers to a later stage, or uses something that is
    /// not supported.
    pub fn new(file: Dockerfile, arguments: BTreeMap<String, String>, target: Option<&str>) -> Result<Self, Error> {
        let count = file.stages.len();
        let unknown = |name: &str| Error { line: 1, message: format!("there is no stage named {name} to build as the target") };
        let last = target.map_or(Ok(count - 1), |name| file.stage_named(name, count).ok_or_else(|| unknown(name)))?;
        let target_name = target.or(file.stages[last].name.as_deref()).unwrap_or("default");
        let mut globals: BTreeMap<String, String> = BTreeMap::new();
        for (name, value) in PREDEFINED.into_iter().chain([("TARGETSTAGE", target_name)]) {
            globals.insert(name.to_owned(), arguments.get(name).map_or(value, String::as_str).to_owned());
        }
        for instruction in &file.globals {
            let Kind::Arg(text) = &instruction.kind else { continue };
            for word in raw_words(text, file.escape) {
                let expander = Expander { escape: file.escape, lookup: &|name| globals.get(name).cloned() };
                let (name, default) = declaration(word, expander).map_err(Error::at(instruction.line))?;
                globals.extend(arguments.get(&name).cloned().or(default).map(|value| (name, value)));
                check_size(globals.values()).map_err(Error::at(instruction.line))?;
            }
        }
        let mut plan = Self { file, stages: BTreeMap::new(), images: BTreeSet::new(), arguments, globals };
        let mut needed = BTreeSet::from([last]);
        while let Some(index) = needed.pop_last() {
            let stage = &plan.file.stages[index];
            let base = plan.base_of(index).map_err(Error::at(stage.line))?;
            let mut origins = match &base {
                Base::Scratch => Vec::new(),
                Base::Image(image) => vec![Origin::Image(image.clone())],
                Base::Stage(earlier) => vec![Origin::Stage(*earlier)],
            };
            for instruction in &stage.instructions {
                instruction.check_supported().map_err(Error::at(instruction.line))?;
                for from in instruction.origins() {
                    origins.push(plan.origin(index, from).map_err(Error::at(instruction.line))?);
                }
            }
            for origin in origins {
                match origin {
                    Origin::Stage(earlier) => drop(needed.insert(earlier)),
                    Origin::Image(image) => drop(plan.images.insert(image)),
                    Origin::Context | Origin::Scratch => {}
                }
            }
            plan.stages.insert(index, base);
        }
        Ok(plan)
    }

    /// Returns the names of the given build arguments that no `ARG` declares.
    #[must_use]
    pub fn unused_arguments(&self) -> Vec<&str> {
        let mut declared = BTreeSet::new();
        for instruction in self.file.globals.iter().chain(self.file.stages.iter().flat_map(|stage| &stage.instructions)) {
            if let Kind::Arg(text) = &instruction.kind {
                declared.extend(raw_words(text, self.file.escape).into_iter().filter_map(|word| word.split('=').next()));
            }
        }
        self.arguments.keys().map(String::as_str).filter(|name| !declared.contains(name) && !is_proxy(name)).collect()
    }

    /// Returns the value that an `ARG` instruction of a stage gives to an argument, if any.
    pub(crate) fn value_of(&self, name: &str, default: Option<String>) -> Option<String> {
        self.arguments.get(name).cloned().or(default).or_else(|| self.globals.get(name).cloned())
    }

    fn expand(&self, text: &str) -> Result<String, String> {
        Expander { escape: self.file.escape, lookup: &|name| self.globals.get(name).cloned() }.word(text)
    }

    fn base_of(&self, index: usize) -> Result<Base, String> {
        let stage = &self.file.stages[index];
        let platform = stage.platform.as_deref().map(|platform| self.expand(platform)).transpose()?.unwrap_or_default();
        if !["", "linux", "amd64", "x86_64"].contains(&platform.trim_start_matches("linux/").split('/').next().unwrap_or("")) {
            return Err(format!("the platform {platform} is not supported; guests are linux/amd64"));
        }
        let image = self.expand(&stage.image)?;
        Ok(match self.file.stage_named(&image, index) {
            Some(earlier) => Base::Stage(earlier),
            None if image == "scratch" => Base::Scratch,
            None if image.is_empty() => return Err(format!("the image {} is empty; declare it with ARG", stage.image)),
            None => Base::Image(image),
        })
    }

    /// Resolves the value of a `from` flag or option in the stage with this index.
    pub(crate) fn origin(&self, index: usize, from: Option<&str>) -> Result<Origin, String> {
        let Some(from) = from.filter(|from| !from.is_empty()) else { return Ok(Origin::Context) };
        let name = self.expand(from)?;
        match self.file.stage_named(&name, self.file.stages.len()).or_else(|| name.parse().ok()) {
            Some(earlier) if earlier < index => Ok(Origin::Stage(earlier)),
            Some(_) => Err(format!("stage {name} does not come before this one")),
            None if name.is_empty() => Err(format!("from={from} is empty; only arguments from before the first FROM apply")),
            None if name == "scratch" => Ok(Origin::Scratch),
            None => Ok(Origin::Image(name)),
        }
    }
}

impl Instruction {
    fn origins(&self) -> impl Iterator<Item = Option<&str>> {
        self.flags_named("mount").map(|text| mount::option(text, &["from"])).chain([self.flag("from")])
    }
}

/// Evaluates `NAME` or `NAME=DEFAULT` of an `ARG` instruction.
pub(crate) fn declaration(word: &str, expander: Expander<'_>) -> Result<(String, Option<String>), String> {
    let (name, default) = word.split_once('=').map_or((word, None), |(name, default)| (name, Some(default)));
    if name.is_empty() {
        return Err("ARG needs a name".to_owned());
    }
    Ok((name.to_owned(), default.map(|default| expander.word(default)).transpose()?))
}

pub(crate) fn check_size<'a>(values: impl Iterator<Item = &'a String>) -> Result<(), String> {
    if values.map(String::len).sum::<usize>() > VARIABLES_BYTES_MAX {
        return Err(format!("the values are larger than {} MiB in total", VARIABLES_BYTES_MAX >> 20));
    }
    Ok(())
}

pub(crate) fn is_proxy(name: &str) -> bool {
    ["http_proxy", "https_proxy", "ftp_proxy", "no_proxy", "all_proxy"].iter().any(|proxy| name.eq_ignore_ascii_case(proxy))
}

pub(crate) fn is_url(source: &str) -> bool {
    source.starts_with("http://") || source.starts_with("https://")
}
