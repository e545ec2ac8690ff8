//! Starts two nodes and runs the suites in `cluster/tests/sdk`: E2B's official SDKs, farfork's own clients and `farfork mcp`.
//! The templates are on one node and the SDKs connect to the other. Needs root, `make setup-sdks` and `make sandboxes`.

use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use super::stage::Cluster;
use crate::builds::Images;
use crate::linux;
use crate::stored::Stored;
use crate::support::{PROGRAM, eventually, is_root};

const TESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk");
const CERTIFICATES: &str = "
new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
$new -subj /CN=authority -addext keyUsage=keyCertSign -keyout ca.key -out ca.pem
$new -subj /CN=gateway -CA ca.pem -CAkey ca.key -keyout key.pem -out certificate.pem \
    -addext 'subjectAltName=DNS:*.farfork.test' -addext basicConstraints=CA:FALSE
echo 'hosts: dns' >nsswitch.conf; echo 'nameserver 127.0.0.1' >resolv.conf";
/// Shell wrapper that resolves names only through the test's own DNS server.
const PRIVATE_DNS: &str =
    r#"mount --bind resolv.conf /etc/resolv.conf; mount --bind nsswitch.conf /etc/nsswitch.conf; exec "$@""#;

struct Stage {
    cluster: Cluster,
    files: TempDir,
    keys: [(&'static str, String); 3],
}

impl Stage {
    fn with(templates: &[&[&str]]) -> Self {
        Self::with_node_flags(&[], templates)
    }

    fn with_node_flags(flags: &[&str], templates: &[&[&str]]) -> Self {
        let files = tempfile::tempdir().unwrap();
        succeeds(Command::new("sh").args(["-ec", CERTIFICATES]).current_dir(files.path()));
        let mut cluster = Cluster::unstarted("sdks", 2);
        assert!(cluster.is_isolated(), "SDKs may only run in an isolated network");
        // A hundred machines and their clients compete with these nodes for CPU time.
        cluster.node_args = vec![linux::cpu(), "--e2b-plain".to_owned(), "--suspect-after=15s".to_owned()];
        cluster.node_args.push("--build-private-addresses".to_owned());
        cluster.node_args.extend(flags.iter().map(|&flag| flag.to_owned()));
        // The tests of the hint for programs that need AVX use this model.
        cluster.node_args.push("--default-cpu-model=x86-64-v2".to_owned());
        for (flag, port) in [("e2b", 3000), ("https", 7443)] {
            cluster.node_args.push(format!("--{flag}=0.0.0.0:{port}"));
            cluster
                .node_args
                .extend(["certificate", "key"].map(|of| format!("--{flag}-{of}={}/{of}.pem", files.path().display())));
        }
        let cluster = cluster.joined(1);
        for template in templates {
            cluster.node(0).json(&[&["template", "build"], *template].concat());
        }
        let users = [("E2B_API_KEY", "admin", "default"), ("READER_KEY", "read", "default"), ("OTHER_KEY", "admin", "other")];
        let keys = users.map(|(variable, level, tenant)| {
            let said =
                cluster.node(0).cli(&["user", "add", &variable.to_lowercase(), "--e2b", "--level", level, "--tenant", tenant]);
            assert!(said.out.starts_with("e2b_"), "{said:?}");
            (variable, said.out.trim().to_owned())
        });
        Self { cluster, files, keys }
    }

    /// Returns a command that runs on the second host.
    fn command(&self, program: &Path) -> Command {
        let gateways = [1, 0].map(|host| format!("http://{}:3000", self.cluster.host_address(host)));
        let at = |name: &str| self.files.path().join(name);
        let mut command = self.cluster.program(1, "unshare");
        command.args(["--mount", "sh", "-ec", PRIVATE_DNS, "sh"]).arg(program).current_dir(self.files.path());
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).envs(self.keys.clone());
        command.envs([("E2B_API_URL", &gateways[0]), ("E2B_SANDBOX_URL", &gateways[0]), ("GATEWAYS", &gateways.join(" "))]);
        command.env("E2B_VOLUME_API_URL", &gateways[0]);
        command.envs([("E2B_DOMAIN", "farfork.test:3000"), ("FARFORK", PROGRAM), ("PYTHONDONTWRITEBYTECODE", "1")]);
        command.envs([("SSL_CERT_FILE", at("ca.pem")), ("PYTHONPATH", at("installed"))]);
        command.env("FARFORK_SOCKET", &self.cluster.node(1).socket).env("VOTER_SOCKET", &self.cluster.node(0).socket);
        command
    }

    fn pytest(&self, packages: &str, files: &[&str]) -> Command {
        let mut command = self.command(&cached(packages).join("bin/pytest"));
        command.args(["--tb=short", "--durations=5", "-p", "no:cacheprovider"]);
        command.args(files.iter().map(|file| format!("{TESTS}/test_{file}.py")));
        command
    }

    /// Asserts that only `templates` templates are left, and that no API key was logged.
    fn assert_clean(&self, templates: usize) {
        assert_eq!(self.cluster.node(0).machines(), [""; 0]);
        self.cluster.node(0).json(&["template", "prune"]);
        for (host, files) in [(0, templates), (1, 0)] {
            let node = self.cluster.node(host);
            // The files of removed volumes stay for a while, and `linux::volumes` waits for them.
            // So does the state at the branch of a machine that was paused or moved.
            let is_counted = |name: &String| !name.starts_with("volume.") && !name.starts_with("farfork-checkpoint.");
            let images = || Stored::of(node.path()).names().into_iter().filter(is_counted).count();
            eventually("no other image is stored", || images() == files);

            // The sweep of bases, the leader and the node may each keep an unused image for a minute, one after another.
            let mut reported = Vec::new();
            linux::in_time("no branch is in memory", || {
                let mut left = node.json(&["image", "ls"])["images"].as_array().unwrap().clone();
                left.retain(|image| image["origin"] == "machine");
                if left.len() != reported.len() {
                    println!("node {host} still has {left:?}");
                    reported = left;
                }
                reported.is_empty()
            });

            let written = node.log() + &node.cli(&["audit", "ls", "--count", "1000"]).out;
            assert!(written.contains("e2b_api_key") && self.keys.iter().all(|(_, key)| !written.contains(&key[4..])));
        }
    }
}

fn cached(name: &str) -> PathBuf {
    let home = || Path::new(&std::env::var_os("HOME").unwrap()).join(".cache");
    let path = std::env::var_os("XDG_CACHE_HOME").map_or_else(home, PathBuf::from).join("farfork").join(name);
    assert!(path.exists(), "run `make setup-sdks`, or `deploy/setup.sh newest-sdks`, first: there is no {}", path.display());
    path
}

fn succeeds(command: &mut Command) {
    assert!(command.status().unwrap().success());
}

/// Runs the suites with the Python and npm packages in the given cache directories.
fn run_official_sdks(python: &str, node: &str) {
    if !is_root() {
        return println!("SKIPPED: SDKs, which take namespaces");
    }
    let stage = Stage::with(&[&["sandbox", "--rootfs", "sandbox"], &["code-interpreter", "--rootfs", "code-interpreter"]]);
    let mut javascript = stage.command(Path::new("node"));
    javascript.arg(format!("{TESTS}/sdk.test.cjs")).env("NODE_PATH", cached(node).join("node_modules"));
    let suites = [stage.pytest(python, &["gateway", "inside", "life", "volumes"]), javascript];
    assert_eq!(suites.map(|mut suite| suite.status().unwrap().success()), [true; 2]);
    stage.assert_clean(2);
}

/// A quick test of only the Python SDK. The soak also has the code interpreter, a hundred sandboxes at once, and a build from steps
/// (Harbor's test builds one too).
#[test]
fn real_the_python_sdk_works_unchanged() {
    if !is_root() {
        return println!("SKIPPED: SDKs, which take namespaces");
    }
    let stage = Stage::with(&[&["sandbox", "--rootfs", "sandbox"]]);
    let short = "not (run_code or with_their_sizes or a_hundred_concurrent or built_from_steps)";
    succeeds(stage.pytest("python", &["gateway", "inside", "life", "volumes"]).args(["-k", short]));
    stage.assert_clean(1);
}

#[test]
fn real_thousands_of_clients_share_one_gateway() {
    if !is_root() {
        return println!("SKIPPED: SDKs, which take namespaces");
    }
    let stage = Stage::with(&[&["sandbox", "--rootfs", "sandbox"]]);
    let pids = [0, 1].map(|host| stage.cluster.node(host).pid().as_raw_pid().to_string()).join(" ");
    succeeds(stage.pytest("python", &["many_clients"]).args(["--capture=no", "--exitfirst"]).env("NODE_PIDS", pids));
    stage.assert_clean(1);
}

#[test]
fn real_official_sdks_work_unchanged() {
    run_official_sdks("python", "node");
}

/// Runs only in `make soak`: a third-party release must not fail a commit.
#[test]
fn real_the_newest_sdks_work_unchanged() {
    run_official_sdks("python-newest", "node-newest");
}

#[test]
fn real_python_wheel_runs_its_examples_and_mcp_works() {
    if !is_root() {
        return println!("SKIPPED: SDKs, which take namespaces");
    }
    let template = ["py", "--rootfs", "python", "--ram", "192MiB", "--main", "python3 /usr/lib/farfork/main.py"];
    let stage = Stage::with_node_flags(&["--guest-router"], &[&template]);
    let (pip, source) = (cached("python").join("bin/pip"), concat!(env!("CARGO_MANIFEST_DIR"), "/../python"));
    succeeds(stage.command(&pip).args(["wheel", "--no-index", "--no-build-isolation", source]));
    succeeds(stage.command(&pip).args(["install", "--no-index", "--find-links", ".", "--target", "installed", "farfork"]));
    let mut suites = stage.pytest("python", &["client", "async_client", "typescript"]);
    succeeds(suites.env("NODE_MODULES", cached("node").join("node_modules")));
    stage.assert_clean(1);
}

/// Starts a cluster and a registry, and copies a harness's task to `task`. Its Dockerfile then starts from a Debian image in that
/// registry. Also returns a command for the harness. `None` if it cannot run here.
fn with_harness(harness: &str, dockerfile: &str) -> Option<(Stage, Images, Command)> {
    let program = cached("python").with_file_name(harness).join("bin").join(harness);
    if !is_root() || !program.exists() {
        println!("SKIPPED: {harness}, which needs namespaces, and which `make soak` installs");
        return None;
    }
    let (stage, images) = (Stage::with(&[]), Images::start(false));
    stage.cluster.run_in(1, || images.registry.listen_here());
    let image = images.push_debian("debian", &[], &serde_json::json!({ "Cmd": ["bash"] }));
    let copy = r#"cp -r "$0/$1-task" task; sed -i "s|BASE_IMAGE|$2|" "task/$3""#;
    succeeds(Command::new("sh").args(["-ec", copy, TESTS, harness, &image, dockerfile]).current_dir(stage.files.path()));
    let mut command = stage.command(&program);
    command.env("HOME", stage.files.path());
    Some((stage, images, command))
}

/// Returns the arguments of the guide's command that starts with `start`.
fn from_guide(start: &str) -> Vec<&str> {
    let line = include_str!("../../../../docs/guide/evaluations.md").lines().find(|line| line.starts_with(start));
    line.unwrap().split(' ').skip(1).map(|word| if word == "TASK_DIRECTORY" { "task" } else { word }).collect()
}

#[test]
fn real_harbor_gets_its_reward_from_a_dockerfile() {
    let Some((stage, _images, mut run)) = with_harness("harbor", "environment/Dockerfile") else { return };
    succeeds(run.args(from_guide("harbor run")).args(["--job-name", "job"]).env("HARBOR_TELEMETRY", "off"));
    let show = "cat jobs/job/*/verifier/reward.txt || cat jobs/job/*/exception.txt jobs/job/job.log";
    let reward = Command::new("sh").args(["-c", show]).current_dir(stage.files.path()).output().unwrap().stdout;
    assert_eq!(String::from_utf8_lossy(&reward), "1\n");
    assert_eq!(stage.cluster.node(0).machines(), [""; 0]);
}

/// Inspect builds its template once for the task and again for each sample.
#[test]
fn real_inspect_solves_its_samples_and_each_step_runs_once() {
    let Some((stage, _images, mut run)) = with_harness("inspect", "Dockerfile") else { return };
    succeeds(
        run.args(from_guide("inspect eval").iter().map(|word| word.replace("task.py", "task/task.py")))
            .arg("--log-format=json"),
    );
    let log = std::fs::read_dir(stage.files.path().join("logs")).unwrap().next().unwrap().unwrap().path();
    let log: serde_json::Value = serde_json::from_slice(&std::fs::read(log).unwrap()).unwrap();
    assert_eq!(log["status"], "success", "{}", log["error"]);
    let samples = log["samples"].as_array().unwrap();
    assert_eq!(samples.len(), 3);
    for sample in samples {
        assert_eq!(sample["scores"]["includes"]["value"], "C", "{}", sample["output"]);
        assert_eq!(sample["metadata"]["build"].as_str().unwrap(), samples[0]["metadata"]["build"]);
    }
    assert_eq!(stage.cluster.node(0).machines(), [""; 0]);
}
