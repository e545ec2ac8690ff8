//! Finds the files of the context that a build reads, before its base images are known.

use std::cell::Cell;
use std::collections::BTreeMap;

use crate::expand::{Expander, raw_words};
use crate::mount;
use crate::plan::{Plan, check_size, declaration, is_url};
use crate::state::pairs;
use crate::syntax::{Instruction, Kind};

/// The variables of a stage whose values do not depend on its base.
struct Variables {
    escape: char,
    known: BTreeMap<String, String>,
}

impl Plan {
    /// Returns the paths and patterns that the build reads from its context. A source with a variable that may come from the
    /// base image counts as the whole context. `**` remains only where it crosses directories.
    #[must_use]
    pub fn context_sources(&self) -> Vec<String> {
        let mut sources = Vec::new();
        for index in self.stages.keys() {
            let mut variables = Variables { escape: self.file.escape, known: BTreeMap::new() };
            for instruction in &self.file.stages[*index].instructions {
                variables.update(self, &instruction.kind);
                for written in written_sources(instruction) {
                    let source = variables.expand(|expander| expander.word(written)).unwrap_or_else(|| ".".to_owned());
                    let source = if instruction.keeps_parents() { source } else { source.replace("**", "*") };
                    sources.extend((!is_url(&source)).then_some(source));
                    if check_size(sources.iter()).is_err() {
                        return vec![".".to_owned()];
                    }
                }
            }
        }
        sources
    }
}

fn written_sources(instruction: &Instruction) -> Vec<&str> {
    if let Kind::Copy { sources, .. } = &instruction.kind {
        let is_of_context =
            |source: &&str| instruction.flag("from").is_none_or(str::is_empty) && !source.starts_with("<<") && !is_url(source);
        return sources.iter().map(String::as_str).filter(is_of_context).collect();
    }
    let binds = instruction.flags_named("mount").filter(|text| mount::type_of(text) == "bind");
    let binds = binds.filter(|text| mount::option(text, &["from"]).is_none_or(str::is_empty));
    binds.map(|text| mount::option(text, &["source", "src"]).unwrap_or(".")).collect()
}

impl Variables {
    /// Returns `None` if `work` fails, or uses a variable that is not known.
    fn expand<T>(&self, work: impl FnOnce(Expander<'_>) -> Result<T, String>) -> Option<T> {
        let is_unknown = Cell::new(false);
        let lookup = |name: &str| {
            is_unknown.set(is_unknown.get() || !self.known.contains_key(name));
            self.known.get(name).cloned()
        };
        work(Expander { escape: self.escape, lookup: &lookup }).ok().filter(|_| !is_unknown.get())
    }

    fn update(&mut self, plan: &Plan, kind: &Kind) {
        match kind {
            Kind::Arg(text) => {
                for word in raw_words(text, self.escape) {
                    let Some((name, default)) = self.expand(|expander| declaration(word, expander)) else {
                        self.forget(word);
                        continue;
                    };
                    self.set(plan.value_of(&name, default).map(|value| (name, value)));
                }
            }
            Kind::Env(text) => match self.expand(|expander| pairs(text, expander)) {
                Some(pairs) => self.set(pairs),
                None => raw_words(text, self.escape).into_iter().for_each(|word| self.forget(word)),
            },
            _ => {}
        }
    }

    fn set(&mut self, pairs: impl IntoIterator<Item = (String, String)>) {
        self.known.extend(pairs);
        if check_size(self.known.values()).is_err() {
            self.known.clear();
        }
    }

    /// Forgets the variable that `NAME=VALUE` or `NAME` sets, or all if the name has to be expanded too.
    fn forget(&mut self, word: &str) {
        let name = word.split('=').next().unwrap_or(word);
        if name.contains(['$', '"', '\'', self.escape]) {
            self.known.clear();
        }
        self.known.remove(name);
    }
}
