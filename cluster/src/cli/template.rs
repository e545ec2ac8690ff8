//! `farfork template`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};

use super::error::CliError;
use super::gaps::Gaps;
use super::names::full_name;
use super::node_names::LOCAL;
use super::output::{or_dash, short, table, time};
use super::{Context, push, size};
use api::wire::{Template, TemplatesAnswer};

pub(super) mod archive;
mod build;
mod dockerfile;
mod files;

pub use build::DockerfileArguments;
pub(super) use build::disk_size;

/// Build, list, show, export, import, push, pull and remove templates: warm Linux machines to fork
///
/// A template is a machine that was booted and warmed up once, then sealed before any child-specific code ran.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork template build base
  farfork template build py --rootfs python --ram 256MiB --main 'python3 /usr/lib/farfork/main.py json hashlib'
  farfork fork py -n 10")]
pub struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Build(Box<build::Arguments>),
    /// List the templates of the whole cluster, including those being built
    ///
    /// A `saved` template takes no memory until it is forked. SIZE is its data before sharing and compression; `farfork store`
    /// shows the disk space. NODES lists the nodes that have each template, or `local` on a node that is not in a cluster. A
    /// template is `unavailable` if no reachable node has it.
    #[command(after_help = "Example:\n  farfork template ls --output json")]
    Ls,
    /// Show a template, and how long each build stage took
    #[command(after_help = "Example:\n  farfork template show py")]
    Show {
        /// Name of the template
        #[arg(value_name = "TEMPLATE", value_parser = full_name)]
        name: String,
    },
    /// Export a template to a file, for `template import` on another host
    #[command(after_help = "\
Examples:
  farfork template export py py.img
  farfork template export py - | zstd | ssh B 'zstd -d | farfork template import py -'")]
    Export {
        /// Name of the template
        #[arg(value_name = "TEMPLATE", value_parser = full_name)]
        name: String,
        /// A new file, a pipe or a device; - is standard output
        file: PathBuf,
    },
    /// Import an exported template; it is verified, and rejected if this host cannot run it
    #[command(after_help = "Example:\n  farfork template import py py.img")]
    Import {
        /// Name for the imported template
        #[arg(value_parser = full_name)]
        name: String,
        /// Exported file; - is standard input
        file: PathBuf,
    },
    #[command(flatten)]
    Registry(push::Command),
    /// Remove a template; machines that were forked from it keep running
    ///
    /// Its data stays in the store, as the base of their diffs, until those machines and their checkpoints are gone. `farfork store ls`
    /// lists it.
    #[command(after_help = "Example:\n  farfork template rm py")]
    Rm {
        /// Name of the template
        #[arg(value_name = "TEMPLATE", value_parser = full_name)]
        name: String,
    },
    /// Empty the build cache: pulled images, steps of builds, and other sizes of templates
    ///
    /// Named templates and running machines are not affected. Nodes also remove entries that have not been used for a week.
    #[command(after_help = "Example:\n  farfork template prune")]
    Prune,
}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    match arguments.command {
        Command::Build(build) => build.run(context).await?,
        Command::Ls => {
            let answer = context.client.list_cluster_templates().await?;
            context.output.answer(&answer.raw, || list(&answer.value))?;

            let mut gaps = Gaps::default();
            for node in &answer.value.unheard {
                gaps.add(format!("node {node} did not respond; the list may be incomplete"));
            }
            return Ok(gaps.report());
        }
        Command::Show { name } => {
            let answer = context.client.template(&name).await?;
            let node = answer.value.node.as_ref().map_or_else(String::new, |node| format!("node      {node}\n"));
            let pulling = push::pull_lines(&name, context).await;
            context.output.answer(&answer.raw, || describe(&answer.value) + &node + &pulling)?;
        }
        Command::Export { name, file } => archive::export(&name, &file, context).await?,
        Command::Import { name, file } => {
            let answer = archive::import(&name, file, context).await?;
            context.output.answer(&answer.raw, || describe(&answer.value))?;
        }
        Command::Registry(command) => push::run(command, context).await?,
        Command::Prune => {
            let answer = context.client.prune_builds().await?;
            context.output.answer(&answer.raw, || format!("removed {} cache entries\n", answer.value.removed))?;
        }
        Command::Rm { name } => {
            let answer = context.client.remove_template(&name).await?;
            context.output.answer(&answer.raw, || format!("removed {}\n", answer.value.removed))?;
        }
    }
    Ok(types::ExitCode::Ok.into())
}

