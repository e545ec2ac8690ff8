//! Records in the state.

use control::State;
use control::command::{Command, Refusal};
use control::state::{RecordChange, Records};
use types::{Digest, Tenant};

use super::Cluster;

fn change(tenant: &str, changes: &[(&str, Option<&str>, Option<&str>)]) -> Command {
    let one = |(key, old, new): &(&str, Option<&str>, Option<&str>)| RecordChange {
        key: (*key).to_owned(),
        old: old.map(|old| Digest::of(old.as_bytes())),
        new: new.map(|new| new.to_owned().into()),
    };
    Command::Records(tenant.parse().unwrap(), changes.iter().map(one).collect())
}

fn listed(state: &State, prefix: &str) -> Vec<String> {
    let red: Tenant = "red".parse().unwrap();
    state.records.with_prefix(&red, prefix).map(|(key, value)| format!("{key}={}", value.expose())).collect()
}

#[test]
fn records_change_together_or_not_at_all() {
    let mut cluster = Cluster::new(2, 10);
    cluster.run(change("red", &[("a/1", None, Some("hunter2")), ("b", None, Some("y"))])).unwrap();
    cluster.run(change("white", &[("a/1", None, Some("other"))])).unwrap();
    for stale in [("b", None, Some("z")), ("b", Some("x"), None), ("c", Some("y"), None)] {
        assert_eq!(cluster.run(change("red", &[("a/2", None, Some("x")), stale])), Err(Refusal::RecordChanged));
    }
    let large = "x".repeat(32 << 20);
    assert_eq!(cluster.run(change("red", &[("b", Some("y"), Some(&large))])), Err(Refusal::RecordsTooLarge(32)));
    assert_eq!(listed(&cluster.state, ""), ["a/1=hunter2", "b=y"]);
    assert_eq!(listed(&cluster.state, "a/"), ["a/1=hunter2"]);
    assert!(!format!("{:?}", cluster.state).contains("hunter2"));
    assert_eq!(postcard::from_bytes::<State>(&postcard::to_vec(&cluster.state).unwrap()).unwrap(), cluster.state);

    cluster.run(change("red", &[("a/1", Some("hunter2"), None), ("b", Some("y"), None)])).unwrap();
    cluster.run(change("white", &[("a/1", Some("other"), None)])).unwrap();
    assert_eq!(cluster.state.records, Records::default());
}
