//! API limits: request size, timeouts, connections and concurrent calls.

use std::io::{Read, Write};
use std::time::{Duration, Instant};

use server::Limits;

use crate::support::{DEADLINE, InProcess, Node, connect, eventually, http, raw, read_answer};

const SHORT_TIMEOUT: Duration = Duration::from_millis(300);

#[test]
fn body_over_1_mib_returns_413() {
    let node = Node::start("");
    let most = vec![b' '; 1 << 20];
    node.http("POST", "/v1/forks", &most).refused(400, "BAD_JSON");
    for length in [(1 << 20) + 1, 3 << 20, 20 << 20] {
        node.http("POST", "/v1/forks", &vec![b' '; length]).refused(413, "BODY_TOO_LARGE");
    }
    let huge = b"POST /v1/forks HTTP/1.1\r\nHost: x\r\nContent-Length: 18446744073709551615\r\n\r\n{}";
    let response = raw(&node.socket, huge);
    assert!((400..500).contains(&response.status), "{response:?}");
    let endless = [&b"POST /v1/forks HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"[..]]
        .into_iter()
        .chain(std::iter::repeat_n(format!("40\r\n{:64}\r\n", "").as_bytes(), 1 << 17))
        .collect::<Vec<_>>()
        .concat();
    raw(&node.socket, &endless).refused(413, "BODY_TOO_LARGE");
    assert_eq!(node.http("GET", "/v1/node", b"").status, 200);
}

#[test]
fn slow_body_returns_408_and_slow_headers_close_the_connection() {
    let node = InProcess::start(Limits { read_timeout: SHORT_TIMEOUT, ..Limits::default() }, "");
    let mut slow = connect(&node.socket);
    slow.write_all(b"POST /v1/forks HTTP/1.1\r\nHost: x\r\nContent-Length: 1000\r\n\r\n").unwrap();
    let mut writer = slow.try_clone().unwrap();
    let trickle = std::thread::spawn(move || {
        while writer.write_all(b" ").is_ok() {
            std::thread::sleep(Duration::from_millis(50));
        }
    });
    let response = read_answer(&mut slow);
    response.refused(408, "SLOW_REQUEST");
    assert!(response.head.contains("connection: close"));
    trickle.join().unwrap();

    // An oversized body is rejected for its size, however slowly the rest arrives.
    let mut long = connect(&node.socket);
    let head = format!("POST /v1/forks HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n", 2 << 20);
    long.write_all(&[head.as_bytes(), &vec![b' '; (1 << 20) + 1]].concat()).unwrap();
    read_answer(&mut long).refused(413, "BODY_TOO_LARGE");

    let mut slow = connect(&node.socket);
    let began = Instant::now();
    let head = b"GET /v1/node HTTP/1.1\r\n".iter().chain(b"X: y\r\n".iter().cycle());
    for byte in head {
        if slow.write_all(&[*byte]).is_err() {
            break;
        }
        assert!(began.elapsed() < DEADLINE, "the connection is still open");
        std::thread::sleep(Duration::from_millis(20));
    }
    let response = read_answer(&mut slow);
    assert!(matches!(response.status, 0 | 408), "{response:?}");
    assert_eq!(http(&node.socket, "GET", "/v1/node", b"").status, 200);
}

#[test]
fn silent_clients_do_not_keep_their_slots() {
    let limits = Limits { read_timeout: SHORT_TIMEOUT, connections_max: 4, ..Limits::default() };
    let node = InProcess::start(limits, "");
    let silent: Vec<_> = (0..4).map(|_| connect(&node.socket)).collect();
    // This request waits in the backlog until a silent connection is closed.
    assert_eq!(http(&node.socket, "GET", "/v1/node", b"").status, 200);
    drop(silent);
}

#[test]
fn clients_that_do_not_read_do_not_keep_their_slots() {
    let limits = Limits { read_timeout: DEADLINE, write_deadline: SHORT_TIMEOUT, connections_max: 1, ..Limits::default() };
    let node = InProcess::start(limits, "");
    let fork = br#"{"from":{"guest":"probe"},"count":5000}"#;
    assert_eq!(http(&node.socket, "POST", "/v1/forks", fork).status, 200);
    let mut deaf = connect(&node.socket);
    deaf.write_all(b"GET /v1/machines HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
    assert_eq!(http(&node.socket, "GET", "/v1/node", b"").status, 200);
    let mut rest = Vec::new();
    let _ = deaf.read_to_end(&mut rest);
    assert!(!rest.ends_with(b"]}"), "the response is truncated");
}

#[test]
fn full_queue_returns_429_and_reads_still_work() {
    let limits = Limits { calls_max: 1, queued_max: 1, ..Limits::default() };
    let node = InProcess::start(limits, "fork_ms=2000");
    let fork = br#"{"from":{"guest":"probe"}}"#;
    let crowd: Vec<_> = (0..6)
        .map(|_| {
            let socket = node.socket.clone();
            std::thread::spawn(move || http(&socket, "POST", "/v1/forks", fork))
        })
        .collect();
    assert_eq!(http(&node.socket, "GET", "/v1/machines", b"").status, 200, "reads have their own queue");
    let responses: Vec<_> = crowd.into_iter().map(|one| one.join().unwrap()).collect();
    let served = responses.iter().filter(|response| response.status == 200).count();
    assert!((1..6).contains(&served), "{served}");
    for busy in responses.iter().filter(|response| response.status != 200) {
        busy.refused(429, "BUSY");
        assert!(busy.head.contains("retry-after: "), "{busy:?}");
    }
    eventually("the queue has room again", || http(&node.socket, "POST", "/v1/forks", fork).status == 200);
}

#[test]
fn machines_are_registered_when_the_client_disconnects_midway() {
    let node = InProcess::start(Limits::default(), "fork_ms=3000");
    let body = br#"{"from":{"guest":"probe"},"count":3}"#;
    let mut leaver = connect(&node.socket);
    let head = format!("POST /v1/forks HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n", body.len());
    leaver.write_all(&[head.as_bytes(), body].concat()).unwrap();
    std::thread::sleep(Duration::from_secs(2));
    drop(leaver);
    eventually("the machines are listed", || {
        http(&node.socket, "GET", "/v1/machines", b"").json()["machines"].as_array().unwrap().len() == 3
    });
}
