//! Verifies the Kubernetes API's responses about a token.
//!
//! Verification is a pure function of the responses and the configuration. It does not trust any claims made by the
//! node.

use mintmark_identity::selector::Selectors;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_k8s::pod::Pod;
use serde::Deserialize;

use super::METHOD;
use super::objects::{Node, ReviewStatus, as_url_path_segment};
use super::settings::{ClusterSettings, UID_TEMPLATE_VARIABLE};
use crate::{AttestationError, NodeEvidence, Verified, selector};

/// The API responses for one token.
#[derive(Deserialize)]
pub struct KubernetesResponses {
    pub review: ReviewStatus,
    /// The pod that the token is bound to.
    pub pod: Pod,
    /// The node that the pod runs on.
    pub node: Node,
}

/// The pod and service account that a token belongs to.
pub(super) struct AgentPod<'a> {
    pub namespace: &'a str,
    pub account: &'a str,
    pub pod_name: &'a str,
    pub pod_uid: &'a str,
}

impl ClusterSettings {
    /// Returns the token's pod if the token is authenticated, has one of our audiences and belongs to an allowed
    /// service account.
    pub(super) fn token_owner<'a>(
        &self,
        review: &'a ReviewStatus,
    ) -> Result<AgentPod<'a>, AttestationError> {
        // An API server that does not support audiences accepts tokens for any audience and returns an empty audience
        // list.
        let is_ours = |one| self.audiences.contains(one);
        if !review.authenticated || !review.audiences.iter().any(is_ours) {
            let audiences = self.audiences.join(", ");
            return Err(self.refusal_error(&format!(
                "cannot confirm that the token's audience is {audiences}"
            )));
        }
        let account = review.user.service_account();
        let (namespace, account) = account
            .ok_or_else(|| self.refusal_error("the token does not belong to a service account"))?;
        let full_name = format!("{namespace}:{account}");
        if !self.service_accounts.contains(&full_name) {
            return Err(self.refusal_error(&format!(
                "the service account {full_name} is not allowed: add it to the cluster's service_accounts on the \
                 server, or run the agent under an allowed account"
            )));
        }
        let pod = review.user.pod();
        let (pod_name, pod_uid) = pod.ok_or_else(|| {
            self.refusal_error(
                "the token is not bound to a pod: mount a projected token, as described in \
                 `mintmark help node-attestation`",
            )
        })?;
        Ok(AgentPod {
            namespace,
            account,
            pod_name,
            pod_uid,
        })
    }

    pub(super) fn node_name<'a>(&self, pod: &'a Pod) -> Result<&'a str, AttestationError> {
        as_url_path_segment(&pod.spec.node_name)
            .ok_or_else(|| self.refusal_error("the pod is not scheduled on a node yet"))
    }

    /// Derives the node's identity and selectors from the responses.
    ///
    /// # Errors
    /// Fails if the responses do not identify the node of an allowed agent.
    pub fn verify_responses(
        &self,
        trust_domain: &TrustDomain,
        token: &str,
        responses: &KubernetesResponses,
    ) -> Result<Verified<NodeEvidence>, AttestationError> {
        let KubernetesResponses { review, pod, node } = responses;
        let agent = self.token_owner(review)?;
        // The pod may have been replaced by a new pod with the same name.
        if pod.metadata.uid != agent.pod_uid {
            return Err(self.refusal_error(
                "the pod was deleted: the agent that replaces it has its own token",
            ));
        }
        let facts = [
            ("cluster", self.name.as_str()),
            ("agent_ns", agent.namespace),
            ("agent_sa", agent.account),
            ("agent_pod_name", agent.pod_name),
            ("agent_pod_uid", agent.pod_uid),
            ("agent_node_ip", &pod.status.host_ip),
            ("agent_node_name", self.node_name(pod)?),
            ("agent_node_uid", &node.metadata.uid),
        ];
        let mut selectors = Selectors::new();
        for (name, value) in facts.into_iter().filter(|(_, value)| !value.is_empty()) {
            selectors.insert(selector(METHOD, &[name, value])?);
        }
        let labels = [
            ("agent_node_label", &node.metadata, &self.node_labels),
            ("agent_pod_label", &pod.metadata, &self.pod_labels),
        ];
        for (name, metadata, wanted) in labels {
            let labels = metadata.labels.iter();
            for (key, value) in labels.filter(|(key, _)| wanted.contains(*key)) {
                selectors.insert(selector(METHOD, &[name, key, value])?);
            }
        }
        let uid = if self.use_pod_uid {
            agent.pod_uid
        } else {
            &node.metadata.uid
        };
        let agent_id = self
            .agent_path_template
            .agent_id(trust_domain, &[(UID_TEMPLATE_VARIABLE, uid)])?;
        let token = token.as_bytes();
        Ok(Verified::repeatable(METHOD, agent_id, selectors, token))
    }

    pub(super) fn refusal_error(&self, problem: &str) -> AttestationError {
        AttestationError::Refused(format!("cluster {:?}: {problem}", self.name))
    }
}
