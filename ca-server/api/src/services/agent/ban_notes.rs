//! Tells the operator what else a ban covers, and how the machine could still return.

use mintmark_identity::node_attestors::AttestorKind;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_state::{FORMAT_MACHINE_BANS, State, pod_identity_prefix};

/// The notes are sent as headers, whose size is limited.
const LISTED_AGENTS_MAX: usize = 3;

/// Describes the ban of `agent` on a server that accepts these attestation methods.
pub(super) fn ban_notes(state: &State, agent: &SpiffeId, methods: &[&str]) -> Vec<String> {
    let own = agent.path().split('/').nth(3).unwrap_or_default();
    let mut notes = Vec::from_iter(other_agents(state, agent, own));
    let limit = AttestorKind::from_name(own).and_then(method_limit);
    notes.extend(limit.map(|limit| format!("warning: the ban does not cover {limit}")));
    if agent.path().contains("/pod/")
        && own == AttestorKind::K8sPsat.name()
        && state.format_version() < FORMAT_MACHINE_BANS
    {
        notes.push("warning: until the upgrade is finished, the ban does not cover the node's Pod Certificates and Istio proxies".to_owned());
    }
    // An operator must create a join token, so the machine cannot switch to one.
    let mut others = methods.to_vec();
    others.retain(|method| ![own, AttestorKind::JoinToken.name()].contains(method));
    if !others.is_empty() {
        let exception = match (own, others.iter().any(|one| one.starts_with("aws_"))) {
            ("aws_iid", true) => ", unless both agents have its EC2 instance ID",
            ("aws_iam", true) => ", except for new agents with the same EC2 instance ID",
            _ => "",
        };
        notes.push(format!(
            "warning: the ban does not cover this machine under {}{exception}. Ban any such agent too, and withdraw \
             the machine's credentials",
            others.join(", ")
        ));
    }
    notes
}

fn other_agents(state: &State, agent: &SpiffeId, method: &str) -> Option<String> {
    let others = state
        .agents_of_same_machine(agent)
        .filter(|(id, _)| *id != agent);
    let prefix = pod_identity_prefix(agent);
    let is_session = method == AttestorKind::AwsIam.name();
    let is_extended = !is_session && state.format_version() >= FORMAT_MACHINE_BANS;
    let others = others.filter(|(_, record)| record.banned == is_extended);
    let mut ids: Vec<_> = others.map(|(id, _)| id.as_str()).collect();
    let count = ids.len();
    if count > LISTED_AGENTS_MAX {
        ids.truncate(LISTED_AGENTS_MAX);
        ids.push("...");
    }
    let ids = ids.join(", ");
    if let Some(prefix) = prefix {
        let running = match count {
            0 => String::new(),
            _ => format!(
                ". Other such agents ({count}) stay attested, so ban any that belong to this pod: {ids}"
            ),
        };
        return Some(format!(
            "warning: no new agent can join as {prefix}*. EKS Pod Identity shortens pod names, so this may lock out \
             other pods; k8s_psat distinguishes them{running}"
        ));
    }
    (count > 0).then(|| {
        if is_extended {
            format!("this machine's other agents ({count}) are banned too: {ids}. To lift the ban, delete all of them")
        } else if is_session {
            format!(
                "warning: other agents with this instance ID ({count}) stay attested, because a session can be named after \
                 any instance. Ban any that belong to this machine: {ids}"
            )
        } else {
            format!("warning: the upgrade is not finished, so ban this machine's other agents ({count}) yourself: {ids}")
        }
    })
}

/// Returns how a banned machine can get a new identity from the same method, and how to prevent that.
fn method_limit(method: AttestorKind) -> Option<&'static str> {
    Some(match method {
        AttestorKind::JoinToken => return None,
        AttestorKind::K8sPsat => {
            "another node name, or a new UID that attests before the ban or before the upgrade to format 9. Revoke its \
             kubelet's credentials"
        }
        AttestorKind::X509Pop => {
            "a new certificate that maps to another agent ID. Stop issuing certificates to the machine"
        }
        AttestorKind::Tpm => "the TPM's other endorsement keys. Delete their enrolments, if any",
        AttestorKind::AwsIam => {
            "another session name, which anyone who can assume the role may choose. If the machine can assume a \
             role, remove that role from attestation.aws_iam.roles on every server"
        }
        AttestorKind::AwsIid | AttestorKind::GcpIit | AttestorKind::AzureImds => {
            "a new VM, even with the same disk. Do not reuse this VM's disk"
        }
    })
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::raft::v1::{BanAgent, RaiseFormat, command::Body};
    use mintmark_state::testing::*;

    use super::*;

    /// Joins the agents, and bans the first.
    fn notes(format: u32, paths: [&str; 2], methods: &[&str]) -> String {
        let mut cluster = TestCluster::with_authorities();
        cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
        let paths = paths.map(|path| format!("/spire/agent/{path}"));
        for path in &paths {
            cluster.join(path, &["k8s_psat:agent_node_uid:n1"]);
        }
        let agent_id = spiffe_id_text(&paths[0]);
        cluster.accept(local_actor(), Body::BanAgent(BanAgent { agent_id }));
        ban_notes(&cluster.state, &test_spiffe_id(&paths[0]), methods).join("\n")
    }

    #[test]
    fn a_ban_names_the_other_agents_of_the_machine() {
        let roles = ["aws_iam/1/web/i-0123abcd", "aws_iam/1/db/i-0123abcd"];
        let node = ["k8s_psat/east/pod/a", "k8s_psat/east/pod/b"];
        let pods = [
            "aws_iam/1/web/eks-prod-agent-00000000-0000-0000-0000-000000000001",
            "aws_iam/1/web/eks-prod-agent-00000000-0000-0000-0000-000000000002",
        ];
        for (format, paths, expected) in [
            (8, node, "(1) are banned too"),
            (7, node, "(1) yourself"),
            (8, roles, "(1) stay attested"),
            (8, pods, "(1) stay attested"),
        ] {
            let notes = notes(format, paths, &[]);
            assert!(
                notes.contains(expected) && notes.contains(paths[1]) && notes.is_ascii(),
                "{notes}"
            );
        }
    }

    #[test]
    fn a_ban_states_its_limit_for_every_pair_of_methods() {
        let state = TestCluster::with_governance().state;
        for own in AttestorKind::all() {
            let agent = test_spiffe_id(&format!("/spire/agent/{}/a", own.name()));
            let alone = ban_notes(&state, &agent, &["join_token", own.name()]);
            assert_eq!(alone.len(), usize::from(own != AttestorKind::JoinToken));
            for other in
                AttestorKind::all().filter(|one| ![own, AttestorKind::JoinToken].contains(one))
            {
                let notes = ban_notes(&state, &agent, &[other.name()]).concat();
                assert!(
                    notes.contains(&format!("under {}", other.name())) && notes.is_ascii(),
                    "{notes}"
                );
            }
        }
    }
}
