//! The `farfork node` flags of each node of a local cluster.

use std::time::Duration;

use ::node::guest_network::Ipv4Net;
use clap::Args;

use super::guests;
use super::state::State;
use crate::cli::node::PRESERVE_TIMEOUT;
use crate::cli::size;

pub(super) const GUEST_NETWORK: &str = "--guest-network";
pub(super) const GUEST_NAT: &str = "--guest-nat";
pub(super) const GUEST_ROUTER: &str = "--guest-router";
pub(super) const GUEST_PROXY: &str = "--guest-proxy";
const GUEST_PROXY_BY_NAME: &str = "--guest-proxy-by-name";

/// Returns the flags of node `index`: the user's, and defaults for those that the user has not given. `memory_bytes` is the
/// memory for the machines of all nodes.
pub(super) fn of_node(state: &State, index: usize, memory_bytes: u64) -> Vec<String> {
    let given = effective(state);
    let count = state.nodes.len();

    let mut flags = Vec::new();
    for (name, value) in given.iter().filter(|(name, _)| index == 0 || !binds_address(name)) {
        // See `proxy`.
        if *name == GUEST_PROXY && value.is_some() {
            continue;
        }

        // The node reports a range that is invalid.
        let divided = value.and_then(|text| text.parse::<Ipv4Net>().ok()).and_then(|range| guests::part(range, index, count));
        flags.push(match (value, divided) {
            (_, Some(part)) if *name == GUEST_NETWORK => format!("{name}={part}"),
            (Some(value), _) => format!("{name}={value}"),
            (None, _) => (*name).to_owned(),
        });
    }
    let network = state.guest_network.as_ref().and_then(|range| guests::part(range.parse().ok()?, index, count));
    let defaults = [
        state.cpu.map(|cpu| format!("--cpu={cpu}")),
        // Otherwise each node would assume that it has all of the host's memory.
        Some(format!("--machine-memory={}KiB", (memory_bytes / count as u64) >> 10)),
        network.map(|part| format!("{GUEST_NETWORK}={part}")),
        network.map(|_| GUEST_NAT.to_owned()),
        state.has_router.then(|| GUEST_ROUTER.to_owned()),
        // `down` reads these from the node's command line.
        Some(format!("--on-stop={}", std::env::var("FARFORK_ON_STOP").as_deref().unwrap_or("preserve"))),
        std::env::var("FARFORK_PRESERVE_TIMEOUT").ok().map(|time| format!("--preserve-timeout={time}")),
    ];
    let is_given = |flag: &String| given.iter().any(|(name, _)| flag.split('=').next() == Some(name));
    flags.extend(defaults.into_iter().flatten().filter(|flag| !is_given(flag)));
    flags
}

/// Returns the value of the user's `--guest-proxy`, or else of its variable at an earlier start. Nodes get it in their environment:
/// it may have a password, and all users of the host can read a command line.
pub(super) fn proxy(state: &State) -> Option<&str> {
    let from_flag = effective(state).into_iter().rfind(|(name, _)| *name == GUEST_PROXY).and_then(|(_, value)| value);
    from_flag.or(state.guest_proxy.as_deref().filter(|_| state.has_router))
}

/// Records the value of the proxy's variable, so that a later start without it does not let guests bypass the proxy. An empty
/// value drops the proxy, and the flag that needs one.
pub(super) fn record_proxy(state: &mut State, url: String) {
    if !state.has_router {
        return;
    }

    let had_proxy = state.guest_proxy.is_some();
    state.guest_proxy = Some(url).filter(|url| !url.is_empty());
    if had_proxy && proxy(state).is_none() {
        state.flags.retain(|flag| flag != GUEST_PROXY_BY_NAME);
    }
}

/// Returns whether the user's flags include `flag`.
pub(super) fn has(flags: &[String], flag: &str) -> bool {
    split(flags).iter().any(|(name, _)| *name == flag)
}

/// Returns the time in which a node with this command line saves its machines at a stop. `None` if it kills them.
pub(super) fn preserve_timeout(command_line: &[String]) -> Option<Duration> {
    let flags = split(command_line);
    if !flags.contains(&("--on-stop", Some("preserve"))) {
        return None;
    }

    let given = flags.iter().find(|(name, _)| *name == "--preserve-timeout").and_then(|(_, value)| *value);
    size::duration(given.unwrap_or(PRESERVE_TIMEOUT)).ok()
}

/// Returns the user's flags. `--no-guest-network` suspends those for the guests' network, unless they name a range for taps.
fn effective(state: &State) -> Vec<(&str, Option<&str>)> {
    let mut given = split(&state.flags);
    if state.is_offline && !has(&state.flags, GUEST_NETWORK) {
        given.retain(|(name, _)| !name.starts_with("--guest-"));
    }
    given
}

/// Returns whether a flag belongs to a listening socket, which only one node of a host can have.
fn binds_address(name: &str) -> bool {
    ["--https", "--e2b", "--monitor", "--advertise"].iter().any(|prefix| name.starts_with(prefix))
}

