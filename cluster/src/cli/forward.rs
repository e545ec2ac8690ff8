//! `farfork forward`.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::ExitCode;
use std::str::FromStr;

use clap::Args;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::net::{TcpListener, TcpStream};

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
    let mut listeners = Vec::new();
    for ports in ports {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, ports.local));
        let listener = TcpListener::bind(address).await.map_err(|error| CliError::Usage {
            message: format!("cannot listen on {address}: {error}"),
            remedy: format!("choose another local port, for example 0:{}", ports.there),
        })?;
        let address = listener.local_addr().map_err(CliError::Runtime)?;
        print(format!("{address} is port {} of the machine\n", ports.there).as_bytes())?;
        listeners.push((listener, ports.there));
    }
    let serving = listeners.iter().map(|(listener, port)| serve(listener, id, *port, context));
    futures_util::future::join_all(serving).await;
    Ok(ExitCode::SUCCESS)
}

async fn serve(listener: &TcpListener, id: &str, port: u16, context: &Context) {
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => connections.push(forward(stream, id, port, context)),
                // `accept` probably failed for lack of file descriptors. Wait briefly, since some are freed as other
                // connections close.
                Err(_) => tokio::time::sleep(std::time::Duration::from_millis(50)).await,
            },
            Some(passed) = connections.next() => {
                if let Err(error) = passed {
                    stderr_line!("{}", printable(&format!("error: {error}")));
                }
            }
        }
    }
}

async fn forward(mut here: TcpStream, id: &str, port: u16, context: &Context) -> Result<(), CliError> {
    here.set_nodelay(true).unwrap_or_default();
    let mut there = guest::connect(id, context).await?.dial(port).await?;
    // Either side may disconnect at any time, which is not an error.
    tokio::io::copy_bidirectional(&mut here, &mut there).await.map(drop).unwrap_or_default();
    Ok(())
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
