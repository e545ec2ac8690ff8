//! Snapshots of every format are read, and only the newest is written.

use control::state::format::NEWEST;
use control::state::{Quota, TenantStep};
use control::{Command, State};
use postcard::{from_bytes, to_vec};

use crate::Cluster;

/// Encodes a state as the writers of a format did. Each format has appended parts to those of the one before.
fn encode_as(state: &State, format: u8) -> Vec<u8> {
    let parts = [
        to_vec(&state.paused),
        to_vec(&state.volumes),
        to_vec(&state.histories),
        to_vec(&state.tenants),
        to_vec(&(&state.output_copies, &state.recovered_by, &state.pools, &state.records)),
        to_vec(&(&state.volumes.checkpointed, &state.tenants.submit_builds)),
        Ok(Vec::new()),
        to_vec(&state.owned),
        to_vec(&(&state.protections, &state.volumes.displaced)),
    ]
    .map(Result::unwrap);

    let newest = to_vec(state).unwrap();
    let first = newest.strip_suffix(&[&[NEWEST][..], &parts.concat()].concat()[..]).expect("the newest format has all parts");
    if format == 1 {
        return first.to_vec();
    }
    [first, &[format], &parts[..usize::from(format) - 1].concat()].concat()
}

#[test]
fn the_empty_state_of_the_first_release_is_read() {
    // One zero each for the time, the epoch and ten collections.
    assert_eq!(encode_as(&State::default(), 1), [0; 12]);
    assert_eq!(from_bytes(&[0; 12]), Ok(State::default()));
}

#[test]
fn every_format_is_read_whole_or_not_at_all() {
    let mut cluster = Cluster::new(2, 10);
    let without_quota = cluster.state.clone();
    cluster.run(Command::Tenants(TenantStep::SetQuota(None, Quota { machines: Some(3), ..Quota::default() }))).unwrap();

    let first_len = encode_as(&cluster.state, 1).len();
    for format in 1..=NEWEST {
        let bytes = encode_as(&cluster.state, format);
        let expected = if format < 5 { &without_quota.tenants } else { &cluster.state.tenants };
        assert_eq!(from_bytes(&bytes), Ok(State { tenants: expected.clone(), ..cluster.state.clone() }), "format {format}");
        assert!((first_len + 1..bytes.len()).all(|cut| from_bytes::<State>(&bytes[..cut]).is_err()), "format {format}");
    }

    let mut later = encode_as(&cluster.state, NEWEST);
    later[first_len] += 1;
    assert!(from_bytes::<State>(&later).is_err());
}
