//! ACPI tables, through which stock distribution kernels find the interrupt controllers and devices.
//!
//! ```text
//! RSDP ──▶ XSDT ──▶ FADT ──▶ DSDT: the serial port and the virtio windows
//!             └───▶ MADT: interrupt controllers
//! ```
//!
//! Source: Advanced Configuration and Power Interface Specification 6.5, chapters 5 and 19.

use acpi_tables::Aml;
use acpi_tables::aml::{Device, EISAName, IO, Interrupt, Memory32Fixed, Name, ResourceTemplate, Scope};
use acpi_tables::fadt::{FADTBuilder, Flags};
use acpi_tables::madt::{EnabledStatus, IoApic, LocalInterruptController, MADT, ProcessorLocalApic};
use acpi_tables::rsdp::Rsdp;
use acpi_tables::sdt::Sdt;
use acpi_tables::xsdt::XSDT;
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};

use super::mp_tables::{IO_APIC, LOCAL_APIC};
use super::{LinuxError, outside, virtio_windows};
use crate::class::Class;
use crate::device::virtio::WINDOW;

/// Guest address of the ACPI tables, in the BIOS area where kernels search for them. The memory map does not list it as RAM.
pub(super) const START: u64 = 0xE_0000;
const ALIGNMENT: u64 = 16;
const OEM_ID: [u8; 6] = *b"FARFRK";
const OEM_TABLE_ID: [u8; 8] = *b"MICROVM ";
const REVISION: u32 = 1;
/// IA-PC boot flags: no VGA, no CMOS clock, and no keyboard controller (its bit is clear).
const BOOT_FLAGS: u16 = 1 << 2 | 1 << 5;
const SERIAL_PORT: u16 = 0x3F8;
const SERIAL_INTERRUPT: u32 = 4;

pub(super) fn write(ram: &GuestMemoryMmap, class: Class) -> Result<(), LinuxError> {
    let mut at = START + (Rsdp::len() as u64).next_multiple_of(ALIGNMENT);
    let mut place = |table: &dyn Aml| {
        let (here, bytes) = (at, bytes_of(table));
        at = (here + bytes.len() as u64).next_multiple_of(ALIGNMENT);
        ram.write_slice(&bytes, GuestAddress(here)).map_err(outside).map(|()| here)
    };
    let dsdt = place(&devices(class))?;
    // Hardware-reduced ACPI: no power management timer, buttons or SCI interrupt.
    let mut fixed = FADTBuilder::new(OEM_ID, OEM_TABLE_ID, REVISION).dsdt_64(dsdt).flag(Flags::HwReducedAcpi);
    fixed.iapc_boot_arch = BOOT_FLAGS.into();
    let fixed = place(&fixed.finalize())?;
    let controllers = place(&controllers(class))?;
    let mut list = XSDT::new(OEM_ID, OEM_TABLE_ID, REVISION);
    list.add_entry(fixed);
    list.add_entry(controllers);
    let list = place(&list)?;
    ram.write_slice(&bytes_of(&Rsdp::new(OEM_ID, list)), GuestAddress(START)).map_err(outside)
}

fn bytes_of(table: &dyn Aml) -> Vec<u8> {
    let mut bytes = Vec::new();
    table.to_aml_bytes(&mut bytes);
    bytes
}

fn controllers(class: Class) -> MADT {
    let mut table = MADT::new(OEM_ID, OEM_TABLE_ID, REVISION, LocalInterruptController::Address(LOCAL_APIC));
    for id in 0..class.vcpu_count() {
        table.add_structure(ProcessorLocalApic::new(id, id, EnabledStatus::Enabled));
    }
    table.add_structure(IoApic::new(class.vcpu_count(), IO_APIC, 0));
    table
}

/// Builds the DSDT, which describes the devices that a kernel cannot discover.
fn devices(class: Class) -> Sdt {
    let edge = |line| Interrupt::new(true, true, false, false, line);
    let mut code = Vec::new();
    let (port, interrupt) = (IO::new(SERIAL_PORT, SERIAL_PORT, 0, 8), edge(SERIAL_INTERRUPT));
    let serial = [Name::new("_HID".into(), &EISAName::new("PNP0501")), Name::new("_UID".into(), &0u8)];
    let resources = Name::new("_CRS".into(), &ResourceTemplate::new(vec![&port, &interrupt]));
    let device = Device::new("COM1".into(), vec![&serial[0], &serial[1], &resources]);
    Scope::new("_SB_".into(), vec![&device]).to_aml_bytes(&mut code);
    for (number, (at, line)) in (0u8..).zip(virtio_windows(class)) {
        let window = |bytes: u64| u32::try_from(bytes).expect("below 4 GiB");
        let (registers, interrupt) = (Memory32Fixed::new(true, window(at), window(WINDOW)), edge(line));
        let id = [Name::new("_HID".into(), &"LNRO0005"), Name::new("_UID".into(), &number)];
        let resources = Name::new("_CRS".into(), &ResourceTemplate::new(vec![&registers, &interrupt]));
        let name = format!("VIO{number}");
        let device = Device::new(name.as_str().into(), vec![&id[0], &id[1], &resources]);
        Scope::new("_SB_".into(), vec![&device]).to_aml_bytes(&mut code);
    }
    let mut table = Sdt::new(*b"DSDT", 36, 2, OEM_ID, OEM_TABLE_ID, REVISION);
    table.append_slice(&code);
    table
}

#[cfg(test)]
mod tests {
    use types::MemorySize;

    use super::*;
    use crate::class::Devices;

    /// Follows the pointers from the RSDP as a kernel does, and verifies each checksum.
    #[test]
    fn every_table_is_reachable_with_a_valid_checksum() {
        let ram = GuestMemoryMmap::from_ranges(&[(GuestAddress(0), 1 << 20)]).unwrap();
        let size = MemorySize::from_mib(2).unwrap();
        let class = Class::with_devices(
            size,
            1,
            Devices::Linux {
                disk: types::DiskSize::from_bytes(size.bytes()).ok(),
                network: false,
                balloon: false,
                volumes: false,
            },
        )
        .unwrap();
        write(&ram, class).unwrap();
        let sum = |at: u64, len: usize| {
            let mut bytes = vec![0; len];
            ram.read_slice(&mut bytes, GuestAddress(at)).unwrap();
            assert_eq!(bytes.iter().fold(0u8, |sum, byte| sum.wrapping_add(*byte)), 0, "at {at:#x}");
            bytes
        };
        let table = |at: u64| {
            let len: u32 = ram.read_obj(GuestAddress(at + 4)).unwrap();
            sum(at, len as usize)
        };
        let address = |bytes: &[u8]| u64::from_le_bytes(bytes[..8].try_into().unwrap());
        let pointer = sum(START, 36);
        assert_eq!(&pointer[..8], b"RSD PTR ");
        let list = table(address(&pointer[24..]));
        assert_eq!((&list[..4], list.len()), (&b"XSDT"[..], 36 + 2 * 8));
        let fixed = table(address(&list[36..]));
        assert_eq!((&fixed[..4], fixed.len()), (&b"FACP"[..], 276));
        assert_eq!(&table(address(&list[44..]))[..4], b"APIC");
        let devices = table(address(&fixed[140..]));
        assert_eq!(&devices[..4], b"DSDT");
        let windows = devices.windows(8).filter(|bytes| bytes == b"LNRO0005").count();
        assert_eq!(windows, 4, "console, vsock, random numbers, disk");
        assert!(START + 0x1000 > address(&pointer[24..]), "a few hundred bytes");
    }
}
