//! Fused handlers (superinstructions) for runs of up to four [steps](super::steps).
//!
//! A run saves the dispatch between handlers. Every operation stays in its block, with a handler for the rest of its run, so a
//! step that takes the slow path continues like any other operation.

use std::marker::PhantomData;
use std::ptr::fn_addr_eq;

use super::steps::{Load, Step, Store, Sum, alone};
use crate::cpu::Cpu;
use crate::sys::code::{At, Handler, Op};

/// The steps that remain in a run (a fused sequence of steps), encoded as a type so that they inline into one handler.
trait Rest: 'static {
    fn run(cpu: &mut Cpu, op: At);
}

/// Step `S` followed by the remainder `R`.
struct Then<S, R>(PhantomData<(S, R)>);

impl<S: Step, R: Rest> Rest for Then<S, R> {
    #[inline(always)]
    fn run(cpu: &mut Cpu, op: At) {
        if S::try_fast(cpu, op) { R::run(cpu, op.next()) } else { S::run_slow(cpu, op) }
    }
}

/// The end of a run: dispatches to the next operation's handler.
struct End;

impl Rest for End {
    #[inline(always)]
    fn run(cpu: &mut Cpu, op: At) {
        op.run(cpu);
    }
}

/// A node in the tree of all runs: a run's handler, and the longer runs formed by prepending each of [`STEPS`] to it.
struct Run {
    handler: Handler,
    longer: &'static [Run],
}

const STEPS: [Handler; 3] = [alone::<Sum>, alone::<Load>, alone::<Store>];

const fn longest<R: Rest>() -> Run {
    Run { handler: R::run, longer: &[] }
}

/// Defines the functions that build the tree of runs, one for each number of steps that can still be prepended.
macro_rules! lengths {
    ($($name:ident $longer:ident)*) => { $(
        const fn $name<R: Rest>() -> Run {
            let longer = const { &[$longer::<Then<Sum, R>>(), $longer::<Then<Load, R>>(), $longer::<Then<Store, R>>()] };
            Run { handler: R::run, longer }
        }
    )* };
}
lengths! { one_more longest  two_more one_more  three_more two_more  four_more three_more }

/// The empty run: the root of the tree of all runs.
static EMPTY: Run = four_more::<End>();

/// The handlers of all runs.
#[cfg(feature = "testing")]
pub(crate) fn all() -> Vec<Handler> {
    let (mut runs, mut handlers) = (Vec::from_iter(EMPTY.longer), Vec::new());
    while let Some(run) = runs.pop() {
        handlers.push(run.handler);
        runs.extend(run.longer);
    }
    handlers
}

/// Fuses consecutive steps in a block: each step's handler is replaced by the handler of a run that starts at that step.
pub(crate) fn join(ops: &[Op]) {
    let mut behind = &EMPTY;
    for op in ops.iter().rev() {
        behind = match STEPS.iter().position(|step| fn_addr_eq(*step, op.handler.get())) {
            None => &EMPTY,
            Some(step) => {
                let run = behind.longer.get(step).unwrap_or(&EMPTY.longer[step]);
                op.handler.set(run.handler);
                run
            }
        };
    }
}
