//! Agents that return with an SVID that the servers do not know any more.

use std::time::Duration;

use mintmark_identity::key_manager::SigningKey;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::agent::v1::ResumeRequest;
use mintmark_proto::mintmark::cluster::v1::ConfirmRestoreRequest;
use mintmark_proto::mintmark::cluster::v1::cluster_server::Cluster as _;
use mintmark_proto::mintmark::raft::v1::{EvictAgent, HoldIssuing, PruneExpired, RaiseFormat};
use mintmark_state::{FORMAT_NEWEST, State};
use rcgen::KeyPair;

use super::super::*;
use super::{attest_with, csr, token};
use crate::services::mintmark_agent::resume::resume_proof_message;
use crate::testing::{TestServer, anonymous_request, local_request};

const SESSION: [u8; 32] = [1; 32];
const TWO_HOURS: Duration = Duration::from_secs(2 * 3_600);

/// A machine that keeps its key and its last SVID.
struct Machine {
    key: KeyPair,
    agent: SpiffeId,
    chain: Vec<Vec<u8>>,
}

impl Machine {
    async fn join(server: &TestServer) -> Self {
        let (key, token) = (KeyPair::generate().unwrap(), token(server).await);
        let chain = attest_with(server, &token, &key).await.unwrap();
        let agent = format!("spiffe://example.org/spire/agent/join_token/{token}");
        let agent = SpiffeId::parse(&agent).unwrap();
        Self { key, agent, chain }
    }

    /// Switches it on again; the code of the refusal if there is one.
    async fn comes_back(&self, server: &TestServer) -> Result<(), String> {
        let service = server.services.mintmark_agent.clone();
        let permitted = service
            .guard
            .authorize(&anonymous_request(()), Action::Resume)
            .await;
        let (caller, permit) = permitted.unwrap();
        let host = &server.host;
        let nonce = service.nonces.issue(self.agent.clone(), SESSION, host);
        let csr = csr(&KeyPair::generate().unwrap());
        let key = SigningKey::from_any_pkcs8(&self.key.serialize_der()).unwrap();
        let message = resume_proof_message(&SESSION, &nonce, &csr);
        let request = ResumeRequest {
            agent_id: self.agent.to_string(),
            signature: key.sign(&message).unwrap(),
            public_key_spki: key.spki_der().to_vec(),
            last_chain: self.chain.clone(),
            csr,
            nonce,
            known_statement: None,
        };
        let resumed = service.resume_agent(&caller, permit, Some(SESSION), &request);
        let resumed = resumed.await.map(drop);
        resumed.map_err(|error| error.error_and_grpc_codes().0.to_string())
    }
}

#[tokio::test(start_paused = true)]
async fn an_evicted_agent_returns_neither_before_nor_after_a_restore_and_stops_nobody() {
    let fixture = TestServer::issuing(false).await;
    let format = FORMAT_NEWEST;
    let raise = command::Body::RaiseFormat(RaiseFormat { format });
    fixture.apply(raise).await;
    let (evicted, other) = (Machine::join(&fixture).await, Machine::join(&fixture).await);
    let agent_id = evicted.agent.to_string();
    fixture
        .apply(command::Body::EvictAgent(EvictAgent { agent_id }))
        .await;
    tokio::time::advance(TWO_HOURS).await;
    // A server that heard nothing for so long first finds out that it still leads.
    tokio::time::sleep(Duration::from_secs(10)).await;
    fixture
        .apply(command::Body::PruneExpired(PruneExpired {}))
        .await;

    let refused = evicted.comes_back(&fixture).await;
    assert_eq!(refused, Err("MM-1105".to_owned()));
    let is_held = || {
        fixture
            .consensus
            .read(|state| state.issuance_hold().is_some())
    };
    assert!(!is_held(), "nobody else may suffer");
    other.comes_back(&fixture).await.unwrap();

    // An SVID that was really lost holds issuing, and the operator confirms the restore.
    let now = fixture.host.clock.now().unix_millis();
    let proof = HoldIssuing {
        agent_id: "spiffe://example.org/spire/agent/test/lost".into(),
        serial: vec![0x44; 16],
        issued_at_ms: now,
        not_after_ms: now + 3_600_000,
    };
    fixture.apply(command::Body::HoldIssuing(proof)).await;
    assert_eq!(evicted.comes_back(&fixture).await, refused);
    fixture
        .services
        .cluster
        .clone()
        .confirm_restore(local_request(ConfirmRestoreRequest::default()))
        .await
        .unwrap();
    assert_eq!(evicted.comes_back(&fixture).await, refused);
    let record = |state: &State| state.agent_record(&evicted.agent).cloned();
    assert_eq!(fixture.consensus.read(record), None);
    assert!(!is_held());
}
