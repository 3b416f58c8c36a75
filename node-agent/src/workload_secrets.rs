//! Fetches workload secrets from the servers, which authorize access, and streams them with the `WorkloadSecrets`
//! service. Envoy uses `sds` instead.
//!
//! A secret is delivered only if the process still has the required identities when the response arrives. It is never
//! kept beyond its stream, and never written to disk.

use std::time::Duration;

use mintmark_identity::{entropy::draw_u64, entry::EntryId, secret::SecretBytes};
use mintmark_proto::mintmark::secrets::v1::{
    FetchSecretRequest, SecretVersion, WatchSecretRequest, WatchSecretResponse,
    secrets_client::SecretsClient,
    workload_secrets_server::{WorkloadSecrets, WorkloadSecretsServer},
};
use mintmark_runtime::{Host, request_id::RequestId};
use tonic::{Code, Request, Response, Status, service::interceptor::InterceptedService};

use crate::{
    code,
    connection::{
        ServerClient,
        timing::{RETRY_MAX, jittered},
    },
    grpc_status,
    local_api::{AttestedCaller, LocalApiState, MessageStream},
    workload_api::check_workload_api_header,
};

/// How often the servers are polled for a new value.
pub const SECRET_POLL_INTERVAL: Duration = Duration::from_secs(15);
/// Maximum size of a request, which holds only a name.
const REQUEST_MAX: usize = 4 << 10;

/// A secret's value and version.
#[derive(Clone, Debug)]
pub struct VersionedSecret {
    pub version: SecretVersion,
    pub value: SecretBytes,
}

/// Fetches secrets from the servers.
#[derive(Clone, Debug)]
pub struct SecretFetcher {
    pub local_api: LocalApiState,
    pub servers: ServerClient,
}

impl SecretFetcher {
    /// Fetches the current value for this caller, or returns `None` if the secret is still at `current_version`.
    ///
    /// # Errors
    /// `PermissionDenied` if the caller has no access, and `Unavailable` if no server is available to authorize the
    /// request.
    pub async fn fetch(
        &self,
        caller: &mut AttestedCaller,
        name: &str,
        current_version: Option<SecretVersion>,
    ) -> Result<Option<VersionedSecret>, Status> {
        if current_version.is_none() {
            self.count_release(caller)?;
        }
        loop {
            let asked = self.entry_ids(caller).await?;
            let request = FetchSecretRequest {
                name: name.to_owned(),
                entry_ids: asked.iter().map(ToString::to_string).collect(),
                known: current_version,
            };
            let id = RequestId::draw(self.local_api.host.entropy.as_ref());
            let answer = self.servers.call(|connection| {
                let mut client = SecretsClient::new(connection.channel);
                let request = request.clone();
                async move { client.fetch_secret(id.attach_to(request)).await }
            });
            let answer = tokio::select! {
                biased;
                // An unresponsive server must not delay a withdrawal.
                lost = self.wait_for_lost_entry(caller, &asked) => {
                    lost?;
                    continue;
                }
                answer = answer => answer,
            };
            let answer = answer.map_err(|status| secret_refused(name, &status, id))?;
            let answer = answer.into_inner();
            let version = answer.version.unwrap_or_default();
            if current_version == Some(version) {
                return Ok(None);
            }
            let value = SecretBytes::new(answer.value);
            // The process may have lost the identity that granted access in the meantime.
            let now = self.entry_ids(caller).await?;
            if asked.iter().all(|id| now.contains(id)) {
                return Ok(Some(VersionedSecret { version, value }));
            }
        }
    }

    /// Waits until one of these entries no longer matches, which may withdraw the secrets that it was granted.
    /// Fails if the caller has no identity left, or the agent stops.
    async fn wait_for_lost_entry(
        &self,
        caller: &mut AttestedCaller,
        entries: &[EntryId],
    ) -> Result<(), Status> {
        let mut changes = self.local_api.cache.subscribe(caller.watched_selectors());
        loop {
            self.local_api.complete_attestation(caller).await?;
            changes.read(caller.watched_selectors());
            match self.current_entry_ids(caller) {
                Ok(now) if entries.iter().all(|id| now.contains(id)) => {}
                Err(status) if may_keep_secret_after(&status) => {}
                lost => return lost.map(drop),
            }
            tokio::select! {
                biased;
                () = self.local_api.drain.wait_for_start() => return Err(self.local_api.shutdown_status()),
                () = changes.changed() => {}
                rechecked = Box::pin(self.local_api.recheck_caller(caller)) => rechecked?,
            }
        }
    }

    /// Returns the entries that currently match the process.
    async fn entry_ids(&self, caller: &mut AttestedCaller) -> Result<Vec<EntryId>, Status> {
        self.local_api.refresh_attestation(caller).await?;
        self.current_entry_ids(caller)
    }

    /// Returns the entries that match the process as it was last attested.
    pub(crate) fn current_entry_ids(
        &self,
        caller: &AttestedCaller,
    ) -> Result<Vec<EntryId>, Status> {
        let state = self.local_api.cache.current();
        let identities = self.local_api.identities_for(&state, caller)?;
        let ids = identities.iter().map(|one| one.entry.entry.id.clone());
        Ok(ids.collect())
    }

