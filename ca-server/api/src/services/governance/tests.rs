//! Operators at the API: what a tenant can find out of others, and how fast somebody is out.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::too_many_lines,
    reason = "tests"
)]

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::time::Duration;

use futures_util::StreamExt as _;
use mintmark_proto::mintmark::approval::v1 as approval;
use mintmark_proto::mintmark::approval::v1::approvals_server::Approvals as _;
use mintmark_proto::mintmark::audit::v1 as audit;
use mintmark_proto::mintmark::audit::v1::audit_server::Audit as _;
use mintmark_proto::mintmark::cluster::v1 as cluster;
use mintmark_proto::mintmark::cluster::v1::cluster_server::Cluster as _;
use mintmark_proto::mintmark::compliance::v1 as compliance;
use mintmark_proto::mintmark::compliance::v1::compliance_server::Compliance as _;
use mintmark_proto::mintmark::exchange::v1 as exchanges;
use mintmark_proto::mintmark::exchange::v1::exchange_server::Exchange as _;
use mintmark_proto::mintmark::federation::v1 as federation;
use mintmark_proto::mintmark::federation::v1::federation_server::Federation as _;
use mintmark_proto::mintmark::governance::v1::governance_server::Governance as _;
use mintmark_proto::mintmark::kubernetes::v1 as k8s;
use mintmark_proto::mintmark::kubernetes::v1::kubernetes_clusters_server::KubernetesClusters as _;
use mintmark_proto::mintmark::node::v1 as node;
use mintmark_proto::mintmark::node::v1::nodes_server::Nodes as _;
use mintmark_proto::mintmark::raft::v1::{CreateEntries, PutOperator, RaiseFormat};
use mintmark_proto::mintmark::secrets::v1 as secrets;
use mintmark_proto::mintmark::secrets::v1::secrets_server::Secrets as _;
use mintmark_proto::mintmark::signin::v1 as signin;
use mintmark_proto::mintmark::signin::v1::sign_in_server::SignIn as _;
use mintmark_proto::mintmark::state::v1::{Entry, Role};
use mintmark_proto::spire::agent::agent_server::Agent as _;
use mintmark_proto::spire::bundle::bundle_server::Bundle as _;
use mintmark_proto::spire::entry::entry_server::Entry as _;
use mintmark_proto::spire::localauthority::local_authority_server::LocalAuthority as _;
use mintmark_proto::spire::svid::svid_server::Svid as _;
use mintmark_proto::spire::trustdomain::trust_domain_server::TrustDomain as _;
use mintmark_proto::spire::{
    agent as agents, bundle as bundles, entry as entries, localauthority as authorities,
    svid as svids, trustdomain as domains, types,
};
use mintmark_state::FORMAT_NEWEST;
use mintmark_state::testing::{
    entry, grant, id_from_byte, operator_actor, operator_path, selectors, spiffe_id_text,
};
use rcgen::{CertificateParams, KeyPair, SanType};
use tonic::Code;

use super::*;
use crate::services::audit::AuditService;
use crate::testing::{TestServer, local_request, proposer, request_with_chain};

/// Who asks, by the byte of the operator's id.
const ACME: u8 = 1;
const AUDITOR: u8 = 2;
/// A word that stands in every name of the other tenant.
const OTHERS: &str = "umbrella";

/// A server with two tenants, each with a machine, a workload and an operator.
struct World {
    server: TestServer,
    /// The certificate of an operator, by the byte of the id.
    chains: Vec<(u8, Vec<Vec<u8>>)>,
    /// The agents of both tenants.
    agents: Vec<SpiffeId>,
}

type SpiffeId = mintmark_identity::spiffe_id::SpiffeId;

impl World {
    async fn new() -> Self {
        let fixture = Box::pin(TestServer::issuing(false)).await;
        let mut chains = Vec::new();
        for operator in [ACME, AUDITOR] {
            // While the cluster does not know operators, their IDs are like all others.
            chains.push((operator, mint(&fixture, &operator_path(operator)).await));
        }
        let format = FORMAT_NEWEST;
        fixture
            .apply(command::Body::RaiseFormat(RaiseFormat { format }))
            .await;
        enable(&fixture).await;
        for (byte, group, role, scope) in [
            (1, "group:acme", Role::Tenant, "/acme"),
            (2, "group:audit", Role::Auditor, "/"),
        ] {
            put(&fixture, grant(byte, &[group], role, scope)).await;
            sign_in(&fixture, byte, group).await;
        }
        let mut agents = Vec::new();
        for tenant in ["acme", OTHERS] {
            let selector = ("node", tenant);
            agents.push(fixture.join(&format!("{tenant}-token"), &[selector]).await);
            let path = |name: &str| format!("/{tenant}/{name}");
            let node = format!("node:{tenant}");
            let mut wanted = vec![
                entry(
                    &format!("{tenant}-node"),
                    "/spire/server",
                    &path("node"),
                    &[&node],
                ),
                entry(
                    &format!("{tenant}-web"),
                    &path("node"),
                    &path("web"),
                    &["unix:uid:1"],
                ),
            ];
            // In the year 2100.
            wanted[1].expires_at_seconds = 4_102_444_800;
            create(&fixture, wanted).await;
        }
        Self {
            server: fixture,
            chains,
            agents,
        }
    }

    /// A request of this operator.
    fn by<T>(&self, operator: u8, message: T) -> Request<T> {
        let mut chains = self.chains.iter();
        let (_, chain) = chains.find(|(one, _)| *one == operator).unwrap();
        request_with_chain(message, chain)
    }

