//! Fetches and caches the metadata and signing keys of an identity provider or another token issuer.
//!
//! Because of the cache, most sign-ins do not contact the provider. Regardless of what unauthenticated callers send,
//! the minimum interval between fetches is one minute after a success and five seconds after a failure. Responses are
//! subject to a size limit and a timeout, and are cached for at most a day. A discovery document for a different issuer
//! is rejected.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use mintmark_governance::id_token::ProviderKeys;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_runtime::http::address::WebAddress;
use mintmark_runtime::http::web::WebClient;
use parking_lot::Mutex;
use serde::Deserialize;
use thiserror::Error;
use tokio::time::Instant;

/// Timeout for fetching each of the two documents.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of each document in bytes.
const ANSWER_MAX: usize = 256 * 1024;
/// How long metadata is cached before it is refreshed.
const METADATA_TTL: Duration = Duration::from_secs(3600);
/// How long stale metadata may be used while the provider is unavailable. This is limited because the provider may have
/// revoked a key in the meantime.
const STALE_METADATA_AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// Minimum interval between refreshes triggered by tokens with unknown keys.
const REFRESH_PAUSE: Duration = Duration::from_secs(60);
/// Minimum interval between retries while the provider is unavailable.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// The scope that allows refreshing tokens without the user.
const OFFLINE_ACCESS_SCOPE: &str = "offline_access";
/// The path of the discovery document (OpenID Connect Discovery section 4).
const DISCOVERY_PATH: &str = "/.well-known/openid-configuration";

/// An error fetching a provider's metadata.
#[derive(Debug, Clone, Error)]
pub enum ProviderError {
    /// The provider is unreachable, or a recent attempt to reach it failed.
    #[error("cannot query the identity provider {issuer}: {reason}")]
    Unreachable {
        issuer: String,
        /// A description of the failure.
        reason: String,
    },
    /// The provider returned an invalid response.
    #[error("the identity provider {issuer} returned an invalid response: {reason}")]
    InvalidAnswer {
        issuer: String,
        /// Why the response is invalid.
        reason: String,
    },
}

#[derive(Debug, Deserialize)]
struct DiscoveryDocument {
    issuer: String,
    /// Issuers of workload tokens have no authorization endpoint or token endpoint.
    #[serde(default)]
    authorization_endpoint: String,
    #[serde(default)]
    token_endpoint: String,
    jwks_uri: String,
    scopes_supported: Option<Vec<String>>,
}

/// A provider's endpoints and keys.
#[derive(Debug)]
pub struct ProviderMetadata {
    issuer: String,
    /// The URL that the browser is sent to.
    pub authorization_endpoint: String,
    /// The URL at which an authorization code is exchanged for a token.
    pub token_endpoint: String,
    pub keys: ProviderKeys,
    /// The scopes that the provider advertises.
    scopes: Option<Vec<String>>,
    asked_at: Instant,
}

