//! Bodies of the fuzz targets in `fuzz/`, which the tests also run on the stored corpora. Each runs a parser of peer input and
//! checks the invariants of what it accepts.

use bytes::Bytes;

use crate::wire::{Content, EXTENT_BYTES, ExtentHeader, HEADER_SIZE, Header, Kind, Request, Response};
use identity::Certificate;

/// A fuzz target: its name, which is also the name of its corpus, and its body.
pub type Target = (&'static str, fn(&[u8]));

/// All fuzz targets of this crate.
pub const TARGETS: [Target; 3] = [("page_request", request), ("page_answer", answer), ("certificate", certificate)];

/// Parses a request, as a holder does.
pub fn request(bytes: &[u8]) {
    let Some((header, body)) = frame(bytes) else { return };
    if header.kind == Kind::Request
        && let Ok(request) = Request::decode(body)
    {
        let encoded = request.encode();
        assert_eq!(Request::decode(&encoded[HEADER_SIZE..]).as_ref(), Ok(&request));
        if let Request::Extents(request) | Request::Patches { request, .. } = request {
            assert!((1..=16).contains(&request.extents.as_slice().len()));
        }
    }
}

/// Parses a response, as a reader does.
pub fn answer(bytes: &[u8]) {
    let Some((header, body)) = frame(bytes) else { return };
    match header.kind {
        Kind::Response => {
            let Ok(answer) = Response::decode(body) else { return };
            let encoded = answer.encode();
            assert_eq!(Response::decode(&encoded[HEADER_SIZE..]).as_ref(), Ok(&answer));
            if let Response::Refused(refusal) = answer {
                assert!(!refusal.to_string().chars().any(char::is_control));
            }
        }
        Kind::Extent => match ExtentHeader::decode(&Bytes::copy_from_slice(body)) {
            Ok((_, Content::Data(data))) => assert_eq!(data.len(), EXTENT_BYTES),
            Ok((_, Content::Patch(patch))) => patch.apply(&mut [0; EXTENT_BYTES]),
            _ => {}
        },
        Kind::Request => {}
    }
}

/// Parses a certificate as DER (from a handshake) and as PEM (from a file).
pub fn certificate(bytes: &[u8]) {
    for certificate in [Certificate::from_der(bytes), Certificate::from_pem(bytes)].into_iter().flatten() {
        let again = Certificate::from_der(certificate.der());
        assert_eq!(again.as_ref(), Ok(&certificate));
    }
}

fn frame(bytes: &[u8]) -> Option<(Header, &[u8])> {
    let (header, rest) = bytes.split_first_chunk::<HEADER_SIZE>()?;
    let header = Header::decode(header).ok()?;
    Some((header, rest.get(..header.body_len)?))
}
