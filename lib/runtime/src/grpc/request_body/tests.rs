//! Messages are followed however their bytes are cut.
#![allow(clippy::unwrap_used, reason = "tests")]

use futures_util::FutureExt as _;
use http_body_util::{BodyExt as _, StreamBody};
use tonic::Code;

use super::*;
use crate::serve::{ConnectionAdmission, ConnectionLimits};
use crate::testing::MemoryProcess;

fn messages(lengths: &[usize]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for length in lengths {
        bytes.push(0);
        bytes.extend_from_slice(&u32::try_from(*length).unwrap().to_be_bytes());
        bytes.resize(bytes.len() + length, 0xff);
    }
    bytes
}

/// Takes in `bytes`, in parts of `cut`, on a connection for which so many may be held.
fn take(bytes: &[u8], cut: usize, max: usize) -> Result<Vec<u8>, Status> {
    let limits = ConnectionLimits {
        max_request_bytes_per_connection: max,
        ..ConnectionLimits::default()
    };
    let admission = ConnectionAdmission::new(&limits, ListenerMetrics::default());
    let peer = crate::network::ConnectionPeer::Unix(MemoryProcess::new(1, 1, 1).peer());
    let place = Arc::new(admission.admit(&peer, false).unwrap());
    let limits = MessageLimits {
        max_size: 1000,
        timeout: Duration::from_secs(1),
    };
    let call = CallMemoryReservation::begin(&place, &HeaderMap::new(), limits, None)?;
    let parts: Vec<_> = bytes
        .chunks(cut)
        .map(|part| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(part))))
        .collect();
    let intake = RequestBody::new(StreamBody::new(futures_util::stream::iter(parts)), call);
    let collected = intake.collect().now_or_never().unwrap()?;
    Ok(collected.to_bytes().to_vec())
}

proptest::proptest! {
    #[test]
    fn a_call_is_charged_its_largest_message_and_hands_on_every_byte(
        lengths in proptest::collection::vec(0_usize..1000, 0..8),
        cut in 1_usize..1200,
    ) {
        let bytes = messages(&lengths);
        let largest = lengths.iter().copied().max().unwrap_or(0);
        let exact = CALL_OVERHEAD_BYTES + largest;
        proptest::prop_assert_eq!(&take(&bytes, cut, exact).unwrap(), &bytes);
        let refused = take(&bytes, cut, exact - 1).unwrap_err();
        proptest::prop_assert_eq!(refused.code(), Code::ResourceExhausted);
    }

    #[test]
    fn any_bytes_are_handed_on_or_refused(
        bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..200),
        cut in 1_usize..40,
    ) {
        match take(&bytes, cut, 1 << 20) {
            Ok(out) => proptest::prop_assert_eq!(out, bytes),
            Err(status) => proptest::prop_assert_eq!(status.code(), Code::OutOfRange),
        }
    }
}
