//! `farfork docker` with published clients, which `make setup-sdks` installs. Their scripts are in `tests/docker`.

mod machines;
mod projects;

use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use serde_json::json;

use super::Images;
use super::cluster::cluster;
use crate::cluster::stage::Cluster;
use crate::support::{CliOutput, Node, PROGRAM, eventually, http, is_root, read_answer};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/docker");

struct Stage {
    images: Images,
    cluster: Cluster,
    path: String,
}

fn installed(name: &str) -> PathBuf {
    let home = || Path::new(&std::env::var_os("HOME").unwrap()).join(".cache");
    std::env::var_os("XDG_CACHE_HOME").map_or_else(home, PathBuf::from).join("farfork").join(name).join("bin")
}

/// Returns the `PATH` for Docker's clients and this build of farfork, or `None` if the clients are not installed.
fn path_of_clients() -> Option<String> {
    let programs = installed("docker-cli");
    let python = installed("docker-python");
    if !programs.exists() || !python.exists() {
        println!("SKIPPED: Docker's clients, which `make setup-sdks` installs with micromamba and pip");
        return None;
    }
    let own = Path::new(PROGRAM).parent().unwrap();
    Some(format!("{}:{}:{}:{}", programs.display(), python.display(), own.display(), std::env::var("PATH").unwrap()))
}

/// Runs a script with a socket of its own to a node, and returns its output.
pub(crate) fn docker_sh(node: &Node, script: &str) -> Option<String> {
    let mut command = node.command(&["docker", "--ram", "128MiB", "--", "sh", "-ec", script]);
    let said = CliOutput::of(command.env("PATH", path_of_clients()?).env("HOME", node.path()).output().unwrap());
    assert_eq!(said.code, Some(0), "{script}\n{}\n{}", said.out, said.err);
    Some(said.out)
}

impl Stage {
    /// Starts three nodes that have a BusyBox image named `box`. Returns `None` if the clients are not installed.
    fn start() -> Option<Self> {
        Self::with(&["--guest-router"])
    }

    fn with(node_flags: &[&str]) -> Option<Self> {
        Self::of(3, node_flags)
    }

    fn of(nodes: usize, node_flags: &[&str]) -> Option<Self> {
        let path = path_of_clients()?;
        let programs = installed("docker-cli");
        let (images, cluster) = cluster(nodes, node_flags);
        let plugins = images.work.path().join(".docker/cli-plugins");
        std::fs::create_dir_all(&plugins).unwrap();
        std::os::unix::fs::symlink(programs.join("docker-compose"), plugins.join("docker-compose")).unwrap();
        let stage = Self { images, cluster, path };
        let image = stage.images.push("box", "one", json!({"Cmd": ["sh"]}));
        stage.sh(0, &format!("docker pull {image} && docker tag {image} box"));
        Some(stage)
    }

    fn command(&self, node: usize, arguments: &[&str]) -> Command {
        let mut command = self.cluster.node(node).command(&[&["docker", "--ram", "128MiB"], arguments].concat());
        let work = self.images.work.path();
        command.current_dir(work).env("PATH", &self.path).env("HOME", work).env_remove("DOCKER_CONFIG");
        command
    }

    /// Runs a script with a socket of its own, and returns its output.
    #[track_caller]
    fn sh(&self, node: usize, script: &str) -> String {
        let said = CliOutput::of(self.command(node, &["--copy-binds", "--", "sh", "-ec", script]).output().unwrap());
        assert_eq!(said.code, Some(0), "{script}\n{}\n{}", said.out, said.err);
        said.out
    }

    fn socket(&self) -> PathBuf {
        self.images.work.path().join("docker.sock")
    }