fn list(answer: &TemplatesAnswer) -> String {
    let here = answer.templates.iter().map(|template| (template, true));
    let rows = here.chain(answer.elsewhere.iter().map(|template| (template, false))).map(|(template, is_here)| {
        let image = template.image.as_ref();
        let state = match (&template.building, image) {
            (Some(now), _) => format!("building: {} for {}", now.stage, time(now.for_us)),
            (None, _) if template.damage.is_some() => "damaged".to_owned(),
            (None, Some(image)) if image.stored_bytes > 0 => "in memory".to_owned(),
            (None, _) => "saved".to_owned(),
        };
        // The response's `nodes` map is empty if the responding node is not in a cluster.
        let nodes = match answer.nodes.get(&template.name).filter(|nodes| !nodes.is_empty()) {
            Some(nodes) => Some(nodes.join(",")),
            None => template.node.clone().or_else(|| is_here.then(|| LOCAL.to_owned())),
        };
        let state = if nodes.is_some() { state } else { "unavailable".to_owned() };
        [
            template.name.clone(),
            state,
            or_dash(image.map(|image| short(image.id.as_uuid()))),
            or_dash(image.map(|image| size::bytes(image.memory_bytes))),
            or_dash(image.and_then(|image| image.disk_bytes).map(size::bytes)),
            or_dash(template.file_bytes.map(size::bytes)),
            or_dash(nodes),
        ]
    });
    table(["TEMPLATE", "STATE", "IMAGE", "MEMORY", "DISK", "SIZE", "NODES"], &[3, 4, 5], rows.collect())
}

fn describe(template: &Template) -> String {
    let mut text = format!("template  {}\n", template.name);
    if let Some(image) = &template.image {
        text.push_str(&format!("image     {}\n", image.id));
        text.push_str(&format!("memory    {}\n", size::bytes(image.memory_bytes)));
        if let Some(disk) = image.disk_bytes {
            text.push_str(&format!("disk      {}\n", size::bytes(disk)));
        }
        text.push_str(&format!("resident  {}\n", size::bytes(image.stored_bytes)));
        if let Some(cpu) = &image.cpu {
            text.push_str(&format!("processor {cpu}\n"));
        }
    }
    if let Some(bytes) = template.file_bytes {
        text.push_str(&format!("size      {}\n", size::bytes(bytes)));
    }
    if let Some(damage) = &template.damage {
        text.push_str(&format!("damaged   {damage}\n"));
    }
    if let Some(now) = &template.building {
        text.push_str(&format!("building  {} for {}\n", now.stage, time(now.for_us)));
    }
    for stage in &template.built {
        text.push_str(&format!("{:<9} {}\n", stage.stage, time(stage.took_us)));
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn list_shows_the_nodes_of_each_template() {
        let template = |name: &str, node: Option<&str>| json!({"name": name, "node": node, "built": []});
        let answer = json!({
            "templates": [template("both", None), template("here", None)],
            "elsewhere": [template("lost", None), template("there", Some("node-3"))],
            "nodes": {"both": ["node-1", "node-2"]},
        });
        let text = list(&serde_json::from_value(answer).unwrap());
        let rows: Vec<String> =
            text.lines().skip(1).map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        let expected = [
            "both saved - - - - node-1,node-2",
            "here saved - - - - local",
            "lost unavailable - - - - -",
            "there saved - - - - node-3",
        ];
        assert_eq!(rows, expected);
    }
}
