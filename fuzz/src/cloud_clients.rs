//! Properties of the clients for cloud key services and their credentials.
//!
//! The first byte of an input selects where the rest is used. Each function returns true if the input was accepted, so
//! that a test can check that the seeds reach the parsers.

use std::path::Path;

use mintmark_cloud::{Endpoint, Environment, gcp};
use mintmark_key_services::{
    KeyConfig, KeyContext, KeyServiceError, PublicKey, SignatureAlgorithm, Wrapped,
};
use mintmark_runtime::Host;
use serde_json::{Value, json};

use super::scripted::{self, SERVER};

const GOOGLE_KEY: &str = "projects/p/locations/l/keyRings/r/cryptoKeys/k/cryptoKeyVersions/1";
const CREDENTIALS_FILE: &str = "/credentials.json";
/// Valid as a response of both an OAuth token endpoint and Google's impersonation API.
const TOKEN: &[u8] = br#"{"access_token": "a", "expires_in": 3600,
    "accessToken": "b", "expireTime": "2030-01-01T00:00:00Z"}"#;

/// No response of AWS KMS, Google Cloud KMS or Azure Key Vault causes a panic or diverts a request from the configured
/// key. An error is one short line, and no key accepts an unrelated signature. The second byte selects the HTTP status.
pub fn cloud_key_responses(data: &[u8]) -> bool {
    let [service, status, body @ ..] = data else {
        return false;
    };
    let reply = response([200, 400, 403, 404][usize::from(status % 4)], body);
    let token = response(200, TOKEN);
    let key_with_version = |version| format!("{SERVER}/keys/root/{version}");
    let (config, token_requests, path) = match service % 3 {
        0 => (
            json!({"service": "aws_kms", "key": "alias/root", "region": "eu-west-1", "endpoint": SERVER}),
            0,
            "/",
        ),
        1 => (
            json!({"service": "gcp_kms", "key": GOOGLE_KEY, "endpoint": SERVER}),
            2,
            "/v1/projects/p/locations/l/keyRings/r/cryptoKeys/k",
        ),
        _ => (
            json!({"service": "azure_key_vault", "key": key_with_version("")}),
            1,
            "/keys/root",
        ),
    };
    let mut responses = vec![token.as_slice(); token_requests];
    responses.push(&reply);
    let (outcomes, requests) = scripted::run(&responses, async |host| {
        call_every_operation(config, key_with_version("1"), host).await
    });
    assert!(requests.len() >= token_requests + outcomes.len());
    for request in &requests[token_requests..] {
        let request = String::from_utf8_lossy(request);
        let target = request.split(' ').nth(1).unwrap();
        assert!(
            target.starts_with(path) && !target.contains(".."),
            "{target}"
        );
    }
    for error in outcomes.iter().filter_map(|one| one.as_ref().err()) {
        assert_short_line(&error.detail, 600);
    }
    outcomes.iter().any(Result::is_ok)
}

async fn call_every_operation(
    config: Value,
    version: String,
    host: Host,
) -> [Result<(), KeyServiceError>; 4] {
    write_credentials(&host, external_account().as_bytes());
    // With explicit credentials, no client falls back to a metadata service.
    let environment = Environment::from_iter([
        ("AWS_ACCESS_KEY_ID", "id"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
        ("GOOGLE_APPLICATION_CREDENTIALS", CREDENTIALS_FILE),
        ("AZURE_AUTHORITY_HOST", SERVER),
        ("AZURE_TENANT_ID", "tenant"),
        ("AZURE_CLIENT_ID", "id"),
        ("AZURE_CLIENT_SECRET", "secret"),
    ]);
    let context = KeyContext {
        host,
        environment,
        state_dir: "/".into(),
    };
    let config: KeyConfig = serde_json::from_value(config).unwrap();
    let service = config.open(&context).unwrap();
    let wrapped = Wrapped {
        key_id: version.clone(),
        ciphertext: vec![1],
    };
    let key = PublicKey {
        version,
        algorithm: SignatureAlgorithm::EcdsaP256Sha256,
        spki: Vec::new(),
    };
    let fetched = service.public_key().await;
    [
        fetched.map(|key| assert!(!key.verifies(b"message", &key.spki))),
        service.wrap(b"secret", b"context").await.map(drop),
        service.unwrap(&wrapped, b"context").await.map(drop),
        service.sign_unverified(&key, b"message").await.map(drop),
    ]
}

/// No Google credentials file, OAuth response or impersonation response causes a panic. An error about a response is
/// one short line, and the API is called only after a token was obtained.
pub fn cloud_credentials(data: &[u8]) -> bool {
    let [place, input @ ..] = data else {
        return false;
    };
    let (account, token) = (external_account(), response(200, TOKEN));
    let (granted, refused) = (response(200, input), response(400, input));
    let is_file = place % 4 == 0;
    let responses: &[&[u8]] = match place % 4 {
        0 => &[&token],
        1 => &[&granted, &token],
        2 => &[&refused, &token],
        _ => &[&token, &granted, &token],
    };
    let (outcome, requests) = scripted::run(responses, async |host| {
        write_credentials(&host, if is_file { input } else { account.as_bytes() });
        let file = Some(Path::new(CREDENTIALS_FILE));
        let credentials = gcp::Credentials::new(&Environment::default(), file);
        let api = credentials.api(&host, "API", Endpoint::api(SERVER).unwrap());
        api.get::<Value>("/api").await
    });
    let is_called = requests.iter().any(|one| one.starts_with(b"GET /api "));
    assert_eq!(is_called, outcome.is_ok());
    assert!(!is_called || requests.len() > 1);
    if let Err(error) = &outcome
        && !is_file
    {
        assert_short_line(&error.to_string(), 1_000);
    }
    is_called
}

fn external_account() -> String {
    let account = json!({
        "type": "external_account",
        "audience": "pool",
        "subject_token_type": "jwt",
        "token_url": format!("{SERVER}/token"),
        "service_account_impersonation_url": format!("{SERVER}/impersonate"),
        "credential_source": {"file": "/token.json"},
    });
    account.to_string()
}

fn write_credentials(host: &Host, credentials: &[u8]) {
    let subject_token = br#"{"id": "token"}"#.as_slice();
    for (path, content) in [
        (CREDENTIALS_FILE, credentials),
        ("/token.json", subject_token),
    ] {
        let written = host.disk.write_atomic(Path::new(path), content, 0o600);
        written.unwrap();
    }
}

fn response(status: u16, body: &[u8]) -> Vec<u8> {
    let length = body.len();
    let head = format!("HTTP/1.1 {status} \r\ncontent-length: {length}\r\n\r\n");
    [head.as_bytes(), body].concat()
}

fn assert_short_line(text: &str, chars_max: usize) {
    assert!(text.chars().count() <= chars_max, "{text}");
    assert!(!text.contains(char::is_control), "{text:?}");
}
