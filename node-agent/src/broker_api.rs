//! The SPIFFE Broker API (`spiffe.broker.API`), served on its own socket.
//!
//! Each request is authorized (`guard`, `permissions`) before the referenced workload is inspected, and is logged with
//! its outcome. A stream is closed when its workload exits. `local_api` determines the workload's identities, and the
//! message types are shared with `workload_api`.

use std::{pin::pin, sync::Arc};

use futures_util::StreamExt;
use mintmark_proto::spiffe::{
    broker::{
        FetchJwtsvidRequest, SubscribeToJwtBundlesRequest, SubscribeToX509BundlesRequest,
        SubscribeToX509svidRequest, WorkloadReference as WireReference,
        api_server::{Api, ApiServer},
    },
    workload::{
        JwtBundlesResponse, JwtsvidRequest, JwtsvidResponse, X509BundlesResponse, X509svidResponse,
    },
};
use mintmark_runtime::rate::RateLimiter;
use tonic::{Extensions, Request, Response, Status};

use self::{permissions::BrokerPermission, reference::WorkloadReference};
use crate::{
    config::Limits,
    grpc_status,
    local_api::{
        AttestedCaller, LocalApiState, MessageRenderer, MessageStream, StreamLimiter, StreamSlot,
        represented_workload::ResolvedWorkload,
    },
    workload_api::{
        bundles::{JwtBundlesRenderer, X509BundlesRenderer},
        jwt::{JwtSvidQuery, fetch_jwt_svids},
        x509::X509SvidsRenderer,
    },
};

pub mod guard;
pub mod permissions;
pub mod reference;

/// Maximum size of a request, which holds a reference and audiences.
const REQUEST_MAX: usize = 64 << 10;

/// Implements the SPIFFE Broker API.
#[derive(Clone, Debug)]
pub struct BrokerApi {
    local_api: LocalApiState,
    /// The request rate limit per broker.
    requests: Arc<RateLimiter>,
    /// The stream limit per broker.
    streams: StreamLimiter,
}

/// A request that has passed the rate limit but is not authorized yet.
struct BrokerRequest<'a> {
    method: &'static str,
    extensions: &'a Extensions,
    permission: &'a Arc<BrokerPermission>,
    /// The referenced workload, or the error from parsing the reference.
    reference: Result<WorkloadReference, Status>,
}

impl BrokerApi {
    /// Creates the service, which must be routed behind [`guard::BrokerGuard::protect`].
    #[must_use]
    pub fn service(local_api: LocalApiState, limits: &Limits) -> ApiServer<Self> {
        let open = local_api.metrics.broker_streams.clone();
        let api = Self {
            requests: Arc::new(RateLimiter::new(limits.broker_request_rate())),
            streams: StreamLimiter::new(limits.streams_per_broker, open),
            local_api,
        };
        ApiServer::new(api).max_decoding_message_size(REQUEST_MAX)
    }

