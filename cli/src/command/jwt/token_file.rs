//! Writes a JWT-SVID to a file, for SDKs that read tokens from one.
//!
//! The file is replaced atomically and is never world-readable. It is removed when the agent withdraws the
//! identity, but kept while the agent is unavailable. Every message on the JWT bundle stream causes a fetch, because the
//! agent also sends one after a taint or a change of the process's entries.

use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::RetryWarnings;
use mintmark_client::failure::Failure;
use mintmark_client::workload_api;
use mintmark_client::workload_api::workload_api_failure;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::draw_u64;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::jwt::UnverifiedJwtSvid;
use mintmark_proto::code;
use mintmark_runtime::backoff::Backoff;
use mintmark_runtime::disk::{FileOwner, MODE_SECRET, READ_LEN_MAX};
use mintmark_svid_files::export;
use mintmark_workload_api::client::Client;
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

    fn write(&self, token: &JwtToken, context: &Context) -> Result<(), Failure> {
        context.write_with_owner(self.owner, &self.path, token.token.as_bytes(), self.mode)
    }

    fn contains(&self, token: &JwtToken, context: &Context) -> bool {
        let found = context
            .host
            .disk
            .read_untrusted_file(&self.path, READ_LEN_MAX, false);
        found.is_ok_and(|file| file.content == token.token.as_bytes())
    }
}

fn expiry(token: &JwtToken, context: &Context) -> Timestamp {
    // The Workload API client has already parsed the token.
    UnverifiedJwtSvid::parse(&token.token)
        .map_or_else(|_| context.now(), |content| content.expires_at)
}

/// The audience and subject of a requested token.
#[derive(Debug, Clone, Copy)]
pub struct TokenRequest<'a> {
    pub audience: &'a [String],
    /// Defaults to the first identity returned by the agent.
    pub spiffe_id: Option<&'a SpiffeId>,
}

impl TokenRequest<'_> {
    async fn fetch(self, client: &mut Client) -> Result<JwtToken, ClientError> {
        let tokens = client.fetch_jwt(self.audience, self.spiffe_id).await?;
        let first = tokens.into_iter().next();
        first.ok_or_else(|| ClientError::NoIdentity("the agent returned no token".to_owned()))
    }

    /// Writes a token once, and returns it with its expiry.
    pub async fn write(
        self,
        file: &TokenFile,
        context: &Context,
    ) -> Result<(JwtToken, Timestamp), Failure> {
        let mut client = workload_api::client(&context.args, &context.host).await?;
        let fetched = self.fetch(&mut client).await;
        let token = fetched.map_err(|error| token_fetch_failure(self.spiffe_id, &error))?;
        file.write(&token, context)?;
        let until = expiry(&token, context);
        Ok((token, until))
    }

    /// Keeps the file up to date until this process exits.
    pub async fn keep_file_updated(
        self,
        file: &TokenFile,
        context: &Context,
    ) -> Result<(), Failure> {
        let mut updater = TokenFileUpdater {
            request: self,
            file,
            context,
            is_written: false,
            warnings: RetryWarnings::default(),
            backoff: Backoff::new(RETRY_DELAY, RETRY_DELAY_MAX),
        };
        loop {
            let delay = match workload_api::client(&context.args, &context.host).await {
                Ok(client) => {
                    let error = Box::pin(updater.follow(client)).await?;
                    updater.handle_error(&error)?
                }
                Err(failure) => updater.retry_delay(&failure),
            };
            tokio::time::sleep(delay).await;
        }
    }
}

struct TokenFileUpdater<'a> {
    request: TokenRequest<'a>,
    file: &'a TokenFile,
    context: &'a Context,
    is_written: bool,
    warnings: RetryWarnings,
    backoff: Backoff,
}

impl TokenFileUpdater<'_> {
    /// Updates the file until the bundle stream ends, and returns the reason. The stream opens before the first fetch,
    /// so that no change is missed.
    async fn follow(&mut self, mut client: Client) -> Result<ClientError, Failure> {
        let mut changes = match client.watch_jwt_bundles().await {
            Ok(changes) => changes,
            Err(error) => return Ok(error),
        };
        let mut change = changes.next().await;
        loop {
            if let Err(error) = change {
                return Ok(error);
            }
            change = tokio::select! {
                biased;
                change = changes.next() => change,
                Err(failure) = self.renew_forever(&mut client) => return Err(failure),
            };
        }
    }

    async fn renew_forever(&mut self, client: &mut Client) -> Result<Infallible, Failure> {
        loop {
            let delay = match self.request.fetch(client).await {
                Ok(token) => self.store(&token)?,
                Err(error) => self.handle_error(&error)?,
            };
            tokio::time::sleep(delay).await;
        }
    }

    /// Writes a token unless the file already has it, and returns the delay before the next fetch.
    fn store(&mut self, token: &JwtToken) -> Result<Duration, Failure> {
        let context = self.context;
        if !self.is_written {
            self.file.write(token, context)?;
        } else if !self.file.contains(token, context)
            && let Err(failure) = self.file.write(token, context)
        {
            return Ok(self.retry_delay(&failure));
        }
        self.is_written = true;
        self.warnings.reset();
        self.backoff.reset();
        // The agent returns tokens with at least half of their TTL remaining.
        Ok((expiry(token, context).since(context.now()) / 2).max(RETRY_DELAY))
    }

    /// Removes a withdrawn token, and returns the delay before the next attempt. Fails if the error is permanent.
    fn handle_error(&mut self, error: &ClientError) -> Result<Duration, Failure> {
        let failure = token_fetch_failure(self.request.spiffe_id, error);
        if !error.is_no_identity() && !error.is_retryable() {
            return Err(failure);
        }
        if error.is_no_identity() && self.is_written {
            self.context.remove(&self.file.path)?;
        }
        Ok(self.retry_delay(&failure))
    }

    fn retry_delay(&mut self, failure: &Failure) -> Duration {
        self.warnings.warn_once(failure, "trying again");
        self.backoff
            .next_delay(draw_u64(&*self.context.host.entropy))
    }
}

/// Converts a fetch error to a failure. Acting on behalf of a user requires a delegation from that user, so creating an
/// entry would not help in that case.
pub fn token_fetch_failure(spiffe_id: Option<&SpiffeId>, error: &ClientError) -> Failure {
    let is_person = spiffe_id.is_some_and(|id| id.operator().is_some());
    match error {
        ClientError::NoIdentity(_) if is_person => {
            let what = "no user with this SPIFFE ID has delegated to this workload";
            Failure::new(code::NO_DELEGATION, what)
                .with_cause(error)
                .with_next_step("ask that user to run `mintmark delegation create` with this workload's SPIFFE ID \
                     and the same audience")
        }
        error => workload_api_failure(FETCH_OPERATION, error),
    }
}
