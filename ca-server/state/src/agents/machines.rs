//! Extends a ban from one agent ID to the machine behind it.
//!
//! - The machine is derived from what an agent's record already contains, so bans from earlier releases are covered.
//! - Only verified evidence links two agents. Host names and a Kubernetes node's provider ID are the node's own claims.
//! - Every agent that a ban covers has its own banned record and audit event. The ban ends when all are evicted.

use std::collections::BTreeMap;

use mintmark_identity::selector::{Selector, Selectors};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::x509pop::is_certificate_selector;
use mintmark_proto::mintmark::raft::v1::AttestNode;
use mintmark_proto::mintmark::state::v1::AttestedNode;

use super::instances::instance_name;
use super::{AttestedAgents, node_selectors};
use crate::State;
use crate::core::apply_context::ApplyContext;
use crate::core::format::FORMAT_MACHINE_BANS;
use crate::core::refusals::{CommandRefusal, Decision};
use crate::governance::privilege::future_nodes::node_uid;

const UUID_LENGTH: usize = 36;

/// Returns the name that all agents of a machine share, or `None` if only its agent ID identifies it.
pub(super) fn machine_name(
    agent: &SpiffeId,
    instance: &str,
    selectors: &Selectors,
) -> Option<String> {
    let ec2 = |account: &str, id: &str| format!("ec2:{account}/{id}");
    if let Some(instance) = instance_name(instance) {
        // A role session does not name its region.
        let parts = instance
            .strip_prefix("aws_iid:")
            .and_then(|name| Some((name.split_once('/')?.0, name.rsplit_once('/')?.1)));
        return Some(parts.map_or_else(|| instance.to_owned(), |(account, id)| ec2(account, id)));
    }
    let path: Vec<_> = agent.path().split('/').skip(3).collect();
    match path[..] {
        ["aws_iam", account, _, session] if is_ec2_instance_id(session) => {
            Some(ec2(account, session))
        }
        ["aws_iam", ..] => pod_identity_prefix(agent).map(str::to_owned),
        ["k8s_psat", cluster, node] => Some(format!("k8s_psat:{cluster}/{node}")),
        ["k8s_psat", cluster, "pod", _] => {
            let node = selectors.iter().find_map(node_uid)?;
            Some(format!("k8s_psat:{cluster}/{node}"))
        }
        _ => selectors
            .iter()
            .find(|one| is_certificate_selector(one))
            .map(ToString::to_string),
    }
}

/// Whoever assumes a role can name the session after another machine, and several pods may share a Pod Identity prefix.
/// The ban of such an agent therefore refuses new agents, but spares those that are already attested.
fn is_role_session(agent: &SpiffeId) -> bool {
    agent.path().starts_with("/spire/agent/aws_iam/")
}

