//! The expensive parts of workload attestation, which run only while one of the agent's entries needs them.

use std::collections::BTreeSet;

use mintmark_identity::selector::Selector;

use super::attestor::is_in_scope;

/// Work that an attestor can skip.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Lookup {
    ExecutableHash,
    AccountNames,
    SystemdUnit,
    DockerContainer,
}

pub type Lookups = BTreeSet<Lookup>;

impl Lookup {
    pub const ALL: [Self; 4] = [
        Self::ExecutableHash,
        Self::AccountNames,
        Self::SystemdUnit,
        Self::DockerContainer,
    ];

    /// Returns the kinds or names of the selectors that this lookup yields.
    #[must_use]
    pub fn scopes(self) -> &'static [&'static str] {
        match self {
            Self::ExecutableHash => &["unix:sha256"],
            Self::AccountNames => &["unix:user", "unix:group", "unix:supplementary_group"],
            Self::SystemdUnit => &["systemd"],
            Self::DockerContainer => &["docker"],
        }
    }

    /// Returns the lookup that a selector needs, if any.
    #[must_use]
    pub fn for_selector(selector: &Selector) -> Option<Self> {
        Self::ALL.into_iter().find(|lookup| {
            let mut scopes = lookup.scopes().iter();
            scopes.any(|scope| is_in_scope(selector.as_str(), scope))
        })
    }
}