    async fn suspend(&self, operator: u8) {
        let service = self.server.services.governance.clone();
        let id = id_from_byte(operator);
        let asked = wire::SuspendOperatorRequest { id };
        let answer = service
            .suspend_operator(local_request(asked))
            .await
            .unwrap();
        assert!(answer.into_inner().operator.unwrap().suspended);
    }
}

async fn mint(server: &TestServer, path: &str) -> Vec<Vec<u8>> {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::default();
    params.subject_alt_names = vec![SanType::URI(
        spiffe_id_text(path).as_str().try_into().unwrap(),
    )];
    let csr = params.serialize_request(&key).unwrap().der().to_vec();
    let asked = svids::MintX509svidRequest { csr, ttl: 0 };
    let service = server.services.svid.clone();
    let minted = service.mint_x509svid(local_request(asked)).await.unwrap();
    minted.into_inner().svid.unwrap().cert_chain
}

async fn enable(server: &TestServer) {
    let service = server.services.governance.clone();
    let first = Some(grant(0xff, &["group:admins"], Role::Admin, "/"));
    let enabled = service
        .enable(local_request(wire::EnableRequest { first }))
        .await;
    assert!(enabled.unwrap().into_inner().first.unwrap().created_at_ms > 0);
}

async fn put(server: &TestServer, grant: record::Grant) {
    let service = server.services.governance.clone();
    let grant = Some(grant);
    let put = service.put_grant(local_request(wire::PutGrantRequest { grant }));
    put.await.unwrap();
}

async fn sign_in(server: &TestServer, operator: u8, group: &str) {
    let now = server.host.clock.now();
    let operator = record::Operator {
        id: id_from_byte(operator),
        selectors: selectors(&[group]),
        suspended: false,
        signed_in_at_ms: now.unix_millis(),
        session_until_ms: now.unix_millis() + 3_600_000,
        ..record::Operator::default()
    };
    let operator = Some(operator);
    server
        .apply(command::Body::PutOperator(PutOperator { operator }))
        .await;
}

async fn create(server: &TestServer, entries: Vec<Entry>) {
    let created = server.apply(command::Body::CreateEntries(CreateEntries { entries }));
    for item in created.await.items {
        assert_eq!(item.refusal, 0, "{}", item.detail);
    }
}

/// An answer as text, in which names can be looked for, or how it was refused.
fn response_text<T: Debug>(answer: Result<Response<T>, Status>) -> Result<String, Code> {
    match answer {
        Ok(answer) => Ok(format!("{:?}", answer.into_inner())),
        Err(status) => {
            assert!(!status.message().contains("-node"), "{status}");
            Err(status.code())
        }
    }
}

/// Everything that a search found.
async fn searched(
    stream: Result<Response<<AuditService as audit::audit_server::Audit>::SearchStream>, Status>,
) -> Result<String, Code> {
    let mut stream = stream.map_err(|status| status.code())?.into_inner();
    let mut text = String::new();
    while let Some(message) = stream.next().await {
        for bytes in message.map_err(|status| status.code())?.leaves {
            text += &format!("{:?}", audit::Leaf::decode(&*bytes).unwrap());
        }
    }
    Ok(text)
}

/// The chunks that a stream has at once.
async fn drained(
    stream: Result<Response<<AuditService as audit::audit_server::Audit>::TailStream>, Status>,
) -> Result<String, Code> {
    let stream = stream.map_err(|status| status.code())?.into_inner();
    let chunks: Vec<_> = stream.collect().await;
    let mut text = String::new();
    for chunk in chunks {
        for bytes in chunk.map_err(|status| status.code())?.leaves {
            text += &format!("{:?}", audit::Leaf::decode(&*bytes).unwrap());
        }
    }
    Ok(text)
}

fn wire_id(id: &SpiffeId) -> Option<types::Spiffeid> {
    Some(id.into())
}

