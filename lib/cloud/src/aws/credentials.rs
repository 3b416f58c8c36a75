//! Finds this process's AWS credentials.
//!
//! Credential sources are tried in the same order as in the AWS SDKs, and the first configured source is used. If it
//! fails, there is no fallback to later sources, because they would provide a different identity.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::time::Duration;

use http::Request;
use mintmark_identity::clock::Timestamp;
use mintmark_runtime::http::address::BaseUrl;
use serde::Deserialize;

use super::client::{Service, check_status, form};
use super::signing::FORM;
use super::{Arn, Credentials, Imds, Region, profile, xml};
use crate::{CloudClient, CloudError, Endpoint, Environment};

/// Given the cache's refresh margin, this TTL causes a credentials file to be reread after one minute.
const STATIC_TTL: Duration = Duration::from_secs(6 * 60);

/// The ECS and EKS Pod Identity credential endpoints, which do not use TLS.
const CONTAINER_ADDRESSES: [IpAddr; 3] = [
    IpAddr::V4(Ipv4Addr::new(169, 254, 170, 2)),
    IpAddr::V4(Ipv4Addr::new(169, 254, 170, 23)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x23)),
];

type Expiring = (Credentials, Timestamp);

pub(super) async fn fetch(
    client: &CloudClient,
    environment: &Environment,
) -> Result<Expiring, CloudError> {
    let static_expiry = client.host().clock.now().saturating_add(STATIC_TTL);
    if let Some(credentials) = from_variables(environment)? {
        return Ok((credentials, static_expiry));
    }
    if let Some(file) = environment.get("AWS_WEB_IDENTITY_TOKEN_FILE") {
        return from_web_identity(client, environment, Path::new(file)).await;
    }
    if let Some(credentials) = profile::credentials(client, environment)? {
        return Ok((credentials, static_expiry));
    }
    if let Some((endpoint, path)) = container_endpoint(environment)? {
        return from_container(client, environment, &endpoint, &path).await;
    }
    let from_instance = async {
        let imds = Imds::connect(client, environment, None).await?;
        imds.role_credentials().await
    };
    from_instance.await.map_err(|error| {
        CloudError::Credentials(format!(
            "no AWS credentials were found in the environment, a web identity file, a profile or a container \
             endpoint, and {error}"
        ))
    })
}

fn from_variables(environment: &Environment) -> Result<Option<Credentials>, CloudError> {
    let get = |name| {
        environment
            .get(name)
            .map(|value: &str| value.trim().to_owned())
    };
    match (get("AWS_ACCESS_KEY_ID"), get("AWS_SECRET_ACCESS_KEY")) {
        (Some(id), Some(secret)) => {
            let token = get("AWS_SESSION_TOKEN");
            Ok(Some(Credentials::new(id, secret, token, None, "variables")))
        }
        (None, None) => Ok(None),
        _ => Err(CloudError::Credentials(
            "only one of AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY is set".to_owned(),
        )),
    }
}

async fn from_web_identity(
    client: &CloudClient,
    environment: &Environment,
    token_file: &Path,
) -> Result<Expiring, CloudError> {
    let role = environment.get("AWS_ROLE_ARN").unwrap_or_default();
    let region = Arn::parse(role).and_then(|arn| {
        Region::from_environment(environment).or_else(|| Region::home_of(arn.partition))
    });
    let region = region.ok_or_else(|| {
        CloudError::Credentials(format!(
            "AWS_WEB_IDENTITY_TOKEN_FILE is set, but AWS_ROLE_ARN is {role:?} instead of a role's ARN"
        ))
    })?;
    let body = form(
        Service::Sts,
        "AssumeRoleWithWebIdentity",
        &[
            ("RoleArn", role),
            ("RoleSessionName", &session_name(client, environment)),
            (
                "WebIdentityToken",
                &client.read_credential_file(token_file)?,
            ),
        ],
    );
    let endpoint = Service::Sts.endpoint(&region, environment)?;
    let request = Request::post("/").header(FORM.0, FORM.1);
    let response = check_status(Service::Sts, client.send(&endpoint, request, body).await?);
    from_sts(&response.map_err(|error| cannot_assume(role, error))?)
}

pub(super) fn cannot_assume(role: &str, error: CloudError) -> CloudError {
    match error {
        CloudError::Rejected { .. } => {
            CloudError::Credentials(format!("cannot assume {role}: {error}"))
        }
        _ => error,
    }
}

