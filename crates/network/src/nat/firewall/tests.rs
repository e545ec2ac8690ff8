//! Tests with excerpts of real firewall rules. `nat::tests` runs the suggested commands against a kernel.

use serde_json::{Value, json};

use super::{EXAMPLE_GUEST, Obstacle, iptables, nftables, of_iptables, of_nftables};

fn saved(rules: &str) -> Option<Obstacle> {
    let table = iptables::parse(&format!("*nat\n:INPUT ACCEPT [0:0]\nCOMMIT\n*filter\n{rules}\nCOMMIT\n")).unwrap();
    of_iptables("iptables-nft", &table, EXAMPLE_GUEST, "eth0")
}

#[test]
fn docker_needs_both_directions_and_the_wildcard_of_iptables() {
    let docker = ":INPUT ACCEPT [0:0]
:FORWARD DROP [0:0]
:DOCKER-USER - [0:0]
-A FORWARD -j DOCKER-USER
-A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A FORWARD -i docker0 ! -o docker0 -j ACCEPT";
    let with = |rules: &str| saved(&format!("{docker}\n{rules}\n-A DOCKER-USER -j RETURN"));
    let found = with("").unwrap();
    assert_eq!(found.to_string(), "iptables-nft (Docker) drops guests' outgoing connections, incoming replies");
    assert_eq!(found.commands[0], "iptables-nft -I DOCKER-USER -i ff+ -j ACCEPT");
    assert_eq!(with("-A DOCKER-USER -i ff* -j ACCEPT\n-A DOCKER-USER -o ff* -j ACCEPT"), Some(found));
    assert_eq!(with("-A DOCKER-USER -i ff+ -j ACCEPT").unwrap().dropped, ["incoming replies"]);
    assert_eq!(with("-A DOCKER-USER -s 10.90.0.0/16 -o eth0 -j ACCEPT\n-A DOCKER-USER -d 10.90.0.0/16 -j ACCEPT"), None);
}

#[test]
fn ufw_gets_its_own_commands() {
    let ufw = ":INPUT DROP [0:0]
:FORWARD DROP [0:0]
:ufw-user-forward - [0:0]
-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A INPUT -p udp -m udp --dport 53 -j ACCEPT
-A INPUT -j ufw-not-local
-A INPUT -j ufw-user-input
-A FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A FORWARD -j ufw-user-forward
-A ufw-not-local -m addrtype --dst-type LOCAL -j RETURN
-A ufw-not-local -j DROP";
    assert_eq!(saved(ufw).unwrap().script(), "ufw route allow in on ff+ && ufw allow in on ff+");
    assert_eq!(saved(&format!("{ufw}\n-A ufw-user-forward -i ff+ -j ACCEPT\n-A ufw-user-input -i ff+ -j ACCEPT")), None);
}

#[test]
fn a_final_reject_counts_but_comments_and_narrow_rules_do_not() {
    let open = r#":INPUT ACCEPT [0:0]
:FORWARD ACCEPT [0:0]
-A INPUT -p tcp -m tcp --dport 22 -j DROP
-A INPUT -m comment --comment "a \" -j DROP b" -j LOG
-A FORWARD ! -i ff+ ! -o ff+ -j DROP"#;
    assert_eq!(saved(open), None);
    let found = saved(&format!("{open}\n-A INPUT -j REJECT --reject-with icmp-host-prohibited")).unwrap();
    assert_eq!((found.dropped, found.commands.len()), (vec!["DNS queries", "replies to the host"], 1));
}

#[test]
fn firewalld_rejects_at_the_end_of_a_zone() {
    let rule = |chain: &str, statements: Value| json!({"rule": {"chain": chain, "expr": statements}});
    let established = json!({"op": "==", "left": {"ct": {"key": "state"}}, "right": {"set": ["established", "related"]}});
    let from_tap = json!({"op": "==", "left": {"meta": {"key": "iifname"}}, "right": "ff*"});
    let mut objects = vec![
        rule("zones", json!([{"match": from_tap}, {"goto": {"target": "trusted"}}])),
        json!({"chain": {"name": "forward", "hook": "forward", "policy": "accept"}}),
        rule("forward", json!([{"match": established}, {"accept": null}])),
        rule("forward", json!([{"jump": {"target": "zones"}}])),
        rule("zones", json!([{"goto": {"target": "public"}}])),
        rule("public", json!([{"reject": {"type": "icmpx", "expr": "admin-prohibited"}}])),
        rule("trusted", json!([{"accept": null}])),
    ];
    let check = |objects: &[Value]| of_nftables("inet firewalld", &nftables::parse(objects), EXAMPLE_GUEST, "eth0");
    assert_eq!(check(&objects), None);
    objects.remove(0);
    let found = check(&objects).unwrap();
    assert_eq!(found.to_string(), "firewalld drops guests' outgoing connections");
    assert!(found.script().starts_with("firewall-cmd --permanent --zone=trusted --add-interface=ff+"));
}
