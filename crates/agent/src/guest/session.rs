//! One connection: a greeting, then requests and their answers, one after the other.

use std::io;

use vsock::VsockStream;

use super::response::{answer, failed, refused};
use super::{Guest, dial, entries, etc, exec, files, gate, identity, programs, say};
use crate::protocol::{
    FrameError, FromAgent, LONG_MAX, Phase, REVISION, ToAgent, VERSION, decode, receive, receive_pieces, send,
};
use crate::sandbox::FileOrder;

/// Serves one connection until it ends.
pub(super) fn serve(guest: &Guest, mut stream: VsockStream) {
    match converse(guest, &mut stream) {
        // After a branch every connection ends like this.
        Ok(()) | Err(FrameError::Gone | FrameError::HandedOver) => {}
        Err(FrameError::Io(error)) if is_gone(&error) => {}
        Err(error) => say(&format!("a session ended: {error}")),
    }
}

fn is_gone(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, NotConnected};
    matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | NotConnected)
}

fn converse(guest: &Guest, stream: &mut VsockStream) -> Result<(), FrameError> {
    let ToAgent::Hello { version } = receive(stream)? else {
        return send(stream, &refused("the first message is Hello"));
    };
    send(stream, &FromAgent::Hello { version: VERSION, phase: guest.phase() })?;
    if version != VERSION {
        return send(stream, &refused(&format!("this agent speaks version {VERSION}, not {version}")));
    }
    loop {
        let request = match receive(stream)? {
            ToAgent::Long { bytes } => receive_long(stream, bytes)?,
            request => request,
        };
        serve_one(guest, stream, request)?;
    }
}

fn receive_long(stream: &mut VsockStream, bytes: u32) -> Result<ToAgent, FrameError> {
    let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
    if bytes > LONG_MAX {
        return Err(FrameError::TooLong { bytes });
    }
    decode(&receive_pieces(stream, bytes)?)
}

fn serve_one(guest: &Guest, stream: &mut VsockStream, request: ToAgent) -> Result<(), FrameError> {
    // Requests that run users' code are refused until the machine has its identity.
    let is_gated = guest.phase() != Phase::Running;
    let runs_users_code = matches!(
        request,
        ToAgent::Exec(_)
            | ToAgent::ExecAsImage(_)
            | ToAgent::StartMain(_)
            | ToAgent::Ask { .. }
            | ToAgent::AskStreaming { .. }
            | ToAgent::Put { .. }
            | ToAgent::Get { .. }
            | ToAgent::GetSparse { .. }
            | ToAgent::Spawn(_)
            | ToAgent::Tell { .. }
            | ToAgent::Dial { .. }
            | ToAgent::File(_)
    );
    if is_gated && runs_users_code {
        return send(stream, &refused("the machine waits in its gate: it has no identity yet"));
    }
    match request {
        ToAgent::Hello { .. } => send(stream, &FromAgent::Hello { version: REVISION, phase: guest.phase() }),
        ToAgent::Identity(new) => send(stream, &FromAgent::Ready(identity::apply(guest, &new))),
        ToAgent::Go => answer(stream, gate::open(guest)),
        ToAgent::Gate(rules) => match gate::close(guest, rules) {
            Ok(found) => send(stream, &FromAgent::Gated { found }),
            Err(error) => send(stream, &failed("closing the gate", &error)),
        },
        ToAgent::Exec(program) => exec::run(guest, stream, &program),
        ToAgent::ExecAsImage(program) => exec::run_as_image(guest, stream, program),
        ToAgent::Image(of_image) => {
            let is_first = guest.of_image.lock().replace(of_image).is_none();
            // A template that is derived from a machine keeps the name server that this had.
            if is_first
                && guest.machine.lock().is_none()
                && let Err(error) = etc::use_name_server()
            {
                say(&format!("the image keeps its name server: {error}"));
            }
            send(stream, &FromAgent::Done)
        }
        ToAgent::StartMain(program) => answer(stream, exec::start_main(guest, &program)),
        ToAgent::Ask { bytes } => exec::ask(guest, stream, bytes, false),
        ToAgent::AskStreaming { bytes } => exec::ask(guest, stream, bytes, true),
        ToAgent::OomKills => send(stream, &FromAgent::OomKills(guest.oom.kills())),
        ToAgent::Status { pid } => send(stream, &guest.reaper.failure_of(pid).map_or(FromAgent::Done, FromAgent::Exited)),
        ToAgent::Put { path } => files::put(stream, &path),
        ToAgent::Get { path } => files::get(stream, &path, false),
        ToAgent::GetSparse { path } => files::get(stream, &path, true),
        ToAgent::Spawn(spawn) => programs::spawn(guest, stream, spawn),
        ToAgent::Show(which) => programs::show(guest, stream, &which),
        ToAgent::Programs => programs::list(guest, stream),
        ToAgent::Tell { which, what } => programs::tell(guest, stream, &which, what),
        ToAgent::Dial { port } => dial::dial(stream, port),
        ToAgent::File(order) => entries::serve(stream, FileOrder { user: guest.user_called(order.user), ..order }),
        ToAgent::Address(address) => answer(stream, identity::set_address(&address)),
        ToAgent::Shutdown => answer(stream, gate::shut_down()),
        other => send(stream, &refused(&format!("{} is no request", name_of(&other)))),
    }
}

fn name_of(message: &ToAgent) -> &'static str {
    match message {
        ToAgent::Stdin(_) | ToAgent::StdinEnd => "input for nothing",
        ToAgent::Resize { .. } | ToAgent::Signal(_) => "a message to nothing",
        _ => "a piece of no stream",
    }
}