/// Asks for everything of the other tenant by one action. `None`: no operator can ask.
async fn ask(world: &World, operator: u8, action: Action) -> Option<Result<String, Code>> {
    let parts = &world.server;
    let (entry, agent) = (parts.services.entry.clone(), parts.services.agent.clone());
    let (cluster, audit) = (parts.services.cluster.clone(), parts.services.audit.clone());
    let (svid, bundle) = (parts.services.svid.clone(), parts.services.bundle.clone());
    let (governance, signing) = (
        parts.services.governance.clone(),
        parts.services.sign_in.clone(),
    );
    let others = wire_id(&world.agents[1]);
    let theirs = types::Entry {
        id: format!("{OTHERS}-web"),
        hint: "changed".to_owned(),
        ..types::Entry::default()
    };
    macro_rules! by {
        ($message:expr) => {
            world.by(operator, $message)
        };
    }
    Some(match action {
        Action::CountAgents => {
            let asked = agents::CountAgentsRequest::default();
            response_text(agent.count_agents(by!(asked)).await)
        }
        Action::ListAgents => {
            let asked = agents::ListAgentsRequest::default();
            response_text(agent.list_agents(by!(asked)).await)
        }
        Action::GetAgent => {
            let asked = agents::GetAgentRequest {
                id: others,
                output_mask: None,
            };
            response_text(agent.get_agent(by!(asked)).await)
        }
        Action::DeleteAgent => response_text(
            agent
                .delete_agent(by!(agents::DeleteAgentRequest { id: others }))
                .await,
        ),
        Action::BanAgent => response_text(
            agent
                .ban_agent(by!(agents::BanAgentRequest { id: others }))
                .await,
        ),
        Action::CreateJoinToken => {
            let asked = agents::CreateJoinTokenRequest {
                ttl: 60,
                token: String::new(),
                agent_id: wire_id(
                    &format!("spiffe://example.org/{OTHERS}/node")
                        .parse()
                        .unwrap(),
                ),
            };
            let refused = agent.create_join_token(by!(asked)).await;
            response_text(refused)
        }
        Action::CountEntries => {
            let asked = entries::CountEntriesRequest::default();
            response_text(entry.count_entries(by!(asked)).await)
        }
        Action::ListEntries => {
            let asked = entries::ListEntriesRequest::default();
            response_text(entry.list_entries(by!(asked)).await)
        }
        Action::GetEntry => {
            let asked = entries::GetEntryRequest {
                id: theirs.id,
                output_mask: None,
            };
            response_text(entry.get_entry(by!(asked)).await)
        }
        Action::BatchCreateEntry => {
            let wanted = types::Entry {
                id: String::new(),
                spiffe_id: wire_id(&"spiffe://example.org/acme/x".parse().unwrap()),
                parent_id: wire_id(&"spiffe://example.org/acme/node".parse().unwrap()),
                selectors: vec![types::Selector {
                    r#type: "unix".to_owned(),
                    value: "uid:2".to_owned(),
                }],
                ..types::Entry::default()
            };
            let entries = vec![wanted];
            let asked = entries::BatchCreateEntryRequest {
                entries,
                output_mask: None,
            };
            response_text(entry.batch_create_entry(by!(asked)).await)
        }
        Action::BatchUpdateEntry => {
            let asked = entries::BatchUpdateEntryRequest {
                entries: vec![theirs],
                input_mask: Some(types::EntryMask {
                    hint: true,
                    ..types::EntryMask::default()
                }),
                output_mask: None,
            };
            let answer = entry.batch_update_entry(by!(asked)).await.unwrap();
            assert_eq!(
                item_codes(&answer.get_ref().results, |one| &one.status),
                [5]
            );
            Ok(String::new())
        }
        Action::BatchDeleteEntry => {
            let asked = entries::BatchDeleteEntryRequest {
                ids: vec![theirs.id],
            };
            let answer = entry.batch_delete_entry(by!(asked)).await.unwrap();
            assert_eq!(
                item_codes(&answer.get_ref().results, |one| &one.status),
                [5]
            );
            Ok(String::new())
        }
        Action::CountBundles => response_text(
            bundle
                .count_bundles(by!(bundles::CountBundlesRequest {}))
                .await,
        ),
        Action::GetFederatedBundle => {
            let asked = bundles::GetFederatedBundleRequest::default();
            response_text(bundle.get_federated_bundle(by!(asked)).await)
        }
        Action::MintX509Svid => {
            let asked = svids::MintX509svidRequest::default();
            response_text(svid.mint_x509svid(by!(asked)).await)
        }
        Action::MintJwtSvid => {
            let asked = svids::MintJwtsvidRequest::default();
            response_text(svid.mint_jwtsvid(by!(asked)).await)
        }
        Action::GetLogInfo => {
            response_text(audit.get_log_info(by!(audit::GetLogInfoRequest {})).await)
        }
        Action::TailAudit => drained(audit.tail(by!(audit::TailRequest::default())).await).await,
        Action::SearchAudit => {
            let asked = audit::SearchRequest::default();
            searched(audit.search(by!(asked)).await).await
        }
        Action::GetTile => {
            let path = "tile/entries/000".to_owned();
            response_text(audit.get_tile(by!(audit::GetTileRequest { path })).await)
        }
        Action::GetClusterStatus => {
            response_text(cluster.get_status(by!(cluster::GetStatusRequest {})).await)
        }
        Action::ListAuthorities => {
            let asked = cluster::ListAuthoritiesRequest {};
            response_text(cluster.list_authorities(by!(asked)).await)
        }
        Action::LocateAgents => {
            let agents = world.agents.iter().map(ToString::to_string);
            let asked = cluster::LocateAgentsRequest {
                agent_ids: agents.collect(),
            };
            response_text(cluster.locate_agents(by!(asked)).await)
        }
        Action::ExplainEntries => {
            let asked = cluster::ExplainEntriesRequest {
                spiffe_id: String::new(),
                selectors: selectors(&["unix:uid:1", "node:umbrella"]),
            };
            response_text(cluster.explain_entries(by!(asked)).await)
        }
        Action::CheckEntries => {
            let asked = cluster::CheckEntriesRequest {
                others: Vec::new(),
                delete: vec!["umbrella-web".to_owned()],
                ..cluster::CheckEntriesRequest::default()
            };
            let checked = cluster.check_entries(by!(asked)).await;
            // A refusal repeats the ID that the caller sent.
            response_text(
                checked.map(|all| {
                    all.map(|all| Vec::from_iter(all.results.iter().map(|one| one.code)))
                }),
            )
        }
        Action::ExplainAccess => {
            let id = format!("spiffe://example.org/{OTHERS}/web");
            let target = Some(cluster::explain_access_request::Target::SpiffeId(id));
            response_text(
                cluster
                    .explain_access(by!(cluster::ExplainAccessRequest { target }))
                    .await,
            )
        }
        Action::FindEntries => {
            let asked = cluster::FindEntriesRequest::default();
            response_text(cluster.find_entries(by!(asked)).await)
        }
        Action::FindAgents => {
            let asked = cluster::FindAgentsRequest::default();
            response_text(cluster.find_agents(by!(asked)).await)
        }
        Action::CountIssuances => {
            let asked = cluster::CountIssuancesRequest {
                since_ms: 0,
                bucket_seconds: 60,
                buckets: 1,
            };
            response_text(cluster.count_issuances(by!(asked)).await)
        }
        Action::PreviewRestore => {
            let asked = cluster::ConfirmRestoreRequest::default();
            response_text(cluster.preview_restore(by!(asked)).await)
        }
        Action::ListJoinTokens => {
            let asked = cluster::ListJoinTokensRequest::default();
            response_text(cluster.list_join_tokens(by!(asked)).await)
        }
        Action::RevokeJoinToken => {
            let asked = cluster::RevokeJoinTokenRequest {
                token_sha256: vec![0x5a; 32],
            };
            response_text(cluster.revoke_join_token(by!(asked)).await)
        }
        Action::ListClassicalCallers => {
            let asked = cluster::ListClassicalCallersRequest {};
            response_text(cluster.list_classical_callers(by!(asked)).await)
        }
        Action::ListExpiring => {
            let asked = cluster::ListExpiringRequest::default();
            response_text(cluster.list_expiring(by!(asked)).await)
        }
        Action::GetGovernance => {
            response_text(governance.get_status(by!(wire::GetStatusRequest {})).await)
        }
        Action::PutGrant => {
            let grant = Some(grant(9, &["a:b"], Role::Auditor, "/"));
            response_text(
                governance
                    .put_grant(by!(wire::PutGrantRequest { grant }))
                    .await,
            )
        }
        Action::ListGrants => {
            let asked = wire::ListGrantsRequest::default();
            response_text(governance.list_grants(by!(asked)).await)
        }
        Action::EndGrant => {
            let id = id_from_byte(AUDITOR);
            response_text(
                governance
                    .end_grant(by!(wire::EndGrantRequest { id }))
                    .await,
            )
        }
        Action::ListOperators => {
            let asked = wire::ListOperatorsRequest::default();
            response_text(governance.list_operators(by!(asked)).await)
        }
        Action::SuspendOperator => {
            let id = id_from_byte(AUDITOR);
            let asked = wire::SuspendOperatorRequest { id };
            response_text(governance.suspend_operator(by!(asked)).await)
        }
        Action::ResumeOperator => {
            let id = id_from_byte(AUDITOR);
            let asked = wire::ResumeOperatorRequest { id };
            response_text(governance.resume_operator(by!(asked)).await)
        }
        Action::ListNames => {
            response_text(signing.list_names(by!(signin::ListNamesRequest {})).await)
        }
        Action::EraseName => {
            let operator_id = id_from_byte(AUDITOR);
            let asked = signin::EraseNameRequest { operator_id };
            response_text(signing.erase_name(by!(asked)).await)
        }
        Action::CreateKey => {
            let asked = signin::CreateKeyRequest {
                label: "own".to_owned(),
                life_seconds: 3_600,
            };
            response_text(signing.create_key(by!(asked)).await)
        }
        Action::ListKeys => response_text(signing.list_keys(by!(signin::ListKeysRequest {})).await),
        Action::RotateKey => {
            let asked = signin::RotateKeyRequest::default();
            response_text(signing.rotate_key(by!(asked)).await)
        }
        Action::RevokeKey => {
            let asked = signin::RevokeKeyRequest::default();
            response_text(signing.revoke_key(by!(asked)).await)
        }
        _ => return Box::pin(ask_about_others(world, operator, action)).await,
    })
}

