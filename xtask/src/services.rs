//! Checks the crates of the cluster's services: the number of methods of each type, and that services do not call each other in
//! a cycle. Method calls need no import, so [`modules`](crate::modules) sees neither.
//!
//! A service is a struct with a field for the local node. To call another service it needs a reference to it: in a field, in a
//! field of a struct that it holds, or as a parameter.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use syn::visit::{self, Visit};

use crate::modules::{Graph, cycles};

const CRATES: &[&str] =
    &["consensus", "catalog", "membership", "tenants", "storage", "machines", "builds", "jobs", "backup", "coordinator"];
const METHODS_MAX: usize = 60;
const LOCAL_NODE: &str = "LocalNode";

pub(crate) fn complaints(root: &Path) -> Result<Vec<String>> {
    let mut complaints = Vec::new();
    // Cargo refuses cycles among crates.
    for name in CRATES {
        let mut types = Types::default();
        types.add_directory(&root.join("crates").join(name).join("src"))?;
        complaints.extend(types.complaints().into_iter().map(|complaint| format!("crates/{name}: {complaint}")));
    }
    Ok(complaints)
}

/// The types of a crate, by name.
#[derive(Default)]
struct Types(BTreeMap<String, Type>);

#[derive(Default)]
struct Type {
    /// Number of inherent methods and associated functions.
    methods: usize,
    fields: Names,
    parameters: Names,
}

/// The identifiers in some syntax.
#[derive(Default)]
struct Names(BTreeSet<String>);

impl Types {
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

    fn complaints(&self) -> Vec<String> {
        let large = self.0.iter().filter(|(_, of)| of.methods > METHODS_MAX);
        let large =
            large.map(|(name, of)| format!("{name} has {} methods; divide it (the limit is {METHODS_MAX})", of.methods));
        let services = self.0.keys().filter(|name| self.is_service(name));
        let graph: Graph = services.map(|name| (vec![name.clone()], self.callees(name))).collect();
        let cycles = cycles(&graph).into_iter().map(|cycle| cycle.into_iter().flatten().collect::<Vec<_>>());
        let cycles = cycles.filter(|cycle| cycle.len() > 1).map(|cycle| format!("cycle of calls among {}", cycle.join(" ")));
        large.chain(cycles).collect()
    }

    fn is_service(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|of| of.fields.0.contains(LOCAL_NODE))
    }

    /// Returns the services that a service can reach without going through another one.
    fn callees(&self, service: &str) -> BTreeSet<Vec<String>> {
        let Type { fields, parameters, .. } = &self.0[service];
        let mut pending: Vec<&String> = fields.0.union(&parameters.0).collect();
        let mut reached = BTreeSet::new();
        while let Some(name) = pending.pop() {
            if reached.insert(name) && !self.is_service(name) {
                pending.extend(self.0.get(name).into_iter().flat_map(|of| &of.fields.0));
            }
        }
        reached.into_iter().filter(|name| *name != service && self.is_service(name)).map(|name| vec![name.clone()]).collect()
    }
}

impl<'ast> Visit<'ast> for Types {
    fn visit_item_struct(&mut self, item: &'ast syn::ItemStruct) {
        self.0.entry(item.ident.to_string()).or_default().fields.visit_fields(&item.fields);
    }

    fn visit_item_impl(&mut self, block: &'ast syn::ItemImpl) {
        if let (None, syn::Type::Path(path)) = (&block.trait_, &*block.self_ty)
            && let Some(name) = path.path.segments.last()
        {
            let of = self.0.entry(name.ident.to_string()).or_default();
            for item in &block.items {
                let syn::ImplItem::Fn(function) = item else { continue };
                of.methods += 1;
                function.sig.inputs.iter().for_each(|input| of.parameters.visit_fn_arg(input));
            }
        }
        visit::visit_item_impl(self, block);
    }
}

impl<'ast> Visit<'ast> for Names {
    fn visit_ident(&mut self, name: &'ast syn::Ident) {
        self.0.insert(name.to_string());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn complaints_of(source: &str) -> Vec<String> {
        let mut types = Types::default();
        types.visit_file(&syn::parse_file(source).unwrap());
        types.complaints()
    }

    #[test]
    fn methods_add_up_over_blocks_without_those_of_traits() {
        let blocks = [("impl Large", 30), ("impl<'a> super::Large<'a>", 31), ("impl Small", 60), ("impl Trait for Small", 1)];
        let source = blocks.map(|(header, count)| format!("{header} {{ {} }}", "fn f() {}".repeat(count))).concat();
        assert_eq!(complaints_of(&source), ["Large has 61 methods; divide it (the limit is 60)"]);
    }

    #[test]
    fn cycle_is_found_through_fields_other_structs_and_parameters() {
        let with = |rest: &str| complaints_of(&format!("struct A {{ local: Arc<LocalNode>, b: Arc<B> }} {rest}"));
        assert!(with("struct B { local: Arc<LocalNode> } struct Other { a: A }").is_empty());
        for back in [
            "struct B { local: Arc<LocalNode>, a: OnceLock<Weak<A>> }",
            "struct B { local: Arc<LocalNode>, other: Other } struct Other { a: Arc<A> }",
            "struct B { local: Arc<LocalNode> } impl B { fn f(&self, a: &A) {} }",
        ] {
            assert_eq!(with(back), ["cycle of calls among A B"], "{back}");
        }
    }
}
