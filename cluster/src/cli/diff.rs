//! `farfork diff` and `merge`.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::process::ExitCode;

use api::wire::{DiffRequest, FileChange, FileSummary, MergeRequest, MergeSide};
use clap::Args;
use types::ExitCode as Code;
use types::text::is_unprintable;

use super::Context;
use super::error::CliError;
use super::history::effects_table;
use super::names::{id_digest_or_name, machine};
use super::output::{Output, one_line, print, shown_as};
use super::progress::Progress;

/// Show the files that were added, changed or removed
///
/// Each side is a template, a running machine or a checkpoint. With one side, shows what it has changed
/// since it was forked or branched. The kernel's directories and identity files are left out. If the result may lack a change,
/// as below a mount that cannot be compared, stderr names the path and the exit status is 5.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork diff a3d9e37c                          # what this machine has changed
  farfork diff a3d9e37c --patch --path /src      # as a patch
  farfork diff python a3d9e37c                   # from a template to a machine")]
pub struct DiffArguments {
    /// The old side; or, without B, the new side
    #[arg(value_name = "A", value_parser = id_digest_or_name)]
    first: String,
    /// The new side
    #[arg(value_name = "B", value_parser = id_digest_or_name)]
    second: Option<String>,
    /// Print a patch in Git's format. The effects, and changes that it cannot hold, go to stderr
    #[arg(short, long)]
    patch: bool,
    #[command(flatten)]
    scope: Scope,
}

#[derive(Debug, Args)]
struct Scope {
    /// Only this file or directory, by its absolute path (repeatable)
    #[arg(long = "path", value_name = "PATH")]
    paths: Vec<String>,
    /// Leave out what matches this glob pattern, such as '*.o', __pycache__ or /var/log (repeatable)
    #[arg(long, value_name = "PATTERN")]
    exclude: Vec<String>,
}

/// Merge the files of one machine into another, completely or not at all
///
/// Applies what CHILD has changed since the common ancestor, which each merge moves forward. Text that both have changed is
/// merged by lines. A conflict changes nothing, and exits with status 6. If some paths cannot be merged, as below a mount, the
/// others are, and the status is 5. Memory and processes are never merged; see `farfork adopt`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork merge 77b2c01d --into a3d9e37c
  farfork merge 77b2c01d --into a3d9e37c --path /src --exclude __pycache__ --dry-run")]
pub struct MergeArguments {
    /// The machine that has the changes; or a checkpoint or template
    #[arg(value_name = "CHILD", value_parser = id_digest_or_name)]
    source: String,
    /// The running machine that gets them
    #[arg(long, value_name = "PARENT", value_parser = machine)]
    into: String,
    /// Count the changes from this checkpoint, template or machine [default: the common ancestor]
    #[arg(long, value_name = "OLD", value_parser = id_digest_or_name)]
    base: Option<String>,
    /// Settle conflicts in favour of PARENT
    #[arg(long, conflicts_with = "theirs")]
    ours: bool,
    /// Settle conflicts in favour of CHILD
    #[arg(long)]
    theirs: bool,
    /// Show the outcome, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    scope: Scope,
}

pub(crate) async fn diff(arguments: DiffArguments, context: &Context) -> Result<ExitCode, CliError> {
    let DiffArguments { first, second, patch, scope: Scope { paths, exclude } } = arguments;
    let (old, new) = second.map_or((None, first.clone()), |second| (Some(first), second));
    let progress = Progress::start(format!("comparing {new}"));
    let answer = context.client.diff(&DiffRequest { new, old, paths, exclude, patch }).await?;
    drop(progress);
    print_omissions(&answer.value.left_out, &answer.value.incomplete, context);
    let code = if answer.value.incomplete.is_empty() { Code::Ok } else { Code::Partial };

    let (changes, effects) = (&answer.value.changes, effects_table(&answer.value.effects));
    if !patch || context.output == Output::Json {
        context.output.answer(&answer.raw, || changes.iter().map(line).chain([effects]).collect())?;
        return Ok(code.into());
    }
    let is_terminal = std::io::stdout().is_terminal();
    for change in changes {
        let shown =
            |character: char| if is_unprintable(character) && !"\n\t".contains(character) { '\u{FFFD}' } else { character };
        match &change.patch {
            Some(patch) if is_terminal => print(patch.chars().map(shown).collect::<String>().as_bytes())?,
            Some(patch) => print(patch.as_bytes())?,
            None => {}
        }
    }
    stderr_text!("{effects}");
    Ok(code.into())
}

