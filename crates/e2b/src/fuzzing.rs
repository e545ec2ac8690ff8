//! Fuzz target for the gateway's own parsers of untrusted input.

use axum::http::HeaderMap;
use storage::tags;

use crate::create::New;
use crate::error::parse_json;
use crate::{connect, sandbox, traffic};

/// Parses the bytes as a stream of messages, a request to create a sandbox, a host name, a date and a template name.
pub fn gateway(bytes: &[u8]) {
    let (mut rest, mut taken) = (bytes.to_vec(), 0);
    while let Ok(Some(message)) = connect::take_message(&mut rest) {
        taken += 5 + message.len();
        assert!(bytes[..taken].ends_with(&message) && bytes[taken..] == rest);
    }
    if let Ok(terms) = parse_json::<New>(bytes).and_then(|new| new.terms()) {
        assert!(terms.publish.is_empty() && terms.egress.is_some() && terms.lifetime_ms > Some(0));
        drop(node::MachineSettings::new(terms));
    }
    let text = String::from_utf8_lossy(bytes);
    assert!(traffic::named(&text, &HeaderMap::new()).is_ok());
    assert!(sandbox::unix_ms_of(&text).is_none_or(|ms| sandbox::date(ms).ends_with('Z')));
    assert!(tags::source_of(tags::Kind::Build, &text).is_none() || text.starts_with("build."));
}

/// Seeds for the corpus: a name and a valid input each.
pub const SEEDS: [(&str, &[u8]); 4] = [
    ("messages", b"\0\0\0\0\x02{}\0\0\0\0\x15{\"process\":{\"pid\":7}}"),
    ("host", b"8080-019b52f0a1b27c3d8e4f5a6b7c8d9e0f.example.com:3000"),
    ("date", b"2026-12-24T18:00:00.5+01:00"),
    (
        "create",
        br#"{"templateID":"base","timeout":9,"metadata":{"a":"b"},"autoPause":true,"autoResume":{"enabled":true},
            "network":{"allowOut":["*.example.com","192.0.2.1"],"denyOut":["0.0.0.0/0"]}}"#,
    ),
];