    /// Serves at [`Self::socket`] until the process is killed.
    fn listen(&self, node: usize) -> Child {
        let mut child = self.command(node, &["--listen", "docker.sock"]).stdout(Stdio::piped()).spawn().unwrap();
        let first = BufReader::new(child.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap();
        assert!(first.starts_with("export DOCKER_HOST=") && first.contains(self.socket().to_str().unwrap()), "{first}");
        child
    }

    /// Runs a file of commands, and compares their output with that of Docker's own engine.
    #[track_caller]
    fn assert_transcript(&self, suffix: &str) {
        let actual = self.sh(1, &format!("{SCRIPTS}/transcript.sh commands{suffix}.txt"));
        let expected = std::fs::read_to_string(format!("{SCRIPTS}/expected{suffix}.txt")).unwrap();
        let differences: Vec<_> =
            actual.split("\n$ ").zip(expected.split("\n$ ")).filter(|(actual, expected)| actual != expected).collect();
        assert!(actual == expected, "{differences:#?}");
        assert_eq!(self.machines(), [0, 0]);
    }

    /// Runs a script with a harness on its `PATH`, and a Debian image in `$IMAGE`.
    fn harness(name: &str, script: &str) -> Option<String> {
        if !installed(name).exists() {
            println!("SKIPPED: {name}, which `make soak` installs");
            return None;
        }
        let stage = Self::start()?;
        let image = stage.images.push_debian("debian", &[], &json!({"Cmd": ["bash"]}));
        let output = stage.sh(1, &format!("IMAGE={image} PATH={}:$PATH; {script}", installed(name).display()));
        assert_eq!(stage.machines(), [0, 0]);
        Some(output)
    }

    /// Returns the numbers of running and of paused machines.
    fn machines(&self) -> [usize; 2] {
        [&["ls", "-q"][..], &["ls", "-q", "--paused"]].map(|line| self.cluster.node(0).cli(line).out.lines().count())
    }
}

#[test]
fn real_docker_commands_print_what_dockers_own_engine_prints() {
    let Some(stage) = Stage::start() else { return };
    stage.assert_transcript("");
    stage.assert_transcript("-programs");
    stage.sh(1, &format!("timeout 300 {SCRIPTS}/confinement.sh"));
}

#[test]
fn real_volumes_and_images_behave_as_in_dockers_own_engine() {
    let Some(stage) = Stage::start() else { return };
    stage.assert_transcript("-volumes");
    stage.assert_transcript("-images");
}

#[test]
fn real_networks_behave_as_in_dockers_own_engine() {
    let Some(stage) = Stage::start() else { return };
    stage.assert_transcript("-networks");
}

#[test]
fn real_containers_that_may_need_avx_get_a_hint() {
    let Some(stage) = Stage::with(&["--default-cpu-model=x86-64-v2"]) else { return };
    let script = "docker run -d --name kept box sleep 1000; docker exec kept cat /proc/cpuinfo; \
                  docker exec kept sh -c 'exit 4'; docker exec kept sh -c 'kill -ILL $$'; \
                  docker run --name ended box sh -c 'exit 132'; docker rm -f kept ended";
    let said = CliOutput::of(stage.command(0, &["--", "sh", "-c", script]).output().unwrap());

    let hints = ["kept", "ended"].map(|name| said.err.matches(&format!("container {name}: SIGILL")).count());
    assert_eq!(hints, [usize::from(!said.out.contains(" avx")); 2], "{said:?}");
}

#[test]
fn real_containers_outlive_their_socket_and_their_node() {
    let Some(mut stage) = Stage::with(&["--guest-router", "--survive=on"]) else { return };
    let socket = stage.socket();
    let mut server = stage.listen(0);
    assert_eq!(socket.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let create = |body: &[u8]| http(&socket, "POST", "/v1.47/containers/create?name=a", body);
    let bind = create(br#"{"Image": "box", "HostConfig": {"Binds": ["/usr:/a"]}}"#);
    assert!(bind.status == 400 && bind.body.contains("--copy-binds"), "{bind:?}");
    assert_eq!(
        [create(b"{").status, create(b"[]").status, http(&socket, "PUT", "/containers/a/archive", &[1; 512]).status],
        [400; 3]
    );
    let mut upload = UnixStream::connect(&socket).unwrap();
    upload.write_all(b"POST /build HTTP/1.1\r\nHost: a\r\nContent-Length: 99999999999\r\n\r\n").unwrap();
    assert_eq!(read_answer(&mut upload).status, 413);

    // The program writes and exits while no socket exists.
    let script = "echo before; until test -e /go; do sleep 0.1; done; echo after; exit 6";
    assert_eq!(create(json!({"Image": "box", "Cmd": ["sh", "-c", script]}).to_string().as_bytes()).status, 201);
    assert_eq!(stage.sh(1, "docker start a"), "a\n");
    server.kill().and_then(|()| server.wait()).unwrap();
    let machine = stage.cluster.node(0).machines().remove(0);
    stage.cluster.node(0).cli(&["exec", &machine, "touch", "/go"]);
    assert_eq!(stage.sh(2, "docker wait a; docker logs a"), "6\nbefore\nafter\n");
    assert_eq!(stage.sh(1, "docker start -a a || echo $?"), "before\nafter\n6\n");
    assert_eq!(stage.machines(), [0, 1]);
    let mut server = stage.listen(0);
    assert_eq!(http(&socket, "GET", "/containers/a/json", b"").json()["State"]["ExitCode"], 6);
    server.kill().and_then(|()| server.wait()).unwrap();
    assert_eq!(stage.sh(2, "docker logs a | wc -l; docker rm a"), "4\na\n");
    assert_eq!(stage.machines(), [0, 0]);
    assert_eq!(stage.command(0, &["--", "sh", "-c", "exit 9"]).status().unwrap().code(), Some(9));

    // Neither a move nor the loss of a node loses output.
    stage.sh(0, "docker run -d --name b box sh -c 'echo one; until test -e /go; do sleep 0.1; done; echo two; sleep 999'");
    let machine = stage.cluster.node(0).machines().remove(0);
    let mut follower =
        stage.command(0, &["--", "sh", "-c", "docker logs -f b; docker wait b"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(follower.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(lines.next().unwrap(), "one");
    for node in ["node-1", "node-2"] {
        stage.cluster.node(0).cli(&["move", &machine, "--on", node]);
    }
    stage.cluster.node(0).cli(&["exec", &machine, "touch", "/go"]);
    assert_eq!(lines.next().unwrap(), "two");
    stage.sh(0, "docker exec b touch /kept");
    stage.cluster.crash(2);
    eventually("the container runs again", || stage.cluster.node(0).cli(&["exec", &machine, "true"]).code == Some(0));
    assert_eq!(stage.sh(0, "docker exec b ls /kept; docker logs b; docker kill b"), "/kept\none\ntwo\nb\n");
    eventually("the follower ends", || follower.try_wait().unwrap().is_some());
    assert_eq!(lines.collect::<Vec<_>>(), ["137"]);
    assert_eq!(stage.sh(0, "docker rm b; docker ps -aq"), "b\n");
}

#[test]
fn real_tenants_have_their_own_containers_over_https() {
    if !is_root() {
        return println!("SKIPPED: containers over HTTPS, which take a namespace");
    }
    let Some(stage) = Stage::with(&["--https", "127.0.0.1:7443", "--build-private-addresses"]) else { return };
    let (work, image) = (stage.images.work.path(), stage.images.push("box", "one", json!({"Cmd": ["sh"]})));
    stage.sh(0, "docker create --name job box; docker volume create other");
    let added = stage.cluster.node(0).json(&["user", "add", "ann", "--level", "submit", "--tenant", "team"]);
    std::fs::write(work.join("token"), added["token"].as_str().unwrap()).unwrap();
    let authority = added["authority"].as_str().unwrap();
    let context = format!("{PROGRAM} context add team --url https://127.0.0.1:7443 --authority {authority} --token-file token");
    let list = "docker ps -aq; docker images -q; docker volume ls -q";
    let run = format!("docker run --name job -m 64m -v data:/data {image} cat /version; docker rm job; docker volume ls -q");
    let sh = |script: &str| {
        let mut command = stage.cluster.program(1, "sh");
        command.args(["-ec", script]).current_dir(work).env("PATH", &stage.path).env("HOME", work);
        CliOutput::of(command.env("FARFORK_CONFIG", work.join("config.toml")).output().unwrap())
    };
    let docker = |script: &str| sh(&format!("{PROGRAM} --context team docker --ram 256MiB -- sh -ec '{script}'"));
    assert_eq!(sh(&context).code, Some(0));
    let said = docker(&format!("{list}; {run}"));
    assert_eq!(said.out, "onejob\ndata\n", "{}", said.err);
    assert_eq!(stage.sh(0, "docker rm job; docker volume ls -q"), "job\nother\n");

    std::fs::create_dir(work.join("app")).unwrap();
    std::fs::write(work.join("app/Dockerfile"), format!("FROM {image}\nRUN echo built >/version\n")).unwrap();
    let said = docker("docker build -q -t app app");
    assert!(said.code != Some(0) && said.err.contains("quota set team --submit-builds"), "{}", said.err);

    stage.cluster.node(0).json(&["quota", "set", "team", "--submit-builds"]);
    let make = "docker build -q -t app app; docker run --name job app touch /new; docker commit job changed; docker rm job";
    let reload = "docker save -o changed.tar changed; docker rmi changed app; docker load -i changed.tar";
    let said = docker(&format!("({make}; {reload}) >&2; docker run --rm changed cat /version /new"));
    assert_eq!(said.out, "built\n", "{}", said.err);
}

#[test]
fn real_many_containers_run_at_once() {
    let Some(stage) = Stage::start() else { return };
    let count = 200;
    let start = format!("seq {count} | xargs -P 20 -I @ docker run -d --rm --init --name c@ box sleep 9999 >/dev/null");
    let names = format!("seq {count} | xargs -P 20 -I @ docker exec c@ hostname | sort -u | wc -l");
    assert_eq!(stage.sh(1, &format!("{start}; {names}; docker stop $(docker ps -q) | wc -l")), format!("{count}\n{count}\n"));
    assert_eq!((stage.machines(), stage.sh(0, "docker ps -aq")), ([0, 0], String::new()));
}

/// Returns the commands that copy a harness's task to `task`.
fn task_of(harness: &str) -> String {
    format!(r#"cp -r {SCRIPTS}/../sdk/{harness}-task task; sed -i "s|BASE_IMAGE|$IMAGE|" $(find task -name Dockerfile)"#)
}

#[test]
fn real_swe_bench_resolves_only_the_right_patch_and_swe_rex_keeps_a_session() {
    Stage::harness("swe", &format!("python {SCRIPTS}/swe.py $IMAGE"));
}

#[test]
fn real_mini_swe_agent_solves_a_task() {
    Stage::harness("mini-swe", &format!("python {SCRIPTS}/with_mini_swe_agent.py"));
}

#[test]
fn real_harbor_gets_its_reward_from_one_service_and_from_two() {
    let run = "HARBOR_TELEMETRY=off harbor run --path task --agent oracle --env docker --job-name job >&2";
    let show = "cat jobs/job/*/verifier/reward.txt || cat jobs/job/*/exception.txt";
    for task in ["harbor", "harbor-services"] {
        let Some(reward) = Stage::harness("harbor", &format!("{}; {run}; {show}", task_of(task))) else { return };
        assert_eq!(reward, "1\n", "{task}");
    }
}

#[test]
fn real_inspect_solves_its_samples_with_one_service_and_with_two() {
    let run = "sed -i s/e2b/docker/ task/task.py; inspect eval task/task.py --model none --log-format=json >&2; cat logs/*";
    for (task, samples) in [("inspect", 3), ("inspect-services", 2)] {
        let Some(log) = Stage::harness("inspect", &format!("{}; {run}", task_of(task))) else { return };
        let log: serde_json::Value = serde_json::from_str(&log).unwrap();
        assert_eq!(log["status"], "success", "{}", log["error"]);
        let scores: Vec<_> =
            log["samples"].as_array().unwrap().iter().map(|sample| &sample["scores"]["includes"]["value"]).collect();
        assert_eq!(scores, vec!["C"; samples]);
    }
}