fn is_ec2_instance_id(session: &str) -> bool {
    let digits = session.strip_prefix("i-").unwrap_or_default();
    matches!(digits.len(), 8 | 17) && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns the ID of an EKS Pod Identity agent without the UUID, which changes with each refresh of its credentials.
///
/// AWS shortens the pod's name in `eks-CLUSTER-POD-UUID`, so several pods may share this prefix.
#[must_use]
pub fn pod_identity_prefix(agent: &SpiffeId) -> Option<&str> {
    let (_, session) = agent
        .path()
        .strip_prefix("/spire/agent/aws_iam/")?
        .rsplit_once('/')?;
    let (name, uuid) = session.split_at_checked(session.len().checked_sub(UUID_LENGTH)?)?;
    let is_uuid = uuid.bytes().enumerate().all(|(at, byte)| match at {
        8 | 13 | 18 | 23 => byte == b'-',
        _ => byte.is_ascii_hexdigit(),
    });
    let prefix = agent.as_str().strip_suffix(uuid);
    prefix.filter(|_| is_uuid && name.starts_with("eks-"))
}

fn has_any_key(record: &AttestedNode, keys: [&[u8]; 2]) -> bool {
    let known = [
        record.key_spki_sha256.as_slice(),
        &record.pending_key_spki_sha256,
    ];
    keys.iter()
        .any(|key| !key.is_empty() && known.contains(key))
}

impl AttestedAgents {
    fn of_machine(&self, name: Option<String>) -> impl Iterator<Item = (&SpiffeId, &AttestedNode)> {
        let ids = self.by_machine.get(&name.unwrap_or_default());
        ids.filter_map(|id| Some((id, &self.get(id)?.record)))
    }
}

impl State {
    /// Returns the agents that have the same machine or [`pod_identity_prefix`] as this one, which needs no record.
    /// They include the agents that its Kubernetes node had before it registered again.
    pub fn agents_of_same_machine(
        &self,
        agent: &SpiffeId,
    ) -> impl Iterator<Item = (&SpiffeId, &AttestedNode)> + use<'_> {
        let (instance, selectors) = match self.nodes.get(agent) {
            Some(node) => (node.record.instance.as_str(), &node.selectors),
            None => ("", &Selectors::new()),
        };
        let earlier = self
            .agents_with_same_node_name(agent, selectors)
            .filter(|(_, record)| record.node_replaced);
        let current = self
            .nodes
            .of_machine(machine_name(agent, instance, selectors));
        current
            .chain(earlier)
            .collect::<BTreeMap<_, _>>()
            .into_iter()
    }

    /// Returns a banned agent of an earlier Kubernetes node with the same name, unless this node has already attested.
    fn banned_predecessor(&self, agent: &SpiffeId, selectors: &Selectors) -> Option<&SpiffeId> {
        let (banned, _) = self
            .agents_with_same_node_name(agent, selectors)
            .find(|(_, record)| record.banned)?;
        let mut attested = self.nodes.of_machine(machine_name(agent, "", selectors));
        attested.next().is_none().then_some(banned)
    }

    /// Returns the banned agent of a Kubernetes node. With `use_pod_uid`, its ID differs from the node's.
    #[must_use]
    pub fn banned_agent_of_node<'a>(
        &'a self,
        node: &'a SpiffeId,
        selectors: &Selectors,
    ) -> Option<&'a SpiffeId> {
        if self.agent_record(node).is_some_and(|record| record.banned) {
            return Some(node);
        }
        let mut agents = self.nodes.of_machine(machine_name(node, "", selectors));
        match agents.find(|(_, record)| record.banned) {
            Some((agent, _)) => (self.format_version() >= FORMAT_MACHINE_BANS).then_some(agent),
            None => self.banned_predecessor(node, selectors),
        }
    }

    /// Returns the ID to record an attestation under. A Pod Identity agent that has proved possession of its key keeps
    /// the ID of its first session, so that a ban of the listed ID reaches the running agent.
    #[must_use]
    pub fn stable_agent_id(&self, attested: &SpiffeId, proven_keys: [&[u8]; 2]) -> SpiffeId {
        let known = self
            .nodes
            .of_machine(pod_identity_prefix(attested).map(str::to_owned));
        let own = known.filter(|(_, record)| has_any_key(record, proven_keys));
        let own = own.max_by_key(|(_, record)| (record.banned, record.attested_at_ms));
        own.map_or(attested, |(id, _)| id).clone()
    }

    /// Returns true if a restore needs this selector to recognise the machine of a banned agent.
    #[must_use]
    pub fn is_machine_selector(&self, selector: &Selector) -> bool {
        is_certificate_selector(selector)
            || self.format_version() >= FORMAT_MACHINE_BANS && node_uid(selector).is_some()
    }

    pub(crate) fn check_machine_not_banned(&self, body: &AttestNode) -> Decision<()> {
        let agent = self.parse_agent_id(&body.agent_id)?;
        // Its key distinguishes a running agent from a banned pod with the same prefix.
        let keys = [body.csr_spki_sha256.as_slice(), &body.presented_key_sha256];
        let is_pod = pod_identity_prefix(&agent).is_some();
        let known = self.nodes.get_active(&agent);
        let is_attested = known.is_some_and(|node| !is_pod || has_any_key(&node.record, keys));
        if is_pod && is_attested {
            return Ok(());
        }
        let selectors = node_selectors(body)?;
        if let Some(banned) = self.banned_predecessor(&agent, &selectors) {
            return Err(CommandRefusal::node_name_banned(banned));
        }
        let name = machine_name(&agent, &body.instance, &selectors);
        match self
            .nodes
            .of_machine(name)
            .find(|(id, record)| record.banned && !(is_attested && is_role_session(id)))
        {
            Some((banned, _)) => Err(CommandRefusal::agent_banned(banned)),
            None => Ok(()),
        }
    }

    /// Bans the other agents of a banned agent's machine.
    pub(super) fn extend_ban(&mut self, context: &mut ApplyContext<'_>, banned: &SpiffeId) {
        if self.format_version() < FORMAT_MACHINE_BANS || is_role_session(banned) {
            return;
        }
        let others = self
            .agents_of_same_machine(banned)
            .filter(|(_, record)| !record.banned);
        let others: Vec<_> = others.map(|(id, _)| id.clone()).collect();
        for other in others {
            self.record_ban(context, &other, "same-machine");
        }
    }

    /// Extends the bans that were made before [`FORMAT_MACHINE_BANS`].
    pub(crate) fn extend_all_bans(&mut self, context: &mut ApplyContext<'_>) {
        let banned = self.nodes.iter().filter(|(_, node)| node.record.banned);
        let banned: Vec<_> = banned.map(|(id, _)| id.clone()).collect();
        for agent in banned {
            self.extend_ban(context, &agent);
        }
    }
}
