//! Finds import cycles among sibling modules, at every depth of every crate.
//!
//! A module includes its submodules. Two siblings may import each other; a cycle of three or more is reported, since none of its
//! modules can be read without all the others. A name that a parent module re-exports counts as an import of the child that
//! defines it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use syn::visit::{self, Visit};

/// Names of test support modules, which are exempt from the import cycle check.
const EXEMPT: &[&str] = &["harness", "fuzzing", "fakes", "testing", "fake", "tests"];

/// A module's path as a list of names from the crate root. The root itself has the empty path.
type ModulePath = Vec<String>;
/// For each module, the siblings that it imports.
pub(crate) type Graph = BTreeMap<ModulePath, BTreeSet<ModulePath>>;

pub(crate) fn complaints(root: &Path) -> Result<Vec<String>> {
    let mut complaints = Vec::new();
    for source in source_directories(root)? {
        let name = source.strip_prefix(root).unwrap_or(&source).display().to_string();
        for cycle in cycles(&graph(&source)?).iter().filter(|cycle| cycle.len() > 2) {
            let modules: Vec<String> = cycle.iter().map(|module| module.join("::")).collect();
            complaints.push(format!("{name}: import cycle among {}", modules.join(" ")));
        }
    }
    Ok(complaints)
}

/// The `src` of each package, and each binary that has a directory of its own.
fn source_directories(root: &Path) -> Result<Vec<PathBuf>> {
    let mut packages = ["cluster", "bench", "chaos", "xtask"].map(|name| root.join(name)).to_vec();
    for entry in fs::read_dir(root.join("crates"))? {
        packages.push(entry?.path());
    }
    let mut found = Vec::new();
    for package in packages {
        for binary in fs::read_dir(package.join("src/bin")).into_iter().flatten() {
            found.push(binary?.path());
        }
        found.push(package.join("src"));
    }
    found.retain(|directory| directory.is_dir());
    found.sort();
    Ok(found)
}

fn graph(source: &Path) -> Result<Graph> {
    let files = read_modules(source)?;
    let mut graph = Graph::new();
    for (module, file) in &files {
        for target in file.paths.iter().map(|path| resolve(&files, path.clone())) {
            let common = module.iter().zip(&target).take_while(|(own, other)| own == other).count();
            if let (Some(from), Some(to)) = (module.get(..=common), target.get(..=common))
                && files.contains_key(to)
            {
                graph.entry(from.to_vec()).or_default().insert(to.to_vec());
            }
        }
    }
    Ok(graph)
}

/// Follows re-exports to the module that defines an item.
fn resolve(files: &BTreeMap<ModulePath, Imports>, mut path: ModulePath) -> ModulePath {
    // Limit the iterations: a function that is re-exported under its own module's name would otherwise loop forever.
    for _ in 0..files.len() {
        let Some(depth) = (0..path.len()).find(|depth| !files.contains_key(&path[..=*depth])) else { break };
        let Some(origin) = files.get(&path[..depth]).and_then(|file| file.names.get(&path[depth])) else { break };
        path.clone_from(origin);
    }
    path
}

