//! The test bed for `bench remote`: nodes in network namespaces, and the operations that the measurements perform on them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use chaos::network::Network;
use chaos::relay::{Config, Impairment, Relay};
use procfs::FromRead;
use procfs::net::InterfaceDeviceStatus;
use serde_json::{Value, json};

use super::workload::{Images, WorkingSet};
use crate::daemon::Daemon;
use crate::http;

/// Time allowed for a node's report of the pages that its children touched (the working set) to reach the nodes that hold the
/// image.
const REPORT_DELAY: Duration = Duration::from_secs(1);
/// The port that nodes listen on.
const PORT: u16 = 7117;
/// Timeout of every wait.
pub(super) const TIMEOUT: Duration = Duration::from_secs(600);
/// Time to wait for the pager to close an unused image. The pager checks for unused images once a second.
const CLOSE_DELAY: Duration = Duration::from_millis(1300);

/// The test bed: a network of simulated hosts, with the images and the farfork binary for their nodes.
pub(super) struct Bed {
    pub(super) network: Network,
    pub(super) images: Images,
    program: PathBuf,
}

impl Bed {
    pub(super) fn new(hosts: usize, program: &Path) -> Result<Self> {
        let network = Network::new("bench", hosts).map_err(|error| anyhow::anyhow!("{error}; {}", error.remedy()))?;
        Ok(Self { network, images: Images::new()?, program: program.to_owned() })
    }

    /// Starts a node on a host.
    pub(super) fn site(&self, host: usize, more: &[&str]) -> Result<Site> {
        self.site_of(host, self.command(host)?, more)
    }

    /// Starts a node that does not verify the pages that it receives.
    pub(super) fn site_without_verification(&self, host: usize, more: &[&str]) -> Result<Site> {
        let mut command = self.command(host)?;
        command.env("FARFORK_TEST_WITHOUT", "verification");
        self.site_of(host, command, more)
    }

    fn site_of(&self, host: usize, command: std::process::Command, more: &[&str]) -> Result<Site> {
        let address = SocketAddr::new(self.network.host(host).address(), PORT);
        let daemon = Daemon::start(command, options(address, more))?;
        Site::of(daemon, address)
    }

    /// Restarts a site's node with the same data directory.
    pub(super) fn again(&self, host: usize, site: Site, more: &[&str]) -> Result<Site> {
        let address = site.address;
        Site::of(site.daemon.restart(self.command(host)?, options(address, more))?, address)
    }

    /// Starts nodes on hosts 0 and up that trust one another.
    pub(super) fn sites<const N: usize>(&self, more: [&[&str]; N]) -> Result<[Site; N]> {
        let mut sites: Vec<Site> = more.iter().enumerate().map(|(host, more)| self.site(host, more)).collect::<Result<_>>()?;
        trust_each_other(&mut sites)?;
        sites.try_into().map_err(|_| anyhow::anyhow!("the number of sites differs from the number of option lists"))
    }

    /// Limits the link rate of the first `hosts` hosts.
    pub(super) fn set_rate(&self, hosts: usize, mbit: Option<u64>) -> Result<()> {
        (0..hosts).try_for_each(|host| Ok(self.network.set_rate(host, mbit.map(|mbit| mbit * 1_000_000))?))
    }

    /// Starts a UDP relay that forwards to `upstream` and adds `delay` to the round-trip time.
    pub(super) fn relay(&self, host: usize, upstream: SocketAddr, delay: Duration) -> Result<Relay> {
        let each_way = Impairment { delay: delay / 2, ..Impairment::default() };
        self.impaired(host, upstream, each_way)
    }

    /// Starts a UDP relay that forwards to `upstream` and applies the impairment `both` (delay, loss and so on) in each
    /// direction.
    pub(super) fn impaired(&self, host: usize, upstream: SocketAddr, both: Impairment) -> Result<Relay> {
        let listen = SocketAddr::new(self.network.host(host).address(), 0);
        let config = Config { listen, upstream, seed: 7, to_upstream: both, to_client: both };
        Ok(self.network.host(host).run_in(|| Relay::start(config))?)
    }

