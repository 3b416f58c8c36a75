use std::path::Path;
use std::time::Duration;

use axum::Router;
use http::{HeaderMap, StatusCode, Uri};
use mintmark_identity::clock::Timestamp;
use mintmark_runtime::disk::{MODE_DIRECTORY, MODE_SECRET};
use mintmark_runtime::host::Host;
use mintmark_runtime::testing::MemoryHost;

use super::testing::{ACCOUNT, FakeAws, REGION, credentials_json};
use super::*;
use crate::testing::FakeServer;
use crate::{CloudError, Environment};

async fn start() -> (Host, FakeAws) {
    let host = MemoryHost::new(Timestamp::from_unix_secs(1_790_000_000), 1).host();
    let aws = FakeAws::start(&host).await;
    (host, aws)
}

fn write(host: &Host, path: &str, text: &str) {
    let (disk, path) = (&host.disk, Path::new(path));
    disk.create_dir_all(path.parent().unwrap(), MODE_DIRECTORY)
        .unwrap();
    disk.write_atomic(path, text.as_bytes(), MODE_SECRET)
        .unwrap();
}

fn profile_text(name: &str, credentials: &Credentials) -> String {
    format!(
        "\u{feff}[other]\r\naws_access_key_id = no\r\n[ {name} ] # comment\r\naws_access_key_id={}\r\n\
         AWS_SECRET_ACCESS_KEY = {} \r\naws_session_token = {}\r\n",
        credentials.access_key_id(),
        credentials.secret_access_key(),
        credentials.session_token().unwrap()
    )
}

async fn role_of(client: &AwsClient) -> Result<String, CloudError> {
    let arn = client.caller_arn(&Region::parse(REGION).unwrap()).await?;
    Ok(Arn::parse(&arn)
        .unwrap()
        .role_session()
        .unwrap()
        .0
        .to_owned())
}

#[tokio::test(start_paused = true)]
async fn each_source_of_credentials_takes_precedence_over_the_later_ones() {
    let (host, aws) = start().await;
    let session = |role| aws.session(ACCOUNT, role, "one");
    let mut instance = aws.launch(ACCOUNT, "i-00000001");
    instance.role = Some(session("instance"));
    let imds = instance.serve(&host).await;
    let json = credentials_json(&session("container"));
    let router = Router::new().fallback(move |uri: Uri, headers: HeaderMap| {
        let is_allowed = uri == "/v1/credentials?a=b" && headers["authorization"] == "pod-token";
        std::future::ready(
            is_allowed
                .then(|| json.clone())
                .ok_or(StatusCode::FORBIDDEN),
        )
    });
    let container = FakeServer::start(&host, router).await;
    let url = format!("{}/v1/credentials?a=b", container.url);
    write(&host, "/t/pod", "pod-token\n");
    write(&host, "/t/web", "\u{feff}good-token\r\n");
    write(
        &host,
        "/h/.aws/credentials",
        &profile_text("default", &session("profile")),
    );
    write(&host, "/h/.aws/config", "");
    let keys = session("variables");
    let sources: [(&str, &[(&str, &str)]); 5] = [
        (
            "instance",
            &[
                ("AWS_EC2_METADATA_DISABLED", ""),
                ("AWS_EC2_METADATA_SERVICE_ENDPOINT", &imds.url),
            ],
        ),
        (
            "container",
            &[
                ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &url),
                ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", "/t/pod"),
            ],
        ),
        ("profile", &[("HOME", "/h")]),
        (
            "web",
            &[
                ("AWS_WEB_IDENTITY_TOKEN_FILE", "/t/web"),
                ("AWS_ROLE_ARN", "arn:aws:iam::123456789012:role/web"),
            ],
        ),
        (
            "variables",
            &[
                ("AWS_ACCESS_KEY_ID", keys.access_key_id()),
                ("AWS_SECRET_ACCESS_KEY", keys.secret_access_key()),
                ("AWS_SESSION_TOKEN", keys.session_token().unwrap()),
            ],
        ),
    ];
    let mut variables = Vec::new();
    for (role, more) in sources {
        variables.extend_from_slice(more);
        let client = AwsClient::new(&host, &aws.environment(&variables));
        assert_eq!(role_of(&client).await.unwrap(), role);
    }
}

