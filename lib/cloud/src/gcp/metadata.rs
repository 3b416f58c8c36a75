//! The metadata server of Compute Engine and GKE.

use bytes::Bytes;
use http::{Request, Response};

use crate::oauth::{AccessToken, encode_query, read_token, successful};
use crate::{CloudClient, CloudError, Endpoint};

/// The IP address of `metadata.google.internal`. Unlike the host name, it also works with a custom DNS resolver.
pub const METADATA_ENDPOINT: &str = "http://169.254.169.254";
const SERVICE: &str = "Google's metadata server";

/// The metadata of one of the VM's service accounts.
#[derive(Debug, Clone)]
pub struct MetadataServer {
    pub client: CloudClient,
    pub endpoint: Endpoint,
    /// An email address, or `default`.
    pub service_account: String,
}

impl MetadataServer {
    /// Checks that the service account is attached to the VM.
    ///
    /// # Errors
    /// If the service account is not attached, or the metadata server is unavailable.
    pub async fn check_service_account(&self) -> Result<(), CloudError> {
        successful(SERVICE, &self.get("email").await?).map(drop)
    }

    /// Fetches an instance identity token that includes the VM's claims.
    ///
    /// # Errors
    /// As for [`Self::check_service_account`].
    pub async fn identity_token(&self, audience: &str) -> Result<Vec<u8>, CloudError> {
        let query = encode_query(&[("audience", audience), ("format", "full")]);
        let response = self.get(&format!("identity?{query}")).await?;
        Ok(successful(SERVICE, &response)?.trim_ascii().to_vec())
    }

    pub(super) async fn access_token(&self) -> Result<AccessToken, CloudError> {
        let response = self.get("token").await?;
        read_token(SERVICE, &response, self.client.host().clock.now())
    }

    async fn get(&self, item: &str) -> Result<Response<Bytes>, CloudError> {
        let account = &self.service_account;
        let path = format!("/computeMetadata/v1/instance/service-accounts/{account}/{item}");
        let request = Request::get(path).header("Metadata-Flavor", "Google");
        self.client.send_to_metadata(&self.endpoint, request).await
    }
}
