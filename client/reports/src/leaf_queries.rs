//! The audit log queries used in reports.
//!
//! `controls.toml` refers to queries by name. Each query looks only at a single leaf.

use std::collections::VecDeque;

use mintmark_html::text::count;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_records::erased::LOST_LEAF_ACTION;

/// Number of most recent matches shown per query.
const SAMPLES: usize = 3;

/// A named predicate over leaves.
pub struct LeafQuery {
    pub name: &'static str,
    /// The singular form of the noun being counted, and the text that follows it.
    noun: &'static str,
    qualifier: &'static str,
    pub definition: &'static str,
    matches: fn(&Leaf) -> bool,
}

impl LeafQuery {
    pub fn summarize(&self, matches: u64) -> String {
        let summary = format!("{} {}", count(matches, self.noun), self.qualifier);
        summary.trim_end().to_owned()
    }
}

macro_rules! leaf_queries {
    ($($name:literal, $noun:literal, $qualifier:literal, $definition:literal, |$leaf:ident| $matches:expr;)*) => {
        pub const LEAF_QUERIES: &[LeafQuery] = &[$(LeafQuery {
            name: $name,
            noun: $noun,
            qualifier: $qualifier,
            definition: $definition,
            matches: |$leaf| $matches,
        }),*];
    };
}

leaf_queries! {
    "sign-ins", "operator sign-in", "",
    "Successful sign-ins of users and API keys.",
    |leaf| is_done(leaf, &["operator.sign-in"]);
    "refused-sign-ins", "denied sign-in", "",
    "Failed sign-ins that were logged. Repeated failures are rate-limited, so there may have been more.",
    |leaf| {
        leaf.action == "operator.sign-in" && is_denied(leaf)
    };
    "refusals", "denied request", "",
    "Denials of any kind that were logged. Repeated denials are rate-limited, so there may have been more.",
    |leaf| is_denied(leaf);
    "private-socket", "operation", "through a server's admin socket",
    "Changes, denied requests and logged reads by a local user of a server. The log does not identify that user.",
    |leaf| {
        leaf.actor == "local" || leaf.action == "private-socket.read"
    };
    "grants-changed", "grant change", "",
    "Grants that were created or updated. A grant assigns a role.",
    |leaf| {
        is_done(leaf, &["governance.enable", "grant.create", "grant.update"])
    };
    "grants-confirmed", "grant confirmation", "",
    "Access reviews that extended the review date of a grant.",
    |leaf| is_done(leaf, &["grant.confirm"]);
    "access-withdrawn", "access revocation", "",
    "Ended grants, revoked API keys, suspended or locked-out operators, and banned or evicted agents.",
    |leaf| {
        let actions = [
            "agent.ban", "agent.evict", "grant.end", "key.revoke", "operator.suspend", "operator.withhold",
        ];
        is_done(leaf, &actions)
    };
    "approvals-given", "approval", "of critical actions",
    "One for each approver of each request.",
    |leaf| {
        is_done(leaf, &["request.approve"])
    };
    "emergencies", "emergency action", "",
    "Critical actions performed without prior approval.",
    |leaf| {
        is_done(leaf, &["request.emergency"])
    };
    "svids-issued", "SVID", "issued",
    "Certificates and tokens for workloads, agents, servers and operators, including renewals.",
    |leaf| {
        // An erased event retains its action, but not its issuance details.
        (leaf.issuance.is_some() || leaf.action.ends_with(".issue")) && !is_denied(leaf)
    };
    "svids-minted", "SVID", "minted by an administrator",
    "Certificates and tokens issued on request, without attestation or a registration entry.",
    |leaf| {
        let issuance = leaf.issuance.as_ref();
        issuance.is_some_and(|one| one.basis == "admin-mint") && !is_denied(leaf)
    };
    "entries-changed", "registration entry change", "",
    "Entries that were created, updated or deleted. An entry defines which workload receives an identity.",
    |leaf| {
        is_done(leaf, &["entry.create", "entry.update", "entry.delete"])
    };
    "nodes-attested", "node attestation", "",
    "Successful authentications of a joining node. A node that attests again is counted again.",
    |leaf| is_done(leaf, &["agent.attest"]);
    "authorities-rotated", "signing key activation", "",
    "CA and JWT keys that began to sign, including the first ones of a new cluster.",
    |leaf| {
        is_done(leaf, &["authority.activate"])
    };
    "authorities-withdrawn", "signing key withdrawal", "",
    "Steps that marked a signing key as compromised, or revoked it.",
    |leaf| {
        is_done(leaf, &["authority.taint", "authority.revoke"])
    };
    "api-keys-changed", "API key change", "",
    "API keys that were created, rotated or revoked.",
    |leaf| {
        is_done(leaf, &["key.create", "key.rotate", "key.revoke"])
    };
    "settings-changed", "settings change", "",
    "Changes to the cluster's settings or to the witnesses of its audit log.",
    |leaf| {
        is_done(leaf, &["settings.change", "witnesses.change"])
    };
    "servers-changed", "membership change", "",
    "Servers that were admitted, removed or marked as compromised.",
    |leaf| {
        is_done(leaf, &["server.admit", "server.remove", "server.compromise"])
    };
    "backups", "backup", "created",
    "Manual and scheduled backups. The log does not show whether the files still exist.",
    |leaf| is_done(leaf, &["backup.create"]);
    "findings", "detection finding", "",
    "Matches of built-in and custom detection rules, of any severity.",
    |leaf| is_done(leaf, &["detection.find"]);
    "incidents-opened", "incident", "opened",
    "Incidents that operators recorded in Mintmark.",
    |leaf| is_done(leaf, &["incident.open"]);
    "incidents-handled", "incident update", "",
    "Notes, completed notifications and closures.",
    |leaf| {
        is_done(leaf, &["incident.note", "incident.notify", "incident.close"])
    };
    "names-erased", "operator name", "erased",
    "Names that were permanently separated from their operator ID.",
    |leaf| is_done(leaf, &["operator.erase-name"]);
    "leaves-erased", "audit event", "erased",
    "Events of this period whose details were erased after their retention period.",
    |leaf| {
        !leaf.erased_sha256.is_empty() && leaf.action != LOST_LEAF_ACTION
    };
    "reports", "report", "recorded",
    "Earlier reports and incident exports whose hashes are in the log.",
    |leaf| is_done(leaf, &["report.create"]);
}

