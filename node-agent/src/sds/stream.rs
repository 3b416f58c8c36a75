//! One Envoy SDS stream: its versions, nonces, acknowledgements and rejections.
//!
//! - A response is sent when the secrets or the requested names change, never because of an acknowledgement.
//! - A request with an outdated nonce is ignored.
//! - A stream without an identity waits for one.

use std::{collections::BTreeMap, sync::Arc};

use mintmark_identity::entropy::draw_bytes;
use mintmark_proto::any::to_any;
use mintmark_proto::envoy::{
    extensions::transport_sockets::tls::v3::Secret,
    service::discovery::v3::{DiscoveryRequest, DiscoveryResponse},
};
use mintmark_runtime::sleep::sleep_until_or_forever;
use prost::Name;
use tokio_stream::StreamExt;
use tonic::{Code, Status, Streaming};

use super::secrets::{
    EnvoyFeatures, RequestedSecrets, SdsResourceNames, build_secrets, check_type, workload_secret,
};
use crate::{
    cache::{SvidRequestGuard, subscriptions::StateSubscription},
    grpc_status,
    local_api::{AttestedCaller, LocalApiState, MessageStream, StreamSlot},
    workload_secrets::{
        SECRET_POLL_INTERVAL, SecretFetcher, VersionedSecret, may_keep_secret_after,
    },
};

/// Both directions of one stream.
pub struct SdsStream {
    local_api: LocalApiState,
    fetcher: SecretFetcher,
    /// Secrets stored on the servers, keyed by name.
    held: BTreeMap<String, VersionedSecret>,
    /// When to next poll the servers for these secrets. `None` means immediately.
    next_check: Option<tokio::time::Instant>,
    caller: AttestedCaller,
    names: Arc<SdsResourceNames>,
    changes: StateSubscription,
    want: Option<SvidRequestGuard>,
    asked: Option<(RequestedSecrets, EnvoyFeatures)>,
    sent: Option<SentResponse>,
    version: u64,
    _slot: StreamSlot,
}

/// The last answer.
struct SentResponse {
    nonce: String,
    requested_secrets: RequestedSecrets,
    secrets: Vec<Secret>,
}

impl SdsStream {
    /// Creates a stream that has not received any requests yet.
    pub fn new(
        fetcher: SecretFetcher,
        caller: AttestedCaller,
        slot: StreamSlot,
        names: Arc<SdsResourceNames>,
    ) -> Self {
        let changes = fetcher
            .local_api
            .cache
            .subscribe(caller.watched_selectors());
        Self {
            local_api: fetcher.local_api.clone(),
            fetcher,
            held: BTreeMap::new(),
            next_check: None,
            caller,
            names,
            changes,
            want: None,
            asked: None,
            sent: None,
            version: 0,
            _slot: slot,
        }
    }

    /// Serves responses until Envoy closes the stream or loses access.
    pub fn run(
        mut self,
        mut requests: Streaming<DiscoveryRequest>,
    ) -> MessageStream<DiscoveryResponse> {
        Box::pin(async_stream::try_stream! {
            while self.event(&mut requests).await? {
                if let Some(response) = self.answer().await? {
                    yield response;
                }
            }
        })
    }

    /// Responds to a single request.
    pub async fn fetch(
        &mut self,
        requested_secrets: RequestedSecrets,
        envoy: EnvoyFeatures,
    ) -> Result<DiscoveryResponse, Status> {
        self.asked = Some((requested_secrets, envoy));
        loop {
            let _identities = self
                .local_api
                .identities_for(&self.local_api.cache.current(), &self.caller)?;
            if let Some(response) = self.answer().await? {
                return Ok(response);
            }
            tokio::select! {
                () = self.changes.changed() => {}
                () = sleep_until_or_forever(self.next_check) => {}
                () = self.local_api.drain.wait_for_start() => return Err(grpc_status::shutting_down()),
            }
        }
    }

    /// Waits for a request or a state change. Returns false if Envoy has closed the stream.
    async fn event(&mut self, requests: &mut Streaming<DiscoveryRequest>) -> Result<bool, Status> {
        tokio::select! {
            request = requests.next() => match request {
                None => return Ok(false),
                Some(request) => self.take(request?)?,
            },
            () = self.changes.changed() => {}
            rechecked = self.local_api.recheck_caller(&mut self.caller) => rechecked?,
            () = sleep_until_or_forever(self.next_check) => {}
            () = self.local_api.drain.wait_for_start() => return Err(grpc_status::shutting_down()),
        }
        Ok(true)
    }

