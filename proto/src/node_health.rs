//! Decides which parts of a node's health report are problems, and describes them for operators.

use std::time::Duration;

use mintmark_identity::validity::{DurationText, SVID_BACKDATE};

use crate::mintmark::agent::v1::NodeHealth;
use crate::mintmark::cluster::v1::AgentSight;

/// Maximum length of each text in a report.
const TEXT_BYTES_MAX: usize = 400;
/// A node whose clock is slower than this rejects certificates that were just issued.
const CLOCK_OFFSET_MAX: Duration = SVID_BACKDATE;

/// The kinds of problem that a node can have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeProblemKind {
    /// Its clock differs from the servers'.
    Clock,
    /// A workload attestor has stalled or failed.
    Attestor,
    /// The agent cannot save its state.
    Storage,
    /// A Workload API response is too large for most clients.
    ResponseSize,
    /// A task of the agent panicked recently.
    Panic,
    /// A configured certificate or token expires soon.
    Expiry,
    /// Several agents use its identity.
    Cloned,
}

/// A problem and its description.
pub type NodeProblem = (NodeProblemKind, String);

/// Describes a clock offset, unless it is harmless.
#[must_use]
pub fn clock_problem(offset_seconds: i64) -> Option<String> {
    let offset = Duration::from_secs(offset_seconds.unsigned_abs());
    let direction = if offset_seconds > 0 {
        "ahead of"
    } else {
        "behind"
    };
    (offset > CLOCK_OFFSET_MAX).then(|| {
        format!(
            "the node's clock is {} {direction} the servers",
            DurationText(offset)
        )
    })
}

impl NodeHealth {
    /// Truncates the texts, and replaces everything but printable ASCII, so that they cannot affect a terminal.
    #[must_use]
    pub fn sanitized(&self) -> Self {
        let sanitize = |text: &str| {
            let printable = text.chars().map(|c| {
                if c == ' ' || c.is_ascii_graphic() {
                    c
                } else {
                    '?'
                }
            });
            printable.take(TEXT_BYTES_MAX).collect()
        };
        Self {
            clock_offset_seconds: self.clock_offset_seconds,
            attestor_problem: sanitize(&self.attestor_problem),
            storage_problem: sanitize(&self.storage_problem),
            response_size_problem: sanitize(&self.response_size_problem),
            panic_problem: sanitize(&self.panic_problem),
            expiry_problem: sanitize(&self.expiry_problem),
        }
    }

    /// Keeps only the kinds of the problems, because their texts can describe the workloads of other tenants.
    #[must_use]
    pub fn redacted(&self) -> Self {
        let redact = |text: &str, kind: &str| match text {
            "" => String::new(),
            _ => format!("{kind}; the details need a role without a scope"),
        };
        Self {
            clock_offset_seconds: self.clock_offset_seconds,
            attestor_problem: redact(&self.attestor_problem, "a workload attestor failed"),
            storage_problem: redact(&self.storage_problem, "cannot save its state"),
            response_size_problem: redact(&self.response_size_problem, "a response is too large"),
            panic_problem: redact(&self.panic_problem, "a task panicked"),
            expiry_problem: redact(&self.expiry_problem, "a credential expires soon"),
        }
    }

    /// Lists the problems in this report. The agent's own texts are quoted, because a node can send any text.
    #[must_use]
    pub fn problems(&self) -> Vec<NodeProblem> {
        let clock = self.clock_offset_seconds.and_then(clock_problem);
        let mut problems = Vec::from_iter(clock.map(|text| (NodeProblemKind::Clock, text)));
        for (kind, text) in [
            (NodeProblemKind::Attestor, &self.attestor_problem),
            (NodeProblemKind::Storage, &self.storage_problem),
            (NodeProblemKind::ResponseSize, &self.response_size_problem),
            (NodeProblemKind::Panic, &self.panic_problem),
            (NodeProblemKind::Expiry, &self.expiry_problem),
        ] {
            if !text.is_empty() {
                problems.push((kind, format!("the agent reports {text:?}")));
            }
        }
        problems
    }
}

impl AgentSight {
    /// Lists the problems that the agent last reported, and those that the servers have observed.
    #[must_use]
    pub fn problems(&self) -> Vec<NodeProblem> {
        let mut problems = Vec::from_iter(self.health.iter().flat_map(NodeHealth::problems));
        if !self.connected {
            for (_, text) in &mut problems {
                text.push_str(" (last report before it went offline)");
            }
        }
        if !self.clone_hosts.is_empty() {
            let hosts = self.clone_hosts.iter().map(|host| match host.as_str() {
                "" => "an unknown host",
                host => host,
            });
            let hosts = Vec::from_iter(hosts).join(" and ");
            problems.push((
                NodeProblemKind::Cloned,
                format!("the node is cloned: agents on {hosts} use its identity"),
            ));
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redacted_report_has_the_same_problems_without_their_texts() {
        let health = NodeHealth {
            clock_offset_seconds: Some(600),
            attestor_problem: "cannot read /srv/payroll".to_owned(),
            ..NodeHealth::default()
        };
        let (kinds, texts): (Vec<_>, String) = health.redacted().problems().into_iter().unzip();
        assert_eq!(kinds, [NodeProblemKind::Clock, NodeProblemKind::Attestor]);
        assert!(!texts.contains("payroll"), "{texts}");
    }
}
