//! Authenticates callers on the broker socket.
//!
//! Both sides present an X.509-SVID over TLS, and only configured brokers can reach any service. The broker's
//! `permissions` are attached to each accepted request.

use std::{collections::BTreeMap, sync::Arc};

use mintmark_identity::{
    bundle::BundleSet,
    spiffe_id::SpiffeId,
    svid::x509::{Certificate, VerificationPolicy},
    tls::{Authorizer, BundleSource, BundleTrustPolicy, ClientAuth, TlsConfigError, server_config},
};
use mintmark_runtime::{
    caller_log::CallerLogLimiter, grpc::ConnectionInfo, tls::ServerConfigSource,
};
use tonic::{
    Code, Request, Status,
    service::{InterceptorLayer, Routes},
};

use super::permissions::{BrokerOptions, BrokerPermission};
use crate::{
    agent_context::AgentContext, cache::AgentCache, code, grpc_status, metrics::Metrics,
    workload_api::check_security_header,
};

/// The header that every request must carry (Broker Endpoint section 3).
const HEADER: &str = "broker.spiffe.io";

/// Admits only the configured brokers.
#[derive(Clone, Debug)]
pub struct BrokerGuard {
    brokers: Arc<BTreeMap<SpiffeId, Arc<BrokerPermission>>>,
    caller_log: CallerLogLimiter,
    metrics: Arc<Metrics>,
}

impl BrokerGuard {
    #[must_use]
    pub fn new(options: &BrokerOptions, context: &AgentContext) -> Self {
        let brokers = options.brokers.iter();
        let by_id = brokers.map(|one| (one.spiffe_id.clone(), Arc::new(one.clone())));
        Self {
            brokers: Arc::new(by_id.collect()),
            caller_log: context.local_api.caller_log_limiter.clone(),
            metrics: Arc::clone(&context.metrics),
        }
    }

    /// Applies the header and broker checks to all of these services, including reflection and health (BRE-05).
    #[must_use]
    pub fn protect(self, routes: Routes) -> Routes {
        let check = InterceptorLayer::new(move |request: Request<()>| self.check(request));
        Routes::from(routes.into_axum_router().layer(check))
    }

    fn check(&self, request: Request<()>) -> Result<Request<()>, Status> {
        let mut request = check_security_header(request, HEADER)?;
        let shown = request.extensions().get::<ConnectionInfo>();
        let shown = shown.and_then(shown_spiffe_id).ok_or_else(|| {
            let text = "the caller presented no X.509-SVID";
            grpc_status::status_with_code(Code::Unauthenticated, code::BROKER_NOT_ALLOWED, text)
        })?;
        let permission = self.brokers.get(&shown).cloned();
        let permission = permission.ok_or_else(|| self.refuse(&shown))?;
        request.extensions_mut().insert(permission);
        Ok(request)
    }

    fn refuse(&self, shown: &SpiffeId) -> Status {
        self.metrics.broker_requests_refused.inc();
        let who = shown.to_string();
        if self.caller_log.may_log_deduplicated(&who, "no broker") {
            tracing::warn!(code = %code::BROKER_NOT_ALLOWED, caller = who, "rejected a caller that is not a broker");
        }
        let text = format!(
            "{who} is not a broker: it is not listed in `broker.clients` in the agent's configuration"
        );
        grpc_status::broker_not_allowed(&text)
    }
}

/// Returns the peer's SPIFFE ID. TLS has verified the certificate, so it has exactly one URI.
fn shown_spiffe_id(info: &ConnectionInfo) -> Option<SpiffeId> {
    let leaf = Certificate::parse(info.peer_certificates.first()?).ok()?;
    SpiffeId::parse(leaf.content.names.uris.first()?).ok()
}

/// The bundle of the agent's own trust domain, to which all brokers belong.
#[derive(Debug)]
struct OwnBundle(AgentCache);

impl BundleSource for OwnBundle {
    fn bundles(&self) -> Arc<BundleSet> {
        let state = self.0.current();
        Arc::new(state.trust_bundle().cloned().into_iter().collect())
    }
}

/// Builds the mutual TLS configuration, which is used even on a Unix socket. The agent presents its own SVID.
///
/// # Errors
/// Fails if the TLS library rejects the configuration, which does not happen in practice.
pub fn broker_tls(context: &AgentContext) -> Result<ServerConfigSource, TlsConfigError> {
    let workloads = BundleTrustPolicy {
        bundles: Arc::new(OwnBundle(context.cache.clone())),
        policy: VerificationPolicy::default(),
        // Accept any ID here, so that a caller that is not a broker gets a descriptive gRPC error instead of a TLS
        // alert.
        authorizer: Authorizer::any(),
    };
    let clock = Arc::clone(&context.local_api.host.clock);
    let own = Arc::new(context.own_svid.clone());
    let config = Arc::new(server_config(clock, own, workloads, ClientAuth::Required)?);
    Ok(Arc::new(move || Arc::clone(&config)))
}
