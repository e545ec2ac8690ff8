//! Runs programs and code in this node's machines, and accesses their files, for the plain HTTP routes.

use std::sync::Arc;
use std::time::Duration;

use agent::client::{Evaluated, GuestError};
use agent::protocol::{Exec, Exit, Failed, FromAgent, LONG_MAX, PIECE, ToAgent};
use agent::sandbox::{Entry, FileOperation, FileOrder, NO_USER, ProgramAction, ProgramSelector, Spawn, VARIABLES};
use api::client::UNSAVED_ERRNO;
use api::wire::{DirectoryAnswer, EvalAnswer, EvalRequest, ExecAnswer, ExecRequest, FileEntry, FileQuery};
use api::{Caller, ErrorCode};
use membership::ServiceError;
use membership::{LocalNode, OperationError};
use rustix::fs::FileType;
use rustix::io::Errno;
use rustix::process::Signal;
use tokio::io::AsyncRead;
use tokio::sync::mpsc;
use types::MachineId;

use crate::guest::{self, Agent, AgentError};
use crate::locator::Locator;
use crate::output::{self, Output, Outputs};

/// Maximum size of `stdin`. The node keeps it in memory until the program has read it.
const STDIN_BYTES_MAX: usize = 1 << 20;
/// Timeout for a guest to start a program, or to respond to a short request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// Time that code gets to finish after it has been interrupted.
const INTERRUPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a closed connection waits for the reason of its machine's end.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
const INPUT_RETRY_DELAY: Duration = Duration::from_millis(20);
const INPUT_RETRY_DELAY_MAX: Duration = Duration::from_secs(1);
const LIST_BYTES_MAX: usize = 16 << 20;
const PATH_BYTES_MAX: usize = 4096;

type Sender = mpsc::Sender<Result<Output, OperationError>>;

/// Describes how a program has exited.
#[must_use]
pub fn exit_answer(exit: Exit) -> ExecAnswer {
    match exit {
        Exit::Status(status) => ExecAnswer { status: Some(status), ..ExecAnswer::default() },
        Exit::Signal(signal) => {
            ExecAnswer { status: Some(signal.saturating_add(128)), signal: Some(signal), ..ExecAnswer::default() }
        }
    }
}

/// Runs programs and accesses files in guests.
#[derive(derive_new::new)]
pub struct Programs {
    local: Arc<LocalNode>,
    locator: Arc<Locator>,
}

impl Programs {
    /// Starts a program.
    ///
    /// # Errors
    /// Fails if the caller has no such running machine on this node, or the program cannot be started.
    pub async fn exec(self: &Arc<Self>, caller: &Caller, given: &str, request: ExecRequest) -> Result<Outputs, OperationError> {
        let input = check(&request)?;
        self.start(self.local.service().machines().id_of(given, caller.tenant())?, request, input).await
    }

    /// Starts a program whose request has passed [`check`], which has returned `input`.
    pub(crate) async fn start(
        self: &Arc<Self>,
        id: MachineId,
        request: ExecRequest,
        input: Vec<u8>,
    ) -> Result<Outputs, OperationError> {
        let ExecRequest { command, env, cwd, user, timeout_ms, background, .. } = request;
        let mut agent = self.connect(id).await?;
        let (environment, has_input) = (env.into_iter().collect(), !input.is_empty());
        let program = Exec { arguments: command, environment, directory: cwd, user, has_input, ..Exec::default() };
        let starting = async {
            agent.spawn(Spawn { program, tag: None, deadline_ms: timeout_ms }).await?;
            let FromAgent::Started { pid } = agent.receiver.receive().await? else { return Err(GuestError::Unexpected) };
            Ok(pid)
        };
        let pid = self.in_time(id, starting, |_| ErrorCode::ProgramNotStarted).await?;
        let (sender, outputs) = mpsc::channel(1);
        let this = Arc::clone(self);
        if has_input {
            tokio::spawn(Arc::clone(self).feed(id, pid, input));
        }
        tokio::spawn(async move {
            let last = tokio::select! {
                held = this.locator.protector.hold(id), if background => held.map(|()| ExecAnswer::default()),
                exit = relay_program(&mut agent, &sender), if !background => explained(&this.local, id, exit).await,
                () = sender.closed(), if !background => {
                    let killed = this.tell(id, pid, [ProgramAction::Signal(Signal::KILL.as_raw())]).await;
                    return tracing::debug!(machine = %id, pid, ?killed, "killing a program whose client has disconnected");
                }
            };
            sender.send(last.map(|exit| Output::Exit(ExecAnswer { pid: Some(pid), ..exit }))).await.unwrap_or_default();
        });
        Ok(outputs)
    }

