//! Fetches and validates JWT-SVIDs, and keeps JWT bundles up to date for local verification.
//!
//! A failed connection is never reused, and bundles that the agent stops sending are dropped. Tokens are not cached
//! here, because the agent already caches them and can invalidate them when an identity is withdrawn.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::jwt::{Audience, VerifiedJwtSvid};

use super::bundles::JwtBundles;
use super::{Settings, SourceTask, UpdateFeed, Watch};
use crate::client::Client;
use crate::client::jwt::{JwtBundlesStream, JwtToken, ValidatedJwt};
use crate::error::{ClientError, Error, SourceError};

/// A source of JWT-SVIDs for this process and of up-to-date JWT bundles.
///
/// Clones share their state, and the source stops when the last clone is dropped.
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use mintmark_workload_api::{Audience, JwtSource};
///
/// let source = JwtSource::from_env().await?;
/// let mine = source.fetch(&Audience::new(["payments"])?).await?;
/// let theirs = source.verify("eyJhbGciOi…", &Audience::new(["orders"])?)?;
/// println!("I am {}, they are {}", mine.spiffe_id, theirs.spiffe_id);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct JwtSource(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    bundles: SourceTask<JwtBundles>,
    /// The connection for unary calls, opened on first use.
    client: Mutex<Option<Client>>,
}

impl JwtSource {
    /// Connects to the agent at `SPIFFE_ENDPOINT_SOCKET` and waits up to 30 seconds for the first JWT bundles.
    ///
    /// # Errors
    /// [`Error::Endpoint`] if the variable is unset or invalid, or [`Error::Identity`] if the agent sends no bundles.
    pub async fn from_env() -> Result<Self, Error> {
        Ok(Self::start(Settings::resolve(None)?).await?)
    }

    /// Subscribes to the agent's JWT bundles and waits for the first update.
    ///
    /// # Errors
    /// [`SourceError::Refused`] if the agent rejects the request permanently, or [`SourceError::NotReady`] on timeout.
    pub async fn start(settings: Settings) -> Result<Self, SourceError> {
        let bundles = SourceTask::start(Bundles, settings).await?;
        let client = Mutex::new(None);
        Ok(Self(Arc::new(Inner { bundles, client })))
    }

    /// Fetches a token for `audience`, using the default identity.
    ///
    /// # Errors
    /// If the call to the agent fails.
    pub async fn fetch(&self, audience: &Audience) -> Result<JwtToken, SourceError> {
        let tokens = self.fetch_all(audience, None).await?;
        tokens.into_iter().next().ok_or(SourceError::Stopped)
    }

    /// Fetches a token for the identity with this hint. Never falls back to the default identity.
    ///
    /// # Errors
    /// Fails if the call to the agent fails. Returns [`SourceError::NoSuchHint`] if no identity has the hint.
    pub async fn fetch_with_hint(
        &self,
        audience: &Audience,
        hint: &str,
    ) -> Result<JwtToken, SourceError> {
        let tokens = self.fetch_all(audience, None).await?;
        tokens
            .into_iter()
            .find(|token| token.hint == hint)
            .ok_or_else(|| SourceError::NoSuchHint(hint.to_owned()))
    }

    /// Fetches a token for each identity, default first, or only for `spiffe_id` if given.
    ///
    /// # Errors
    /// If the call to the agent fails.
    pub async fn fetch_all(
        &self,
        audience: &Audience,
        spiffe_id: Option<&SpiffeId>,
    ) -> Result<Vec<JwtToken>, SourceError> {
        let audience = audience.values();
        let mut client = self.client().await?;
        let answer = client.fetch_jwt(audience, spiffe_id).await;
        Ok(self.settle(answer)?)
    }

    /// Asks the agent to validate a peer's token for `audience`. This fails while the agent restarts, so services
    /// should use [`Self::verify`] or [`RequireJwtLayer`](crate::RequireJwtLayer).
    ///
    /// # Errors
    /// [`ClientError::Invalid`] if the token is invalid.
    pub async fn validate(&self, audience: &str, token: &str) -> Result<ValidatedJwt, SourceError> {
        let mut client = self.client().await?;
        let answer = client.validate_jwt(audience, token).await;
        Ok(self.settle(answer)?)
    }

    /// Verifies a peer's token locally against the current bundles, with no allowance for clock skew.
    ///
    /// # Errors
    /// [`SourceError::NotAToken`] with the rule that the token violates.
    pub fn verify(
        &self,
        token: &str,
        expected_audience: &Audience,
    ) -> Result<VerifiedJwtSvid, SourceError> {
        let now = self.now();
        let bundles = self.bundles()?;
        Ok(bundles.verify(token, expected_audience, now, Duration::ZERO)?)
    }

    /// Returns the current bundles.
    ///
    /// # Errors
    /// [`SourceError::Withdrawn`] if the agent reports that this process no longer has an identity.
    pub fn bundles(&self) -> Result<Arc<JwtBundles>, SourceError> {
        self.0.bundles.value()
    }

    /// Returns the reason why the bundles may be stale, or `None` if the source is healthy.
    #[must_use]
    pub fn problem(&self) -> Option<Arc<ClientError>> {
        self.0.bundles.problem()
    }

    /// Subscribes to changes of the bundles.
    #[must_use]
    pub fn watch(&self) -> Watch<JwtBundles> {
        self.0.bundles.watch()
    }

    /// Like [`Self::bundles`], but unaffected by a brief denial.
    pub(crate) fn bundles_with_grace(&self) -> Result<Arc<JwtBundles>, SourceError> {
        self.0.bundles.value_with_grace()
    }

    pub(crate) fn now(&self) -> Timestamp {
        self.0.bundles.settings().now()
    }

    async fn client(&self) -> Result<Client, ClientError> {
        let held = self.held().clone();
        if let Some(client) = held {
            return Ok(client);
        }
        let client = self.0.bundles.settings().connector.connect().await?;
        *self.held() = Some(client.clone());
        Ok(client)
    }

    /// Drops the cached connection unless the result shows that the agent processed the request.
    fn settle<T>(&self, answer: Result<T, ClientError>) -> Result<T, ClientError> {
        let spoke = matches!(
            answer,
            Ok(_)
                | Err(ClientError::Invalid(_)
                    | ClientError::NoIdentity(_)
                    | ClientError::Unsupported(_)
                    | ClientError::Malformed { .. })
        );
        if !spoke {
            *self.held() = None;
        }
        answer
    }

    fn held(&self) -> std::sync::MutexGuard<'_, Option<Client>> {
        // Poisoning is harmless: the lock only guards a clone or an assignment.
        self.0.client.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct Bundles;

impl UpdateFeed for Bundles {
    type Value = JwtBundles;
    type Stream = JwtBundlesStream;

    async fn open(&self, mut client: Client) -> Result<JwtBundlesStream, ClientError> {
        client.watch_jwt_bundles().await
    }

    async fn next(
        &self,
        stream: &mut JwtBundlesStream,
        settings: &Settings,
    ) -> Result<JwtBundles, ClientError> {
        JwtBundles::new(&stream.next().await?, &settings.limits)
    }
}
