//! Test nodes, and clients for their API and command line.

use std::fs::File;
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

use chaos::launcher::NodeProcess;
use node::fake::FakeEngine;
use node::quic::Credentials;
use node::{DataDirectory, Service};
use serde_json::Value;
use server::{Access, App, Limits, Socket, serve};
use tempfile::TempDir;

/// Default timeout for any wait in these tests. It is far longer than any operation should take.
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_farfork");
/// Environment variable that selects a node's CPU backend.
pub(crate) const CPU: &str = "FARFORK_CPU";
/// Environment variable for the number of nodes that store each template. Test nodes use 1 unless a test asks for more.
const TEMPLATE_COPIES: &str = "FARFORK_TEMPLATE_COPIES";
/// Environment variable that says whether machines are saved to a standby. Most tests count memory, files or ends, which must not
/// depend on whether a machine has reached the age of its first save. So it is off unless a test asks for it.
const SURVIVE: &str = "FARFORK_SURVIVE";

/// `farfork node` process, killed on drop.
pub(crate) struct Node {
    directory: Option<TempDir>,
    pub(crate) socket: PathBuf,
    process: NodeProcess,
}

impl Node {
    pub(crate) fn start(fake: &str) -> Self {
        Self::start_with(fake, &[])
    }

    pub(crate) fn start_with(fake: &str, more: &[&str]) -> Self {
        Self::start_in(tempfile::tempdir().unwrap(), &[&["--fake-engine", fake], more].concat())
    }

    /// Starts a node in a directory, which an earlier node may have used.
    pub(crate) fn start_in(directory: TempDir, more: &[&str]) -> Self {
        Self::start_without(directory, more, "")
    }

    /// Starts a node for Linux guests whose children skip these steps after a fork.
    pub(crate) fn start_leaving_out(steps: &str) -> Self {
        let cpu = vm::harness::backend_of_kernels().to_string();
        Self::start_as(tempfile::tempdir().unwrap(), &[], &[("FARFORK_TEST_LEAVE_OUT", steps), (CPU, &cpu)])
    }

    /// Like [`Node::start_in`], with these guards disabled (`FARFORK_TEST_WITHOUT`).
    pub(crate) fn start_without(directory: TempDir, more: &[&str], guards: &str) -> Self {
        Self::start_as(directory, more, &[("FARFORK_TEST_WITHOUT", guards)])
    }

    fn start_as(directory: TempDir, more: &[&str], environment: &[(&str, &str)]) -> Self {
        let mut command = Command::new(PROGRAM);
        command.envs(environment.iter().copied());
        Self::start_by(command, directory, more)
    }

    /// Starts a node with this command, which runs `farfork`, for example in a network namespace.
    pub(crate) fn start_by(mut command: Command, directory: TempDir, more: &[&str]) -> Self {
        let socket = directory.path().join("run/farfork.sock");
        let log = directory.path().join("log");
        command.stderr(File::create(&log).unwrap());
        let cpu = vm::harness::backend().to_string();
        for (variable, default) in [(CPU, cpu.as_str()), (TEMPLATE_COPIES, "1"), (SURVIVE, "off")] {
            if !command.get_envs().any(|(name, _)| name == variable) {
                command.env(variable, default);
            }
        }

        let process = NodeProcess::spawn(command, &directory.path().join("data"), &socket, more).unwrap();
        let mut node = Self { process, directory: Some(directory), socket };
        node.process.wait_until(DEADLINE, || std::fs::read_to_string(&log).unwrap().contains("ready")).unwrap();
        node
    }

    /// Returns the node's directory.
    pub(crate) fn path(&self) -> &Path {
        self.directory.as_ref().unwrap().path()
    }

    /// Kills the node as in a crash, and returns its directory.
    pub(crate) fn crash(mut self) -> TempDir {
        self.process.kill();
        self.directory.take().unwrap()
    }

    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.path().join("log")).unwrap()
    }

    pub(crate) fn pid(&self) -> rustix::process::Pid {
        rustix::process::Pid::from_raw(self.process.pid().cast_signed()).unwrap()
    }

    pub(crate) fn signal(&self, signal: rustix::process::Signal) {
        rustix::process::kill_process(self.pid(), signal).unwrap();
    }

    pub(crate) fn wait(&mut self) -> ExitStatus {
        self.process.wait_for_exit(DEADLINE).expect("timed out waiting until the node exits")
    }

    /// Returns a `farfork` command that connects to this node.
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(PROGRAM);
        command.args(arguments).env("FARFORK_SOCKET", &self.socket).stdin(Stdio::null());
        command
    }

    pub(crate) fn cli(&self, arguments: &[&str]) -> CliOutput {
        CliOutput::of(self.command(arguments).output().unwrap())
    }

    /// Runs a command, which must succeed, and returns its JSON output. A listing may lack a node.
    pub(crate) fn json(&self, arguments: &[&str]) -> Value {
        let said = self.cli(&[arguments, &["--output", "json"]].concat());
        let is_listing = matches!(arguments, ["ls" | "tree" | "top", ..] | ["template" | "network", "ls", ..]);
        assert!(said.code == Some(0) || is_listing && said.code == Some(5), "{arguments:?}: {said:?}");
        serde_json::from_str(&said.out).unwrap()
    }

    pub(crate) fn http(&self, method: &str, path: &str, body: &[u8]) -> HttpResponse {
        http(&self.socket, method, path, body)
    }

    /// Exports a template to a file.
    pub(crate) fn export(&self, template: &str, file: &Path) {
        let said = self.cli(&["template", "export", template, file.to_str().unwrap()]);
        assert_eq!(said.code, Some(0), "{said:?}");
    }

    pub(crate) fn machines(&self) -> Vec<String> {
        ids(&self.json(&["ls"])["machines"])
    }

    pub(crate) fn descriptors(&self) -> usize {
        std::fs::read_dir(format!("/proc/{}/fd", self.process.pid())).unwrap().count()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.process.kill();
        if let Some(directory) = &self.directory {
            remove_groups(&directory.path().join("data"));
        }
        if std::thread::panicking() && self.directory.is_some() {
            eprintln!("the node's log:\n{}", self.log());
        }
    }
}

