//! Spawned programs, which outlive their connections. They can be listed, attached to and controlled even after a fork, which
//! loses all connections. Each has its own thread, its [keeper](super::keeper).

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard};
use rustix::event::{EventfdFlags, eventfd};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process_group};
use vsock::VsockStream;

use super::history::History;
use super::isolation::Isolation;
use super::keeper::{Keeper, Log};
use super::response::{failed, respond};
use super::{Guest, exec, paths};
use crate::protocol::{FrameError, FromAgent, send};
use crate::sandbox::{ProgramAction, ProgramSelector, Running, Spawn};
use crate::sys;

/// Number of exited programs whose status is remembered.
const ENDED_MAX: usize = 64;
/// Maximum size of the output that is kept of those programs together.
const ENDED_OUTPUT_BYTES_MAX: usize = 2 << 20;
/// Maximum bytes of unread input that are buffered for one spawned program.
const INPUT_MAX: usize = 1 << 20;

/// The running and recently exited programs.
#[derive(Default)]
pub(super) struct Programs(Mutex<Table>);

#[derive(Default)]
struct Table {
    running: BTreeMap<i32, Arc<ProgramHandle>>,
    ended: VecDeque<Ended>,
}

#[derive(Clone)]
struct Ended {
    info: Running,
    end: FromAgent,
    history: History,
}

/// The handle through which sessions reach a running program.
pub(super) struct ProgramHandle {
    info: Running,
    has_input: bool,
    is_workload: bool,
    orders: Mutex<Vec<Order>>,
    /// An eventfd that wakes the keeper.
    pub(super) wakeup: OwnedFd,
    /// Bytes of input that the program has not read.
    pub(super) unread: AtomicUsize,
}

/// A command from a session to the thread that supervises a spawned program (its keeper).
pub(super) enum Order {
    Show { stream: VsockStream, replays: bool },
    Input(Vec<u8>),
    InputEnd,
    Resize { rows: u16, columns: u16 },
}

impl ProgramHandle {
    pub(super) fn has_tag(&self) -> bool {
        self.info.tag.is_some()
    }

    /// Takes the queued commands.
    pub(super) fn orders(&self) -> Vec<Order> {
        std::mem::take(&mut *self.orders.lock())
    }

    fn order(&self, order: Order) -> io::Result<()> {
        self.orders.lock().push(order);
        rustix::io::write(&self.wakeup, &1_u64.to_ne_bytes())?;
        Ok(())
    }
}

impl Programs {
    /// Records a program's exit and returns its remaining queued commands. No commands are queued after this.
    pub(super) fn ended(&self, handle: &ProgramHandle, end: &FromAgent, history: History) -> Vec<Order> {
        let mut table = self.lock();
        table.running.remove(&handle.info.pid);
        table.ended.push_back(Ended { info: handle.info.clone(), end: end.clone(), history });
        if table.ended.len() > ENDED_MAX {
            table.ended.pop_front();
        }

        let mut room_bytes = ENDED_OUTPUT_BYTES_MAX;
        for ended in table.ended.iter_mut().rev() {
            room_bytes -= ended.history.shrink_to(room_bytes);
        }
        handle.orders()
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock()
    }
}

impl Table {
    fn find(&self, which: &ProgramSelector) -> io::Result<&Arc<ProgramHandle>> {
        let found = match which {
            ProgramSelector::Pid(pid) => self.running.get(pid),
            ProgramSelector::Tag(tag) => self.running.values().rfind(|handle| handle.info.tag.as_ref() == Some(tag)),
        };
        found.ok_or_else(|| Errno::SRCH.into())
    }

    fn find_ended(&self, which: &ProgramSelector) -> Option<&Ended> {
        self.ended.iter().rfind(|Ended { info, .. }| match which {
            ProgramSelector::Pid(pid) => info.pid == *pid,
            ProgramSelector::Tag(tag) => info.tag.as_ref() == Some(tag),
        })
    }
}

/// Starts a program and hands this connection over to its keeper.
pub(super) fn spawn(guest: &Guest, stream: &mut VsockStream, spawn: Spawn) -> Result<(), FrameError> {
    spawn_isolated(guest, stream, spawn, &Isolation::default())
}

/// Like [`spawn`], for a program of a container.
pub(super) fn spawn_isolated(
    guest: &Guest,
    stream: &mut VsockStream,
    spawn: Spawn,
    isolation: &Isolation,
) -> Result<(), FrameError> {
    match stream.try_clone().and_then(|viewer| begin(guest, Some(viewer), spawn, isolation)) {
        Ok(_) => Err(FrameError::HandedOver),
        Err(error) => send(stream, &failed("", &error)),
    }
}

