//! Errors that prevent issuing a certificate to a proxy.

use std::time::Duration;

use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_signer::issuance::IssueError;
use thiserror::Error;

use crate::settings::ServiceAccount;

/// A rejected request. Proxies log the message and retry.
#[derive(Debug, Error)]
pub enum ProxyError {
    #[error("{field} {problem}")]
    Invalid {
        field: &'static str,
        problem: String,
    },
    #[error(
        "Istio proxies of the cluster {0:?} are not served: set Istio's multiCluster.clusterName to the cluster's name \
         in Mintmark, and list that name in the servers' istio.clusters"
    )]
    UnknownCluster(String),
    #[error("the service account token was rejected: {0}")]
    Token(&'static str),
    #[error("the Kubernetes API of cluster {cluster:?} {problem}")]
    ApiUnavailable {
        cluster: String,
        problem: &'static str,
    },
    #[error("too many requests; wait {} ms", .0.as_millis())]
    RateLimited(Duration),
    #[error(
        "the service account {0} may request only its own identity: if it is ztunnel's, add it to the cluster's \
         node_accounts on the servers"
    )]
    NotNodeProxy(ServiceAccount),
    #[error("no pod with the service account {account} runs on the caller's node {node}")]
    NotOnNode {
        account: ServiceAccount,
        node: String,
    },
    #[error(
        "no entry assigns {0} to the pod on this node: create a ClusterSPIFFEID or an entry with exactly this \
         ID, and check that the node's agent is not banned and that the cluster may use the ID"
    )]
    NoEntry(SpiffeId),
    #[error(transparent)]
    Issue(#[from] IssueError),
}

impl ProxyError {
    pub(crate) fn invalid(field: &'static str, problem: impl Into<String>) -> Self {
        let problem = problem.into();
        Self::Invalid { field, problem }
    }

    /// Returns true if the caller failed to authenticate. These failures count towards the limit for the caller's
    /// address.
    #[must_use]
    pub fn is_failed_authentication(&self) -> bool {
        matches!(self, Self::UnknownCluster(_) | Self::Token(_))
    }
}
