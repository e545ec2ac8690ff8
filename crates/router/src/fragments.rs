//! Reassembles a guest's fragmented packets. A link neither loses nor reorders frames, so fragments must arrive in order.

use smoltcp::wire::Ipv4Packet;

/// Maximum number of incomplete packets. Each of a guest's CPUs may be sending one.
const PACKETS_MAX: usize = 8;

/// The incomplete packets of one guest, oldest first.
#[derive(Default)]
pub(crate) struct Fragments(Vec<Vec<u8>>);

impl Fragments {
    /// Adds a fragment. Returns its packet, if that is now complete.
    pub(crate) fn add(&mut self, fragment: &Ipv4Packet<&[u8]>) -> Option<Vec<u8>> {
        if fragment.frag_offset() == 0 {
            if self.0.len() == PACKETS_MAX {
                self.0.remove(0);
            }
            self.0.push(fragment.as_ref().to_vec());
            return None;
        }

        let index = self.0.iter().rposition(|bytes| is_continued_by(bytes, fragment))?;
        let mut bytes = self.0.remove(index);
        let len = u16::try_from(bytes.len() + fragment.payload().len()).ok()?;
        bytes.extend_from_slice(fragment.payload());
        if fragment.more_frags() {
            self.0.push(bytes);
            return None;
        }

        let mut packet = Ipv4Packet::new_unchecked(bytes);
        packet.set_total_len(len);
        packet.set_more_frags(false);
        packet.fill_checksum();
        Some(packet.into_inner())
    }
}

fn is_continued_by(bytes: &[u8], fragment: &Ipv4Packet<&[u8]>) -> bool {
    let start = Ipv4Packet::new_unchecked(bytes);
    start.ident() == fragment.ident()
        && start.dst_addr() == fragment.dst_addr()
        && start.next_header() == fragment.next_header()
        && bytes.len() - usize::from(start.header_len()) == usize::from(fragment.frag_offset())
}