fn is_denied(leaf: &Leaf) -> bool {
    leaf.decision == "denied"
}

fn is_done(leaf: &Leaf, actions: &[&str]) -> bool {
    actions.contains(&leaf.action.as_str()) && !is_denied(leaf)
}

/// The matches of one query.
#[derive(Debug, Clone, Default)]
pub struct LeafQueryMatches {
    pub count: u64,
    /// The most recent matches whose contents are still available.
    pub samples: VecDeque<Leaf>,
}

/// The matches of all queries.
#[derive(Debug)]
pub struct LeafCounts {
    by_query: Vec<LeafQueryMatches>,
    /// Number of leaves read.
    pub leaves: u64,
}

impl LeafCounts {
    pub fn new() -> Self {
        Self {
            by_query: vec![LeafQueryMatches::default(); LEAF_QUERIES.len()],
            leaves: 0,
        }
    }

    pub fn observe(&mut self, leaf: Leaf) {
        self.leaves = self.leaves.saturating_add(1);
        let counts = LEAF_QUERIES.iter().zip(&mut self.by_query);
        for (_, found) in counts.filter(|(query, _)| (query.matches)(&leaf)) {
            found.count = found.count.saturating_add(1);
            if leaf.erased_sha256.is_empty() {
                found.samples.push_back(leaf.clone());
                if found.samples.len() > SAMPLES {
                    found.samples.pop_front();
                }
            }
        }
    }