/// The same for other trust domains, authorities and machines, which are no tenant's.
async fn ask_about_others(
    world: &World,
    operator: u8,
    action: Action,
) -> Option<Result<String, Code>> {
    let parts = &world.server;
    let (bundle, domain) = (
        parts.services.bundle.clone(),
        parts.services.trust_domain.clone(),
    );
    let authority = parts.services.local_authority.clone();
    let federation = parts.services.federation.clone();
    let kubernetes = parts.services.kubernetes.clone();
    let nodes = parts.services.nodes.clone();
    macro_rules! response_text {
        ($service:ident.$method:ident($message:ty)) => {
            response_text(
                $service
                    .$method(world.by(operator, <$message>::default()))
                    .await,
            )
        };
    }
    Some(match action {
        Action::CreateTpmEnrolments => {
            response_text!(nodes.create_tpm_enrolments(node::CreateTpmEnrolmentsRequest))
        }
        Action::ConnectKubernetesCluster => {
            response_text!(kubernetes.connect_cluster(k8s::ConnectClusterRequest))
        }
        Action::ListKubernetesClusters => {
            response_text!(kubernetes.list_clusters(k8s::ListClustersRequest))
        }
        Action::DeleteKubernetesCluster => {
            response_text!(kubernetes.delete_cluster(k8s::DeleteClusterRequest))
        }
        Action::GetTpmEnrolment => {
            response_text!(nodes.get_tpm_enrolment(node::GetTpmEnrolmentRequest))
        }
        Action::ListTpmEnrolments => {
            response_text!(nodes.list_tpm_enrolments(node::ListTpmEnrolmentsRequest))
        }
        Action::DeleteTpmEnrolment => {
            response_text!(nodes.delete_tpm_enrolment(node::DeleteTpmEnrolmentRequest))
        }
        Action::ReadmitInstance => {
            response_text!(nodes.readmit_instance(node::ReadmitInstanceRequest))
        }
        Action::AppendBundle => response_text!(bundle.append_bundle(bundles::AppendBundleRequest)),
        Action::BatchCreateFederatedBundle => {
            response_text!(
                bundle.batch_create_federated_bundle(bundles::BatchCreateFederatedBundleRequest)
            )
        }
        Action::BatchUpdateFederatedBundle => {
            response_text!(
                bundle.batch_update_federated_bundle(bundles::BatchUpdateFederatedBundleRequest)
            )
        }
        Action::BatchSetFederatedBundle => {
            response_text!(
                bundle.batch_set_federated_bundle(bundles::BatchSetFederatedBundleRequest)
            )
        }
        Action::BatchDeleteFederatedBundle => {
            response_text!(
                bundle.batch_delete_federated_bundle(bundles::BatchDeleteFederatedBundleRequest)
            )
        }
        Action::ListFederationRelationships => {
            response_text!(
                domain.list_federation_relationships(domains::ListFederationRelationshipsRequest)
            )
        }
        Action::GetFederationRelationship => {
            response_text!(
                domain.get_federation_relationship(domains::GetFederationRelationshipRequest)
            )
        }
        Action::BatchCreateFederationRelationship => {
            response_text!(domain.batch_create_federation_relationship(
                domains::BatchCreateFederationRelationshipRequest
            ))
        }
        Action::BatchUpdateFederationRelationship => {
            response_text!(domain.batch_update_federation_relationship(
                domains::BatchUpdateFederationRelationshipRequest
            ))
        }
        Action::BatchDeleteFederationRelationship => {
            response_text!(domain.batch_delete_federation_relationship(
                domains::BatchDeleteFederationRelationshipRequest
            ))
        }
        Action::RefreshBundle => {
            response_text!(domain.refresh_bundle(domains::RefreshBundleRequest))
        }
        Action::GetJwtAuthorityState => {
            response_text!(
                authority.get_jwt_authority_state(authorities::GetJwtAuthorityStateRequest)
            )
        }
        Action::GetX509AuthorityState => {
            response_text!(
                authority.get_x509_authority_state(authorities::GetX509AuthorityStateRequest)
            )
        }
        Action::GetInvitation => {
            response_text!(federation.get_invitation(federation::GetInvitationRequest))
        }
        Action::ListFederatedDomains => {
            response_text!(federation.list_domains(federation::ListDomainsRequest))
        }
        Action::RemoveFederatedDomain => {
            response_text!(federation.remove_domain(federation::RemoveDomainRequest))
        }
        _ => return ask_of_compliance(world, operator, action).await,
    })
}

