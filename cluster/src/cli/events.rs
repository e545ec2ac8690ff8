//! `farfork events`.

use std::process::ExitCode;
use std::time::Duration;

use api::client::ClientError;
use api::wire::{ClusterEvent, EventsQuery};
use clap::Args;

use super::Context;
use super::error::CliError;
use super::gaps::Gaps;
use super::node_names::NodeNames;
use super::output::{Output, one_line, print, short};

const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// Number of failed connections in a row after which the command gives up.
const RECONNECTS_MAX: u32 = 60;
/// Time without data after which the node counts as gone. It sends a comment every 15 s.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(45);

/// Follow the events of machines, builds, templates, nodes and jobs
///
/// Shows the events of the whole cluster, as far as they concern your tenant. After a lost connection it continues where it was.
/// With `--output json`, each line is an event with its ID.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork events
  farfork events --type machine.ended,job --output json
  farfork events --all --no-follow")]
pub struct Arguments {
    /// Begin after the event with this ID [default: now]
    #[arg(long, value_name = "ID")]
    after: Option<String>,
    /// Begin with the oldest event that is retained
    #[arg(long, conflicts_with = "after")]
    all: bool,
    /// Exit after the events so far; implies --all, unless --after is given
    #[arg(long)]
    no_follow: bool,
    /// Only types with these comma-separated prefixes
    #[arg(long = "type", value_name = "TYPES")]
    kinds: Option<String>,
}

pub(crate) async fn run(
    Arguments { after, all, no_follow, kinds }: Arguments,
    context: &Context,
) -> Result<ExitCode, CliError> {
    let after = after.or((all || no_follow).then(|| "0".to_owned()));
    let (mut query, mut failures) = (EventsQuery { after, follow: Some(!no_follow), kinds }, None);
    let mut gaps = Gaps::default();
    loop {
        let error = match context.client.events(query.clone()).await {
            Ok(mut stream) => {
                let mut unread = Vec::new();
                failures = Some(0);
                loop {
                    let late = ClientError::Late { within: SILENCE_TIMEOUT };
                    match tokio::time::timeout(SILENCE_TIMEOUT, stream.next()).await.unwrap_or(Err(late)) {
                        Ok(Some(bytes)) => unread.extend(bytes),
                        Ok(None) if no_follow => return Ok(gaps.report()),
                        Ok(None) => break ClientError::Late { within: SILENCE_TIMEOUT },
                        Err(error) => break error,
                    }
                    let whole = unread.windows(2).rposition(|pair| pair == b"\n\n").map_or(0, |at| at + 2);
                    for line in String::from_utf8_lossy(unread.drain(..whole).as_slice()).lines() {
                        if let Some(id) = line.strip_prefix("id: ") {
                            query.after = Some(id.to_owned());
                        } else if let Some(data) = line.strip_prefix("data: ") {
                            print(format!("{}\n", text(data, context).await).as_bytes())?;
                            if no_follow && let Some(warning) = unreachable_node(data) {
                                gaps.add(warning);
                            }
                        }
                    }
                }
            }
            Err(error) => error,
        };
        let is_final =
            matches!(&error, ClientError::Refused { status, .. } if status.is_client_error() && status.as_u16() != 429);
        match &mut failures {
            Some(count) if *count < RECONNECTS_MAX && !is_final => *count += 1,
            _ => return Err(error.into()),
        }
        if failures == Some(1) {
            stderr_line!("warning: the connection to the node was lost; reconnecting");
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

/// Returns the message of an event that says that a node's events are missing.
fn unreachable_node(data: &str) -> Option<String> {
    let event = serde_json::from_str::<ClusterEvent>(data).ok()?;
    let is_unreachable = event.kind == "events.missed" && event.reason.as_deref() == Some("UNREACHABLE");
    event.message.filter(|_| is_unreachable)
}

async fn text(data: &str, context: &Context) -> String {
    let Some(event) = serde_json::from_str::<ClusterEvent>(data).ok().filter(|_| context.output == Output::Table) else {
        return data.to_owned();
    };
    let seconds = event.unix_ms / 1000;
    let time = format!("{:02}:{:02}:{:02}Z", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
    let id = event.machine.map(|id| *id.as_uuid()).or(event.job).map(|id| short(&id));
    let parent = event.parent.map(|parent| format!("from {}", short(parent.as_uuid())));
    let moved_to = event.node.filter(|_| event.kind == "machine.moved");
    let nodes = NodeNames::resolve(context, moved_to.into_iter().map(Some)).await;
    let moved_to = moved_to.map(|node| format!("to {}", nodes.get(Some(node))));
    let labels = event.labels.iter().map(|(name, value)| format!("{name}={value}"));
    let details: Vec<String> =
        [id, event.name, moved_to, parent, event.reason, event.message].into_iter().flatten().chain(labels).collect();
    one_line(&format!("{time}  {:<16}  {:<10}  {}", event.kind, event.tenant.as_deref().unwrap_or("-"), details.join("  ")))
}
