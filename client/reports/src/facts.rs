//! Collects the cluster's current state for reports.
//!
//! A caller with a scoped role receives no facts from outside that scope, and the report states this.

use std::collections::BTreeMap;

use mintmark_client::BoxFuture;
use mintmark_client::connect::{RESPONSE_BYTES_MAX, send_request};
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_client::grants::list_grants;
use mintmark_client::operators::list_operators;
use mintmark_governance::grant::Grant;
use mintmark_governance::operator::Operator;
use mintmark_proto::mintmark::approval::v1::approvals_client::ApprovalsClient;
use mintmark_proto::mintmark::approval::v1::{ApprovalRule, GetRuleRequest};
use mintmark_proto::mintmark::cluster::v1 as cluster;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::compliance::v1 as compliance;
use mintmark_proto::mintmark::compliance::v1::compliance_client::ComplianceClient;
use mintmark_proto::mintmark::governance::v1 as governance;
use mintmark_proto::mintmark::governance::v1::governance_client::GovernanceClient;
use mintmark_proto::mintmark::signin::v1 as signin;
use mintmark_proto::mintmark::signin::v1::sign_in_client::SignInClient;
use mintmark_proto::mintmark::state::v1 as state;
use tonic::Code;
use tonic::transport::Channel;

/// The caller and the facts visible to them.
#[derive(Debug)]
pub struct ClusterFacts {
    /// A SPIFFE ID, or `local`.
    pub caller: String,
    /// The caller's name at the identity provider, or empty.
    pub caller_name: String,
    pub roles: Vec<String>,
    /// `None` if the caller has only scoped access.
    pub cluster_wide: Option<ClusterWideFacts>,
}

/// Cluster-wide facts, which are not tied to a scope.
#[derive(Debug, Default)]
pub struct ClusterWideFacts {
    pub status: cluster::Status,
    pub governance: governance::GetStatusResponse,
    pub grants: Vec<Grant>,
    /// The approval rule for critical actions, or `None` if there is none.
    pub approval_rule: Option<ApprovalRule>,
    pub authorities: Vec<state::Authority>,
    /// Authorities that workloads trust, but whose keys belong to another CA.
    pub imported_authorities: Vec<state::Authority>,
    pub operators: Vec<Operator>,
    /// Users' names by operator ID.
    pub names: BTreeMap<String, String>,
    pub api_keys: Vec<signin::Key>,
    pub incidents: Vec<state::Incident>,
}

impl ClusterFacts {
    pub fn read(channel: &Channel) -> BoxFuture<'_, Result<Self, Failure>> {
        Box::pin(async move {
            let mut client = SignInClient::new(channel.clone());
            let response = client.who_am_i(signin::WhoAmIRequest {});
            let me = send_request("identify the caller", response).await?;
            let mut client = ClusterClient::new(channel.clone());
            let cluster_wide = match client.get_status(cluster::GetStatusRequest {}).await {
                Ok(status) => Some(ClusterWideFacts::read(channel, status.into_inner()).await?),
                Err(status) if status.code() == Code::PermissionDenied => None,
                Err(status) => {
                    return Err(Failure::from_status("read the cluster's status", &status));
                }
            };
            Ok(Self {
                caller: me.caller,
                caller_name: me.name,
                roles: me.roles,
                cluster_wide,
            })
        })
    }

    /// Describes what the report covers.
    pub fn describe_scope(&self) -> String {
        match &self.cluster_wide {
            Some(_) => "the whole cluster".to_owned(),
            None => format!(
                "only the objects visible to {} ({})",
                self.caller,
                self.roles.join(", ")
            ),
        }
    }
}

impl ClusterWideFacts {
    pub fn settings(&self) -> state::Settings {
        self.status.settings.clone().unwrap_or_default()
    }

    async fn read(channel: &Channel, status: cluster::Status) -> Result<Self, Failure> {
        let mut clusters = ClusterClient::new(channel.clone());
        let response = clusters.list_authorities(cluster::ListAuthoritiesRequest {});
        let listed = send_request("list the authorities", response).await?;
        let (imported_authorities, authorities) =
            listed.authorities.into_iter().partition(|one| one.foreign);
        let mut roles =
            GovernanceClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let response = roles.get_status(governance::GetStatusRequest {});
        let governance = send_request("read the status", response).await?;
        let grants = list_grants(&mut roles, Consistency::default()).await?;
        let operators = list_operators(&mut roles, Consistency::default()).await?;
        let mut approvals =
            ApprovalsClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let response = approvals.get_rule(GetRuleRequest {});
        let approval_rule = send_request("read the approval rule", response).await?.rule;
        let mut sign_in =
            SignInClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let response = sign_in.list_names(signin::ListNamesRequest {});
        let names = send_request("list the names of operators", response).await?;
        let response = sign_in.list_keys(signin::ListKeysRequest {});
        let api_keys = send_request("list the keys", response).await?.keys;
        let mut incidents =
            ComplianceClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let response = incidents.list_incidents(compliance::ListIncidentsRequest { number: 0 });
        let incidents = send_request("list incidents", response).await?.incidents;
        Ok(Self {
            status,
            governance,
            grants,
            approval_rule,
            authorities,
            imported_authorities,
            operators,
            names: names.names.into_iter().collect(),
            api_keys,
            incidents,
        })
    }
}
