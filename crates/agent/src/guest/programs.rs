//! Programs that outlive the connections that show them: also after a fork, which loses all connections, they can be listed, shown
//! and told something. Each has a thread of its own, its [keeper](super::keeper).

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

use super::keeper::Keeper;
use super::response::{answer, failed};
use super::{Guest, exec, paths};
use crate::protocol::{FrameError, FromAgent, send};
use crate::sandbox::{Running, Spawn, Told, Which};

/// Of how many programs it is remembered how they have ended.
const ENDED_MAX: usize = 64;
/// The most input that waits for a program to read it.
const INPUT_MAX: usize = 1 << 20;

/// The programs that run, and those that ended last.
#[derive(Default)]
pub(super) struct Programs(Mutex<Table>);

#[derive(Default)]
struct Table {
    running: BTreeMap<i32, Arc<Known>>,
    ended: VecDeque<(Running, FromAgent)>,
}

/// A program that runs, as others than its keeper know it.
pub(super) struct Known {
    about: Running,
    has_input: bool,
    orders: Mutex<Vec<Order>>,
    /// Wakes the keeper.
    pub(super) bell: OwnedFd,
    /// Bytes of input that the program has not read.
    pub(super) unread: AtomicUsize,
}

/// Something for a keeper to do.
pub(super) enum Order {
    Show(VsockStream),
    Input(Vec<u8>),
    InputEnd,
    Resize { rows: u16, columns: u16 },
}

impl Known {
    /// What is to be done since the last call.
    pub(super) fn orders(&self) -> Vec<Order> {
        std::mem::take(&mut *self.orders.lock())
    }

    fn order(&self, order: Order) -> io::Result<()> {
        self.orders.lock().push(order);
        rustix::io::write(&self.bell, &1_u64.to_ne_bytes())?;
        Ok(())
    }
}

impl Programs {
    /// Writes down how a program has ended, and returns what it was ordered since its keeper has looked last. From now on it gets no
    /// more orders.
    pub(super) fn ended(&self, known: &Known, end: &FromAgent) -> Vec<Order> {
        let mut table = self.lock();
        table.running.remove(&known.about.pid);
        table.ended.push_back((known.about.clone(), end.clone()));
        if table.ended.len() > ENDED_MAX {
            table.ended.pop_front();
        }
        known.orders()
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock()
    }
}

impl Table {
    fn find(&self, which: &Which) -> io::Result<&Arc<Known>> {
        let found = match which {
            Which::Pid(pid) => self.running.get(pid),
            Which::Tag(tag) => self.running.values().rfind(|known| known.about.tag.as_ref() == Some(tag)),
        };
        found.ok_or_else(|| Errno::SRCH.into())
    }

    fn find_ended(&self, which: &Which) -> Option<&(Running, FromAgent)> {
        self.ended.iter().rfind(|(about, _)| match which {
            Which::Pid(pid) => about.pid == *pid,
            Which::Tag(tag) => about.tag.as_ref() == Some(tag),
        })
    }
}

/// Starts a program, which has this connection from then on.
pub(super) fn spawn(guest: &Guest, stream: &mut VsockStream, spawn: Spawn) -> Result<(), FrameError> {
    match begin(guest, stream, spawn) {
        Ok(()) => Err(FrameError::HandedOver),
        Err(error) => send(stream, &failed("", &error)),
    }
}