    /// Rate-limits secret releases, because each release creates a permanent audit event.
    fn count_release(&self, caller: &AttestedCaller) -> Result<(), Status> {
        let owner = caller.quota_key();
        let taken = self
            .local_api
            .token_rate_limiter
            .try_acquire(&format!("secrets of {owner}"), 1);
        taken.map_err(|wait| {
            let wait = wait.as_secs_f64();
            let text = format!("secret rate limit exceeded for {owner}; wait {wait:.1} s");
            grpc_status::status_with_code(Code::ResourceExhausted, code::TOO_MANY_TOKENS, &text)
        })
    }
}

/// Converts a server's error for the workload, without revealing whether an inaccessible secret exists.
fn secret_refused(name: &str, status: &Status, request: RequestId) -> Status {
    let is_refused = matches!(
        status.code(),
        Code::PermissionDenied | Code::NotFound | Code::InvalidArgument
    );
    let name: String = name.chars().take(100).collect();
    if is_refused && !grpc_status::is_about_agent_svid(status) {
        let text = format!(
            "no secret {name:?} for this workload; grant it to an entry with `mintmark secret allow`"
        );
        return grpc_status::status_with_code(Code::PermissionDenied, code::SECRET_UNKNOWN, &text);
    }
    let (grpc, said) = (status.code(), status.message());
    let text = format!(
        "cannot fetch secret {name:?}: the server returned {grpc:?}: {said} (request {request})"
    );
    grpc_status::status_with_code(Code::Unavailable, code::NO_SERVER, &text)
}

/// Returns the delay before the next poll, which is urgent while a first value or a possible withdrawal awaits the
/// servers' response. A failure alone does not shorten it, since that would multiply the load on struggling servers.
pub(crate) fn poll_interval(host: &Host, is_urgent: bool) -> Duration {
    if is_urgent {
        jittered(RETRY_MAX, draw_u64(host.entropy.as_ref()))
    } else {
        SECRET_POLL_INTERVAL
    }
}

/// Returns true if a previously delivered secret remains valid after this error.
#[must_use]
pub fn may_keep_secret_after(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::ResourceExhausted)
}

/// Implements `mintmark.secrets.v1.WorkloadSecrets`.
#[derive(Clone, Debug)]
pub struct WorkloadSecretsService(SecretFetcher);

/// The service wrapped in its header check.
pub type HeaderCheckedSecretsService = InterceptedService<
    WorkloadSecretsServer<WorkloadSecretsService>,
    fn(Request<()>) -> Result<Request<()>, Status>,
>;

impl WorkloadSecretsService {
    /// Creates the gRPC service.
    #[must_use]
    pub fn service(fetcher: SecretFetcher) -> HeaderCheckedSecretsService {
        let server = WorkloadSecretsServer::new(Self(fetcher));
        InterceptedService::new(
            server.max_decoding_message_size(REQUEST_MAX),
            check_workload_api_header,
        )
    }
}

impl WorkloadSecrets for WorkloadSecretsService {
    type WatchSecretStream = MessageStream<WatchSecretResponse>;

    async fn watch_secret(
        &self,
        request: Request<WatchSecretRequest>,
    ) -> Result<Response<Self::WatchSecretStream>, Status> {
        let (_, extensions, message) = request.into_parts();
        let (fetcher, name) = (self.0.clone(), message.name);
        let mut caller = fetcher.local_api.attest_caller(&extensions).await?;
        let slot = fetcher.local_api.streams.open(&caller.quota_key())?;
        let mut entries = fetcher.current_entry_ids(&caller)?;
        // If the request fails immediately, return the error without opening a stream.
        let first = fetcher.fetch(&mut caller, &name, None).await?;
        Ok(Response::new(Box::pin(async_stream::try_stream! {
            let _slot = slot;
            let (mut next, mut held) = (first, None);
            let (mut confirmed_entries, mut is_urgent) = (entries.clone(), false);
            loop {
                if let Some(secret) = next {
                    held = Some(secret.version);
                    yield WatchSecretResponse { value: secret.value.expose().to_vec() };
                }
                let lost = fetcher.wait_for_lost_entry(&mut caller, &entries);
                let interval = poll_interval(&fetcher.local_api.host, is_urgent);
                tokio::time::timeout(interval, lost).await.unwrap_or(Ok(()))?;
                entries = fetcher.current_entry_ids(&caller).unwrap_or_default();
                let fetched = fetcher.fetch(&mut caller, &name, held).await;
                if fetched.is_ok() {
                    confirmed_entries.clone_from(&entries);
                }
                is_urgent = confirmed_entries != entries;
                next = match fetched {
                    Err(status) if may_keep_secret_after(&status) => None,
                    fetched => fetched?,
                };
            }
        })))
    }
}

#[cfg(test)]
mod tests {
    use mintmark_identity::entropy::SystemEntropy;

    use super::*;

    #[test]
    fn a_problem_with_the_agents_own_svid_withdraws_no_secret() {
        for (code, is_kept) in [
            ("MM-1101", true),
            ("MM-1104", true),
            ("MM-1106", true),
            ("MM-1103", false),
            ("MM-1212", false),
        ] {
            let denied = grpc_status::tests::denied(code);
            let status = secret_refused("db", &denied, RequestId::draw(&SystemEntropy));
            assert_eq!(may_keep_secret_after(&status), is_kept, "{code}");
        }
    }
}
