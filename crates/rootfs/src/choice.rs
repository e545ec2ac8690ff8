//! Selects one image from a layout: by name or ID, then by platform. An ambiguous selection is an error.

use std::collections::BTreeSet;

use super::catalog::{Candidate, Catalog};
use super::error::RootfsError;
use super::layout::Layout;
use super::message::{escaped, warn};

/// Number of hex digits of an image ID that messages show. It is also the shortest ID prefix that selects an image.
const SHORT_ID: usize = 12;
/// Maximum number of images listed in a message, and of names per image.
const LISTED_MAX: usize = 20;

/// Selects the image that matches `name`, or without a name the only image that guests can run.
pub(super) fn choose(layout: &Layout, catalog: Catalog, name: Option<&str>) -> Result<Candidate, RootfsError> {
    let path = layout.path().to_owned();
    if catalog.images.is_empty() {
        return Err(catalog.skipped.unwrap_or_else(|| layout.bad("it lists no images".to_owned())));
    }
    let mut images = catalog.images;
    if let Some(name) = name {
        let Some(best) = images.iter().filter_map(|image| match_kind(image, name)).min() else {
            return Err(RootfsError::NoSuchImage {
                path,
                name: escaped(name),
                images: list(&images),
                example: example(&images),
            });
        };
        images.retain(|image| match_kind(image, name) == Some(best));
    }
    let (mut runnable, others): (Vec<Candidate>, Vec<Candidate>) =
        images.into_iter().partition(|image| image.platform.is_runnable());
    let Some(best) = runnable.iter().map(|image| image.platform.rank()).min() else {
        let available: BTreeSet<String> = others.iter().map(|image| image.platform.to_string()).collect();
        return Err(RootfsError::Platform {
            path,
            available: available.into_iter().take(LISTED_MAX).collect::<Vec<_>>().join(", "),
        });
    };
    // Images with the same names are platform variants of one image, so keep only the best variant.
    if runnable.iter().all(|image| image.names == runnable[0].names) {
        runnable.retain(|image| image.platform.rank() == best);
    }
    if runnable.len() > 1 {
        return Err(RootfsError::SeveralImages {
            path,
            count: runnable.len(),
            images: list(&runnable),
            example: example(&runnable),
        });
    }
    let image = runnable.swap_remove(0);
    if others.iter().any(|other| other.names != image.names) {
        warn(&format!("{}: using {}, the only image in it for linux/amd64", path.display(), describe(&image)));
    }
    if let Some(needed) = image.platform.needed_cpu() {
        warn(&format!("{} is built for {}: its programs may need {needed}", path.display(), image.platform));
    }
    Ok(image)
}

/// How a requested name matches an image. If several images match, the variant declared first has priority.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Match {
    Exact,
    /// The names are equal apart from an implied default registry or an implied `latest` tag.
    Short,
    /// Same repository, and no tag was requested.
    Repository,
    Id,
}

fn match_kind(image: &Candidate, wanted: &str) -> Option<Match> {
    let (repository, tag) = split(wanted);
    let by_name = image.names.iter().filter_map(|name| {
        let (its_repository, its_tag) = split(name);
        if name == wanted {
            Some(Match::Exact)
        } else if its_repository != repository {
            None
        } else if its_tag.unwrap_or("latest") == tag.unwrap_or("latest") {
            Some(Match::Short)
        } else {
            tag.is_none().then_some(Match::Repository)
        }
    });
    let digits = wanted.trim_prefix("sha256:");
    by_name.min().or((digits.len() >= SHORT_ID && image.id.starts_with(digits)).then_some(Match::Id))
}

/// Splits a name into repository and tag, dropping the prefixes that Docker and Podman add.
fn split(name: &str) -> (&str, Option<&str>) {
    let prefixes = ["docker.io/library/", "docker.io/", "library/", "localhost/"];
    let name = prefixes.iter().find_map(|prefix| name.strip_prefix(*prefix)).unwrap_or(name);
    match name.rsplit_once(':') {
        // A colon before a slash starts a registry port, not a tag.
        Some((repository, tag)) if !tag.contains('/') => (repository, Some(tag)),
        _ => (name, None),
    }
}

fn list(images: &[Candidate]) -> String {
    let mut listed: Vec<String> = images.iter().take(LISTED_MAX).map(describe).collect();
    if images.len() > LISTED_MAX {
        listed.push(format!("and {} more", images.len() - LISTED_MAX));
    }
    listed.join(", ")
}

fn describe(image: &Candidate) -> String {
    let names: Vec<String> = image.names.iter().take(LISTED_MAX).map(|name| escaped(name)).collect();
    if names.is_empty() { short_id(image) } else { format!("{} ({})", names.join(" = "), short_id(image)) }
}

/// Returns a name or ID that identifies the first of these images unambiguously, for use as an example in an error.
fn example(images: &[Candidate]) -> String {
    let Some((first, rest)) = images.split_first() else { return "NAME".to_owned() };
    let own = first.names.iter().find(|name| rest.iter().all(|other| !other.names.contains(*name)));
    own.map_or_else(|| short_id(first), |name| escaped(name))
}

fn short_id(image: &Candidate) -> String {
    escaped(&image.id.chars().take(SHORT_ID).collect::<String>())
}
