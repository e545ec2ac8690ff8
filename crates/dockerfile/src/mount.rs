//! Parses the value of `RUN --mount`.

use crate::action::{Mount, MountKind, Origin};
use crate::expand::Expander;
use crate::paths::{absolute, components};

/// The options of each type, besides [`COMMON`] and [`TARGET`].
const OPTIONS: [(&str, &[&str]); 4] = [
    ("bind", &["from"]),
    ("cache", &["from", "sharing", "mode", "uid", "gid"]),
    ("secret", &["required", "mode", "uid", "gid"]),
    ("tmpfs", &["from", "size"]),
];
/// The options that BuildKit accepts for all types, even where they have no effect.
const COMMON: [&str; 9] = ["type", "id", "env", "source", "src", "ro", "readonly", "rw", "readwrite"];
const TARGET: [&str; 3] = ["target", "dst", "destination"];

fn is_among(name: &str, names: &[&str]) -> bool {
    names.iter().any(|known| name.eq_ignore_ascii_case(known))
}

fn is_true(value: &str) -> bool {
    !is_among(value, &["false", "f", "0"])
}

fn options(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let fields = text.split(',').map(|field| field.trim_matches('"')).filter(|field| !field.is_empty());
    fields.map(|field| field.split_once('=').unwrap_or((field, "true")))
}

/// Returns the last value of an option with one of these names, as written.
pub(crate) fn option<'a>(text: &'a str, names: &[&str]) -> Option<&'a str> {
    options(text).filter(|(name, _)| is_among(name, names)).last().map(|(_, value)| value)
}

pub(crate) fn type_of(text: &str) -> &str {
    let written = option(text, &["type"]).unwrap_or("bind");
    OPTIONS.iter().find(|(name, _)| name.eq_ignore_ascii_case(written)).map_or(written, |(name, _)| *name)
}

/// Refuses types and options that are not supported.
pub(crate) fn check(text: &str) -> Result<(), String> {
    let kind = type_of(text);
    let Some((_, known)) = OPTIONS.iter().find(|(name, _)| *name == kind) else {
        return Err(format!("RUN --mount=type={kind} is not supported; the types are bind, cache, secret and tmpfs"));
    };
    match options(text).find(|(name, _)| !is_among(name, &COMMON) && !is_among(name, &TARGET) && !is_among(name, known)) {
        Some((name, _)) => Err(format!("the option {name} of RUN --mount=type={kind} is not supported")),
        None => Ok(()),
    }
}

/// Evaluates a mount that has passed [`check`]. `from` is the origin that its `from` option names.
pub(crate) fn evaluate(text: &str, from: Origin, directory: &str, expander: Expander<'_>) -> Result<Mount, String> {
    // A value that was quoted as a whole has lost only its closing quote.
    let value = |names: &[&str]| option(text, names).map(|value| expander.word(value.trim_matches('"'))).transpose();
    // The last of `ro` and `rw` applies.
    let mut read_only = None;
    for (name, written) in options(text) {
        if is_among(name, &["ro", "readonly", "rw", "readwrite"]) {
            read_only = Some(is_true(&expander.word(written.trim_matches('"'))?) == is_among(name, &["ro", "readonly"]));
        }
    }
    let number = |name: &str, radix: u32| {
        let parse = |text: String| u32::from_str_radix(&text, radix).map_err(|_| format!("invalid {name} of a mount: {text}"));
        value(&[name])?.map(parse).transpose()
    };
    let mut target = value(&TARGET)?.map(|target| absolute(directory, &target));
    let source = value(&["source", "src"])?.unwrap_or_default();
    let no_target = || "the mount has no target".to_owned();
    let (kind, is_read_only, mode) = match type_of(text) {
        "secret" => {
            let id = if source.is_empty() { value(&["id"])? } else { Some(source) };
            let id = id.or_else(|| Some(target.as_ref()?.rsplit('/').next()?.to_owned()));
            let (id, variable) = (id.ok_or("the secret mount has no id")?, value(&["env"])?);
            target =
                target.or_else(|| variable.is_none().then(|| absolute("/run/secrets", id.rsplit('/').next().unwrap_or(&id))));
            let is_required = value(&["required"])?.is_some_and(|value| is_true(&value));
            (MountKind::Secret { id, variable, is_required }, true, 0o400)
        }
        _ if target.is_none() => return Err(no_target()),
        "cache" => {
            let id = value(&["id"])?.or_else(|| target.clone()).ok_or_else(no_target)?;
            // As in BuildKit, an owner or a mode without a source asks for a new directory.
            let is_new = components(&source).is_empty() && option(text, &["uid", "gid", "mode"]).is_some();
            let is_seeded = !is_new && matches!(from, Origin::Stage(_) | Origin::Image(_));
            (MountKind::Cache { id, seed: is_seeded.then_some((from, source)) }, read_only.unwrap_or(false), 0o755)
        }
        "tmpfs" => (MountKind::Memory, read_only.unwrap_or(false), 0o1777),
        _ => (MountKind::Bind { from, source }, read_only.unwrap_or(true), 0o755),
    };
    let owner = (number("uid", 10)?.unwrap_or(0), number("gid", 10)?.unwrap_or(0));
    Ok(Mount { kind, target, is_read_only, mode: number("mode", 8)?.unwrap_or(mode), owner })
}
