//! The EC2 instance metadata service. Only IMDSv2 is used, which requires a session token.

use http::{Request, StatusCode};
use mintmark_identity::clock::Timestamp;

use super::{Credentials, Region, credentials, is_iam_name};
use crate::{CloudClient, CloudError, Endpoint, Environment};

const SERVICE: &str = "the EC2 metadata service";

/// A session with the metadata service, valid for a minute.
pub struct Imds<'a> {
    client: &'a CloudClient,
    endpoint: Endpoint,
    token: http::HeaderValue,
}

impl<'a> Imds<'a> {
    /// Opens a session at `endpoint`, falling back to the address that the AWS SDKs would use.
    ///
    /// # Errors
    /// If the service is disabled or unreachable.
    pub async fn connect(
        client: &'a CloudClient,
        environment: &Environment,
        endpoint: Option<&Endpoint>,
    ) -> Result<Self, CloudError> {
        let endpoint =
            endpoint.map_or_else(|| default_endpoint(environment), |one| Ok(one.clone()))?;
        let request =
            Request::put("/latest/api/token").header("x-aws-ec2-metadata-token-ttl-seconds", "60");
        let response = client.send_to_metadata(&endpoint, request).await;
        let response = response.map_err(|error| {
            CloudError::Unavailable(format!(
                "{SERVICE} is unavailable ({error}): enable it for the instance, with a hop limit of 2 if this runs in a container"
            ))
        })?;
        let token = http::HeaderValue::from_bytes(response.body().trim_ascii()).ok();
        let token = token.filter(|_| response.status().is_success());
        let token = token.ok_or_else(|| {
            CloudError::Unavailable(format!(
                "{SERVICE} at {endpoint} issued no IMDSv2 token ({}): enable it for the instance",
                response.status()
            ))
        })?;
        Ok(Self {
            client,
            endpoint,
            token,
        })
    }

    /// Fetches `document`, `signature` or `rsa2048` of the instance identity.
    ///
    /// # Errors
    /// If the service does not return it.
    pub async fn instance_identity(&self, part: &str) -> Result<String, CloudError> {
        self.get(&format!("dynamic/instance-identity/{part}")).await
    }

    /// Fetches the credentials of the instance identity role, which is available on every instance without any IAM
    /// setup.
    ///
    /// # Errors
    /// If the service does not return them.
    pub async fn instance_identity_credentials(&self) -> Result<Credentials, CloudError> {
        let path = "meta-data/identity-credentials/ec2/security-credentials/ec2-instance";
        Ok(credentials::from_json(SERVICE, self.get(path).await?.as_bytes())?.0)
    }

    pub(super) async fn role_credentials(&self) -> Result<(Credentials, Timestamp), CloudError> {
        let path = "meta-data/iam/security-credentials/";
        let roles = self.get_optional(path).await?.unwrap_or_default();
        let role = roles.lines().next().filter(|role| is_iam_name(role));
        let no_role = || CloudError::Credentials("the instance has no IAM role".to_owned());
        let response = self
            .get(&format!("{path}{}", role.ok_or_else(no_role)?))
            .await?;
        credentials::from_json(SERVICE, response.as_bytes())
    }

    pub(super) async fn region(&self) -> Option<Region> {
        Region::parse(self.get("meta-data/placement/region").await.ok()?.trim())
    }

    async fn get(&self, path: &str) -> Result<String, CloudError> {
        let missing = || CloudError::Unavailable(format!("{SERVICE} has no {path}"));
        self.get_optional(path).await?.ok_or_else(missing)
    }

    async fn get_optional(&self, path: &str) -> Result<Option<String>, CloudError> {
        let request =
            Request::get(format!("/latest/{path}")).header("x-aws-ec2-metadata-token", &self.token);
        let response = self
            .client
            .send_to_metadata(&self.endpoint, request)
            .await?;
        match response.status() {
            StatusCode::OK => Ok(Some(String::from_utf8_lossy(response.body()).into_owned())),
            StatusCode::NOT_FOUND => Ok(None),
            status => Err(CloudError::Unavailable(format!(
                "{SERVICE} returned {status} for {path}"
            ))),
        }
    }
}

pub(super) fn default_endpoint(environment: &Environment) -> Result<Endpoint, CloudError> {
    let is_set_to = |name, wanted| {
        let value = environment.get(name);
        value.is_some_and(|value: &str| value.eq_ignore_ascii_case(wanted))
    };
    if is_set_to("AWS_EC2_METADATA_DISABLED", "true") {
        return Err(CloudError::Credentials(format!(
            "AWS_EC2_METADATA_DISABLED disables {SERVICE}"
        )));
    }
    let variable = "AWS_EC2_METADATA_SERVICE_ENDPOINT";
    let url = match environment.get(variable) {
        Some(url) => url,
        None if is_set_to("AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE", "IPv6") => {
            "http://[fd00:ec2::254]"
        }
        None => "http://169.254.169.254",
    };
    Endpoint::metadata(url).map_err(|error| CloudError::Credentials(format!("{variable}: {error}")))
}
