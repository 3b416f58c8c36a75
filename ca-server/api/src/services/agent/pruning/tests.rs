#![allow(clippy::unwrap_used, reason = "tests")]

use std::sync::Mutex;

use async_trait::async_trait;
use mintmark_attestation::{AttestationError, AttestingNode, NodeEvidence, Verified};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::raft::v1::{AttestNode, BanAgent, RaiseFormat};
use mintmark_state::FORMAT_TOKENLESS_JOINS;

use super::*;
use crate::testing::TestServer;

const INTERVAL: Duration = Duration::from_secs(20);

#[derive(Debug, Default)]
struct Answers {
    terminated: Vec<String>,
    /// A batch with this instance fails.
    failing: String,
    batch_sizes: Vec<usize>,
}

#[derive(Debug, Clone, Default)]
struct Cloud(Arc<Mutex<Answers>>);

#[async_trait]
impl NodeAttestor for Cloud {
    fn method(&self) -> &'static str {
        "aws_iid"
    }

    async fn attest(
        &self,
        _: &TrustDomain,
        _: &[u8],
        _: &mut dyn AttestingNode,
    ) -> Result<Verified<NodeEvidence>, AttestationError> {
        Err(AttestationError::Malformed("this attestor only prunes"))
    }

    fn prune_interval(&self) -> Option<Duration> {
        Some(INTERVAL)
    }

    async fn terminated(&self, instances: &[String]) -> Result<Vec<String>, AttestationError> {
        let mut answers = self.0.lock().unwrap();
        answers.batch_sizes.push(instances.len());
        match instances.contains(&answers.failing) {
            true => Err(AttestationError::VerifierUnavailable("throttled".into())),
            false => Ok(answers.terminated.clone()),
        }
    }
}

fn agent_id(number: u8) -> String {
    format!("spiffe://example.org/spire/agent/aws_iid/{number}")
}

#[tokio::test(start_paused = true)]
async fn only_a_positive_answer_evicts_an_agent() {
    let server = TestServer::new().await;
    let format = FORMAT_TOKENLESS_JOINS;
    server
        .apply(command::Body::RaiseFormat(RaiseFormat { format }))
        .await;
    for number in 0..111 {
        let body = AttestNode {
            agent_id: agent_id(number),
            attestation_type: "aws_iid".into(),
            csr_spki_sha256: vec![number; 32],
            instance: format!("aws_iid:i-{number:03}#hint"),
            ..AttestNode::default()
        };
        server.apply(command::Body::AttestNode(body)).await;
    }
    let agent_id = agent_id(0);
    server
        .apply(command::Body::BanAgent(BanAgent { agent_id }))
        .await;
    let (cloud, failures) = (Cloud::default(), JobFailures::default());
    let attestors: Vec<Box<dyn NodeAttestor>> = vec![Box::new(cloud.clone())];
    let mut job = Box::pin(prune_terminated_agents(
        server.consensus.clone(),
        attestors.into(),
        server.clock.clone(),
        failures.clone(),
        CancellationToken::new(),
    ));
    // Rounds then fall in the middle of each period below.
    tokio::time::timeout(INTERVAL / 2, &mut job)
        .await
        .unwrap_err();
    // Returns the sizes of the batches, and the number of agents that are left.
    let mut round = async |terminated: &[u8], failing: &str| {
        *cloud.0.lock().unwrap() = Answers {
            terminated: terminated
                .iter()
                .map(|one| format!("i-{one:03}#hint"))
                .collect(),
            failing: failing.to_owned(),
            batch_sizes: Vec::new(),
        };
        tokio::time::timeout(INTERVAL, &mut job).await.unwrap_err();
        let count = server.consensus.read(|state| state.agent_records().len());
        (cloud.0.lock().unwrap().batch_sizes.clone(), count)
    };
    let young = round(&[1], "").await;
    assert_eq!(young, (vec![], 111), "new agents are not checked");
    server.clock.set_offset(300);
    assert_eq!(round(&[], "").await, (vec![100, 10], 111));

    let partial = round(&[0, 110], "i-001#hint").await;
    assert_eq!(partial, (vec![100, 10], 110), "the ban stays");
    let (job_id, reason) = failures.list().remove(0);
    assert_eq!(job_id, ServerJob::AgentPruning);
    assert!(reason.ends_with("throttled"), "{reason}");

    assert_eq!(round(&[1, 2], "").await, (vec![100, 9], 108));
    assert!(failures.list().is_empty());
}

#[tokio::test(start_paused = true)]
async fn nothing_runs_unless_an_attestor_prunes() {
    let server = TestServer::new().await;
    let job = prune_terminated_agents(
        server.consensus.clone(),
        server.services.agent.attestors.clone(),
        server.clock.clone(),
        JobFailures::default(),
        CancellationToken::new(),
    );
    tokio::time::timeout(Duration::ZERO, job).await.unwrap();
}