impl ProviderMetadata {
    /// Returns the scopes that are requested by default: identity, offline access and groups. An operator can override
    /// them.
    ///
    /// Some providers reject scopes that they do not advertise. Dex and Okta include groups only on request.
    #[must_use]
    pub fn default_scopes(&self) -> Vec<String> {
        let names = |scope| {
            let scopes = self.scopes.as_ref();
            scopes.map(|scopes| scopes.iter().any(|one| one == scope))
        };
        let optional = [
            (
                OFFLINE_ACCESS_SCOPE,
                names(OFFLINE_ACCESS_SCOPE).unwrap_or(true),
            ),
            ("groups", names("groups").unwrap_or(false)),
        ];
        let optional = optional.into_iter().filter(|(_, is_asked)| *is_asked);
        let scopes = ["openid", "profile"].into_iter();
        scopes
            .chain(optional.map(|(scope, _)| scope))
            .map(str::to_owned)
            .collect()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProviderUse {
    /// Users sign in at this provider.
    SignIn,
    /// The provider issues tokens to workloads.
    ProgramTokens,
}

/// One server's cached view of a provider.
#[derive(Debug)]
pub struct OidcProvider {
    provider_use: ProviderUse,
    web: WebClient,
    metadata: Mutex<Option<Arc<ProviderMetadata>>>,
    /// Serializes fetches, and holds the last failure.
    asking: tokio::sync::Mutex<Option<(String, Instant, ProviderError)>>,
}

impl OidcProvider {
    /// Creates a provider for sign-ins, with an empty cache.
    #[must_use]
    pub fn new(host: &Host) -> Self {
        Self::with_use(host, ProviderUse::SignIn)
    }

    /// Creates a provider for workload tokens, which does not need sign-in endpoints.
    #[must_use]
    pub fn for_program_tokens(host: &Host) -> Self {
        Self::with_use(host, ProviderUse::ProgramTokens)
    }

    fn with_use(host: &Host, provider_use: ProviderUse) -> Self {
        Self {
            provider_use,
            web: WebClient {
                host: host.clone(),
                timeout: TIMEOUT,
                response_bytes_max: ANSWER_MAX,
            },
            metadata: Mutex::default(),
            asking: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the issuer's metadata, fetching it if it is missing or stale.
    ///
    /// # Errors
    /// Fails if the fetch fails and no metadata has been cached within the last day.
    pub async fn cached_metadata(
        &self,
        issuer: &str,
    ) -> Result<Arc<ProviderMetadata>, ProviderError> {
        let known = self.kept(issuer);
        match known {
            Some(known) if known.asked_at.elapsed() < METADATA_TTL => Ok(known),
            Some(known) => match self.ask(issuer, METADATA_TTL).await {
                // Keep using the cached keys during a short outage.
                Err(_) if known.asked_at.elapsed() < STALE_METADATA_AGE_MAX => Ok(known),
                asked => asked,
            },
            None => self.ask(issuer, Duration::ZERO).await,
        }
    }

    /// Refreshes the metadata when a token is signed with a key that is not in `previous_metadata`, in case the
    /// provider has rotated its keys.
    ///
    /// # Errors
    /// If the fetch fails.
    pub async fn refreshed_metadata(
        &self,
        previous_metadata: &ProviderMetadata,
    ) -> Result<Arc<ProviderMetadata>, ProviderError> {
        self.ask(&previous_metadata.issuer, REFRESH_PAUSE).await
    }

    fn kept(&self, issuer: &str) -> Option<Arc<ProviderMetadata>> {
        let known = self.metadata.lock();
        known.clone().filter(|known| known.issuer == issuer)
    }

    /// Fetches the metadata, unless the last fetch was less than `pause` ago. Concurrent callers share a single fetch.
    async fn ask(
        &self,
        issuer: &str,
        pause: Duration,
    ) -> Result<Arc<ProviderMetadata>, ProviderError> {
        let mut failed = self.asking.lock().await;
        if let Some(known) = self.kept(issuer)
            && known.asked_at.elapsed() < pause.max(RETRY_PAUSE)
        {
            return Ok(known);
        }
        if let Some((whom, at, error)) = &*failed
            && whom == issuer
            && at.elapsed() < RETRY_PAUSE
        {
            return Err(error.clone());
        }
        match self.fetch(issuer).await {
            Ok(known) => {
                let known = Arc::new(known);
                let mut kept = self.metadata.lock();
                *kept = Some(Arc::clone(&known));
                Ok(known)
            }
            Err(error) => {
                match self.provider_use {
                    ProviderUse::SignIn => {
                        tracing::warn!(%error, "browser sign-in is unavailable");
                    }
                    ProviderUse::ProgramTokens => {
                        tracing::warn!(%error, "cannot verify tokens from this issuer");
                    }
                }
                *failed = Some((issuer.to_owned(), Instant::now(), error.clone()));
                Err(error)
            }
        }
    }

    async fn fetch(&self, issuer: &str) -> Result<ProviderMetadata, ProviderError> {
        let nonsense = |reason: String| ProviderError::InvalidAnswer {
            issuer: issuer.to_owned(),
            reason,
        };
        let place = format!("{}{DISCOVERY_PATH}", issuer.trim_end_matches('/'));
        let place: WebAddress = place
            .parse()
            .map_err(|error| nonsense(format!("its issuer URL {error}")))?;
        let document = self.get(issuer, &place, &place).await?;
        let document: DiscoveryDocument =
            serde_json::from_slice(&document).map_err(|error| nonsense(error.to_string()))?;
        if document.issuer != issuer {
            let found: String = document.issuer.chars().take(200).collect();
            return Err(nonsense(format!("it reports the issuer {found:?}")));
        }
        // A remote provider must not be able to direct clients to services on localhost.
        let checked = |name: &str, address: &str| match address.parse::<WebAddress>() {
            Ok(address) if address.is_https() || !place.is_https() => Ok(address),
            Ok(_) => Err(nonsense(format!("its {name} does not use HTTPS"))),
            Err(error) => Err(nonsense(format!("its {name} {error}"))),
        };
        if self.provider_use == ProviderUse::SignIn {
            checked("authorization_endpoint", &document.authorization_endpoint)?;
            checked("token_endpoint", &document.token_endpoint)?;
        }
        let keys = checked("jwks_uri", &document.jwks_uri)?;
        if self.provider_use == ProviderUse::ProgramTokens && !may_have_keys_at(&place, &keys) {
            return Err(nonsense(format!(
                "its jwks_uri {keys} points to a private network; an admin can provide the keys instead: \
                 `mintmark issuer create --keys FILE`"
            )));
        }
        let keys = self.get(issuer, &place, &keys).await?;
        let keys =
            ProviderKeys::parse(&keys).map_err(|error| nonsense(describe_with_causes(&error)))?;
        if !keys.skipped().is_empty() {
            let skipped = keys.skipped().join("; ");
            tracing::warn!(
                issuer,
                skipped,
                "the issuer publishes unusable signing keys"
            );
        }
        Ok(ProviderMetadata {
            issuer: document.issuer,
            authorization_endpoint: document.authorization_endpoint,
            token_endpoint: document.token_endpoint,
            scopes: document.scopes_supported,
            keys,
            asked_at: Instant::now(),
        })
    }

    /// Fetches the document at `address` for the issuer whose discovery document is at `home`.
    async fn get(
        &self,
        issuer: &str,
        home: &WebAddress,
        address: &WebAddress,
    ) -> Result<Bytes, ProviderError> {
        // The issuer's host was configured by an admin. Any other host comes from the issuer and could resolve to a
        // private address.
        let is_elsewhere = address.host_and_port().host() != home.host_and_port().host();
        let is_guarded = self.provider_use == ProviderUse::ProgramTokens && is_elsewhere;
        let fetch = async {
            self.web
                .get_request(address)?
                .public_only(is_guarded)
                .send()
                .await
        };
        let reason = match fetch.await {
            Ok(answer) if answer.status() == StatusCode::OK => return Ok(answer.into_body()),
            Ok(answer) => format!("{address} answers {}", answer.status()),
            Err(error) => describe_with_causes(&error),
        };
        let issuer = issuer.to_owned();
        Err(ProviderError::Unreachable { issuer, reason })
    }
}

/// Returns true if `issuer` may host its keys at `keys`.
///
/// An issuer must not direct the server to internal services, which are usually addressed by IP. This checks only the
/// URL; resolved addresses are checked when connecting.
fn may_have_keys_at(issuer: &WebAddress, keys: &WebAddress) -> bool {
    let (own, other) = (issuer.host_and_port().host(), keys.host_and_port().host());
    let is_number = other.parse::<std::net::IpAddr>().is_ok();
    own == other || !is_number && !keys.host_and_port().is_loopback() && other.contains('.')
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_runtime::testing::{FakeIdentityProvider, MemoryNetwork};

    use super::*;

    /// Returns a fake issuer on an in-memory network, and a provider that uses it.
    async fn issuer_and_provider() -> (FakeIdentityProvider, OidcProvider) {
        let host = Host {
            network: Arc::new(MemoryNetwork::new()),
            ..Host::os()
        };
        let fake = FakeIdentityProvider::start(&host, "127.0.0.1:9000").await;
        (fake, OidcProvider::for_program_tokens(&host))
    }

    #[tokio::test(start_paused = true)]
    async fn keys_on_another_host_are_read_only_at_a_public_address() {
        let (fake, provider) = issuer_and_provider().await;
        let home: WebAddress = fake.issuer.parse().unwrap();
        // The same server under another name.
        let elsewhere: WebAddress = "http://localhost:9000/keys".parse().unwrap();
        let refused = provider.get(&fake.issuer, &home, &elsewhere).await;
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains("private network"), "{refused}");
        assert_eq!(fake.behaviour().keys_asked, 0);

        // Its own host is private too, but an admin chose it.
        provider.cached_metadata(&fake.issuer).await.unwrap();
        assert_eq!(fake.behaviour().keys_asked, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn keys_of_an_issuer_that_is_down_count_for_a_day_and_no_longer() {
        let (fake, provider) = issuer_and_provider().await;
        let first = provider.cached_metadata(&fake.issuer).await.unwrap();
        fake.behaviour().is_down = true;
        tokio::time::advance(Duration::from_secs(23 * 3600)).await;
        let kept = provider.cached_metadata(&fake.issuer).await.unwrap();
        assert!(Arc::ptr_eq(&first, &kept));

        tokio::time::advance(Duration::from_secs(3600)).await;
        let refused = provider.cached_metadata(&fake.issuer).await.unwrap_err();
        assert!(matches!(refused, ProviderError::Unreachable { .. }));

        // It is retried after the short pause, and no sooner.
        fake.behaviour().is_down = false;
        provider.cached_metadata(&fake.issuer).await.unwrap_err();
        tokio::time::advance(RETRY_PAUSE).await;
        provider.cached_metadata(&fake.issuer).await.unwrap();
        assert_eq!(fake.behaviour().keys_asked, 2);
    }

    #[test]
    fn an_issuer_leads_to_no_private_address_but_its_own() {
        let may = |issuer: &str, keys: &str| {
            may_have_keys_at(&issuer.parse().unwrap(), &keys.parse().unwrap())
        };
        let google = "https://accounts.google.com";
        assert!(may(google, "https://www.googleapis.com/oauth2/v3/certs"));
        assert!(may(
            "https://10.0.0.1",
            "https://10.0.0.1:6443/openid/v1/jwks"
        ));
        for inside in [
            "https://192.0.2.1/keys",
            "https://10.0.0.1/keys",
            "https://[fd00::1]/keys",
            "https://localhost/keys",
            "http://127.0.0.1:8500/keys",
            "https://vault/keys",
        ] {
            assert!(!may(google, inside), "{inside}");
        }
    }
}
