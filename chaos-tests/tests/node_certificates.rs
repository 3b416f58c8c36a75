//! A whole agent and a whole server, and a certificate that the machine has.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::disallowed_methods,
    clippy::large_futures,
    reason = "tests"
)]

use std::time::Duration;

use chaos_tests::embedded_server::{MachineAuthority, admin_channel, start_server, trust_bundle};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::spire::agent::DeleteAgentRequest;
use mintmark_proto::spire::agent::agent_client::AgentClient;
use mintmark_runtime::Host;
use node_agent::Agent;
use node_agent::attestation::{registry::AttestationMethod, x509pop::X509PopSettings};
use node_agent::config::AttestationEvidence;

/// Far beyond what anything here takes, so that a hang is a failure.
const PATIENCE: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_joins_with_a_certificate_while_its_authority_is_listed() {
    let folder = tempfile::tempdir().unwrap();
    let authority = MachineAuthority::create(folder.path());
    let more = format!(
        "[attestation.x509pop]\nca_bundle_paths = [{:?}]\nagent_path_template = \"/x509pop/{{{{ .Subject.CommonName }}}}\"\n",
        authority.file
    );
    let server = start_server(folder.path(), &more).await;
    let [certificate, private_key] = authority.issue("web-1", &rcgen::PKCS_ECDSA_P384_SHA384);
    let bundle = folder.path().join("bundle.json");
    std::fs::write(&bundle, trust_bundle(&server).await.to_document()).unwrap();
    let domain = TrustDomain::parse("example.org").unwrap();
    let address = server.api_address().parse().unwrap();
    let home = folder.path().join("agent");
    let mut config = node_agent::Config::in_dir(domain, vec![address], &home);
    config.trust_bundle_path = Some(bundle);
    config.evidence =
        AttestationEvidence::Method(AttestationMethod::X509Pop(X509PopSettings::Files {
            certificate,
            private_key,
            intermediates: None,
        }));
    let mut agent = Agent::start(Host::os(), config).await.unwrap();
    let ready = tokio::time::timeout(PATIENCE, agent.wait_until_ready()).await;
    ready.expect("the agent is ready").unwrap();
    let id = agent.agent_id().unwrap();
    assert_eq!(
        id.as_str(),
        "spiffe://example.org/spire/agent/x509pop/web-1"
    );

    // Whoever is evicted attests again, but only by an authority that still counts.
    let listed = std::fs::read(&authority.file).unwrap();
    let other = tempfile::tempdir().unwrap();
    let other = MachineAuthority::create(other.path());
    std::fs::copy(&other.file, &authority.file).unwrap();
    let mut operator = AgentClient::new(admin_channel(&server));
    let evicted = DeleteAgentRequest {
        id: Some((&id).into()),
    };
    operator.delete_agent(evicted).await.unwrap();
    let consensus = server.consensus().clone();
    let is_there = || consensus.read(|state| state.agent_record(&id).is_some());
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(!is_there());
    std::fs::write(&authority.file, listed).unwrap();
    let back = async {
        while !is_there() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let back = tokio::time::timeout(PATIENCE, back).await;
    back.expect("the agent attests again");
    agent.stop().await;
    server.shutdown(Duration::from_secs(1)).await;
}
