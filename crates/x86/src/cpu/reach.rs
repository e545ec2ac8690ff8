//! Handler coverage: finds all handlers that the decoder can select, and records those that tests have run.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};

use iced_x86::{Decoder, Instruction};

use crate::cpu::Cpu;
use crate::cpu::decode::Decoded;
use crate::cpu::exec::{branch, runs};
use crate::cpuid::Model;
use crate::sys::code::{At, Handler};

/// A set of handlers, identified by address.
#[derive(Debug, Default)]
pub struct Reached(HashSet<usize>);

#[derive(Default)]
struct Record {
    reached: Reached,
    /// Original handlers that [`probe`] has replaced, by operation address.
    replaced: HashMap<usize, Handler>,
}

thread_local! {
    static RECORD: RefCell<Option<Record>> = const { RefCell::new(None) };
}

/// Runs `tests` and returns the handlers executed on this thread. The CPUs that it creates must not outlive the call.
pub fn reached_by(tests: impl FnOnce()) -> Reached {
    RECORD.set(Some(Record::default()));
    tests();
    RECORD.take().unwrap_or_default().reached
}

/// Instruments the operations of a new block, if coverage is being recorded.
pub(crate) fn observe(first: At, count: usize) {
    RECORD.with_borrow_mut(|record| {
        let Some(record) = record else { return };
        for op in std::iter::successors(Some(first), |op| Some(op.next())).take(count) {
            record.replaced.insert(std::ptr::from_ref(&*op).addr(), op.handler.replace(probe));
        }
    });
}

fn probe(cpu: &mut Cpu, op: At) {
    RECORD.with_borrow_mut(|record| {
        let record = record.as_mut().expect("no CPU outlives its record");
        let handler = record.replaced[&std::ptr::from_ref(&*op).addr()];
        record.reached.0.insert(handler as usize);
        op.handler.set(handler);
    });
    op.run(cpu);
}

impl Reached {
    /// Returns the number of handlers in the set.
    #[must_use]
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Lists the handlers missing from the set, each described by an instruction that selects it.
    ///
    /// # Panics
    /// If the set has a handler that the search did not find, which means the search is incomplete.
    #[must_use]
    pub fn missed(&self) -> Vec<String> {
        let all = all();
        let unknown = self.0.iter().filter(|handler| !all.contains_key(handler));
        let unknown: Vec<_> =
            unknown.map(|handler| handler.cast_signed() - (probe as Handler as usize).cast_signed()).collect();
        assert!(unknown.is_empty(), "the search missed the handlers at offsets {unknown:?} from `probe`");
        let mut missed: Vec<_> =
            all.into_iter().filter(|(handler, _)| !self.0.contains(handler)).map(|(_, name)| name).collect();
        missed.sort();
        missed
    }
}

/// Every handler, found by decoding each opcode with each prefix and form of operands.
fn all() -> HashMap<usize, String> {
    let mut search = Search { decoded: Decoded::for_model(Model::V3), ..Search::default() };
    let prefixes: [&[u8]; 10] =
        [&[], &[0x66], &[0xF2], &[0xF3], &[0xF0], &[0x66, 0xF0], &[0x66, 0xF2], &[0x66, 0xF3], &[0x67], &[0x64]];
    let maps: [&[u8]; 4] = [&[], &[0x0F], &[0x0F, 0x38], &[0x0F, 0x3A]];
    let rexes: [&[u8]; 3] = [&[], &[0x41], &[0x48]];
    let starts = prefixes.iter().flat_map(|prefix| rexes.iter().flat_map(|rex| maps.map(|map| [*prefix, *rex, map].concat())));
    // Three-byte VEX prefixes for each opcode map, W, L and implied prefix.
    let vex = (1..=3).flat_map(|map| (0..16).map(move |bits: u8| vec![0xC4, 0xE0 | map, bits >> 3 << 7 | 0x68 | bits & 7]));
    let without_operand =
        (1..=3).flat_map(|map| (0..16).map(move |bits: u8| vec![0xC4, 0xE0 | map, bits >> 3 << 7 | 0x78 | bits & 7]));
    for start in starts.chain(vex).chain(without_operand) {
        for opcode in 0..=u8::MAX {
            // ModRM: a memory form for each value of the reg field, and all register forms.
            for form in (0..0x40).step_by(8).chain([0x0C]).chain(0xC0..=u8::MAX) {
                search.instruction(&[&start, &[opcode, form][..]].concat());
            }
        }
    }
    let mut found = search.found;
    for (number, handler) in runs::all().into_iter().enumerate() {
        found.entry(handler as usize).or_insert_with(|| format!("run {number}"));
    }
    found.insert(branch::end as Handler as usize, "the end of a block".to_owned());
    found
}

#[derive(Default)]
struct Search {
    decoded: Decoded,
    found: HashMap<usize, String>,
}

impl Search {
    /// Tries the instruction that begins with `start`, with several immediates, and with each Jcc after it if it is a
    /// comparison.
    fn instruction(&mut self, start: &[u8]) {
        for number in [0, 1, 0xFF] {
            let mut code = [number; 24];
            code[..start.len()].copy_from_slice(start);
            let length = self.block(&code, 1);
            if self.decoded.comparison.is_some() {
                for jump in 0x70..0x80 {
                    code[length] = jump;
                    self.block(&code, 2);
                }
            }
            if length <= start.len() {
                return;
            }
        }
    }

    /// Records the handlers of `count` instructions and returns their length in bytes.
    fn block(&mut self, code: &[u8], count: usize) -> usize {
        let mut decoder = Decoder::new(64, code, self.decoded.model.decoder_options());
        self.decoded.clear();
        for _ in 0..count {
            let rest = &code[decoder.position()..];
            self.decoded.add(&decoder.decode(), rest);
        }
        let code = &code[..decoder.position()];
        runs::join(&self.decoded.ops);
        self.note(code);
        // The last instruction of a block may get a different handler.
        self.decoded.finish();
        self.note(code);
        code.len()
    }

    fn note(&mut self, code: &[u8]) {
        for op in &self.decoded.ops {
            self.found.entry(op.handler.get() as usize).or_insert_with(|| {
                let codes: Vec<_> = Decoder::new(64, code, self.decoded.model.decoder_options())
                    .into_iter()
                    .map(|it: Instruction| it.code())
                    .collect();
                format!("{codes:?} {code:02x?}")
            });
        }
    }
}
