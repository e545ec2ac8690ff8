//! `farfork secret`.

use std::io::{self, BufRead, IsTerminal, Read};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use api::wire::{SecretInfo, SecretRequest};
use clap::{Args, Subcommand};
use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcsetattr};

use super::error::CliError;
use super::output::table;
use super::{Context, size};

const INPUT_BYTES_MAX: u64 = 64 << 10;
/// Linux silently truncates a line of a terminal to this size.
const TERMINAL_LINE_BYTES: usize = 4096;
const SEVERAL_LINES: &str = "it has several lines, and a header can have only one";

/// Store keys that nodes add to the requests of guests
///
/// The key never enters a guest, so templates, branches and snapshots cannot leak it. Needs a cluster with --guest-router
/// or --guest-nat.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork secret set openai --host api.openai.com < key.txt
  farfork secret set anthropic --host api.anthropic.com --header x-api-key
  farfork secret ls")]
pub struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Store or replace a secret, whose value is read from standard input
    #[command(after_help = "Example:\n  farfork secret set openai --host api.openai.com < key.txt")]
    Set {
        /// Name of the secret, or TENANT/NAME
        name: String,
        /// Host whose requests get it, such as api.example.com or '*.example.com' (repeatable)
        #[arg(long = "host", value_name = "HOST", required = true, value_delimiter = ',')]
        hosts: Vec<String>,
        /// Header to set [default: Authorization]
        #[arg(long, value_name = "NAME")]
        header: Option<String>,
        /// Text before the value [default: 'Bearer ' without --header, otherwise none]
        #[arg(long, value_name = "TEXT")]
        prefix: Option<String>,
        /// Add it to requests without TLS too
        #[arg(long)]
        allow_http: bool,
        /// Read the value from this file
        #[arg(long, value_name = "FILE")]
        from_file: Option<PathBuf>,
    },
    /// List secrets, without their values
    #[command(after_help = "Example:\n  farfork secret ls")]
    Ls,
    /// Remove a secret
    #[command(after_help = "Example:\n  farfork secret rm openai")]
    Rm {
        /// Name of the secret, or TENANT/NAME
        name: String,
    },
}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    match arguments.command {
        Command::Set { name, hosts, header, prefix, allow_http, from_file } => {
            let file = from_file.unwrap_or_else(|| "-".into());
            let bytes = read_input(&file).map_err(|source| CliError::Input { file, source })?;
            let invalid = |why| CliError::Usage {
                message: format!("invalid secret: {why}"),
                remedy: "give it as one line of UTF-8 text".to_owned(),
            };
            let value = parse_value(bytes).map_err(invalid)?.into();
            if let Some((tenant, _)) = name.split_once('/') {
                super::quota::warn_if_unknown(tenant, &context.client.quotas().await?.value);
            }
            let request = SecretRequest { value, hosts, header, prefix, allow_http, metadata: Default::default() };
            let answer = context.client.set_secret(&name, &request).await?;
            context.output.answer(&answer.raw, || list(std::slice::from_ref(&answer.value)))?;
        }
        Command::Ls => {
            let answer = context.client.secrets().await?;
            context.output.answer(&answer.raw, || list(&answer.value.secrets))?;
        }
        Command::Rm { name } => {
            let answer = context.client.remove_secret(&name).await?;
            context.output.answer(&answer.raw, || format!("removed {}\n", answer.value.name))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Reads a file, or one line from a terminal without showing it.
fn read_input(file: &Path) -> io::Result<Vec<u8>> {
    let (stdin, mut bytes) = (io::stdin(), Vec::new());
    if file != Path::new("-") {
        std::fs::File::open(file)?.take(INPUT_BYTES_MAX).read_to_end(&mut bytes)?;
    } else if stdin.is_terminal() {
        let old = tcgetattr(&stdin)?;
        let mut hidden = old.clone();
        // Ctrl-C ends the line, so that the echo is always restored.
        hidden.local_modes -= LocalModes::ECHO | LocalModes::ISIG;
        hidden.special_codes[SpecialCodeIndex::VEOL] = 3;
        tcsetattr(&stdin, OptionalActions::Flush, &hidden)?;
        stderr_text!("value (not shown): ");
        let line = stdin.lock().fill_buf().map(<[u8]>::to_vec);
        let has_more = discard_paste(&stdin, hidden);
        tcsetattr(&stdin, OptionalActions::Flush, &old)?;
        stderr_line!();
        bytes = line?;
        if bytes.ends_with(&[3]) {
            return Err(io::ErrorKind::Interrupted.into());
        }
        if has_more? {
            return Err(io::Error::other(SEVERAL_LINES));
        }
        if bytes.len() >= TERMINAL_LINE_BYTES {
            return Err(io::Error::other("it is too long for a terminal's line; use --from-file"));
        }
    } else {
        stdin.take(INPUT_BYTES_MAX).read_to_end(&mut bytes)?;
    }
    Ok(bytes)
}

/// Reads what was pasted after the first line, which the shell would otherwise show and run. Returns whether there was any text.
fn discard_paste(terminal: &io::Stdin, mut settings: Termios) -> io::Result<bool> {
    // A read now returns nothing after a tenth of a second.
    settings.local_modes -= LocalModes::ICANON;
    (settings.special_codes[SpecialCodeIndex::VMIN], settings.special_codes[SpecialCodeIndex::VTIME]) = (0, 1);
    tcsetattr(terminal, OptionalActions::Now, &settings)?;
    let mut rest = Vec::new();
    std::fs::File::from(rustix::io::dup(terminal)?).take(INPUT_BYTES_MAX).read_to_end(&mut rest)?;
    Ok(!rest.trim_ascii().is_empty())
}

/// Returns the line without the white space and the byte order mark that editors add.
fn parse_value(bytes: Vec<u8>) -> Result<String, &'static str> {
    let text = String::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    let text = text.ok_or("it is not UTF-8 text; it may have been saved as UTF-16")?;
    match text.trim_start_matches('\u{feff}').trim() {
        "" => Err("it is empty"),
        value if value.contains(['\n', '\r']) => Err(SEVERAL_LINES),
        value => Ok(value.to_owned()),
    }
}

fn list(secrets: &[SecretInfo]) -> String {
    let row = |secret: &SecretInfo| {
        let hosts = if secret.hosts.is_empty() { "-".to_owned() } else { secret.hosts.join(",") };
        let (header, age) =
            (format!("{}: {}***", secret.header, secret.prefix), size::age(secret.updated_unix_ms, identity::clock::wall()));
        [secret.tenant.clone(), secret.name.clone(), hosts, header, age]
    };
    table(["TENANT", "NAME", "HOSTS", "HEADER", "AGE"], &[4], secrets.iter().map(row).collect())
}
