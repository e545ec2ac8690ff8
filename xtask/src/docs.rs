//! `cargo xtask docs`: builds the manual with mdBook from README.md and docs, in the order of docs/SUMMARY.md.
//!
//! mdBook reads pages from a single directory, so they are copied into one and their links are rewritten. Links to source code
//! point to the repository.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Component, Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::tidy;

const SUMMARY: &str = "docs/SUMMARY.md";
const README: &str = "README.md";
const BOOK: &str = r#"[book]
title = "farfork"
language = "en"

[build]
create-missing = false

[output.html]
additional-css = ["site.css"]
git-repository-url = "REPOSITORY"
no-section-label = true
smart-punctuation = false

[output.html.fold]
enable = true
"#;
/// Tables use the full page width. On a phone, long names wrap and wide tables scroll.
const STYLE: &str = "\
:root { --content-max-width: 900px; }
.table-wrapper table { margin: 0; min-width: 100%; }
.table-wrapper td, .table-wrapper th { vertical-align: top; text-align: start; }
@media (max-width: 600px) {
  .table-wrapper td, .table-wrapper th { padding: 3px 8px; }
  .table-wrapper td:has(code) { min-width: 6.5em; }
  .table-wrapper td:nth-child(2):not(:last-child) { min-width: 9em; }
  .table-wrapper td code { overflow-wrap: anywhere; }
}
";

/// Builds the site in target/docs.
pub(crate) fn run(root: &Path) -> Result<bool> {
    let repository = env!("CARGO_PKG_REPOSITORY");
    let book = root.join("target/docs-source");
    if book.exists() {
        fs::remove_dir_all(&book)?;
    }
    for file in tidy::tracked_files(root)? {
        let Some(site_path) = site_path(&file) else { continue };
        let copy = book.join("src").join(site_path);
        fs::create_dir_all(copy.parent().context("the destination has no parent directory")?)?;
        if file.extension().is_some_and(|extension| extension == "md") {
            fs::write(copy, with_links(root, &file, &fs::read_to_string(root.join(&file))?, repository))?;
        } else {
            fs::copy(root.join(&file), copy)?;
        }
    }
    fs::write(book.join("book.toml"), BOOK.replace("REPOSITORY", repository))?;
    fs::write(book.join("site.css"), STYLE)?;
    let site = root.join("target/docs");
    let status = Command::new("mdbook").arg("build").arg(&book).arg("--dest-dir").arg(&site).status();
    match status {
        Err(error) => bail!("cannot run mdbook: {error}; `make docs` installs it"),
        Ok(status) if !status.success() => return Ok(false),
        Ok(_) => println!("{}", site.join("index.html").display()),
    }
    Ok(true)
}

/// Maps a repository file to its path in the site. Returns `None` if the file is not part of the site.
fn site_path(file: &Path) -> Option<PathBuf> {
    let site_path = if file == Path::new(README) { file } else { file.strip_prefix("docs").ok()? };
    // mdBook renames README.md to index.md but does not update links to it.
    Some(if site_path.ends_with(README) { site_path.with_file_name("index.md") } else { site_path.to_owned() })
}

/// Rewrites the links of a page so that they work in the site.
fn with_links(root: &Path, page: &Path, text: &str, repository: &str) -> String {
    let depth = site_path(page).map_or(0, |site_path| site_path.components().count() - 1);
    let mut parts = text.split("](");
    let mut written = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (target, rest) = part.split_once(')').unwrap_or((part, ""));
        let (file, heading) = target.find('#').map_or((target, ""), |at| target.split_at(at));
        let found = Some(file).filter(|file| !file.is_empty() && !file.contains(':')).map(|file| resolved(page, file));
        let found = found.map(|file| Some(file.join(README)).filter(|page| root.join(page).exists()).unwrap_or(file));
        written.push_str("](");
        match found.filter(|file| root.join(file).exists()) {
            None => written.push_str(target),
            Some(file) => match site_path(&file).filter(|_| root.join(&file).is_file()) {
                Some(site_path) => written.push_str(&format!("{}{}{heading}", "../".repeat(depth), site_path.display())),
                None => written.push_str(&format!("{repository}/blob/HEAD/{}{heading}", file.display())),
            },
        }
        if part.contains(')') {
            written.push(')');
        }
        written.push_str(rest);
    }
    written
}

/// Resolves a page's link to a path relative to the repository root.
fn resolved(page: &Path, link: &str) -> PathBuf {
    let mut path = page.parent().map(Path::to_owned).unwrap_or_default();
    for part in Path::new(link).components() {
        match part {
            Component::ParentDir => _ = path.pop(),
            Component::Normal(name) => path.push(name),
            _ => {}
        }
    }
    path
}

/// Checks that the table of contents lists each page exactly once.
pub(crate) fn complaints(root: &Path) -> Result<Vec<String>> {
    let text = fs::read_to_string(root.join(SUMMARY)).context(SUMMARY)?;
    let mut named = BTreeMap::<PathBuf, usize>::new();
    for link in text.lines().flat_map(tidy::links).filter(|link| !link.is_empty()) {
        *named.entry(resolved(Path::new(SUMMARY), link)).or_default() += 1;
    }
    let pages = tidy::tracked_files(root)?.into_iter().filter(|file| {
        file.extension().is_some_and(|extension| extension == "md") && site_path(file).is_some() && file != Path::new(SUMMARY)
    });
    let count = |page: &PathBuf| named.get(page).copied().unwrap_or_default();
    let wrong = pages.filter(|page| count(page) != 1);
    Ok(wrong.map(|page| format!("{SUMMARY}: lists {} {} times, expected once", page.display(), count(&page))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_lead_to_pages_of_the_site_or_into_the_repository() {
        let links = |page: &str, text: &str| with_links(&crate::root(), Path::new(page), text, "https://example.org/r");
        assert_eq!(links("README.md", "[a](docs/security.md#jail), b"), "[a](security.md#jail), b");
        assert_eq!(links("docs/SUMMARY.md", "- [a](../README.md)"), "- [a](index.md)");
        let decision = "docs/decisions/0001-postcard-for-bincode.md";
        assert_eq!(links(decision, "[a](../security.md) (b)"), "[a](../security.md) (b)");
        assert_eq!(links(decision, "[a](../../Cargo.toml)"), "[a](https://example.org/r/blob/HEAD/Cargo.toml)");
        assert_eq!(links("README.md", "[a](docs/decisions/)"), "[a](decisions/index.md)");
        assert_eq!(links("README.md", "[a](deploy/)"), "[a](https://example.org/r/blob/HEAD/deploy)");
        for unchanged in ["[a](#b)", "[a](https://example.org/x#y)", "[a](nowhere.md)", "a](b"] {
            assert_eq!(links("docs/security.md", unchanged), unchanged);
        }
    }
}
