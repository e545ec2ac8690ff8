//! Decides which machines are protected.

use std::time::Duration;

use control::State;
use membership::LocalNode;
use node::registry::{Machine, Start};

use super::leases::is_mine;
use crate::networks::GROUP_MAX;
use crate::owners::OWNED_AGE;

/// The reason why a machine gets no standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub(super) enum Exemption {
    #[display("only Linux guests of users are saved")]
    Kind,
    #[display("it was forked with --survive off")]
    Declined,
    #[display("its node runs with --survive off")]
    Unrequested,
    #[display("it has no name, and has run for less than {} s", OWNED_AGE.as_secs())]
    Young,
    #[display("another machine of its group cannot be saved")]
    Peer,
    #[display("its group has more than {GROUP_MAX} machines")]
    LargeGroup,
}

/// Returns the reason why a machine gets no standby, even if it is owned and alone. `is_default` says whether this node protects
/// the machines whose forks have made no choice.
pub(super) fn exemption_of(machine: &Machine, is_default: bool) -> Option<Exemption> {
    if !machine.purpose.is_user() || !machine.has_agent() {
        Some(Exemption::Kind)
    } else if machine.terms.survive == Some(false) {
        Some(Exemption::Declined)
    } else if machine.terms.survive.is_none() && !is_default {
        Some(Exemption::Unrequested)
    } else {
        None
    }
}

/// Like [`exemption_of`], but also for a machine that is not owned.
pub(super) fn exemption_in(local: &LocalNode, state: &State, machine: &Machine, is_default: bool) -> Option<Exemption> {
    exemption_of(machine, is_default).or_else(|| (!is_owned(local, state, machine)).then_some(Exemption::Young))
}

/// A node outside a cluster has no log, and applies the same rules by itself.
fn is_owned(local: &LocalNode, state: &State, machine: &Machine) -> bool {
    if local.member().is_ok() {
        return is_mine(state, machine.forked.id, local.id());
    }

    let age = Duration::from_millis(node::now_ms().saturating_sub(node::unix_ms(machine.created)));
    machine.name.is_some() || matches!(machine.start, Start::Later { .. }) || age >= OWNED_AGE
}