    /// Returns the named query and its matches.
    pub fn get(&self, name: &str) -> Option<(&'static LeafQuery, &LeafQueryMatches)> {
        let mut all = LEAF_QUERIES.iter().zip(&self.by_query);
        all.find(|(query, _)| query.name == name)
    }

    /// Iterates over the sample leaves of all queries.
    pub fn samples(&self) -> impl Iterator<Item = &Leaf> {
        self.by_query.iter().flat_map(|found| &found.samples)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_proto::mintmark::audit::v1::Issuance;

    use super::*;

    /// A leaf that each query counts.
    fn example(query: &str) -> Leaf {
        let leaf = |actor: &str, action: &str, decision: &str| Leaf {
            actor: actor.to_owned(),
            action: action.to_owned(),
            decision: decision.to_owned(),
            ..Leaf::default()
        };
        let issued = |basis: &str| Leaf {
            issuance: Some(Issuance {
                basis: basis.to_owned(),
                ..Issuance::default()
            }),
            ..leaf("a", "x509.issue", "accepted")
        };
        let action = match query {
            "refused-sign-ins" => return leaf("nobody", "operator.sign-in", "denied"),
            "refusals" => return leaf("a", "x509.issue", "denied"),
            "private-socket" => return leaf("local", "entry.list", "accepted"),
            "svids-issued" => return issued("entry"),
            "svids-minted" => return issued("admin-mint"),
            "leaves-erased" => {
                return Leaf {
                    erased_sha256: vec![1; 32],
                    ..Leaf::default()
                };
            }
            "sign-ins" => "operator.sign-in",
            "grants-changed" => "grant.create",
            "grants-confirmed" => "grant.confirm",
            "access-withdrawn" => "operator.suspend",
            "approvals-given" => "request.approve",
            "emergencies" => "request.emergency",
            "entries-changed" => "entry.delete",
            "nodes-attested" => "agent.attest",
            "authorities-rotated" => "authority.activate",
            "authorities-withdrawn" => "authority.revoke",
            "api-keys-changed" => "key.rotate",
            "settings-changed" => "settings.change",
            "servers-changed" => "server.remove",
            "backups" => "backup.create",
            "findings" => "detection.find",
            "incidents-opened" => "incident.open",
            "incidents-handled" => "incident.close",
            "names-erased" => "operator.erase-name",
            "reports" => "report.create",
            other => unreachable!("{other} has no example"),
        };
        leaf("server/1", action, "accepted")
    }

    #[test]
    fn an_erased_issuance_is_still_counted() {
        let stored = prost::Message::encode_to_vec(&example("svids-issued"));
        let erased = mintmark_records::erased::erase_leaf_content(&stored).unwrap();
        let mut counts = LeafCounts::new();
        counts.observe(prost::Message::decode(erased.as_slice()).unwrap());
        let (_, found) = counts.get("svids-issued").unwrap();
        assert_eq!((found.count, found.samples.len()), (1, 0));
    }

    #[test]
    fn each_query_counts_its_leaves_and_no_others() {
        for query in LEAF_QUERIES {
            let mut counts = LeafCounts::new();
            (0..5).for_each(|_| counts.observe(example(query.name)));
            let (_, found) = counts.get(query.name).unwrap();
            assert_eq!(found.count, 5, "{}", query.name);
            let kept = if query.name == "leaves-erased" {
                0
            } else {
                SAMPLES
            };
            assert_eq!(found.samples.len(), kept, "{}", query.name);
            counts.observe(Leaf::default());
            assert_eq!(counts.get(query.name).unwrap().1.count, 5);
            assert_eq!(counts.leaves, 6);
            if !["refusals", "refused-sign-ins"].contains(&query.name) {
                let mut refused = example(query.name);
                refused.decision = "denied".to_owned();
                counts.observe(refused);
                let may_count = ["private-socket", "leaves-erased"].contains(&query.name);
                let expected = if may_count { 6 } else { 5 };
                assert_eq!(
                    counts.get(query.name).unwrap().1.count,
                    expected,
                    "{}",
                    query.name
                );
            }
        }
    }
}