/// The same for reports, reviews and incidents.
async fn ask_of_compliance(
    world: &World,
    operator: u8,
    action: Action,
) -> Option<Result<String, Code>> {
    let service = world.server.services.compliance.clone();
    macro_rules! by {
        ($message:expr) => {
            world.by(operator, $message)
        };
    }
    Some(match action {
        Action::RecordReport => {
            let asked = compliance::RecordReportRequest {
                kind: "soc2".to_owned(),
                sha256: vec![1; 32],
            };
            response_text(service.record_report(by!(asked)).await)
        }
        Action::ConfirmGrant => {
            let asked = compliance::ConfirmGrantRequest {
                id: id_from_byte(AUDITOR),
                review_by_ms: i64::MAX,
            };
            response_text(service.confirm_grant(by!(asked)).await)
        }
        Action::OpenIncident => {
            let asked = compliance::OpenIncidentRequest::default();
            response_text(service.open_incident(by!(asked)).await)
        }
        Action::ChangeIncident => {
            let asked = compliance::ChangeIncidentRequest::default();
            response_text(service.change_incident(by!(asked)).await)
        }
        Action::ListIncidents => {
            let asked = compliance::ListIncidentsRequest::default();
            response_text(service.list_incidents(by!(asked)).await)
        }
        _ => return ask_of_approvals(world, operator, action).await,
    })
}

