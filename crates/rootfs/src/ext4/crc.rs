//! The checksum of group descriptors.

/// The polynomial x^16 + x^15 + x^2 + 1, with its bits reversed.
const POLYNOMIAL: u16 = 0xA001;

/// Computes the CRC-16 that ext4 uses with `uninit_bg`, also known as CRC-16/MODBUS.
pub(super) fn crc16(bytes: &[u8]) -> u16 {
    let mut crc = u16::MAX;
    for byte in bytes {
        crc ^= u16::from(*byte);
        for _ in 0..8 {
            crc = if crc & 1 == 0 { crc >> 1 } else { (crc >> 1) ^ POLYNOMIAL };
        }
    }
    crc
}
