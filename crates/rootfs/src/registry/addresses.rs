//! Tells addresses on the internet from those of private networks and of the host itself.

use std::net::{IpAddr, Ipv4Addr};

/// The IPv4 ranges that IANA's special-purpose registry lists as not globally reachable, multicast, and Azure's host address.
const NOT_PUBLIC: [([u8; 4], u32); 14] = [
    ([0, 0, 0, 0], 8),
    ([10, 0, 0, 0], 8),
    ([100, 64, 0, 0], 10),
    ([127, 0, 0, 0], 8),
    ([168, 63, 129, 16], 32),
    ([169, 254, 0, 0], 16),
    ([172, 16, 0, 0], 12),
    ([192, 0, 0, 0], 24),
    ([192, 0, 2, 0], 24),
    ([192, 168, 0, 0], 16),
    ([198, 18, 0, 0], 15),
    ([198, 51, 100, 0], 24),
    ([203, 0, 113, 0], 24),
    ([224, 0, 0, 0], 3),
];

pub(super) fn is_public(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => {
            !NOT_PUBLIC.iter().any(|(start, bits)| (address.to_bits() ^ u32::from_be_bytes(*start)) >> (32 - bits) == 0)
        }
        IpAddr::V6(address) => match address.segments() {
            // NAT64 leads to the IPv4 address in the last 32 bits.
            [0x64, 0xFF9B, 0, 0, 0, 0, high, low] => is_public(Ipv4Addr::from(u32::from(high) << 16 | u32::from(low)).into()),
            // Teredo and other protocol assignments, documentation, and 6to4.
            [0x2001, ..=0x1FF | 0xDB8, ..] | [0x2002, ..] => false,
            [first, ..] => first >> 13 == 1,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_global_addresses_are_public() {
        let private = "0.0.0.0 10.1.2.3 100.100.100.200 127.0.0.2 169.254.169.254 172.31.255.255 192.168.0.1 224.0.0.1 \
            255.255.255.255 :: ::1 ::ffff:127.0.0.1 ::127.0.0.1 64:ff9b::a00:1 2002:a00:1:: 2001::1 fd00:ec2::254 fe80::1 ff02::1";
        let public = "9.255.255.255 100.128.0.0 172.32.0.0 223.255.255.255 ::ffff:11.0.0.0 64:ff9b::b00:1 2001:200:: 2a00::1";
        for (addresses, expected) in [(private, false), (public, true)] {
            for address in addresses.split_whitespace() {
                assert_eq!(is_public(address.parse().unwrap()), expected, "{address}");
            }
        }
    }
}
