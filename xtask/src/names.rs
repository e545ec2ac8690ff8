//! Checks that functions named `is_*` or `has_*` return a `bool`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use syn::visit::{self, Visit};

pub(crate) fn complaints(root: &Path, files: &[PathBuf]) -> Result<Vec<String>> {
    let mut complaints = Vec::new();
    let is_source =
        |file: &&PathBuf| file.extension().is_some_and(|extension| extension == "rs") && file.iter().any(|part| part == "src");
    for file in files.iter().filter(is_source) {
        let name = file.display().to_string();
        let parsed = syn::parse_file(&fs::read_to_string(root.join(file))?).with_context(|| name.clone())?;
        let mut misnamed = Misnamed::default();
        misnamed.visit_file(&parsed);
        complaints.extend(
            misnamed.0.iter().map(|function| format!("{name}: {function} does not return a bool: name it for what it does")),
        );
    }
    Ok(complaints)
}

/// Collects functions that are named like predicates but do not return a `bool`.
#[derive(Default)]
struct Misnamed(Vec<String>);

impl<'ast> Visit<'ast> for Misnamed {
    fn visit_signature(&mut self, signature: &'ast syn::Signature) {
        let name = signature.ident.to_string();
        let is_predicate = name.starts_with("is_") || name.starts_with("has_");
        let returns_bool = match &signature.output {
            syn::ReturnType::Default => false,
            syn::ReturnType::Type(_, of) => contains_bool(of),
        };
        if is_predicate && !returns_bool {
            self.0.push(name);
        }
        visit::visit_signature(self, signature);
    }
}

/// Whether the type is or contains `bool`.
fn contains_bool(of: &syn::Type) -> bool {
    struct Bool(bool);
    impl<'ast> Visit<'ast> for Bool {
        fn visit_ident(&mut self, ident: &'ast syn::Ident) {
            self.0 |= ident == "bool";
        }
    }
    let mut found = Bool(false);
    found.visit_type(of);
    found.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn predicate_without_bool_is_reported() {
        let text = "fn is_good() -> bool { true } fn has_any() -> Result<bool, E> { f() } trait T { fn is_lost(&self); }";
        let mut misnamed = Misnamed::default();
        misnamed.visit_file(&syn::parse_file(text).unwrap());
        assert_eq!(misnamed.0, ["is_lost"]);
    }
}
