use super::*;

fn msi(board: &Board, vector: u32) {
    assert!(board.msi(LOCAL_APIC_ADDRESS, vector));
}

#[test]
fn higher_priority_class_preempts_and_eoi_ends_the_latest() {
    let (board, cpus) = board(1);
    let cpu = &cpus[0];
    msi(&board, 0x41);
    assert!(cpu.is_pending());
    assert_eq!(cpu.acknowledge(), Some(0x41));
    msi(&board, 0x4F);
    assert!(!cpu.is_pending(), "same priority class");
    msi(&board, 0x95);
    msi(&board, 0x52);
    assert_eq!(cpu.acknowledge(), Some(0x95));
    assert_eq!(cpu.acknowledge(), None);
    set(cpu, EOI, 0);
    assert_eq!(cpu.acknowledge(), Some(0x52));
    set(cpu, EOI, 0);
    assert!(!cpu.is_pending());
    set(cpu, EOI, 0);
    assert_eq!(cpu.acknowledge(), Some(0x4F));
    set(cpu, EOI, 0);
    set(cpu, EOI, 0);
    assert!(!cpu.is_pending());
}

#[test]
fn tpr_blocks_lower_priority_interrupts() {
    let (board, cpus) = board(1);
    let cpu = &cpus[0];
    cpu.set_cr8(5);
    assert_eq!((cpu.cr8(), get(cpu, TPR)), (5, 0x50));
    msi(&board, 0x5F);
    assert!(!cpu.is_pending());
    set(cpu, TPR, 0x4F);
    assert!(cpu.is_pending());
    assert_eq!(cpu.acknowledge(), Some(0x5F));
}

#[test]
fn disabled_lapic_accepts_no_interrupts() {
    let (board, cpus) = board(1);
    let cpu = &cpus[0];
    set(cpu, LVT_TIMER, 0x40);
    set(cpu, SVR, 0xFF);
    assert_eq!(get(cpu, LVT_TIMER), 0x1_0040);
    msi(&board, 0x41);
    set(cpu, LVT_TIMER, 0x40);
    assert_eq!(get(cpu, LVT_TIMER), 0x1_0040, "masks stay while it is disabled");
    set(cpu, SVR, 0x1FF);
    assert!(!cpu.is_pending());
    assert!(cpu.set_apic_base(LOCAL_APIC_ADDRESS));
    msi(&board, 0x41);
    assert!(cpu.set_apic_base(LOCAL_APIC_ADDRESS | 1 << 11));
    assert!(!cpu.is_pending());
    assert!(!cpu.set_apic_base(LOCAL_APIC_ADDRESS | 3 << 10), "x2APIC");
    assert_eq!(cpu.apic_base(), 0xFEE0_0900);
}

#[test]
fn a_one_shot_timer_fires_once() {
    let (_, cpus) = board(1);
    let cpu = &cpus[0];
    set(cpu, DIVIDE, 0x3); // by 16
    set(cpu, LVT_TIMER, 0x60);
    set(cpu, INITIAL_COUNT, 1000);
    let due = Tsc(START.0 + 32_000);
    assert_eq!(cpu.attention().deadline(), due);
    assert_eq!(get_at(cpu, CURRENT_COUNT, Tsc(START.0 + 16_000)), 500);
    cpu.advance(Tsc(due.0 - 1));
    assert!(!cpu.is_pending());
    cpu.advance(due);
    assert_eq!(cpu.acknowledge(), Some(0x60));
    assert_eq!(cpu.attention().deadline(), Tsc(u64::MAX));
    assert_eq!(get_at(cpu, CURRENT_COUNT, due), 0);
}

#[test]
fn periodic_timer_keeps_its_phase_when_polled_late() {
    let (_, cpus) = board(1);
    let cpu = &cpus[0];
    set(cpu, DIVIDE, 0xB); // by 1
    set(cpu, LVT_TIMER, 1 << 17 | 0x60);
    set(cpu, INITIAL_COUNT, 500);
    cpu.advance(Tsc(START.0 + 3_700));
    assert_eq!(cpu.acknowledge(), Some(0x60));
    assert_eq!(cpu.attention().deadline(), Tsc(START.0 + 4_000));
    set(cpu, EOI, 0);
    cpu.advance(Tsc(START.0 + 3_999));
    assert!(!cpu.is_pending());
    cpu.advance(Tsc(START.0 + 4_000));
    assert!(cpu.is_pending());
    set(cpu, INITIAL_COUNT, 0);
    assert_eq!(cpu.attention().deadline(), Tsc(u64::MAX));
}

