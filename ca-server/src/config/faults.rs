//! Collects all validation errors of a configuration.

use std::fmt;

use thiserror::Error;

/// A validation error for one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigFault {
    /// The key, such as `listen.api`.
    pub key: &'static str,
    /// The problem, and what a valid value looks like.
    pub problem: String,
}

/// All validation errors of a configuration.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub struct ConfigErrors(pub Vec<ConfigFault>);

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the configuration has {} fault(s)", self.0.len())?;
        self.0
            .iter()
            .try_for_each(|fault| write!(f, "\n  {}: {}", fault.key, fault.problem))
    }
}

/// Collects faults while values are checked one by one.
#[derive(Default)]
pub(super) struct ConfigFaultCollector(pub(super) Vec<ConfigFault>);

impl From<ConfigFaultCollector> for ConfigErrors {
    fn from(faults: ConfigFaultCollector) -> Self {
        Self(faults.0)
    }
}

impl ConfigFaultCollector {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn add(&mut self, key: &'static str, problem: impl fmt::Display) {
        let problem = problem.to_string();
        self.0.push(ConfigFault { key, problem });
    }

    pub(super) fn ok_or_add<T, E: fmt::Display>(
        &mut self,
        key: &'static str,
        result: Result<T, E>,
    ) -> Option<T> {
        result.map_err(|error| self.add(key, error)).ok()
    }
}
