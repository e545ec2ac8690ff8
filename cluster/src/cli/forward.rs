//! `farfork forward`.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::ExitCode;
use std::str::FromStr;

use agent::protocol::REVISION_SPAWN;
use clap::Args;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::net::{TcpListener, TcpStream};

use super::Context;
use super::error::CliError;
use super::guest::{self, GuestError};
use super::names::id;
use super::output::{print, printable};

/// Reach ports of a machine from here, until it is interrupted
///
/// Each connection to a local port leads to one of the machine's loopback, so that programs there need no network, and need not
/// listen for others.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork forward a3d9 8080              # http://127.0.0.1:8080 is the machine's port 8080
  farfork forward a3d9 8080:80 0:5432    # 0: any local port that is free")]
pub struct Arguments {
    /// The machine: its id, or the last 4 and more digits of it
    #[arg(value_name = "ID", value_parser = id)]
    id: String,
    /// A port of the machine, and before it the local one, if that is another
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
            _ => Err("write PORT or LOCAL:PORT, for example 8080:80".to_owned()),
        }
    }
}

pub(crate) async fn run(arguments: &Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let Arguments { id, ports } = arguments;
    if guest::connect(id, context).await?.revision().await? < REVISION_SPAWN {
        return Err(GuestError::Older("cannot connect anybody to its ports").into());
    }
    let mut listeners = Vec::new();
    for ports in ports {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, ports.local));
        let listener = TcpListener::bind(address).await.map_err(|error| CliError::Usage {
            message: format!("{address} cannot be listened on: {error}"),
            remedy: format!("name another local port, as 0:{}", ports.there),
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
            came = listener.accept() => match came {
                Ok((stream, _)) => connections.push(pass_on(stream, id, port, context)),
                // Most likely there are no descriptors left, and connections that end give some back.
                Err(_) => tokio::time::sleep(std::time::Duration::from_millis(50)).await,
            },
            Some(passed) = connections.next() => {
                if let Err(error) = passed {
                    eprintln!("{}", printable(&format!("error: {error}")));
                }
            }
        }
    }
}

async fn pass_on(mut here: TcpStream, id: &str, port: u16, context: &Context) -> Result<(), CliError> {
    here.set_nodelay(true).unwrap_or_default();
    let mut there = guest::connect(id, context).await?.dial(port).await?;
    // Either side may leave whenever it likes.
    tokio::io::copy_bidirectional(&mut here, &mut there).await.map(drop).unwrap_or_default();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_one_or_two() {
        let of = |text: &str| text.parse::<Ports>().map(|ports| (ports.local, ports.there));
        assert_eq!((of("80"), of("8080:80"), of("0:80")), (Ok((80, 80)), Ok((8080, 80)), Ok((0, 80))));
        for bad in ["", "0", ":", "80:", ":80", "80:0", "65536", "a", "1:2:3", "-1"] {
            assert!(of(bad).is_err(), "{bad}");
        }
    }
}
