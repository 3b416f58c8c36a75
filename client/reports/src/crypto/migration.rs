//! Reports which channels and entries resist a quantum attacker, and what blocks the others.
//!
//! Each verdict follows from the keys that the cluster has recorded, never from the `pq` setting alone.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_client::connect::{RESPONSE_BYTES_MAX, send_request};
use mintmark_client::failure::Failure;
use mintmark_client::pagination::fetch_all;
use mintmark_identity::entry::KeyType;
use mintmark_identity::selector::AGENT_ID_SELECTOR;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::{
    AgentSight, AgentState, ClassicalCallers, FindAgentsRequest, FoundAgent,
    ListClassicalCallersRequest,
};
use mintmark_proto::mintmark::state::v1::{AuthorityKind, AuthorityState, PqMode};
use mintmark_proto::spire::entry::ListEntriesRequest;
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_proto::spire::types::Entry;
use serde_json::{Value, json};
use tonic::Code;
use tonic::transport::Channel;

use crate::facts::ClusterWideFacts;

const PAGE_SIZE: i32 = 500;

/// Whether something is post-quantum, and what blocks it.
type Verdict = (&'static str, &'static str);
const PROTECTED: Verdict = ("yes", "");
const ACCEPTS_CLASSICAL: Verdict = (
    "no",
    "needs `mintmark cluster settings --require-post-quantum`",
);

/// The members of a channel that have the same verdict.
#[derive(Debug)]
pub struct ChannelStatus {
    pub channel: &'static str,
    /// `yes`, `partly`, `no` or `unknown`.
    pub post_quantum: &'static str,
    pub blocker: &'static str,
    pub members: Vec<String>,
}

impl ChannelStatus {
    /// Renders a CycloneDX service.
    pub(super) fn to_service(&self) -> Value {
        let mut properties =
            vec![json!({"name": "mintmark:post-quantum", "value": self.post_quantum})];
        let members = self.members.iter();
        properties.extend(members.map(|id| json!({"name": "mintmark:member", "value": id})));
        json!({"name": self.channel, "description": self.blocker, "properties": properties})
    }
}

/// The agents with a valid SVID or a classical key that could resume, and the entries other than node aliases.
#[derive(Debug, Default)]
pub struct SvidHolders {
    /// `None` if the server is too old to list them.
    agents: Option<Vec<AgentSight>>,
    entries: Vec<Entry>,
    /// `None` if the server is too old to list them.
    classical: Option<ClassicalCallers>,
}

