//! Checks that external services, including the strictest ones, can verify JWT-SVIDs.
//!
//! The check queries the issuer in the same way as an external service, and compares the returned documents with the
//! cluster's keys. It is skipped if the cluster has no issuer.

use std::time::Duration;

use http::StatusCode;
use mintmark_cli_common::bundle::fetch_bundle;
use mintmark_cli_common::oidc::GOOGLE_SUBJECT_BYTES_MAX;
use mintmark_cli_common::spiffe_id::spiffe_id_from_wire;
use mintmark_governance::openid::{DISCOVERY_PATH, IssuerError, OpenIdKeySet, check_issuer};
use mintmark_identity::bundle::Bundle;
use mintmark_proto::mintmark::state::v1::{JwtKey, Settings};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_runtime::http::address::WebAddress;
use mintmark_runtime::http::web::WebClient;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tonic::transport::Channel;

use super::entries::ScannedEntries;
use crate::finding::{Finding, Severity};

/// IDs of the issuer finding and the token finding.
const ISSUER_FINDING_ID: &str = "issuer";
const TOKENS_FINDING_ID: &str = "jwt-svids";
const GUIDE: &str = "see `mintmark help guides/tokens`";
/// Timeout for fetching each of the two documents.
const TIMEOUT: Duration = Duration::from_secs(5);
const ANSWER_MAX: usize = 256 * 1024;
/// Maximum recommended token TTL. Longer-lived tokens are an attractive target for theft, and no service requires them.
const TOKEN_LIFE_MAX: u64 = 3_600;

/// The fields of the discovery document that are checked.
#[derive(Debug, Deserialize)]
struct Discovery {
    issuer: String,
    jwks_uri: String,
}

#[derive(Debug, Deserialize)]
struct Keys {
    keys: Vec<Key>,
}

#[derive(Debug, Deserialize)]
struct Key {
    kid: String,
}

/// Returns the findings, or none if the cluster has no issuer.
pub async fn findings(
    channel: Channel,
    settings: &Settings,
    scanned: &ScannedEntries,
    host: &Host,
) -> Vec<Finding> {
    if settings.jwt_issuer.is_empty() {
        return Vec::new();
    }
    let mut findings = vec![match check_issuer(&settings.jwt_issuer) {
        Ok(()) => served(channel, &settings.jwt_issuer, host).await,
        Err(problem) => refused_by_some(&settings.jwt_issuer, problem),
    }];
    let tokens = token_finding(settings);
    let tokens = tokens.unwrap_or_else(|| subject_finding(&longest_subject(scanned)));
    // The entries that were not read may have longer IDs.
    if tokens.severity > Severity::Ok || scanned.interruption.is_none() {
        findings.push(tokens);
    }
    findings
}

fn refused_by_some(issuer: &str, problem: IssuerError) -> Finding {
    let what = format!("the issuer {issuer} {problem}");
    Finding::new(ISSUER_FINDING_ID, Severity::Warning, what)
        .with_reason(
            "external services such as AWS, Google and Azure reject tokens with this issuer",
        )
        .fix("mintmark cluster settings --jwt-issuer URL # such as https://id.example.org")
}

/// Queries the issuer as an external service would.
async fn served(channel: Channel, issuer: &str, host: &Host) -> Finding {
    let found = match fetch_bundle(channel).await {
        Ok(bundle) => compare(issuer, &bundle, host).await,
        Err(failure) => Err((failure.reason().to_owned(), "fix the other findings")),
    };
    match found {
        Ok(()) => Finding::ok(
            ISSUER_FINDING_ID,
            format!("this machine fetched the current keys from {issuer}"),
        ),
        Err((what, fix)) => Finding::new(ISSUER_FINDING_ID, Severity::Warning, what)
            .with_reason("external services that trust this issuer cannot verify JWT-SVIDs")
            .fix(fix),
    }
}

/// Compares the issuer's documents with the bundle. Returns the problem and its fix.
async fn compare(issuer: &str, bundle: &Bundle, host: &Host) -> Result<(), (String, &'static str)> {
    let unserved = "serve the documents: set `openid.listen` on the servers, and point this host name at them; see `mintmark help guides/tokens`";
    let address = format!("{issuer}{DISCOVERY_PATH}");
    let discovery: Discovery = fetch(&address, host)
        .await
        .map_err(|what| (what, unserved))?;
    if discovery.issuer != issuer {
        let what = format!(
            "{address} reports the issuer {:?}, not {issuer:?}",
            discovery.issuer
        );
        return Err((
            what,
            "point this host name at the `openid.listen` of this cluster's servers",
        ));
    }
    let listed: Keys = fetch(&discovery.jwks_uri, host)
        .await
        .map_err(|what| (what, unserved))?;
    let keys = OpenIdKeySet::from(bundle);
    let is_listed = |kid: &&str| listed.keys.iter().any(|key| key.kid == *kid);
    match keys.key_ids().find(|kid| !is_listed(kid)) {
        None => Ok(()),
        Some(missing) => {
            let what = format!("{} is missing the key {missing}", discovery.jwks_uri);
            Err((
                what,
                "if it is still missing in ten minutes, check for a stale copy or cache in front of the servers",
            ))
        }
    }
}

