//! Proves an AWS identity to a third party: the node signs an STS `GetCallerIdentity` request, and the server sends it.
//!
//! The node supplies only the signature components. The server builds the request itself, so the node cannot choose the
//! host, action or signed headers. One of the signed headers binds the request to the server's challenge and the
//! agent's key.

use http::Request;
use mintmark_identity::clock::Timestamp;
use serde::{Deserialize, Serialize};

use super::client::{check_status, form};
use super::names::consists_of;
use super::signing::{FORM, Post};
use super::{AwsClient, Credentials, Region, Service, xml};
use crate::{CloudError, Endpoint};

const BINDING_HEADER: &str = "x-mintmark-challenge";
const TOKEN_HEADER: &str = "x-amz-security-token";
const DATE_HEADER: &str = "x-amz-date";
/// Session tokens are about 1,000 bytes long, or longer if they include session tags.
const MESSAGE_MAX: usize = 16 * 1024;

/// The server's challenge. It specifies the STS endpoint for which the request must be signed.
#[derive(Debug, Serialize, Deserialize)]
struct Challenge {
    nonce: String,
    region: String,
    endpoint: String,
}

/// The node's response. It cannot be used to sign anything else.
#[derive(Serialize, Deserialize)]
pub struct CallerProof {
    access_key_id: String,
    session_token: String,
    date: String,
    signature: String,
}

/// Signs the response to a challenge. `binding` covers the challenge and the agent's key.
///
/// # Errors
/// If the challenge is malformed, or the credentials do not belong to a role.
pub fn answer(
    challenge: &[u8],
    binding: &[u8; 32],
    credentials: &Credentials,
    now: Timestamp,
) -> Result<Vec<u8>, CloudError> {
    let malformed = || CloudError::Unavailable("the server sent a malformed challenge".to_owned());
    let challenge: Challenge = from_json(challenge).ok_or_else(malformed)?;
    let session_token = session_token(credentials)?;
    let body = request_body();
    let post = Post {
        endpoint: &Endpoint::api(&challenge.endpoint).map_err(|_| malformed())?,
        service: "sts",
        region: &Region::parse(&challenge.region).ok_or_else(malformed)?,
        headers: &[FORM, (BINDING_HEADER, &hex::encode(binding))],
        body: body.as_bytes(),
    };
    let request = post.sign(credentials, now)?;
    let header = |name| request.headers_ref()?.get(name)?.to_str().ok();
    let signature = header("authorization").and_then(|text| text.rsplit_once("Signature="));
    let proof = signature
        .zip(header(DATE_HEADER))
        .map(|((_, signature), date)| CallerProof {
            access_key_id: credentials.access_key_id().to_owned(),
            session_token: session_token.to_owned(),
            date: date.to_owned(),
            signature: signature.to_owned(),
        });
    let proof = proof.and_then(|proof| serde_json::to_vec(&proof).ok());
    proof.ok_or_else(|| CloudError::Credentials("the AWS credentials are malformed".to_owned()))
}

/// Returns the session token from a role's credentials.
///
/// # Errors
/// Fails for long-term access keys, which cannot be used for attestation.
pub fn session_token(credentials: &Credentials) -> Result<&str, CloudError> {
    credentials.session_token().ok_or_else(|| {
        let problem =
            "the AWS credentials are an IAM user's access keys: run the agent with a role";
        CloudError::Credentials(problem.to_owned())
    })
}

impl CallerProof {
    /// Parses a node's response. Rejects fields that contain an `Authorization` header separator.
    #[must_use]
    pub fn parse(response: &[u8]) -> Option<Self> {
        from_json(response).filter(|proof: &Self| {
            consists_of(&proof.access_key_id, 16..=128, u8::is_ascii_alphanumeric)
                && consists_of(&proof.session_token, 1..=MESSAGE_MAX, u8::is_ascii_graphic)
                && consists_of(&proof.date, 16..=16, u8::is_ascii_alphanumeric)
                && consists_of(&proof.signature, 64..=64, u8::is_ascii_hexdigit)
        })
    }