pub(crate) async fn merge(arguments: MergeArguments, context: &Context) -> Result<ExitCode, CliError> {
    let MergeArguments { source, into, base, ours, theirs, dry_run, scope: Scope { paths, exclude } } = arguments;
    let prefer = ours.then_some(MergeSide::Ours).or(theirs.then_some(MergeSide::Theirs));
    let scope = if paths.is_empty() { String::new() } else { format!(" in {}", one_line(&paths.join(", "))) };
    let progress = Progress::start(format!("merging {source} into {into}"));
    let given = into.clone();
    let answer = context.client.merge(&MergeRequest { source, into, base, paths, exclude, prefer, dry_run }).await?;
    drop(progress);
    let (merged, into) = (&answer.value, shown_as(&given, answer.value.into));
    print_omissions(&merged.left_out, &merged.incomplete, context);
    merged.warning.iter().for_each(|warning| stderr_line!("warning: {}", one_line(warning)));
    context.output.answer(&answer.raw, || {
        let conflicts = merged.conflicts.iter().map(|conflict| {
            let why = match conflict.reason.as_str() {
                "removed" => "one side has removed it, and the other has changed it",
                "type" => "the sides have different types of file",
                "mounted" => "another file system is mounted there",
                "metadata" => "both sides have changed its mode, owner or attributes",
                _ => "both sides have changed it",
            };
            format!("conflict  {}  ({why})\n", one_line(&conflict.path))
        });
        let outcome = match (merged.conflicts.is_empty(), merged.changes.len()) {
            (false, _) => {
                format!("{into} is unchanged; settle the conflicts with --ours or --theirs, or leave them out with --exclude")
            }
            (true, 0) if !merged.incomplete.is_empty() => format!("nothing else to merge{scope}"),
            (true, 0) => format!("nothing to merge{scope}"),
            (true, _) if dry_run => format!("{into} is unchanged, since this is a dry run"),
            (true, _) => format!("merged into {into}"),
        };
        merged.changes.iter().map(line).chain(conflicts).chain([outcome + "\n", effects_table(&merged.effects)]).collect()
    })?;

    let code = match (merged.conflicts.is_empty(), merged.incomplete.is_empty()) {
        (false, _) => Code::Conflict,
        (true, false) => Code::Partial,
        (true, true) => Code::Ok,
    };
    Ok(code.into())
}

/// Names what was not compared and what the result lacks, unless the JSON output has it.
fn print_omissions(left_out: &BTreeMap<String, String>, incomplete: &BTreeMap<String, String>, context: &Context) {
    if context.output == Output::Json {
        return;
    }

    for (path, reason) in left_out.iter().filter(|(path, _)| !incomplete.contains_key(*path)) {
        let why = match reason.as_str() {
            "volume" => "a volume that is not compared",
            "mount" => "another file system is mounted there",
            "missing" => "no such path",
            other => other,
        };
        stderr_line!("left out  {}  ({})", one_line(path), one_line(why));
    }
    for (path, cause) in incomplete {
        stderr_line!("incomplete  {}  ({})", one_line(path), one_line(cause));
    }
    if !incomplete.is_empty() {
        stderr_line!("  try: copy these paths with `farfork cp`, or leave them out with --exclude");
    }
}

fn line(change: &FileChange) -> String {
    let is_directory = change.new.as_ref().or(change.old.as_ref()).is_some_and(|file| file.kind == "directory");
    let slash = if is_directory && change.path != "/" { "/" } else { "" };
    format!("{:<8} {}{slash}{}\n", one_line(&change.change), one_line(&change.path), details(change))
}

/// Describes a change of type, mode or owner.
fn details(change: &FileChange) -> String {
    let (Some(old), Some(new)) = (&change.old, &change.new) else { return String::new() };
    let parts: [fn(&FileSummary) -> String; 3] = [
        |file| one_line(&file.kind),
        |file| format!("mode {:o}", file.mode),
        |file| format!("owner {}:{}", file.uid, file.gid),
    ];
    let changed = parts.iter().filter(|part| part(old) != part(new)).map(|part| format!("{} -> {}", part(old), part(new)));
    let changed: Vec<String> = changed.collect();
    if changed.is_empty() { String::new() } else { format!("  ({})", changed.join(", ")) }
}
