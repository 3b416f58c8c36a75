//! Secrets for workloads, from the servers.
//!
//! Responsible for: fetching a secret for a process, and the service `WorkloadSecrets`, by which it follows one. Always holds: a
//! secret is for the process that asked, as it is when the answer has arrived; none is kept beyond the stream that it is for, and
//! none touches the disk. Not here: who may have which secret, which the servers decide; secrets for Envoy (`sds`).

use std::time::Duration;

use mintmark_identity::{entry::EntryId, secret::SecretBytes};
use mintmark_proto::mintmark::secrets::v1::{
    FetchSecretRequest, SecretVersion, WatchSecretRequest, WatchSecretResponse,
    secrets_client::SecretsClient,
    workload_secrets_server::{WorkloadSecrets, WorkloadSecretsServer},
};
use mintmark_runtime::request_id::RequestId;
use tonic::{Code, Request, Response, Status, service::interceptor::InterceptedService};

use crate::{
    code, grpc_status,
    local_api::{AttestedCaller, LocalApiState, MessageStream},
    server_client::ServerClient,
    workload_api::check_workload_api_header,
};

/// How often servers are asked whether a secret has another value.
pub const SECRET_POLL_INTERVAL: Duration = Duration::from_secs(15);
/// The largest request, which holds a name.
const REQUEST_MAX: usize = 4 << 10;

/// A secret as a process has it.
#[derive(Clone, Debug)]
pub struct VersionedSecret {
    pub version: SecretVersion,
    pub value: SecretBytes,
}

/// Asks the servers for secrets.
#[derive(Clone, Debug)]
pub struct SecretFetcher {
    pub local_api: LocalApiState,
    pub servers: ServerClient,
}

impl SecretFetcher {
    /// The present value for this caller; `None` if it is the one that the caller has.
    ///
    /// # Errors
    /// `PermissionDenied` when the caller may not have it, `Unavailable` when nobody can tell.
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
            let answer = self.servers.call(|address| {
                let mut client = SecretsClient::new(self.servers.channel(&address));
                let request = request.clone();
                async move { client.fetch_secret(id.attach_to(request)).await }
            });
            let answer = answer
                .await
                .map_err(|status| secret_refused(name, &status, id))?;
            let answer = answer.into_inner();
            let version = answer.version.unwrap_or_default();
            if current_version == Some(version) {
                return Ok(None);
            }
            let value = SecretBytes::new(answer.value);
            // The secret may be that of an identity which the process has lost meanwhile.
            let now = self.entry_ids(caller).await?;
            if asked.iter().all(|id| now.contains(id)) {
                return Ok(Some(VersionedSecret { version, value }));
            }
        }
    }

    /// The entries that match the process now.
    async fn entry_ids(&self, caller: &mut AttestedCaller) -> Result<Vec<EntryId>, Status> {
        if caller.is_stale() {
            self.local_api.reattest_caller(caller).await?;
        }
        let state = self.local_api.cache.current();
        let identities = self.local_api.identities_for(&state, caller)?;
        let ids = identities.iter().map(|one| one.entry.entry.id.clone());
        Ok(ids.collect())
    }

    /// Each value that goes out is a leaf in the audit log for good.
    fn count_release(&self, caller: &AttestedCaller) -> Result<(), Status> {
        let uid = caller.uid();
        let taken = self
            .local_api
            .token_rate_limiter
            .try_acquire(&uid.to_string(), 1);
        taken.map_err(|wait| {
            let wait = wait.as_secs_f64();
            let text = format!("uid {uid} asks for secrets too often; wait {wait:.1} s");
            grpc_status::status_with_code(Code::ResourceExhausted, code::TOO_MANY_TOKENS, &text)
        })
    }
}

/// What a server's refusal means to a process. It hears no more of secrets that it may not have than of those that do not exist.
fn secret_refused(name: &str, status: &Status, request: RequestId) -> Status {
    let is_refused = matches!(
        status.code(),
        Code::PermissionDenied | Code::NotFound | Code::InvalidArgument
    );
    let name: String = name.chars().take(100).collect();
    if is_refused {
        let text = format!(
            "no secret {name:?} for this workload; `mintmark secret allow` gives it to an entry"
        );
        return grpc_status::status_with_code(Code::PermissionDenied, code::SECRET_UNKNOWN, &text);
    }
    let (grpc, said) = (status.code(), status.message());
    let text = format!(
        "secret {name:?} cannot be fetched now: the server answered {grpc:?}: {said} (request {request})"
    );
    grpc_status::status_with_code(Code::Unavailable, code::NO_SERVER, &text)
}

/// Whether a secret that is there stays good after this error.
#[must_use]
pub fn may_keep_secret_after(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::ResourceExhausted)
}

/// Implements `mintmark.secrets.v1.WorkloadSecrets`.
#[derive(Clone, Debug)]
pub struct WorkloadSecretsService(SecretFetcher);

/// The service behind its header check.
pub type HeaderCheckedSecretsService = InterceptedService<
    WorkloadSecretsServer<WorkloadSecretsService>,
    fn(Request<()>) -> Result<Request<()>, Status>,
>;

impl WorkloadSecretsService {
    /// The service, ready to be routed.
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
        let slot = fetcher.local_api.streams.open(caller.uid())?;
        // An answer that is an error needs no stream: it is the response itself.
        let first = fetcher.fetch(&mut caller, &name, None).await?;
        Ok(Response::new(Box::pin(async_stream::try_stream! {
            let _slot = slot;
            let (mut next, mut held) = (first, None);
            loop {
                if let Some(secret) = next {
                    held = Some(secret.version);
                    yield WatchSecretResponse { value: secret.value.expose().to_vec() };
                }
                let shutdown = fetcher.local_api.drain.wait_for_start();
                if tokio::time::timeout(SECRET_POLL_INTERVAL, shutdown).await.is_ok() {
                    Err(grpc_status::shutting_down())?;
                }
                next = match fetcher.fetch(&mut caller, &name, held).await {
                    Err(status) if may_keep_secret_after(&status) => None,
                    fetched => fetched?,
                };
            }
        })))
    }
}