    /// Applies the broker's rate limit to a request.
    fn admit<'a>(
        &self,
        method: &'static str,
        extensions: &'a Extensions,
        reference: Option<WireReference>,
    ) -> Result<BrokerRequest<'a>, Status> {
        let permission = extensions.get::<Arc<BrokerPermission>>();
        let permission = permission.ok_or_else(|| Status::internal("not authorized"))?;
        let broker = permission.spiffe_id.to_string();
        // Every request is logged, so apply the rate limit first.
        let taken = self.requests.try_acquire(&broker, 1);
        taken.map_err(|wait| grpc_status::too_many_broker_requests(&broker, wait))?;
        self.local_api.metrics.broker_requests.inc();
        let reference = WorkloadReference::parse(reference)
            .map_err(|error| grpc_status::reference_invalid(&error.to_string()));
        Ok(BrokerRequest {
            method,
            extensions,
            permission,
            reference,
        })
    }

    /// Logs the SPIFFE IDs that a broker receives, or the reason for the denial.
    fn log_outcome(&self, request: &BrokerRequest<'_>, outcome: Result<Vec<&str>, &Status>) {
        let (broker, method) = (&request.permission.spiffe_id, request.method);
        let reference = request.reference.as_ref();
        let workload = reference.map_or_else(|_| String::new(), ToString::to_string);
        match outcome {
            Ok(identities) => {
                tracing::info!(%broker, method, workload, ?identities, "broker request allowed");
            }
            Err(status) => {
                self.local_api.metrics.broker_requests_refused.inc();
                let reason = status.message();
                tracing::warn!(%broker, method, workload, reason, "broker request denied");
            }
        }
    }

    /// Attests the workload, and returns it with a stream slot and the SPIFFE IDs that the broker may fetch for it.
    async fn authorize(
        &self,
        request: &BrokerRequest<'_>,
    ) -> Result<(AttestedCaller, StreamSlot, Vec<String>), Status> {
        let (permission, reference) = (request.permission, request.reference.clone()?);
        permission.check_reference(&reference)?;
        let broker = self.local_api.attest_caller(request.extensions).await?;
        let caller = self
            .local_api
            .attest_for_broker(broker, permission, reference)
            .await?;
        let state = self.local_api.cache.current();
        let identities = self.local_api.identities_for(&state, &caller)?;
        let slot = self.streams.open(&permission.spiffe_id.to_string())?;
        let ids = identities
            .iter()
            .map(|one| one.entry.entry.spiffe_id.to_string());
        Ok((caller, slot, ids.collect()))
    }

    async fn fetch_tokens(
        &self,
        request: &BrokerRequest<'_>,
        wanted: JwtsvidRequest,
    ) -> Result<JwtsvidResponse, Status> {
        let query = JwtSvidQuery::check(wanted)?;
        let (caller, _slot, _) = self.authorize(request).await?;
        fetch_jwt_svids(&self.local_api, caller, &query).await
    }

    async fn stream<R: MessageRenderer>(
        &self,
        method: &'static str,
        extensions: &Extensions,
        reference: Option<WireReference>,
        render: R,
    ) -> Result<Response<MessageStream<R::Message>>, Status> {
        let request = self.admit(method, extensions, reference)?;
        let authorized = self.authorize(&request).await;
        let outcome = authorized.as_ref();
        let outcome = outcome.map(|(_, _, ids)| ids.iter().map(String::as_str).collect());
        self.log_outcome(&request, outcome);
        let (caller, slot, _) = authorized?;
        let workload = caller.represented_workload().cloned();
        let workload = workload.ok_or_else(|| Status::internal("no workload"))?;
        let messages = self.local_api.stream_messages(caller, slot, render);
        Ok(Response::new(self.until_ended(workload, messages)))
    }

    /// Closes a stream when its workload exits. This is needed because the broker's connection stays open.
    fn until_ended<M: Send + 'static>(
        &self,
        workload: ResolvedWorkload,
        mut messages: MessageStream<M>,
    ) -> MessageStream<M> {
        let workload_attestors = self.local_api.workload_attestors.clone();
        Box::pin(async_stream::try_stream! {
            let mut ended = pin!(workload.wait_until_ended(&workload_attestors));
            loop {
                let next = tokio::select! {
                    biased;
                    () = &mut ended => Err(grpc_status::workload_not_found("it has exited")),
                    message = messages.next() => message.transpose(),
                };
                let Some(message) = next? else { break };
                yield message;
            }
        })
    }
}

impl Api for BrokerApi {
    type SubscribeToX509SVIDStream = MessageStream<X509svidResponse>;
    type SubscribeToX509BundlesStream = MessageStream<X509BundlesResponse>;
    type SubscribeToJWTBundlesStream = MessageStream<JwtBundlesResponse>;

    async fn subscribe_to_x509svid(
        &self,
        request: Request<SubscribeToX509svidRequest>,
    ) -> Result<Response<Self::SubscribeToX509SVIDStream>, Status> {
        let (_, extensions, message) = request.into_parts();
        let method = "SubscribeToX509SVID";
        self.stream(method, &extensions, message.reference, X509SvidsRenderer)
            .await
    }

    async fn subscribe_to_x509_bundles(
        &self,
        request: Request<SubscribeToX509BundlesRequest>,
    ) -> Result<Response<Self::SubscribeToX509BundlesStream>, Status> {
        let (_, extensions, message) = request.into_parts();
        let method = "SubscribeToX509Bundles";
        self.stream(method, &extensions, message.reference, X509BundlesRenderer)
            .await
    }

    async fn fetch_jwtsvid(
        &self,
        request: Request<FetchJwtsvidRequest>,
    ) -> Result<Response<JwtsvidResponse>, Status> {
        let (_, extensions, message) = request.into_parts();
        let FetchJwtsvidRequest {
            reference,
            audience,
            spiffe_id,
        } = message;
        let request = self.admit("FetchJWTSVID", &extensions, reference)?;
        let wanted = JwtsvidRequest {
            audience,
            spiffe_id,
        };
        let answer = self.fetch_tokens(&request, wanted).await;
        let svids = answer.as_ref().map(|answer| answer.svids.iter());
        let outcome = svids.map(|svids| svids.map(|svid| svid.spiffe_id.as_str()).collect());
        self.log_outcome(&request, outcome);
        answer.map(Response::new)
    }

    async fn subscribe_to_jwt_bundles(
        &self,
        request: Request<SubscribeToJwtBundlesRequest>,
    ) -> Result<Response<Self::SubscribeToJWTBundlesStream>, Status> {
        let (_, extensions, message) = request.into_parts();
        let method = "SubscribeToJWTBundles";
        self.stream(method, &extensions, message.reference, JwtBundlesRenderer)
            .await
    }
}
