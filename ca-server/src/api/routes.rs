//! The table of all gRPC services, and their routes.
//!
//! The TCP listener and the admin socket offer the same services with the same message limits, including reflection and
//! health. Every offered method has an action in `policy::roles`. Clients without a certificate have lower limits
//! (`mintmark_runtime::grpc::AnonymousClientLimits`).

use axum::middleware::{from_fn, from_fn_with_state};
use mintmark_proto::descriptors;
use mintmark_proto::mintmark::agent::v1::agent_server::{
    AgentServer as MintmarkAgentServer, SERVICE_NAME as MINTMARK_AGENT,
};
use mintmark_proto::mintmark::approval::v1::approvals_server::{
    ApprovalsServer, SERVICE_NAME as APPROVALS,
};
use mintmark_proto::mintmark::audit::v1::audit_server::{AuditServer, SERVICE_NAME as AUDIT};
use mintmark_proto::mintmark::cluster::v1::cluster_server::{
    ClusterServer, SERVICE_NAME as CLUSTER,
};
use mintmark_proto::mintmark::compliance::v1::compliance_server::{
    ComplianceServer, SERVICE_NAME as COMPLIANCE,
};
use mintmark_proto::mintmark::exchange::v1::exchange_server::{
    ExchangeServer, SERVICE_NAME as EXCHANGE,
};
use mintmark_proto::mintmark::federation::v1::federation_server::{
    FederationServer, SERVICE_NAME as FEDERATION,
};
use mintmark_proto::mintmark::governance::v1::governance_server::{
    GovernanceServer, SERVICE_NAME as GOVERNANCE,
};
use mintmark_proto::mintmark::secrets::v1::secrets_server::{
    SERVICE_NAME as SECRETS, SecretsServer,
};
use mintmark_proto::mintmark::signin::v1::sign_in_server::{SERVICE_NAME as SIGN_IN, SignInServer};
use mintmark_proto::spire::agent::agent_server::{AgentServer, SERVICE_NAME as AGENT};
use mintmark_proto::spire::bundle::bundle_server::{BundleServer, SERVICE_NAME as BUNDLE};
use mintmark_proto::spire::debug::debug_server::{DebugServer, SERVICE_NAME as DEBUG};
use mintmark_proto::spire::entry::entry_server::{EntryServer, SERVICE_NAME as ENTRY};
use mintmark_proto::spire::localauthority::local_authority_server::{
    LocalAuthorityServer, SERVICE_NAME as LOCAL_AUTHORITY,
};
use mintmark_proto::spire::logger::logger_server::{LoggerServer, SERVICE_NAME as LOGGER};
use mintmark_proto::spire::svid::svid_server::{SERVICE_NAME as SVID, SvidServer};
use mintmark_proto::spire::trustdomain::trust_domain_server::{
    SERVICE_NAME as TRUST_DOMAIN, TrustDomainServer,
};
use mintmark_runtime::grpc::{ReflectionError, ServiceHealth, with_health, with_reflection};
use mintmark_runtime::request_log::{RequestLog, with_request_log};
use tonic::service::Routes;

use super::agent::AgentService;
use super::approval::ApprovalService;
use super::audit::AuditService;
use super::bundle::BundleService;
use super::cluster::ClusterService;
use super::compliance::ComplianceService;
use super::debug::DebugService;
use super::entry::EntryService;
use super::exchange::ExchangeService;
use super::federation::FederationService;
use super::governance::GovernanceService;
use super::local_authority::LocalAuthorityService;
use super::logger::LoggerService;
use super::mintmark_agent::MintmarkAgentService;
use super::mintmark_agent::framing::with_push_stream;
use super::secrets::SecretsService;
use super::sign_in::SignInService;
use super::svid::SvidService;
use super::trust_domain::TrustDomainService;
use crate::request::approval::with_approval_headers;
use crate::server_context::ServerContext;

/// Maximum request size: 500 CSRs with ample room.
pub const API_REQUEST_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum request size for sign-in, token exchange and secrets: a token or a few keys, a CSR and a chain.
const SIGN_IN_REQUEST_BYTES_MAX: usize = 128 * 1024;
/// Maximum response size. SPIRE's agents accept 4 MiB by default, and ours more. Large lists are paginated.
pub const API_RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Defines the service table: each service's name, implementation, action prefix, and request and response size limits.
macro_rules! services {
    ($($name:ident: $server:ident($service:ident), $actions:literal, $request:ident, $response:ident;)*) => {
        /// The service names used by health and reflection.
        const SERVICE_NAMES: &[&str] = &[$($name),*];

        /// The action prefix of each service's methods.
        #[cfg(test)]
        const ACTIONS: &[(&str, &str)] = &[$(($name, $actions)),*];

        fn offered(parts: &ServerContext) -> Routes {
            let mut routes = Routes::builder();
            $(routes.add_service(
                $server::new($service::from(parts))
                    .max_decoding_message_size($request)
                    .max_encoding_message_size($response),
            );)*
            routes.routes()
        }
    };
}

