//! Reusable join tokens, and the expiry of the workers that have used them.

use std::time::Duration;

use control::Tick;
use control::command::{Command, CommandResponse, Refusal};
use control::leader::{Heard, tend};
use control::state::pool::worker_name;
use control::state::{PauseStep, Pool, PoolStep, Role, State};
use types::{Digest, MachineId, Name};
use uuid::Uuid;

use crate::{Cluster, key, node};

fn spot() -> Name {
    Name::parse("spot").unwrap()
}

fn put(cluster: &mut Cluster, secret: &[u8]) {
    cluster.run(Command::Pool(PoolStep::Put(spot(), Pool { token: Digest::of(secret), expires_after_s: 60 }))).unwrap();
}

fn join(cluster: &mut Cluster, secret: &[u8], number: u128, key: &[u8]) -> Result<CommandResponse, Refusal> {
    let name = worker_name(&spot(), node(number)).unwrap();
    cluster.run(Command::UseToken { token: Digest::of(secret), node: node(number), proven: Digest::of(key), name })
}

#[test]
fn token_admits_learners_until_it_is_replaced_or_revoked() {
    let mut cluster = Cluster::new(1, 1);
    put(&mut cluster, b"first");
    cluster.wait(Duration::from_hours(1000));
    for number in [2, 3, 3] {
        assert_eq!(join(&mut cluster, b"first", number, b"key"), Ok(CommandResponse::Admitted(Role::Learner)));
    }
    assert_eq!(join(&mut cluster, b"first", 3, b"another key"), Err(Refusal::NodeExists(node(3))));
    assert_eq!(join(&mut cluster, b"first", 1, b"key"), Err(Refusal::NodeExists(node(1))));
    let named = Command::UseToken { token: Digest::of(b"first"), node: node(4), proven: Digest::of(b"key"), name: spot() };
    assert!(matches!(cluster.run(named), Err(Refusal::OtherName(_))));
    assert_eq!(postcard::from_bytes::<State>(&postcard::to_vec(&cluster.state).unwrap()).unwrap(), cluster.state);
    put(&mut cluster, b"second");
    assert_eq!(join(&mut cluster, b"first", 4, b"key"), Err(Refusal::BadToken));
    cluster.run(Command::Pool(PoolStep::Remove(spot()))).unwrap();
    assert_eq!(join(&mut cluster, b"second", 4, b"key"), Err(Refusal::BadToken));
}

#[test]
fn lost_workers_expire_unless_they_have_the_only_copy() {
    let mut cluster = Cluster::new(2, 1);
    put(&mut cluster, b"secret");
    for number in 3..=202 {
        join(&mut cluster, b"secret", number, b"key").unwrap();
        cluster.register(number, 1, 1, &[]).unwrap();
    }
    let step = PauseStep::Add { copies: vec![node(3)], record: String::new().into() };
    cluster.run(Command::Pause { machine: MachineId::from_uuid(Uuid::nil()), image: key(2), node: node(3), step }).unwrap();
    (2..=202).for_each(|number| cluster.lose(number));
    let mut heard = Heard::since(Tick::default());
    for (seconds, members) in [(59, 202), (1, 3)] {
        cluster.pass(Duration::from_secs(seconds));
        heard.hear(node(1), cluster.now());
        tend(&cluster.state, &heard, cluster.now()).into_iter().for_each(|command| drop(cluster.run(command).unwrap()));
        assert_eq!(cluster.state.nodes.len(), members);
    }
}

#[test]
fn only_a_worker_that_was_lost_at_its_removal_has_expired() {
    let mut cluster = Cluster::new(1, 1);
    put(&mut cluster, b"secret");
    join(&mut cluster, b"secret", 2, b"key").unwrap();
    for (incarnation, is_lost) in [(1, true), (2, false)] {
        cluster.register(2, incarnation, 1, &[]).unwrap();
        if is_lost {
            cluster.lose(2);
        }
        cluster.run(Command::Remove { node: node(2) }).unwrap();
        assert_eq!(cluster.state.pools.workers[&node(2)].has_expired, is_lost);
    }
}
