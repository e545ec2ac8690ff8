//! Runs further programs in containers.

use std::sync::Arc;

use agent::protocol::workload::WorkloadRequest;
use agent::protocol::{FromAgent, ToAgent};
use agent::sandbox::{ProgramSelector, Spawn};
use bollard_stubs::models::{ExecConfig, ExecStartConfig};
use hyper::StatusCode;
use serde_json::json;
use tokio::sync::mpsc;

use super::detach_keys::DetachKeys;
use super::streams::{forward_input, resize_program};
use super::{binds, follower, machine};
use crate::container_record::{Container, Status, find, given, shown_pid, terminal_size, variables};
use crate::engine::{Engine, Exec};
use crate::error::{Error, Result};
use crate::guest::{self, Guest, KILLED};
use crate::http::{self, Call, Response, Sink};
use crate::records::new_id;
use crate::times;

async fn usable(engine: &Arc<Engine>, given: &str) -> Result<Container> {
    let container = follower::find_current(engine, given).await?.value;
    container.check_has_program()?;
    if container.status == Status::Paused {
        return Err(Error::conflict(format!("Container {given} is paused, unpause the container before exec")));
    }
    Ok(container)
}

/// Changes an exec, and returns it as it was.
fn change(engine: &Engine, id: &str, change: impl FnOnce(&mut Exec)) -> Result<Exec> {
    let mut execs = engine.execs.lock();
    let exec = execs.get_mut(id).ok_or_else(|| Error::not_found(format!("No such exec instance: {id:.64}")))?;
    let old = exec.clone();
    change(exec);
    Ok(old)
}

pub(crate) async fn create(engine: &Arc<Engine>, given: &str, mut call: Call) -> Result<Response> {
    let config: ExecConfig = call.json().await?;
    if config.cmd.as_ref().is_none_or(Vec::is_empty) {
        return Err(Error::invalid("No exec command specified"));
    }
    DetachKeys::parse(config.detach_keys.as_deref())?;

    let container = usable(engine, given).await?.id;
    let id = new_id();
    let exec = Exec { container, config, is_started: false, pid: 0, exit_code: None, changed_ns: times::now() };
    engine.execs.lock().insert(id.clone(), exec);
    Ok(http::json(StatusCode::CREATED, &json!({"Id": id})))
}

pub(crate) async fn start(engine: &Arc<Engine>, id: &str, mut call: Call) -> Result<Response> {
    let options: ExecStartConfig = call.json().await?;
    let container = usable(engine, &change(engine, id, |_| {})?.container).await?;
    let mut guest = machine::connect(engine, &container).await?;
    let Exec { config, is_started, .. } = change(engine, id, |exec| exec.is_started = true)?;
    if is_started {
        return Err(Error::conflict(format!("exec command {id} has already been started")));
    }
    let (is_detached, has_terminal) = (options.detach == Some(true), config.tty == Some(true));
    let mut program = container.program(config.cmd.clone().unwrap_or_default());
    program.environment.extend(variables(config.env.as_deref()));
    program.user = given(&config.user).or(program.user);
    program.directory = given(&config.working_dir).or(program.directory);
    program.terminal = has_terminal.then(|| terminal_size(options.console_size.as_deref().or(config.console_size.as_deref())));
    program.has_input = config.attach_stdin == Some(true) && !is_detached;
    let (name, has_input) = (program.arguments.first().cloned().unwrap_or_default(), program.has_input);
    let keys = has_terminal.then_some(DetachKeys::parse(config.detach_keys.as_deref())?);

    let spawn = Spawn { program, tag: None, deadline_ms: None };
    let request = if config.privileged == Some(true) && guest::can_confine(&mut guest).await? {
        ToAgent::Workload(WorkloadRequest::SpawnPrivileged(spawn))
    } else if guest::is_current(&mut guest).await? {
        ToAgent::Workload(WorkloadRequest::Spawn(spawn))
    } else {
        ToAgent::Spawn(spawn)
    };
    let started = match guest::ask(&mut guest, request).await {
        Ok(FromAgent::Started { pid }) => change(engine, id, |exec| exec.pid = pid).map(|_| pid),
        other => Err(other.err().unwrap_or_else(guest::unexpected)),
    };
    let started = started.map_err(|error| guest::start_failure(&name, &error));
    let started = started.map_err(|(code, message)| (code, format!("OCI runtime exec failed: exec failed: {message}")));
    let (engine, id) = (Arc::clone(engine), id.to_owned());
    let finish = move |engine: &Engine, code| {
        drop(change(engine, &id, |exec| (exec.exit_code, exec.changed_ns) = (Some(code), times::now())))
    };
    if let (Err((code, message)), true) = (&started, is_detached) {
        finish(&engine, *code);
        return Err(Error::failed(message));
    }
    // Whether output has frames depends on this request, and whether the program has a terminal on the earlier one.
    let is_raw = options.tty == Some(true);
    let (response, sink, input) = if is_detached {
        (http::empty(StatusCode::OK), None, mpsc::channel(1).1)
    } else {
        let (response, sink, input) = call.streams(is_raw);
        (response, Some(sink), input)
    };
    let output = Printer {
        sink: sink.into(),
        is_raw,
        wants: [config.attach_stdout, config.attach_stderr].map(|flag| flag == Some(true)),
    };
    tokio::spawn(async move {
        let code = match started {
            Err((code, message)) => {
                output.print(false, format!("{message}\r\n").as_bytes()).await;
                code
            }
            Ok(pid) => {
                let feeding = async {
                    let which = ProgramSelector::Pid(pid);
                    if has_input && forward_input(&engine, &container, which, input, keys, !has_terminal).await {
                        output.close().await;
                    }
                    std::future::pending().await
                };
                tokio::select! {
                    code = relay(guest, &output) => code,
                    code = feeding => code,
                }
            }
        };
        machine::warn_if_avx_is_missing(&engine, &container, code).await;
        binds::copy_back_while_running(&engine, &container).await;

        // Clients ask for the exit code, and read the files, as soon as the output ends.
        finish(&engine, code);
        drop(output);
    });
    Ok(response)
}

