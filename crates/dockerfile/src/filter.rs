//! `COPY --parents` and `--exclude`.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use crate::action::Filter;
use crate::context::{Context, ContextError, ItemKind, Selected};
use crate::ignore::Ignore;
use crate::paths::{components, has_wildcard};

impl Filter {
    /// Returns what a source of `COPY` selects with these flags.
    ///
    /// # Errors
    /// As [`Context::select`], or if a pattern is invalid.
    pub fn select(&self, context: &Context, source: &str) -> Result<Vec<Selected>, ContextError> {
        let mut selection = if self.keeps_parents { with_parents(context, source)? } else { context.select(source)? };
        if !self.excluded.is_empty() {
            let excluded = rules(self.excluded.iter().map(String::as_str))?;
            selection.retain(|top| top.item.kind == ItemKind::Directory || !excluded.excludes(&top.name.to_string_lossy()));
            selection.iter_mut().for_each(|top| retain(top, |path| !excluded.excludes(path)));
        }
        Ok(selection)
    }
}

/// Selects the directory before the source's `/./`, or else the whole context, with only the paths that the rest matches.
fn with_parents(context: &Context, source: &str) -> Result<Vec<Selected>, ContextError> {
    let (root, pattern) = source.split_once("/./").unwrap_or((".", source));
    let mut selection = context.select(root)?;
    if components(pattern).is_empty() {
        return Ok(selection);
    }
    let matched = matching(pattern)?;
    selection.iter_mut().for_each(|top| retain(top, |path| matched.excludes(path)));
    selection.retain(|top| !top.children.is_empty());
    if selection.is_empty() && !has_wildcard(source) { Err(ContextError::Missing(source.to_owned())) } else { Ok(selection) }
}

/// Returns rules that exclude exactly what a pattern matches.
pub(crate) fn matching(pattern: &str) -> Result<Ignore, ContextError> {
    // The slash keeps a leading `!` from being read as an exception.
    let rule = format!("/{pattern}");

    // Unlike a rule, a source of `COPY` may negate a class with `!`, and its `**` also matches whatever `*` does.
    let rule = rule.replace("[!", "[^");
    rules([rule.as_str(), rule.replace("**", "*").as_str()])
}

fn rules<'a>(patterns: impl IntoIterator<Item = &'a str>) -> Result<Ignore, ContextError> {
    Ignore::from_rules(patterns).map_err(|error| ContextError::Invalid(error.message))
}

/// Keeps the wanted paths of a directory, and the directories above them.
fn retain(directory: &mut Selected, is_wanted: impl Fn(&str) -> bool) {
    let mut kept = HashSet::<PathBuf>::new();
    for (path, _) in directory.children.iter().filter(|(path, _)| is_wanted(&path.to_string_lossy())) {
        let new: Vec<PathBuf> = path.ancestors().take_while(|path| !kept.contains(*path)).map(Path::to_owned).collect();
        kept.extend(new);
    }
    directory.children.retain(|(path, _)| kept.contains(path));
}
