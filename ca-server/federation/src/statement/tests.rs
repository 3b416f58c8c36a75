//! Tests which responses of an unauthenticated endpoint a partner accepts.
#![allow(clippy::unwrap_used, reason = "tests")]

use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{RaiseFormat, RemoveServer};
use mintmark_signer::testing::TestSigner;
use mintmark_state::testing::{TestCluster, local_actor};

use super::*;

fn raise_format(format: u32) -> Body {
    Body::RaiseFormat(RaiseFormat { format })
}

#[tokio::test(start_paused = true)]
async fn a_statement_needs_the_pinned_key_the_nonce_and_a_current_bundle() {
    let partner = Box::pin(TestSigner::issuing(false)).await;
    partner.apply(raise_format(FORMAT_KEY_REVOCATIONS)).await;
    let request = StatementRequest {
        pin: partner.consensus.read(pin_for_partners).unwrap(),
        nonce: [1; 32],
    };
    let received = StatementRequest::from_path(&request.path()).unwrap();
    let signed = partner.signer.statements.sign(received.nonce.to_vec());
    let mut response = http::Response::new(Bytes::from(signed.unwrap().encode_to_vec()));
    let stored = partner.consensus.read(State::trust_bundle).unwrap();
    let verified = request.verify(&response, &stored);
    assert!(
        matches!(verified, Some(VerifiedResponse::CurrentBundle(bundle)) if bundle.x509 == stored.x509)
    );

    let (pin, nonce) = ([2; 32], [2; 32]);
    for other in [
        StatementRequest { pin, ..request },
        StatementRequest { nonce, ..request },
    ] {
        assert!(other.verify(&response, &stored).is_none());
    }
    let newer = Bundle {
        sequence: stored.sequence.map(|sequence| sequence + 1),
        ..Bundle::clone(&stored)
    };
    assert!(request.verify(&response, &newer).is_none());

    let unsigned = KeyRevocation {
        pin: request.pin.to_vec(),
        ..KeyRevocation::default()
    };
    *response.status_mut() = StatusCode::GONE;
    *response.body_mut() = unsigned.encode_to_vec().into();
    assert!(request.verify(&response, &stored).is_none());
}

#[test]
fn a_compromised_key_is_not_announced_and_signs_nothing() {
    let mut cluster = TestCluster::with_governance();
    let request = StatementRequest {
        pin: pin_for_partners(&cluster.state).unwrap(),
        nonce: [1; 32],
    };
    assert!(request.refusal(&cluster.state).is_none());
    let removal = RemoveServer {
        node_id: 0,
        compromised: true,
    };
    cluster.accept(local_actor(), Body::RemoveServer(removal));
    assert_eq!(pin_for_partners(&cluster.state), None);
    assert!(request.refusal(&cluster.state).is_some());
}

#[test]
fn a_key_is_announced_only_once_it_can_be_revoked() {
    let mut cluster = TestCluster::with_authorities();
    cluster.accept(local_actor(), raise_format(FORMAT_KEY_REVOCATIONS - 1));
    assert_eq!(pin_for_partners(&cluster.state), None);
    cluster.accept(local_actor(), raise_format(FORMAT_KEY_REVOCATIONS));
    assert!(pin_for_partners(&cluster.state).is_some());
}