/// The same for approvals and issuers of tokens.
async fn ask_of_approvals(
    world: &World,
    operator: u8,
    action: Action,
) -> Option<Result<String, Code>> {
    let approvals = world.server.services.approvals.clone();
    let exchange = world.server.services.exchange.clone();
    let id = id_from_byte(AUDITOR);
    macro_rules! response_text {
        ($service:ident.$method:ident($message:expr)) => {
            response_text($service.$method(world.by(operator, $message)).await)
        };
    }
    Some(match action {
        Action::GetApprovalRule => response_text!(approvals.get_rule(approval::GetRuleRequest {})),
        Action::ChangeApprovalRule => {
            response_text!(approvals.change_rule(approval::ChangeRuleRequest::default()))
        }
        Action::ListRequests => {
            response_text!(approvals.list_requests(approval::ListRequestsRequest::default()))
        }
        Action::CheckRequests => {
            response_text!(approvals.check_requests(approval::CheckRequestsRequest::default()))
        }
        Action::GetRequest => {
            response_text!(approvals.get_request(approval::GetRequestRequest { id }))
        }
        Action::ApproveRequest => {
            let asked = approval::ApproveRequest {
                id,
                ..approval::ApproveRequest::default()
            };
            response_text!(approvals.approve(asked))
        }
        Action::DenyRequest => response_text!(approvals.deny(approval::DenyRequest { id })),
        // It only asks, and nobody is asked while approvals are off.
        Action::Elevate => {
            let asked = approval::ElevateRequest::default();
            let refused = response_text!(approvals.elevate(asked));
            assert!(refused.is_err());
            Err(Code::PermissionDenied)
        }
        Action::AddAuthenticator => {
            response_text!(
                approvals.add_authenticator(approval::AddAuthenticatorRequest::default())
            )
        }
        Action::ListAuthenticators => {
            response_text!(approvals.list_authenticators(approval::ListAuthenticatorsRequest {}))
        }
        Action::WithdrawAuthenticator => {
            let asked = approval::WithdrawAuthenticatorRequest { id };
            response_text!(approvals.withdraw_authenticator(asked))
        }
        Action::GetPolicy => response_text!(approvals.get_policy(approval::GetPolicyRequest {})),
        Action::ChangePolicy => {
            response_text!(approvals.change_policy(approval::ChangePolicyRequest::default()))
        }
        Action::PutIssuer => {
            response_text!(exchange.put_issuer(exchanges::PutIssuerRequest::default()))
        }
        Action::RemoveIssuer => {
            response_text!(exchange.remove_issuer(exchanges::RemoveIssuerRequest::default()))
        }
        Action::ListIssuers => {
            response_text!(exchange.list_issuers(exchanges::ListIssuersRequest {}))
        }
        Action::CreateDelegation => {
            let asked = exchanges::CreateDelegationRequest {
                program: spiffe_id_text(&format!("/{OTHERS}/web")),
                audience: "https://api.example.org".to_owned(),
                ..Default::default()
            };
            response_text!(exchange.create_delegation(asked))
        }
        Action::ListDelegations => {
            response_text!(exchange.list_delegations(exchanges::ListDelegationsRequest {}))
        }
        Action::EndDelegation => {
            let asked = exchanges::EndDelegationRequest {
                program: spiffe_id_text(&format!("/{OTHERS}/web")),
                audience: String::new(),
            };
            response_text!(exchange.end_delegation(asked))
        }
        _ => return ask_for_secrets(world, operator, action).await,
    })
}

/// The same for secrets.
async fn ask_for_secrets(
    world: &World,
    operator: u8,
    action: Action,
) -> Option<Result<String, Code>> {
    let service = world.server.services.secrets.clone();
    let (name, entry_id) = (format!("{OTHERS}-key"), "web".to_owned());
    macro_rules! response_text {
        ($method:ident($message:expr)) => {
            response_text(service.$method(world.by(operator, $message)).await)
        };
    }
    Some(match action {
        Action::CreateSecret => {
            let asked = secrets::CreateSecretRequest {
                name,
                scope: format!("/{OTHERS}"),
                value: b"s".to_vec(),
                ..secrets::CreateSecretRequest::default()
            };
            response_text!(create_secret(asked))
        }
        Action::UpdateSecret => {
            let asked = secrets::UpdateSecretRequest {
                name,
                value: Some(b"s".to_vec()),
                ..secrets::UpdateSecretRequest::default()
            };
            response_text!(update_secret(asked))
        }
        Action::DeleteSecret => {
            response_text!(delete_secret(secrets::DeleteSecretRequest { name }))
        }
        Action::ListSecrets => response_text!(list_secrets(secrets::ListSecretsRequest {})),
        Action::AllowEntry => {
            response_text!(allow_entry(secrets::AllowEntryRequest { name, entry_id }))
        }
        Action::WithdrawEntry => {
            response_text!(withdraw_entry(secrets::WithdrawEntryRequest {
                name,
                entry_id
            }))
        }
        _ => return None,
    })
}

fn item_codes<T>(items: &[T], status: impl Fn(&T) -> &Option<types::Status>) -> Vec<i32> {
    let codes = items.iter().map(|one| status(one).as_ref().unwrap().code);
    codes.collect()
}

#[tokio::test(start_paused = true)]
async fn a_tenant_reaches_nothing_of_others_by_any_method() {
    let world = World::new().await;
    let mut answered = BTreeSet::new();
    for action in Action::ALL {
        let Some(answer) = Box::pin(ask(&world, ACME, *action)).await else {
            assert_eq!(
                action.permission(),
                None,
                "{} is not asked here",
                action.name()
            );
            continue;
        };
        match answer {
            Ok(text) => {
                assert!(!text.contains(OTHERS), "{}: {text}", action.name());
                answered.insert(action.name());
            }
            Err(code) => {
                let refused = [Code::PermissionDenied, Code::NotFound];
                assert!(refused.contains(&code), "{}: {code:?}", action.name());
            }
        }
    }
    // It works for what is the tenant's own, or nothing is shown by this.
    for action in [
        Action::ListAgents,
        Action::ListEntries,
        Action::TailAudit,
        Action::SearchAudit,
        Action::LocateAgents,
        Action::ExplainEntries,
        Action::FindEntries,
        Action::FindAgents,
        Action::ListExpiring,
    ] {
        assert!(answered.contains(action.name()));
        let own = Box::pin(ask(&world, ACME, action)).await.unwrap().unwrap();
        assert!(own.contains("acme"), "{}: {own}", action.name());
        let all = Box::pin(ask(&world, AUDITOR, action))
            .await
            .unwrap()
            .unwrap();
        assert!(all.contains(OTHERS), "{}: {all}", action.name());
    }
    let still = world
        .server
        .consensus
        .read(|state| state.entry(&"umbrella-web".parse().unwrap()).cloned());
    assert_eq!(still.unwrap().hint, "");
}

