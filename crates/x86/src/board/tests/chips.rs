use super::*;

const LEVEL: u64 = 1 << 15;
const MASKED: u64 = 1 << 16;
const PIT_HZ: u64 = 1_193_182;

#[test]
fn an_edge_interrupts_once_and_not_while_masked() {
    let (board, cpus) = board(1);
    let cpu = &cpus[0];
    redirect(cpu, 5, 0x45);
    board.irq_line(5, true);
    board.irq_line(5, true);
    assert_eq!(cpu.acknowledge(), Some(0x45));
    set(cpu, EOI, 0);
    assert!(!cpu.is_pending());
    board.irq_line(5, false);
    pulse(&board, 5);
    assert_eq!(cpu.acknowledge(), Some(0x45));
    set(cpu, EOI, 0);
    redirect(cpu, 5, MASKED | 0x45);
    pulse(&board, 5);
    redirect(cpu, 5, 0x45);
    assert!(!cpu.is_pending());
    board.irq_line(24, true);
    board.irq_line(u32::MAX, true);
}

#[test]
fn level_line_interrupts_until_deasserted() {
    let (board, cpus) = board(1);
    let cpu = &cpus[0];
    redirect(cpu, 20, LEVEL | MASKED | 0x65);
    board.irq_line(20, true);
    assert!(!cpu.is_pending());
    redirect(cpu, 20, LEVEL | 0x65);
    assert_eq!(cpu.acknowledge(), Some(0x65));
    assert_eq!(board.io_apic().redirtbl[20], LEVEL | 1 << 14 | 0x65);
    board.irq_line(20, true);
    assert!(!cpu.is_pending(), "it waits for the EOI");
    set(cpu, EOI, 0);
    assert_eq!(cpu.acknowledge(), Some(0x65));
    board.irq_line(20, false);
    set(cpu, EOI, 0);
    assert!(!cpu.is_pending());
    assert_eq!(board.io_apic().redirtbl[20], LEVEL | 0x65);
}

#[test]
fn the_io_apics_registers_read_back() {
    let (board, cpus) = board(1);
    let cpu = &cpus[0];
    redirect(cpu, 23, 0x0300_0000_0001_0877);
    let read = |select: u32| {
        let mut bytes = [0; 4];
        assert!(cpu.write_memory(IO_APIC_ADDRESS, &select.to_le_bytes(), START));
        assert!(cpu.read_memory(IO_APIC_ADDRESS + 0x10, &mut bytes, START));
        u32::from_le_bytes(bytes)
    };
    assert_eq!([0x3E, 0x3F, 1, 0x40].map(read), [0x0001_0877, 0x0300_0000, 0x0017_0011, 0]);
    let saved = board.io_apic();
    let (other, _) = super::board(1);
    other.set_io_apic(&saved);
    assert_eq!(other.io_apic(), saved);
    assert!(!cpu.read_memory(IO_APIC_ADDRESS + IO_APIC_SIZE, &mut [0; 4], START));
    assert!(!cpu.write_memory(LOCAL_APIC_ADDRESS - 4, &[0; 4], START));
}

#[test]
fn restore_delivers_a_pending_edge() {
    let (board, cpus) = board(1);
    redirect(&cpus[0], 5, 0x45);
    board.irq_line(5, true);
    assert_eq!(board.io_apic().irr, 0, "delivered");
    let saved = IoApicState { irr: 1 << 5, ..board.io_apic() };
    let (other, others) = super::board(1);
    other.set_io_apic(&saved);
    assert_eq!(others[0].acknowledge(), Some(0x45));
}

#[test]
fn asserted_line_switched_to_level_is_saved_as_asserted() {
    let (board, cpus) = board(1);
    redirect(&cpus[0], 5, 0x45);
    board.irq_line(5, true);
    redirect(&cpus[0], 5, LEVEL | MASKED | 0x45);
    assert_eq!(board.io_apic().irr, 1 << 5);
}

#[test]
fn the_pics_interrupt_the_first_cpu_through_lint0() {
    let (board, cpus) = board(2);
    let cpu = &cpus[0];
    set_up_pics(&board);
    set(cpu, LVT_LINT0, 0x700);
    pulse(&board, 4);
    pulse(&board, 12);
    pulse(&board, 1);
    assert!(cpu.is_pending() && !cpus[1].is_pending());
    assert_eq!(cpu.acknowledge(), Some(0x31));
    assert_eq!(cpu.acknowledge(), None, "in service");
    out(&board, 0x20, 0x20);
    assert_eq!(cpu.acknowledge(), Some(0x3C));
    out(&board, 0xA0, 0x20);
    out(&board, 0x20, 0x20);
    assert_eq!(cpu.acknowledge(), Some(0x34));
    out(&board, 0x20, 0x64); // specific EOI for line 4
    assert!(!cpu.is_pending());
    out(&board, 0x21, 1 << 3);
    pulse(&board, 3);
    assert!(!cpu.is_pending());
    assert_eq!(input(&board, 0x20, START), 1 << 3, "IRR");
    out(&board, 0x21, 0);
    assert!(cpu.is_pending());
    set(cpu, LVT_LINT0, 0x1_0700);
    assert!(!cpu.is_pending());
    let saved = board.pics();
    let (other, others) = super::board(1);
    other.set_pics(&saved);
    assert_eq!(other.pics(), saved);
    set(&others[0], LVT_LINT0, 0x700);
    assert_eq!(others[0].acknowledge(), Some(0x33));
}