async fn fetch<T: DeserializeOwned>(address: &str, host: &Host) -> Result<T, String> {
    let place = address
        .parse::<WebAddress>()
        .map_err(|error| format!("{address} {error}"))?;
    let web = WebClient {
        host: host.clone(),
        timeout: TIMEOUT,
        response_bytes_max: ANSWER_MAX,
    };
    let answer = web.get(&place).await.map_err(|error| {
        let why = describe_with_causes(&error);
        format!("{address} is unreachable: {why}")
    })?;
    if answer.status() != StatusCode::OK {
        return Err(format!("{address} returned {}", answer.status()));
    }
    serde_json::from_slice(answer.body())
        .map_err(|error| format!("{address} returned an invalid document: {error}"))
}

/// Returns a finding for a setting that affects all tokens.
fn token_finding(settings: &Settings) -> Option<Finding> {
    if settings.jwt_key() == JwtKey::ShortLived {
        let what = "JWT signing keys rotate every few days, and become active soon after they are published";
        return Some(
            Finding::new(TOKENS_FINDING_ID, Severity::Info, what)
                .with_reason("external services cache keys, and some accept RS256 only")
                .fix("mintmark cluster settings --jwt-key rs256"),
        );
    }
    if settings.jwt_svid_ttl_seconds > TOKEN_LIFE_MAX {
        let hours = settings.jwt_svid_ttl_seconds / TOKEN_LIFE_MAX;
        let what = format!("JWT-SVIDs are valid for {hours} h or more");
        return Some(
            Finding::new(TOKENS_FINDING_ID, Severity::Warning, what)
                .with_reason("a stolen token can be used until it expires, because external services do not learn of revocations")
                .fix("mintmark cluster settings --jwt-svid-ttl 5m"),
        );
    }
    None
}

fn subject_finding(longest: &str) -> Finding {
    let length = longest.len();
    if length <= GOOGLE_SUBJECT_BYTES_MAX {
        return Finding::ok(
            TOKENS_FINDING_ID,
            "the signing keys, the TTL and the length of the IDs are within the known limits of external services",
        );
    }
    let what = format!("{longest} has {length} bytes");
    Finding::new(TOKENS_FINDING_ID, Severity::Info, what)
        .with_reason("Google accepts subjects of at most 127 bytes")
        .fix(format!(
            "use a shorter SPIFFE ID for workloads that authenticate to Google; {GUIDE}"
        ))
}

/// Returns the longest SPIFFE ID among the scanned entries.
fn longest_subject(scanned: &ScannedEntries) -> String {
    let entries = scanned.entries.iter();
    let ids = entries.filter_map(|entry| entry.spiffe_id.as_ref().map(spiffe_id_from_wire));
    ids.max_by_key(String::len).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_identity::bundle::JwtAuthority;
    use mintmark_identity::clock::Timestamp;
    use mintmark_identity::key_manager::{KeyAlgorithm, SigningKey};
    use mintmark_runtime::testing::{FakeIdentityProvider, MemoryHost};

    use super::*;

    #[test]
    fn tokens_that_services_refuse_or_that_live_too_long_are_found() {
        let good = Settings {
            jwt_key: JwtKey::Rs256.into(),
            jwt_svid_ttl_seconds: 300,
            ..Settings::default()
        };
        assert_eq!(token_finding(&good), None);
        let short = Settings {
            jwt_key: JwtKey::ShortLived.into(),
            ..good.clone()
        };
        let long = Settings {
            jwt_svid_ttl_seconds: 7_200,
            ..good
        };
        assert_eq!(token_finding(&short).unwrap().severity, Severity::Info);
        assert_eq!(token_finding(&long).unwrap().severity, Severity::Warning);
        let id = |length: usize| "a".repeat(length);
        assert_eq!(subject_finding(&id(127)).severity, Severity::Ok);
        assert_eq!(subject_finding(&id(128)).severity, Severity::Info);
        let port = refused_by_some("https://id.example.org:8444", IssuerError::HasPort);
        assert!(port.what.contains("port"), "{}", port.what);
    }

    #[tokio::test]
    async fn documents_that_are_missing_of_somebody_else_or_old_are_found() {
        let host = MemoryHost::new(Timestamp::from_unix_secs(1_790_000_000), 1).host();
        let provider = FakeIdentityProvider::start(&host, "127.0.0.1:0").await;
        let mut bundle = Bundle::empty("example.org".parse().unwrap());
        let mut problem = async |kid: &str| {
            let key = SigningKey::generate(KeyAlgorithm::EcP256).unwrap();
            bundle.jwt = vec![JwtAuthority::parse(kid, key.spki_der()).unwrap()];
            let compared = compare(&provider.issuer, &bundle, &host).await;
            compared.map_or_else(|(what, _)| what, |()| String::new())
        };
        assert_eq!(problem("first").await, "");
        assert!(
            problem("second")
                .await
                .contains("is missing the key second")
        );
        provider.behaviour().says_to_be = Some(format!("{}/", provider.issuer));
        assert!(problem("first").await.contains("reports the issuer"));
        provider.behaviour().is_down = true;
        assert!(problem("first").await.contains("503"));
    }
}