    /// Returns the signature, which is unguessable and unique to one attestation.
    #[must_use]
    pub fn signature(&self) -> &[u8] {
        self.signature.as_bytes()
    }
}

impl AwsClient {
    /// Builds a challenge for a node. The node responds using [`answer`].
    ///
    /// # Errors
    /// If the configured STS endpoint is invalid.
    pub fn caller_challenge(
        &self,
        region: &Region,
        nonce: &[u8; 32],
    ) -> Result<Vec<u8>, CloudError> {
        let challenge = Challenge {
            nonce: hex::encode(nonce),
            region: region.to_string(),
            endpoint: Service::Sts
                .endpoint(region, &self.environment)?
                .to_string(),
        };
        serde_json::to_vec(&challenge).map_err(|error| CloudError::Unavailable(error.to_string()))
    }

    /// Verifies a proof with STS, and returns the signer's ARN. The server does not need credentials of its own for
    /// this call.
    ///
    /// # Errors
    /// [`CloudError::Unavailable`] if STS did not return a verdict. Any other error means that STS rejected the proof.
    pub async fn verify_caller(
        &self,
        region: &Region,
        binding: &[u8; 32],
        proof: &CallerProof,
    ) -> Result<String, CloudError> {
        let day = proof.date.get(..8).unwrap_or_default();
        let authorization = format!(
            "AWS4-HMAC-SHA256 Credential={}/{day}/{region}/sts/aws4_request, \
             SignedHeaders=content-type;host;{DATE_HEADER};{TOKEN_HEADER};{BINDING_HEADER}, Signature={}",
            proof.access_key_id, proof.signature
        );
        let request = Request::post("/")
            .header(FORM.0, FORM.1)
            .header(DATE_HEADER, &proof.date)
            .header(TOKEN_HEADER, &proof.session_token)
            .header(BINDING_HEADER, hex::encode(binding))
            .header(http::header::AUTHORIZATION, authorization);
        let endpoint = Service::Sts.endpoint(region, &self.environment)?;
        let response = self.http.send(&endpoint, request, request_body()).await?;
        parse_caller(&check_status(Service::Sts, response)?)
    }

    /// Checks that STS is reachable by sending dummy credentials and expecting them to be rejected as invalid.
    ///
    /// # Errors
    /// Fails if STS does not return the expected rejection.
    pub async fn reach_sts(&self, region: &Region) -> Result<(), CloudError> {
        let endpoint = Service::Sts.endpoint(region, &self.environment)?;
        let body = request_body();
        let post = Post {
            endpoint: &endpoint,
            service: "sts",
            region,
            headers: &[FORM],
            body: body.as_bytes(),
        };
        let made_up = Credentials::new("MINTMARKDOCTOR000000", "none", None, None, "doctor");
        let request = post.sign(&made_up, self.http.host().clock.now())?;
        let response = self.http.send(&endpoint, request, body).await?;
        match check_status(Service::Sts, response) {
            Ok(_) | Err(CloudError::Credentials(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

fn request_body() -> String {
    form(Service::Sts, "GetCallerIdentity", &[])
}

fn from_json<T: serde::de::DeserializeOwned>(message: &[u8]) -> Option<T> {
    (message.len() <= MESSAGE_MAX).then(|| serde_json::from_slice(message).ok())?
}

/// Accepts a response only if its root element matches this action, so that an ARN cannot be smuggled in through
/// another response.
pub(super) fn parse_caller(body: &[u8]) -> Result<String, CloudError> {
    let document = xml::parse("STS", body)?;
    let path = [
        "GetCallerIdentityResponse",
        "GetCallerIdentityResult",
        "Arn",
    ];
    let arn = xml::text(document.root(), &path).map(str::to_owned);
    arn.ok_or_else(|| xml::invalid("STS", "missing `Arn`"))
}
