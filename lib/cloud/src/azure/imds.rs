//! The Instance Metadata Service, and the messages that agents use to forward its attested document.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{Request, Response};
use serde::{Deserialize, Serialize};

use crate::oauth::{AccessToken, encode_query, read_json, read_token};
use crate::pkcs7::Pkcs7Error;
use crate::{CloudClient, CloudError, Endpoint};

pub const IMDS_ENDPOINT: &str = "http://169.254.169.254";
const SERVICE: &str = "Azure's metadata service";
/// Attested documents include the subscription since version 2019-04-30.
const API_VERSION: &str = "2021-02-01";
const MESSAGE_BYTES_MAX: usize = 64 * 1024;
const INTERMEDIATES_MAX: usize = 4;

/// Returns the nonce of a document that is bound to a challenge and to the agent's key. A nonce has at most 32
/// characters.
#[must_use]
pub fn bound_nonce(binding: &[u8; 32]) -> String {
    hex::encode(&binding[..16])
}

/// The first message sent by the Mintmark agent. The SPIRE agent sends a placeholder instead.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct InstanceHint {
    /// The VM's Resource Manager ID, as reported by the agent.
    pub resource_id: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct AttestedDocument {
    pub encoding: String,
    /// PKCS#7 in base64.
    pub signature: String,
}

impl AttestedDocument {
    /// Returns the PKCS#7 message.
    ///
    /// # Errors
    /// If the document uses a different encoding.
    pub fn decode(&self) -> Result<Vec<u8>, Pkcs7Error> {
        let text: String = self.signature.split_ascii_whitespace().collect();
        let decoded = STANDARD
            .decode(text)
            .ok()
            .filter(|_| self.encoding == "pkcs7");
        decoded.ok_or(Pkcs7Error::Malformed(
            "the attested document is not PKCS#7 in base64",
        ))
    }
}

/// The response to the challenge. SPIRE's agent adds a tenant and a scale set, which are unsigned and therefore ignored.
#[derive(Debug, Serialize, Deserialize)]
pub struct ChallengeResponse {
    pub document: AttestedDocument,
    /// Issuers of the signing certificate, as base64-encoded DER. The SPIRE agent does not send these.
    #[serde(default)]
    pub intermediates: Vec<String>,
}

impl ChallengeResponse {
    /// Returns `None` if the message is malformed or exceeds a limit.
    #[must_use]
    pub fn parse(message: &[u8]) -> Option<Self> {
        let message = Some(message).filter(|message| message.len() <= MESSAGE_BYTES_MAX)?;
        let response: Self = serde_json::from_slice(message).ok()?;
        (response.intermediates.len() <= INTERMEDIATES_MAX).then_some(response)
    }

    #[must_use]
    pub fn new(document: AttestedDocument, intermediates: &[Vec<u8>]) -> Self {
        Self {
            document,
            intermediates: intermediates
                .iter()
                .map(|der| STANDARD.encode(der))
                .collect(),
        }
    }

    /// Returns the intermediates that are valid base64.
    pub fn decoded_intermediates(&self) -> impl Iterator<Item = Vec<u8>> {
        self.intermediates
            .iter()
            .filter_map(|text| STANDARD.decode(text).ok())
    }
}

#[derive(Debug, Clone)]
pub struct Imds {
    pub client: CloudClient,
    pub endpoint: Endpoint,
}

impl Imds {
    /// Fetches the VM's resource ID.
    ///
    /// # Errors
    /// If the service is unavailable, or is not Azure's.
    pub async fn instance_hint(&self) -> Result<InstanceHint, CloudError> {
        read_json(SERVICE, &self.get("instance/compute", &[]).await?)
    }

    /// Fetches a signed document with this nonce.
    ///
    /// # Errors
    /// As for [`Self::instance_hint`].
    pub async fn attested_document(&self, nonce: &str) -> Result<AttestedDocument, CloudError> {
        read_json(
            SERVICE,
            &self.get("attested/document", &[("nonce", nonce)]).await?,
        )
    }

    pub(super) async fn access_token(
        &self,
        resource: &str,
        client_id: Option<&str>,
    ) -> Result<AccessToken, CloudError> {
        let mut query = vec![("resource", resource)];
        query.extend(client_id.map(|id| ("client_id", id)));
        let response = self.get("identity/oauth2/token", &query).await?;
        read_token(SERVICE, &response, self.client.host().clock.now())
    }

    async fn get(&self, item: &str, query: &[(&str, &str)]) -> Result<Response<Bytes>, CloudError> {
        let query = encode_query(&[&[("api-version", API_VERSION)], query].concat());
        let request = Request::get(format!("/metadata/{item}?{query}")).header("Metadata", "true");
        self.client.send_to_metadata(&self.endpoint, request).await
    }
}
