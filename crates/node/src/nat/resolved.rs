//! The names that each guest has resolved, so that its ledger of effects can show them beside addresses.

use std::collections::HashMap;
use std::net::Ipv4Addr;

use parking_lot::Mutex;

/// Maximum number of addresses for each guest. Later ones stay unnamed.
const ADDRESSES_MAX: usize = 1024;

/// The last name that led to each address, by guest.
#[derive(Default)]
pub(super) struct Resolved(Mutex<HashMap<Ipv4Addr, HashMap<Ipv4Addr, String>>>);

impl Resolved {
    pub(super) fn add(&self, guest: Ipv4Addr, name: &str, addresses: &[Ipv4Addr]) {
        let mut all = self.0.lock();
        let names = all.entry(guest).or_default();
        for address in addresses {
            if names.len() < ADDRESSES_MAX || names.contains_key(address) {
                names.insert(*address, name.to_owned());
            }
        }
    }

    pub(super) fn name_of(&self, guest: Ipv4Addr, address: Ipv4Addr) -> Option<String> {
        self.0.lock().get(&guest)?.get(&address).cloned()
    }

    pub(super) fn remove(&self, guest: Ipv4Addr) {
        self.0.lock().remove(&guest);
    }

    pub(super) fn guests(&self) -> Vec<Ipv4Addr> {
        self.0.lock().keys().copied().collect()
    }
}
