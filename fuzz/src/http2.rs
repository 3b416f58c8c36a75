//! Properties of the parsers of HTTP/2 frames from local clients.
//!
//! Each function is one fuzz target. It is deterministic and panics if its property does not hold.
//! `lib/runtime/tests/runtime/fuzz_seeds.rs` runs the functions on the stored seeds.

use mintmark_runtime::grpc::authority_header::{AuthorityFilter, AuthorityFilterError};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The limit of the servers.
const LIST_MAX: usize = 16 * 1024;

fn filter(bytes: &[u8], size: usize) -> (Vec<u8>, Result<(), AuthorityFilterError>) {
    let (mut filter, mut out) = (AuthorityFilter::new(LIST_MAX), Vec::new());
    let end = bytes
        .chunks(size)
        .try_for_each(|piece| filter.push(piece, &mut out));
    (out, end)
}

/// How the bytes are cut changes nothing; in what comes out there is nothing left to replace;
/// other protocols pass.
pub fn authority_filter(data: &[u8]) {
    if !data.starts_with(PREFACE) && !PREFACE.starts_with(data) {
        assert_eq!(filter(data, usize::MAX), (data.to_vec(), Ok(())));
    }
    for bytes in [data, &[PREFACE, data].concat()] {
        let (out, end) = filter(bytes, usize::MAX);
        assert_eq!(filter(bytes, 1), (out.clone(), end));
        assert_eq!(filter(&out, usize::MAX), (out, Ok(())));
    }
}
