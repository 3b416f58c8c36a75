//! Attestations with challenges, over the wire; and agents that can attest again.
#![allow(clippy::panic, reason = "tests")]

use std::sync::Arc;

use mintmark_attestation::conformance::{CredulousAttestor, known_key_attestor, sign_challenge};
use mintmark_attestation::{DEFAULT_MAX_TIME_WITHOUT_REATTESTATION, NodeAttestor};
use mintmark_identity::key_manager::SigningKey;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::Certificate;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::raft::v1::{BanAgent, RaiseFormat};
use mintmark_proto::spire::agent::agent_client::AgentClient;
use mintmark_proto::spire::agent::agent_server::{Agent as _, AgentServer};
use mintmark_proto::spire::agent::attest_agent_request::Step;
use mintmark_proto::spire::agent::attest_agent_response;
use mintmark_proto::spire::agent::attest_agent_response::Result as Attested;
use mintmark_proto::spire::types::PermissionDeniedDetails;
use mintmark_proto::spire::types::permission_denied_details::Reason;
use mintmark_runtime::drain::{DrainTrigger, drain};
use mintmark_runtime::grpc::{ChannelOptions, DialTarget, GrpcServer, create_channel};
use prost::Message as _;
use rcgen::{CertificateParams, KeyPair, SanType};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tonic::service::Routes;
use tonic::transport::Channel;

use super::super::*;
use super::csr;
use crate::testing::{TestServer, request_with_chain};

/// A server that knows the key of one node.
struct Bed {
    server: TestServer,
    service: AgentService,
    channel: Channel,
    key: SigningKey,
    _drain: DrainTrigger,
}

type Exchange = (
    mpsc::Sender<wire::AttestAgentRequest>,
    Streaming<wire::AttestAgentResponse>,
);

fn step(step: Step) -> wire::AttestAgentRequest {
    wire::AttestAgentRequest { step: Some(step) }
}

/// Never has enough, and sleeps when asked to.
#[derive(Debug)]
struct Curious;

#[async_trait]
impl NodeAttestor for Curious {
    fn method(&self) -> &'static str {
        "curious"
    }

    async fn attest(
        &self,
        _domain: &TrustDomain,
        payload: &[u8],
        node: &mut dyn AttestingNode,
    ) -> Result<Verified<NodeEvidence>, AttestationError> {
        if payload == b"sleep" {
            return std::future::pending().await;
        }
        loop {
            node.challenge(Vec::new()).await?;
        }
    }
}

impl Bed {
    async fn new() -> Self {
        let fixture = Box::pin(TestServer::issuing(false)).await;
        let (attestor, key) = known_key_attestor();
        let attestors: Vec<Box<dyn NodeAttestor>> = vec![
            Box::new(attestor),
            Box::new(Curious),
            Box::new(CredulousAttestor("tpm")),
            Box::new(CredulousAttestor("aws_iid")),
        ];
        let service = AgentService {
            attestors: attestors.into(),
            ..fixture.services.agent.clone()
        };
        let (host, tasks) = (&fixture.host, fixture.serving.clone());
        let address = "127.0.0.1:8081".parse().unwrap();
        let listener = host.network.listen(&address).await.unwrap();
        let routes = Routes::new(AgentServer::new(service.clone()));
        let server = GrpcServer::new(routes, Arc::clone(&host.entropy));
        let (trigger, watch) = drain();
        let owner = tasks.clone();
        tasks.spawn("api", async move {
            server.serve(listener, &owner, watch).await;
        });
        let target = DialTarget::Tcp { address, tls: None };
        let channel = create_channel(Arc::clone(&host.network), target, ChannelOptions::default());
        Self {
            server: fixture,
            service,
            channel,
            key,
            _drain: trigger,
        }
    }

    /// Attests as a node does that answers every challenge with its key.
    async fn attest(&self, method: &str, name: &str) -> Result<Attested, Status> {
        self.attest_by(&self.key, method, name).await
    }

    /// Sends the first message of an attestation.
    async fn begin(&self, method: &str, name: &str) -> Result<Exchange, Status> {
        let data = AttestationData {
            r#type: method.to_owned(),
            payload: name.as_bytes().to_vec(),
        };
        // CVE-2021-27098: the name requested in a CSR was signed.
        let mut asked = CertificateParams::default();
        let server = "spiffe://example.org/spire/server".try_into().unwrap();
        asked.subject_alt_names = vec![SanType::URI(server)];
        let csr = asked.serialize_request(&KeyPair::generate().unwrap());
        let csr = csr.unwrap().der().to_vec();
        let params = wire::attest_agent_request::Params {
            data: Some(data),
            params: Some(wire::AgentX509svidParams { csr }),
        };
        let (say, said) = mpsc::channel(1);
        say.send(step(Step::Params(params))).await.unwrap();
        let mut client = AgentClient::new(self.channel.clone());
        let answers = client.attest_agent(ReceiverStream::new(said)).await?;
        Ok((say, answers.into_inner()))
    }

