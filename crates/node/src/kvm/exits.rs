//! Reports the machines that exit on their own.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

use types::MachineId;

use super::parkable::Form;
use super::{KvmEngine, Machine, State};
use crate::engine::Ended;

/// Starts a thread that marks exited machines as gone, and reports them.
pub(super) fn watch(engine: &KvmEngine) -> Receiver<(MachineId, Ended)> {
    let (ends, state) = (engine.pool.ends(), Arc::clone(&engine.state));
    let (sender, receiver) = channel();
    let relay = move || {
        for (forked_as, ended) in ends {
            // The disk may be busy with a request, so the state is not locked while it is taken.
            let form = form_of(&state.lock(), forked_as);
            let disk = form.and_then(|form| form.root_disk());

            let mut state = state.lock();
            let Some(id) = current_id(&state, forked_as) else { continue };
            let gone = state.machines.get_mut(&id).and_then(|machine| {
                let Machine::Running(running) = machine else { return None };
                let console = running.machine.peek().console().unwrap_or_default();
                Some(std::mem::replace(machine, Machine::Gone { ended: ended.clone(), console, disk }))
            });
            drop((state, gone));
            if sender.send((id, ended)).is_err() {
                return;
            }
        }
    };
    if let Err(error) = std::thread::Builder::new().name("ends".into()).spawn(relay) {
        tracing::error!(%error, "cannot start the exit monitor thread: machine exits will go unnoticed");
    }
    receiver
}

fn form_of(state: &State, forked_as: MachineId) -> Option<Form> {
    match state.machines.get(&current_id(state, forked_as)?)? {
        Machine::Running(running) => Some(running.machine.peek()),
        Machine::Gone { .. } => None,
    }
}

/// Returns the ID of the machine that was forked under this one. `None` if it is gone, and another machine has taken its ID.
fn current_id(state: &State, forked_as: MachineId) -> Option<MachineId> {
    let is_it = |machine: &Machine| matches!(machine, Machine::Running(running) if running.machine.forked_as == forked_as);
    match state.machines.get(&forked_as) {
        Some(machine) => (is_it(machine) || matches!(machine, Machine::Gone { .. })).then_some(forked_as),
        None => Some(state.machines.iter().find(|(_, machine)| is_it(machine)).map_or(forked_as, |(id, _)| *id)),
    }
}
