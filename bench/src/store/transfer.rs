//! Row D8: the first output on a node that has never seen the image, which it reads over a link of 1 Gbit/s.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use bucket::testing::{BUCKET, Server, variables};
use chaos::network::Network;
use chaos::proxy::{Listening, Proxy};
use serde_json::json;

use super::lab::{self, CLUSTER_TEMPLATE, Lab, TEMPLATE, mib_row, ratio_at_most};
use crate::daemon::Daemon;
use crate::failover::{Nodes, eventually};
use crate::first_output::echo_hostname;
use crate::host::mib;
use crate::process::Process;
use crate::report::{Report, announce};
use crate::{linux, remote};

const BITS_PER_SECOND: u64 = 1_000_000_000;
const PORT: u16 = 7117;

/// The time and the bytes on the link until the first output, and until the node has the whole image.
struct Sample {
    first: (Duration, u64),
    whole: (Duration, u64),
}

/// Takes the samples of one source, or returns why this host cannot.
type Source = fn(&Lab) -> Result<Result<Vec<Sample>, String>>;

pub(super) fn first_fork_elsewhere(report: &mut Report, lab: &Lab) -> Result<()> {
    let sources: [(&str, Source); 3] = [("another node", from_peer), ("a registry", from_registry), ("a bucket", from_bucket)];
    let (mut failures, mut is_measured) = (Vec::new(), false);
    for (name, source) in sources {
        announce(&format!("D8: from {name}"));
        match source(lab) {
            Ok(Ok(samples)) => {
                add(report, lab, name, &samples);
                is_measured = true;
            }
            Ok(Err(why)) => report.note(format!("D8 from {name}: not measurable here: {why}")),
            Err(error) => failures.push(format!("from {name}: {error:#}")),
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("; "));
    if !is_measured {
        report.leave_out(&["D8"], "no source is available");
    }
    Ok(())
}

fn add(report: &mut Report, lab: &Lab, source: &str, samples: &[Sample]) {
    let (first, first_mib): (Vec<Duration>, Vec<f64>) = samples.iter().map(|of| (of.first.0, mib(of.first.1))).unzip();
    let (whole, whole_mib): (Vec<Duration>, Vec<f64>) = samples.iter().map(|of| (of.whole.0, mib(of.whole.1))).unzip();
    let what = format!("first output from {source} at 1 Gbit/s; control: copying the whole image");
    lab.add_times(report, "D8", &what, [&first, &whole], Some(0.2));
    let what = format!("bytes from {source} until then; control: the whole image");
    let row = mib_row(report, "D8", &what, first_mib, Some(whole_mib));
    lab.add(report, ratio_at_most(row, 0.15, "15 %"));
}

/// Forks from a node in another network namespace. That node has the template only in its store.
fn from_peer(lab: &Lab) -> Result<Result<Vec<Sample>, String>> {
    let network = Network::new("store", 2).map_err(|error| anyhow!("{error}; {}", error.remedy()))?;
    if let Some(why) = network.why_shared() {
        return Ok(Err(format!("the rate cannot be limited: {why}")));
    }
    network.set_rate(1, Some(BITS_PER_SECOND))?;
    let program = lab.setup.program.to_str().context("the path of the farfork binary is not UTF-8")?;
    let farfork = |host| {
        let mut command = network.host(host).command(program);
        command.env("FARFORK_CPU", lab.setup.cpu_flag);
        command
    };
    let [holder, address] = [0, 1].map(|host| SocketAddr::new(network.host(host).address(), PORT).to_string());
    let mut samples = Vec::new();
    for _ in 0..lab.sizes.transfers {
        let mut source = lab.node_with(farfork(0), lab.sizes.image_mib, &["--listen", &holder])?;
        let mut node = Daemon::start(farfork(1), ["--listen", &address])?;
        trust(&mut source, &mut node)?;
        trust(&mut node, &mut source)?;
        // A fork reveals the digest. Unlike a load, it leaves most of the image on the source's disk.
        let own = source.request("POST", "/v1/forks", &json!({"from": {"template": TEMPLATE}}).to_string())?;
        linux::kill(&mut source, &linux::id_of(&own["children"][0])?)?;
        let fork = json!({"from": {"remote": {"image": own["image"]["digest"], "holders": [holder]}}}).to_string();

        let before = remote::received_bytes(&network, 1)?;
        let started = Instant::now();
        let forked = node.request("POST", "/v1/forks", &fork)?;
        let took = echo_hostname(&node, &linux::id_of(&forked["children"][0])?)? - started;
        let first = (took, remote::received_bytes(&network, 1)? - before);
        let path = format!("/v1/images/{}", linux::id_of(&forked["image"])?);
        eventually("the node has the whole image", || {
            let shown = node.request("GET", &path, "")?;
            ensure!(shown["residency"]["failed"].is_null(), "fetching the image failed: {shown}");
            std::thread::sleep(Duration::from_millis(20));
            Ok((shown["residency"]["is_settled"] == true).then_some(()))
        })?;
        samples.push(Sample { first, whole: (started.elapsed(), remote::received_bytes(&network, 1)? - before) });
    }
    Ok(Ok(samples))
}

fn trust(node: &mut Daemon, other: &mut Daemon) -> Result<()> {
    let certificate = other.request("GET", "/v1/trust/own", "")?;
    node.request("POST", "/v1/trust", &json!({"certificate": certificate["pem"]}).to_string()).map(drop)
}

/// Pulls from Debian's `docker-registry` on loopback. The clock starts before the pull. The control waits for the whole image, and
/// then forks.
fn from_registry(lab: &Lab) -> Result<Result<Vec<Sample>, String>> {
    let directory = tempfile::tempdir()?;
    let address = chaos::launcher::free_address()?;
    let storage = json!({"filesystem": {"rootdirectory": directory.path().join("data")}});
    // JSON is valid YAML.
    let config = json!({"version": 0.1, "storage": storage, "http": {"addr": address.to_string()}});
    std::fs::write(directory.path().join("config.yml"), config.to_string())?;
    let mut command = Command::new("docker-registry");
    command.arg("serve").arg(directory.path().join("config.yml")).stdin(Stdio::null()).stdout(Stdio::null());
    let mut registry = match command.stderr(Stdio::null()).spawn() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Ok(Err("docker-registry is not installed".into()));
        }
        child => Process(child?),
    };
    eventually("the registry listens", || {
        ensure!(registry.0.try_wait()?.is_none(), "docker-registry has exited");
        Ok(TcpStream::connect(address).ok())
    })?;
    let reference = |address: SocketAddr| format!("docker://{address}/bench/{TEMPLATE}:latest");
    let push = json!({"to": reference(address)}).to_string();
    lab.node(lab.sizes.image_mib, &[])?.request("POST", &format!("/v1/templates/{TEMPLATE}/push"), &push)?;

    let (link, address, _listening) = slow_link(address)?;
    let pull_and_fork = |waits: bool| -> Result<(Duration, u64)> {
        let mut node = Daemon::start(lab.farfork(), [""; 0])?;
        node.request("GET", "/v1/node", "")?;
        let pull = json!({"from": reference(address), "wait": waits}).to_string();
        let (before, started) = (link.response_bytes(), Instant::now());
        node.request("POST", &format!("/v1/templates/{TEMPLATE}/pull"), &pull)?;
        let child = lab::fork(&mut node, TEMPLATE)?;
        Ok((echo_hostname(&node, &child)? - started, link.response_bytes() - before))
    };
    let sample = |_| Ok(Sample { first: pull_and_fork(false)?, whole: pull_and_fork(true)? });
    Ok(Ok((0..lab.sizes.transfers).map(sample).collect::<Result<_>>()?))
}

