//! Limits the number of methods of each type in the crates of the cluster's services. Calls through `self` need no import, so a
//! type that grows over many modules hides their cycles from [`modules`](crate::modules).

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use syn::visit::{self, Visit};

const CRATES: &[&str] = &["consensus", "catalog", "coordinator"];
const METHODS_MAX: usize = 60;
/// The types that have more methods, with their limits. These may only shrink.
const TOO_LARGE: &[(&str, usize)] = &[("Operations", 360)];

pub(crate) fn complaints(root: &Path) -> Result<Vec<String>> {
    let mut complaints = Vec::new();
    for name in CRATES {
        let mut counts = Counts::default();
        counts.add_directory(&root.join("crates").join(name).join("src"))?;
        complaints.extend(counts.excess().map(|excess| format!("crates/{name}: {excess}")));
    }
    Ok(complaints)
}

/// The number of inherent methods and associated functions of each type, by its name.
#[derive(Default)]
struct Counts(BTreeMap<String, usize>);

impl Counts {
    fn add_directory(&mut self, directory: &Path) -> Result<()> {
        for entry in fs::read_dir(directory).with_context(|| directory.display().to_string())? {
            let path = entry?.path();
            if path.is_dir() {
                self.add_directory(&path)?;
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                self.visit_file(&syn::parse_file(&fs::read_to_string(&path)?).with_context(|| path.display().to_string())?);
            }
        }
        Ok(())
    }

    fn excess(&self) -> impl Iterator<Item = String> {
        self.0.iter().filter_map(|(name, count)| {
            let limit = TOO_LARGE.iter().find(|(listed, _)| listed == name).map_or(METHODS_MAX, |(_, limit)| *limit);
            (*count > limit).then(|| format!("{name} has {count} methods; divide it (the limit is {limit})"))
        })
    }
}

impl<'ast> Visit<'ast> for Counts {
    fn visit_item_impl(&mut self, block: &'ast syn::ItemImpl) {
        if let (None, syn::Type::Path(of)) = (&block.trait_, &*block.self_ty)
            && let Some(name) = of.path.segments.last()
        {
            let functions = block.items.iter().filter(|item| matches!(item, syn::ImplItem::Fn(_)));
            *self.0.entry(name.ident.to_string()).or_default() += functions.count();
        }
        visit::visit_item_impl(self, block);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn methods_add_up_over_blocks_without_those_of_traits() {
        let mut counts = Counts::default();
        let mut add = |header: &str, count: usize| {
            counts.visit_file(&syn::parse_file(&format!("{header} {{ {} }}", "fn f() {}".repeat(count))).unwrap());
        };
        add("impl Large", 30);
        add("impl<'a> super::Large<'a>", 31);
        add("impl Small", 60);
        add("impl Trait for Small", 1);
        assert_eq!(counts.excess().collect::<Vec<_>>(), ["Large has 61 methods; divide it (the limit is 60)"]);
    }
}
