//! `farfork-relay`: a UDP proxy that impairs the traffic between clients and a server.
#![forbid(unsafe_code)]

use std::error::Error;
use std::io::{self, Read};
use std::net::SocketAddr;
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use chaos::relay::{Config, Impairment, Probability, Rate, Relay};
use clap::{Parser, ValueEnum};

/// A UDP proxy that delays, drops, duplicates, reorders, corrupts or rate-limits datagrams between clients and a server.
///
/// Runs until stdin is closed (Ctrl-D) or for --seconds, then prints its counters as JSON. The random decisions for a client's
/// n-th datagram depend only on --seed, the number of earlier clients, the direction and n, so the same seed affects the same
/// datagrams.
#[derive(Parser)]
#[command(version, after_help = EXAMPLES)]
struct Arguments {
    /// Address to listen on; port 0 picks a free port
    #[arg(long, value_name = "ADDRESS:PORT")]
    listen: SocketAddr,
    /// Address of the server
    #[arg(long, value_name = "ADDRESS:PORT")]
    upstream: SocketAddr,
    /// Random seed
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Direction to impair; the other direction is forwarded unchanged
    #[arg(long, value_enum, default_value_t = Way::Both)]
    way: Way,
    /// One-way delay of each datagram
    #[arg(long, value_name = "MS", default_value_t = 0.0, value_parser = milliseconds)]
    delay_ms: f64,
    /// Maximum additional delay, drawn uniformly; can reorder datagrams that are closer together than this
    #[arg(long, value_name = "MS", default_value_t = 0.0, value_parser = milliseconds)]
    jitter_ms: f64,
    /// Probability that a datagram is dropped: 0.01 is 1 %
    #[arg(long, value_name = "CHANCE", default_value_t = Probability::NEVER)]
    loss: Probability,
    /// Probability that a datagram is duplicated
    #[arg(long, value_name = "CHANCE", default_value_t = Probability::NEVER)]
    duplicate: Probability,
    /// Probability that a datagram is held back, so that later ones overtake it
    #[arg(long, value_name = "CHANCE", default_value_t = Probability::NEVER)]
    reorder: Probability,
    /// Additional delay of datagrams that are held back
    #[arg(long, value_name = "MS", default_value_t = 1.0, value_parser = milliseconds)]
    hold_back_ms: f64,
    /// Probability that one bit of a datagram is flipped
    #[arg(long, value_name = "CHANCE", default_value_t = Probability::NEVER)]
    corrupt: Probability,
    /// Rate limit in bytes of UDP payload per second and direction, shared by all clients; 12500000 is 100 Mbit/s [default: no
    /// limit]
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u64).range(1..))]
    rate: Option<u64>,
    /// Queue size of the rate limiter; excess datagrams are dropped [default: 50 ms of the rate, at least 64 KiB]
    #[arg(long, value_name = "BYTES", requires = "rate")]
    queue: Option<u64>,
    /// Drop all datagrams
    #[arg(long)]
    block: bool,
    /// Exit after this many seconds [default: when stdin is closed]
    #[arg(long, value_name = "SECONDS")]
    seconds: Option<u32>,
}

const EXAMPLES: &str = "\
Examples:
  20 ms of delay each way and 1 % loss, in front of a node:
    farfork-relay --listen 127.0.0.1:7000 --upstream 127.0.0.1:7443 --seed 7 --delay-ms 20 --loss 0.01
  Drop the server's responses, but forward the requests:
    farfork-relay --listen 127.0.0.1:7000 --upstream 127.0.0.1:7443 --way to-client --block
  1 Mbit/s for ten seconds:
    farfork-relay --listen 127.0.0.1:7000 --upstream 127.0.0.1:7443 --rate 125000 --seconds 10";

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Way {
    Both,
    ToUpstream,
    ToClient,
}

fn main() -> ExitCode {
    match run(&Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: &Arguments) -> Result<(), Box<dyn Error>> {
    let of =
        |way| if arguments.way == Way::Both || arguments.way == way { impairment(arguments) } else { Impairment::default() };
    let relay = Relay::start(Config {
        listen: arguments.listen,
        upstream: arguments.upstream,
        seed: arguments.seed,
        to_upstream: of(Way::ToUpstream),
        to_client: of(Way::ToClient),
    })
    .map_err(|error| {
        let source = error.source().map(ToString::to_string).unwrap_or_default();
        format!("{error}: {source}; {}", error.remedy())
    })?;
    eprintln!("relay on {} to {}", relay.address(), arguments.upstream);
    match arguments.seconds {
        Some(seconds) => thread::sleep(Duration::from_secs(seconds.into())),
        None => {
            let mut ignored = [0; 4096];
            while io::stdin().read(&mut ignored)? > 0 {}
        }
    }
    println!("{}", serde_json::to_string_pretty(&relay.stop())?);
    Ok(())
}

fn impairment(arguments: &Arguments) -> Impairment {
    let duration = |milliseconds: f64| Duration::from_secs_f64(milliseconds / 1000.0);
    let rate = arguments.rate.map(Rate::new);
    Impairment {
        delay: duration(arguments.delay_ms),
        jitter: duration(arguments.jitter_ms),
        loss: arguments.loss,
        duplicate: arguments.duplicate,
        reorder: arguments.reorder,
        hold_back: duration(arguments.hold_back_ms),
        corrupt: arguments.corrupt,
        rate: rate.map(|rate| Rate { queue_bytes: arguments.queue.unwrap_or(rate.queue_bytes), ..rate }),
        is_blocked: arguments.block,
    }
}

/// Parses a duration in milliseconds, from 0 to one hour.
fn milliseconds(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(milliseconds) if (0.0..=3_600_000.0).contains(&milliseconds) => Ok(milliseconds),
        _ => Err("expected a number of milliseconds from 0 to 3600000 (one hour)".into()),
    }
}
