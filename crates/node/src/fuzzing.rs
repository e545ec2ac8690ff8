//! The bodies of the fuzz targets in `fuzz/`, which the tests also run on their corpora: every parser of another node's bytes
//! that is not in `pages`, with what must hold when it accepts them.

use agent::protocol::{Exit, Failed, FromAgent, Outcome, Phase, Step, encode, receive};

use super::offer::About;

/// A fuzz target: its name, which is also the name of its corpus, and its body.
pub type Target = (&'static str, fn(&[u8]));

/// All fuzz targets of this crate.
pub const TARGETS: [Target; 4] = [("dns", dns), ("firewall", firewall), ("about_image", about), ("from_agent", from_agent)];

/// What a node takes from a holder besides the head of an image.
pub fn about(bytes: &[u8]) {
    let about = About::decode(bytes);
    assert_ne!(about.pattern_pages, Some(0), "nothing proves nothing");
    assert_eq!(About::decode(&about.encode()), about);
}

/// What a guest asks of name servers, or one of them answers: what is passed on asks for the name that was checked.
pub fn dns(bytes: &[u8]) {
    use crate::nat::names::{addresses, question};
    if let Some((name, plain)) = question(bytes) {
        assert_eq!(question(&plain), Some((name, plain)));
    }
    assert!(addresses(bytes).len() * 4 <= bytes.len());
}

/// The rules of the host's firewall: tracing a packet through them ends, whatever jumps they have.
pub fn firewall(bytes: &[u8]) {
    crate::nat::firewall::fuzz(&String::from_utf8_lossy(bytes));
}

/// What a guest says, one frame after the other.
pub fn from_agent(bytes: &[u8]) {
    let mut rest = bytes;
    while let Ok(message) = receive::<FromAgent>(&mut rest) {
        let again = encode(&message).expect("what came in a frame fits into one");
        assert_eq!(receive::<FromAgent>(&mut &again[..]).expect("a whole frame"), message);
    }
}

/// Messages for the corpora: a target, a name, and bytes that it accepts.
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
    let frames: Vec<Vec<u8>> = said.iter().map(|message| encode(message).expect("short")).collect();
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
        ("about_image", "pattern", About { pattern_pages: Some(4096) }.encode()),
        ("about_image", "none", About::default().encode()),
        ("from_agent", "conversation", frames.concat()),
    ]
}
