//! Bodies of the fuzz targets in `fuzz/`, which the tests also run on their corpora. They cover the parsers of untrusted input
//! in this crate and assert invariants on accepted input.

use agent::protocol::{Exit, Failed, FromAgent, Outcome, Phase, Step, encode, receive};
use agent::tunnel::Frame;
pub use network::fuzzing::{dns, firewall};

use super::offer::{About, Changes};

/// A fuzz target: its name, which is also the name of its corpus, and its body.
pub type Target = (&'static str, fn(&[u8]));

/// All fuzz targets of this crate and of the guest network.
pub const TARGETS: [Target; 4] = [("dns", dns), ("firewall", firewall), ("about_image", about), ("from_agent", from_agent)];

/// Fuzzes the parsers of the metadata and the changed digests that another node sends along with an image's header (its head).
pub fn about(bytes: &[u8]) {
    let about = About::decode(bytes);
    assert_ne!(about.pattern_pages, Some(0), "verifying zero pages proves nothing");
    assert_eq!(About::decode(&about.encode()), about);

    if let Some(changes) = Changes::decode(bytes) {
        assert_eq!(changes.encode().and_then(|again| Changes::decode(&again)), Some(changes));
    }
}

/// Fuzzes a sequence of frames from a guest agent, as responses and as the frames of a tunnel.
pub fn from_agent(bytes: &[u8]) {
    let mut rest = bytes;
    while let Ok(message) = receive::<FromAgent>(&mut rest) {
        let again = encode(&message).expect("a decoded message fits into a frame");
        assert_eq!(receive::<FromAgent>(&mut &again[..]).expect("a whole frame"), message);
    }

    let mut rest = bytes;
    while let Ok(frame) = receive::<Frame>(&mut rest) {
        let again = encode(&frame).expect("a decoded frame fits into a frame");
        assert_eq!(receive::<Frame>(&mut &again[..]).expect("a whole frame"), frame);
    }
}

/// Returns seeds for the corpora: a target, a name, and input that the target accepts.
#[must_use]
pub fn seeds() -> Vec<(&'static str, &'static str, Vec<u8>)> {
    let step = |name: &str, outcome| Step { name: name.to_owned(), took_us: 7, outcome };
    let steps = vec![step("rng", Outcome::Done), step("addresses", Outcome::Skipped("none".to_owned()))];
    let said = [
        FromAgent::Hello { version: 1, phase: Phase::Gated },
        FromAgent::Ready(steps),
        FromAgent::Stdout(b"out".to_vec()),
        FromAgent::Failed(Failed { message: "what".to_owned(), errno: 2 }),
        FromAgent::Exited(Exit::Signal(9)),
        FromAgent::Reply { bytes: 3 },
        FromAgent::Data(vec![1, 2, 3]),
    ];
    let frames: Vec<Vec<u8>> = said.iter().map(|message| encode(message).expect("a seed fits into a frame")).collect();
    vec![
        ("dns", "question", b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x01a\x04test\0\0\x01\0\x01".to_vec()),
        (
            "dns",
            "answer",
            b"\0\x07\x81\x80\0\x01\0\x01\0\0\0\0\x01a\x04test\0\0\x01\0\x01\xc0\x0c\0\x01\0\x01\0\0\0\x3c\0\x04\xc0\0\x02\x01"
                .to_vec(),
        ),
        ("firewall", "iptables", b"*filter\n:FORWARD DROP [0:0]\n:A - [0:0]\n-A FORWARD -j A\n-A A ! -i ff+ -s 10.0.0.0/8 -m conntrack --ctstate NEW -g A\nCOMMIT\n".to_vec()),
        ("firewall", "nftables", br#"[{"chain":{"name":"a","type":"filter","hook":"forward","policy":"drop"}},{"rule":{"chain":"a","expr":[{"match":{"op":"==","left":{"meta":{"key":"iifname"}},"right":"ff*"}},{"jump":{"target":"a"}}]}}]"#.to_vec()),
        ("about_image", "pattern", About { pattern_pages: Some(4096), ..About::default() }.encode()),
        ("about_image", "none", About::default().encode()),
        ("from_agent", "conversation", frames.concat()),
    ]
}
