//! Envoy's Secret Discovery Service (SDS v3) on the agent's public socket.
//!
//! `SecretDiscoveryService` delivers certificates and validation contexts (`secrets`), and pushes every rotation
//! (`stream`). Envoy is attested and authorized like any other workload, but is exempt from the security header, which
//! it cannot send.

use std::sync::Arc;

use mintmark_proto::envoy::service::{
    discovery::v3::{
        DeltaDiscoveryRequest, DeltaDiscoveryResponse, DiscoveryRequest, DiscoveryResponse,
    },
    secret::v3::secret_discovery_service_server::{
        SecretDiscoveryService, SecretDiscoveryServiceServer,
    },
};
use tonic::{Request, Response, Status, Streaming};

use self::{
    secrets::{EnvoyFeatures, RequestedSecrets, SdsResourceNames},
    stream::SdsStream,
};
use crate::{grpc_status, local_api::MessageStream, workload_secrets::SecretFetcher};

mod placeholder;
pub mod secrets;
mod stream;

/// Maximum size of a request. Envoy sends a lengthy description of itself in `node`.
const REQUEST_MAX: usize = 1 << 20;

/// Implements Envoy's Secret Discovery Service.
#[derive(Clone, Debug)]
pub struct SdsService {
    fetcher: SecretFetcher,
    names: Arc<SdsResourceNames>,
}

impl SdsService {
    /// Creates the gRPC service.
    #[must_use]
    pub fn service(
        fetcher: SecretFetcher,
        names: SdsResourceNames,
    ) -> SecretDiscoveryServiceServer<Self> {
        let sds = Self {
            fetcher,
            names: Arc::new(names),
        };
        SecretDiscoveryServiceServer::new(sds).max_decoding_message_size(REQUEST_MAX)
    }
}

impl SecretDiscoveryService for SdsService {
    type StreamSecretsStream = MessageStream<DiscoveryResponse>;
    type DeltaSecretsStream = MessageStream<DeltaDiscoveryResponse>;

    async fn stream_secrets(
        &self,
        request: Request<Streaming<DiscoveryRequest>>,
    ) -> Result<Response<Self::StreamSecretsStream>, Status> {
        let (_, extensions, requests) = request.into_parts();
        let caller = self.fetcher.local_api.attest_caller(&extensions).await?;
        let slot = self.fetcher.local_api.streams.open(&caller.quota_key())?;
        let exchange = SdsStream::new(self.fetcher.clone(), caller, slot, Arc::clone(&self.names));
        Ok(Response::new(exchange.run(requests)))
    }

    async fn fetch_secrets(
        &self,
        request: Request<DiscoveryRequest>,
    ) -> Result<Response<DiscoveryResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        secrets::check_type(&request.type_url)?;
        let caller = self.fetcher.local_api.attest_caller(&extensions).await?;
        let slot = self.fetcher.local_api.streams.open(&caller.quota_key())?;
        let wanted = RequestedSecrets::new(request.resource_names);
        let envoy = EnvoyFeatures::from_node(request.node.as_ref());
        let mut exchange =
            SdsStream::new(self.fetcher.clone(), caller, slot, Arc::clone(&self.names));
        exchange.fetch(wanted, envoy).await.map(Response::new)
    }

    async fn delta_secrets(
        &self,
        _request: Request<Streaming<DeltaDiscoveryRequest>>,
    ) -> Result<Response<Self::DeltaSecretsStream>, Status> {
        Err(grpc_status::not_supported("incremental secret discovery"))
    }
}
