//! IDs of new machines. Each has a tag of the node that creates it, so that other nodes know where to look first.
//!
//! The tag is the last 18 bits of the node's ID. It replaces the highest bits of a UUIDv7's counter, so the IDs of one node stay
//! in the order of their creation. In the IDs of released versions, those bits are random.

use types::{MachineId, NodeId};
use uuid::Uuid;

/// The 12 bits after the version, and the 6 bits after the variant.
const TAG_MASK: u128 = 0xfff << 64 | 0x3f << 56;

fn tag_of(node: NodeId) -> u128 {
    let bits = node.as_uuid().as_u128();
    (bits >> 6 & 0xfff) << 64 | (bits & 0x3f) << 56
}

/// Returns a new ID for a machine that starts on `node`.
#[must_use]
pub fn new(node: NodeId) -> MachineId {
    MachineId::from_uuid(Uuid::from_u128(Uuid::now_v7().as_u128() & !TAG_MASK | tag_of(node)))
}

/// Returns whether a machine has probably started on `node`. It may have moved since.
#[must_use]
pub fn was_created_on(machine: MachineId, node: NodeId) -> bool {
    machine.as_uuid().as_u128() & TAG_MASK == tag_of(node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_is_a_uuid_of_version_7_that_names_its_node() {
        let [node, other] = [u128::MAX, u128::MAX - 1].map(|bits| NodeId::from_uuid(Uuid::from_u128(bits)));
        let id = new(node);
        assert!(was_created_on(id, node) && !was_created_on(id, other) && id != new(node));
        assert_eq!((id.as_uuid().get_version_num(), id.as_uuid().get_variant()), (7, uuid::Variant::RFC4122));
    }
}
