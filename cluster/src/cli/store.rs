//! `farfork store`.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use uuid::Uuid;

use super::error::CliError;
use super::output::{one_line, short, table};
use super::progress::Progress;
use super::{Context, size};
use api::ErrorCode;
use api::wire::{CollectAnswer, CollectQuery, ImageUsage, ScrubAnswer, StoreAnswer, StoreQuery, StoredObject, TenantUsage};

/// Show how a node's store is used, list stored objects, free garbage, or verify the store
///
/// The store keeps templates, snapshots, paused machines and volumes on the node's disk. Data that several of them contain is
/// stored once. SIZE is an image's size before sharing and compression; EXCLUSIVE is the disk space that removing it would free.
///
/// A user of one tenant sees, collects and scrubs only that tenant's part.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork store
  farfork store --on node-2 --output json
  farfork store ls
  farfork store gc
  farfork store scrub")]
pub struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    /// Cluster node whose store is meant: its name, ID or ID suffix [default: the connected node]
    #[arg(long, global = true, value_name = "NODE")]
    on: Option<String>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List everything that the cluster stores, what keeps it alive, and its copies
    ///
    /// Remove a template, build, snapshot, cache entry or checkpoint with `farfork template rm NAME`, a paused machine with `farfork
    /// kill`, a volume with `farfork volume rm`, and outputs with `farfork job rm`. With --on, lists only what that node has.
    #[command(after_help = "Example:\n  farfork store ls")]
    Ls,
    /// Free all data that no image needs
    ///
    /// A node frees most garbage by itself, shortly after a removal. This also deletes surplus copies, cached copies of removed
    /// templates and unused bases of diffs at once, and rewrites the packs that contain only a little garbage.
    #[command(after_help = "Examples:\n  farfork store gc --on node-2\n  farfork store gc --bucket --now")]
    Gc {
        /// Also delete the paused machines, volumes, checkpoints and job outputs that the cluster does not know. They may be the only
        /// copies, from another cluster or from before a recovery. `farfork store` shows them
        #[arg(long)]
        unknown: bool,
        /// Also free the data in the cluster's bucket that nothing needs, and merge its small packs. Every node must be up
        #[arg(long)]
        bucket: bool,
        /// With --bucket, include the data that was uploaded in the last hour
        #[arg(long, requires = "bucket")]
        now: bool,
    },
    /// Verify all stored data, and repair it from other nodes, the bucket or a registry
    ///
    /// Reads the whole store while machines keep running. Exits with 4 if an image remains damaged.
    #[command(after_help = "Example:\n  farfork store scrub --on node-2")]
    Scrub,
}

pub(crate) async fn run(Arguments { command, on }: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let (client, query) = (&context.client, StoreQuery { on });
    match command {
        None => {
            let answer = Progress::during("reading manifests", client.store_usage(&query)).await?;
            context.output.answer(&answer.raw, || usage(&answer.value))?;
        }
        Some(Command::Ls) => {
            let mut answer = client.list_objects().await?;
            if query.on.is_some() {
                let node = client.store_usage(&query).await?.value.node.unwrap_or_default();
                answer.value.objects.retain(|object| object.nodes.contains(&node));
                answer.raw = serde_json::to_vec(&answer.value).expect("objects serialize to JSON").into();
            }
            let rows = || answer.value.objects.iter().map(object_row).collect();
            context
                .output
                .answer(&answer.raw, || table(["KIND", "NAME", "SIZE", "COPIES", "NODES", "KEPT BY"], &[2, 3], rows()))?;
        }
        Some(Command::Gc { unknown, bucket, now }) => {
            let query = CollectQuery {
                on: query.on,
                unknown: unknown.then_some(true),
                bucket: bucket.then_some(true),
                now: now.then_some(true),
            };
            let answer = Progress::during("collecting garbage", client.collect_garbage(&query)).await?;
            let CollectAnswer { freed_bytes, moved_bytes, bucket_freed_bytes } = answer.value;
            let in_bucket =
                bucket_freed_bytes.map(|bytes| format!("; freed {} in the bucket", size::bytes(bytes))).unwrap_or_default();
            let text = || format!("freed {}, rewrote {}{in_bucket}\n", size::bytes(freed_bytes), size::bytes(moved_bytes));
            context.output.answer(&answer.raw, text)?;
        }
        Some(Command::Scrub) => {
            let answer = Progress::during("verifying the store", client.scrub_store(&query)).await?;
            let printed = context.output.answer(&answer.raw, || scrubbed(&answer.value));
            // Damage decides the exit code even if nobody reads the output.
            if !answer.value.damaged.is_empty() {
                let message = format!("{} could not be repaired", count(answer.value.damaged.len() as u64, "damaged image"));
                let remedy = "start the nodes that have another copy and scrub again, import a backup \
                    (farfork template import), or remove the image";
                return Err(CliError::refused(ErrorCode::BadImage.as_str(), message, remedy));
            }
            printed?;
        }
    }
    Ok(types::ExitCode::Ok.into())
}

