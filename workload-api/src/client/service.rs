//! Dispatches client calls to the Workload API, or to the Broker API when acting for another workload.
//!
//! Every request carries its API's security header. Both APIs return the same messages, which `x509` and `jwt` parse.

use std::error::Error as _;

use mintmark_proto::spiffe::broker::api_client::ApiClient;
use mintmark_proto::spiffe::broker::{
    FetchJwtsvidRequest, SubscribeToJwtBundlesRequest, SubscribeToX509BundlesRequest,
    SubscribeToX509svidRequest,
};
use mintmark_proto::spiffe::workload as wire;
use mintmark_proto::spiffe::workload::spiffe_workload_api_client::SpiffeWorkloadApiClient;
use tonic::metadata::MetadataValue;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use super::{MESSAGE_MAX, SecurityHeader};
use crate::broker::presented_svid::PresentedSvid;
use crate::broker::reference::WorkloadReference;
use crate::error::ClientError;

#[derive(Debug, Clone)]
pub(super) enum Service {
    /// Acts for this process.
    Workload(SpiffeWorkloadApiClient<InterceptedService<Channel, SecurityHeader>>),
    /// Acts for another workload.
    Broker(BrokerService),
}

#[derive(Debug, Clone)]
pub(super) struct BrokerService {
    api: ApiClient<InterceptedService<Channel, BrokerHeader>>,
    workload: WorkloadReference,
    presented_svid: PresentedSvid,
}

/// Sets `broker.spiffe.io: true` on every request (Broker Endpoint, section 3).
#[derive(Debug, Clone, Copy)]
pub(super) struct BrokerHeader;

impl tonic::service::Interceptor for BrokerHeader {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let value = MetadataValue::from_static("true");
        request.metadata_mut().insert("broker.spiffe.io", value);
        Ok(request)
    }
}

/// Calls a Broker API method, adding the workload reference to the request.
macro_rules! call {
    ($broker:ident, $method:ident, $request:ident { $($field:ident),* }) => {{
        let reference = Some($broker.workload.to_wire());
        let request = $request { reference, $($field),* };
        let answer = $broker.api.$method(request).await;
        $broker.checked(answer)
    }};
}

/// Calls a Workload API method, and repeats it once if the connection failed. An agent that restarts closes its
/// connections, and tonic does not resend a request that raced with that.
macro_rules! call_with_retry {
    ($api:ident, $method:ident, $request:expr) => {{
        let mut is_retry = false;
        loop {
            match $api.$method($request).await {
                // A status from the agent has no source.
                Err(status) if !is_retry && status.source().is_some() => is_retry = true,
                answer => break answer.map(Response::into_inner).map_err(ClientError::from),
            }
        }
    }};
}

impl Service {
    pub(super) fn workload_api(channel: Channel) -> Self {
        let api = SpiffeWorkloadApiClient::with_interceptor(channel, SecurityHeader);
        Self::Workload(api.max_decoding_message_size(MESSAGE_MAX))
    }

    pub(super) fn broker_api(
        channel: Channel,
        workload: WorkloadReference,
        presented_svid: PresentedSvid,
    ) -> Self {
        let api = ApiClient::with_interceptor(channel, BrokerHeader);
        Self::Broker(BrokerService {
            api: api.max_decoding_message_size(MESSAGE_MAX),
            workload,
            presented_svid,
        })
    }

    pub(super) async fn stream_x509_svids(
        &mut self,
    ) -> Result<Streaming<wire::X509svidResponse>, ClientError> {
        match self {
            Self::Workload(api) => {
                call_with_retry!(api, fetch_x509svid, wire::X509svidRequest {})
            }
            Self::Broker(broker) => {
                call!(broker, subscribe_to_x509svid, SubscribeToX509svidRequest {})
            }
        }
    }

    pub(super) async fn x509_bundles(
        &mut self,
    ) -> Result<Streaming<wire::X509BundlesResponse>, ClientError> {
        match self {
            Self::Workload(api) => {
                call_with_retry!(api, fetch_x509_bundles, wire::X509BundlesRequest {})
            }
            Self::Broker(broker) => call!(
                broker,
                subscribe_to_x509_bundles,
                SubscribeToX509BundlesRequest {}
            ),
        }
    }

    pub(super) async fn jwt_bundles(
        &mut self,
    ) -> Result<Streaming<wire::JwtBundlesResponse>, ClientError> {
        match self {
            Self::Workload(api) => {
                call_with_retry!(api, fetch_jwt_bundles, wire::JwtBundlesRequest {})
            }
            Self::Broker(broker) => call!(
                broker,
                subscribe_to_jwt_bundles,
                SubscribeToJwtBundlesRequest {}
            ),
        }
    }

    pub(super) async fn fetch_jwt_svids(
        &mut self,
        request: wire::JwtsvidRequest,
    ) -> Result<wire::JwtsvidResponse, ClientError> {
        match self {
            Self::Workload(api) => call_with_retry!(api, fetch_jwtsvid, request.clone()),
            Self::Broker(broker) => {
                let wire::JwtsvidRequest {
                    audience,
                    spiffe_id,
                } = request;
                call!(
                    broker,
                    fetch_jwtsvid,
                    FetchJwtsvidRequest {
                        audience,
                        spiffe_id
                    }
                )
            }
        }
    }

    pub(super) async fn validate_jwt_svid(
        &mut self,
        request: wire::ValidateJwtsvidRequest,
    ) -> Result<wire::ValidateJwtsvidResponse, ClientError> {
        match self {
            Self::Workload(api) => call_with_retry!(api, validate_jwtsvid, request.clone()),
            Self::Broker(_) => Err(ClientError::Unsupported(
                "the Broker API does not validate tokens: verify them against the bundles"
                    .to_owned(),
            )),
        }
    }
}

impl BrokerService {
    /// Unwraps a response after checking that the reference still identifies the same workload.
    fn checked<T>(&self, answer: Result<Response<T>, Status>) -> Result<T, ClientError> {
        if let Err(status) = &answer
            && status.code() == tonic::Code::Unauthenticated
        {
            self.presented_svid.mark_refused();
        }
        let answer = answer?;
        self.workload.check_unchanged()?;
        Ok(answer.into_inner())
    }
}
