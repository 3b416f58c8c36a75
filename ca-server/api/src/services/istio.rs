//! `istio.v1.auth`: issues pod SVIDs to Istio proxies, subject to the checks in `mintmark_istio`.
//!
//! Callers authenticate with a service account token and have no SVID or role. The service is only enabled if `[istio]`
//! is configured.

use std::sync::Arc;

use axum::Router;
use axum::middleware::from_fn_with_state;
use mintmark_attestation::AttestationError;
use mintmark_istio::{ProxyAuthorizer, ProxyError, ProxyRequest};
use mintmark_proto::istio::auth::istio_certificate_service_server::{
    IstioCertificateService, IstioCertificateServiceServer, SERVICE_NAME,
};
use mintmark_proto::istio::auth::{IstioCertificateRequest, IstioCertificateResponse};
use mintmark_proto::mintmark::raft::v1::Refusal;
use mintmark_proto::urgency::Urgency;
use mintmark_runtime::metrics::svids::SvidKind;
use mintmark_runtime::request_log::{RequestLog, with_request_log};
use mintmark_state::FORMAT_MESH_PROXIES;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use crate::issuance::svid_requests::SvidRequestHandler;
use crate::request::RequestGuard;
use crate::request::error::ApiError;

/// Maximum request size: one CSR in PEM, and a little metadata.
const REQUEST_BYTES_MAX: usize = 32 * 1024;

#[derive(Debug, Clone)]
pub struct IstioService {
    pub guard: RequestGuard,
    pub svid_requests: SvidRequestHandler,
    pub authorizer: Arc<ProxyAuthorizer>,
}

impl IstioService {
    /// Adds this service to the API's routes.
    #[must_use]
    pub fn add_to(self, routes: Routes) -> Routes {
        let server = IstioCertificateServiceServer::new(self);
        let server = server.max_decoding_message_size(REQUEST_BYTES_MAX);
        let own = Router::new()
            .route_service(&format!("/{SERVICE_NAME}/CreateCertificate"), server)
            .route_layer(from_fn_with_state(RequestLog::default(), with_request_log));
        Routes::from(routes.into_axum_router().merge(own))
    }

    async fn issue(
        &self,
        request: &Request<IstioCertificateRequest>,
    ) -> Result<IstioCertificateResponse, ApiError> {
        let guard = &self.guard;
        let caller = guard.caller_of(request);
        let header = |name: &'static str| request.metadata().get(name)?.to_str().ok();
        let parsed = ProxyRequest::parse(header, request.get_ref())?;
        guard.check_fresh()?;
        guard.check_cluster_format(FORMAT_MESH_PROXIES)?;
        let (slot, attempt) = guard.admit_attempt(&caller, Urgency::Normal).await?;
        // Waiting for Kubernetes puts no load on this server.
        drop(slot);
        let address = caller.rate_limit_address();
        let authorized = self.authorizer.authorize(&parsed, &address).await;
        match &authorized {
            Err(error) if error.is_failed_authentication() => {
                guard.record_refused_proxy(&caller);
                drop(attempt);
            }
            Err(ProxyError::NotNodeProxy(_) | ProxyError::NotOnNode { .. }) => {
                guard.record_refused_proxy(&caller);
                attempt.excuse();
            }
            _ => attempt.excuse(),
        }
        let issuance = self.svid_requests.issue_for_proxy(authorized?, &parsed.csr);
        let svid = guard.record_issuance(SvidKind::X509, issuance).await?;
        Ok(self.authorizer.response(&svid)?)
    }
}

impl IstioCertificateService for IstioService {
    async fn create_certificate(
        &self,
        request: Request<IstioCertificateRequest>,
    ) -> Result<Response<IstioCertificateResponse>, Status> {
        Ok(Response::new(Box::pin(self.issue(&request)).await?))
    }
}

impl From<ProxyError> for ApiError {
    fn from(error: ProxyError) -> Self {
        let detail = error.to_string();
        match error {
            ProxyError::Invalid { field, problem } => Self::Invalid { field, problem },
            ProxyError::UnknownCluster(_) | ProxyError::Token(_) => {
                AttestationError::Refused(detail).into()
            }
            ProxyError::ApiUnavailable { .. } => {
                AttestationError::VerifierUnavailable(detail).into()
            }
            ProxyError::RateLimited(wait) => Self::RateLimited { wait },
            ProxyError::NotNodeProxy(_) | ProxyError::NotOnNode { .. } | ProxyError::NoEntry(_) => {
                let kind = Refusal::NotAuthorized;
                Self::Refused { kind, detail }
            }
            ProxyError::Issue(error) => error.into(),
        }
    }
}
