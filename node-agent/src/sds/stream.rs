//! One Envoy SDS stream: its versions, nonces, acknowledgements and rejections.
//!
//! - A response is sent when the secrets or the requested names change, never because of an acknowledgement.
//! - A request with an outdated nonce is ignored.
//! - A stream without an identity waits for one.
//! - A secret that Envoy holds and is no longer entitled to is overwritten with a `placeholder`. The stream stays
//!   open, so that the secret returns with the entitlement.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mintmark_identity::{entropy::draw_bytes, entry::EntryId, spiffe_id::SpiffeId};
use mintmark_proto::any::to_any;
use mintmark_proto::envoy::{
    extensions::transport_sockets::tls::v3::Secret,
    service::discovery::v3::{DiscoveryRequest, DiscoveryResponse},
};
use mintmark_runtime::sleep::sleep_until_or_forever;
use prost::Name;
use tokio_stream::StreamExt;
use tonic::{Code, Status, Streaming};

use super::placeholder::placeholder;
use super::secrets::{
    EntitledSecrets, EnvoyFeatures, RequestedSecrets, ResourceKind, SdsResourceNames,
    WORKLOAD_SECRET_PREFIX, build_secrets, check_type, generic_secret, unknown_name,
};
use crate::{
    cache::{
        SvidRequestGuard,
        state::{AgentState, WorkloadIdentity},
        subscriptions::StateSubscription,
    },
    local_api::{AttestedCaller, FIRST_MESSAGE_TIMEOUT, LocalApiState, MessageStream, StreamSlot},
    workload_secrets::{SecretFetcher, VersionedSecret, may_keep_secret_after, poll_interval},
};

/// Limits the placeholders that a caller without an identity can make the agent generate. Envoy requests one name.
const RESUMED_NAMES_MAX: usize = 16;

/// Both directions of one stream.
pub struct SdsStream {
    local_api: LocalApiState,
    fetcher: SecretFetcher,
    /// Secrets stored on the servers, keyed by name. The value is `None` if the servers refused the secret.
    held: BTreeMap<String, Option<VersionedSecret>>,
    /// The caller's entries at the last poll.
    polled_entries: Vec<EntryId>,
    /// The caller's entries at the last poll that the servers answered completely.
    confirmed_entries: Vec<EntryId>,
    /// The names that Envoy has received, on this stream or an earlier one.
    delivered: BTreeSet<String>,
    /// Kept so that each is sent only once.
    placeholders: BTreeMap<String, Secret>,
    /// The identity of the latest default certificate.
    default_id: Option<SpiffeId>,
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
            polled_entries: Vec::new(),
            confirmed_entries: Vec::new(),
            delivered: BTreeSet::new(),
            placeholders: BTreeMap::new(),
            default_id: None,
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

