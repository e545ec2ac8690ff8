//! `farfork cluster recover`: continues a cluster that has lost its majority, with one voter.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use ::node::{DataDirectory, NodeError};
use clap::Args;
use control::catalog::{Catalog, Content, Object};
use membership::files::MemberFilesError;
use membership::recover::{Begun, Recovery};
use membership::repair::Repaired;
use membership::seal::Passphrase;
use rustix::fs::Mode;
use serde::Serialize;
use store::{Limits, Store};

use super::error::CliError;
use super::output::{Output, one_line};
use super::paths;

/// Continue a cluster whose majority is gone for good, from the data directory of one voter or a copy of it
///
/// The node must not be running. It becomes the only member, under a new ID, and keeps everything that its log and its store have.
/// All earlier members are revoked. Without --yes, this only says what may be lost. An interrupted recovery can be run again.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork cluster recover
  farfork cluster recover --yes --data /srv/farfork")]
pub(super) struct Arguments {
    /// Carry out the recovery
    #[arg(long)]
    yes: bool,
    /// Data directory of the node [default: as for `farfork node`]
    #[arg(long, env = "FARFORK_DATA", value_name = "PATH")]
    data: Option<PathBuf>,
    /// File with the CA passphrase [default: as for `farfork node`]
    #[arg(long, env = "FARFORK_CA_PASSPHRASE_FILE", value_name = "PATH")]
    ca_passphrase_file: Option<PathBuf>,
}

/// Output of `cluster recover`.
#[derive(Default, Serialize)]
struct Report {
    /// Term of the last entry in the voter's log.
    #[serde(skip_serializing_if = "Option::is_none")]
    last_term: Option<u64>,
    /// Index of that entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    last_index: Option<u64>,
    /// Names of the other members.
    revoked: Vec<String>,
    /// The objects of which the voter has no copy.
    elsewhere: Vec<String>,
    /// The node's new ID, once the cluster is recovered.
    node: Option<uuid::Uuid>,
    set_aside: Option<PathBuf>,
}

pub(super) fn run(arguments: &Arguments, output: Output) -> Result<ExitCode, CliError> {
    rustix::process::umask(Mode::from(0o077));
    let path = arguments.data.clone().map_or_else(paths::data, Ok)?;
    if !membership::files::is_member(&path) {
        return Err(MemberFilesError::Alone { directory: path }.into());
    }
    let passphrase_file = arguments.ca_passphrase_file.clone().map_or_else(paths::passphrase, Ok)?;
    let passphrase = Passphrase::read(&passphrase_file).map_err(MemberFilesError::from)?;
    let (mut report, recovered) = match Recovery::begin(DataDirectory::open(&path)?, &passphrase)? {
        Begun::Completed(recovered) => (Report::default(), Some(recovered)),
        Begun::Ready(recovery) => {
            let report = examine(&recovery, &path)?;
            stderr_text!("{}", losses(&report));
            (report, arguments.yes.then(|| recovery.finish()).transpose()?)
        }
    };
    let Some(Repaired { node, name, set_aside, .. }) = recovered else {
        output.answer(&serde_json::to_vec(&report).expect("the value serializes to JSON"), String::new)?;
        return Err(CliError::Usage {
            message: "nothing was changed".to_owned(),
            remedy: "stop the other nodes and keep their stores, then repeat the command with --yes".to_owned(),
        });
    };
    (report.node, report.set_aside) = (Some(node), set_aside.map(|file| path.join(file)));
    let said = format!("{name} is the only member now, with the ID {node}; now start it: farfork node --listen ADDRESS:PORT\n");
    output.answer(&serde_json::to_vec(&report).expect("the value serializes to JSON"), || said)?;
    Ok(types::ExitCode::Ok.into())
}

/// Compares the voter's state with its store.
fn examine(recovery: &Recovery, path: &Path) -> Result<Report, CliError> {
    let (state, own) = (recovery.state(), recovery.node());
    let store = Store::open(path, Limits::default()).map_err(NodeError::from)?;
    let is_here = |object: &Object| match (&object.content, object.content.image()) {
        (Content::Outputs(_), _) | (_, None) => object.holders.contains(&own),
        (_, Some(image)) => store.entry(&image.name).is_some_and(|entry| entry.digest == Some(image.digest)),
    };
    let mut objects = Catalog::of(state).objects();
    objects.retain(|object| object.kind != control::catalog::Kind::Cache && !is_here(object));
    let mut elsewhere: Vec<String> = objects.iter().map(ToString::to_string).collect();
    let runs_elsewhere = |writer: control::state::Writer| writer.node != own && !state.paused.contains_key(&writer.machine);
    for ((tenant, name), _) in state.volumes.named.iter().filter(|(_, of)| of.writer.is_some_and(runs_elsewhere)) {
        elsewhere
            .push(format!("the latest writes to volume {}", types::FullName { tenant: tenant.clone(), name: name.clone() }));
    }
    elsewhere.dedup();
    let revoked = state.nodes.iter().filter(|(id, _)| **id != own).map(|(_, node)| node.facts.name.to_string()).collect();
    let (term, index) = recovery.last_entry();
    Ok(Report { last_term: Some(term), last_index: Some(index), revoked, elsewhere, ..Report::default() })
}

fn losses(Report { last_term, last_index, revoked, elsewhere, .. }: &Report) -> String {
    let mut lines = vec![format!(
        "This voter's log ends with entry {} of term {}. Later changes are lost, so removed users and resumed machines may come back.",
        last_index.unwrap_or_default(),
        last_term.unwrap_or_default()
    )];
    if !revoked.is_empty() {
        lines.push(format!("These nodes are revoked, and their running machines are lost: {}.", revoked.join(", ")));
    }
    if !elsewhere.is_empty() {
        lines.push(
            "This voter lacks the following, which only a bucket, a backup or the store of another node can bring back:"
                .to_owned(),
        );
        lines.extend(elsewhere.iter().map(|object| format!("  {}", one_line(object))));
    }
    lines.join("\n") + "\n"
}
