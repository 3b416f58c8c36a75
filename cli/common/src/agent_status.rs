//! The states of an agent, as both the CLI and the console name them.

use clap::ValueEnum;
use mintmark_proto::mintmark::cluster::v1::{AgentCounts, AgentState, FindAgentsRequest};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum AgentStatus {
    #[value(aliases = ["connected", "polling"])]
    Active,
    #[value(alias = "missing")]
    Offline,
    Expired,
    Banned,
}

impl AgentStatus {
    pub const ALL: [Self; 4] = [Self::Active, Self::Offline, Self::Expired, Self::Banned];
    pub const NAMES: [&str; 4] = ["active", "offline", "expired", "banned"];

    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }

    pub fn parse(name: &str) -> Option<Self> {
        ValueEnum::from_str(name.trim(), true).ok()
    }

    pub fn from_wire(state: AgentState) -> Option<Self> {
        match state {
            AgentState::Connected | AgentState::Polling => Some(Self::Active),
            AgentState::Missing => Some(Self::Offline),
            AgentState::Expired => Some(Self::Expired),
            AgentState::Banned => Some(Self::Banned),
            AgentState::Unspecified => None,
        }
    }

    /// Returns a search for the agents in this state.
    pub fn to_request(self) -> FindAgentsRequest {
        let state = match self {
            Self::Active => AgentState::Connected,
            Self::Offline => AgentState::Missing,
            Self::Expired => AgentState::Expired,
            Self::Banned => AgentState::Banned,
        };
        FindAgentsRequest {
            state: state.into(),
            with_polling: self == Self::Active,
            ..FindAgentsRequest::default()
        }
    }

    pub fn count_in(self, counts: &AgentCounts) -> u64 {
        match self {
            Self::Active => counts.connected.saturating_add(counts.polling),
            Self::Offline => counts.missing,
            Self::Expired => counts.expired,
            Self::Banned => counts.banned,
        }
    }
}
