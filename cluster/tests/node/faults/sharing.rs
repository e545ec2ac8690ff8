//! Access to image content: pages are shared only within a tenant, and an untrusted node is no longer served.

use serde_json::Value;
use vm::harness::{count, held, seed};

use super::stage::{IMAGE_BYTES, Stage};
use super::{CHILDREN, assert_only};
use crate::between::{listening, trust_each_other};
use crate::support::Node;

/// Reads `farfork_page_bytes_total` for one kind.
fn page_bytes(node: &Node, kind: &str) -> u64 {
    let metrics = node.http("GET", "/metrics", b"").body;
    let name = format!("farfork_page_bytes_total{{kind=\"{kind}\"}} ");
    metrics.lines().find_map(|line| line.strip_prefix(&name)).unwrap().parse().unwrap()
}

/// Creates an image for a tenant and returns its digest. All such images have identical work pages.
fn warm_of(node: &Node, tenant: &str) -> String {
    let forked = node.json(&["fork", "--guest", "probe", "--ram", "16MiB", "--tenant", tenant]);
    let image = forked["image"]["id"].as_str().unwrap();
    node.json(&["image", "digest", image])["digest"].as_str().unwrap().to_owned()
}

fn trust(node: &Node, other: &Node, tenants: &[&str]) {
    let own = other.json(&["trust", "show"])["pem"].clone();
    let body = serde_json::json!({"certificate": own, "tenants": tenants}).to_string();
    assert_eq!(node.http("POST", "/v1/trust", body.as_bytes()).status, 200);
}

#[test]
fn real_content_is_shared_within_a_tenant_and_not_between_tenants() {
    let node = || listening(tempfile::tempdir().unwrap(), &["--page-deadline", "2s"], "");
    let ((a, at_a), (b, _), (c, _)) = (node(), node(), node());
    trust_each_other(&[&a, &b, &c]);
    let settle = |digest: &str, tenant: &str| -> Value {
        let forked = b.json(&["fork", digest, "--tenant", tenant, "--from", &at_a]);
        let image = forked["image"]["id"].as_str().unwrap();
        assert_eq!(b.cli(&["watch", image, "--timeout", "60s"]).code, Some(0));
        b.json(&["show", image])["residency"].clone()
    };
    let wire = |residency: &Value| residency["wire_bytes"].as_u64().unwrap();
    let first = settle(&warm_of(&a, "default"), "default");
    assert!(wire(&first) >= IMAGE_BYTES, "{first}");
    assert_eq!(page_bytes(&b, "local"), 0);

    let second = settle(&warm_of(&a, "default"), "default");
    let found_here = page_bytes(&b, "local");
    assert!(found_here >= IMAGE_BYTES / 2 && wire(&second) < wire(&first) / 2, "{second}, {found_here} bytes found here");

    // B can read the image once A trusts it for that tenant. B must not reuse the pages that it has from another tenant.
    let of_team = warm_of(&a, "team-7");
    let ask = |node: &Node, tenant: &str| {
        let said = node.cli(&["fork", &of_team, "--tenant", tenant, "--from", &at_a, "--output", "json"]);
        assert_eq!((said.code, said.error_code().as_str()), (Some(4), "REFUSED"), "{said:?}");
        said.err
    };
    assert!(ask(&b, "team-7").contains("OTHER_TENANT"));
    assert!(ask(&b, "default").contains("UNKNOWN_IMAGE"), "the image does not exist for that tenant");
    trust(&a, &b, &["default", "team-7"]);
    let third = settle(&of_team, "team-7");
    assert!(wire(&third) >= IMAGE_BYTES, "{third}");
    assert_eq!(page_bytes(&b, "local"), found_here);
    assert!(ask(&c, "team-7").contains("OTHER_TENANT"));
}

#[test]
fn real_untrusted_readers_are_no_longer_served() {
    let mut rng = fastrand::Rng::with_seed(seed());
    let rounds = count(2, 10);
    let stage = Stage::new(rng.u64(..), &[], "");
    for round in 0..rounds {
        let digest = stage.warm();
        let another = (round % 2 == 1).then(|| super::sources::another_holder(&stage, &digest));
        let holders = [Some(stage.holder()), another.as_ref().map(|(_, address)| address.clone())];
        let holders: Vec<&str> = holders.iter().flatten().map(String::as_str).collect();
        let mut pending = stage.start_fork(&digest, CHILDREN, &holders);
        stage.wait_until(&mut pending, rng.u64(1..IMAGE_BYTES / 2));
        let reader = stage.destination().json(&["trust", "show"])["node"].as_str().unwrap().to_owned();
        assert_eq!(stage.source().cli(&["trust", "rm", &reader]).code, Some(0));
        // Reads that were in flight may still be counted.
        std::thread::sleep(std::time::Duration::from_millis(100));
        let served = page_bytes(stage.source(), "served");
        let outcomes = pending.outcomes();
        println!("{} holders: {outcomes:?}", holders.len());
        match another {
            Some(_) => assert_only(&outcomes, &["complete"]),
            None => assert_only(&outcomes, &["complete", "PAGE_SOURCE_LOST"]),
        }
        assert_eq!(page_bytes(stage.source(), "served"), served, "the untrusted reader was served");
        trust_each_other(&[stage.source(), stage.destination()]);
        stage.assert_forks(&digest);
        stage.clear();
    }
    held("readers whose trust was removed", rounds);
    stage.shut_down();
}