#[tokio::test(start_paused = true)]
async fn a_broken_source_is_reported_instead_of_skipped() {
    let (host, aws) = start().await;
    write(&host, "/t/web", "stale-token");
    write(&host, "/t/config", "[profile sso]\nsso_session = corp\n");
    let role = ("AWS_ROLE_ARN", "arn:aws:iam::123456789012:role/web");
    let cases: [(&[(&str, &str)], &str); 7] = [
        (&[], "no AWS credentials"),
        (&[("AWS_ACCESS_KEY_ID", "a")], "only one of"),
        (&[("AWS_WEB_IDENTITY_TOKEN_FILE", "/t/web")], "AWS_ROLE_ARN"),
        (
            &[("AWS_WEB_IDENTITY_TOKEN_FILE", "/t/none"), role],
            "/t/none",
        ),
        (
            &[("AWS_WEB_IDENTITY_TOKEN_FILE", "/t/web"), role],
            "InvalidIdentityToken",
        ),
        (&[("AWS_PROFILE", "typo")], "\"typo\" needs"),
        (
            &[("AWS_PROFILE", "sso"), ("AWS_CONFIG_FILE", "/t/config")],
            "sso_session",
        ),
    ];
    for (variables, expected) in cases {
        let error = role_of(&AwsClient::new(&host, &aws.environment(variables))).await;
        let is_expected =
            matches!(&error, Err(CloudError::Credentials(text)) if text.contains(expected));
        assert!(is_expected, "{expected}: {error:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn rejected_credentials_are_read_again_and_never_quoted() {
    let (host, aws) = start().await;
    let good = aws.session(ACCOUNT, "server", "one");
    let text = profile_text("default", &good);
    write(&host, "/t/keys", &text.replace("secret-", "wrong-"));
    let environment = aws.environment(&[("AWS_SHARED_CREDENTIALS_FILE", "/t/keys")]);
    let client = AwsClient::new(&host, &environment);
    let error = role_of(&client).await.unwrap_err();
    assert!(
        matches!(&error, CloudError::Credentials(text) if !text.contains("session-token")),
        "{error}"
    );
    write(&host, "/t/keys", &text);
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(role_of(&client).await.unwrap(), "server");
}

#[tokio::test(start_paused = true)]
async fn an_assumed_role_is_reused_until_shortly_before_it_expires() {
    let (host, aws) = start().await;
    let client =
        AwsClient::new(&host, &aws.server_environment()).assuming("210987654321", "a/reader");
    for expected in [1, 1, 2] {
        assert_eq!(role_of(&client).await.unwrap(), "reader");
        assert_eq!(aws.calls_of("AssumeRole"), expected);
        tokio::time::sleep(Duration::from_secs(28 * 60)).await;
    }
}

#[test]
fn every_partition_has_its_endpoints() {
    let url = |service: Service, region| {
        let endpoint = service.endpoint(&Region::parse(region).unwrap(), &Environment::default());
        endpoint.unwrap().authority()
    };
    for (service, region, host) in [
        (Service::Kms, "eu-west-1", "kms.eu-west-1.amazonaws.com"),
        (Service::Iam, "eu-west-1", "iam.amazonaws.com"),
        (
            Service::Sts,
            "cn-north-1",
            "sts.cn-north-1.amazonaws.com.cn",
        ),
        (Service::Iam, "us-gov-east-1", "iam.us-gov.amazonaws.com"),
        (
            Service::Ec2,
            "eusc-de-east-1",
            "ec2.eusc-de-east-1.amazonaws.eu",
        ),
        (
            Service::Sts,
            "us-isob-east-1",
            "sts.us-isob-east-1.sc2s.sgov.gov",
        ),
    ] {
        assert_eq!(url(service, region), host);
    }
    for text in [
        "",
        "us-east",
        "evil.example/us-east-1",
        "a.b-east-1",
        "US-EAST-1",
    ] {
        assert_eq!(Region::parse(text), None, "{text}");
    }
}

#[test]
fn a_container_token_is_not_sent_to_other_hosts_in_plaintext() {
    let is_accepted = |url: &str| {
        let environment = [("AWS_CONTAINER_CREDENTIALS_FULL_URI", url)]
            .into_iter()
            .collect();
        credentials::container_endpoint(&environment).is_ok()
    };
    assert!(is_accepted("http://169.254.170.23/v1/credentials"));
    assert!(is_accepted("http://[fd00:ec2::23]/v1/credentials"));
    assert!(is_accepted("https://credentials.example/a"));
    assert!(!is_accepted("http://credentials.example/a"));
}

#[test]
fn only_the_response_to_get_caller_identity_names_a_caller() {
    let genuine = "<GetCallerIdentityResponse><GetCallerIdentityResult><Arn>a</Arn></GetCallerIdentityResult></GetCallerIdentityResponse>";
    assert_eq!(caller_proof::parse_caller(genuine.as_bytes()).unwrap(), "a");
    let nested = format!("<Other>{genuine}</Other>");
    assert!(caller_proof::parse_caller(nested.as_bytes()).is_err());
    parse_as_any_response("<a>".repeat(100_000).as_bytes());
}
