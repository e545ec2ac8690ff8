//! `farfork forward`.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::ExitCode;
use std::str::FromStr;
use std::sync::Arc;

use agent::client::ports;
use agent::tunnel::Reach;
use clap::Args;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::Context;
use super::error::CliError;
use super::guest;
use super::names::machine;
use super::output::{print, printable};

/// Forward local ports to ports of a machine, until interrupted
///
/// Each connection to a local port is forwarded through the machine's agent. The machine needs no network, and its
/// programs only need to listen on 127.0.0.1.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork forward a3d9 8080              # http://127.0.0.1:8080 is the machine's port 8080
  farfork forward a3d9 8080:80 0:5432    # 0: any free local port")]
pub struct Arguments {
    /// Name or ID of the machine
    #[arg(value_name = "MACHINE", value_parser = machine)]
    id: String,
    /// Port in the machine, optionally preceded by a different local port
    #[arg(value_name = "[LOCAL:]PORT", required = true)]
    ports: Vec<Ports>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Ports {
    local: u16,
    there: u16,
}

impl FromStr for Ports {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (local, there) = text.split_once(':').unwrap_or((text, text));
        match (local.parse(), there.parse()) {
            (Ok(local), Ok(there @ 1..)) => Ok(Self { local, there }),
            _ => Err("invalid port mapping: write PORT or LOCAL:PORT, for example 8080:80".to_owned()),
        }
    }
}

pub(crate) async fn run(arguments: &Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let Arguments { id, ports } = arguments;
    guest::connect(id, context).await?.check_revision("cannot forward ports").await?;
    raise_file_limit();

    let client = context.client.clone();
    let id = id.clone();
    let guest = ports::Ports::new(Reach::All, move || {
        let client = client.clone();
        let id = id.clone();
        async move { Ok::<_, CliError>(client.agent(&id).await?) }
    });

    let mut serving = Vec::new();
    for Ports { local, there } in ports.iter().copied() {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, local));
        let listener = ports::listen(address).map_err(|error| CliError::Usage {
            message: format!("cannot listen on {address}: {error}"),
            remedy: format!("choose another local port, for example 0:{there}"),
        })?;

        let address = listener.local_addr().map_err(CliError::Runtime)?;
        print(format!("{address} is port {there} of the machine\n").as_bytes())?;
        serving.push(Arc::clone(&guest).serve(listener, there, report));
    }

    futures_util::future::join_all(serving).await;
    Ok(ExitCode::SUCCESS)
}

fn report(error: CliError) {
    stderr_line!("{}", printable(&format!("error: {error}")));
}

/// Each connection takes a file descriptor. If the limit cannot be raised, fewer are served at once.
pub(super) fn raise_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum.or(Some(10_240)), maximum });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_port_is_optional() {
        let of = |text: &str| text.parse::<Ports>().map(|ports| (ports.local, ports.there));
        assert_eq!((of("80"), of("8080:80"), of("0:80")), (Ok((80, 80)), Ok((8080, 80)), Ok((0, 80))));
        for bad in ["", "0", ":", "80:", ":80", "80:0", "65536", "a", "1:2:3", "-1"] {
            assert!(of(bad).is_err(), "{bad}");
        }
    }
}
