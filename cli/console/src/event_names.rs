//! Names the subjects and actors of audit events, which the log identifies by hashes and generated IDs.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_cli_common::agent_presence::fetch_agent_presence;
use mintmark_cli_common::names::RECORDED_ANONYMOUS_ACTOR;
use mintmark_cli_common::short_ids::shorten_ids;
use mintmark_html::table::Cell;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::cluster::v1::AgentSight;
use mintmark_records::changes::RecordedChange;
use mintmark_records::join_token::SERVER_TOKEN_REASON;
use mintmark_records::leaf::DECISION_ACCEPTED;
use tonic::transport::Channel;

use super::changes::{actor_cell, actor_url};
use super::event_filter::{ATTESTED_NODE, VERIFIED_CALLER};
use super::operator::{OperatorNames, operator_name};
use super::page_content::{page_url, short_id, subject_url};

/// The names of the operators and nodes in some events, as far as the caller may see them.
#[derive(Debug)]
pub struct EventNames {
    operators: OperatorNames,
    agents: BTreeMap<String, AgentSight>,
}

impl EventNames {
    pub async fn fetch(channel: &Channel, operators: OperatorNames, leaves: &[Leaf]) -> Self {
        let ids = leaves.iter().flat_map(|leaf| [&leaf.subject, &leaf.actor]);
        let agents =
            BTreeSet::from_iter(ids.filter(|id| SpiffeId::parse(id).is_ok_and(|id| id.is_agent())));
        let agents = fetch_agent_presence(channel, agents.into_iter().cloned().collect()).await;
        Self { operators, agents }
    }

    /// Renders an event's subject as a link to its page. Names are not unique, so a short form of the ID is kept.
    pub fn subject_cell(&self, leaf: &Leaf) -> Cell {
        let identity = leaf.entry.as_ref().map(|entry| &entry.spiffe_id);
        let subject = identity
            .filter(|id| !id.is_empty())
            .unwrap_or(&leaf.subject);
        if let Some(name) = operator_name(subject, &self.operators) {
            return Cell::from(name.as_str()).with_link(page_url("changes", &[("about", subject)]));
        }
        let id = shorten_ids(&short_id(subject));
        let cell = match self.node_name(subject).or_else(|| describe_subject(leaf)) {
            Some(name) => Cell::from(name).with_note(id),
            None => Cell::from(id),
        };
        cell.with_link(subject_url(subject))
    }

    pub fn actor_cell(&self, leaf: &Leaf) -> Cell {
        let actor = leaf.actor.as_str();
        // Such a caller has no identity yet, but the event was accepted because it presented a valid credential.
        if actor == RECORDED_ANONYMOUS_ACTOR && leaf.decision == DECISION_ACCEPTED {
            let label = match leaf.action.split_once('.') {
                Some(("agent" | "entry", _)) => ATTESTED_NODE,
                _ => VERIFIED_CALLER,
            };
            return Cell::from(label).with_link(actor_url(actor));
        }
        match self.node_name(actor) {
            Some(name) => Cell::from(name).with_link(actor_url(actor)),
            None => actor_cell(actor, &self.operators),
        }
    }

    fn node_name(&self, agent: &str) -> Option<String> {
        Some(short_id(self.agents.get(agent)?.names.first()?))
    }
}

/// Describes an object from the event itself, which also works after the object is gone.
fn describe_subject(leaf: &Leaf) -> Option<String> {
    let change = RecordedChange::from_leaf(leaf)
        .map(|recorded| recorded.change)
        .unwrap_or_default();
    let field = |name: &str| {
        let field = change.fields.iter().find(|one| one.field == name)?;
        let values = [&field.after, &field.unchanged, &field.before];
        Some(
            values
                .into_iter()
                .find(|values| !values.is_empty())?
                .join(", "),
        )
    };
    let is_for_server = change.action == "server.admit"
        || leaf.reason == SERVER_TOKEN_REASON
        || field("non_voter").is_some();
    match leaf.subject.split(['/', ':']).next()? {
        "sha256" if leaf.action.starts_with("token.") => Some(match field("spiffe_id") {
            _ if is_for_server => "server token: grants all CA keys and secrets".to_owned(),
            Some(node) => format!("join token for {}", short_id(&node)),
            None => "join token".to_owned(),
        }),
        "grant" => Some(format!(
            "role {} for {}",
            field("role")?,
            shorten_ids(&field("who")?)
        )),
        "key" => Some(format!("API key {}", field("label")?)),
        "request" => {
            let request = leaf
                .approval
                .as_ref()
                .filter(|one| !one.action.is_empty())?;
            Some(format!(
                "request for {} {}",
                request.action,
                shorten_ids(&short_id(&request.subject))
            ))
        }
        _ => {
            let authority = leaf.authority.as_ref().filter(|one| !one.kind.is_empty())?;
            Some(format!("{} authority", authority.kind))
        }
    }
}
