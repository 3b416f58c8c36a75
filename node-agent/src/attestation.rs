//! Node attestation: the [`NodeAttestor`] trait, and the exchange with a server that all attestors share.
//!
//! Evidence never appears in logs or errors. The chain from the server is returned unverified. `registry` lists the
//! attestors, and `agent_svid` stores the key.

use std::time::Duration;

use async_trait::async_trait;
use mintmark_identity::{key_manager::spki_sha256, secret::SecretBytes};
use mintmark_proto::spire::{
    agent::{
        AgentX509svidParams, AttestAgentRequest,
        agent_client::AgentClient,
        attest_agent_request::{self, Step},
        attest_agent_response,
    },
    types::AttestationData,
};
use mintmark_proto::urgency::Urgency;
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, transport::Channel};

use crate::{code, csr::KeyWithCsr, grpc_status::status_with_code, remote_issuer::with_urgency};

pub mod aws_iam;
pub mod aws_iid;
pub mod azure_imds;
#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic, reason = "tests")]
mod example;
pub mod gcp_iit;
pub mod join_token;
pub mod k8s_psat;
pub mod registry;
pub mod tpm;
pub mod x509pop;

/// Servers wait no longer than this for a response to their challenge.
const EVIDENCE_TIMEOUT: Duration = Duration::from_secs(15);

/// A method of proving the node's identity. `docs/extending.md` explains how to add one.
#[async_trait]
pub trait NodeAttestor: Send + Sync + std::fmt::Debug {
    /// Returns the method's name, which must match the server's.
    fn method(&self) -> &'static str;

    /// Returns the initial evidence.
    ///
    /// # Errors
    /// If no evidence is available.
    async fn payload(&self) -> Result<SecretBytes, NoEvidence>;

    /// Responds to a challenge from the server. `key_sha256` is the hash of the public key that the agent requests an
    /// SVID for; bind the response to it with [`mintmark_proto::key_binding::bind`].
    ///
    /// # Errors
    /// Fails if no response can be produced, or if the method does not use challenges.
    async fn answer_challenge(
        &self,
        _challenge: &[u8],
        _key_sha256: &[u8; 32],
    ) -> Result<SecretBytes, NoEvidence> {
        let method = self.method();
        Err(NoEvidence(format!("{method} does not support challenges")))
    }

    /// Returns true if the node can re-attest with this method at any time.
    fn can_reattest(&self) -> bool;

    /// Returns a value that identifies the evidence without revealing it.
    fn fingerprint(&self) -> String;
}

/// The reason why no evidence is available, including how to fix it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct NoEvidence(pub String);

impl From<NoEvidence> for Status {
    fn from(error: NoEvidence) -> Self {
        status_with_code(
            Code::FailedPrecondition,
            code::NOTHING_TO_ATTEST_WITH,
            &error.0,
        )
    }
}

/// Obtains the initial evidence. Call this before choosing a server, so that a slow TPM or metadata service is not
/// mistaken for a slow server.
///
/// # Errors
/// If no evidence is available in time.
pub async fn collect_evidence(attestor: &dyn NodeAttestor) -> Result<SecretBytes, NoEvidence> {
    let payload = timeout(EVIDENCE_TIMEOUT, attestor.payload()).await;
    payload.map_err(|_| timed_out(attestor.method()))?
}

fn timed_out(method: &str) -> NoEvidence {
    let seconds = EVIDENCE_TIMEOUT.as_secs();
    NoEvidence(if method == mintmark_tpm::METHOD {
        format!(
            "the TPM did not respond within {seconds} s: some chips need longer to derive an RSA key; if the retries fail too, \
             enrol an ec-p256 key and set `attestation.tpm.key_type`"
        )
    } else {
        format!(
            "this node produced no {method} evidence within {seconds} s: check the file or service that provides it"
        )
    })
}

/// Attests over this channel, and returns the agent's certificates, leaf first.
///
/// # Errors
/// The server's error, or the reason why no evidence is available.
pub async fn attest(
    attestor: &dyn NodeAttestor,
    payload: &SecretBytes,
    channel: Channel,
    key: &KeyWithCsr,
    urgency: Urgency,
) -> Result<Vec<Vec<u8>>, Status> {
    let first = Step::Params(attest_agent_request::Params {
        data: Some(AttestationData {
            r#type: attestor.method().to_owned(),
            payload: payload.expose().to_vec(),
        }),
        params: Some(AgentX509svidParams {
            csr: key.csr.clone(),
        }),
    });
    // Keep the stream open until the response arrives, since closing it early could look like a cancellation.
    let (requests, sent) = mpsc::channel(1);
    say(&requests, first)?;
    let mut client = AgentClient::new(channel);
    let request = with_urgency(tonic::Request::new(ReceiverStream::new(sent)), urgency);
    let answers = client.attest_agent(request).await?;
    let mut answers = answers.into_inner();
    let key_sha256 = spki_sha256(&key.spki);
    loop {
        match answers.message().await?.and_then(|answer| answer.step) {
            Some(attest_agent_response::Step::Result(result)) => {
                let svid = result.svid;
                let svid =
                    svid.ok_or_else(|| Status::data_loss("the response contains no SVID"))?;
                return Ok(svid.cert_chain);
            }
            Some(attest_agent_response::Step::Challenge(challenge)) => {
                let answer = attestor.answer_challenge(&challenge, &key_sha256);
                let answer = timeout(EVIDENCE_TIMEOUT, answer).await;
                let answer = answer.map_err(|_| timed_out(attestor.method()))??;
                say(&requests, Step::ChallengeResponse(answer.expose().to_vec()))?;
            }
            None => {
                return Err(Status::unavailable(
                    "the server closed the attestation stream without a response",
                ));
            }
        }
    }
}

fn say(requests: &mpsc::Sender<AttestAgentRequest>, step: Step) -> Result<(), Status> {
    let request = AttestAgentRequest { step: Some(step) };
    requests
        .try_send(request)
        .map_err(|_| Status::unavailable("failed to send the attestation request to the server"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic, reason = "tests")]
mod tests;