    /// Serves responses until Envoy closes the stream or the agent stops.
    pub fn run(
        mut self,
        mut requests: Streaming<DiscoveryRequest>,
    ) -> MessageStream<DiscoveryResponse> {
        Box::pin(async_stream::try_stream! {
            while self.event(&mut requests).await? {
                // A banned agent stops at once, and must withdraw its secrets first.
                let is_last = self.local_api.drain.is_started();
                if let Some(response) = self.answer().await? {
                    yield response;
                }
                if is_last {
                    Err::<(), _>(self.local_api.shutdown_status())?;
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
        let deadline = tokio::time::Instant::now() + FIRST_MESSAGE_TIMEOUT;
        loop {
            self.local_api
                .complete_attestation(&mut self.caller)
                .await?;
            let identities = self
                .local_api
                .identities_for(&self.local_api.cache.current(), &self.caller)?;
            if let Some(response) = self.answer().await? {
                return Ok(response);
            }
            tokio::select! {
                () = self.changes.changed() => {}
                () = sleep_until_or_forever(self.next_check) => {}
                () = tokio::time::sleep_until(deadline), if identities.iter().any(|one| one.svid.is_none()) => {
                    return Err(self.local_api.missing_svid_status(&identities));
                }
                () = self.local_api.drain.wait_for_start() => return Err(self.local_api.shutdown_status()),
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
            () = self.local_api.drain.wait_for_start() => {}
        }
        Ok(true)
    }

    fn take(&mut self, request: DiscoveryRequest) -> Result<(), Status> {
        check_type(&request.type_url)?;
        let last = self.sent.as_ref().map(|sent| sent.nonce.as_str());
        // Older Envoys start a new stream with the last nonce of the previous one.
        let nonce = request.response_nonce.as_str();
        if !nonce.is_empty() && last.is_some_and(|last| last != nonce) {
            // The nonce refers to an outdated response. Ignore the request, since Envoy will send another.
            return Ok(());
        }
        if let Some(error) = &request.error_detail {
            self.local_api.metrics.sds_nacks.inc();
            if self
                .local_api
                .caller_log_limiter
                .may_log_deduplicated(&self.caller.quota_key(), "refused secret")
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
        // An Envoy that reconnects reports the version that it still holds.
        if self.asked.is_none() && !request.version_info.is_empty() {
            self.delivered = wanted
                .names()
                .iter()
                .take(RESUMED_NAMES_MAX)
                .cloned()
                .collect();
        }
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
        self.local_api
            .complete_attestation(&mut self.caller)
            .await?;
        self.refresh_workload_secrets(&wanted).await;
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
        self.delivered.retain(|name| wanted.names().contains(name));
        self.delivered
            .extend(secrets.iter().map(|secret| secret.name.clone()));
        self.placeholders
            .retain(|name, _| self.delivered.contains(name));
        self.sent = Some(SentResponse {
            nonce,
            requested_secrets: wanted,
            secrets,
        });
        Ok(Some(response))
    }

    /// Fetches the requested secrets from the servers, if a poll is due or the caller's entries have changed.
    async fn refresh_workload_secrets(&mut self, requested_secrets: &RequestedSecrets) {
        let names: BTreeSet<&str> = requested_secrets.workload_secrets().collect();
        // A secret that is no longer requested is not refreshed, so its withdrawal would go unnoticed.
        self.held.retain(|held, _| names.contains(held.as_str()));
        if names.is_empty() {
            return;
        }
        loop {
            let now = tokio::time::Instant::now();
            let entries = self
                .fetcher
                .current_entry_ids(&self.caller)
                .unwrap_or_default();
            if entries == self.polled_entries && self.next_check.is_some_and(|at| now < at) {
                return;
            }
            self.polled_entries = entries;
            let mut is_answered = true;
            for &name in &names {
                let held = self.held.get(name).and_then(Option::as_ref);
                let version = held.map(|secret| secret.version);
                match self.fetcher.fetch(&mut self.caller, name, version).await {
                    Ok(None) => {}
                    Err(status) if may_keep_secret_after(&status) => is_answered = false,
                    fetched => {
                        self.held.insert(name.to_owned(), fetched.ok().flatten());
                    }
                }
            }
            if is_answered {
                self.confirmed_entries.clone_from(&self.polled_entries);
            }
            let is_urgent =
                self.held.len() < names.len() || self.confirmed_entries != self.polled_entries;
            let interval = poll_interval(&self.fetcher.local_api.host, is_urgent);
            self.next_check = Some(tokio::time::Instant::now() + interval);
        }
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
            Ok(identities) => self
                .local_api
                .select_x509_identities(&self.caller, identities),
            Err(status) if status.code() == Code::PermissionDenied => Vec::new(),
            Err(status) if status.code() == Code::Unavailable => return Ok(None),
            Err(status) => return Err(status),
        };
        let Some(mut entitled) = self.entitled(&state, &identities, requested_secrets, envoy)
        else {
            return Ok(None);
        };
        let mut names = requested_secrets.names().clone();
        if requested_secrets.everything() {
            names.extend(entitled.keys().chain(&self.delivered).cloned());
        }
        let spiffe = self.names.uses_spiffe_validator(envoy);
        let mut secrets = Vec::new();
        for name in &names {
            let secret = match (entitled.remove(name), self.names.kind_of(name)) {
                (Some(secret), _) => secret.or_else(|| self.last_sent(name)),
                (None, Some(kind)) if self.delivered.contains(name) => {
                    // Before a restart, Envoy may have received a secret whose entry never reached the cache file.
                    let is_withdrawn = state.is_confirmed
                        || state.denial.is_some()
                        || self.last_sent(name).is_some();
                    is_withdrawn
                        .then(|| self.withdraw(name, kind, spiffe))
                        .transpose()?
                }
                // Wait for the grant or the entry.
                (None, Some(ResourceKind::WorkloadSecret)) => None,
                (None, _) if identities.is_empty() => None,
                (None, _) => return Err(unknown_name(name, &self.names, spiffe)),
            };
            secrets.extend(secret);
        }
        // The first response is complete. After that, a missing resource must not delay changes to the others.
        let is_ready = secrets.len() == names.len() || !self.delivered.is_empty();
        Ok((is_ready && !secrets.is_empty()).then_some(secrets))
    }

    fn entitled(
        &mut self,
        state: &AgentState,
        identities: &[WorkloadIdentity],
        requested_secrets: &RequestedSecrets,
        envoy: EnvoyFeatures,
    ) -> Option<EntitledSecrets> {
        let mut entitled = EntitledSecrets::new();
        let Some(first) = identities.first() else {
            self.want = None;
            return Some(entitled);
        };
        if let Some(others) = requested_secrets.without_workload_secrets() {
            self.local_api.request_svids(&mut self.want, identities);
            entitled = build_secrets(state, identities, &others, &self.names, envoy)?;
        }
        if first.svid.is_some() {
            self.default_id = Some(first.entry.entry.spiffe_id.clone());
        } else if let Some(id) = &self.default_id
            && self.delivered.contains(&self.names.svid)
            && !identities.iter().any(|one| one.has_id(id))
        {
            // Envoy must not keep a withdrawn identity while the next one is being issued.
            entitled.remove(&self.names.svid);
        }
        for name in requested_secrets.workload_secrets() {
            let resource = format!("{WORKLOAD_SECRET_PREFIX}{name}");
            let secret = match self.held.get(name) {
                Some(Some(held)) => Some(generic_secret(&resource, held.value.expose())),
                Some(None) => continue,
                None => None,
            };
            entitled.insert(resource, secret);
        }
        Some(entitled)
    }

    fn last_sent(&self, name: &str) -> Option<Secret> {
        let mut secrets = self.sent.as_ref()?.secrets.iter();
        secrets.find(|secret| secret.name == name).cloned()
    }

    /// Returns the placeholder for a resource.
    fn withdraw(&mut self, name: &str, kind: ResourceKind, spiffe: bool) -> Result<Secret, Status> {
        if let Some(secret) = self.placeholders.get(name) {
            return Ok(secret.clone());
        }
        let uid = self.caller.uid();
        if self
            .local_api
            .caller_log_limiter
            .may_log(&self.caller.quota_key())
        {
            let resource: String = name.chars().take(100).collect();
            tracing::info!(uid, resource, "withdrawing a secret from Envoy");
        }
        let secret = placeholder(name, kind, spiffe, self.local_api.host.entropy.as_ref())?;
        self.placeholders.insert(name.to_owned(), secret.clone());
        Ok(secret)
    }
}
