//! The choice between taps, the router and no network for the guests of a local cluster.

use ::node::guest_network::Ipv4Net;

use super::flags::{self, GUEST_NAT, GUEST_NETWORK, GUEST_PROXY, GUEST_ROUTER};
use super::state::State;

/// Inputs of the choice that `up.json` does not record.
#[derive(Clone, Copy)]
pub(super) struct Circumstances {
    /// Whether this start creates the cluster.
    pub(super) is_new: bool,
    /// Whether `FARFORK_GUEST_NETWORK` is set.
    pub(super) has_range_variable: bool,
    /// Whether `FARFORK_GUEST_PROXY` is set.
    pub(super) has_proxy_variable: bool,
}

/// Records in `state` how guests are connected. `tap_range` gets the range of the last start, and returns a range for taps or
/// the reason why the host cannot have them.
///
/// Returns that reason if guests have no network although the user has not asked for that.
pub(super) fn record(
    state: &mut State,
    circumstances: Circumstances,
    tap_range: impl FnOnce(Option<Ipv4Net>) -> Result<Ipv4Net, String>,
) -> Option<String> {
    let last_range = state.guest_network.take().and_then(|range| range.parse().ok());
    let had_router = std::mem::take(&mut state.has_router);
    if state.is_offline {
        return None;
    }
    if flags::has(&state.flags, GUEST_ROUTER) {
        state.has_router = true;
        return None;
    }
    if flags::has(&state.flags, GUEST_NETWORK) || circumstances.has_range_variable {
        return None;
    }

    // An existing cluster gets the router only on request, and only the router can use a proxy.
    let wants_taps = flags::has(&state.flags, GUEST_NAT);
    let has_proxy = flags::has(&state.flags, GUEST_PROXY) || circumstances.has_proxy_variable;
    if !wants_taps && (had_router || circumstances.is_new && has_proxy) {
        state.has_router = true;
        return None;
    }

    match tap_range(last_range) {
        Ok(range) => state.guest_network = Some(range.to_string()),
        Err(_) if circumstances.is_new && !wants_taps => state.has_router = true,
        Err(reason) => return Some(reason),
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXISTING: Circumstances = Circumstances { is_new: false, has_range_variable: false, has_proxy_variable: false };
    const NEW: Circumstances = Circumstances { is_new: true, ..EXISTING };

    fn outcome(flags: &str, circumstances: Circumstances, had_router: bool, is_root: bool) -> &'static str {
        let mut state = State::new(1, true).unwrap();
        state.flags = flags.split_whitespace().map(str::to_owned).collect();
        state.has_router = had_router;

        let range = if is_root { Ok("10.128.0.0/16".parse().unwrap()) } else { Err("no root".to_owned()) };
        let reason = record(&mut state, circumstances, |_| range);
        match (state.has_router, state.guest_network, reason) {
            (true, None, None) => "router",
            (false, Some(_), None) => "taps",
            (false, None, Some(_)) => "none",
            (false, None, None) => "named",
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn only_a_new_cluster_gets_the_router_unasked() {
        assert_eq!(outcome("", NEW, false, false), "router");
        assert_eq!(outcome("--guest-open 10.0.0.0/8", NEW, false, false), "router");
        assert_eq!(outcome("", NEW, false, true), "taps");
        assert_eq!(outcome("", EXISTING, false, false), "none");
        assert_eq!(outcome("", EXISTING, false, true), "taps");
        assert_eq!(outcome("", EXISTING, true, true), "router");
    }

    #[test]
    fn flags_and_variables_override_the_default() {
        assert_eq!(outcome("--guest-router", EXISTING, false, true), "router");
        assert_eq!(outcome("--guest-proxy http://192.0.2.1", NEW, false, true), "router");
        assert_eq!(outcome("", Circumstances { has_proxy_variable: true, ..NEW }, false, true), "router");
        assert_eq!(outcome("--guest-nat", EXISTING, true, true), "taps");
        assert_eq!(outcome("--guest-nat", NEW, false, false), "none");
        assert_eq!(outcome("--guest-network 10.90.0.0/16", EXISTING, true, true), "named");
        assert_eq!(outcome("", Circumstances { has_range_variable: true, ..NEW }, false, false), "named");
    }

    #[test]
    fn offline_cluster_loses_the_router() {
        let mut state = State::new(1, true).unwrap();
        state.flags = vec![GUEST_ROUTER.to_owned()];
        state.has_router = true;
        state.is_offline = true;

        assert_eq!(record(&mut state, NEW, |_| Err("no root".to_owned())), None);
        assert!(!state.has_router);
    }
}