    /// Starts evaluating code in a machine's main process.
    ///
    /// # Errors
    /// Fails if the caller has no such running machine on this node, or the code is too long.
    pub async fn eval(&self, caller: &Caller, given: &str, request: EvalRequest) -> Result<Outputs, OperationError> {
        if request.timeout_ms == Some(0) {
            return Err(OperationError::Invalid("`timeout_ms` must be positive".to_owned()));
        }
        let (id, mut agent) = self.agent_of(caller, given).await?;
        let is_interruptible = self.in_time(id, agent.start_evaluation(&request.code, &[]), |_| ErrorCode::Guest).await?;
        let (sender, outputs) = mpsc::channel(1);
        let local = Arc::clone(&self.local);
        tokio::spawn(async move {
            let mut timed_out = false;
            let interrupting = async {
                let timeout = request.timeout_ms.map_or(Duration::MAX, Duration::from_millis);
                timed_out = tokio::time::timeout(timeout, sender.closed()).await.is_err();
                if is_interruptible {
                    agent.sender.send(&ToAgent::Signal(Signal::INT.as_raw())).await?;
                    tokio::time::sleep(INTERRUPT_TIMEOUT).await;
                }
                Ok(EvalAnswer { error: "the code was not interrupted, and still runs".to_owned(), ..EvalAnswer::default() })
            };
            let last = tokio::select! {
                result = relay_evaluation(&mut agent.receiver, &sender) => result,
                result = interrupting => result,
            };
            let last = last.map(|result| Output::Result(EvalAnswer { timed_out, ..result }));
            sender.send(explained(&local, id, last).await).await.unwrap_or_default();
        });
        Ok(outputs)
    }

    /// Opens a file. Returns the connection on which its content follows as `Data`, up to `Done`.
    ///
    /// # Errors
    /// Fails if the caller has no such running machine on this node, or the file cannot be opened.
    pub async fn open_file(&self, caller: &Caller, given: &str, file: FileQuery) -> Result<Agent, OperationError> {
        let request = self.file_request(caller, given, file, FileOperation::Read).await?;
        let (id, mut agent) = self.agent_of(caller, given).await?;
        match self.in_time(id, agent.round_trip(&request), file_code).await? {
            FromAgent::File(_) => Ok(agent),
            _ => Err(GuestError::Unexpected.into()),
        }
    }

    /// Writes a file, and creates its directories.
    ///
    /// # Errors
    /// Fails if the caller has no such running machine on this node, the content breaks off, or the guest cannot write it.
    pub async fn write_file(
        &self,
        caller: &Caller,
        given: &str,
        file: FileQuery,
        content: impl AsyncRead + Unpin,
    ) -> Result<FileEntry, OperationError> {
        if file.path.ends_with('/') {
            return Err(OperationError::new(ErrorCode::BadRequest, "`path` ends with a slash", "add the name of the file"));
        }
        let request = self.file_request(caller, given, file, FileOperation::Write { attributes: Vec::new() }).await?;
        let (id, mut agent) = self.agent_of(caller, given).await?;
        self.in_time(id, agent.check_revision(OLD_AGENT), file_code).await?;
        match guest::write_file(&mut agent, &request, content).await {
            Ok(entry) => Ok(file_view(entry)),
            Err(AgentError::Guest(GuestError::Failed(failed))) => Err(refusal(file_code(&failed), &failed)),
            Err(AgentError::Guest(error)) => Err(error.into()),
            Err(other) => Err(OperationError::Invalid(other.to_string())),
        }
    }

    /// Appends `NAME=VALUE` entries, each ending with a NUL, to the variables that all programs of a machine get.
    pub(crate) async fn add_variables(&self, id: MachineId, entries: &[u8]) -> Result<(), OperationError> {
        let mut agent = self.connect(id).await?;
        let adding = async {
            agent.check_revision(OLD_AGENT).await?;
            let variables = [&guest::variables(&mut agent).await?, entries].concat();
            let request = guest::file_request("0", VARIABLES, FileOperation::Write { attributes: Vec::new() });
            agent.sender.send(&request).await?;
            agent.sender.send_data(&variables).await?;

            // This precedes the reply, so that its save has the variables in both places. A machine that has ended needs none.
            let _ = self.local.service().remember_variables(id, &variables);
            agent.round_trip(&ToAgent::DataEnd).await.map(drop)
        };
        self.in_time(id, adding, file_code).await
    }

