//! `farfork user`, which manages HTTPS users, and `farfork whoami`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use control::state::Level;
use types::{Name, Tenant};

use super::error::CliError;
use super::output::table;
use super::{Context, size, text};
use api::wire::{UserAnswer, UserRequest, WhoAnswer};

/// Manage the users who access the cluster over HTTPS
///
/// Nodes serve users at the address that `farfork node --https` gives. The cluster stores digests of tokens, not the tokens.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork user add ann --level submit --tenant team-7      # prints her token, once
  farfork user add ci --level submit --certificate ci.pem  # authenticates with its own private key
  farfork user add root --level admin --all-tenants
  farfork user ls
  farfork user rm ann")]
pub struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Add(Add),
    /// List users
    #[command(after_help = "Example:\n  farfork user ls")]
    Ls,
    /// Remove a user; the user's machines and jobs keep running
    #[command(after_help = "Example:\n  farfork user rm ann")]
    Rm {
        /// Name of the user
        #[arg(value_parser = Name::parse)]
        name: Name,
    },
}

/// Add a user, with a token that is printed once, or with a certificate
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork user add ann --level submit
  farfork user add ben --level read --tenant team-7 --for 30d")]
struct Add {
    /// Name of the user
    #[arg(value_parser = Name::parse)]
    name: Name,
    /// Access level of the user
    #[arg(long, value_enum)]
    level: LevelArgument,
    /// Tenant whose machines and images the user may use [default: `default`]
    #[arg(long, value_name = "NAME", value_parser = str::parse::<Tenant>)]
    tenant: Option<Tenant>,
    /// Give access to all tenants, and with --level admin to the cluster itself
    #[arg(long, conflicts_with = "tenant")]
    all_tenants: bool,
    /// PEM file with the user's client certificate; only its public key is checked
    #[arg(long, value_name = "PATH")]
    certificate: Option<PathBuf>,
    /// Print the token as an API key for E2B's SDKs: `e2b_` in place of `ffuser_`
    #[arg(long, conflicts_with = "certificate")]
    e2b: bool,
    /// Time until the user's access expires [default: until removed]
    #[arg(long = "for", value_name = "TIME", value_parser = size::long_duration)]
    lasts: Option<Duration>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum LevelArgument {
    /// List and show
    Read,
    /// Also fork, run and kill machines
    Submit,
    /// Also build, save and remove templates and images
    Admin,
}

/// Show your identity and rights on the connected node
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  farfork whoami")]
pub struct WhoArguments {}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let Context { client, output } = context;
    match arguments.command {
        Command::Add(add) => {
            let certificate = add.certificate.map(|file| text::read(&file, identity::certificate::PEM_SIZE_MAX)).transpose()?;
            let level = match add.level {
                LevelArgument::Read => Level::Read,
                LevelArgument::Submit => Level::Submit,
                LevelArgument::Admin => Level::Admin,
            };
            let request = UserRequest {
                name: add.name.to_string(),
                level,
                tenant: add.tenant.map(String::from),
                all_tenants: add.all_tenants,
                certificate,
                lasts_s: add.lasts.map(|lasts| lasts.as_secs()),
            };
            let answer = client.add_user(&request).await?;
            output.deliver(&answer.raw, || {
                let shown = |token: &str| if add.e2b { api::rules::as_key(token) } else { token.to_owned() };
                answer.value.token.as_ref().map_or(String::new(), |token| shown(token.expose()) + "\n")
            })?;
            if *output == super::output::Output::Table && !add.e2b {
                stderr_text!("{}", connect_hint(&answer.value));
            }
        }
        Command::Ls => {
            let answer = client.list_users().await?;
            let rows = answer.value.users.iter().map(|user| {
                let lasts =
                    user.expires_in_s.map_or_else(|| "-".to_owned(), |seconds| size::in_short(Duration::from_secs(seconds)));
                [user.name.clone(), level_name(user.level), user.tenant.clone().unwrap_or_else(|| "all".to_owned()), lasts]
            });
            output.answer(&answer.raw, || table(["USER", "LEVEL", "TENANT", "EXPIRES IN"], &[3], rows.collect()))?;
        }
        Command::Rm { name } => {
            let answer = client.remove_user(name.as_str()).await?;
            output.answer(&answer.raw, || format!("{}\n", answer.value.removed))?;
        }
    }
    Ok(types::ExitCode::Ok.into())
}

pub(crate) async fn whoami(context: &Context) -> Result<ExitCode, CliError> {
    let answer = context.client.whoami().await?;
    let WhoAnswer { who, level, tenant, node } = &answer.value;
    let reach = tenant.as_deref().map_or_else(|| "all tenants".to_owned(), |tenant| format!("tenant {tenant}"));
    context.output.answer(&answer.raw, || format!("{who}: {} of {reach}, on node {node}\n", level_name(*level)))?;
    Ok(types::ExitCode::Ok.into())
}

fn connect_hint(of: &UserAnswer) -> String {
    let hint = "this node does not serve HTTPS: start it, or another node, with --https ADDRESS:PORT\n";
    let (url, hint) = of.url.as_deref().map_or(("https://HOST:PORT", hint), |url| (url, ""));
    let shows = if of.token.is_some() { "--token-file -" } else { "--certificate PATH --key PATH" };
    let name = &of.name;
    let checks = if of.has_other_certificate { "--ca PATH".to_owned() } else { format!("--authority {}", of.authority) };
    format!("{hint}{name} connects with: farfork context add NAME --url {url} {checks} {shows}\n")
}

fn level_name(level: Level) -> String {
    format!("{level:?}").to_lowercase()
}
