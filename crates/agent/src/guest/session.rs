//! Serves one connection: a handshake, then one request at a time.

use std::io;

use types::volume::Mount;
use vsock::VsockStream;

use super::controls::Inbox;
use super::response::{failed, refused, respond};
use super::volumes::Fill;
use super::{Guest, build, commands, compare, entries, etc, exec, files, gate, identity, log, ports, programs, workload};
use crate::compare::CompareRequest;
use crate::protocol::{
    DISCONNECT, FrameError, FromAgent, Identity, LONG_MAX, Outcome, Phase, REVISION, STEPS_MAX, Step, ToAgent, VERSION,
    WAIT_FOR_GO, decode, receive, receive_pieces, send,
};
use crate::sandbox::FileOrder;

/// Serves one connection until it ends.
pub(super) fn serve(guest: &Guest, mut stream: VsockStream) {
    match serve_requests(guest, &mut stream) {
        // A lost connection is not worth logging: after a branch, the child loses all of its connections.
        Ok(()) | Err(FrameError::Gone | FrameError::HandedOver) => {}
        Err(FrameError::Io(error)) if is_gone(&error) => {}
        Err(error) => log(&format!("session failed: {error}")),
    }
}

fn is_gone(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, NotConnected};
    matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | NotConnected)
}

fn serve_requests(guest: &Guest, stream: &mut VsockStream) -> Result<(), FrameError> {
    'handshake: loop {
        let ToAgent::Hello { version } = receive(stream)? else {
            return send(stream, &refused("the first message must be Hello"));
        };
        send(stream, &FromAgent::Hello { version: VERSION, phase: guest.phase() })?;
        if version != VERSION {
            return send(stream, &refused(&format!("this agent uses protocol version {VERSION}, not {version}")));
        }

        let mut inbox = None;
        loop {
            match receive(stream)? {
                ToAgent::QuietTime => return send(stream, &super::quiet::report(guest)),
                ToAgent::Identity(new) => {
                    if take_identity(guest, stream, &new)? {
                        continue 'handshake;
                    }
                }
                ToAgent::Long { bytes } => {
                    let request = receive_long(stream, bytes)?;
                    serve_one(guest, stream, &mut inbox, request)?;
                }
                request => serve_one(guest, stream, &mut inbox, request)?,
            }
        }
    }
}

/// Applies an identity and reports its steps. Returns whether the connection begins anew.
fn take_identity(guest: &Guest, stream: &mut VsockStream, new: &Identity) -> Result<bool, FrameError> {
    guest.trust.remove_unless_for(new.id);
    let mut steps = identity::apply(guest, new);

    let has_failed = steps.iter().any(|step| matches!(step.outcome, Outcome::Failed(_)));
    let mut skips = |name: &str| {
        let is_skipped = steps.len() < STEPS_MAX && new.without.iter().any(|step| step == name);
        steps.extend(is_skipped.then(|| Step { name: name.to_owned(), took_us: 0, outcome: Outcome::Done }));
        is_skipped
    };

    if guest.phase() == Phase::Ready
        && !has_failed
        && skips(WAIT_FOR_GO)
        && let Err(error) = gate::open(guest)
    {
        return send(stream, &failed("opening the gate", &error)).map(|()| false);
    }

    let begins_anew = guest.phase() == Phase::Running && skips(DISCONNECT);
    send(stream, &FromAgent::Ready(steps)).map(|()| begins_anew)
}

fn receive_long(stream: &mut VsockStream, bytes: u32) -> Result<ToAgent, FrameError> {
    let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
    if bytes > LONG_MAX {
        return Err(FrameError::TooLong { bytes });
    }
    decode(&receive_pieces(stream, bytes)?)
}

