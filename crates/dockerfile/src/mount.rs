//! Parses the value of `RUN --mount`.

use crate::action::{Mount, MountKind, Origin};
use crate::expand::Expander;
use crate::paths::absolute;

/// The options of each type, besides `type` and the spellings of `target`.
const OPTIONS: [(&str, &[&str]); 4] = [
    ("bind", &["from", "source", "src", "rw", "readwrite", "ro", "readonly"]),
    ("cache", &["id", "sharing", "mode", "uid", "gid", "rw", "readwrite", "ro", "readonly"]),
    ("secret", &["id", "env", "required", "mode", "uid", "gid"]),
    ("tmpfs", &["size"]),
];
const TARGET: [&str; 3] = ["target", "dst", "destination"];

fn options(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let fields = text.split(',').map(|field| field.trim_matches('"')).filter(|field| !field.is_empty());
    fields.map(|field| field.split_once('=').unwrap_or((field, "true")))
}

/// Returns the last value of an option with one of these names, as written.
pub(crate) fn option<'a>(text: &'a str, names: &[&str]) -> Option<&'a str> {
    options(text).filter(|(name, _)| names.contains(name)).last().map(|(_, value)| value)
}

pub(crate) fn type_of(text: &str) -> &str {
    option(text, &["type"]).unwrap_or("bind")
}

/// Refuses types and options that are not supported.
pub(crate) fn check(text: &str) -> Result<(), String> {
    let kind = type_of(text);
    let Some((_, known)) = OPTIONS.iter().find(|(name, _)| *name == kind) else {
        return Err(format!("RUN --mount=type={kind} is not supported; the types are bind, cache, secret and tmpfs"));
    };
    match options(text).find(|(name, _)| *name != "type" && !TARGET.contains(name) && !known.contains(name)) {
        Some((name, _)) => Err(format!("the option {name} of RUN --mount=type={kind} is not supported")),
        None => Ok(()),
    }
}

/// Evaluates a mount that has passed [`check`]. `from` is the origin that its `from` option names.
pub(crate) fn evaluate(text: &str, from: Origin, directory: &str, expander: Expander<'_>) -> Result<Mount, String> {
    // A value that was quoted as a whole has lost only its closing quote.
    let value = |names: &[&str]| option(text, names).map(|value| expander.word(value.trim_matches('"'))).transpose();
    let is_set = |names: &[&str]| Ok::<bool, String>(value(names)?.is_some_and(|value| value != "false"));
    let number = |name: &str, radix: u32| {
        let parse = |text: String| u32::from_str_radix(&text, radix).map_err(|_| format!("invalid {name} of a mount: {text}"));
        value(&[name])?.map(parse).transpose()
    };
    let mut target = value(&TARGET)?.map(|target| absolute(directory, &target));
    let no_target = || "the mount has no target".to_owned();
    let (kind, is_read_only, mode) = match type_of(text) {
        "secret" => {
            let id = value(&["id"])?.or_else(|| Some(target.as_ref()?.rsplit('/').next()?.to_owned()));
            let (id, variable) = (id.ok_or("the secret mount has no id")?, value(&["env"])?);
            target = target.or_else(|| variable.is_none().then(|| absolute("/run/secrets", &id)));
            (MountKind::Secret { id, variable, is_required: is_set(&["required"])? }, true, 0o400)
        }
        _ if target.is_none() => return Err(no_target()),
        "cache" => {
            let id = value(&["id"])?.or_else(|| target.clone()).ok_or_else(no_target)?;
            (MountKind::Cache { id }, is_set(&["ro", "readonly"])?, 0o755)
        }
        "tmpfs" => (MountKind::Memory, false, 0o1777),
        _ => {
            let source = value(&["source", "src"])?.unwrap_or_default();
            (MountKind::Bind { from, source }, !is_set(&["rw", "readwrite"])?, 0o755)
        }
    };
    let owner = (number("uid", 10)?.unwrap_or(0), number("gid", 10)?.unwrap_or(0));
    Ok(Mount { kind, target, is_read_only, mode: number("mode", 8)?.unwrap_or(mode), owner })
}
