//! The SPIFFE Workload API (`SpiffeWorkloadAPI`) on the agent's public socket.
//!
//! A request without exactly one `workload.spiffe.io: true` header is rejected before anything is read, decoded or
//! attested (WLE-08). No response has an empty list of identities. `local_api` determines the caller's identities,
//! `x509`, `jwt` and `bundles` build the messages, and `token_exchange` serves HTTP/1.1.

use mintmark_proto::spiffe::workload::{
    JwtBundlesRequest, JwtBundlesResponse, JwtsvidRequest, JwtsvidResponse, ValidateJwtsvidRequest,
    ValidateJwtsvidResponse, WitBundlesRequest, WitBundlesResponse, WitsvidRequest,
    WitsvidResponse, X509BundlesRequest, X509BundlesResponse, X509svidRequest, X509svidResponse,
    spiffe_workload_api_server::{SpiffeWorkloadApi, SpiffeWorkloadApiServer},
};
use tonic::{
    Code, Extensions, Request, Response, Status, service::interceptor::InterceptedService,
};

use crate::{
    code, grpc_status,
    local_api::{AttestedCaller, LocalApiState, MessageRenderer, MessageStream, StreamSlot},
};

pub mod bundles;
pub mod jwt;
pub mod token_exchange;
pub mod x509;

/// The header that every request must carry (Workload Endpoint section 3).
const HEADER: &str = "workload.spiffe.io";
/// Maximum size of a request: a 64 KiB token, with room for an audience.
const REQUEST_MAX: usize = 128 << 10;

/// Implements the SPIFFE Workload API.
#[derive(Clone, Debug)]
pub struct WorkloadApi {
    local_api: LocalApiState,
    allowed_foreign_claims: std::sync::Arc<[String]>,
}

/// The service wrapped in its header check.
pub type WorkloadApiService = InterceptedService<
    SpiffeWorkloadApiServer<WorkloadApi>,
    fn(Request<()>) -> Result<Request<()>, Status>,
>;

impl WorkloadApi {
    /// Creates the gRPC service. `allowed_foreign_claims` lists the claims of foreign tokens that `ValidateJWTSVID`
    /// returns.
    #[must_use]
    pub fn service(
        local_api: LocalApiState,
        allowed_foreign_claims: Vec<String>,
    ) -> WorkloadApiService {
        let api = Self {
            local_api,
            allowed_foreign_claims: allowed_foreign_claims.into(),
        };
        let server = SpiffeWorkloadApiServer::new(api).max_decoding_message_size(REQUEST_MAX);
        InterceptedService::new(server, check_workload_api_header)
    }

    async fn stream<R: MessageRenderer>(
        &self,
        extensions: &Extensions,
        render: R,
    ) -> Result<Response<MessageStream<R::Message>>, Status> {
        let (caller, slot) = self.begin(extensions).await?;
        // If the request fails immediately, return the error without opening a stream.
        let _identities = self
            .local_api
            .identities_for(&self.local_api.cache.current(), &caller)?;
        Ok(Response::new(
            self.local_api.stream_messages(caller, slot, render),
        ))
    }

    async fn begin(&self, extensions: &Extensions) -> Result<(AttestedCaller, StreamSlot), Status> {
        let caller = self.local_api.attest_caller(extensions).await?;
        let slot = self.local_api.streams.open(&caller.quota_key())?;
        Ok((caller, slot))
    }
}

pub(crate) fn check_workload_api_header(request: Request<()>) -> Result<Request<()>, Status> {
    check_security_header(request, HEADER)
}

/// Requires exactly one header of this name with the value `true`, to protect against server-side request forgery
/// (SSRF).
///
/// # Errors
/// `InvalidArgument`.
pub fn check_security_header(
    request: Request<()>,
    name: &'static str,
) -> Result<Request<()>, Status> {
    let mut values = request.metadata().get_all(name).iter();
    match (values.next(), values.next()) {
        (Some(value), None) if value.as_bytes() == b"true" => Ok(request),
        _ => Err(grpc_status::status_with_code(
            Code::InvalidArgument,
            code::HEADER_MISSING,
            &format!("security header missing from request: exactly one `{name}: true`"),
        )),
    }
}

impl SpiffeWorkloadApi for WorkloadApi {
    type FetchX509SVIDStream = MessageStream<X509svidResponse>;
    type FetchX509BundlesStream = MessageStream<X509BundlesResponse>;
    type FetchJWTBundlesStream = MessageStream<JwtBundlesResponse>;
    type FetchWITSVIDStream = MessageStream<WitsvidResponse>;
    type FetchWITBundlesStream = MessageStream<WitBundlesResponse>;

    async fn fetch_x509svid(
        &self,
        request: Request<X509svidRequest>,
    ) -> Result<Response<Self::FetchX509SVIDStream>, Status> {
        self.stream(request.extensions(), x509::X509SvidsRenderer)
            .await
    }

    async fn fetch_x509_bundles(
        &self,
        request: Request<X509BundlesRequest>,
    ) -> Result<Response<Self::FetchX509BundlesStream>, Status> {
        self.stream(request.extensions(), bundles::X509BundlesRenderer)
            .await
    }

    async fn fetch_jwtsvid(
        &self,
        request: Request<JwtsvidRequest>,
    ) -> Result<Response<JwtsvidResponse>, Status> {
        let (metadata, extensions, message) = request.into_parts();
        drop(metadata);
        let asked = jwt::JwtSvidQuery::check(message)?;
        let (caller, _slot) = self.begin(&extensions).await?;
        jwt::fetch_jwt_svids(&self.local_api, caller, &asked)
            .await
            .map(Response::new)
    }

    async fn fetch_jwt_bundles(
        &self,
        request: Request<JwtBundlesRequest>,
    ) -> Result<Response<Self::FetchJWTBundlesStream>, Status> {
        self.stream(request.extensions(), bundles::JwtBundlesRenderer)
            .await
    }

    async fn validate_jwtsvid(
        &self,
        request: Request<ValidateJwtsvidRequest>,
    ) -> Result<Response<ValidateJwtsvidResponse>, Status> {
        let (metadata, extensions, message) = request.into_parts();
        drop(metadata);
        let (token, audience) = jwt::parse_validation_request(message)?;
        let (caller, _slot) = self.begin(&extensions).await?;
        jwt::validate_jwt_svid(
            &self.local_api,
            &caller,
            &token,
            &audience,
            &self.allowed_foreign_claims,
        )
        .map(Response::new)
    }

    async fn fetch_witsvid(
        &self,
        _request: Request<WitsvidRequest>,
    ) -> Result<Response<Self::FetchWITSVIDStream>, Status> {
        Err(grpc_status::not_supported("the WIT-SVID profile"))
    }

    async fn fetch_wit_bundles(
        &self,
        _request: Request<WitBundlesRequest>,
    ) -> Result<Response<Self::FetchWITBundlesStream>, Status> {
        Err(grpc_status::not_supported("the WIT-SVID profile"))
    }
}