    /// Checks that the image was really transferred, and was not on the host already. `before` is the number of bytes that the
    /// host's link had received before the transfer.
    pub(super) fn ensure_new(&self, host: usize, before: u64, here: &Residency) -> Result<()> {
        let received = self.received_bytes(host)? - before;
        ensure!(
            here.wire_bytes <= received,
            "the host already had the image: its link received {received} bytes, but the node reports {here:?}"
        );
        Ok(())
    }

    pub(super) fn received_bytes(&self, host: usize) -> Result<u64> {
        received_bytes(&self.network, host)
    }

    fn command(&self, host: usize) -> Result<std::process::Command> {
        Ok(self.network.host(host).command(self.program.to_str().context("the path of the farfork binary is not UTF-8")?))
    }
}

/// Returns the bytes received on the host's link, including packet headers. The kernel counts headers only once per batch of
/// datagrams.
pub(crate) fn received_bytes(network: &Network, host: usize) -> Result<u64> {
    let output = network.host(host).command("cat").arg("/proc/net/dev").output()?;
    let interfaces = InterfaceDeviceStatus::from_read(output.stdout.as_slice())?;
    Ok(interfaces.0.get("eth0").context("network interface eth0 not found")?.recv_bytes)
}

fn options(address: SocketAddr, more: &[&str]) -> Vec<String> {
    let own = ["--listen".to_owned(), address.to_string()];
    own.into_iter().chain(more.iter().map(|option| (*option).to_owned())).collect()
}

/// Configures each of the nodes to trust all of the others.
pub(super) fn trust_each_other(sites: &mut [Site]) -> Result<()> {
    let certificates: Vec<String> = sites.iter().map(|site| site.certificate.clone()).collect();
    for (number, site) in sites.iter_mut().enumerate() {
        for (_, certificate) in certificates.iter().enumerate().filter(|(other, _)| *other != number) {
            site.trust(certificate)?;
        }
    }
    Ok(())
}

/// A node under test.
pub(super) struct Site {
    pub(super) daemon: Daemon,
    /// The address at which other nodes reach this node.
    pub(super) address: SocketAddr,
    pub(super) certificate: String,
}

/// The stages of a fork, in order.
pub(super) const STAGES: [&str; 5] = ["shell", "send", "map", "restore", "run"];

/// The running children of one fork request.
pub(super) struct Children {
    pub(super) ids: Vec<String>,
    /// ID of their image on the node that received the request.
    pub(super) image: String,
    /// Time from the request until the response was read, at the client.
    pub(super) took: Duration,
    /// Duration of the request as measured by the node, without the transit to and from its API.
    pub(super) wall: Duration,
    /// Time from the engine call to each child's first instruction, on the node that runs it, in microseconds.
    pub(super) first_us: Vec<f64>,
    /// Time of each of [`STAGES`] for the first child, in microseconds.
    pub(super) stages_us: [f64; 5],
    pub(super) had_shell: bool,
}

/// How much of an image is on a node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Residency {
    pub(super) data_bytes: u64,
    pub(super) resident_bytes: u64,
    pub(super) wire_bytes: u64,
    pub(super) faults: u64,
    pub(super) settled_after: Option<Duration>,
    pub(super) is_settled: bool,
}

impl Site {
    pub(super) fn of(mut daemon: Daemon, address: SocketAddr) -> Result<Self> {
        let own = daemon.request("GET", "/v1/trust/own", "")?;
        let certificate = text(&own["pem"])?;
        Ok(Self { daemon, address, certificate })
    }

    pub(super) fn trust(&mut self, certificate: &str) -> Result<()> {
        self.daemon.request("POST", "/v1/trust", &json!({ "certificate": certificate }).to_string())?;
        Ok(())
    }

