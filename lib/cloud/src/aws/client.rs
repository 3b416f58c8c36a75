//! Signed calls to AWS APIs, with the process's own credentials or those of an assumed role.
//!
//! A call is attempted once. Throttling and server errors are [`CloudError::Unavailable`], and rejected credentials are
//! [`CloudError::Credentials`].

use std::sync::Arc;

use bytes::Bytes;
use http::Response;
use mintmark_identity::clock::Timestamp;
use mintmark_runtime::host::Host;
use serde_json::Value;

use super::caller_proof::parse_caller;
use super::signing::{FORM, Post};
use super::{Credentials, Imds, Region, credentials, xml};
use crate::{CloudClient, CloudError, CredentialCache, Endpoint, Environment, excerpt};

/// Error codes that indicate an authentication failure, without the `Exception` suffix.
const CREDENTIAL_CODES: [&str; 10] = [
    "AuthFailure",
    "ExpiredToken",
    "IncompleteSignature",
    "InvalidAccessKeyId",
    "InvalidClientTokenId",
    "InvalidSignature",
    "MissingAuthenticationToken",
    "RequestExpired",
    "SignatureDoesNotMatch",
    "UnrecognizedClient",
];
/// Codes of client errors that are worth retrying.
const TRANSIENT_CODES: [&str; 4] = [
    "IDPCommunicationError",
    "RequestLimitExceeded",
    "RequestTimeout",
    "Throttling",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Service {
    Ec2,
    Iam,
    Kms,
    S3,
    Sts,
}

impl Service {
    const fn name(self) -> &'static str {
        match self {
            Self::Ec2 => "EC2",
            Self::Iam => "IAM",
            Self::Kms => "KMS",
            Self::S3 => "S3",
            Self::Sts => "STS",
        }
    }

    /// Returns the endpoint from `AWS_ENDPOINT_URL_<SERVICE>` or `AWS_ENDPOINT_URL`, falling back to the region's
    /// public endpoint.
    ///
    /// # Errors
    /// If the variable is not a valid API URL.
    pub fn endpoint(
        self,
        region: &Region,
        environment: &Environment,
    ) -> Result<Endpoint, CloudError> {
        let specific = format!("AWS_ENDPOINT_URL_{}", self.name());
        for variable in [specific.as_str(), "AWS_ENDPOINT_URL"] {
            if let Some(url) = environment.get(variable) {
                let invalid = |error| CloudError::Unavailable(format!("{variable}: {error}"));
                return Endpoint::api(url).map_err(invalid);
            }
        }
        let host = match self {
            Self::Iam => region.iam().0,
            _ => region.host_of(&self.name().to_ascii_lowercase()),
        };
        Endpoint::api(&format!("https://{host}")).map_err(CloudError::Unavailable)
    }
}

/// Calls AWS as one identity. Clones share its credentials.
#[derive(Debug, Clone)]
pub struct AwsClient {
    pub(super) http: CloudClient,
    pub(super) environment: Environment,
    pub(super) own: Arc<CredentialCache<Credentials>>,
    role: Option<Arc<AssumedRole>>,
}

#[derive(Debug)]
struct AssumedRole {
    account: String,
    /// The role name, including its path if it has one.
    name: String,
    credentials: CredentialCache<Credentials>,
}

impl AwsClient {
    #[must_use]
    pub fn new(host: &Host, environment: &Environment) -> Self {
        Self {
            http: CloudClient::new(host),
            environment: environment.clone(),
            own: Arc::default(),
            role: None,
        }
    }

    /// Returns a client that uses this client's own credentials to assume a role.
    #[must_use]
    pub fn assuming(&self, account: &str, role_name: &str) -> Self {
        let role = AssumedRole {
            account: account.to_owned(),
            name: role_name.to_owned(),
            credentials: CredentialCache::default(),
        };
        Self {
            role: Some(Arc::new(role)),
            ..self.clone()
        }
    }

    /// Returns the process's own credentials.
    ///
    /// # Errors
    /// If there are none, or their source is unavailable.
    pub async fn own_credentials(&self) -> Result<Credentials, CloudError> {
        let fetch = Box::pin(credentials::fetch(&self.http, &self.environment));
        self.own.get(&*self.http.host().clock, fetch).await
    }

    /// Returns the region set in the environment, falling back to this instance's region.
    pub async fn own_region(&self) -> Option<Region> {
        if let Some(region) = Region::from_environment(&self.environment) {
            return Some(region);
        }
        let imds = Imds::connect(&self.http, &self.environment, None).await;
        imds.ok()?.region().await
    }

    /// Returns the ARN of the identity that this client uses to call AWS.
    ///
    /// # Errors
    /// If the call fails.
    pub async fn caller_arn(&self, region: &Region) -> Result<String, CloudError> {
        let response = self.query(Service::Sts, region, "GetCallerIdentity", &[]);
        parse_caller(&response.await?)
    }

    /// Calls a KMS operation.
    ///
    /// # Errors
    /// If the call fails.
    pub async fn kms(
        &self,
        endpoint: &Endpoint,
        region: &Region,
        operation: &str,
        request: &[u8],
    ) -> Result<Bytes, CloudError> {
        let target = format!("TrentService.{operation}");
        let post = Post {
            endpoint,
            service: "kms",
            region,
            headers: &[
                ("content-type", "application/x-amz-json-1.1"),
                ("x-amz-target", &target),
            ],
            body: request,
        };
        self.call(Service::Kms, &post).await
    }

