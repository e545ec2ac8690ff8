//! `farfork context`: manages named connection settings.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use serde::Serialize;
use types::Secret;

use super::contexts::{ContextError, Contexts, Entry, UP, has_default_node};
use super::error::CliError;
use super::output::{Output, table};
use super::text;

/// Manage contexts: named connection settings for clusters and sockets
///
/// Contexts are stored in ~/.config/farfork/config.toml, or in the file that FARFORK_CONFIG names. Subcommands use the current
/// context unless --context or --socket is given.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork context add prod --url https://192.0.2.1:7118 --authority 5f2c... --token-file -   # the token from stdin
  farfork context add lab --socket /run/lab/farfork.sock
  farfork context ls
  farfork --context lab ls
  farfork context use prod")]
pub struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Add a context, and make it the current one
    ///
    /// `farfork user add` on a cluster node prints the required values.
    #[command(after_help = "\
Examples:
  farfork context add prod --url https://192.0.2.1:7118 --authority 5f2c... --token-file token
  farfork context add ci --url https://farfork.example.org --ca ca.pem --certificate ci.pem --key ci.key")]
    Add(Add),
    /// List contexts
    #[command(after_help = "Example:\n  farfork context ls")]
    Ls,
    /// Make a context the current one
    #[command(after_help = "Example:\n  farfork context use prod")]
    Use {
        /// Name of the context
        name: String,
    },
    /// Remove a context
    #[command(after_help = "Example:\n  farfork context rm prod")]
    Rm {
        /// Name of the context
        name: String,
    },
}

#[derive(Debug, Args)]
struct Add {
    /// Name of the context
    name: String,
    /// URL of a cluster node. May be repeated: the first reachable node is used
    #[arg(long = "url", value_name = "https://HOST:PORT", required_unless_present = "socket")]
    urls: Vec<String>,
    /// Digest of the cluster's certificate authority, used to verify its nodes
    #[arg(long, value_name = "DIGEST")]
    authority: Option<String>,
    /// PEM file with the certificate authority that signed the nodes' certificates for HTTPS, instead of --authority
    #[arg(long, value_name = "PATH", conflicts_with = "authority")]
    ca: Option<PathBuf>,
    /// File with your token; `-` is standard input
    #[arg(long, value_name = "PATH")]
    token_file: Option<PathBuf>,
    /// PEM file with your certificate, instead of a token
    #[arg(long, value_name = "PATH", requires = "key", conflicts_with = "token_file")]
    certificate: Option<PathBuf>,
    /// PEM file with the private key of that certificate
    #[arg(long, value_name = "PATH", requires = "certificate")]
    key: Option<PathBuf>,
}

/// A context without its secrets, as `context ls` prints it.
#[derive(Serialize)]
struct Listed<'a> {
    name: &'a str,
    is_current: bool,
    at: Vec<String>,
    shows: &'static str,
}

pub(crate) fn run(arguments: Arguments, socket: Option<PathBuf>, output: Output) -> Result<ExitCode, CliError> {
    let mut contexts = Contexts::read()?;
    let unknown = |name: &str| ContextError::Unknown { name: name.to_owned() };
    match arguments.command {
        Command::Ls => {}
        Command::Add(add) => {
            let token = add.token_file.as_deref().map(text::token).transpose()?.map(Secret::from);
            let socket = if add.urls.is_empty() { socket } else { None };
            let Add { name, urls, authority, ca, certificate, key, .. } = add;
            let absolute = |path: Option<PathBuf>| path.map(std::path::absolute).transpose().map_err(CliError::Runtime);
            let (ca, certificate, key, socket) = (absolute(ca)?, absolute(certificate)?, absolute(key)?, absolute(socket)?);
            contexts.add(&name, Entry { socket, urls, authority, ca, token, certificate, key })?;
            contexts.write()?;
        }
        Command::Use { name } => {
            if !contexts.contexts.contains_key(&name) {
                return Err(unknown(&name).into());
            }
            contexts.current = Some(name);
            contexts.write()?;
        }
        Command::Rm { name } => {
            contexts.contexts.remove(&name).ok_or_else(|| unknown(&name))?;
            contexts.current = contexts.current.filter(|current| *current != name);
            contexts.write()?;
        }
    }
    if contexts.current.is_some() && std::env::var_os("FARFORK_SOCKET").is_some() {
        stderr_line!("note: FARFORK_SOCKET is set and overrides the current context; unset it to use the context");
    }
    if contexts.current.as_deref() == Some(UP) && has_default_node() {
        stderr_line!("note: the node at the default socket takes precedence over {UP}; give --context {UP} to use that");
    }
    let listed: Vec<Listed<'_>> = contexts.contexts.iter().map(|(name, entry)| listed(name, entry, &contexts)).collect();
    let raw = serde_json::to_vec(&listed).expect("the value serializes to JSON");
    output.answer(&raw, || {
        let rows = listed.iter().map(|listed| {
            let mark = if listed.is_current { "*" } else { "" };
            [mark.to_owned(), listed.name.to_owned(), listed.at.join(" "), listed.shows.to_owned()]
        });
        table(["", "CONTEXT", "ADDRESS", "CREDENTIAL"], &[], rows.collect())
    })?;
    Ok(types::ExitCode::Ok.into())
}

fn listed<'a>(name: &'a str, entry: &Entry, contexts: &Contexts) -> Listed<'a> {
    let at = match &entry.socket {
        Some(socket) => vec![socket.display().to_string()],
        None => entry.urls.clone(),
    };
    let shows = match (&entry.token, &entry.certificate) {
        (Some(_), _) => "a token",
        (None, Some(_)) => "a certificate",
        (None, None) => "its user",
    };
    Listed { name, is_current: contexts.current.as_deref() == Some(name), at, shows }
}