/// Defaults to the host name, which distinguishes servers in CloudTrail and makes agents' `aws_iam` IDs distinct.
pub(super) fn session_name(client: &CloudClient, environment: &Environment) -> String {
    if let Some(name) = environment.get("AWS_ROLE_SESSION_NAME") {
        return name.to_owned();
    }
    let mut name = client.host().machine_name().unwrap_or_default();
    name.retain(|one| one.is_ascii_alphanumeric() || "-._".contains(one));
    name.truncate(64);
    // STS requires at least two characters.
    if name.len() < 2 {
        name.insert_str(0, "mintmark");
    }
    name
}

pub(super) fn container_endpoint(
    environment: &Environment,
) -> Result<Option<(Endpoint, String)>, CloudError> {
    let relative = environment.get("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI");
    let url = match (
        relative,
        environment.get("AWS_CONTAINER_CREDENTIALS_FULL_URI"),
    ) {
        (Some(path), _) => format!("http://169.254.170.2/{}", path.trim_start_matches('/')),
        (None, Some(url)) => url.to_owned(),
        (None, None) => return Ok(None),
    };
    let parsed = BaseUrl::split(&url).and_then(|(root, path)| {
        let endpoint = Endpoint(root);
        let address = endpoint.ip_address();
        let is_known = address.is_some_and(|address| CONTAINER_ADDRESSES.contains(&address));
        (is_known || endpoint.is_confidential()).then_some((endpoint, path))
    });
    // The URL's path is a secret on ECS.
    let problem = "AWS_CONTAINER_CREDENTIALS_FULL_URI must use https, loopback, or the address of ECS or EKS Pod Identity";
    parsed
        .map(Some)
        .ok_or_else(|| CloudError::Credentials(problem.to_owned()))
}

async fn from_container(
    client: &CloudClient,
    environment: &Environment,
    endpoint: &Endpoint,
    path: &str,
) -> Result<Expiring, CloudError> {
    let token = match environment.get("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE") {
        Some(file) => Some(client.read_credential_file(Path::new(file))?),
        None => environment
            .get("AWS_CONTAINER_AUTHORIZATION_TOKEN")
            .map(|token| token.trim().to_owned()),
    };
    let mut request = Request::get(path);
    if let Some(token) = token {
        request = request.header(http::header::AUTHORIZATION, token);
    }
    let source = format!("the container credentials endpoint {endpoint}");
    let response = client.send_to_metadata(endpoint, request).await?;
    let status = response.status();
    match status.as_u16() {
        200 => from_json(&source, response.body()),
        429 | 500.. => Err(CloudError::Unavailable(format!(
            "{source} returned {status}"
        ))),
        _ => Err(CloudError::Credentials(format!(
            "{source} returned {status}"
        ))),
    }
}

/// Parses the credentials that the metadata service and container endpoints return.
pub(super) fn from_json(source: &str, body: &[u8]) -> Result<Expiring, CloudError> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Response {
        access_key_id: String,
        secret_access_key: String,
        token: String,
        expiration: String,
    }
    let parsed = serde_json::from_slice(body).ok().and_then(|one: Response| {
        let (id, secret) = (one.access_key_id, one.secret_access_key);
        let credentials = Credentials::new(id, secret, Some(one.token), None, "metadata");
        Some((credentials, one.expiration.parse().ok()?))
    });
    parsed.ok_or_else(|| CloudError::Credentials(format!("{source} returned no credentials")))
}

/// Parses the response to `AssumeRole` or `AssumeRoleWithWebIdentity`.
pub(super) fn from_sts(body: &[u8]) -> Result<Expiring, CloudError> {
    let document = xml::parse("STS", body)?;
    let mut results = document.root_element().children();
    let found = results.find_map(|result| {
        let get = |name| xml::text(result, &["Credentials", name]);
        let (id, secret) = (get("AccessKeyId")?, get("SecretAccessKey")?);
        let token = Some(get("SessionToken")?.to_owned());
        let credentials = Credentials::new(id, secret, token, None, "STS");
        Some((credentials, get("Expiration")?.parse().ok()?))
    });
    found.ok_or_else(|| xml::invalid("STS", "missing `Credentials`"))
}
