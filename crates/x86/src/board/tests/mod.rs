//! Tests of the individual chips, and of the board as CPUs and devices use it.

mod attention;
mod chips;
mod lapic;
mod random;

use std::num::NonZeroU32;
use std::sync::Arc;

use super::*;

const VERSION: u64 = 0x30;
const TPR: u64 = 0x80;
const EOI: u64 = 0xB0;
const LDR: u64 = 0xD0;
const SVR: u64 = 0xF0;
const ESR: u64 = 0x280;
const ICR: u64 = 0x300;
const ICR_HIGH: u64 = 0x310;
const LVT_TIMER: u64 = 0x320;
const LVT_LINT0: u64 = 0x350;
const LVT_ERROR: u64 = 0x370;
const INITIAL_COUNT: u64 = 0x380;
const CURRENT_COUNT: u64 = 0x390;
const DIVIDE: u64 = 0x3E0;

const START: Tsc = Tsc(5_000_000);

/// Returns a TSC rate of two ticks per nanosecond.
fn rate() -> TscRate {
    TscRate::new(NonZeroU32::new(2_000_000).unwrap())
}

/// Creates a board with enabled LAPICs and LINT0 masked.
fn board(cpus: u8) -> (Arc<Board>, Vec<CpuSocket>) {
    let board = Board::new(cpus, rate());
    let sockets: Vec<CpuSocket> = (0..usize::from(cpus)).map(|index| board.socket(index).unwrap()).collect();
    for socket in &sockets {
        set(socket, SVR, 0x1FF);
        set(socket, LVT_LINT0, 1 << 16);
    }
    (board, sockets)
}

fn set(socket: &CpuSocket, register: u64, value: u32) {
    set_at(socket, register, value, START);
}

fn set_at(socket: &CpuSocket, register: u64, value: u32, now: Tsc) {
    assert!(socket.write_memory(LOCAL_APIC_ADDRESS + register, &value.to_le_bytes(), now));
}

fn get(socket: &CpuSocket, register: u64) -> u32 {
    get_at(socket, register, START)
}

fn get_at(socket: &CpuSocket, register: u64, now: Tsc) -> u32 {
    let mut bytes = [0; 4];
    assert!(socket.read_memory(LOCAL_APIC_ADDRESS + register, &mut bytes, now));
    u32::from_le_bytes(bytes)
}

/// Writes an IOAPIC redirection entry through its registers.
fn redirect(socket: &CpuSocket, line: u32, entry: u64) {
    let [low, high] = [entry & 0xFFFF_FFFF, entry >> 32].map(|half| u32::try_from(half).unwrap());
    for (select, value) in [(0x11 + 2 * line, high), (0x10 + 2 * line, low)] {
        assert!(socket.write_memory(IO_APIC_ADDRESS, &select.to_le_bytes(), START));
        assert!(socket.write_memory(IO_APIC_ADDRESS + 0x10, &value.to_le_bytes(), START));
    }
}

fn pulse(board: &Board, line: u32) {
    board.irq_line(line, true);
    board.irq_line(line, false);
}

fn out(board: &Board, port: u16, value: u8) {
    assert!(board.write_port(port, &[value], START));
}

fn input(board: &Board, port: u16, now: Tsc) -> u8 {
    let mut byte = [0];
    assert!(board.read_port(port, &mut byte, now));
    byte[0]
}

/// Programs the PICs as Linux does, with vectors starting at 0x30.
fn set_up_pics(board: &Board) {
    for (port, value) in [
        (0x20, 0x11),
        (0x21, 0x30),
        (0x21, 4),
        (0x21, 1),
        (0xA0, 0x11),
        (0xA1, 0x38),
        (0xA1, 2),
        (0xA1, 1),
        (0x21, 0),
        (0xA1, 0),
    ] {
        out(board, port, value);
    }
}