    async fn attest_by(
        &self,
        key: &SigningKey,
        method: &str,
        name: &str,
    ) -> Result<Attested, Status> {
        let (say, mut answers) = self.begin(method, name).await?;
        while let Some(answered) = answers.message().await? {
            match answered.step.unwrap() {
                attest_agent_response::Step::Challenge(nonce) => {
                    let answer = Step::ChallengeResponse(sign_challenge(key, &nonce));
                    say.send(step(answer)).await.unwrap();
                }
                attest_agent_response::Step::Result(result) => return Ok(result),
            }
        }
        panic!("the server has not said how it ended")
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_answers_a_challenge_gets_an_svid_as_often_as_it_likes_until_it_is_banned() {
    let bed = Bed::new().await;
    for _ in 0..2 {
        let attested = bed.attest("known_key", "web-1").await.unwrap();
        assert!(attested.reattestable);
        let chain = attested.svid.unwrap().cert_chain;
        let leaf = Certificate::parse(&chain[0]).unwrap().content;
        let id = "spiffe://example.org/spire/agent/known_key/web-1";
        assert_eq!(leaf.names.uris, [id]);
    }
    let stranger = Bed::new().await.key;
    let refused = bed.attest_by(&stranger, "known_key", "web-1").await;
    let refused = refused.unwrap_err();
    assert!(refused.message().starts_with("MM-1220"), "{refused:?}");
    let refused = bed.attest("known_key", "web-2").await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused:?}");
    let refused = bed.attest("k8s_psat", "web-1").await.unwrap_err();
    assert!(
        refused.message().contains("accepts known_key, curious"),
        "{refused:?}"
    );

    let agent_id = "spiffe://example.org/spire/agent/known_key/web-1".to_owned();
    let ban = command::Body::BanAgent(BanAgent { agent_id });
    bed.server.apply(ban).await;
    let banned = bed.attest("known_key", "web-1").await.unwrap_err();
    assert!(banned.message().starts_with("MM-1103"), "{banned:?}");
}

#[tokio::test(start_paused = true)]
async fn an_attestor_that_never_has_enough_is_stopped() {
    let bed = Bed::new().await;
    let late = bed.attest("curious", "sleep").await.unwrap_err();
    assert!(late.message().starts_with("MM-1327"), "{late:?}");
    let stopped = bed.attest("curious", "x").await.unwrap_err();
    assert!(
        stopped.message().contains("too many challenges"),
        "{stopped:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn an_agent_that_can_attest_again_has_to() {
    let bed = Bed::new().await;
    let attested = bed.attest("known_key", "web-1").await.unwrap();
    let chain = attested.svid.unwrap().cert_chain;
    let csr = csr(&KeyPair::generate().unwrap());
    let params = Some(wire::AgentX509svidParams { csr });
    let asked = request_with_chain(wire::RenewAgentRequest { params }, &chain);
    let refused = bed.service.renew_agent(asked).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    assert!(refused.message().starts_with("MM-1108"), "{refused:?}");
    let status = mintmark_proto::google::rpc::Status::decode(refused.details()).unwrap();
    let mut details = status.details.iter();
    // SPIRE's agents look for this one.
    let detail = details.find(|any| any.type_url.ends_with("PermissionDeniedDetails"));
    let detail = PermissionDeniedDetails::decode(detail.unwrap().value.as_slice()).unwrap();
    assert_eq!(detail.reason(), Reason::AgentMustReattest);

    // Mintmark agents may keep renewing for a limited time while their evidence cannot be verified.
    let agent = SpiffeId::parse("spiffe://example.org/spire/agent/known_key/web-1").unwrap();
    let gate = &bed.server.guard;
    gate.check_may_renew_without_attesting(&agent, DEFAULT_MAX_TIME_WITHOUT_REATTESTATION)
        .unwrap();
    let hours = i64::try_from(DEFAULT_MAX_TIME_WITHOUT_REATTESTATION.as_secs()).unwrap();
    bed.server.clock.set_offset(hours);
    assert!(
        gate.check_may_renew_without_attesting(&agent, DEFAULT_MAX_TIME_WITHOUT_REATTESTATION)
            .is_err()
    );
}

#[tokio::test(start_paused = true)]
async fn agents_that_give_up_on_a_slow_server_do_not_lock_out_their_address() {
    let bed = Bed::new().await;
    let method = known_key_attestor().0.method();
    // Twice the burst of `limits.attempts_per_second`.
    for _ in 0..200 {
        let (_say, mut answers) = bed.begin(method, "web-1").await.unwrap();
        let answer = answers.message().await.unwrap().unwrap().step;
        assert!(matches!(
            answer,
            Some(attest_agent_response::Step::Challenge(_))
        ));
    }
    bed.attest(method, "web-1").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn only_failed_attestations_count_against_an_address() {
    let bed = Bed::new().await;
    let method = known_key_attestor().0.method();
    let code = |outcome: Result<Attested, Status>| outcome.err().map(|status| status.code());
    // One node cannot fill the audit log with valid evidence.
    let mut successes = 0;
    while bed.attest(method, "web-1").await.is_ok() {
        successes += 1;
        assert!(successes < 150);
    }
    assert!(successes >= 100, "{successes}");
    // Its address still has the whole limit.
    let (_, wrong_key) = known_key_attestor();
    let mut failures = 0;
    while code(bed.attest_by(&wrong_key, method, "web-1").await) == Some(Code::PermissionDenied) {
        failures += 1;
        assert!(failures < 150);
    }
    assert!(failures >= 100, "{failures}");
    let limited = bed.attest(method, "other").await.unwrap_err();
    assert!(limited.message().starts_with("MM-1107"), "{limited:?}");
}

#[tokio::test(start_paused = true)]
async fn made_up_tpms_and_replayed_documents_count_against_an_address() {
    for method in ["tpm", "aws_iid"] {
        let bed = Bed::new().await;
        let format = FORMAT_TOKENLESS_JOINS;
        let raise = command::Body::RaiseFormat(RaiseFormat { format });
        bed.server.apply(raise).await;
        let first = bed.attest(method, "first").await;
        assert_eq!(first.is_ok(), method == "aws_iid", "{first:?}");
        for number in 0..120 {
            bed.attest(method, &number.to_string()).await.unwrap_err();
        }
        let limited = bed.attest("known_key", "web-1").await.unwrap_err();
        assert!(limited.message().starts_with("MM-1107"), "{limited:?}");
    }
}