fn usage(answer: &StoreAnswer) -> String {
    let images = || answer.tenants.iter().flat_map(|tenant| &tenant.images);
    let sum = |of: fn(&TenantUsage) -> u64| answer.tenants.iter().map(of).fold(0, u64::saturating_add);
    let data_bytes = images().map(|image| image.data_bytes).fold(0, u64::saturating_add);
    let mut lines = Vec::from_iter(answer.node.iter().map(|node| ("node", one_line(node))));
    lines.push(("images", format!("{}, with {} before sharing and compression", images().count(), size::bytes(data_bytes))));
    lines.push(("stored", size::bytes(answer.totals.map_or(sum(|tenant| tenant.stored_bytes), |totals| totals.stored_bytes))));
    lines.push(("garbage", size::bytes(sum(|tenant| tenant.garbage_bytes))));
    if let Some(totals) = answer.totals {
        lines.push(("limit", totals.limit_bytes.map_or_else(|| "none".to_owned(), size::bytes)));
        lines.push(("free", size::bytes(totals.free_bytes)));
        if totals.corrupt_records > 0 {
            lines.push(("corrupt", format!("{} found since the node started", count(totals.corrupt_records, "record"))));
        }
    }
    if let Some(bucket) = &answer.bucket {
        let mut stored = vec![count(bucket.templates, "template"), count(bucket.paused_machines, "paused machine")];
        stored.extend(bucket.volumes.map(|number| count(number, "volume")));
        stored.extend(bucket.checkpoints.map(|number| count(number, "checkpoint")));
        let stored = stored.join(", ");
        let state = bucket.error.as_ref().map_or(stored, |error| format!("{}; {}", error.message, error.remedy));
        lines.push(("bucket", one_line(&format!("{}: {state}", bucket.url))));
        lines.extend(bucket.pending_templates.iter().chain(&bucket.pending_machines).map(|name| ("pending", one_line(name))));
        lines.extend(bucket.pending_volumes.iter().map(|name| ("pending", one_line(&format!("volume {name}")))));
        lines.extend(bucket.pending_checkpoints.iter().map(|id| ("pending", one_line(&format!("checkpoint {id}")))));
    }
    let unknown = images().filter(|image| image.is_unknown).count() + answer.unknown_jobs.len();
    if unknown > 0 {
        let files = count(unknown as u64, "file");
        let advice = "they may be the only copies, from another cluster or from before a recovery, so keep this store";
        lines.push(("unknown", format!("{files} that this cluster does not know; {advice}")));
        lines.extend(answer.unknown_jobs.iter().map(|job| ("unknown", one_line(&format!("the outputs of job {job}")))));
    }
    let mut text: String = lines.into_iter().map(|(name, value)| format!("{name:<9} {value}\n")).collect();
    if answer.tenants.len() > 1 {
        let row = |TenantUsage { tenant, stored_bytes, garbage_bytes, images }: &TenantUsage| {
            [tenant.clone(), images.len().to_string(), size::bytes(*stored_bytes), size::bytes(*garbage_bytes)]
        };
        text.push('\n');
        text.push_str(&table(["TENANT", "IMAGES", "STORED", "GARBAGE"], &[1, 2, 3], answer.tenants.iter().map(row).collect()));
    }
    if images().next().is_some() {
        text.push('\n');
        text.push_str(&table(["NAME", "KIND", "SIZE", "EXCLUSIVE", "STATE"], &[2, 3], images().map(image_row).collect()));
    }
    text
}

fn image_row(image: &ImageUsage) -> [String; 5] {
    // The name of a kept disk ends with its machine's ID.
    let is_kept_disk = types::Name::parse(&image.name).is_ok_and(|name| control::catalog::names::is_kept_disk(&name));
    let ended_machine = image.name.rsplit('.').next().filter(|_| is_kept_disk).and_then(|id| Uuid::try_parse(id).ok());

    let (name, kind) = match image.paused_machine.as_deref().map(Uuid::try_parse) {
        Some(Ok(machine)) => (short(&machine), "paused"),
        _ if let Some(machine) = ended_machine => (short(&machine), "kept disk"),
        _ => match image.volume.as_deref() {
            Some(_) if image.is_unknown => (image.name.clone(), "volume"),
            Some("") => ("(earlier version)".to_owned(), "volume"),
            Some(volume) => (volume.to_owned(), "volume"),
            None => (image.name.clone(), "template"),
        },
    };
    let state = match &image.damage {
        Some(damage) => format!("damaged: {damage}"),
        None if image.is_unknown => "unknown".to_owned(),
        None if image.is_incomplete => "incomplete".to_owned(),
        None => "ok".to_owned(),
    };
    [name, kind.to_owned(), size::bytes(image.data_bytes), size::bytes(image.exclusive_bytes), state]
}