#[test]
fn pic_level_line_interrupts_until_deasserted() {
    let (board, cpus) = board(1);
    set_up_pics(&board);
    set(&cpus[0], LVT_LINT0, 0x700);
    out(&board, 0x4D0, 0xFF);
    assert_eq!(input(&board, 0x4D0, START), 0xF8);
    board.irq_line(5, true);
    for _ in 0..2 {
        assert_eq!(cpus[0].acknowledge(), Some(0x35));
        out(&board, 0x20, 0x20);
    }
    board.irq_line(5, false);
    assert!(!cpus[0].is_pending());
}

#[test]
fn pit_interrupts_through_the_io_apic() {
    let (board, cpus) = board(1);
    let cpu = &cpus[0];
    redirect(cpu, 0, 0x30);
    let period = 11_932 * 2_000_000_000 / PIT_HZ;
    for (port, value) in [(0x43, 0x34), (0x40, 0x9C), (0x40, 0x2E)] {
        out(&board, port, value);
    }
    let first = cpu.attention().deadline();
    assert!(first.0.abs_diff(START.0 + period) < 10_000, "{first:?}");
    cpu.advance(Tsc(first.0 - 2));
    assert!(!cpu.is_pending());
    cpu.advance(first);
    assert_eq!(cpu.acknowledge(), Some(0x30));
    set(cpu, EOI, 0);
    assert!(cpu.attention().deadline().0.abs_diff(first.0 + period) < 10_000);
    // In mode 0 the PIT interrupts only once.
    for (port, value) in [(0x43, 0x30), (0x40, 0x10), (0x40, 0)] {
        out(&board, port, value);
    }
    cpu.advance(cpu.attention().deadline());
    assert_eq!(cpu.acknowledge(), Some(0x30));
    assert_eq!(cpu.attention().deadline(), Tsc(u64::MAX));
}

#[test]
fn pit_counts_follow_the_time() {
    let (board, _) = board(1);
    let after = |ticks: u64| Tsc(START.0 + (ticks * 2_000_000_000).div_ceil(PIT_HZ) + 10);
    // Calibrate the TSC as kernels do, with channel 2 in mode 0: set the gate and the count, then poll bit 5 of port 0x61.
    for (port, value) in [(0x61, 1), (0x43, 0xB0), (0x42, 0x00), (0x42, 0x10)] {
        out(&board, port, value);
    }
    assert_eq!(input(&board, 0x61, after(0xFFF)) & 0x21, 1);
    assert_eq!(input(&board, 0x61, after(0x1000)) & 0x21, 0x21);
    assert!(board.write_port(0x43, &[0x80], after(0x234)));
    let low = input(&board, 0x42, after(0x900));
    let high = input(&board, 0x42, after(0x900));
    assert_eq!(u16::from_le_bytes([low, high]), 0x1000 - 0x234, "latched");
    // Send a read-back command that latches only the status.
    assert!(board.write_port(0x43, &[0xE8], after(1)));
    assert_eq!(input(&board, 0x42, after(1)), 0x30);
    let saved = board.pit();
    let (other, _) = super::board(1);
    other.set_pit(&saved, START);
    // Compare the PIT states without `count_load_time`, which a restore does not preserve.
    let timeless = |state: PitState| state.channels.map(|channel| PitChannelState { count_load_time: 0, ..channel });
    assert_eq!(timeless(other.pit()), timeless(saved));
}

#[test]
fn kvmclock_page_gives_the_right_time() {
    let mut clock = KvmClock::default();
    assert_eq!(clock.write(0x4B56_4D01, 0x5001), Some(ClockPage::SystemTime(0x5000)));
    assert_eq!((clock.read(0x12), clock.system_time_address()), (Some(0x5001), Some(0x5000)));
    assert_eq!(clock.write(0x12, 0), None);
    assert_eq!(clock.write(0x11, 0x6000), Some(ClockPage::WallClock(0x6000)));
    assert_eq!(clock.read(0x10), None);
    assert_eq!(wall_clock(2, 3_000_000_004), [2, 0, 0, 0, 3, 0, 0, 0, 4, 0, 0, 0]);
    for khz in [1, 999_999, 1_000_000, 1_000_001, 2_100_000, 3_999_999, u32::MAX] {
        let rate = TscRate::new(NonZeroU32::new(khz).unwrap());
        let page = system_time(6, Tsc(1000), rate, 77, false);
        assert_eq!((page[0], page[29]), (6, 1));
        let multiplier = u32::from_le_bytes(page[24..28].try_into().unwrap());
        let shift = i8::from_le_bytes([page[28]]);
        // Convert ten seconds of TSC ticks to nanoseconds with the formula that a guest uses for kvmclock.
        let ticks = u64::from(khz) * 10_000;
        let scaled = if shift < 0 { ticks >> -shift } else { ticks << shift };
        let nanoseconds = u64::try_from((u128::from(scaled) * u128::from(multiplier)) >> 32).unwrap();
        assert!(nanoseconds.abs_diff(10_000_000_000) < 10, "{khz} kHz: {nanoseconds}");
    }
}