    /// Removes a file, or a directory with its contents. A missing path is no error.
    ///
    /// # Errors
    /// Fails if the caller has no such running machine on this node, or the guest cannot remove it.
    pub async fn remove_file(&self, caller: &Caller, given: &str, file: FileQuery) -> Result<(), OperationError> {
        let request = self.file_request(caller, given, file, FileOperation::Remove).await?;
        let (id, mut agent) = self.agent_of(caller, given).await?;
        self.in_time(id, agent.round_trip(&request), file_code).await.map(drop)
    }

    /// Lists a directory.
    ///
    /// # Errors
    /// Fails if the caller has no such running machine on this node, or the directory cannot be read.
    pub async fn list_directory(
        &self,
        caller: &Caller,
        given: &str,
        file: FileQuery,
    ) -> Result<DirectoryAnswer, OperationError> {
        let request = self.file_request(caller, given, file, FileOperation::List { depth: 1 }).await?;
        let (id, mut agent) = self.agent_of(caller, given).await?;
        let listing = async {
            let (mut entries, mut bytes) = (Vec::new(), 0);
            let mut message = agent.round_trip(&request).await?;
            while bytes < LIST_BYTES_MAX
                && let FromAgent::File(entry) = message
            {
                bytes += size_of::<FileEntry>() + entry.path.len() + entry.owner.len() + entry.group.len();
                bytes += entry.target.as_ref().map_or(0, String::len);
                entries.push(file_view(entry));
                message = agent.receiver.receive().await?;
            }
            Ok(DirectoryAnswer { entries, truncated: bytes >= LIST_BYTES_MAX })
        };
        self.in_time(id, listing, file_code).await
    }

    /// Connects to the agent of one of the caller's machines on this node.
    ///
    /// # Errors
    /// Fails if there is no such running machine.
    pub async fn agent_of(&self, caller: &Caller, given: &str) -> Result<(MachineId, Agent), OperationError> {
        let id = self.local.service().machines().id_of(given, caller.tenant())?;
        Ok((id, self.connect(id).await?))
    }

    async fn connect(&self, id: MachineId) -> Result<Agent, OperationError> {
        Ok(Agent::pipelined(self.locator.agent_for_user(self.local.id(), id).await?).await?)
    }

    /// Builds the agent request for an operation on a file.
    async fn file_request(
        &self,
        caller: &Caller,
        given: &str,
        file: FileQuery,
        operation: FileOperation,
    ) -> Result<ToAgent, OperationError> {
        let FileQuery { mut path, user, from_cwd } = file;
        if !(1..=PATH_BYTES_MAX).contains(&path.len()) {
            return Err(OperationError::Invalid(format!("`path` must have 1 to {PATH_BYTES_MAX} bytes")));
        }
        if from_cwd == Some(true) && guest::is_relative(&path) {
            let (id, agent) = self.agent_of(caller, given).await?;
            path = self.in_time(id, guest::in_working_directory(agent, user.clone(), &path), file_code).await?;
        }
        Ok(ToAgent::File(FileOrder { user, path, operation }))
    }

    /// Waits for a guest's response. `code` classifies a failure that the guest reports.
    async fn in_time<T>(
        &self,
        id: MachineId,
        request: impl Future<Output = Result<T, GuestError>>,
        code: fn(&Failed) -> ErrorCode,
    ) -> Result<T, OperationError> {
        match tokio::time::timeout(RESPONSE_TIMEOUT, request).await.map_err(late)? {
            Err(GuestError::Failed(failed)) => Err(refusal(code(&failed), &failed)),
            // An agent closes the connection if it does not know a request.
            Err(GuestError::Gone) => {
                wait_for_exit(&self.local, id).await?;
                let mut agent = self.connect(id).await?;
                tokio::time::timeout(RESPONSE_TIMEOUT, agent.check_revision(OLD_AGENT)).await.map_err(late)??;
                Err(GuestError::Gone.into())
            }
            other => Ok(other?),
        }
    }

    async fn feed(self: Arc<Self>, id: MachineId, pid: i32, input: Vec<u8>) {
        let pieces: Vec<ProgramAction> = input.chunks(PIECE).map(|piece| ProgramAction::Input(piece.to_vec())).collect();
        // A program may exit without reading its input.
        if let Err(error) = self.tell(id, pid, pieces.into_iter().chain([ProgramAction::InputEnd])).await {
            tracing::debug!(machine = %id, pid, %error, "cannot send a program all of its input");
        }
    }

    async fn tell(
        &self,
        id: MachineId,
        pid: i32,
        actions: impl IntoIterator<Item = ProgramAction>,
    ) -> Result<(), OperationError> {
        let mut agent = self.connect(id).await?;
        send_actions(&mut agent, pid, actions).await
    }
}

