//! An identity provider, or another issuer of tokens: where it is asked, and by which keys it signs.
//!
//! Always: what it publishes is kept, so that signing in does not wait for it each time; whatever strangers show, it is asked
//! no sooner than a minute after a good answer, and five seconds after a failure; its answers are bounded in size and time, and
//! are used for a day at most. One that says to be another is not believed.
//!
//! Not here: what its tokens say (`oidc`).

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use mintmark_identity::id_token::ProviderKeys;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_runtime::http::address::WebAddress;
use mintmark_runtime::http::web::WebClient;
use mintmark_runtime::network::PublicNetwork;
use serde::Deserialize;
use thiserror::Error;
use tokio::time::Instant;

/// For each of the two documents.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes of each.
const ANSWER_MAX: usize = 256 * 1024;
/// How long an answer is used before the provider is asked again.
const METADATA_TTL: Duration = Duration::from_secs(3600);
/// How long an answer is used while the provider cannot be asked: it may have withdrawn a key since.
const STALE_METADATA_AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// Between two questions that tokens with unknown keys cause.
const REFRESH_PAUSE: Duration = Duration::from_secs(60);
/// Between two questions while the provider does not answer.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// With this scope, a provider agrees to be asked again without the person.
const OFFLINE_ACCESS_SCOPE: &str = "offline_access";
/// Where a provider describes itself (OpenID Connect Discovery section 4).
const DISCOVERY_PATH: &str = "/.well-known/openid-configuration";

/// Why the provider's metadata is not available.
#[derive(Debug, Clone, Error)]
pub enum ProviderError {
    /// It does not answer, or did not a moment ago.
    #[error("the identity provider {issuer} cannot be asked: {reason}")]
    Unreachable {
        issuer: String,
        /// What went wrong.
        reason: String,
    },
    /// It answers what a provider must not.
    #[error("the identity provider {issuer} answers nonsense: {reason}")]
    InvalidAnswer {
        issuer: String,
        /// What is wrong with it.
        reason: String,
    },
}

/// What a provider says of itself.
#[derive(Debug, Deserialize)]
struct DiscoveryDocument {
    issuer: String,
    /// Those who only sign tokens of programs have none, nor the next one.
    #[serde(default)]
    authorization_endpoint: String,
    #[serde(default)]
    token_endpoint: String,
    jwks_uri: String,
    scopes_supported: Option<Vec<String>>,
}

/// What is known of a provider.
#[derive(Debug)]
pub struct ProviderMetadata {
    issuer: String,
    /// Where a browser goes.
    pub authorization_endpoint: String,
    /// Where a code becomes a token.
    pub token_endpoint: String,
    pub keys: ProviderKeys,
    /// Those that it names.
    scopes: Option<Vec<String>>,
    asked_at: Instant,
}

impl ProviderMetadata {
    /// What to ask it for, unless an operator says: who somebody is, to be asked again, and groups. Some providers refuse
    /// scopes that they do not name. Dex and Okta tell the groups only if they are asked for them.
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

/// What a provider is asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProviderUse {
    /// People sign in there.
    SignIn,
    /// It makes tokens for programs.
    ProgramTokens,
}

/// The provider as one server knows it.
#[derive(Debug)]
pub struct OidcProvider {
    provider_use: ProviderUse,
    web: WebClient,
    metadata: Mutex<Option<Arc<ProviderMetadata>>>,
    /// Held by whoever asks, with the last failure.
    asking: tokio::sync::Mutex<Option<(String, Instant, ProviderError)>>,
}

impl OidcProvider {
    /// A provider that was not asked yet.
    #[must_use]
    pub fn new(host: &Host) -> Self {
        Self::with_use(host, ProviderUse::SignIn)
    }

    /// The same for an issuer of tokens of programs, who need not let anybody sign in.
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

    /// What is known of this issuer; it is asked when that is nothing, or too old.
    ///
    /// # Errors
    /// When it cannot be asked, and has not answered within the last day.
    pub async fn cached_metadata(
        &self,
        issuer: &str,
    ) -> Result<Arc<ProviderMetadata>, ProviderError> {
        let known = self.kept(issuer);
        match known {
            Some(known) if known.asked_at.elapsed() < METADATA_TTL => Ok(known),
            Some(known) => match self.ask(issuer, METADATA_TTL).await {
                // A short outage must not stop everybody whose key is known.
                Err(_) if known.asked_at.elapsed() < STALE_METADATA_AGE_MAX => Ok(known),
                asked => asked,
            },
            None => self.ask(issuer, Duration::ZERO).await,
        }
    }