services! {
    AGENT: AgentServer(AgentService), "agent.", API_REQUEST_BYTES_MAX, API_RESPONSE_BYTES_MAX;
    ENTRY: EntryServer(EntryService), "entry.", API_REQUEST_BYTES_MAX, API_RESPONSE_BYTES_MAX;
    BUNDLE: BundleServer(BundleService), "bundle.", API_REQUEST_BYTES_MAX, API_RESPONSE_BYTES_MAX;
    SVID: SvidServer(SvidService), "svid.", API_REQUEST_BYTES_MAX, API_RESPONSE_BYTES_MAX;
    MINTMARK_AGENT: MintmarkAgentServer(MintmarkAgentService), "mintmark.agent.", API_REQUEST_BYTES_MAX, API_RESPONSE_BYTES_MAX;
    CLUSTER: ClusterServer(ClusterService), "mintmark.cluster.", API_REQUEST_BYTES_MAX, API_RESPONSE_BYTES_MAX;
    AUDIT: AuditServer(AuditService), "mintmark.audit.", API_REQUEST_BYTES_MAX, API_RESPONSE_BYTES_MAX;
    COMPLIANCE: ComplianceServer(ComplianceService), "mintmark.compliance.", API_REQUEST_BYTES_MAX, API_RESPONSE_BYTES_MAX;
    EXCHANGE: ExchangeServer(ExchangeService), "mintmark.exchange.", SIGN_IN_REQUEST_BYTES_MAX, API_RESPONSE_BYTES_MAX;
    GOVERNANCE: GovernanceServer(GovernanceService), "mintmark.governance.", API_REQUEST_BYTES_MAX, API_RESPONSE_BYTES_MAX;
    APPROVALS: ApprovalsServer(ApprovalService), "mintmark.approval.", API_REQUEST_BYTES_MAX, API_RESPONSE_BYTES_MAX;
    TRUST_DOMAIN: TrustDomainServer(TrustDomainService), "trustdomain.", API_REQUEST_BYTES_MAX, API_RESPONSE_BYTES_MAX;
    LOCAL_AUTHORITY: LocalAuthorityServer(LocalAuthorityService), "localauthority.", API_REQUEST_BYTES_MAX, API_RESPONSE_BYTES_MAX;
    LOGGER: LoggerServer(LoggerService), "logger.", API_REQUEST_BYTES_MAX, API_RESPONSE_BYTES_MAX;
    DEBUG: DebugServer(DebugService), "debug.", API_REQUEST_BYTES_MAX, API_RESPONSE_BYTES_MAX;
    FEDERATION: FederationServer(FederationService), "mintmark.federation.", API_REQUEST_BYTES_MAX, API_RESPONSE_BYTES_MAX;
    SECRETS: SecretsServer(SecretsService), "mintmark.secrets.", SIGN_IN_REQUEST_BYTES_MAX, API_RESPONSE_BYTES_MAX;
    SIGN_IN: SignInServer(SignInService), "mintmark.signin.", SIGN_IN_REQUEST_BYTES_MAX, API_RESPONSE_BYTES_MAX;
}

/// Builds the routes and their health handle, which initially reports them as not serving.
///
/// # Errors
/// Returns a [`ReflectionError`] if reflection cannot be set up.
pub fn build_routes(context: &ServerContext) -> Result<(Routes, ServiceHealth), ReflectionError> {
    let (routes, health) = with_health(offered(context), SERVICE_NAMES);
    let sets = [descriptors::SPIRE_SERVER_API, descriptors::MINTMARK];
    let routes = with_reflection(routes, &sets, SERVICE_NAMES)?;
    let in_its_name = from_fn_with_state(RequestLog::default(), with_request_log);
    let routes = with_push_stream(routes.into_axum_router(), context.into())
        .layer(from_fn(with_approval_headers));
    let named = routes.layer(in_its_name);
    Ok((Routes::from(named), health))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use std::collections::BTreeSet;

    use prost::Message as _;
    use prost_types::FileDescriptorSet;

    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_check_response::ServingStatus;
    use tonic_health::pb::health_client::HealthClient;

    use super::*;
    use crate::api::fixture::TestServer;
    use crate::policy::Action;

    /// Methods that need no permission, because they only point to an alternative or return nothing.
    const WITHOUT_RIGHTS: [&str; 11] = [
        // Available to callers that may count bundles.
        "bundle.ListFederatedBundles",
        "bundle.PublishJWTAuthority",
        "bundle.PublishWITAuthority",
        "localauthority.ActivateWITAuthority",
        "localauthority.GetWITAuthorityState",
        "localauthority.PrepareWITAuthority",
        "localauthority.RevokeWITAuthority",
        "localauthority.TaintWITAuthority",
        "svid.BatchNewWITSVID",
        "svid.MintWITSVID",
        "svid.NewDownstreamX509CA",
    ];

    #[test]
    fn every_method_of_every_service_has_a_right_of_its_own() {
        let sets = [descriptors::SPIRE_SERVER_API, descriptors::MINTMARK];
        let files = sets.map(|set| FileDescriptorSet::decode(set).unwrap().file);
        let mut methods = BTreeSet::new();
        for file in files.iter().flatten() {
            for service in &file.service {
                let name = format!("{}.{}", file.package(), service.name());
                let served = ACTIONS.iter().find(|(served, _)| *served == name);
                if let Some((_, actions)) = served {
                    let names = service.method.iter().map(|method| method.name());
                    methods.extend(names.map(|method| format!("{actions}{method}")));
                }
            }
        }
        let actions = Action::ALL.iter().map(|action| action.name().to_owned());
        let rights: BTreeSet<String> = actions.chain(WITHOUT_RIGHTS.map(str::to_owned)).collect();
        assert_eq!(methods, rights);
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_says_that_it_is_ready_only_when_it_was_told() {
        let fixture = TestServer::new().await;
        let (routes, health) = build_routes(&fixture.context).unwrap();
        let is_ready = async || {
            let mut client = HealthClient::new(routes.clone());
            let answer = client.check(HealthCheckRequest::default()).await.unwrap();
            answer.into_inner().status() == ServingStatus::Serving
        };
        assert!(!is_ready().await);
        health.set_serving(true).await;
        assert!(is_ready().await);
    }
}