/// Replaces the error of a closed connection with the reason why the machine has ended, if it has.
async fn explained<T>(local: &LocalNode, id: MachineId, outcome: Result<T, GuestError>) -> Result<T, OperationError> {
    if matches!(outcome, Err(GuestError::Gone)) {
        wait_for_exit(local, id).await?;
    }
    Ok(outcome?)
}

/// Fails with the reason of a machine's end. The node learns of that only after the machine's connections have closed.
async fn wait_for_exit(local: &LocalNode, id: MachineId) -> Result<(), OperationError> {
    let waiting = async {
        loop {
            // A pause, a move and a rollback kill the worker too, but hold the lock until the machine is gone or runs again.
            let guard = local.lock_machine(id).await;
            match local.service().machines().known(id) {
                None => return Ok(()),
                Some(machine) if machine.exit.is_some() => return local.service().machines().running(id).map(drop),
                Some(_) => drop(guard),
            }
            tokio::time::sleep(crate::POLL_INTERVAL).await;
        }
    };
    Ok(tokio::time::timeout(EXIT_TIMEOUT, waiting).await.unwrap_or(Ok(()))?)
}

/// Sends actions to a program. Each response has a timeout, but the program may take any time to read its input.
async fn send_actions(
    agent: &mut Agent,
    pid: i32,
    actions: impl IntoIterator<Item = ProgramAction>,
) -> Result<(), OperationError> {
    for what in actions {
        let request = ToAgent::Tell { which: ProgramSelector::Pid(pid), what };
        let began = tokio::time::Instant::now();
        loop {
            match tokio::time::timeout(RESPONSE_TIMEOUT, agent.round_trip(&request)).await.map_err(late)? {
                Err(GuestError::Failed(failed)) if failed.errno == Errno::AGAIN.raw_os_error() => {}
                result => break result.map(drop)?,
            }
            tokio::time::sleep((began.elapsed() / 10).clamp(INPUT_RETRY_DELAY, INPUT_RETRY_DELAY_MAX)).await;
        }
    }
    Ok(())
}

fn late(_: tokio::time::error::Elapsed) -> OperationError {
    OperationError::new(ErrorCode::Guest, "the guest did not respond in time", "see `farfork logs ID`")
}

/// Validates a request to run a program, and returns the program's input.
pub(crate) fn check(request: &ExecRequest) -> Result<Vec<u8>, OperationError> {
    let ExecRequest { command, env, cwd, user, timeout_ms, stdin, encoding, .. } = request;
    if command.is_empty() || *timeout_ms == Some(0) || env.keys().any(|name| name.is_empty() || name.contains('=')) {
        let message = "`command` needs a program, `timeout_ms` must be positive, and a variable's name cannot contain `=`";
        return Err(OperationError::Invalid(message.to_owned()));
    }

    // No agent accepts more, and the request would stay in memory while a guest is slow.
    let texts = command.iter().chain(env.keys()).chain(env.values()).chain(cwd).chain(user);
    if texts.map(|text| text.len() + 1).sum::<usize>() > LONG_MAX {
        return Err(GuestError::TooLong.into());
    }

    let input = stdin.as_deref().unwrap_or_default();
    if input.len() > STDIN_BYTES_MAX {
        return Err(OperationError::new(ErrorCode::BodyTooLarge, "`stdin` is larger than 1 MiB", "upload the input as a file"));
    }
    output::decode(input, *encoding)
}

const OLD_AGENT: &str = "cannot run programs or access files over plain HTTP";

async fn relay_program(agent: &mut Agent, sender: &Sender) -> Result<ExecAnswer, GuestError> {
    loop {
        let output = match agent.receiver.receive().await? {
            FromAgent::Stdout(bytes) => Output::Bytes(0, bytes),
            FromAgent::Stderr(bytes) => Output::Bytes(1, bytes),
            FromAgent::Exited(exit) => return Ok(exit_answer(exit)),
            FromAgent::Overdue => {
                return Ok(ExecAnswer { timed_out: true, ..exit_answer(Exit::Signal(Signal::KILL.as_raw())) });
            }
            _ => return Err(GuestError::Unexpected),
        };
        sender.send(Ok(output)).await.unwrap_or_default();
    }
}