fn begin(guest: &Guest, stream: &VsockStream, spawn: Spawn) -> io::Result<()> {
    let Spawn { mut program, tag, deadline_ms } = spawn;
    let about = (program.arguments.clone(), program.environment.clone(), program.directory.clone());
    program.directory = program.directory.or_else(|| guest.of_image()?.directory);
    program.user = guest.user_called(program.user);
    let directory = paths::of_user(program.user.as_deref())?.path(program.directory.as_deref().unwrap_or_default());
    if !directory.is_dir() {
        return Err(io::Error::new(io::ErrorKind::NotFound, format!("cwd '{}' does not exist", directory.display())));
    }
    program.directory = Some(directory.to_string_lossy().into_owned());
    let viewer = stream.try_clone()?;
    let bell = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
    // Locked until it is in the table: its keeper may end at once.
    let mut table = guest.programs.lock();
    let name = program.arguments.first().cloned().unwrap_or_default();
    let started = exec::start_attached(guest, &program);
    let started = started.map_err(|error| io::Error::new(error.kind(), format!("starting {name}: {error}")))?;
    let (arguments, environment, directory) = about;
    let about = Running { pid: started.pid, tag, arguments, environment, directory };
    let orders = Mutex::new(vec![Order::Show(viewer)]);
    let known = Arc::new(Known { about, has_input: started.input.is_some(), orders, bell, unread: AtomicUsize::new(0) });
    table.running.insert(started.pid, Arc::clone(&known));
    let (programs, reaper) = (Arc::clone(&guest.programs), Arc::clone(&guest.reaper));
    let (pid, keeper) = (started.pid, Keeper::new(started, Arc::clone(&known), deadline_ms));
    let keeps = std::thread::Builder::new().stack_size(256 << 10).spawn(move || keeper.live(&programs, &reaper));
    if keeps.is_err() {
        table.running.remove(&pid);
        guest.reaper.forget(pid);
        kill_process_group(Pid::from_raw(pid).ok_or(Errno::SRCH)?, Signal::KILL)?;
    }
    keeps.map(drop)
}

/// Gives this connection to the keeper of a program.
pub(super) fn show(guest: &Guest, stream: &mut VsockStream, which: &Which) -> Result<(), FrameError> {
    let table = guest.programs.lock();
    let shown = match (table.find(which), table.find_ended(which)) {
        (Ok(known), _) => stream.try_clone().and_then(|viewer| known.order(Order::Show(viewer))),
        (Err(_), Some((about, end))) => {
            let said = [FromAgent::Started { pid: about.pid }, end.clone()];
            drop(table);
            return said.iter().try_for_each(|message| send(stream, message));
        }
        (Err(error), None) => Err(error),
    };
    drop(table);
    match shown {
        Ok(()) => Err(FrameError::HandedOver),
        Err(error) => send(stream, &failed("", &error)),
    }
}

/// Lists the programs that run.
pub(super) fn list(guest: &Guest, stream: &mut VsockStream) -> Result<(), FrameError> {
    let running: Vec<Running> = guest.programs.lock().running.values().map(|known| known.about.clone()).collect();
    for about in running {
        let (pid, tag) = (about.pid, about.tag.clone());
        match send(stream, &FromAgent::Runs(about)) {
            // Its arguments and variables are longer than a frame.
            Err(FrameError::TooLong { .. }) => {
                let (arguments, environment) = (vec!["...".to_owned()], Vec::new());
                send(stream, &FromAgent::Runs(Running { pid, tag, arguments, environment, directory: None }))?;
            }
            sent => sent?,
        }
    }
    send(stream, &FromAgent::Done)
}

/// Tells a program something.
pub(super) fn tell(guest: &Guest, stream: &mut VsockStream, which: &Which, what: Told) -> Result<(), FrameError> {
    let found = guest.programs.lock().find(which).map(Arc::clone);
    answer(stream, found.and_then(|known| told(&known, what)))
}

fn told(known: &Known, what: Told) -> io::Result<()> {
    match what {
        Told::Input(_) if !known.has_input => Err(io::Error::other("the program was started without standard input")),
        Told::Input(_) if known.unread.load(Ordering::Relaxed) > INPUT_MAX => Err(Errno::AGAIN.into()),
        Told::Input(bytes) => {
            known.unread.fetch_add(bytes.len(), Ordering::Relaxed);
            known.order(Order::Input(bytes))
        }
        Told::InputEnd => known.order(Order::InputEnd),
        Told::Resize { rows, columns } => known.order(Order::Resize { rows, columns }),
        Told::Signal(number) => {
            let group = Pid::from_raw(known.about.pid).ok_or(Errno::SRCH)?;
            let signal = Signal::from_named_raw(number).ok_or(Errno::INVAL)?;
            Ok(kill_process_group(group, signal)?)
        }
    }
}