#[test]
fn tsc_deadline_fires_on_time_or_immediately_if_past() {
    let (_, cpus) = board(1);
    let cpu = &cpus[0];
    cpu.set_tsc_deadline(START.0 + 10, START);
    assert_eq!(cpu.tsc_deadline(), 0, "ignored outside TSC-deadline mode");
    set(cpu, LVT_TIMER, 2 << 17 | 0x60);
    cpu.set_tsc_deadline(START.0 + 10, START);
    assert_eq!((cpu.tsc_deadline(), cpu.attention().deadline()), (START.0 + 10, Tsc(START.0 + 10)));
    set(cpu, INITIAL_COUNT, 5);
    assert_eq!(get(cpu, INITIAL_COUNT), 0);
    cpu.advance(Tsc(START.0 + 10));
    assert_eq!((cpu.acknowledge(), cpu.tsc_deadline()), (Some(0x60), 0));
    set(cpu, EOI, 0);
    cpu.set_tsc_deadline(1, START);
    assert_eq!(cpu.acknowledge(), Some(0x60));
    set(cpu, EOI, 0);
    cpu.set_tsc_deadline(START.0 + 10, START);
    cpu.set_tsc_deadline(0, START);
    cpu.advance(Tsc(START.0 + 10));
    assert!(!cpu.is_pending());
}

#[test]
fn running_timer_resumes_after_restore() {
    let (_, cpus) = board(1);
    let cpu = &cpus[0];
    set(cpu, DIVIDE, 0);
    set(cpu, LVT_TIMER, 1 << 17 | 0x60);
    set(cpu, INITIAL_COUNT, 1000);
    set(cpu, TPR, 0x20);
    let saved = cpu.lapic(Tsc(START.0 + 3_000));
    assert_eq!((saved.registers[0x38], saved.registers[0x39]), (1000, 250));

    let (_, others) = board(1);
    let later = Tsc(77_000_000);
    others[0].set_lapic(&saved, later);
    assert_eq!(others[0].lapic(later), saved);
    assert_eq!(others[0].attention().deadline(), Tsc(later.0 + 1_000));
    others[0].advance(Tsc(later.0 + 1_000));
    assert_eq!(others[0].acknowledge(), Some(0x60));
    assert_eq!(others[0].attention().deadline(), Tsc(later.0 + 5_000));
}

#[test]
fn interrupts_in_saved_registers_are_pending_after_a_restore() {
    let (board_, cpus) = board(1);
    for vector in [0x31, 0x55, 0xFE] {
        msi(&board_, vector);
    }
    assert_eq!(cpus[0].acknowledge(), Some(0xFE));
    let saved = cpus[0].lapic(START);
    let (_, others) = board(1);
    others[0].set_lapic(&saved, START);
    assert!(!others[0].is_pending());
    set(&others[0], EOI, 0);
    assert_eq!(others[0].acknowledge(), Some(0x55));
}

#[test]
fn ipis_reach_their_destinations() {
    let (_, cpus) = board(3);
    let reached = |command: u32, destination: u32| {
        set(&cpus[1], ICR_HIGH, destination << 24);
        set(&cpus[1], ICR, command);
        let took: Vec<bool> = cpus.iter().map(|cpu| cpu.acknowledge().inspect(|_| set(cpu, EOI, 0)).is_some()).collect();
        took
    };
    assert_eq!(reached(0x40, 2), [false, false, true]);
    assert_eq!(reached(0x40, 0xFF), [true; 3]);
    assert_eq!(reached(1 << 18 | 0x40, 0), [false, true, false]);
    assert_eq!(reached(2 << 18 | 0x40, 0), [true; 3]);
    assert_eq!(reached(3 << 18 | 0x40, 0), [true, false, true]);
    for (cpu, id) in cpus.iter().zip([1_u32, 2, 4]) {
        set(cpu, LDR, id << 24);
    }
    assert_eq!(reached(1 << 11 | 0x40, 5), [true, false, true]);
    set(&cpus[0], TPR, 0x20);
    assert_eq!(reached(1 << 11 | 1 << 8 | 0x40, 5), [false, false, true], "the one with the lowest priority");
}

#[test]
fn init_and_sipi_start_another_cpu() {
    let (_, cpus) = board(2);
    set(&cpus[0], ICR_HIGH, 1 << 24);
    set(&cpus[0], ICR, 0xC500);
    set(&cpus[0], ICR, 0x8500); // de-assert
    set(&cpus[0], ICR, 0x0608);
    assert!(cpus[1].attention().bits() & Attention::SIGNAL != 0);
    assert_eq!([(); 3].map(|()| cpus[1].take_signal()), [Some(Signal::Init), Some(Signal::Start(8)), None]);
    assert_eq!(get(&cpus[1], SVR), 0xFF);
    assert_eq!(get(&cpus[1], 0x20), 1 << 24);
    set(&cpus[0], ICR, 0x0400);
    assert_eq!([(); 2].map(|()| cpus[1].take_signal()), [Some(Signal::Nmi), None]);
    assert_eq!(cpus[1].attention().bits() & Attention::SIGNAL, 0);
}

#[test]
fn esr_latches_errors_on_write() {
    let (_, cpus) = board(1);
    let cpu = &cpus[0];
    set(cpu, LVT_ERROR, 0xF1);
    set(cpu, ICR, 1 << 18 | 5);
    assert_eq!(get(cpu, ESR), 0);
    set(cpu, ESR, 0);
    assert_eq!(get(cpu, ESR), 1 << 5);
    assert_eq!(cpu.acknowledge(), Some(0xF1));
    set(cpu, ESR, 0);
    assert_eq!(get(cpu, ESR), 0);
    assert_eq!(get(cpu, VERSION), 0x5_0014);
}