/// Pairs each flag with its value.
fn split(words: &[String]) -> Vec<(&str, Option<&str>)> {
    let node = crate::cli::node::Arguments::augment_args(clap::Command::new("node"));
    let takes_value = |word: &str| {
        let flag = node.get_arguments().find(|flag| {
            let names = flag.get_long().into_iter().chain(flag.get_all_aliases().unwrap_or_default());
            names.into_iter().any(|long| word.strip_prefix("--") == Some(long))
        });
        flag.is_some_and(|flag| flag.get_action().takes_values())
    };
    let mut words = words.iter().map(String::as_str).peekable();
    let mut flags = Vec::new();
    while let Some(word) = words.next() {
        flags.push(match word.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (word, words.next_if(|next| takes_value(word) && !next.starts_with("--"))),
        });
    }
    flags
}

#[cfg(test)]
mod tests {
    use ::node::CpuChoice;

    use super::*;

    fn flags(given: &str, default_network: Option<&str>, index: usize) -> String {
        let mut state = State::new(2, true).unwrap();
        state.flags = given.split_whitespace().map(str::to_owned).collect();
        state.cpu = Some(CpuChoice::Soft);
        state.guest_network = default_network.map(str::to_owned);
        of_node(&state, index, 2 << 20).join(" ").strip_suffix(" --on-stop=preserve").unwrap().to_owned()
    }

    #[test]
    fn flags_reach_every_node_except_those_that_bind_an_address() {
        let given =
            "--e2b 127.0.0.1:3000 --e2b-plain --node-label a=b --no-shared-code --https=127.0.0.1:1 --machine-memory 1GiB";
        let shared = "--node-label=a=b --no-shared-code";
        let first = format!("--e2b=127.0.0.1:3000 --e2b-plain {shared} --https=127.0.0.1:1 --machine-memory=1GiB --cpu=soft");
        assert_eq!(flags(given, None, 0), first);
        assert_eq!(flags(given, None, 1), format!("{shared} --machine-memory=1GiB --cpu=soft"));
        assert!(!flags("--monitor 127.0.0.1:9100", None, 1).contains("monitor"));
    }

    #[test]
    fn preserve_timeout_is_read_from_the_command_line() {
        for (line, seconds) in [
            ("farfork node --preserve-timeout=9s", None),
            ("farfork node --on-stop=preserve", Some(300)),
            ("farfork node --on-stop preserve --preserve-timeout 9s", Some(9)),
        ] {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            assert_eq!(preserve_timeout(&words), seconds.map(Duration::from_secs), "{line}");
        }
    }

    #[test]
    fn guest_network_is_divided_and_no_flag_is_repeated() {
        let memory = "--machine-memory=1024KiB";
        let own = flags("--cpu soft --guest-network 10.90.0.0/16", None, 1);
        assert_eq!(own, format!("--cpu=soft --guest-network=10.90.128.0/17 {memory}"));
        let default = flags("--guest-nat", Some("10.128.0.0/16"), 0);
        assert_eq!(default, format!("--guest-nat --cpu=soft {memory} --guest-network=10.128.0.0/17"));
    }

    #[test]
    fn router_is_passed_once_and_its_proxy_stays_off_the_command_line() {
        let url = "http://user:hunter2@192.0.2.1";
        let mut state = State::new(1, true).unwrap();
        state.has_router = true;
        assert_eq!(of_node(&state, 0, 1024), ["--machine-memory=1KiB", GUEST_ROUTER, "--on-stop=preserve"]);

        state.guest_proxy = Some("http://192.0.2.2".to_owned());
        assert_eq!(proxy(&state), state.guest_proxy.as_deref());

        state.flags = [GUEST_ROUTER, GUEST_PROXY, url, "--guest-open", "10.0.0.0/8"].map(str::to_owned).to_vec();
        assert_eq!(
            of_node(&state, 0, 1024),
            [GUEST_ROUTER, "--guest-open=10.0.0.0/8", "--machine-memory=1KiB", "--on-stop=preserve"]
        );
        assert_eq!(proxy(&state), Some(url));

        state.has_router = false;
        state.is_offline = true;
        assert_eq!(of_node(&state, 0, 1024), ["--machine-memory=1KiB", "--on-stop=preserve"]);
        assert_eq!(proxy(&state), None);
    }

    #[test]
    fn empty_variable_drops_the_proxy_and_the_flag_that_needs_it() {
        let mut state = State::new(1, true).unwrap();
        state.has_router = true;
        state.flags = vec![GUEST_PROXY_BY_NAME.to_owned()];

        record_proxy(&mut state, "http://192.0.2.2".to_owned());
        assert_eq!((proxy(&state), state.flags.len()), (Some("http://192.0.2.2"), 1));
        record_proxy(&mut state, String::new());
        assert_eq!((proxy(&state), state.flags.len()), (None, 0));
    }
}
