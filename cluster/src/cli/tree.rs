//! `farfork tree`: shows the lineage of machines and images.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::process::ExitCode;

use clap::Args;
use control::catalog::Kind;
use serde::Serialize;
use types::{FullName, MachineId, NodeId};

use super::Context;
use super::error::CliError;
use super::gaps::Gaps;
use super::node_names::NodeNames;
use super::output::short;
use api::wire::{Listed, Machine, MachinesQuery, State, TaskOf};

/// Maximum number of children drawn per image without `--all`.
const CHILDREN_SHOWN: usize = 5;

/// Show the lineage of machines and images as a tree
///
/// Machines appear below the image that they were forked from, and images below the machine that they were frozen from. In a
/// cluster the tree includes the machines of all nodes.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork tree
  farfork tree --all          # every child, including exited machines")]
pub struct Arguments {
    /// Show every machine, including those that have exited
    #[arg(short, long)]
    all: bool,
}

/// An element of the JSON output.
#[derive(Serialize)]
#[serde(untagged)]
enum Element<'a> {
    Root(&'a Image),
    /// The last element of an incomplete tree, with the fields of a list of machines.
    Missing {
        unheard: &'a [NodeId],
        lost: &'a [NodeId],
        saved: &'a [MachineId],
    },
}

/// An image with the machines forked from it.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Image {
    /// Digest of the image, or its ID if it has not been hashed.
    image: String,
    /// Name of the image on this node, if any.
    name: Option<String>,
    running: usize,
    ended: usize,
    machines: Vec<Forked>,
}

/// A machine with the images frozen from it.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Forked {
    id: MachineId,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    node: Option<NodeId>,
    task: Option<TaskOf>,
    state: &'static str,
    images: Vec<Image>,
}

pub(crate) async fn run(arguments: &Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let machines = context.client.list_machines(&MachinesQuery { state: Listed::All, ..MachinesQuery::default() }).await?.value;
    let images = context.client.list_images().await?.value;
    let mut names = BTreeMap::new();
    for image in images.images {
        let is_visible = |name: &String| FullName::parse(name).is_ok_and(|full| Kind::of(&full.name).is_template());
        let Some(name) = image.name.filter(is_visible) else { continue };
        names.insert(image.id.to_string(), name.clone());
        names.extend(image.digest.map(|digest| (digest, name)));
    }
    let nodes = machines.machines.iter().map(|machine| machine.node).filter(Option::is_some);
    let nodes = NodeNames::resolve(context, nodes).await;
    let tree = build_tree(&machines.machines, &names, arguments.all);

    let gaps = Gaps::of_machines(&machines, context).await;
    let mut elements: Vec<Element<'_>> = tree.iter().map(Element::Root).collect();
    if !gaps.is_empty() {
        elements.push(Element::Missing { unheard: &machines.unheard, lost: &machines.lost, saved: &machines.saved });
    }

    let raw = serde_json::to_vec(&elements).expect("the value serializes to JSON");
    context.output.answer(&raw, || draw_tree(&tree, &nodes, if arguments.all { usize::MAX } else { CHILDREN_SHOWN }))?;
    Ok(gaps.report())
}

/// Builds the tree. Its roots are the images that have no known parent machine.
fn build_tree(machines: &[Machine], names: &BTreeMap<String, String>, all: bool) -> Vec<Image> {
    let by_id: BTreeMap<MachineId, &Machine> = machines.iter().map(|machine| (machine.id, machine)).collect();
    let parent = |machine: &Machine| machine.parent.filter(|parent| by_id.contains_key(parent));
    // An exited machine is shown as long as one of its descendants is running.
    let mut kept = BTreeSet::new();
    for machine in machines.iter().filter(|machine| all || machine.state == State::Running) {
        let mut next = Some(machine);
        while let Some(machine) = next.filter(|machine| kept.insert(machine.id)) {
            next = parent(machine).map(|id| by_id[&id]);
        }
    }
    let mut below: BTreeMap<Option<MachineId>, Vec<&Machine>> = BTreeMap::new();
    for machine in machines.iter().filter(|machine| kept.contains(&machine.id)) {
        below.entry(parent(machine)).or_default().push(machine);
    }
    images(None, &below, names)
}

fn images(
    of: Option<MachineId>,
    below: &BTreeMap<Option<MachineId>, Vec<&Machine>>,
    names: &BTreeMap<String, String>,
) -> Vec<Image> {
    let mut images: Vec<Image> = Vec::new();
    for machine in below.get(&of).into_iter().flatten() {
        let image = machine.image_digest.clone().unwrap_or_else(|| machine.image.to_string());
        let forked = Forked {
            id: machine.id,
            name: machine.name.clone(),
            node: machine.node,
            task: machine.task,
            state: if machine.state == State::Running { "running" } else { "ended" },
            images: self::images(Some(machine.id), below, names),
        };
        let runs = machine.state == State::Running;
        let index = images.iter().position(|known| known.image == image).unwrap_or_else(|| {
            // A machine that has moved or was rolled back runs from an image without a name.
            let name = names.get(&image).cloned().or_else(|| machine.template.clone().filter(|_| of.is_none()));
            images.push(Image { image, name, running: 0, ended: 0, machines: Vec::new() });
            images.len() - 1
        });
        let known = &mut images[index];
        known.running += usize::from(runs);
        known.ended += usize::from(!runs);
        known.machines.push(forked);
    }
    images
}

