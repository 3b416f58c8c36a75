//! Why no server accepts this agent, and what an operator can do.
//!
//! Always holds: it costs the agent nothing: it keeps its identity, serves what it has and asks again. The command that
//! is suggested gives the machine back the name that its registration entries hang below. Not here: denials, which are
//! the trust domain's word (`cache::state`).

use std::{collections::BTreeMap, fmt, sync::Arc};

use arc_swap::ArcSwapOption;
use mintmark_identity::spiffe_id::SpiffeId;

use crate::{cache::state::AgentState, code};

/// Why servers do not accept an agent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RefusalReason {
    /// Reason that the servers gave.
    pub reason: String,
    /// The command on a server that makes a new token for this machine. Empty when a token is of no use.
    pub remedy: String,
}

impl RefusalReason {
    /// For an agent that needs no person to come back.
    pub const fn temporary(reason: String) -> Self {
        Self {
            reason,
            remedy: String::new(),
        }
    }

    /// For an agent that may need a new token.
    pub fn with_join_token_remedy(reason: String, state: &AgentState, agent: &SpiffeId) -> Self {
        let name = permanent_name(state, agent);
        let way_back = match name {
            Some(name) => format!("mintmark token generate --spiffe-id {name}"),
            None => "mintmark token generate".to_owned(),
        };
        Self {
            reason,
            remedy: way_back,
        }
    }

    /// For an agent that knows another trust-domain key than the servers have.
    pub fn trust_domain_key_mismatch(state: &AgentState, agent: &SpiffeId) -> Self {
        let reason = "the trust-domain key was replaced while this agent was away, or somebody else answers in their place";
        Self::with_join_token_remedy(reason.to_owned(), state, agent)
    }
}

impl fmt::Display for RefusalReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (code, reason) = (code::AGENT_NOT_RESUMED, &self.reason);
        write!(
            f,
            "{code}: no server accepts this agent's keys: {reason}. It serves the SVIDs that it has, and asks again"
        )?;
        if self.remedy.is_empty() {
            return Ok(());
        }
        let command = &self.remedy;
        write!(
            f,
            ". If this lasts, run `{command}` on a server, and the line that it prints on this machine"
        )
    }
}

/// The servers' refusal, while there is one. A clone is another handle of the same.
#[derive(Clone, Debug, Default)]
pub struct CurrentServerRefusal(Arc<ArcSwapOption<RefusalReason>>);

impl CurrentServerRefusal {
    /// Notes why servers refused the last attempt, or that they did not.
    pub fn set(&self, reason: Option<RefusalReason>) {
        self.0.store(reason.map(Arc::new));
    }

    /// Why servers do not accept this agent, if they do not.
    #[must_use]
    pub fn get(&self) -> Option<Arc<RefusalReason>> {
        self.0.load_full()
    }
}

/// The node alias that most entries of this machine name as their parent: it outlives the agent's own ID.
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
