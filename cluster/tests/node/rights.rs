//! The rights that each route requires. As unit tests of `server`, these would compile all its handlers a second time.

use api::{Caller, Who};
use axum::http::Method;
use control::state::{Level, Rights};
use machines::history::HistoryRequest;
use membership::peers::{MachineRequest, Message};
use server::{is_permitted, who_may};
use types::Name;

fn user(level: Level, tenant: Option<&str>) -> Caller {
    let rights = Rights { level, tenant: tenant.map(|tenant| tenant.parse().unwrap()) };
    Caller { who: Who::User(Name::parse("ann").unwrap()), rights: Some(rights), is_owner: false }
}

#[test]
fn routes_require_their_levels() {
    let get = Method::GET;
    let head = Method::HEAD;
    let post = Method::POST;
    let put = Method::PUT;
    let delete = Method::DELETE;

    // One caller per access level, in the order of the rights table's columns: read, submit, admin of one tenant, admin of
    // all tenants.
    let callers = [
        user(Level::Read, Some("team-7")),
        user(Level::Submit, Some("team-7")),
        user(Level::Admin, Some("team-7")),
        user(Level::Admin, None),
    ];
    let table = [
        (&get, "/v1/machines", [true; 4]),
        (&post, "/v1/forks", [false, true, true, true]),
        (&delete, "/v1/machines/{id}", [false, true, true, true]),
        (&get, "/v1/machines/{id}", [true; 4]),
        (&post, "/v1/templates", [false, false, true, true]),
        (&delete, "/v1/templates/{name}", [false, true, true, true]),
        (&post, "/v1/builds", [false, true, true, true]),
        (&post, "/v1/builds/prune", [false, true, true, true]),
        (&post, "/v1/machines/{id}/snapshot", [false, true, true, true]),
        (&put, "/v1/permissions/{tenant}", [false, false, false, true]),
        (&delete, "/v1/images/{id}", [false, true, true, true]),
        (&post, "/v1/images/{id}/save", [false, false, true, true]),
        (&get, "/v1/templates/{name}/archive", [false, false, true, true]),
        (&post, "/v1/templates/{name}/derive", [false, false, true, true]),
        (&get, "/v1/store", [true; 4]),
        (&get, "/v1/store/objects", [true; 4]),
        (&post, "/v1/store/gc", [false, false, true, true]),
        (&post, "/v1/store/scrub", [false, false, true, true]),
        (&get, "/v1/cluster", [false, false, false, true]),
        (&get, "/v1/nodes/{id}", [true; 4]),
        (&delete, "/v1/nodes/{id}", [false, false, false, true]),
        (&post, "/v1/users", [false, false, false, true]),
        (&post, "/v1/what/comes/next", [false, false, false, true]),
        (&get, "/v1/trust", [false; 4]),
        (&head, "/v1/audit", [false; 4]),
        (&head, "/v1/machines", [false, false, false, true]),
        (&head, "/v1/templates/{name}/archive", [false, false, true, true]),
        (&get, "/v1/forks", [false, true, true, true]),
        (&post, "/v1/jobs", [false, true, true, true]),
        (&delete, "/v1/jobs/{id}", [false, true, true, true]),
        (&get, "/v1/jobs/{id}/results", [true; 4]),
    ];
    for (method, route, may) in table {
        assert_eq!(callers.each_ref().map(|caller| is_permitted(caller, method, route)), may, "{method} {route}");
        assert!(is_permitted(&Caller::of_host(0, true, true), method, route));
        assert!(!is_permitted(&Caller::of_host(7, false, false), method, route));
    }
}

#[test]
fn routes_between_nodes_refuse_users_with_any_method() {
    for route in [
        MachineRequest::PATH,
        HistoryRequest::PATH,
        e2b::FORWARDED_PATH,
        "/v1/between/outputs",
        "/v1/between/payloads/{digest}",
        "/v1/between/jobs/{job}",
    ] {
        for method in [Method::GET, Method::HEAD, Method::POST, Method::PUT, Method::DELETE] {
            assert_eq!(who_may(&method, route), "other nodes", "{method} {route}");
        }
    }
}