/// Forks in a new cluster that has only the bucket of an earlier one. The bytes include what the node reads when it starts. Nodes
/// never copy a whole image from a bucket, so the control is calculated from the size of the bucket's packs and the link's rate.
fn from_bucket(lab: &Lab) -> Result<Result<Vec<Sample>, String>> {
    if Server::program().is_none() {
        return Ok(Err("SeaweedFS is not installed; `make setup` installs it".to_owned()));
    }
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path())?;
    let url = ("FARFORK_STORE_BUCKET".to_owned(), format!("s3://{BUCKET}/bench"));
    let environment = |address| [variables(address), vec![url.clone()]].concat();
    let (uploader, _) = lab.cluster(lab.sizes.image_mib, 1, environment(server.address()))?;
    eventually("the template is in the bucket", || {
        std::thread::sleep(Duration::from_millis(100));
        Ok(server.list("bench/names")?.iter().any(|(key, _)| key.contains(CLUSTER_TEMPLATE)).then_some(()))
    })?;
    drop(uploader);
    let whole_bytes: u64 = server.list("bench/packs")?.iter().map(|(_, size)| size).sum();
    let whole = (Duration::from_micros(whole_bytes * 8_000_000 / BITS_PER_SECOND), whole_bytes);

    let (link, address, _listening) = slow_link(server.address())?;
    let mut samples = Vec::new();
    for _ in 0..lab.sizes.transfers {
        let before = link.response_bytes();
        let nodes =
            Nodes::start_with(lab.setup.program.clone(), Some(lab.setup.cpu_flag), 1, environment(address), |_| Ok(()))?;
        eventually("the new cluster can place the template", || {
            std::thread::sleep(Duration::from_millis(100));
            let explained = nodes.request(0, "GET", &format!("/v1/explain/{CLUSTER_TEMPLATE}"), "");
            Ok(explained.ok().filter(|explained| explained["left"] == 0))
        })?;
        let mut node = Daemon::attach(&nodes.socket(0))?;
        let started = Instant::now();
        let child = lab::fork(&mut node, CLUSTER_TEMPLATE)?;
        samples.push(Sample { first: (echo_hostname(&node, &child)? - started, link.response_bytes() - before), whole });
    }
    Ok(Ok(samples))
}

/// Starts a proxy on loopback that limits the rate of a server's responses, and returns it with its address.
fn slow_link(server: SocketAddr) -> Result<(Proxy, SocketAddr, Listening)> {
    let (proxy, listener) = (Proxy::new(server), TcpListener::bind("127.0.0.1:0")?);
    proxy.set_rate(Some(BITS_PER_SECOND));
    let address = listener.local_addr()?;
    let listening = proxy.serve(listener)?;
    Ok((proxy, address, listening))
}
