use std::sync::mpsc;
use std::time::{Duration, Instant};

use super::*;

/// A timeout that no test should reach.
const LONG: Duration = Duration::from_secs(60);

#[test]
fn bits_stay_up_until_they_are_taken() {
    let (_, cpus) = board(1);
    let attention = cpus[0].attention();
    attention.take(u32::MAX);
    attention.raise(Attention::KICK | Attention::CODE);
    assert_eq!(attention.wait(Attention::KICK, Some(LONG)), Attention::KICK | Attention::CODE);
    assert_eq!(attention.take(Attention::KICK | Attention::TIMER), Attention::KICK);
    assert_eq!(attention.bits(), Attention::CODE);
    let started = Instant::now();
    assert_eq!(attention.wait(Attention::KICK, Some(Duration::from_millis(5))), Attention::CODE);
    assert!(started.elapsed() >= Duration::from_millis(5));
}

#[test]
fn only_an_earlier_deadline_raises_the_timer_bit() {
    let (_, cpus) = board(1);
    let cpu = &cpus[0];
    set(cpu, LVT_TIMER, 2 << 17 | 0x60);
    cpu.set_tsc_deadline(START.0 + 10, START);
    assert_eq!(cpu.attention().take(Attention::TIMER), Attention::TIMER);
    cpu.set_tsc_deadline(START.0 + 20, START);
    assert_eq!(cpu.attention().take(Attention::TIMER), 0);
    cpu.set_tsc_deadline(START.0 + 5, START);
    assert_eq!(cpu.attention().take(Attention::TIMER), Attention::TIMER);
}

/// A device raises an interrupt and a halting CPU handles it, in turns. Every interrupt must wake the CPU, whatever its timing.
#[test]
fn halting_cpu_misses_no_edge() {
    let (board, cpus) = board(1);
    let cpu = cpus[0].clone();
    redirect(&cpu, 5, 0x45);
    let (handled, done) = mpsc::channel();
    let rounds = 20_000;
    let thread = std::thread::spawn(move || {
        for round in 0..rounds {
            while !cpu.is_pending() {
                let bits = cpu.attention().wait(Attention::INTERRUPT, Some(LONG));
                assert!(bits & Attention::INTERRUPT != 0, "round {round}");
            }
            assert_eq!(cpu.acknowledge(), Some(0x45));
            set(&cpu, EOI, 0);
            handled.send(()).unwrap();
        }
    });
    for _ in 0..rounds {
        pulse(&board, 5);
        done.recv_timeout(LONG).unwrap();
    }
    thread.join().unwrap();
}
