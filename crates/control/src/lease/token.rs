//! Read lease tokens. A token contains the lease's claims, and a MAC that only the node that granted the lease can compute.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use types::{Digest, Epoch, NodeId, Tenant};

use super::{LeaseKey, TOKEN_SIZE_MAX};

const MAC_SIZE: usize = 32;
/// Version of the token layout. It is signed with the claims, so that a signature is not valid for another layout or purpose.
const LAYOUT: u8 = 1;

/// The signed contents of a lease token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Claims {
    pub(super) lease: u64,
    pub(super) serial: u32,
    pub(super) tenant: Tenant,
    pub(super) image: Digest,
    pub(super) reader: NodeId,
    pub(super) epoch: Epoch,
    pub(super) expires: Duration,
}

impl Claims {
    /// Encodes and signs the claims. The token consists of the MAC, the layout version byte and the claims, in this order.
    pub(super) fn sign(&self, key: &LeaseKey) -> Vec<u8> {
        let mut token = vec![0; MAC_SIZE];
        token.push(LAYOUT);
        postcard::to_extend(self, &mut token).expect("plain data");
        let (mac, signed) = token.split_at_mut(MAC_SIZE);
        mac.copy_from_slice(blake3::keyed_hash(&key.0, signed).as_bytes());
        debug_assert!(token.len() <= TOKEN_SIZE_MAX);
        token
    }

    /// Returns a token's claims if the token was signed with `key`. If `key` is `None`, the signature is not checked.
    pub(super) fn read(token: &[u8], key: Option<&LeaseKey>) -> Option<Self> {
        if token.len() > TOKEN_SIZE_MAX {
            return None;
        }
        let (mac, signed) = token.split_first_chunk::<MAC_SIZE>()?;
        // Comparing `blake3::Hash` values takes constant time, so timing reveals nothing about the correct MAC.
        if key.is_some_and(|key| blake3::keyed_hash(&key.0, signed) != blake3::Hash::from_bytes(*mac)) {
            return None;
        }
        let (&LAYOUT, claims) = signed.split_first()? else { return None };
        let (claims, rest) = postcard::take_from_bytes(claims).ok()?;
        rest.is_empty().then_some(claims)
    }
}
