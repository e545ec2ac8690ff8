use vm_memory::{Bytes, GuestAddress};

use super::*;
use crate::device::virtio::VirtioDevice;
use crate::device::virtio::balloon::{Balloon, REPORTS};
use crate::device::virtio::disk::Disk;
use crate::device::virtio::testing::{DISK_BYTES, Descriptor, Driver, RAM_BYTES, siblings};
use crate::disk::Settings;

const HEADER: u64 = 0x8000;
const STATUS: u64 = 0x9000;
const NEXT: u16 = 1;
const WRITABLE: u16 = 2;

fn driver<D: VirtioDevice>(device: D) -> Driver<D> {
    let mut driver = Driver::reset(device);
    driver.set_up();
    driver
}

/// Reads or writes at a byte offset of the disk, with buffers that are given as address and length.
fn transfer(driver: &mut Driver<Disk>, is_write: bool, offset: u64, buffers: &[(u64, u64)]) {
    let header = u128::from(offset / 512) << 64 | u128::from(is_write);
    driver.ram.write_slice(&header.to_le_bytes(), GuestAddress(HEADER)).unwrap();
    driver.ram.write_obj(0xFFu8, GuestAddress(STATUS)).unwrap();
    let data = buffers.iter().map(|(address, len)| (*address, *len, if is_write { NEXT } else { NEXT | WRITABLE }));
    for (index, (address, len, flags)) in (0..).zip([(HEADER, 16, NEXT)].into_iter().chain(data).chain([(STATUS, 1, WRITABLE)]))
    {
        driver.describe(0, index.into(), Descriptor { address, len: len.try_into().unwrap(), flags, next: index + 1 });
    }
    driver.offer(0, 0);
    assert_eq!(driver.ram.read_obj::<u8>(GuestAddress(STATUS)).unwrap(), 0);
}

fn mapped(driver: &Driver<Disk>) -> Vec<(u64, u64)> {
    let runs = driver.transport.device.mapped.lock().within(&(0..RAM_BYTES / PAGE_SIZE));
    runs.into_iter().map(|run| (run.start, run.end)).collect()
}

fn pages(first: u64, count: u64) -> (u64, u64) {
    (first * PAGE_SIZE, count * PAGE_SIZE)
}

#[test]
fn siblings_see_only_their_own_writes_to_memory_and_disk() {
    let seed = fastrand::u64(..);
    println!("seed {seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    let mut original = vec![0; usize::try_from(DISK_BYTES).unwrap()];
    (0u64..).zip(original.chunks_mut(512)).for_each(|(number, sector)| sector[..8].copy_from_slice(&number.to_le_bytes()));
    let mut machines = siblings::<3>(Settings::default()).map(|disk| (driver(disk), original.clone(), vec![0; 0x8_0000]));
    for _ in 0..600 {
        let (driver, disk, memory) = &mut machines[random.usize(..3)];
        let unit = if random.u8(..5) == 0 { 512 } else { 4096 };
        let buffers: Vec<(usize, usize)> = (0..random.usize(1..4))
            .map(|part| (part * 0x2_0000 + random.usize(..16) * unit, random.usize(1..16) * unit))
            .collect();
        let (start, is_write) = (random.usize(..(disk.len() - 0x3_0000) / unit) * unit, random.u8(..25) == 0);
        let in_ram: Vec<(u64, u64)> = buffers.iter().map(|(at, len)| (0x8_0000 + *at as u64, *len as u64)).collect();
        transfer(driver, is_write, start as u64, &in_ram);
        let mut offset = start;
        for (at, len) in buffers {
            let (on_disk, in_memory) = (&mut disk[offset..offset + len], &mut memory[at..at + len]);
            if is_write {
                on_disk.copy_from_slice(in_memory)
            } else {
                in_memory.copy_from_slice(on_disk)
            }
            offset += len;
        }
        let (at, byte) = (random.usize(..memory.len()), random.u8(1..));
        memory[at] = byte;
        driver.ram.write_obj(byte, GuestAddress(0x8_0000 + at as u64)).unwrap();
        let mut actual = vec![0; memory.len()];
        driver.ram.read_slice(&mut actual, GuestAddress(0x8_0000)).unwrap();
        assert!(actual == *memory);
    }
    assert!(machines.iter().all(|(driver, ..)| !mapped(driver).is_empty()));
}

#[test]
fn mapped_pages_are_tracked_until_the_guest_frees_them() {
    let [mut disk, _sibling] = siblings(Settings::default()).map(driver);
    transfer(&mut disk, false, 0x1_0000, &[pages(60, 2), pages(62, 8), pages(100, 1)]);
    assert_eq!(mapped(&disk), [(60, 70), (100, 101)]);
    assert_eq!(disk.transport.device.mapped.lock().within(&(64..100)), std::slice::from_ref(&(0..6)));
    let mut balloon = driver(Balloon { mapped: disk.transport.device.mapped.clone() });
    balloon.describe(REPORTS.into(), 0, Descriptor { address: 64 * PAGE_SIZE, len: 0x2000, flags: WRITABLE, next: 0 });
    balloon.offer(REPORTS, 0);
    assert_eq!(mapped(&disk), [(60, 64), (66, 70), (100, 101)]);
}

#[test]
fn reads_are_copied_where_mapping_does_not_pay_or_space_is_short() {
    let [only_child] = siblings(Settings::default());
    let [on_full_host, _sibling] = siblings(Settings { reserve_bytes: u64::MAX, ..Settings::default() });
    let [scattered, at_limit, _sibling] = siblings(Settings::default());
    at_limit.mapped.lock().splits.insert(1000..1000 + SPLITS_MAX);
    let (whole, apart) = ([pages(60, 1), pages(61, 1)], [pages(60, 1), pages(62, 1)]);
    for (disk, buffers) in [(only_child, whole), (on_full_host, whole), (scattered, apart), (at_limit, whole)] {
        let mut disk = driver(disk);
        transfer(&mut disk, false, 0x2000, &buffers);
        assert_eq!(buffers.map(|(at, _)| disk.ram.read_obj::<u64>(GuestAddress(at)).unwrap()), [16, 24]);
        assert_eq!(mapped(&disk), []);
    }
}
