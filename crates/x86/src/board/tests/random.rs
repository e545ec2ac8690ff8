use std::collections::BTreeSet;

use super::*;

/// Returns a generator seeded from `FARFORK_SEED` or at random, and prints the seed.
fn random() -> fastrand::Rng {
    let seed = match std::env::var("FARFORK_SEED") {
        Ok(seed) => seed.parse().expect("FARFORK_SEED is a number"),
        Err(_) => u64::from(fastrand::u32(..)),
    };
    println!("FARFORK_SEED={seed}");
    fastrand::Rng::with_seed(seed)
}

/// No guest write or saved state may cause a panic, and the interrupt bit must always agree with `acknowledge`.
#[test]
fn random_accesses_and_states_are_handled() {
    let mut random = random();
    let (board, cpus) = board(3);
    let mut now = START;
    for step in 0..200_000 {
        let cpu = random.choice(&cpus).unwrap();
        let mut data = random.u32(..).to_le_bytes();
        let len = if random.u8(..) == 0 { random.usize(..=4) } else { 4 };
        match random.u8(0..16) {
            0..4 => drop(cpu.write_memory(LOCAL_APIC_ADDRESS + random.u64(..0x42) * 16, &data[..len], now)),
            4 => drop(cpu.read_memory(LOCAL_APIC_ADDRESS + random.u64(..0x1000), &mut data[..len], now)),
            5 => drop(cpu.write_memory(IO_APIC_ADDRESS, &random.u32(..0x44).to_le_bytes(), now)),
            6 => drop(cpu.write_memory(IO_APIC_ADDRESS + 0x10, &data, now)),
            7 => drop(cpu.read_memory(IO_APIC_ADDRESS + random.u64(..0x100), &mut data[..len], now)),
            8 | 9 => {
                let ports = [&Pics::PORTS[..], &Pit::PORTS].concat();
                let port = *random.choice(&ports).unwrap();
                assert!(board.write_port(port, &data[..random.usize(..=4)], now));
                assert!(board.read_port(port, &mut data[..len], now));
            }
            10 => board.irq_line(random.u32(..26), random.bool()),
            11 => drop(board.msi(LOCAL_APIC_ADDRESS | random.u64(..0x10_0000), random.u32(..))),
            12 => cpu.set_tsc_deadline(now.0.saturating_add(random.u64(..100_000)), now),
            13 => drop(cpu.take_signal()),
            14 => {
                let most = 1 << random.u32(..40);
                now = Tsc(now.0 + random.u64(..most));
            }
            _ if random.u8(..) < 8 => restore_random_state(&mut random, &board, cpu, now),
            _ => cpu.set_cr8(random.u8(..)),
        }
        cpu.advance(now);
        for cpu in &cpus {
            assert_eq!(cpu.is_pending(), cpu.clone().acknowledge().is_some(), "step {step}");
        }
    }
}

fn restore_random_state(random: &mut fastrand::Rng, board: &Board, cpu: &CpuSocket, now: Tsc) {
    cpu.set_lapic(&LapicState { registers: [(); 64].map(|()| random.u32(..)) }, now);
    let redirtbl = [(); IO_APIC_LINES].map(|()| random.u64(..));
    let (ioregsel, id, irr) = (random.u32(..), random.u32(..), random.u32(..));
    board.set_io_apic(&IoApicState { base_address: random.u64(..), ioregsel, id, irr, redirtbl });
    let mut byte = || random.u8(..);
    let pics = [(); 2].map(|()| PicState {
        last_irr: byte(),
        irr: byte(),
        imr: byte(),
        isr: byte(),
        priority_add: byte(),
        irq_base: byte(),
        read_reg_select: byte(),
        poll: byte(),
        special_mask: byte(),
        init_state: byte(),
        auto_eoi: byte(),
        rotate_on_auto_eoi: byte(),
        special_fully_nested_mode: byte(),
        init4: byte(),
        elcr: byte(),
        elcr_mask: byte(),
    });
    board.set_pics(&pics);
    let channels = [(); 3].map(|()| PitChannelState {
        count: random.u32(..),
        latched_count: random.u16(..),
        count_latched: random.u8(..6),
        status_latched: random.u8(..2),
        status: random.u8(..),
        read_state: random.u8(..6),
        write_state: random.u8(..6),
        write_latch: random.u8(..),
        rw_mode: random.u8(..6),
        mode: random.u8(..8),
        bcd: random.u8(..),
        gate: random.u8(..),
        count_load_time: random.i64(..),
    });
    board.set_pit(&PitState { channels, flags: random.u32(..) }, now);
}

/// Compares against a naive model of pending and in-service vectors, with occasional migration to another board.
#[test]
fn no_edge_is_lost_or_spurious() {
    let mut random = random();
    let (mut board, mut cpus) = board(1);
    let vector_of = |line: u32| 0x30 + u8::try_from(line).unwrap() * 8;
    (0..24).for_each(|line| redirect(&cpus[0], line, u64::from(vector_of(line))));
    let mut pending = BTreeSet::new();
    let mut handled: Vec<u8> = Vec::new();
    let mut priority = 0;
    for step in 0..100_000 {
        match random.u8(0..100) {
            0..40 => {
                let line = random.u32(..24);
                pulse(&board, line);
                pending.insert(vector_of(line));
            }
            40..75 => {
                let above = handled.last().map_or(0, |vector| vector >> 4).max(priority);
                let expected = pending.last().copied().filter(|vector| vector >> 4 > above);
                assert_eq!(cpus[0].acknowledge(), expected, "step {step}");
                if let Some(vector) = expected {
                    pending.remove(&vector);
                    handled.push(vector);
                }
            }
            75..95 => {
                set(&cpus[0], EOI, 0);
                handled.pop();
            }
            95..99 => {
                priority = random.u8(..16);
                cpus[0].set_cr8(priority);
            }
            _ => {
                let (other, others) = super::board(1);
                others[0].set_lapic(&cpus[0].lapic(START), START);
                other.set_pics(&board.pics());
                other.set_io_apic(&board.io_apic());
                (board, cpus) = (other, others);
            }
        }
    }
    cpus[0].set_cr8(0);
    handled.iter().for_each(|_| set(&cpus[0], EOI, 0));
    while let Some(vector) = cpus[0].acknowledge() {
        assert_eq!(pending.pop_last(), Some(vector));
        set(&cpus[0], EOI, 0);
    }
    assert_eq!(pending, BTreeSet::new());
}
