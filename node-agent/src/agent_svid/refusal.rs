//! Explains why servers reject this agent, and what an operator can do.
//!
//! Unlike a denial (`cache::state`), a rejection is not destructive: the agent keeps its identity, serves from its
//! cache and retries. The suggested command restores the node alias that the node's entries use as their parent.

use std::{collections::BTreeMap, fmt, sync::Arc};

use arc_swap::ArcSwapOption;
use mintmark_identity::spiffe_id::SpiffeId;

use crate::{cache::state::AgentState, code};

/// The reason that servers reject an agent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RefusalReason {
    /// Reason that the servers gave.
    pub reason: String,
    /// The command that generates a new join token for this node. Empty if a token would not help.
    pub remedy: String,
}

impl RefusalReason {
    /// Creates a reason that needs no operator action.
    pub const fn temporary(reason: String) -> Self {
        Self {
            reason,
            remedy: String::new(),
        }
    }

    /// Creates a reason that suggests a new join token.
    pub fn with_join_token_remedy(reason: String, state: &AgentState, agent: &SpiffeId) -> Self {
        let name = permanent_name(state, agent);
        let way_back = match name {
            Some(name) => format!("mintmark token create --spiffe-id {name}"),
            None => "mintmark token create".to_owned(),
        };
        Self {
            reason,
            remedy: way_back,
        }
    }

    /// Creates the reason for a mismatch between the pinned trust-domain key and the servers' key.
    /// A node that attests without a token must not be told to get one.
    pub fn trust_domain_key_mismatch(state: &AgentState, agent: &SpiffeId) -> Self {
        let reason = "the trust-domain key was replaced while this agent was offline, or another party is impersonating \
             the servers. Set trust_domain_key in the agent's configuration to the join pin from a server's cluster status, \
             and restart the agent";
        match agent.path().starts_with("/spire/agent/join_token/") {
            false => Self {
                reason: reason.to_owned(),
                remedy: String::new(),
            },
            true => Self::with_join_token_remedy(reason.to_owned(), state, agent),
        }
    }
}

impl fmt::Display for RefusalReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (code, reason) = (code::AGENT_NOT_RESUMED, &self.reason);
        write!(
            f,
            "{code}: no server accepts this agent's keys: {reason}. The agent keeps serving its cached SVIDs, \
             and will retry"
        )?;
        if self.remedy.is_empty() {
            return Ok(());
        }
        let command = &self.remedy;
        write!(
            f,
            ". If this persists, run `{command}` on a server, then run the command that it prints on this node"
        )
    }
}

/// The reason why the servers currently reject the agent, if any. Clones share state.
#[derive(Clone, Debug, Default)]
pub struct CurrentServerRefusal(Arc<ArcSwapOption<RefusalReason>>);

impl CurrentServerRefusal {
    /// Records the outcome of the last attempt.
    pub fn set(&self, reason: Option<RefusalReason>) {
        self.0.store(reason.map(Arc::new));
    }

    #[must_use]
    pub fn get(&self) -> Option<Arc<RefusalReason>> {
        self.0.load_full()
    }
}

/// Returns the node alias that most of this node's entries use as their parent. It outlives the agent's own ID.
fn permanent_name<'a>(state: &'a AgentState, agent: &SpiffeId) -> Option<&'a SpiffeId> {
    let mut entries_below: BTreeMap<&SpiffeId, usize> = BTreeMap::new();
    for held in state.entries.iter() {
        let count = entries_below.entry(&held.entry.parent_id).or_default();
        *count = count.saturating_add(1);
    }
    entries_below.remove(agent);
    let most = entries_below.into_iter().max_by_key(|(_, count)| *count);
    most.map(|(name, _)| name)
}