    /// Calls an action on a service that accepts form-encoded requests and returns XML.
    pub(super) async fn query(
        &self,
        service: Service,
        region: &Region,
        action: &str,
        parameters: &[(&str, &str)],
    ) -> Result<Bytes, CloudError> {
        let body = form(service, action, parameters);
        let iam_region = (service == Service::Iam).then(|| region.iam().1);
        let post = Post {
            endpoint: &service.endpoint(region, &self.environment)?,
            service: &service.name().to_ascii_lowercase(),
            region: iam_region.as_ref().unwrap_or(region),
            headers: &[FORM],
            body: body.as_bytes(),
        };
        self.call(service, &post).await
    }

    async fn call(&self, service: Service, post: &Post<'_>) -> Result<Bytes, CloudError> {
        let Some(role) = &self.role else {
            let credentials = self.own_credentials().await?;
            return self.send(service, post, &credentials, &self.own).await;
        };
        let fetch = Box::pin(self.assume(role, post.region));
        let credentials = role
            .credentials
            .get(&*self.http.host().clock, fetch)
            .await?;
        self.send(service, post, &credentials, &role.credentials)
            .await
    }

    async fn assume(
        &self,
        role: &AssumedRole,
        region: &Region,
    ) -> Result<(Credentials, Timestamp), CloudError> {
        let (partition, account) = (region.partition(), &role.account);
        let arn = format!("arn:{partition}:iam::{account}:role/{}", role.name);
        let session = credentials::session_name(&self.http, &self.environment);
        let parameters = [("RoleArn", arn.as_str()), ("RoleSessionName", &session)];
        let body = form(Service::Sts, "AssumeRole", &parameters);
        let post = Post {
            endpoint: &Service::Sts.endpoint(region, &self.environment)?,
            service: "sts",
            region,
            headers: &[FORM],
            body: body.as_bytes(),
        };
        let own = self.own_credentials().await?;
        let response = self.send(Service::Sts, &post, &own, &self.own).await;
        credentials::from_sts(&response.map_err(|error| credentials::cannot_assume(&arn, error))?)
    }

    async fn send(
        &self,
        service: Service,
        post: &Post<'_>,
        credentials: &Credentials,
        cache: &CredentialCache<Credentials>,
    ) -> Result<Bytes, CloudError> {
        let request = post.sign(credentials, self.http.host().clock.now())?;
        let response = self.http.send(post.endpoint, request, post.body.to_vec());
        let result = check_status(service, response.await?);
        if matches!(result, Err(CloudError::Credentials(_))) {
            cache.invalidate().await;
        }
        result
    }
}

pub(super) fn form(service: Service, action: &str, parameters: &[(&str, &str)]) -> String {
    let version = match service {
        Service::Ec2 => "2016-11-15",
        Service::Iam => "2010-05-08",
        Service::Kms => "2014-11-01",
        Service::S3 => "2006-03-01",
        Service::Sts => "2011-06-15",
    };
    form_urlencoded::Serializer::new(String::new())
        .extend_pairs([("Action", action), ("Version", version)])
        .extend_pairs(parameters)
        .finish()
}

/// Returns the body of a successful response, or maps an unsuccessful response to an error.
pub(super) fn check_status(
    service: Service,
    response: Response<Bytes>,
) -> Result<Bytes, CloudError> {
    let status = response.status().as_u16();
    if status == 200 {
        return Ok(response.into_body());
    }
    let Some((code, message)) = error_code_and_message(response.body()) else {
        let problem = format!("HTTP {status} without an error code");
        return Err(xml::invalid(service.name(), &problem));
    };
    let kind = code.trim_end_matches("Exception");
    let is_transient = status == 429 || status >= 500 || TRANSIENT_CODES.contains(&kind);
    let is_unauthenticated = CREDENTIAL_CODES.contains(&kind);
    let error = CloudError::Rejected {
        service: service.name(),
        status,
        code,
        message,
    };
    Err(if is_transient {
        CloudError::Unavailable(error.to_string())
    } else if is_unauthenticated {
        CloudError::Credentials(error.to_string())
    } else {
        error
    })
}

pub(super) fn error_code_and_message(body: &[u8]) -> Option<(String, String)> {
    let shortened = |code: &str, message: Option<&str>| {
        // On a signature mismatch, AWS echoes the request, which contains the session token.
        let message = message
            .unwrap_or_default()
            .split("The Canonical String")
            .next();
        let code = code.rsplit('#').next().unwrap_or_default();
        (excerpt(code), excerpt(message.unwrap_or_default()))
    };
    if let Ok(json) = serde_json::from_slice::<Value>(body) {
        let message = json.get("message").or_else(|| json.get("Message"));
        let code = json.get("__type")?.as_str()?;
        return Some(shortened(code, message.and_then(Value::as_str)));
    }
    let document = xml::parse("AWS", body).ok()?;
    let mut nodes = document.descendants();
    let error = nodes.find(|node| node.tag_name().name() == "Error")?;
    let code = xml::text(error, &["Code"])?;
    Some(shortened(code, xml::text(error, &["Message"])))
}
