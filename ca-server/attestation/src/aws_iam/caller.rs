//! Challenges a node to prove its AWS identity, and verifies the response with STS.
//!
//! Because the caller is unauthenticated, calls to AWS are subject to limits and timeouts, and errors reveal nothing
//! about the server's own credentials.

use std::sync::Arc;

use mintmark_cloud::CloudError;
use mintmark_cloud::aws::caller_proof::CallerProof;
use mintmark_cloud::aws::{AwsClient, Region};
use mintmark_identity::entropy::{Entropy, draw_bytes};
use mintmark_proto::key_binding::bind;
use mintmark_runtime::request_log;

use crate::cloud_calls::CloudCalls;
use crate::{AttestationError, AttestingNode};

#[derive(Debug)]
pub(crate) struct CallerVerifier {
    client: AwsClient,
    entropy: Arc<dyn Entropy>,
    calls: CloudCalls,
}

/// The identity that signed a challenge.
pub(crate) struct Caller {
    pub arn: String,
    pub proof: CallerProof,
}

impl CallerVerifier {
    pub(crate) fn new(client: AwsClient, entropy: Arc<dyn Entropy>) -> Self {
        Self {
            client,
            entropy,
            calls: CloudCalls::new("AWS"),
        }
    }

    pub(crate) async fn verify(
        &self,
        region: &Region,
        node: &mut dyn AttestingNode,
    ) -> Result<Caller, AttestationError> {
        let nonce = draw_bytes(&*self.entropy);
        let challenge = self.client.caller_challenge(region, &nonce);
        let challenge = challenge.map_err(|error| unconfirmed(&error))?;
        let binding = bind(&challenge, &node.key_sha256());
        let proof = CallerProof::parse(&node.challenge(challenge).await?);
        let proof = proof.ok_or(AttestationError::Malformed("it has no signed STS request"))?;
        let verifying = self.client.verify_caller(region, &binding, &proof);
        match self.limited(node.rate_limit_address(), verifying).await {
            Ok(arn) => Ok(Caller { arn, proof }),
            Err(CloudError::Credentials(reason)) => Err(AttestationError::Refused(format!(
                "the node's signature was rejected ({reason}): check the node's clock and its AWS credentials"
            ))),
            Err(error) => Err(unconfirmed(&error)),
        }
    }

    /// Runs calls to AWS on behalf of a node at `address`.
    pub(crate) async fn limited<T>(
        &self,
        address: &str,
        calls: impl Future<Output = Result<T, CloudError>>,
    ) -> Result<T, CloudError> {
        self.calls.run(address, calls).await
    }
}

/// Logs the full error, which may contain file paths and role names, and returns a summary.
pub(crate) fn unconfirmed(error: &CloudError) -> AttestationError {
    let summary = match error {
        CloudError::Unavailable(_) => {
            "AWS is unreachable from this server, or is throttling its requests"
        }
        CloudError::Credentials(_) => "this server has no valid AWS credentials",
        CloudError::Rejected { .. } => "AWS denied this server's request",
    };
    if request_log::may_log_server_state(summary) {
        tracing::warn!(%error, "cannot verify an AWS node");
    }
    AttestationError::VerifierUnavailable(format!(
        "{summary}: run `mintmark doctor` on the server; the agent retries"
    ))
}