    fn take(&mut self, request: DiscoveryRequest) -> Result<(), Status> {
        check_type(&request.type_url)?;
        let last = self.sent.as_ref().map(|sent| sent.nonce.as_str());
        if !request.response_nonce.is_empty() && last != Some(request.response_nonce.as_str()) {
            // The nonce refers to an outdated response. Ignore the request, since Envoy will send another.
            return Ok(());
        }
        if let Some(error) = &request.error_detail {
            self.local_api.metrics.sds_nacks.inc();
            let uid = self.caller.uid().to_string();
            if self
                .local_api
                .caller_log_limiter
                .may_log_deduplicated(&uid, "refused secret")
            {
                let reason: String = error.message.chars().take(500).collect();
                tracing::warn!(code = error.code, reason, "Envoy rejected a secret");
            }
        }
        // Envoy identifies itself only in the first request.
        let envoy = match &self.asked {
            Some((_, envoy)) => *envoy,
            None => EnvoyFeatures::from_node(request.node.as_ref()),
        };
        let wanted = RequestedSecrets::new(request.resource_names);
        if self
            .asked
            .as_ref()
            .is_none_or(|(before, _)| *before != wanted)
        {
            self.next_check = None;
        }
        self.asked = Some((wanted, envoy));
        Ok(())
    }

    /// Builds the current response, or returns `None` if there is nothing new to send.
    async fn answer(&mut self) -> Result<Option<DiscoveryResponse>, Status> {
        let Some((wanted, envoy)) = self.asked.clone() else {
            return Ok(None);
        };
        self.refresh_workload_secrets(&wanted).await?;
        if !self.differs(&wanted, envoy)? {
            return Ok(None);
        }
        // Re-attest the process before each push, and before the first response if it was delayed.
        if self.sent.is_some() || self.caller.is_stale() {
            self.local_api.reattest_caller(&mut self.caller).await?;
        }
        let Some(secrets) = self.look(&wanted, envoy)? else {
            return Ok(None);
        };
        self.version = self.version.saturating_add(1);
        let nonce = hex::encode(draw_bytes::<4>(self.local_api.host.entropy.as_ref()));
        let response = DiscoveryResponse {
            version_info: self.version.to_string(),
            resources: secrets.iter().map(to_any).collect(),
            type_url: Secret::type_url(),
            nonce: nonce.clone(),
        };
        self.local_api.metrics.stream_messages_sent.inc();
        self.sent = Some(SentResponse {
            nonce,
            requested_secrets: wanted,
            secrets,
        });
        Ok(Some(response))
    }

    /// Fetches the requested secrets from the servers, if a poll is due.
    async fn refresh_workload_secrets(
        &mut self,
        requested_secrets: &RequestedSecrets,
    ) -> Result<(), Status> {
        let now = tokio::time::Instant::now();
        if self.next_check.is_some_and(|at| now < at) {
            return Ok(());
        }
        // A secret that is no longer requested is not refreshed, so its withdrawal would go unnoticed.
        self.held.retain(|held, _| {
            requested_secrets
                .workload_secrets()
                .any(|name| name == held)
        });
        let mut is_any = false;
        for name in requested_secrets.workload_secrets() {
            is_any = true;
            let held = self.held.get(name).map(|secret| secret.version);
            match self.fetcher.fetch(&mut self.caller, name, held).await {
                Ok(Some(secret)) => {
                    self.held.insert(name.to_owned(), secret);
                }
                Ok(None) => {}
                Err(status) if held.is_some() && may_keep_secret_after(&status) => {}
                // As with a missing entry, the stream waits until access is granted.
                Err(status) if self.sent.is_none() && waits_for(&status) => {
                    self.held.remove(name);
                }
                Err(status) => return Err(status),
            }
        }
        self.next_check = is_any.then(|| now.checked_add(SECRET_POLL_INTERVAL).unwrap_or(now));
        Ok(())
    }

    fn differs(
        &mut self,
        requested_secrets: &RequestedSecrets,
        envoy: EnvoyFeatures,
    ) -> Result<bool, Status> {
        let Some(secrets) = self.look(requested_secrets, envoy)? else {
            return Ok(false);
        };
        let same = |sent: &SentResponse| {
            sent.requested_secrets == *requested_secrets && sent.secrets == secrets
        };
        Ok(!self.sent.as_ref().is_some_and(same))
    }

    /// Returns the current secrets, or `None` if they are not available yet.
    fn look(
        &mut self,
        requested_secrets: &RequestedSecrets,
        envoy: EnvoyFeatures,
    ) -> Result<Option<Vec<Secret>>, Status> {
        let state = self.changes.read(self.caller.watched_selectors());
        let identities = match self.local_api.identities_for(&state, &self.caller) {
            Ok(identities) => identities,
            // If Envoy has not received anything yet, keep the stream open until its entry exists. If it loses access
            // later, the stream is closed.
            Err(status) if self.sent.is_none() && waits_for(&status) => return Ok(None),
            Err(status) => return Err(status),
        };
        let mut secrets = Vec::new();
        for name in requested_secrets.workload_secrets() {
            let Some(held) = self.held.get(name) else {
                return Ok(None);
            };
            secrets.push(workload_secret(name, held.value.expose()));
        }
        let Some(others) = requested_secrets.without_workload_secrets() else {
            return Ok(Some(secrets));
        };
        self.local_api.request_svids(&mut self.want, &identities);
        let others = build_secrets(&state, &identities, &others, &self.names, envoy)?;
        Ok(others.map(|others| [others, secrets].concat()))
    }
}

fn waits_for(status: &Status) -> bool {
    matches!(status.code(), Code::PermissionDenied | Code::Unavailable)
}