    /// The same for somebody who shows a key that `previous_metadata` has not: the provider may have a new one.
    ///
    /// # Errors
    /// When it cannot be asked.
    pub async fn refreshed_metadata(
        &self,
        previous_metadata: &ProviderMetadata,
    ) -> Result<Arc<ProviderMetadata>, ProviderError> {
        self.ask(&previous_metadata.issuer, REFRESH_PAUSE).await
    }

    fn kept(&self, issuer: &str) -> Option<Arc<ProviderMetadata>> {
        let known = self.metadata.lock().unwrap_or_else(PoisonError::into_inner);
        known.clone().filter(|known| known.issuer == issuer)
    }

    /// Asks the provider, unless that was done less than `pause` ago. Whoever comes meanwhile waits for the same answer.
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
                let mut kept = self.metadata.lock().unwrap_or_else(PoisonError::into_inner);
                *kept = Some(Arc::clone(&known));
                Ok(known)
            }
            Err(error) => {
                match self.provider_use {
                    ProviderUse::SignIn => {
                        tracing::warn!(%error, "nobody can sign in by a browser");
                    }
                    ProviderUse::ProgramTokens => {
                        tracing::warn!(%error, "no token of this issuer can be verified");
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
            .map_err(|error| nonsense(format!("its own address {error}")))?;
        let document = self.get(issuer, &place, &place).await?;
        let document: DiscoveryDocument =
            serde_json::from_slice(&document).map_err(|error| nonsense(error.to_string()))?;
        if document.issuer != issuer {
            let found: String = document.issuer.chars().take(200).collect();
            return Err(nonsense(format!("it says that it is {found:?}")));
        }
        // A provider elsewhere must not lead anybody to what is on their own machine.
        let checked = |name: &str, address: &str| match address.parse::<WebAddress>() {
            Ok(address) if address.is_https() || !place.is_https() => Ok(address),
            Ok(_) => Err(nonsense(format!("its {name} is not encrypted"))),
            Err(error) => Err(nonsense(format!("its {name} {error}"))),
        };
        if self.provider_use == ProviderUse::SignIn {
            checked("authorization_endpoint", &document.authorization_endpoint)?;
            checked("token_endpoint", &document.token_endpoint)?;
        }
        let keys = checked("jwks_uri", &document.jwks_uri)?;
        if self.provider_use == ProviderUse::ProgramTokens && !may_have_keys_at(&place, &keys) {
            return Err(nonsense(format!(
                "its jwks_uri {keys} leads into a private network; an admin can give its keys instead: `mintmark issuer add --keys FILE`"
            )));
        }
        let keys = self.get(issuer, &place, &keys).await?;
        let keys =
            ProviderKeys::parse(&keys).map_err(|error| nonsense(describe_with_causes(&error)))?;
        Ok(ProviderMetadata {
            issuer: document.issuer,
            authorization_endpoint: document.authorization_endpoint,
            token_endpoint: document.token_endpoint,
            scopes: document.scopes_supported,
            keys,
            asked_at: Instant::now(),
        })
    }

    /// Reads a document at `address` for the issuer that describes itself at `home`.
    async fn get(
        &self,
        issuer: &str,
        home: &WebAddress,
        address: &WebAddress,
    ) -> Result<Bytes, ProviderError> {
        let mut web = self.web.clone();
        // An admin chose the issuer's host. The issuer chose any other, and its name may resolve to a private address.
        let is_elsewhere = address.host_and_port().host() != home.host_and_port().host();
        if self.provider_use == ProviderUse::ProgramTokens && is_elsewhere {
            web.host.network = Arc::new(PublicNetwork(Arc::clone(&self.web.host.network)));
        }
        let reason = match web.get(address).await {
            Ok(answer) if answer.status() == StatusCode::OK => return Ok(answer.into_body()),
            Ok(answer) => format!("{address} answers {}", answer.status()),
            Err(error) => describe_with_causes(&error),
        };
        let issuer = issuer.to_owned();
        Err(ProviderError::Unreachable { issuer, reason })
    }
}

/// Whether an issuer at `issuer` can have its keys there. It must not lead a server to what only the server reaches, and
/// addresses of that are mostly numbers. This judges only the text; what a name resolves to is checked when connecting.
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

    /// An issuer on a network in memory, and how a server knows it.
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

        // It is asked again after the short pause, and no sooner.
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