fn object_row(object: &StoredObject) -> [String; 6] {
    let references = object.references.iter().map(|reference| match reference.kind.as_str() {
        "name" | "machine" | "job" | "merge_base" => reference.kind.replace('_', " "),
        kind => format!("{} {}", kind.replace('_', " "), reference.name),
    });
    [
        object.kind.clone(),
        object.name.clone(),
        object.size_bytes.map_or_else(|| "-".to_owned(), size::bytes),
        format!("{}/{}", object.nodes.len(), object.wanted_copies),
        object.nodes.join(","),
        references.collect::<Vec<_>>().join(", "),
    ]
}

fn scrubbed(answer: &ScrubAnswer) -> String {
    let ScrubAnswer { checked_bytes, corrupt_records, repaired, damaged } = answer;
    let summary = format!("verified {}, found {}", size::bytes(*checked_bytes), count(*corrupt_records, "corrupt record"));
    let repaired = repaired.iter().map(|name| format!("repaired {name}"));
    let damaged = damaged.iter().map(|image| format!("damaged {}: {}", image.name, image.cause));
    std::iter::once(summary).chain(repaired).chain(damaged).map(|line| one_line(&line) + "\n").collect()
}

fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn lines(answer: Value) -> Vec<String> {
        let text = usage(&serde_json::from_value(answer).unwrap());
        text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
    }

    fn tenant(name: &str, images: &Value) -> Value {
        json!({"tenant": name, "stored_bytes": 3 << 20, "garbage_bytes": 1 << 20, "images": images})
    }

    #[test]
    fn usage_shows_totals_tenants_and_the_state_of_each_image() {
        let images = json!([
            {"name": "base", "data_bytes": 8 << 20, "exclusive_bytes": 1024, "is_incomplete": true},
            {"name": "bad", "data_bytes": 4 << 20, "exclusive_bytes": 0, "is_incomplete": true, "damage": "an extent is lost"},
            {"name": "paused.x", "data_bytes": 4 << 20, "exclusive_bytes": 0, "is_incomplete": false,
             "paused_machine": "0192f3a4-0000-7000-8000-0123456789ab"},
        ]);
        let totals = json!({"stored_bytes": 6 << 20, "limit_bytes": 1 << 30, "free_bytes": 5 << 20, "corrupt_records": 1});
        let tenants = [tenant("default", &images), tenant("team-7", &json!([]))];
        let expected = [
            "node node-1",
            "images 3, with 16 MiB before sharing and compression",
            "stored 6 MiB",
            "garbage 2 MiB",
            "limit 1 GiB",
            "free 5 MiB",
            "corrupt 1 record found since the node started",
            "",
            "TENANT IMAGES STORED GARBAGE",
            "default 3 3 MiB 1 MiB",
            "team-7 0 3 MiB 1 MiB",
            "",
            "NAME KIND SIZE EXCLUSIVE STATE",
            "base template 8 MiB 1 KiB incomplete",
            "bad template 4 MiB 0 B damaged: an extent is lost",
            "456789ab paused 4 MiB 0 B ok",
        ];
        assert_eq!(lines(json!({"node": "node-1", "totals": totals, "tenants": tenants})), expected);
    }

    #[test]
    fn usage_warns_that_unknown_files_may_be_the_only_copies() {
        let images = json!([{"name": "x", "data_bytes": 1, "exclusive_bytes": 1, "is_incomplete": false, "is_unknown": true}]);
        let text = lines(json!({"tenants": [tenant("default", &images)]})).join("\n");
        assert!(text.contains("the only copies") && !text.contains("gc --unknown"), "{text}");
    }

    #[test]
    fn usage_of_one_tenant_has_no_limit_or_free_space() {
        let expected = ["images 0, with 0 B before sharing and compression", "stored 3 MiB", "garbage 1 MiB"];
        assert_eq!(lines(json!({"tenants": [tenant("team-7", &json!([]))]})), expected);
    }
}
