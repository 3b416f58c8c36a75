//! Node attestation through SPIRE's API, and mTLS channels with the resulting agent SVID.

use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use mintmark_identity::bundle::BundleSet;
use mintmark_identity::clock::{Clock, SystemClock};
use mintmark_identity::secret::SecretBytes;
use mintmark_identity::svid::x509::verify::VerificationPolicy;
use mintmark_identity::svid::x509::x509_svid::X509Svid;
use mintmark_identity::tls::{
    Authorizer, BundleTrustPolicy, mtls_client_config, tls_client_config,
};
use mintmark_identity::x509pop;
use mintmark_proto::spire::agent::agent_client::AgentClient;
use mintmark_proto::spire::agent::attest_agent_request::{Params, Step};
use mintmark_proto::spire::agent::attest_agent_response::Step as ResponseStep;
use mintmark_proto::spire::agent::{AgentX509svidParams, AttestAgentRequest};
use mintmark_proto::spire::types::AttestationData;
use mintmark_runtime::grpc::{ChannelOptions, DialTarget, create_channel};
use mintmark_runtime::network::Network;
use rcgen::KeyPair;
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls_pki_types::PrivateKeyDer;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Channel;

use crate::node_ca::NodeCertificate;

/// The credential with which a node attests.
pub enum Evidence {
    JoinToken(String),
    Certificate(Box<NodeCertificate>),
}

/// A certificate signing request without names.
pub fn csr(key: &KeyPair) -> Result<Vec<u8>> {
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    Ok(params.serialize_request(key)?.der().to_vec())
}

/// Attests at `api`, and returns a channel to it that authenticates as the new agent.
pub async fn attest(
    network: Arc<dyn Network>,
    api: &str,
    bundles: &Arc<BundleSet>,
    evidence: &Evidence,
) -> Result<Channel> {
    let trust = || BundleTrustPolicy {
        bundles: Arc::new(Arc::clone(bundles)),
        policy: VerificationPolicy::default(),
        authorizer: Authorizer::any(),
    };
    let channel = |config: rustls::ClientConfig| {
        let config = Arc::new(config);
        let target = DialTarget::Tcp {
            address: api.parse().unwrap(),
            tls: Some(Arc::new(move || Arc::clone(&config))),
        };
        create_channel(Arc::clone(&network), target, ChannelOptions::default())
    };
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let anonymous = channel(tls_client_config(Arc::clone(&clock), trust())?);
    let key = KeyPair::generate()?;
    let chain = request_svid(anonymous, evidence, csr(&key)?).await?;
    let svid = X509Svid::parse(&chain.concat(), SecretBytes::new(key.serialize_der()))?;
    let svid: Arc<X509Svid> = Arc::new(svid);
    Ok(channel(mtls_client_config(clock, Arc::new(svid), trust())?))
}

async fn request_svid(channel: Channel, evidence: &Evidence, csr: Vec<u8>) -> Result<Vec<Vec<u8>>> {
    let (method, payload) = match evidence {
        Evidence::JoinToken(token) => ("join_token", token.as_bytes().to_vec()),
        Evidence::Certificate(node) => {
            let chain = std::slice::from_ref(node.certificate.der());
            (x509pop::METHOD, x509pop::write_payload(chain)?)
        }
    };
    let (requests, outgoing) = mpsc::unbounded_channel();
    let send = |step| requests.send(AttestAgentRequest { step: Some(step) });
    send(Step::Params(Params {
        data: Some(AttestationData {
            r#type: method.to_owned(),
            payload,
        }),
        params: Some(AgentX509svidParams { csr }),
    }))?;
    let mut client = AgentClient::new(channel);
    let responses = client.attest_agent(UnboundedReceiverStream::new(outgoing));
    let mut responses = responses.await?.into_inner();
    loop {
        let step = responses.message().await?.and_then(|message| message.step);
        match (step, evidence) {
            (Some(ResponseStep::Result(result)), _) => {
                return Ok(result.svid.context("no SVID in the result")?.cert_chain);
            }
            (Some(ResponseStep::Challenge(challenge)), Evidence::Certificate(node)) => {
                let key = PrivateKeyDer::Pkcs8(node.key.serialized_der().into());
                let key = any_supported_type(&key)?;
                let answer = x509pop::answer_challenge(&*key, &rand::random(), &challenge)?;
                send(Step::ChallengeResponse(answer))?;
            }
            _ => bail!("attestation ended without a result"),
        }
    }
}
