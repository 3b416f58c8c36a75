//! The exchange with a server that challenges.

use std::sync::Arc;

use mintmark_identity::{
    clock::Timestamp,
    key_manager::{KeyAlgorithm, SigningKey, verify_signature},
};
use mintmark_proto::spire::{
    agent::{AttestAgentResponse, agent_server},
    types::X509svid,
};
use mintmark_runtime::{
    drain::drain,
    grpc::{ChannelOptions, DialTarget, GrpcServer, create_channel},
    network::Address,
    task::Tasks,
    testing::MemoryHost,
};
use tonic::{Request, Response, Streaming, codegen::BoxStream, service::Routes};

use super::{example::KnownKeyAttestor, *};

/// Gives an SVID after so many good answers.
#[derive(Clone)]
struct Server {
    key: Vec<u8>,
    rounds: u8,
}

impl agent_server::Agent for Server {
    async fn attest_agent(
        &self,
        request: Request<Streaming<AttestAgentRequest>>,
    ) -> Result<Response<BoxStream<AttestAgentResponse>>, Status> {
        let Self { key, rounds } = self.clone();
        let mut said = request.into_inner();
        let answers = async_stream::try_stream! {
            let first = said.message().await?.unwrap().step.unwrap();
            let Step::Params(first) = first else { panic!("{first:?}") };
            assert_eq!(first.data.unwrap().payload, b"web-1");
            for round in 0..rounds {
                let step = Some(attest_agent_response::Step::Challenge(vec![round]));
                yield AttestAgentResponse { step };
                let answer = said.message().await?.unwrap().step.unwrap();
                let Step::ChallengeResponse(answer) = answer else { panic!("{answer:?}") };
                verify_signature(&key, &[b"known-key\0", &[round][..]].concat(), &answer).unwrap();
            }
            let svid = X509svid { cert_chain: vec![vec![rounds]], ..X509svid::default() };
            let result = attest_agent_response::Result { svid: Some(svid), reattestable: true };
            let step = Some(attest_agent_response::Step::Result(result));
            yield AttestAgentResponse { step };
        };
        Ok(Response::new(Box::pin(answers)))
    }
}

#[tokio::test(start_paused = true)]
async fn challenges_are_answered_until_there_is_an_svid() {
    let host = MemoryHost::new(Timestamp::UNIX_EPOCH, 1).host();
    let key = SigningKey::generate(KeyAlgorithm::EcP256).unwrap();
    let spki = key.spki_der().to_vec();
    let attestor = KnownKeyAttestor {
        name: "web-1".to_owned(),
        key,
    };
    let (tasks, (_trigger, watch)) = (Tasks::new(), drain());
    for rounds in [0, 1, 3] {
        let address = Address::new("127.0.0.1", 8_081 + u16::from(rounds)).unwrap();
        let listener = host.network.listen(&address).await.unwrap();
        let service = Server {
            key: spki.clone(),
            rounds,
        };
        let routes = Routes::new(agent_server::AgentServer::new(service));
        let server = GrpcServer::new(routes, Arc::clone(&host.entropy));
        let (owner, watch) = (tasks.clone(), watch.clone());
        tasks.spawn("server", async move {
            server.serve(listener, &owner, watch).await;
        });
        let target = DialTarget::Tcp { address, tls: None };
        let channel = create_channel(Arc::clone(&host.network), target, ChannelOptions::default());
        let key = KeyWithCsr::generate(KeyAlgorithm::EcP256, None).unwrap();
        let payload = collect_evidence(&attestor).await.unwrap();
        let chain = attest(&attestor, &payload, channel.clone(), &key, Urgency::Normal).await;
        assert_eq!(chain.unwrap(), [[rounds]]);
        if rounds > 0 {
            let stalled = attest(&Stalled("tpm"), &payload, channel, &key, Urgency::Normal).await;
            assert!(stalled.unwrap_err().message().contains("the TPM did not"));
        }
    }
}

/// An attestor for this method that never responds.
#[derive(Debug)]
struct Stalled(&'static str);

#[async_trait]
impl NodeAttestor for Stalled {
    fn method(&self) -> &'static str {
        self.0
    }

    async fn payload(&self) -> Result<SecretBytes, NoEvidence> {
        std::future::pending().await
    }

    async fn answer_challenge(&self, _: &[u8], _: &[u8; 32]) -> Result<SecretBytes, NoEvidence> {
        std::future::pending().await
    }

    fn can_reattest(&self) -> bool {
        true
    }

    fn fingerprint(&self) -> String {
        String::new()
    }
}

#[tokio::test(start_paused = true)]
async fn a_timeout_names_the_source_of_the_evidence() {
    for (method, expected) in [("tpm", "the TPM"), ("x509pop", "no x509pop evidence")] {
        let error = collect_evidence(&Stalled(method)).await.unwrap_err();
        assert!(error.0.contains(expected), "{error}");
    }
}

#[test]
fn the_page_about_extending_shows_the_example() {
    let page = include_str!("../../../docs/extending.md");
    let code = include_str!("example.rs");
    let shown = code.split_once("/// Attests").unwrap().1;
    let shown = format!("/// Attests{shown}").replace('\n', "\n    ");
    let shown = shown.replace("\n    \n", "\n\n");
    assert!(page.contains(shown.trim_end()), "{shown}");
}