impl SvidHolders {
    pub async fn read(channel: &Channel) -> Result<Self, Failure> {
        let mut client =
            ClusterClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let classical = match client
            .list_classical_callers(ListClassicalCallersRequest {})
            .await
        {
            Ok(listed) => Some(listed.into_inner()),
            Err(status) if status.code() == Code::Unimplemented => None,
            Err(status) => return Err(Failure::from_status("list classical callers", &status)),
        };
        let agents = fetch_all(async move |page_token| {
            let request = FindAgentsRequest {
                page_size: PAGE_SIZE,
                page_token,
                ..FindAgentsRequest::default()
            };
            let page = match client.find_agents(request).await {
                Ok(page) => page.into_inner(),
                Err(status) if status.code() == Code::Unimplemented => {
                    return Ok((vec![None], String::new()));
                }
                Err(status) => return Err(Failure::from_status("list agents", &status)),
            };
            Ok((
                page.agents.into_iter().map(Some).collect(),
                page.next_page_token,
            ))
        });
        let agents: Option<Vec<FoundAgent>> = agents.await?.into_iter().collect();
        let agents = agents.map(|agents| relevant_agents(agents, classical.as_ref()));
        let mut client =
            EntryClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let entries = fetch_all(async move |page_token| {
            let request = ListEntriesRequest {
                page_size: PAGE_SIZE,
                page_token,
                ..ListEntriesRequest::default()
            };
            let page = send_request("list entries", client.list_entries(request)).await?;
            Ok((page.entries, page.next_page_token))
        });
        let mut entries: Vec<Entry> = entries.await?;
        entries.retain(|entry| {
            entry
                .parent_id
                .as_ref()
                .is_none_or(|id| id.path != "/spire/server")
        });
        // The alias of a join token has its agent as the parent.
        entries.retain(|entry| {
            entry
                .selectors
                .iter()
                .all(|one| one.r#type != AGENT_ID_SELECTOR)
        });
        Ok(Self {
            agents,
            entries,
            classical,
        })
    }

    pub fn key_types(&self, cluster: &ClusterWideFacts) -> BTreeSet<KeyType> {
        // Servers always keep a P-256 SVID, for older clients.
        let mut types = BTreeSet::from([KeyType::EcP256]);
        types.extend(has_ml_dsa_root(cluster).then_some(KeyType::MlDsa65));
        types.extend(self.entries.iter().map(key_type));
        types
    }
}

fn relevant_agents(
    agents: Vec<FoundAgent>,
    classical: Option<&ClassicalCallers>,
) -> Vec<AgentSight> {
    let resumable = classical.map(|callers| BTreeSet::from_iter(&callers.agents));
    let relevant = agents.into_iter().filter_map(|agent| {
        let state = agent.state();
        agent.sight.filter(|sight| match state {
            AgentState::Banned => false,
            AgentState::Expired => resumable
                .as_ref()
                .map_or(!sight.post_quantum, |ids| ids.contains(&sight.agent_id)),
            _ => true,
        })
    });
    relevant.collect()
}

fn key_type(entry: &Entry) -> KeyType {
    entry.key_type.parse().unwrap_or_default()
}

/// Returns true if the active authority can issue ML-DSA SVIDs.
pub fn has_ml_dsa_root(cluster: &ClusterWideFacts) -> bool {
    let mut authorities = cluster.authorities.iter();
    authorities.any(|one| {
        one.state() == AuthorityState::Active && !one.post_quantum_certificate.is_empty()
    })
}

pub fn assess(cluster: &ClusterWideFacts, holders: &SvidHolders) -> Vec<ChannelStatus> {
    let disabled = match (cluster.settings().pq(), has_ml_dsa_root(cluster)) {
        (PqMode::Full, true) => None,
        (PqMode::Full, false) => Some(("no", "the ML-DSA root is not active yet")),
        _ => Some(("no", "needs `mintmark cluster settings --pq full`")),
    };
    let is_required = cluster.settings().require_post_quantum;
    let mut rows = group(
        "servers",
        &mut cluster.status.members.iter().map(|server| {
            let verdict = if server.peer_key.as_ref().is_some_and(|key| key.post_quantum) {
                PROTECTED
            } else {
                disabled.unwrap_or(("no", "the peer key is not renewed yet"))
            };
            (verdict, server.name.clone())
        }),
    );
    match &holders.agents {
        Some(agents) => rows.extend(group(
            "agents",
            &mut agents.iter().map(|agent| {
                (
                    disabled.unwrap_or(agent_verdict(agent, is_required)),
                    agent.agent_id.clone(),
                )
            }),
        )),
        None => rows.push(row("agents", ("no", "the servers need an upgrade"))),
    }
    rows.extend(caller_rows(holders, disabled, is_required));
    rows.extend(entry_rows(holders, disabled, is_required));
    // A forged SVID of such an authority can administer the cluster.
    let forgeable = cluster.authorities.iter().filter(|one| {
        let is_trusted = matches!(
            one.state(),
            AuthorityState::Published | AuthorityState::Active | AuthorityState::Old
        );
        is_trusted && one.kind() == AuthorityKind::X509 && !one.hybrid && !is_required
    });
    // Under a classical upstream CA, the next authority is not hybrid either.
    let verdict = |has_root: bool| {
        disabled.unwrap_or(if has_root {
            ACCEPTS_CLASSICAL
        } else {
            ("no", "needs `mintmark authority rotate`")
        })
    };
    rows.extend(group(
        "classical authorities",
        &mut forgeable.map(|one| {
            (
                verdict(!one.post_quantum_certificate.is_empty()),
                one.id.clone(),
            )
        }),
    ));
    rows.push(row(
        "backups",
        match cluster.status.backup_post_quantum {
            Some(true) => PROTECTED,
            Some(false) => ("no", "needs a new key from `mintmark backup keygen`"),
            None => ("unknown", "no backup has recorded its key type"),
        },
    ));
    for channel in ["JWT-SVIDs", "audit checkpoints", "bundle endpoint"] {
        rows.push(row(channel, ("no", "not supported")));
    }
    rows
}

fn caller_rows(
    holders: &SvidHolders,
    disabled: Option<Verdict>,
    is_required: bool,
) -> Vec<ChannelStatus> {
    let (accepted, operators) = if is_required {
        (
            PROTECTED,
            "identity providers and security keys are classical",
        )
    } else {
        (
            ACCEPTS_CLASSICAL,
            "sign-in, security keys, older sessions and older CLIs are classical",
        )
    };
    let mut rows = vec![
        row("accepted SVIDs", disabled.unwrap_or(accepted)),
        row(
            "enrolment",
            disabled.unwrap_or(("partly", "platform evidence and CI tokens are classical")),
        ),
        row("operators", disabled.unwrap_or(("partly", operators))),
    ];
    let verdict = disabled.unwrap_or(("no", "its entries need `--key-type ml-dsa-65`"));
    let ids = holders
        .classical
        .iter()
        .flat_map(|callers| &callers.privileged_ids);
    rows.extend(group(
        "privileged workloads",
        &mut ids.map(|id| (verdict, id.clone())),
    ));
    rows
}

/// Judges each entry by its fields, and then by the agents that deliver it.
fn entry_rows(
    holders: &SvidHolders,
    disabled: Option<Verdict>,
    is_required: bool,
) -> Vec<ChannelStatus> {
    let callers = || holders.classical.iter();
    let unserved = BTreeSet::from_iter(callers().flat_map(|one| &one.unserved_entries));
    let exposed = BTreeSet::from_iter(callers().flat_map(|one| &one.exposed_entries));
    let verdict = |entry: &Entry| match entry_verdict(entry) {
        _ if unserved.contains(&entry.id) && is_required => {
            ("no", "one of its agents is locked out")
        }
        _ if unserved.contains(&entry.id) => {
            ("no", "one of its agents cannot deliver ML-DSA SVIDs")
        }
        PROTECTED if holders.classical.is_none() => ("unknown", "the servers need an upgrade"),
        PROTECTED if exposed.contains(&entry.id) => {
            ("partly", "one of its agents has a classical key")
        }
        other => other,
    };
    let entries = holders.entries.iter();
    group(
        "entries",
        &mut entries.map(|entry| (disabled.unwrap_or(verdict(entry)), entry.id.clone())),
    )
}

fn agent_verdict(agent: &AgentSight, is_required: bool) -> Verdict {
    match (agent.post_quantum, agent.streams) {
        (true, _) => PROTECTED,
        _ if is_required && !agent.connected => ("no", "locked out"),
        (false, false) => ("no", "SPIRE's agent does not support ML-DSA"),
        (false, true) if !agent.connected => {
            ("no", "offline, and can resume with its classical key")
        }
        (false, true) => (
            "no",
            "older than 0.5, serves brokers, or has not renewed yet",
        ),
    }
}

fn entry_verdict(entry: &Entry) -> Verdict {
    if !key_type(entry).is_post_quantum() {
        ("no", "needs `--key-type ml-dsa-65`")
    } else if !entry.require_post_quantum {
        ("no", "needs `--require-post-quantum`")
    } else if !entry.federates_with.is_empty() {
        ("partly", "federated bundles may arrive over classical TLS")
    } else {
        PROTECTED
    }
}

fn row(channel: &'static str, (post_quantum, blocker): Verdict) -> ChannelStatus {
    ChannelStatus {
        channel,
        post_quantum,
        blocker,
        members: Vec::new(),
    }
}

fn group(
    channel: &'static str,
    members: &mut dyn Iterator<Item = (Verdict, String)>,
) -> Vec<ChannelStatus> {
    let mut rows = BTreeMap::new();
    for (verdict, member) in members {
        rows.entry(verdict)
            .or_insert(row(channel, verdict))
            .members
            .push(member);
    }
    rows.into_values().collect()
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::cluster::v1::Member;
    use mintmark_proto::mintmark::state::v1::Authority;

    use super::*;

    #[test]
    fn the_setting_and_an_ml_dsa_key_alone_protect_nothing() {
        let entry = |id: &str, key_type: &str, require_post_quantum| Entry {
            id: id.to_owned(),
            key_type: key_type.to_owned(),
            require_post_quantum,
            ..Entry::default()
        };
        let federated = Entry {
            federates_with: vec!["partner.test".to_owned()],
            ..entry("federated", "ml-dsa-65", true)
        };
        let holders = SvidHolders {
            agents: Some(vec![AgentSight {
                agent_id: "spire".to_owned(),
                ..AgentSight::default()
            }]),
            entries: vec![
                entry("rsa", "rsa-2048", false),
                entry("key", "ml-dsa-65", false),
                entry("required", "ml-dsa-65", true),
                federated,
                entry("unserved", "ml-dsa-65", true),
                entry("exposed", "ml-dsa-65", true),
            ],
            classical: Some(ClassicalCallers {
                agents: vec!["spire".to_owned()],
                privileged_ids: vec!["admin".to_owned()],
                unserved_entries: vec!["unserved".to_owned()],
                exposed_entries: vec!["exposed".to_owned()],
            }),
        };
        let members = |cluster: &ClusterWideFacts, status: &str| -> Vec<String> {
            let rows = assess(cluster, &holders).into_iter();
            rows.filter(|row| row.post_quantum == status)
                .flat_map(|row| row.members)
                .collect()
        };
        let mut cluster = ClusterWideFacts::default();
        cluster.status.settings.get_or_insert_default().pq = PqMode::Full.into();
        cluster.status.members.push(Member {
            name: "ca1".to_owned(),
            ..Member::default()
        });
        assert!(members(&cluster, "yes").is_empty());

        let old = Authority {
            id: "old".to_owned(),
            kind: AuthorityKind::X509.into(),
            state: AuthorityState::Old.into(),
            ..Authority::default()
        };
        let active = Authority {
            state: AuthorityState::Active.into(),
            hybrid: true,
            post_quantum_certificate: vec![1],
            ..old.clone()
        };
        cluster.authorities = vec![old, active];
        assert_eq!(members(&cluster, "yes"), ["required"]);
        assert_eq!(members(&cluster, "partly"), ["federated", "exposed"]);
        assert_eq!(
            members(&cluster, "no"),
            ["ca1", "spire", "admin", "rsa", "key", "unserved", "old"]
        );
        assert_eq!(
            holders.key_types(&cluster),
            [KeyType::EcP256, KeyType::Rsa2048, KeyType::MlDsa65].into()
        );
    }
}