fn serve_one<'a>(
    guest: &'a Guest,
    stream: &mut VsockStream,
    inbox: &mut Option<Inbox<'a>>,
    request: ToAgent,
) -> Result<(), FrameError> {
    // Requests that run user code are rejected until the machine has its identity. From then on, the host may run a command
    // before it opens the gate, to warm up a spare child.
    let is_gated = match guest.phase() {
        Phase::Gated => true,
        Phase::Ready => !matches!(request, ToAgent::Exec(_)),
        Phase::Running => false,
    };
    let runs_user_code = matches!(
        request,
        ToAgent::Exec(_)
            | ToAgent::ExecAsImage(_)
            | ToAgent::StartMain(_)
            | ToAgent::StartCommand(_)
            | ToAgent::FinishMounts
            | ToAgent::Ask { .. }
            | ToAgent::AskStreaming { .. }
            | ToAgent::Put { .. }
            | ToAgent::Get { .. }
            | ToAgent::GetSparse { .. }
            | ToAgent::GetLinked { .. }
            | ToAgent::Spawn(_)
            | ToAgent::Tell { .. }
            | ToAgent::Tunnel
            | ToAgent::File(_)
            | ToAgent::Build(_)
            | ToAgent::Workload(_)
    );
    if is_gated && runs_user_code {
        return send(stream, &refused("the machine is not ready: it has not received its identity yet"));
    }
    match request {
        ToAgent::Hello { .. } => send(stream, &FromAgent::Hello { version: REVISION, phase: guest.phase() }),
        ToAgent::Go => respond(stream, gate::open(guest)),
        ToAgent::Gate(rules) => match guest.trust.remove().and_then(|()| gate::close(guest, rules)) {
            Ok(found) => send(stream, &FromAgent::Gated { found }),
            Err(error) => send(stream, &failed("closing the gate", &error)),
        },
        ToAgent::Exec(program) => exec::run(guest, stream, inbox.as_ref(), &program),
        ToAgent::ExecAsImage(program) => exec::run_as_image(guest, stream, inbox.as_ref(), program),
        ToAgent::NameSession(name) => match guest.controls.open(name) {
            Ok(opened) => {
                *inbox = Some(opened);
                send(stream, &FromAgent::Done)
            }
            Err(error) => send(stream, &failed("naming the session", &error)),
        },
        ToAgent::Control { session, control } => respond(stream, guest.controls.deliver(session, control)),
        ToAgent::Image(of_image) => {
            let is_first = guest.of_image.lock().replace(of_image).is_none();
            // Replace the container image's DNS server only in a freshly booted guest. A template that is derived from a
            // running machine keeps that machine's DNS configuration.
            if is_first
                && guest.machine.lock().is_none()
                && let Err(error) = etc::use_name_server()
            {
                log(&format!("cannot set the DNS server, keeping the image's: {error}"));
            }
            send(stream, &FromAgent::Done)
        }
        ToAgent::StartMain(program) => respond(stream, exec::start_main(guest, &program)),
        ToAgent::Ask { bytes } => exec::forward_to_main(guest, stream, bytes, false),
        ToAgent::AskStreaming { bytes } => exec::forward_to_main(guest, stream, bytes, true),
        ToAgent::OomKills => send(stream, &FromAgent::OomKills(guest.oom.kills())),
        ToAgent::Status { pid } => send(stream, &guest.reaper.failure_of(pid).map_or(FromAgent::Done, FromAgent::Exited)),
        ToAgent::Put { path } => files::put(stream, &path),
        ToAgent::Get { path } => files::get(stream, &path, files::PLAIN),
        ToAgent::GetSparse { path } => files::get(stream, &path, files::SPARSE),
        ToAgent::GetLinked { path } => files::get(stream, &path, files::LINKED),
        ToAgent::Spawn(spawn) => programs::spawn(guest, stream, spawn),
        ToAgent::Show(which) => programs::show(guest, stream, &which, false),
        ToAgent::Replay(which) => programs::show(guest, stream, &which, true),
        ToAgent::Workload(request) => workload::serve(guest, stream, request),
        ToAgent::Programs => programs::list(guest, stream),
        ToAgent::Tell { which, what } => programs::tell(guest, stream, &which, what),
        ToAgent::Tunnel => ports::serve(guest, stream),
        ToAgent::File(order) => entries::serve(stream, FileOrder { user: guest.resolve_user(order.user), ..order }),
        ToAgent::InspectFile(order) => entries::serve(stream, order),
        ToAgent::Build(request) => build::serve(guest, stream, request),
        ToAgent::Compare(CompareRequest::Volumes) => guest.trust.suspended(|| list_comparable_volumes(guest, stream)),
        ToAgent::Compare(request) => guest.trust.suspended(|| compare::serve(guest, stream, request)),
        ToAgent::TrustAuthority { machine, certificate } => guest.trust.serve(stream, machine, &certificate),
        ToAgent::Address(address) => respond(stream, identity::set_address(guest, &address)),
        ToAgent::DropCaches => respond(stream, guest.page_cache.drop_if_grown()),
        ToAgent::ImageVolumes(paths) => {
            guest.commands.set_image_volumes(paths);
            send(stream, &FromAgent::Done)
        }
        ToAgent::StartCommand(program) => commands::start(guest, stream, program),
        ToAgent::PrepareMounts(mounts) => respond(stream, guest.commands.prepare_mounts(&mounts)),
        ToAgent::MountVolume { slot, mount } => {
            let fill = if guest.commands.is_taken_over(&mount.path) { Fill::UnlessBare } else { Fill::Never };
            respond(stream, mount_volume(guest, slot, &mount, fill))
        }
        ToAgent::AttachVolume { slot, mount, fill } => {
            respond(stream, mount_volume(guest, slot, &mount, if fill { Fill::Always } else { Fill::Never }))
        }
        ToAgent::DetachVolume { path } => respond(stream, guest.workload.while_unused(&path, || guest.volumes.unmount(&path))),
        ToAgent::HoldVolumes => guest.volumes.hold(stream),
        ToAgent::FinishMounts => commands::finish_mounts(guest, stream),
        ToAgent::FreezeVolumes => respond(stream, guest.volumes.freeze()),
        ToAgent::Shutdown => respond(stream, gate::shut_down(guest)),
        other => send(stream, &refused(&format!("unexpected message: {}", name_of(&other)))),
    }
}

fn mount_volume(guest: &Guest, slot: u8, mount: &Mount, fill: Fill) -> io::Result<()> {
    guest.volumes.mount(slot, mount, fill)?;
    guest.changes.add_volume(mount)
}

/// Lists the `cow` volumes that are still attached. A later volume may have the path and the device of a detached one.
fn list_comparable_volumes(guest: &Guest, stream: &mut VsockStream) -> Result<(), FrameError> {
    match postcard::to_vec(&guest.volumes.attached_among(&guest.changes.volumes())) {
        Ok(list) => send(stream, &FromAgent::Data(list)),
        Err(error) => respond(stream, Err(io::Error::other(error))),
    }
}

fn name_of(message: &ToAgent) -> &'static str {
    match message {
        ToAgent::Stdin(_) | ToAgent::StdinEnd => "input without a running program",
        ToAgent::Resize { .. } | ToAgent::Signal(_) => "a resize or signal without a running program",
        _ => "data outside a stream",
    }
}
