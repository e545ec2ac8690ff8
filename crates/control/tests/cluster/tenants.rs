//! Quotas and secrets in the state.

use control::State;
use control::command::{Command, Refusal};
use control::state::{StoredSecret, TenantStep};
use types::Tenant;
use uuid::Uuid;

use super::Cluster;

fn secret(name: &str, id: u128) -> Command {
    let secret = StoredSecret {
        id: Uuid::from_u128(id),
        value: "hunter2".to_owned().into(),
        hosts: vec!["a.test".to_owned()],
        header: "x-key".to_owned(),
        prefix: String::new(),
        allow_http: false,
        metadata: Default::default(),
        version: 1,
        created_unix_ms: 0,
        updated_unix_ms: 0,
    };
    Command::Tenants(TenantStep::SetSecret(Tenant::default(), name.to_owned(), Box::new(secret)))
}

#[test]
fn a_snapshot_keeps_which_tenants_have_submit_builds() {
    let mut cluster = Cluster::new(2, 10);
    for is_allowed in [true, false] {
        cluster.run(Command::Tenants(TenantStep::SetSubmitBuilds(Tenant::default(), is_allowed))).unwrap();

        let restored: State = postcard::from_bytes(&postcard::to_vec(&cluster.state).unwrap()).unwrap();
        assert_eq!(restored.tenants.submit_builds.contains(&Tenant::default()), is_allowed);
    }
}

#[test]
fn secrets_are_bounded_and_never_printed() {
    let mut cluster = Cluster::new(2, 10);
    for key in ["hunter2", "later"] {
        cluster
            .run(Command::Tenants(TenantStep::AddAuthority(Tenant::default(), key.len().to_string(), key.to_owned().into())))
            .unwrap();
    }
    (0..100).for_each(|number| drop(cluster.run(secret(&number.to_string(), number)).unwrap()));
    assert_eq!(cluster.run(secret("more", 100)), Err(Refusal::TooManySecrets(100)));
    cluster.run(secret("7", 100)).unwrap();
    let stored = &cluster.state.tenants.secrets[&Tenant::default()];
    assert_eq!((&*stored.certificate, stored.named["7"].id.as_u128(), stored.named["7"].version), ("7", 7, 2));
    assert_eq!(postcard::from_bytes::<State>(&postcard::to_vec(&cluster.state).unwrap()).unwrap(), cluster.state);
    assert!(!format!("{:?} {1} {1:?}", cluster.state, secret("a", 1)).contains("hunter2"));
}