    /// Loads an image of `mib` MiB, half of which is filled with data, and makes it hot. Returns its local ID and its digest.
    pub(super) fn load(&mut self, images: &Images, mib: u64) -> Result<(String, String)> {
        let (name, file) = images.get(mib)?;
        let id = crate::images::load(&mut self.daemon, &name, &file)?;
        let hashed = self.daemon.request("POST", &format!("/v1/images/{id}/digest"), "")?;
        Ok((id, text(&hashed["digest"])?))
    }

    /// Creates an image of `mib` MiB, half filled with data, from a guest on this node. Returns its local ID and its digest.
    pub(super) fn make(&mut self, mib: u64) -> Result<(String, String)> {
        let parent = self.order(&json!({ "from": { "guest": "probe" }, "memory_bytes": mib << 20 }))?;
        self.touch(&parent.ids[0], &WorkingSet::written_by(mib)?)?;
        let id = self.order(&json!({ "from": { "machine": parent.ids[0] } }))?.image;
        let hashed = self.daemon.request("POST", &format!("/v1/images/{id}/digest"), "")?;
        self.kill_all()?;
        Ok((id, text(&hashed["digest"])?))
    }

    /// Forks an image that this node has.
    pub(super) fn fork(&mut self, image: &str, count: u64) -> Result<Children> {
        self.order(&json!({ "from": { "image": image }, "count": count }))
    }

    /// Asks this node to fork one of its images on the node at `on`.
    pub(super) fn fork_on(&mut self, image: &str, on: SocketAddr) -> Result<Children> {
        self.order(&json!({ "from": { "image": image }, "on": on.to_string() }))
    }

    /// Forks, on this node, an image that only the nodes in `holders` have. This node then starts fetching the image.
    pub(super) fn open(&mut self, digest: &str, holders: &[SocketAddr], count: u64) -> Result<Children> {
        let holders: Vec<String> = holders.iter().map(ToString::to_string).collect();
        self.order(&json!({ "from": { "remote": { "image": digest, "holders": holders } }, "count": count }))
    }

    fn order(&mut self, order: &Value) -> Result<Children> {
        let (connection, order) = (self.daemon.connection()?, order.to_string());
        let began = Instant::now();
        let response = http::request(connection, "POST", "/v1/forks", &order)?;
        let took = began.elapsed();
        let response = http::json(&response)?;
        ensure!(response["failures"].as_array().is_some_and(Vec::is_empty), "not all children run: {response}");
        let children = response["children"].as_array().context("the response lists no children")?;
        Ok(Children {
            ids: children.iter().map(|child| text(&child["id"])).collect::<Result<_>>()?,
            image: text(&response["image"]["id"])?,
            took,
            wall: Duration::from_micros(response["wall_us"].as_u64().context("the response has no wall_us")?),
            first_us: children
                .iter()
                .map(|child| child["first_us"].as_f64().context("the response has no first_us"))
                .collect::<Result<_>>()?,
            stages_us: STAGES.map(|stage| response["children"][0]["stages_us"][stage].as_f64().unwrap_or(f64::NAN)),
            had_shell: children.iter().all(|child| child["had_shell"] == true),
        })
    }

    /// Makes a child touch a working set and checks what it read. Returns the time of each command, in microseconds.
    pub(super) fn touch(&mut self, child: &str, set: &WorkingSet) -> Result<Vec<f64>> {
        touch_by(self.daemon.connection()?, child, set)
    }