#[tokio::test(start_paused = true)]
async fn what_is_hidden_is_answered_like_what_does_not_exist() {
    let world = World::new().await;
    let service = world.server.services.entry.clone();
    let get = async |id: &str| {
        let asked = entries::GetEntryRequest {
            id: id.to_owned(),
            output_mask: None,
        };
        let refused = service.get_entry(world.by(ACME, asked)).await.unwrap_err();
        (refused.code(), refused.message().replace(id, "ID"))
    };
    assert_eq!(get("umbrella-web").await, get("no-such-entry").await);

    // Filters, counts and page tokens of others find nothing.
    let parent = "spiffe://example.org/umbrella/node".parse().unwrap();
    let list = async |by_parent: Option<&SpiffeId>, page_token: &str| {
        let filter = entries::list_entries_request::Filter {
            by_parent_id: by_parent.map(Into::into),
            ..Default::default()
        };
        let asked = entries::ListEntriesRequest {
            filter: Some(filter),
            page_token: page_token.to_owned(),
            ..Default::default()
        };
        let listed = service.list_entries(world.by(ACME, asked)).await.unwrap();
        listed.into_inner().entries.len()
    };
    assert_eq!(list(Some(&parent), "").await, 0);
    assert_eq!(list(None, "").await, 2);
    assert_eq!(list(None, "umbrella-node").await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_suspended_operator_is_out_within_a_second() {
    let world = World::new().await;
    let audit = world.server.services.audit.clone();
    let follow = || audit::TailRequest {
        follow: true,
        ..Default::default()
    };
    for (operator, ends_by) in [(ACME, "suspension"), (AUDITOR, "grant")] {
        let opened = audit.tail(world.by(operator, follow())).await.unwrap();
        let mut stream = opened.into_inner();
        // What there is already; then nothing happens for a while.
        while let Ok(chunk) = tokio::time::timeout(Duration::from_secs(5), stream.next()).await {
            chunk.unwrap().unwrap();
        }
        if ends_by == "grant" {
            let id = id_from_byte(operator);
            let service = world.server.services.governance.clone();
            let ended = service.end_grant(local_request(wire::EndGrantRequest { id }));
            ended.await.unwrap();
        } else {
            world.suspend(operator).await;
        }
        let ended = async {
            loop {
                if let Err(status) = stream.next().await.expect("a stream ends with a reason") {
                    return status;
                }
            }
        };
        let ended = tokio::time::timeout(Duration::from_secs(1), ended).await;
        let ended = ended.expect("it ends within a second");
        assert_eq!(ended.code(), Code::PermissionDenied, "{ended}");
        let refused = audit.tail(world.by(operator, follow())).await;
        assert_eq!(refused.err().unwrap().code(), Code::PermissionDenied);
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_stream_ends_with_the_session() {
    let world = World::new().await;
    let audit = world.server.services.audit.clone();
    let asked = audit::TailRequest {
        follow: true,
        from_end: true,
        ..Default::default()
    };
    let mut stream = audit
        .tail(world.by(ACME, asked))
        .await
        .unwrap()
        .into_inner();
    let ended = tokio::time::timeout(Duration::from_secs(3_601), stream.next()).await;
    let ended = ended
        .expect("nobody has to write a leaf")
        .unwrap()
        .unwrap_err();
    assert_eq!(ended.code(), Code::PermissionDenied, "{ended}");
}

#[tokio::test(start_paused = true)]
async fn spires_clients_and_admins_by_entry_notice_nothing() {
    let fixture = Box::pin(TestServer::issuing(false)).await;
    let admin = Entry {
        admin: true,
        ..entry("ops", "/nowhere", "/ops", &["unix:uid:0"])
    };
    create(&fixture, vec![admin]).await;
    let (ops, web) = (mint(&fixture, "/ops").await, mint(&fixture, "/web").await);
    let service = fixture.services.entry.clone();
    let answers = async || {
        let mut answers = Vec::new();
        for chain in [&ops, &web] {
            let asked = entries::ListEntriesRequest::default();
            let listed = service.list_entries(request_with_chain(asked, chain)).await;
            answers.push(listed.map(Response::into_inner).map_err(|e| e.code()));
        }
        answers
    };
    let before = answers().await;
    assert!(before[0].is_ok());
    assert_eq!(before[1], Err(Code::PermissionDenied));
    let format = FORMAT_NEWEST;
    let raise = command::Body::RaiseFormat(RaiseFormat { format });
    fixture.apply(raise).await;
    assert_eq!(answers().await, before);
    enable(&fixture).await;
    assert_eq!(answers().await, before);
}

#[tokio::test(start_paused = true)]
async fn governance_is_enabled_locally_and_reports_its_status() {
    let world = World::new().await;
    let service = world.server.services.governance.clone();
    let first = Some(grant(7, &["a:b"], Role::Admin, "/"));
    let asked = wire::EnableRequest { first };
    let refused = service.enable(world.by(AUDITOR, asked.clone())).await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
    let again = service.enable(local_request(asked)).await.unwrap_err();
    assert!(again.message().starts_with("MM-1206"), "{again}");
    world.suspend(ACME).await;
    let status = service.get_status(world.by(AUDITOR, wire::GetStatusRequest {}));
    let status = status.await.unwrap().into_inner();
    assert!(status.governed_since_ms > 0);
    assert_eq!((status.grants, status.lapsed_grants), (3, 0));
    assert_eq!((status.operators, status.suspended_operators), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn an_auditor_neither_starts_an_unseal_check_nor_sees_an_old_result() {
    use mintmark_proto::header::{CHECK_UNSEAL_HEADER, PROBE_COMMIT_HEADER};
    let world = World::new().await;
    let service = world.server.services.cluster.clone();
    for (mut request, expected) in [
        (local_request(cluster::GetStatusRequest {}), true),
        (world.by(AUDITOR, cluster::GetStatusRequest {}), false),
    ] {
        for header in [CHECK_UNSEAL_HEADER, PROBE_COMMIT_HEADER] {
            request
                .metadata_mut()
                .insert(header, "true".parse().unwrap());
        }
        let mut status = service.get_status(request).await.unwrap().into_inner();
        let health = status.members.remove(0).health.unwrap();
        assert_eq!(health.unseal_check.is_some(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn an_auditor_may_probe_a_commit_and_nothing_is_written_unless_requested() {
    let world = World::new().await;
    let service = world.server.services.cluster.clone();
    let status = async |is_probing: bool| {
        let mut request = world.by(AUDITOR, cluster::GetStatusRequest {});
        if is_probing {
            let header = mintmark_proto::header::PROBE_COMMIT_HEADER;
            let value = tonic::metadata::MetadataValue::from_static("true");
            request.metadata_mut().insert(header, value);
        }
        service.get_status(request).await.unwrap().into_inner()
    };
    let (before, again) = (status(false).await, status(false).await);
    assert_eq!(again.commit_probe, None);
    assert_eq!(again.last_log_index, before.last_log_index);
    let probed = status(true).await;
    assert!(probed.commit_probe.unwrap().committed);
    assert_eq!(probed.audit_size, before.audit_size);
}

#[tokio::test(start_paused = true)]
async fn lists_come_in_pages() {
    let world = World::new().await;
    let service = world.server.services.governance.clone();
    let mut seen = Vec::new();
    let mut page_token = String::new();
    loop {
        let page_size = 2;
        let asked = wire::ListGrantsRequest {
            page_size,
            page_token,
        };
        let page = service
            .list_grants(local_request(asked))
            .await
            .unwrap()
            .into_inner();
        assert!(page.grants.len() <= 2);
        seen.extend(page.grants.into_iter().map(|grant| grant.id));
        page_token = page.next_page_token;
        if page_token.is_empty() {
            break;
        }
    }
    assert_eq!(seen, [1, 2, 0xff].map(id_from_byte));
}

#[tokio::test(start_paused = true)]
async fn a_tenant_sees_only_its_own_part_of_the_paths_to_an_identity() {
    let world = World::new().await;
    let intruder = entry("x", "/umbrella/node", "/acme/node", &["unix:uid:2"]);
    create(&world.server, vec![intruder]).await;
    let service = world.server.services.cluster.clone();
    let explain = async |operator| {
        let id = "spiffe://example.org/acme/web".to_owned();
        let target = Some(cluster::explain_access_request::Target::SpiffeId(id));
        let request = world.by(operator, cluster::ExplainAccessRequest { target });
        service.explain_access(request).await.unwrap().into_inner()
    };
    let kinds = |response: &cluster::ExplainAccessResponse| {
        let steps = |path: &cluster::AccessPath| {
            Vec::from_iter(path.steps.iter().map(|step| step.kind.clone())).join(" ")
        };
        Vec::from_iter(response.paths.iter().map(steps))
    };
    let all = explain(AUDITOR).await;
    assert_eq!(
        kinds(&all),
        ["agent node-alias entry", "agent node-alias entry entry"]
    );
    assert!(!all.incomplete);
    let own = explain(ACME).await;
    assert_eq!(kinds(&own), ["agent node-alias entry", "hidden entry"]);
    assert!(
        own.incomplete && !format!("{own:?}").contains(OTHERS),
        "{own:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_command_that_an_older_format_would_misjudge_is_not_proposed() {
    let server = TestServer::new().await;
    let format = mintmark_state::FORMAT_GUARDS - 1;
    let raise = command::Body::RaiseFormat(RaiseFormat { format });
    server.apply(raise).await;
    enable(&server).await;
    let tenant = grant(1, &["group:racks"], Role::Tenant, "/spire-exchange");
    put(&server, tenant).await;
    sign_in(&server, ACME, "group:racks").await;
    let tool = Entry {
        admin: true,
        ..entry("tool", "/spire/agent/x509pop/7", "/tool", &["unix:uid:1"])
    };
    create(&server, vec![tool]).await;
    let assign = async |path| {
        let entries = vec![entry("own", "/spire-exchange/box", path, &["unix:uid:1"])];
        let body = command::Body::CreateEntries(CreateEntries { entries });
        let guard = &server.guard;
        guard
            .propose(proposer(operator_actor(ACME)), body, None)
            .await
    };
    let refused = Status::from(assign("/spire-exchange/7").await.unwrap_err());
    assert!(refused.message().contains("MM-1219"), "{refused}");
    let accepted = assign("/spire-exchange/8").await.unwrap();
    assert_eq!(accepted.result.items[0].detail, "");
}