/// Exit code and output of a command.
#[derive(Debug)]
pub(crate) struct CliOutput {
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl CliOutput {
    pub(crate) fn of(output: Output) -> Self {
        let said = Self {
            code: output.status.code(),
            out: String::from_utf8(output.stdout).unwrap(),
            err: String::from_utf8(output.stderr).unwrap(),
        };
        assert!(!said.err.contains("panicked"), "{said:?}");
        said
    }

    /// Returns the code of the error that the command printed as JSON.
    pub(crate) fn error_code(&self) -> String {
        let error: Value = serde_json::from_str(&self.err).unwrap_or_else(|error| panic!("{error}: {self:?}"));
        error["error"]["code"].as_str().unwrap().to_owned()
    }
}

/// Server in the test's own process, with custom limits.
pub(crate) struct InProcess {
    pub(crate) socket: PathBuf,
    _directory: TempDir,
    _runtime: tokio::runtime::Runtime,
}

impl InProcess {
    pub(crate) fn start(limits: Limits, fake: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("s");
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let data = DataDirectory::open(&directory.path().join("data")).unwrap();
        let (engine, _) = FakeEngine::start(fake.parse().unwrap(), &data, &Credentials::open(&data, None).unwrap()).unwrap();
        let service = Service::start(engine, None);
        let app = App::new(service, uuid::Uuid::nil(), limits);
        let bound = Socket::bind(&socket).unwrap();
        runtime.spawn(serve(bound, None, app, Access::of_this_process([]), std::future::pending()));
        Self { socket, _directory: directory, _runtime: runtime }
    }
}

/// HTTP response.
#[derive(Clone, Debug)]
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: String,
}

impl HttpResponse {
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Asserts that the response is this error, in the documented shape.
    pub(crate) fn refused(&self, status: u16, code: &str) {
        let json = self.json();
        assert_eq!((self.status, json["error"]["code"].as_str()), (status, Some(code)), "{self:?}");
        assert!(!json["error"]["message"].as_str().unwrap().is_empty(), "{self:?}");
        assert!(!json["error"]["remedy"].as_str().unwrap().is_empty(), "{self:?}");
    }
}

pub(crate) fn http(socket: &Path, method: &str, path: &str, body: &[u8]) -> HttpResponse {
    let head = format!("{method} {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len());
    let mut stream = connect(socket);
    // A node may refuse a request before it has read all of it.
    let _ = stream.write_all(&[head.as_bytes(), body].concat());
    read_answer(&mut stream)
}

/// Sends raw bytes, closes the write side, and reads the whole response.
pub(crate) fn raw(socket: &Path, bytes: &[u8]) -> HttpResponse {
    let mut stream = connect(socket);
    let _ = stream.write_all(bytes);
    let _ = stream.shutdown(Shutdown::Write);
    read_answer(&mut stream)
}

pub(crate) fn connect(socket: &Path) -> UnixStream {
    let stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    stream
}

pub(crate) fn read_answer(stream: &mut UnixStream) -> HttpResponse {
    let mut all = Vec::new();
    let mut buffer = [0; 1 << 16];
    // A connection reset after the response is not an error.
    while let Ok(count @ 1..) = stream.read(&mut buffer) {
        all.extend_from_slice(&buffer[..count]);
    }
    let text = String::from_utf8(all).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap_or((&text, ""));
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).unwrap_or(0);
    HttpResponse { status, head: head.to_lowercase(), body: body.to_owned() }
}

pub(crate) fn ids(list: &Value) -> Vec<String> {
    list.as_array().unwrap().iter().map(|item| item["id"].as_str().unwrap().to_owned()).collect()
}

pub(crate) fn wait(child: &mut Child) -> ExitStatus {
    let mut status = None;
    eventually("the process exits", || {
        status = child.try_wait().unwrap();
        status.is_some()
    });
    status.unwrap()
}

pub(crate) fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < DEADLINE, "timed out after {DEADLINE:?} waiting until {what}");
        // Most conditions run the CLI, which takes CPU time from the nodes, so a long wait polls less often.
        std::thread::sleep((began.elapsed() / 20).clamp(Duration::from_millis(10), Duration::from_millis(100)));
    }
}

pub(crate) fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Removes the cgroups that a killed node has left behind, given its data directory.
pub(crate) fn remove_groups(data: &Path) {
    let Ok(text) = std::fs::read(data.join("node.json")) else { return };
    let Ok(node) = serde_json::from_slice::<Value>(&text) else { return };
    let id = node["node"].as_str().unwrap_or_default().replace('-', "");
    let Some(name) = id.get(20..) else { return };
    let is_there = |root: &str| Path::new(root).join(format!("farfork-{name}")).exists();
    if ["/sys/fs/cgroup/pids", "/sys/fs/cgroup"].into_iter().any(is_there)
        && let Ok(groups) = vm::jail::cgroup::Groups::open(name)
    {
        groups.close();
    }
}
