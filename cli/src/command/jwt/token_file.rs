//! Writes a JWT-SVID to a file, for SDKs that read tokens from one.
//!
//! The file is replaced atomically and is never world-readable. It is removed when the agent withdraws the
//! identity, but kept while the agent is unavailable.

use std::path::PathBuf;
use std::time::Duration;

use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::RetryWarnings;
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::workload_api;
use mintmark_client::workload_api::workload_api_failure;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::draw_u64;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::jwt::UnverifiedJwtSvid;
use mintmark_runtime::backoff::Backoff;
use mintmark_runtime::disk::{FileOwner, MODE_SECRET};
use mintmark_svid_files::export;
use mintmark_workload_api::client::jwt::JwtToken;
use mintmark_workload_api::error::ClientError;

/// Operation name for errors from the agent.
const FETCH_OPERATION: &str = "fetch a JWT-SVID";
/// Initial delay between retries.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(4);

/// The path, owner and mode of a token file.
#[derive(Debug)]
pub struct TokenFile {
    pub path: PathBuf,
    owner: Option<FileOwner>,
    mode: u32,
}

impl TokenFile {
    /// Parses the owner and mode in the same way as `mintmark export`.
    pub fn new(path: PathBuf, owner: Option<&str>, mode: Option<&str>) -> Result<Self, Failure> {
        let with_help =
            |failure: Failure| failure.with_next_step("see `mintmark jwt fetch --help`");
        let owner = owner.map(export::owner).transpose().map_err(with_help)?;
        let mode = mode.map_or(Ok(MODE_SECRET), export::key_mode);
        let mode = mode.map_err(with_help)?;
        Ok(Self { path, owner, mode })
    }

    /// Replaces the file, and returns the token's expiry.
    fn write(&self, token: &JwtToken, context: &Context) -> Result<Timestamp, Failure> {
        context.write_with_owner(self.owner, &self.path, token.token.as_bytes(), self.mode)?;
        let until = UnverifiedJwtSvid::parse(&token.token).map(|content| content.expires_at);
        // The Workload API client has already parsed the token.
        Ok(until.unwrap_or_else(|_| context.now()))
    }
}

/// The audience and subject of a requested token.
#[derive(Debug, Clone, Copy)]
pub struct TokenRequest<'a> {
    pub audience: &'a [String],
    /// Defaults to the first identity returned by the agent.
    pub spiffe_id: Option<&'a SpiffeId>,
}

impl TokenRequest<'_> {
    async fn fetch(self, context: &Context) -> Result<JwtToken, Result<ClientError, Failure>> {
        let mut client = workload_api::client(&context.args, &context.host)
            .await
            .map_err(Err)?;
        let tokens = client.fetch_jwt(self.audience, self.spiffe_id).await;
        let first = tokens.map_err(Ok)?.into_iter().next();
        first.ok_or_else(|| {
            Ok(ClientError::NoIdentity(
                "the agent returned no token".to_owned(),
            ))
        })
    }

    /// Writes a token once, and returns it with its expiry.
    pub async fn write(
        self,
        file: &TokenFile,
        context: &Context,
    ) -> Result<(JwtToken, Timestamp), Failure> {
        let fetched = self.fetch(context).await;
        let token = fetched.map_err(|error| self.into_failure(error))?;
        let until = file.write(&token, context)?;
        Ok((token, until))
    }

    /// Keeps the file up to date until this process exits.
    pub async fn keep_file_updated(
        self,
        file: &TokenFile,
        context: &Context,
    ) -> Result<(), Failure> {
        let (mut complaints, mut pauses) = (
            RetryWarnings::default(),
            Backoff::new(RETRY_DELAY, RETRY_DELAY_MAX),
        );
        let mut is_written = false;
        let mut denial = None;
        loop {
            // A banned agent exits, so it may not repeat its denial.
            let fetched = match denial {
                Some(error) => Err(Ok(error)),
                None => self.fetch(context).await,
            };
            let pause = match fetched {
                Ok(token) => match file.write(&token, context) {
                    Ok(until) => {
                        is_written = true;
                        complaints.reset();
                        pauses.reset();
                        // The agent returns tokens with at least half of their TTL remaining.
                        until
                            .since(context.now())
                            .checked_div(2)
                            .unwrap_or(RETRY_DELAY)
                            .max(RETRY_DELAY)
                    }
                    Err(failure) if !is_written => return Err(failure),
                    Err(failure) => {
                        complaints.warn_once(&failure, "trying again");
                        pauses.next_delay(draw_u64(&*context.host.entropy))
                    }
                },
                Err(error) => {
                    let is_withdrawn = matches!(error, Ok(ClientError::NoIdentity(_)));
                    let is_final = matches!(&error, Ok(error) if !error.is_retryable());
                    let failure = self.into_failure(error);
                    if is_withdrawn && is_written {
                        // A withdrawn token must not be used.
                        context.remove(&file.path)?;
                    } else if is_final && !is_withdrawn {
                        return Err(failure);
                    }
                    complaints.warn_once(&failure, "trying again");
                    pauses.next_delay(draw_u64(&*context.host.entropy))
                }
            };
            let change = Box::pin(wait_for_withdrawal(context));
            denial = tokio::time::timeout(pause, change).await.ok().flatten();
        }
    }

    fn into_failure(self, error: Result<ClientError, Failure>) -> Failure {
        match error {
            Ok(error) => token_fetch_failure(self.spiffe_id, &error),
            Err(failure) => failure,
        }
    }
}

/// Waits until the JWT keys change or their stream ends. Returns the denial if the process has no identity left.
async fn wait_for_withdrawal(context: &Context) -> Option<ClientError> {
    if let Ok(mut client) = workload_api::client(&context.args, &context.host).await
        && let Ok(mut bundles) = client.watch_jwt_bundles().await
        && bundles.next().await.is_ok()
    {
        return bundles
            .next()
            .await
            .err()
            .filter(ClientError::is_no_identity);
    }
    std::future::pending().await
}

/// Converts a fetch error to a failure. Acting on behalf of a user requires a delegation from that user, so creating an
/// entry would not help in that case.
pub fn token_fetch_failure(spiffe_id: Option<&SpiffeId>, error: &ClientError) -> Failure {
    let is_person = spiffe_id.is_some_and(|id| id.operator().is_some());
    match error {
        ClientError::NoIdentity(_) if is_person => {
            let what = "no user with this SPIFFE ID has delegated to this workload";
            Failure::new("MM-3417", Exit::Denied, what)
                .with_cause(error)
                .with_next_step("ask that user to run `mintmark delegation create` with this workload's SPIFFE ID \
                     and the same audience")
        }
        error => workload_api_failure(FETCH_OPERATION, error),
    }
}
