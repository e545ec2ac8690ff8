//! `farfork trust`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use types::Tenant;

use super::Context;
use super::error::CliError;
use super::names::id;
use super::output::{Output, table};
use super::{size, text};
use api::rules::PEM_BYTES_MAX;
use api::wire::Role;
use api::wire::{Certificate, TrustRequest, TrustedNode};

/// Let nodes outside a cluster read images from this one and fork here
///
/// Two nodes can fork machines on each other once each trusts the other's certificate. Changes apply immediately, without a
/// restart.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork trust show > node-a.pem                      # on node A; bring the file to node B
  farfork trust add node-a.pem                         # on node B; then the other way round
  ssh node-b farfork trust show | farfork trust add -  # both steps of one direction
  farfork trust ls")]
pub struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Print this node's own certificate
    #[command(after_help = "Example:\n  farfork trust show > node-a.pem")]
    Show,
    /// Trust the node that a certificate belongs to
    ///
    /// That node may then read images of the given tenants from this node, and fork them here. If it is already trusted, its
    /// list of tenants is replaced. A node that is trusted with a different certificate must be removed first.
    #[command(after_help = "\
Examples:
  farfork trust add node-a.pem
  farfork trust add node-a.pem --tenant team-7 --tenant default")]
    Add {
        /// File with the output of `farfork trust show` on that node; `-` is standard input
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Tenant whose images the node may read and fork here; may be repeated
        #[arg(long = "tenant", value_name = "NAME", default_value = "default")]
        tenants: Vec<Tenant>,
    },
    /// List trusted nodes
    #[command(after_help = "Example:\n  farfork trust ls --output json")]
    Ls,
    /// Stop trusting a node, and close its connections
    #[command(after_help = "Example:\n  farfork trust rm a3d9e37c")]
    Rm {
        /// ID of the node, or its last 4 or more digits
        #[arg(value_name = "NODE", value_parser = id)]
        node: String,
    },
}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let Context { client, output } = context;
    match arguments.command {
        Command::Show => {
            let answer = client.own_certificate().await?;
            output.answer(&answer.raw, || answer.value.pem.clone())?;
            if *output == Output::Table {
                stderr_text!("{}", facts(&answer.value));
            }
        }
        Command::Add { file, tenants } => {
            let tenants = tenants.into_iter().map(String::from).collect();
            let request = TrustRequest { certificate: text::read(&file, PEM_BYTES_MAX)?, tenants };
            let answer = client.add_trusted(&request).await?;
            output.answer(&answer.raw, || list(std::slice::from_ref(&answer.value)))?;
        }
        Command::Ls => {
            let answer = client.list_trusted().await?;
            output.answer(&answer.raw, || list(&answer.value.nodes))?;
        }
        Command::Rm { node } => {
            let answer = client.remove_trusted(&node).await?;
            output.answer(&answer.raw, || format!("{}\n", answer.value.certificate.node))?;
        }
    }
    Ok(types::ExitCode::Ok.into())
}

fn facts(certificate: &Certificate) -> String {
    let Certificate { node, role, fingerprint, not_after_unix_ms, .. } = certificate;
    let left = size::left(*not_after_unix_ms, identity::clock::wall());
    format!("node {node}, {}, valid for {left}, BLAKE3 {fingerprint}\n", name(*role))
}

fn list(nodes: &[TrustedNode]) -> String {
    let rows = nodes.iter().map(|node| {
        let certificate = &node.certificate;
        [
            certificate.node.to_string(),
            name(certificate.role).to_owned(),
            node.tenants.join(","),
            size::left(certificate.not_after_unix_ms, identity::clock::wall()),
            certificate.fingerprint.chars().take(16).collect(),
        ]
    });
    table(["NODE", "ROLE", "TENANTS", "VALID FOR", "FINGERPRINT"], &[3], rows.collect())
}

fn name(role: Role) -> &'static str {
    match role {
        Role::Voter => "voter",
        Role::Learner => "learner",
    }
}
