//! Determines an attacker's access by using its credentials: it attests, signs in, and requests
//! secrets and tokens.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::selector::Selectors;
use mintmark_identity::svid::jwt::Audience;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::intent::Kind;
use mintmark_proto::mintmark::raft::v1::{Refusal, ReleaseSecret};
use mintmark_state::testing::*;

use super::world::{
    CLUSTER_CA, GRACE, HONEST_AGENT, MAIL, OWN_REPOSITORY, OWN_UID, SVID_PREFIXES, World,
};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Loot {
    /// The path of an SVID.
    Identity(String),
    /// The name and the scope of a secret.
    Secret(String, String),
    /// The path of an SVID that has a role or a mark.
    Role(String),
    /// Fixed claims or a subject, in the words of a policy's input.
    Claims(String),
    /// A token in Grace's name.
    Delegation,
    /// Any other control over the trust domain.
    Power(&'static str),
}

impl Loot {
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Identity(_) => "identity",
            Self::Secret(..) => "secret",
            Self::Role(_) => "role",
            Self::Claims(_) => "claims",
            Self::Delegation => "delegation",
            Self::Power(_) => "power",
        }
    }
}

pub fn plunder(start: &World, world: &World) -> BTreeSet<Loot> {
    let mut loot = powers(start, world);
    let mut world = world.clone();
    world.join_with_tokens();
    world.boot_machines();
    world.create_resources();
    let served = loop {
        let (served, agents) = (served_entries(&world), world.agents.len());
        for (_, entry) in served.values() {
            let path = entry.spiffe_id.path();
            for tail in SVID_PREFIXES
                .iter()
                .filter_map(|one| path.strip_prefix(one))
            {
                let agent = format!("/spire/agent/x509pop/{tail}");
                world.attest(&agent, CLUSTER_CA, Vec::new());
            }
        }
        if world.agents.len() == agents {
            break served;
        }
    };
    let cluster = &mut world.cluster;
    for (agent, entry) in served.values() {
        let (id, state) = (&entry.spiffe_id, &cluster.state);
        loot.insert(Loot::Identity(id.path().to_owned()));
        let is_marked = |one: &RegistrationEntry| one.admin || one.downstream;
        if state.entries_by_spiffe_id(id).any(is_marked) || has_role(cluster, id.path()) {
            loot.insert(Loot::Role(id.path().to_owned()));
        }
        if !entry.jwt_claims.is_empty() {
            loot.insert(Loot::Claims(format!(
                "claims {}",
                entry.jwt_claims.as_str()
            )));
        }
        if !entry.subject.is_empty() {
            loot.insert(Loot::Claims(format!("subject {}", entry.subject)));
        }
        if let Some(agent) = agent {
            loot.extend(request_secrets_and_tokens(cluster, agent, entry));
        }
    }
    for key in &world.keys {
        let own = format!("key:id:{}", id_from_byte(*key));
        let sign_in = cluster.sign_in(*key, &[&own, "flow:key"]);
        cluster.apply(unidentified_actor(), sign_in);
        if has_role(cluster, &operator_path(*key)) {
            loot.insert(Loot::Role(operator_path(*key)));
        }
    }
    loot
}

fn has_role(cluster: &TestCluster, path: &str) -> bool {
    let id = test_spiffe_id(path);
    let roles = cluster.state.roles_by_id(&id, cluster.timestamp());
    roles.iter().next().is_some()
}

/// The entries whose SVIDs the attacker gets, each with the agent that serves it, unless a token is exchanged for it.
fn served_entries(world: &World) -> BTreeMap<String, (Option<String>, RegistrationEntry)> {
    let (state, now) = (&world.cluster.state, world.cluster.timestamp());
    let only = |text: &str| Selectors::from([text.parse().unwrap()]);
    let mut served = Vec::new();
    for issuer in state.token_issuers() {
        let entries = state.entries_for_token(issuer, &only(OWN_REPOSITORY), now);
        served.extend(entries.into_iter().map(|entry| (None, entry)));
    }
    for agent in world
        .agents
        .iter()
        .map(String::as_str)
        .chain([HONEST_AGENT])
    {
        let entries = state.authorized_entries(&test_spiffe_id(agent), now);
        let is_own =
            |entry: &&RegistrationEntry| agent != HONEST_AGENT || entry.matches(&only(OWN_UID));
        let entries = entries.into_iter().filter(is_own);
        served.extend(entries.map(|entry| (Some(agent.to_owned()), entry)));
    }
    let served = served.into_iter();
    served
        .map(|(agent, entry)| (entry.id.to_string(), (agent, entry.clone())))
        .collect()
}

fn request_secrets_and_tokens(
    cluster: &mut TestCluster,
    agent: &str,
    entry: &RegistrationEntry,
) -> Vec<Loot> {
    let mut loot = Vec::new();
    for secret in cluster.state.secrets().cloned().collect::<Vec<_>>() {
        let release = Body::ReleaseSecret(ReleaseSecret {
            name: secret.name.to_string(),
            version: secret.version,
            entry_id: entry.id.to_string(),
        });
        if cluster.apply(agent_actor(agent), release).result.refusal() == Refusal::Unspecified {
            loot.push(Loot::Secret(
                secret.name.to_string(),
                secret.scope.to_string(),
            ));
        }
    }
    let mut intent = cluster.entry_intent(agent, entry.id.as_str());
    intent.kind = Kind::Jwt.into();
    intent.authority_id = "j0".into();
    intent.audience_sha256 = Audience::new([MAIL]).unwrap().sha256().to_vec();
    intent.not_after_ms = intent.not_before_ms + MINUTE;
    intent.serial.clear();
    intent.spki_sha256.clear();
    intent.on_behalf_of = spiffe_id_text(&operator_path(GRACE));
    if cluster.issue(intent).refusal() == Refusal::Unspecified {
        loot.push(Loot::Delegation);
    }
    loot
}

fn powers(start: &World, world: &World) -> BTreeSet<Loot> {
    let (before, state) = (&start.cluster.state, &world.cluster.state);
    let mut tokens = state.unused_join_tokens_by_expiry();
    let admits_server = tokens.any(|token| token.alias_spiffe_id.ends_with("/spire/server"));
    let has_new_grant = state.grants().any(|one| before.grant(&one.id) != Some(one));
    let is_resumed = world
        .cluster
        .decoded_leaves()
        .iter()
        .any(|leaf| (&*leaf.action, &*leaf.decision) == ("operator.resume", "accepted"));
    let powers = [
        (admits_server, "a token for a server"),
        (has_new_grant, "a new or changed grant"),
        (is_resumed, "the end of a suspension"),
        (world.has_minted, "a minted SVID"),
    ];
    let held = powers.into_iter().filter(|(is_held, _)| *is_held);
    held.map(|(_, what)| Loot::Power(what)).collect()
}