fn read_modules(source: &Path) -> Result<BTreeMap<ModulePath, Imports>> {
    let mut modules = BTreeMap::new();
    let mut pending = vec![source.to_owned()];
    while let Some(path) = pending.pop() {
        let module = module_of(path.strip_prefix(source)?);
        if module.iter().any(|part| part == "bin" || EXEMPT.contains(&part.as_str())) {
            continue;
        }
        if path.is_dir() {
            for entry in fs::read_dir(&path)? {
                pending.push(entry?.path());
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let parsed = syn::parse_file(&fs::read_to_string(&path)?).with_context(|| path.display().to_string())?;
            modules.insert(module.clone(), Imports::of(module, &parsed));
        }
    }
    Ok(modules)
}

/// `kvm/mod.rs` is `kvm`, and `kvm/links.rs` is `kvm::links`.
fn module_of(file: &Path) -> ModulePath {
    let mut parts: ModulePath = file.with_extension("").iter().map(|part| part.to_string_lossy().into_owned()).collect();
    if parts.last().is_some_and(|last| last == "mod" || parts.len() == 1 && (last == "lib" || last == "main")) {
        parts.pop();
    }
    parts
}

/// The items of its own crate that one file uses, outside its tests.
struct Imports {
    module: ModulePath,
    children: BTreeSet<String>,
    paths: BTreeSet<ModulePath>,
    /// The origin of each name that a `use` brings into scope.
    names: BTreeMap<String, ModulePath>,
}

impl Imports {
    fn of(module: ModulePath, file: &syn::File) -> Self {
        let child = |item: &syn::Item| if let syn::Item::Mod(child) = item { Some(child.ident.to_string()) } else { None };
        let children = file.items.iter().filter_map(child).collect();
        let mut imports = Self { module, children, paths: BTreeSet::new(), names: BTreeMap::new() };
        imports.visit_file(file);
        imports
    }

    fn add_tree(&mut self, prefix: &[String], tree: &syn::UseTree) {
        let extended = |ident: &syn::Ident| [prefix, &[ident.to_string()]].concat();
        match tree {
            syn::UseTree::Path(path) => self.add_tree(&extended(&path.ident), &path.tree),
            syn::UseTree::Group(group) => group.items.iter().for_each(|tree| self.add_tree(prefix, tree)),
            syn::UseTree::Name(name) => self.add(&extended(&name.ident), Some(&name.ident)),
            syn::UseTree::Rename(name) => self.add(&extended(&name.ident), Some(&name.rename)),
            syn::UseTree::Glob(_) => self.add(prefix, None),
        }
    }

    fn add(&mut self, written: &[String], name: Option<&syn::Ident>) {
        let Some(first) = written.first() else { return };
        if !matches!(first.as_str(), "crate" | "super" | "self") && !self.children.contains(first) {
            return;
        }
        let mut path = self.module.clone();
        for part in written {
            match part.as_str() {
                "crate" => path.clear(),
                "super" => drop(path.pop()),
                "self" => {}
                _ => path.push(part.clone()),
            }
        }
        self.names.extend(name.map(|name| (name.to_string(), path.clone())));
        self.paths.insert(path);
    }
}

impl<'ast> Visit<'ast> for Imports {
    fn visit_item_mod(&mut self, item: &'ast syn::ItemMod) {
        if !is_for_tests(&item.attrs) {
            self.module.push(item.ident.to_string());
            visit::visit_item_mod(self, item);
            self.module.pop();
        }
    }

    fn visit_item_use(&mut self, item: &'ast syn::ItemUse) {
        if !is_for_tests(&item.attrs) && item.leading_colon.is_none() {
            self.add_tree(&[], &item.tree);
        }
    }

    /// `pub(in path)` imports nothing.
    fn visit_visibility(&mut self, _: &'ast syn::Visibility) {}

    fn visit_path(&mut self, path: &'ast syn::Path) {
        if path.leading_colon.is_none() {
            self.add(&path.segments.iter().map(|segment| segment.ident.to_string()).collect::<Vec<_>>(), None);
        }
        visit::visit_path(self, path);
    }
}

fn is_for_tests(attributes: &[syn::Attribute]) -> bool {
    let conditions = attributes.iter().filter(|attribute| attribute.path().is_ident("cfg"));
    let mut conditions = conditions.filter_map(|attribute| Some(attribute.meta.require_list().ok()?.tokens.to_string()));
    conditions.any(|condition| condition == "test" || condition.contains("\"testing\""))
}

/// The strongly connected components with two or more modules.
pub(crate) fn cycles(graph: &Graph) -> BTreeSet<BTreeSet<ModulePath>> {
    let reach: BTreeMap<_, _> = graph.keys().map(|module| (module, reachable(graph, module))).collect();
    let component = |(module, reached): (&&ModulePath, &BTreeSet<&ModulePath>)| -> BTreeSet<ModulePath> {
        let leads_back = |other: &&ModulePath| reach.get(other).is_some_and(|back| back.contains(module));
        reached.iter().copied().filter(leads_back).cloned().collect()
    };
    reach.iter().map(component).filter(|component| component.len() > 1).collect()
}

fn reachable<'a>(graph: &'a Graph, from: &'a ModulePath) -> BTreeSet<&'a ModulePath> {
    let (mut found, mut pending) = (BTreeSet::new(), vec![from]);
    while let Some(module) = pending.pop() {
        pending.extend(graph.get(module).into_iter().flatten().filter(|next| found.insert(*next)));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cycles_of(files: &[(&str, &str)]) -> Vec<String> {
        let directory = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = directory.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let found = cycles(&graph(directory.path()).unwrap());
        found.iter().map(|cycle| cycle.iter().map(|module| module.join("::")).collect::<Vec<_>>().join(" ")).collect()
    }

    #[test]
    fn cycle_is_found_in_any_form_of_import() {
        let found = cycles_of(&[
            ("lib.rs", "mod a; mod b; mod c; mod d; mod harness;"),
            ("a.rs", "use crate::{b::{X, Y}, d};"),
            ("b/mod.rs", "mod deep;\nuse crate::harness::any;"),
            ("b/deep.rs", "use super::super::c as other;"),
            ("c.rs", "fn f() { super::a::g(crate::a::H) }"),
            ("d.rs", "use std::fmt;\n#[cfg(test)] mod tests { use crate::a; }"),
            ("harness/mod.rs", "use crate::{a, b, c, d};"),
        ]);
        assert_eq!(found, ["a b c"]);
    }

    #[test]
    fn cycle_is_found_below_the_top_level_and_through_reexports() {
        let found = cycles_of(&[
            ("lib.rs", "mod cli;"),
            ("cli/mod.rs", "mod job;"),
            ("cli/job/mod.rs", "mod a; mod b; mod c; mod d;\npub use c::Error;\nstruct Shared;"),
            ("cli/job/a.rs", "use super::b::X;"),
            ("cli/job/b.rs", "use super::Error;"),
            ("cli/job/c.rs", "use crate::cli::job::a::Y;\nuse super::d;"),
            ("cli/job/d.rs", "use super::Shared;"),
        ]);
        assert_eq!(found, ["cli::job::a cli::job::b cli::job::c"]);
    }
}