fn draw_tree(tree: &[Image], nodes: &NodeNames, most: usize) -> String {
    let mut text = String::new();
    for image in tree {
        draw_image(image, nodes, most, ("", ""), &mut text);
    }
    text
}

fn draw_image(image: &Image, nodes: &NodeNames, most: usize, (first, rest): (&str, &str), text: &mut String) {
    let shown = image.image.get(..12).filter(|_| image.image.len() == 64).unwrap_or(&image.image);
    let name = image.name.as_deref().map_or_else(String::new, |name| format!("{name} "));
    let ended = if image.ended > 0 { format!(", {} ended", image.ended) } else { String::new() };
    writeln!(text, "{first}{name}image {shown}: {} running{ended}", image.running).expect("writing to a String cannot fail");
    // Machines that have descendants are always shown, and come first.
    let (parents, others): (Vec<&Forked>, Vec<&Forked>) = image.machines.iter().partition(|machine| !machine.images.is_empty());
    let room = most.saturating_sub(parents.len());
    let lines: Vec<&Forked> = parents.into_iter().chain(others.iter().take(room).copied()).collect();
    let left = others.len().saturating_sub(room);
    for (at, machine) in lines.iter().enumerate() {
        let is_last = at + 1 == lines.len() && left == 0;
        let (branch, below) = if is_last { ("└─ ", "   ") } else { ("├─ ", "│  ") };
        let node = machine.node.map(|node| nodes.get(Some(node)));
        let node = node.map_or_else(String::new, |node| format!("  {node}"));
        let state = if machine.state == "running" { "" } else { "  ended" };
        let task = machine.task.map(|of| format!("  task {} of job {}", of.task, short(&of.job))).unwrap_or_default();
        let name = machine.name.as_ref().map(|name| format!("  {name}")).unwrap_or_default();
        writeln!(text, "{rest}{branch}{}{name}{node}{task}{state}", short(machine.id.as_uuid()))
            .expect("writing to a String cannot fail");
        for (at, image) in machine.images.iter().enumerate() {
            let is_last = at + 1 == machine.images.len();
            let (branch, under) = if is_last { ("└─ ", "   ") } else { ("├─ ", "│  ") };
            let (first, rest) = (format!("{rest}{below}{branch}"), format!("{rest}{below}{under}"));
            draw_image(image, nodes, most, (&first, &rest), text);
        }
    }
    if left > 0 {
        writeln!(text, "{rest}└─ {left} more (--all)").expect("writing to a String cannot fail");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use uuid::Uuid;

    use super::*;

    fn machine(number: u128, image: &str, parent: Option<u128>, state: &str) -> Machine {
        let id = |number| Uuid::from_u128(number).to_string();
        serde_json::from_value(json!({
            "id": id(number), "image": id(99), "image_digest": image.repeat(64), "tenant": "default", "parent": parent.map(id),
            "state": state, "created_unix_ms": 0, "first_us": 0, "had_shell": true,
            "stages_us": {"shell": 0, "send": 0, "map": 0, "restore": 0, "run": 0},
        }))
        .unwrap()
    }

    #[test]
    fn children_appear_below_their_image() {
        let job = Uuid::from_u128(0xBEEF);
        let mut machines =
            vec![machine(1, "a", None, "running"), machine(2, "a", None, "ended"), machine(3, "b", Some(1), "running")];
        machines.extend((10..18).map(|number| machine(number, "b", Some(1), "running")));
        // This machine's parent is on an unreachable node.
        machines.push(machine(30, "c", Some(77), "running"));
        machines[2].task = Some(TaskOf { job, task: 17 });
        let names = [("a".repeat(64), "py".to_owned())].into_iter().collect();
        let text = draw_tree(&build_tree(&machines, &names, false), &NodeNames::default(), CHILDREN_SHOWN);
        let expected = "\
py image aaaaaaaaaaaa: 1 running
└─ 00000001
   └─ image bbbbbbbbbbbb: 9 running
      ├─ 00000003  task 17 of job 0000beef
      ├─ 0000000a
      ├─ 0000000b
      ├─ 0000000c
      ├─ 0000000d
      └─ 4 more (--all)
image cccccccccccc: 1 running
└─ 0000001e
";
        assert_eq!(text, expected);
        // With `--all`, exited machines are included.
        let all = build_tree(&machines, &names, true);
        assert_eq!((all[0].running, all[0].ended, all[0].machines[0].images[0].machines.len()), (1, 1, 9));
        assert!(draw_tree(&all, &NodeNames::default(), usize::MAX).contains("00000002  ended"));
        // A parent that has exited stays as long as a child runs.
        machines[0] = machine(1, "a", None, "ended");
        assert_eq!(build_tree(&machines, &names, false)[0].machines[0].images[0].running, 9);
    }
}