    /// Like [`Self::touch`], for many children at once.
    pub(super) fn touch_all(&self, children: &[String], set: &WorkingSet) -> Result<()> {
        let one = |child: &String| -> Result<()> {
            let mut connection = self.daemon.connect()?;
            touch_by(&mut connection, child, set).map(drop)
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> = children.iter().map(|child| scope.spawn(move || one(child))).collect();
            threads.into_iter().try_for_each(|thread| thread.join().expect("the thread does not panic"))
        })
    }

    /// Returns how much of an image is on this node.
    pub(super) fn here(&mut self, image: &str) -> Result<Residency> {
        let response = self.daemon.request("GET", &format!("/v1/images/{image}"), "")?;
        let here = &response["residency"];
        let number = |name: &str| here[name].as_u64().with_context(|| format!("no {name}: {response}"));
        ensure!(here["failed"].is_null(), "fetching the image failed: {response}");
        Ok(Residency {
            data_bytes: number("data_bytes")?,
            resident_bytes: number("resident_bytes")?,
            wire_bytes: number("wire_bytes")?,
            faults: number("faults")?,
            settled_after: here["settled_after_us"].as_u64().map(Duration::from_micros),
            is_settled: here["is_settled"] == true,
        })
    }

    /// Waits until the whole image has arrived, and returns the time from opening the image until then.
    pub(super) fn settled(&mut self, image: &str) -> Result<Duration> {
        let began = Instant::now();
        loop {
            let here = self.here(image)?;
            if let (true, Some(after)) = (here.is_settled, here.settled_after) {
                return Ok(after);
            }
            if began.elapsed() > TIMEOUT {
                bail!("timed out waiting for the whole image: {here:?}");
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Waits for a shell (a prebuilt worker) with `mib` MiB of memory.
    pub(super) fn await_shell(&mut self, mib: u64) -> Result<()> {
        let began = Instant::now();
        loop {
            let node = self.daemon.request("GET", "/v1/node", "")?;
            let is_ready = |pool: &Value| pool["memory_bytes"].as_u64() == Some(mib << 20) && pool["ready"].as_u64() > Some(0);
            if node["pool"].as_array().is_some_and(|pools| pools.iter().any(is_ready)) {
                // Let the builder thread go to sleep before the clock starts, as on a node that is not refilling its pool.
                std::thread::sleep(Duration::from_millis(5));
                return Ok(());
            }
            ensure!(began.elapsed() < TIMEOUT, "timed out waiting for a prebuilt worker of {mib} MiB: {node}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Waits for a shell (a prebuilt worker) that fits the image. If the pool has not seen this kind of VM yet, forks once
    /// first so that it builds one.
    pub(super) fn await_shell_or_fork(&mut self, image: &str, mib: u64) -> Result<()> {
        let node = self.daemon.request("GET", "/v1/node", "")?;
        let is_of_class = |pool: &Value| pool["memory_bytes"].as_u64() == Some(mib << 20);
        if !node["pool"].as_array().is_some_and(|pools| pools.iter().any(is_of_class)) {
            self.fork(image, 1)?;
            self.kill_all()?;
        }
        self.await_shell(mib)
    }

    /// Returns the ID of the node's only image.
    pub(super) fn only_image(&mut self) -> Result<String> {
        let response = self.daemon.request("GET", "/v1/images", "")?;
        match response["images"].as_array().map(Vec::as_slice) {
            Some([image]) => text(&image["id"]),
            _ => bail!("expected exactly one image on the node, but it listed {response}"),
        }
    }

    /// Returns the ID of the node's only image with this digest.
    pub(super) fn only_image_of(&mut self, digest: &str) -> Result<String> {
        let response = self.daemon.request("GET", "/v1/images", "")?;
        let images = response["images"].as_array().context("the response lists no images")?;
        let found: Vec<&Value> = images.iter().filter(|image| image["digest"] == digest).collect();
        match found[..] {
            [image] => text(&image["id"]),
            _ => bail!("expected exactly one image with digest {digest}, but the node listed {response}"),
        }
    }

    pub(super) fn kill_all(&mut self) -> Result<()> {
        self.daemon.request("POST", "/v1/machines/kill", r#"{"all":true}"#)?;
        Ok(())
    }

    /// Removes an image fetched from other nodes, so that the next fork has to fetch it again.
    pub(super) fn close(&mut self, image: &str) -> Result<()> {
        self.kill_all()?;
        self.daemon.request("DELETE", &format!("/v1/images/{image}"), "")?;
        std::thread::sleep(CLOSE_DELAY);
        Ok(())
    }

    /// Returns the bytes of image memory that this node has served to other nodes so far.
    pub(super) fn served_bytes(&mut self) -> Result<u64> {
        let text = http::request(self.daemon.connection()?, "GET", "/metrics", "")?;
        let served = text.lines().find_map(|line| line.strip_prefix("farfork_page_bytes_total{kind=\"served\"} "));
        Ok(served.context("the metrics have no counter of served bytes")?.trim().parse()?)
    }

    /// Reads the sum and count of one of the node's histograms, by stage.
    pub(super) fn stages(&mut self, histogram: &str) -> Result<Stages> {
        let text = http::request(self.daemon.connection()?, "GET", "/metrics", "")?;
        let mut stages = Stages::default();
        for line in text.lines() {
            let Some((name, rest)) = line.split_once("{stage=\"") else { continue };
            let Some((stage, value)) = rest.split_once("\"} ") else { continue };
            let value: f64 = value.trim().parse().unwrap_or(0.0);
            match name.strip_prefix(histogram) {
                Some("_sum") => stages.0.entry(stage.to_owned()).or_default().0 = value,
                Some("_count") => stages.0.entry(stage.to_owned()).or_default().1 = value,
                _ => {}
            }
        }
        Ok(stages)
    }
}

/// For each stage of a latency histogram: the sum of the samples in seconds, and the number of samples.
#[derive(Default)]
pub(super) struct Stages(BTreeMap<String, (f64, f64)>);

impl Stages {
    /// Returns the mean time of a stage since `before`, in microseconds.
    pub(super) fn mean_us_since(&self, before: &Self, stage: &str) -> f64 {
        let of = |stages: &Self| stages.0.get(stage).copied().unwrap_or_default();
        let ((sum, count), (sum_before, count_before)) = (of(self), of(before));
        (sum - sum_before) * 1e6 / (count - count_before).max(1.0)
    }
}

/// Waits until the nodes that hold the image know which pages its children have touched so far. A fetching node reports those
/// pages 2, 12 and 72 seconds after it opens the image.
pub(super) fn await_working_set_report(opened: Instant) {
    let touched = opened.elapsed();
    let told = [2, 12, 72].into_iter().map(Duration::from_secs).find(|told| touched < *told);
    std::thread::sleep(told.map_or(Duration::ZERO, |told| told + REPORT_DELAY - touched));
}

/// Makes a child touch a working set, and checks what it read.
pub(super) fn touch_by(connection: &mut UnixStream, child: &str, set: &WorkingSet) -> Result<Vec<f64>> {
    let body = serde_json::to_string(&set.commands)?;
    let response = http::request(connection, "POST", &format!("/v1/machines/{child}/probe"), &body)
        .context("sending probe commands, which needs farfork built with --features farfork/bench")?;
    let response = http::json(&response)?;
    let replies = response.as_array().context("the response is not a list of replies")?;
    ensure!(replies.len() == set.commands.len(), "{} answers to {} commands", replies.len(), set.commands.len());
    let check = |(response, expected): (&Value, &(u64, u64))| -> Result<f64> {
        let found = (response["reply"][0].as_u64(), response["reply"][1].as_u64());
        ensure!(
            found == (Some(expected.0), Some(expected.1)),
            "a child's memory differs from its image: got {response}, expected {expected:?}"
        );
        response["took_us"].as_f64().context("the response has no took_us")
    };
    replies.iter().zip(&set.expected).map(check).collect()
}

fn text(value: &Value) -> Result<String> {
    Ok(value.as_str().with_context(|| format!("expected a string, got {value}"))?.to_owned())
}
