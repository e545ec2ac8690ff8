//! `farfork dashboard`.

mod proxy;

use std::net::Ipv4Addr;
use std::process::{Command, ExitCode, Stdio};

use clap::Args;
use tokio::net::TcpListener;

use super::Context;
use super::error::CliError;
use super::output::print;

/// Open the dashboard in a browser
///
/// Listens on this host until Ctrl-C, and passes the page's requests to the node with your credentials. Only your own processes can
/// use that address. Over SSH, forward the port.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork dashboard
  ssh -t -L 7171:localhost:7171 node-1 farfork dashboard --port 7171")]
pub struct Arguments {
    /// Port on 127.0.0.1 [default: a free one]
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// Only print the address
    #[arg(long)]
    no_open: bool,
}

pub(crate) async fn run(Arguments { port, no_open }: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    context.client.whoami().await?;
    let failed = |error: std::io::Error| CliError::Usage {
        message: format!("cannot listen on 127.0.0.1: {error}"),
        remedy: "choose another --port, or omit it".to_owned(),
    };
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port.unwrap_or(0))).await.map_err(failed)?;
    let url = format!("http://{}/dashboard/", listener.local_addr().map_err(failed)?);
    print(format!("{url}\n").as_bytes())?;
    // Without a display, xdg-open would start a text browser in this terminal.
    if !no_open && ["DISPLAY", "WAYLAND_DISPLAY", "BROWSER"].iter().any(|name| std::env::var_os(name).is_some()) {
        std::thread::spawn(move || {
            let opened =
                Command::new("xdg-open").arg(&url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
            if !opened.is_ok_and(|status| status.success()) {
                stderr_line!("warning: cannot start a browser with xdg-open; open the address yourself");
            }
        });
    }
    stderr_line!("serving the dashboard of {}; Ctrl-C stops it", context.client.target_name());
    match proxy::serve(listener, context.client.clone()).await.map_err(failed)? {}
}
