//! The table of all gRPC services, and their routes.
//!
//! The TCP listener and the admin socket expose the same services, including reflection and health, with the same
//! message size limits. Every exposed method has a corresponding action in `mintmark_access::roles`. Clients without a
//! certificate have lower limits (`mintmark_runtime::grpc::AnonymousClientLimits`).

use axum::middleware::from_fn_with_state;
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
use mintmark_proto::mintmark::kubernetes::v1::kubernetes_clusters_server::{
    KubernetesClustersServer, SERVICE_NAME as KUBERNETES,
};
use mintmark_proto::mintmark::node::v1::nodes_server::{NodesServer, SERVICE_NAME as NODES};
use mintmark_proto::mintmark::offlineca::v1::offline_ca_server::{
    OfflineCaServer, SERVICE_NAME as OFFLINE_CA,
};
use mintmark_proto::mintmark::secrets::v1::secrets_server::{
    SERVICE_NAME as SECRETS, SecretsServer,
};
use mintmark_proto::mintmark::signin::v1::sign_in_server::{SERVICE_NAME as SIGN_IN, SignInServer};
use mintmark_proto::size_limits::{
    CREDENTIAL_REQUEST_BYTES_MAX, REQUEST_BYTES_MAX, RESPONSE_BYTES_MAX,
};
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
use super::kubernetes::KubernetesService;
use super::local_authority::LocalAuthorityService;
use super::logger::LoggerService;
use super::mintmark_agent::MintmarkAgentService;
use super::mintmark_agent::framing::with_push_stream;
use super::nodes::NodesService;
use super::secrets::SecretsService;
use super::sign_in::SignInService;
use super::svid::SvidService;
use super::trust_domain::TrustDomainService;

/// Defines the service table: each service's name, implementation, action prefix, and request size limit.
macro_rules! services {
    ($($name:ident: $server:ident($field:ident: $service:ident), $actions:literal, $request:ident;)*) => {
        /// The service names used by health and reflection.
        const SERVICE_NAMES: &[&str] = &[$($name),*];

        /// The action prefix of each service's methods.
        #[cfg(test)]
        const ACTIONS: &[(&str, &str)] = &[$(($name, $actions)),*];

        /// The implementation of every service.
        #[derive(Debug, Clone)]
        pub struct Services {
            $(pub $field: $service,)*
        }

        fn offered(services: Services) -> Routes {
            let mut routes = Routes::builder();
            $(routes.add_service(
                $server::new(services.$field)
                    .max_decoding_message_size($request)
                    .max_encoding_message_size(RESPONSE_BYTES_MAX),
            );)*
            routes.routes()
        }
    };
}

services! {
    AGENT: AgentServer(agent: AgentService), "agent.", REQUEST_BYTES_MAX;
    ENTRY: EntryServer(entry: EntryService), "entry.", REQUEST_BYTES_MAX;
    BUNDLE: BundleServer(bundle: BundleService), "bundle.", REQUEST_BYTES_MAX;
    SVID: SvidServer(svid: SvidService), "svid.", REQUEST_BYTES_MAX;
    MINTMARK_AGENT: MintmarkAgentServer(mintmark_agent: MintmarkAgentService), "mintmark.agent.", REQUEST_BYTES_MAX;
    CLUSTER: ClusterServer(cluster: ClusterService), "mintmark.cluster.", REQUEST_BYTES_MAX;
    AUDIT: AuditServer(audit: AuditService), "mintmark.audit.", REQUEST_BYTES_MAX;
    COMPLIANCE: ComplianceServer(compliance: ComplianceService), "mintmark.compliance.", REQUEST_BYTES_MAX;
    EXCHANGE: ExchangeServer(exchange: ExchangeService), "mintmark.exchange.", CREDENTIAL_REQUEST_BYTES_MAX;
    GOVERNANCE: GovernanceServer(governance: GovernanceService), "mintmark.governance.", REQUEST_BYTES_MAX;
    APPROVALS: ApprovalsServer(approvals: ApprovalService), "mintmark.approval.", REQUEST_BYTES_MAX;
    TRUST_DOMAIN: TrustDomainServer(trust_domain: TrustDomainService), "trustdomain.", REQUEST_BYTES_MAX;
    LOCAL_AUTHORITY: LocalAuthorityServer(local_authority: LocalAuthorityService), "localauthority.", REQUEST_BYTES_MAX;
    LOGGER: LoggerServer(logger: LoggerService), "logger.", REQUEST_BYTES_MAX;
    DEBUG: DebugServer(debug: DebugService), "debug.", REQUEST_BYTES_MAX;
    FEDERATION: FederationServer(federation: FederationService), "mintmark.federation.", REQUEST_BYTES_MAX;
    KUBERNETES: KubernetesClustersServer(kubernetes: KubernetesService), "mintmark.kubernetes.", REQUEST_BYTES_MAX;
    NODES: NodesServer(nodes: NodesService), "mintmark.node.", REQUEST_BYTES_MAX;
    OFFLINE_CA: OfflineCaServer(offline_ca: LocalAuthorityService), "mintmark.offlineca.", REQUEST_BYTES_MAX;
    SECRETS: SecretsServer(secrets: SecretsService), "mintmark.secrets.", CREDENTIAL_REQUEST_BYTES_MAX;
    SIGN_IN: SignInServer(sign_in: SignInService), "mintmark.signin.", CREDENTIAL_REQUEST_BYTES_MAX;
}

/// Builds the routes and their health handle, which initially reports them as not serving.
///
/// # Errors
/// Returns a [`ReflectionError`] if reflection cannot be set up.
pub fn build_routes(services: Services) -> Result<(Routes, ServiceHealth), ReflectionError> {
    let push_service = services.mintmark_agent.clone();
    let (routes, health) = with_health(offered(services), SERVICE_NAMES);
    let sets = [descriptors::SPIRE_SERVER_API, descriptors::MINTMARK];
    let routes = with_reflection(routes, &sets, SERVICE_NAMES)?;
    let request_log = from_fn_with_state(RequestLog::default(), with_request_log);
    let routes = with_push_stream(routes.into_axum_router(), push_service);
    Ok((Routes::from(routes.layer(request_log)), health))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use std::collections::BTreeSet;

    use mintmark_access::Action;
    use prost::Message as _;
    use prost_types::FileDescriptorSet;
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_check_response::ServingStatus;
    use tonic_health::pb::health_client::HealthClient;

    use super::*;
    use crate::testing::TestServer;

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
        let (routes, health) = build_routes(*fixture.services).unwrap();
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