/// Starts a program, and returns its PID. Without a viewer it is the workload.
pub(super) fn begin(guest: &Guest, viewer: Option<VsockStream>, spawn: Spawn, isolation: &Isolation) -> io::Result<i32> {
    let Spawn { mut program, tag, deadline_ms } = spawn;
    let info = (program.arguments.clone(), program.environment.clone(), program.directory.clone());
    program.directory = program.directory.or_else(|| guest.of_image()?.directory);
    program.user = guest.resolve_user(program.user);
    let home = paths::of_user(program.user.as_deref())?;
    let default = if home.path("").is_dir() { "" } else { "/" };
    let directory = home.path(program.directory.as_deref().unwrap_or(default));
    if !isolation.metadata(&directory).is_ok_and(|metadata| metadata.is_dir()) {
        return Err(io::Error::new(io::ErrorKind::NotFound, format!("cwd '{}' does not exist", directory.display())));
    }
    program.directory = Some(directory.to_string_lossy().into_owned());
    let log = viewer.is_none().then(|| -> Log {
        let workload = Arc::clone(&guest.workload);
        Box::new(move |message| workload.record(message))
    });
    let wakeup = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
    // Hold the lock until the program is registered, because its keeper may finish at once.
    let mut table = guest.programs.lock();
    let name = program.arguments.first().cloned().unwrap_or_default();
    let started = exec::start_attached(guest, &program, isolation);
    let started = started.map_err(|error| io::Error::new(error.kind(), format!("starting {name}: {error}")))?;
    let (arguments, environment, directory) = info;
    let info = Running { pid: started.pid, tag, arguments, environment, directory };
    let orders = Mutex::new(viewer.into_iter().map(|stream| Order::Show { stream, replays: false }).collect());
    let handle = Arc::new(ProgramHandle {
        info,
        has_input: started.input.is_some(),
        is_workload: log.is_some(),
        orders,
        wakeup,
        unread: AtomicUsize::new(0),
    });
    table.running.insert(started.pid, Arc::clone(&handle));
    let (programs, reaper) = (Arc::clone(&guest.programs), Arc::clone(&guest.reaper));
    let (pid, keeper) = (started.pid, Keeper::new(started, Arc::clone(&handle), deadline_ms, log));
    let thread = std::thread::Builder::new().stack_size(256 << 10).spawn(move || keeper.run(&programs, &reaper));
    if thread.is_err() {
        table.running.remove(&pid);
        guest.reaper.forget(pid);
        kill_process_group(Pid::from_raw(pid).ok_or(Errno::SRCH)?, Signal::KILL)?;
    }
    thread.map(|_| pid)
}

/// Attaches this connection to a spawned program's output. If the program has already exited, sends its exit status instead.
/// If `replays`, its earlier output comes first.
pub(super) fn show(guest: &Guest, stream: &mut VsockStream, which: &ProgramSelector, replays: bool) -> Result<(), FrameError> {
    let table = guest.programs.lock();
    let shown = match (table.find(which), table.find_ended(which)) {
        (Ok(handle), _) => stream.try_clone().and_then(|viewer| handle.order(Order::Show { stream: viewer, replays })),
        (Err(_), Some(ended)) => {
            let Ended { info, end, history } = ended.clone();
            drop(table);

            send(stream, &FromAgent::Started { pid: info.pid })?;
            if replays {
                history.replay().try_for_each(|message| send(stream, &message))?;
            }
            return send(stream, &end);
        }
        (Err(error), None) => Err(error),
    };
    drop(table);
    match shown {
        Ok(()) => Err(FrameError::HandedOver),
        Err(error) => send(stream, &failed("", &error)),
    }
}

/// Lists the running programs.
pub(super) fn list(guest: &Guest, stream: &mut VsockStream) -> Result<(), FrameError> {
    let running: Vec<Running> = guest.programs.lock().running.values().map(|handle| handle.info.clone()).collect();
    for info in running {
        let (pid, tag) = (info.pid, info.tag.clone());
        match send(stream, &FromAgent::Runs(info)) {
            // The arguments and variables do not fit into a frame, so list the program without them.
            Err(FrameError::TooLong { .. }) => {
                let (arguments, environment) = (vec!["...".to_owned()], Vec::new());
                send(stream, &FromAgent::Runs(Running { pid, tag, arguments, environment, directory: None }))?;
            }
            sent => sent?,
        }
    }
    send(stream, &FromAgent::Done)
}

/// Sends input, a resize or a signal to a program.
pub(super) fn tell(
    guest: &Guest,
    stream: &mut VsockStream,
    which: &ProgramSelector,
    what: ProgramAction,
) -> Result<(), FrameError> {
    let found = guest.programs.lock().find(which).map(Arc::clone);
    if found.as_ref().is_ok_and(|handle| handle.is_workload) && what == ProgramAction::Signal(Signal::KILL.as_raw()) {
        guest.workload.note_kill();
    }
    respond(stream, found.and_then(|handle| apply_control(&handle, what)))
}

fn apply_control(handle: &ProgramHandle, what: ProgramAction) -> io::Result<()> {
    match what {
        ProgramAction::Input(_) if !handle.has_input => Err(io::Error::other("the program was started without standard input")),
        ProgramAction::Input(_) if handle.unread.load(Ordering::Relaxed) > INPUT_MAX => Err(Errno::AGAIN.into()),
        ProgramAction::Input(bytes) => {
            handle.unread.fetch_add(bytes.len(), Ordering::Relaxed);
            handle.order(Order::Input(bytes))
        }
        ProgramAction::InputEnd => handle.order(Order::InputEnd),
        ProgramAction::Resize { rows, columns } => handle.order(Order::Resize { rows, columns }),
        ProgramAction::Signal(..=0) => Err(Errno::INVAL.into()),
        ProgramAction::Signal(number) if handle.is_workload => sys::kill(handle.info.pid, number),
        // A negative PID stands for the process group.
        ProgramAction::Signal(number) => sys::kill(-handle.info.pid, number),
    }
}
