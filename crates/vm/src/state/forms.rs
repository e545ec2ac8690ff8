//! Converts between KVM's structures and the compact forms stored in a machine's state.

use kvm_bindings::{kvm_lapic_state, kvm_xcrs, kvm_xsave};

use super::StateError;

/// Index of the 16-byte row of the local APIC page that holds the interrupt command register. The next row holds its
/// destination.
const COMMAND: usize = 0x30;

pub(super) fn xsave_as_bytes(xsave: &kvm_xsave) -> Vec<u8> {
    let mut bytes: Vec<u8> = xsave.region.iter().flat_map(|word| word.to_le_bytes()).collect();
    let used = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    bytes.truncate(used);
    bytes
}

pub(super) fn xsave_of_bytes(bytes: &[u8]) -> kvm_xsave {
    let mut xsave = kvm_xsave::default();
    for (word, chunk) in xsave.region.iter_mut().zip(bytes.chunks(4)) {
        let mut le = [0; 4];
        le[..chunk.len()].copy_from_slice(chunk);
        *word = u32::from_le_bytes(le);
    }
    xsave
}

pub(super) fn xcrs_as_list(xcrs: &kvm_xcrs) -> Vec<(u32, u64)> {
    xcrs.xcrs.iter().take(xcrs.nr_xcrs as usize).map(|xcr| (xcr.xcr, xcr.value)).collect()
}

pub(super) fn xcrs_of_list(list: &[(u32, u64)]) -> kvm_xcrs {
    let mut xcrs = kvm_xcrs { nr_xcrs: u32::try_from(list.len()).expect("at most 16"), ..Default::default() };
    for (xcr, (number, value)) in xcrs.xcrs.iter_mut().zip(list) {
        (xcr.xcr, xcr.value) = (*number, *value);
    }
    xcrs
}

pub(super) fn lapic_as_words(lapic: &kvm_lapic_state) -> Result<Vec<u32>, StateError> {
    let bytes = lapic.regs.map(std::ffi::c_char::cast_unsigned);
    let (rows, _) = bytes.as_chunks::<16>();
    let mut rows = rows.to_vec();
    // In x2APIC mode the interrupt command register has 64 bits. KVM reports the upper half twice, directly after the lower
    // half and in the next row, but restores it only from the next row.
    let destination = rows[COMMAND + 1];
    if rows[COMMAND][4..8] == destination[..4] {
        rows[COMMAND][4..8].fill(0);
    }
    if rows.iter().any(|row| row[4..] != [0; 12]) {
        return Err(StateError::OutOfRange { what: "APIC page, which has bytes between its registers," });
    }
    Ok(rows.iter().map(|row| u32::from_le_bytes([row[0], row[1], row[2], row[3]])).collect())
}

pub(super) fn lapic_of_words(words: &[u32]) -> kvm_lapic_state {
    let mut lapic = kvm_lapic_state::default();
    for (row, word) in lapic.regs.as_chunks_mut::<16>().0.iter_mut().zip(words) {
        for (byte, value) in row.iter_mut().zip(word.to_le_bytes()) {
            *byte = value.cast_signed();
        }
    }
    lapic
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compact_forms_round_trip() {
        let bytes: Vec<u8> = (0..2687).map(|n| u8::try_from(n % 255 + 1).unwrap()).collect();
        assert_eq!(xsave_as_bytes(&xsave_of_bytes(&bytes)), bytes);
        assert!(xsave_as_bytes(&kvm_xsave::default()).is_empty());
        let words: Vec<u32> = (0..64).map(|n| n * 0x0101_0101).collect();
        assert_eq!(lapic_as_words(&lapic_of_words(&words)).unwrap(), words);
        let mut odd = lapic_of_words(&words);
        odd.regs[5] = 1;
        assert!(matches!(lapic_as_words(&odd), Err(StateError::OutOfRange { .. })));
        // In x2APIC mode, KVM repeats the destination of the last IPI at offset 0x304. That copy must be accepted.
        let mut in_x2apic_mode = lapic_of_words(&words);
        in_x2apic_mode.regs.copy_within(0x310..0x314, 0x304);
        assert_eq!(lapic_as_words(&in_x2apic_mode).unwrap(), words);
        let list = vec![(0, 0xE7), (1, 3)];
        assert_eq!(xcrs_as_list(&xcrs_of_list(&list)), list);
    }
}
