//! One frame of each kind: for the golden file, and as seeds of the fuzz corpora.

use std::time::Duration;

use bytes::Bytes;
use types::manifest::WorkingSetRun;
use types::{Digest, ExtentIndex, Tenant};

use super::{
    Encoding, ExtentHeader, ExtentId, ExtentsRequest, HashPageBytes, Hints, LeaseToken, List, Opened, Refusal, RefusalCode,
    Renewed, Request, Response, Urgency, Wanted,
};

/// Returns a sample of every request, with its name.
///
/// # Panics
/// Never: the samples are within all bounds.
#[must_use]
pub fn requests() -> Vec<(&'static str, Bytes)> {
    let image = Digest::of(b"image");
    let id = |region, extent| ExtentId { region, extent: ExtentIndex(extent) };
    let extents = ExtentsRequest {
        lease: lease(),
        image,
        urgency: Urgency::Replay,
        extents: Wanted::new(vec![id(0, 7), id(0, 8), id(1, 70_000)]).expect("distinct extents"),
        may_compress: true,
    };
    let open = Request::Open { tenant: Tenant::default_tenant(), image };
    let hash_page = Request::HashPage { lease: lease(), image, region: 1, page: 300 };
    let hints = Request::Hints { lease: lease(), image, runs: hints() };
    let all = [
        ("open", open),
        ("hash-page", hash_page),
        ("extents", Request::Extents(extents.clone())),
        ("renew", Request::Renew { lease: lease() }),
        ("release", Request::Release { lease: lease() }),
        ("hints", hints),
        ("patches", Request::Patches { request: extents, base: Digest::of(b"base") }),
        ("digests", Request::Digests { lease: lease(), image, extents: List::first_of([id(0, 7), id(1, 70_000)]) }),
    ];
    all.into_iter().map(|(name, request)| (name, request.encode())).collect()
}

/// Returns a sample of every response, with its name.
///
/// # Panics
/// Never: the samples are within all bounds.
#[must_use]
pub fn answers() -> Vec<(&'static str, Bytes)> {
    let opened = Opened {
        lease: lease(),
        lease_for: Duration::from_secs(60),
        head: super::Blob::new(&b"head"[..]).expect("within the limit"),
        hints: hints(),
        is_complete: true,
        hash_pages: Opened::pages_ahead([hash_page(), hash_page()]),
        about: super::Blob::new(&b"about"[..]).expect("within the limit"),
    };
    let renewed = Renewed { lease: lease(), lease_for: Duration::from_millis(59_500) };
    let refused = |code| Response::Refused(Refusal::new(code, "sample"));
    let mut all = vec![
        ("opened", Response::Opened(opened).encode()),
        ("hash-page", Response::HashPage(hash_page()).encode()),
        ("renewed", Response::Renewed(renewed).encode()),
        ("done", Response::Done.encode()),
        ("refused-no-lease", refused(RefusalCode::NoLease).encode()),
        ("refused-failed", refused(RefusalCode::Failed).encode()),
    ];
    for (name, encoding, payload) in [
        ("zero", Encoding::Zero, &b""[..]),
        ("absent", Encoding::Absent, b""),
        ("lz4", Encoding::Lz4, &LZ4_OF_SEVENS),
        ("patch", Encoding::Patch, &[0, 0]),
    ] {
        let header = ExtentHeader { id: ExtentId { region: 1, extent: ExtentIndex(70_000) }, encoding };
        all.push((name, [&header.encode(payload.len()), payload].concat().into()));
    }
    all
}

/// An lz4 block that decodes to 64 KiB of the byte 7: one literal, a match of 65,530 bytes, and the five literals with which
/// lz4 requires a block to end.
const LZ4_OF_SEVENS: [u8; 267] = {
    let mut block = [0xFF; 267];
    [block[0], block[1], block[2], block[3]] = [0x1F, 7, 1, 0];
    // Last byte of the match length: 65,530 = 4 + 15 + 256 * 255 + 231.
    [block[260], block[261]] = [231, 0x50];
    [block[262], block[263], block[264], block[265], block[266]] = [7; 5];
    block
};

fn lease() -> LeaseToken {
    LeaseToken::new(&b"lease"[..]).expect("within the limit")
}

fn hash_page() -> HashPageBytes {
    HashPageBytes::new(Digest::of(b"extent").as_bytes().to_vec()).expect("within the limit")
}

fn hints() -> Hints {
    Hints::first_of([WorkingSetRun { region: 0, start: ExtentIndex(5), count: 9 }])
}