struct Printer {
    sink: tokio::sync::Mutex<Option<Sink>>,
    is_raw: bool,
    /// Whether standard output and standard error are wanted.
    wants: [bool; 2],
}

impl Printer {
    /// Disconnects the client. The program keeps running.
    async fn close(&self) {
        self.sink.lock().await.take();
    }

    /// Sends output. The program keeps running if its client has disconnected.
    async fn print(&self, is_stderr: bool, bytes: &[u8]) {
        if let Some(sink) = self.sink.lock().await.as_ref().filter(|_| self.wants[usize::from(is_stderr)]) {
            sink.output(self.is_raw, is_stderr, bytes).await.unwrap_or_default();
        }
    }
}

/// Forwards a program's output, and returns its exit code.
async fn relay(mut guest: Guest, output: &Printer) -> i32 {
    loop {
        match guest.receiver.receive().await {
            Ok(FromAgent::Stdout(bytes) | FromAgent::Terminal(bytes)) => output.print(false, &bytes).await,
            Ok(FromAgent::Stderr(bytes)) => output.print(true, &bytes).await,
            Ok(FromAgent::Exited(exit)) => return exit.code(),
            _ => {
                output
                    .print(
                        true,
                        b"farfork: the connection to the container was lost: it was removed, paused or moved, or its node failed\n",
                    )
                    .await;
                return KILLED;
            }
        }
    }
}

pub(crate) async fn resize(engine: &Engine, id: &str, call: &Call) -> Result<Response> {
    let exec = change(engine, id, |_| {})?;
    if exec.pid == 0 {
        return Err(Error::conflict(format!("exec command {id} has not been started")));
    }
    resize_program(engine, &find(engine, &exec.container).await?.value, ProgramSelector::Pid(exec.pid), call).await
}

pub(crate) fn inspect(engine: &Engine, id: &str) -> Result<Response> {
    let Exec { container, config, is_started, pid, exit_code, .. } = change(engine, id, |_| {})?;
    let command = config.cmd.unwrap_or_default();
    Ok(http::ok(&json!({
        "ID": id, "ContainerID": container, "Running": is_started && exit_code.is_none(), "ExitCode": exit_code, "Pid": shown_pid(pid),
        "OpenStdin": config.attach_stdin == Some(true), "OpenStdout": config.attach_stdout == Some(true),
        "OpenStderr": config.attach_stderr == Some(true), "CanRemove": false, "DetachKeys": config.detach_keys.unwrap_or_default(),
        "ProcessConfig": {
            "entrypoint": command.first(), "arguments": command.get(1..), "tty": config.tty == Some(true),
            "privileged": config.privileged == Some(true), "user": config.user.unwrap_or_default(),
        },
    })))
}