async fn relay_evaluation(
    receiver: &mut agent::client::AgentReceiver<impl AsyncRead>,
    sender: &Sender,
) -> Result<EvalAnswer, GuestError> {
    loop {
        let output = match receiver.receive().await? {
            FromAgent::Stdout(bytes) => Output::Bytes(0, bytes),
            FromAgent::Stderr(bytes) => Output::Bytes(1, bytes),
            FromAgent::Reply { bytes } => {
                let mut collected = Vec::new();
                let collect = |is_stderr: bool, bytes: &[u8]| collected.push(Output::Bytes(is_stderr.into(), bytes.to_vec()));
                let Evaluated { ok, value, error, traceback, .. } =
                    Evaluated::parse(&receiver.main_reply(bytes).await?, collect)?;
                for output in collected {
                    sender.send(Ok(output)).await.unwrap_or_default();
                }
                return Ok(EvalAnswer { ok, value, error, traceback, ..EvalAnswer::default() });
            }
            _ => return Err(GuestError::Unexpected),
        };
        sender.send(Ok(output)).await.unwrap_or_default();
    }
}

/// An operation that has failed inside a guest.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct GuestRefusal {
    code: ErrorCode,
    message: String,
    remedy: &'static str,
    errno: i32,
}

impl ServiceError for GuestRefusal {
    fn code(&self) -> ErrorCode {
        self.code
    }

    fn remedy(&self) -> &str {
        self.remedy
    }

    fn errno(&self) -> Option<i32> {
        Some(self.errno).filter(|errno| *errno != 0)
    }
}

fn refusal(code: ErrorCode, failed: &Failed) -> OperationError {
    let (message, remedy) = match failed.errno {
        UNSAVED_ERRNO => return GuestError::Failed(failed.clone()).into(),
        NO_USER => ("the guest has no such user or group".to_owned(), "name one of its /etc/passwd, or give a UID"),
        errno if errno == Errno::NOSPC.raw_os_error() => {
            ("the guest's disk is full".to_owned(), "remove files in the machine, or use a larger disk")
        }
        _ => (format!("{:.1000}", failed.message), "check the path, the user and the directory"),
    };
    OperationError::Service(Arc::new(GuestRefusal { code, message, remedy, errno: failed.errno }))
}

fn file_code(failed: &Failed) -> ErrorCode {
    match failed.errno {
        NO_USER => ErrorCode::BadRequest,
        errno if errno == Errno::NOENT.raw_os_error() => ErrorCode::UnknownFile,
        _ => ErrorCode::Guest,
    }
}

fn file_view(Entry { path, mode, size, owner, group, modified_s, modified_ns, target, .. }: Entry) -> FileEntry {
    let kind = match FileType::from_raw_mode(mode) {
        _ if target.is_some() => "symlink",
        FileType::RegularFile => "file",
        FileType::Directory => "directory",
        _ => "other",
    };
    let modified_unix_ms = modified_s.saturating_mul(1000).saturating_add((modified_ns / 1_000_000).into());
    FileEntry { path, kind: kind.to_owned(), mode: mode & 0o7777, size, owner, group, modified_unix_ms, target }
}

#[cfg(test)]
mod tests {
    use agent::protocol::{Phase, VERSION, send};
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[test]
    fn large_requests_are_refused_before_a_guest_is_asked() {
        let request = |argument_bytes, stdin_bytes| {
            let fields = serde_json::json!({ "command": ["x".repeat(argument_bytes)], "stdin": "x".repeat(stdin_bytes) });
            check(&serde_json::from_value(fields).unwrap()).map(|input| input.len()).map_err(|error| error.to_string())
        };

        assert_eq!(request(3 << 20, STDIN_BYTES_MAX), Ok(STDIN_BYTES_MAX));
        assert!(request(1, STDIN_BYTES_MAX + 1).unwrap_err().contains("`stdin` is larger"));
        assert!(request(LONG_MAX + 1, 0).unwrap_err().contains("exceed"));
    }

    #[tokio::test(start_paused = true)]
    async fn input_waits_for_a_program_that_reads_it_late() {
        let mut responses = Vec::new();
        send(&mut responses, &FromAgent::Hello { version: VERSION, phase: Phase::Running }).unwrap();
        let is_full = FromAgent::Failed(Failed { message: String::new(), errno: Errno::AGAIN.raw_os_error() });
        std::iter::repeat_n(&is_full, 500).chain([&FromAgent::Done]).for_each(|next| send(&mut responses, next).unwrap());
        let (ours, mut guest) = tokio::io::duplex(1 << 20);
        guest.write_all(&responses).await.unwrap();
        let mut agent = Agent::pipelined(Box::new(ours)).await.unwrap();
        let began = tokio::time::Instant::now();
        send_actions(&mut agent, 7, [ProgramAction::Input(vec![1])]).await.unwrap();
        assert!(began.elapsed() > RESPONSE_TIMEOUT);
    }
}
