//! The cluster state queries used in reports.
//!
//! `controls.toml` refers to queries by name. Every gap that a query reports includes a remedy.

use mintmark_governance::grant::Grant;
use mintmark_governance::role::OperatorRole;
use mintmark_html::text::count;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::state::v1::{AuthorityState, Incident, WitnessMode};
use mintmark_state::describe_rule;

use super::facts::ClusterWideFacts;

/// The result of a query: a summary and any gap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateFinding {
    pub summary: String,
    pub gap: Option<String>,
}

/// A named query over the cluster's state.
pub struct StateQuery {
    pub name: &'static str,
    pub evaluate: fn(&ClusterWideFacts, Timestamp) -> StateFinding,
}

pub const STATE_QUERIES: &[StateQuery] = &[
    StateQuery {
        name: "roles",
        evaluate: roles,
    },
    StateQuery {
        name: "admins",
        evaluate: admins,
    },
    StateQuery {
        name: "reviews",
        evaluate: reviews,
    },
    StateQuery {
        name: "approvals",
        evaluate: approvals,
    },
    StateQuery {
        name: "api-keys",
        evaluate: api_keys,
    },
    StateQuery {
        name: "signing-keys",
        evaluate: signing_keys,
    },
    StateQuery {
        name: "retention",
        evaluate: retention,
    },
    StateQuery {
        name: "witnesses",
        evaluate: witnesses,
    },
    StateQuery {
        name: "last-backup",
        evaluate: last_backup,
    },
    StateQuery {
        name: "deadlines",
        evaluate: deadlines,
    },
];

/// Age at which a backup is considered stale. Matches the alert.
const BACKUP_MAX_AGE_SECONDS: i64 = 8 * 86_400;

fn answer(summary: impl Into<String>, gap: Option<&str>) -> StateFinding {
    StateFinding {
        summary: summary.into(),
        gap: gap.map(str::to_owned),
    }
}

fn roles(cluster: &ClusterWideFacts, _: Timestamp) -> StateFinding {
    let status = &cluster.governance;
    if status.governed_since_ms == 0 {
        let gap = "no operator has a role: run `mintmark governance enable`";
        return answer("Roles are not in use.", Some(gap));
    }
    let (grants, operators) = (status.grants, status.operators);
    answer(
        format!("Active grants: {grants}. Signed-in operators: {operators}."),
        None,
    )
}

fn admins(cluster: &ClusterWideFacts, now: Timestamp) -> StateFinding {
    let is_admin = |grant: &&Grant| grant.role == OperatorRole::Admin && grant.is_live(now);
    let admins: Vec<_> = cluster.grants.iter().filter(is_admin).collect();
    let endless = admins
        .iter()
        .filter(|one| one.until.is_none() && one.review_by.is_none());
    let (count, endless) = (admins.len(), endless.count());
    let marked = cluster.governance.admin_entries.len();
    let gap = format!("admin grants without an expiry or review date: {endless}");
    answer(
        format!("Grants of the admin role: {count}. Identities marked admin: {marked}."),
        (endless > 0).then_some(gap.as_str()),
    )
}

fn reviews(cluster: &ClusterWideFacts, now: Timestamp) -> StateFinding {
    let live: Vec<_> = cluster
        .grants
        .iter()
        .filter(|one| one.is_live(now))
        .collect();
    let dated = live.iter().filter(|one| one.review_by.is_some()).count();
    let is_endless = |one: &&&Grant| one.review_by.is_none() && one.until.is_none();
    let undated = live.iter().filter(is_endless).count();
    let lapsed = cluster.governance.lapsed_grants;
    let gap = format!(
        "grants without an expiry or review date: {undated}. `mintmark access review` lists them"
    );
    answer(
        format!("Grants subject to review: {dated}. Lapsed grants: {lapsed}."),
        (undated > 0).then_some(gap.as_str()),
    )
}

fn approvals(cluster: &ClusterWideFacts, _: Timestamp) -> StateFinding {
    match &cluster.approval_rule {
        Some(rule) => answer(
            format!(
                "Critical actions currently require {}.",
                describe_rule(rule)
            ),
            None,
        ),
        None => {
            let gap = "a single admin can perform any action: see docs/guides/approvals.md to require approvals";
            answer("Critical actions currently require no approval.", Some(gap))
        }
    }
}

fn api_keys(cluster: &ClusterWideFacts, _: Timestamp) -> StateFinding {
    let unused = cluster
        .api_keys
        .iter()
        .filter(|key| key.last_used_at_ms == 0)
        .count();
    let gap = format!("API keys not used recently: {unused}. `mintmark key list` shows them");
    answer(
        format!(
            "API keys: {}. Every key expires within 90 days.",
            cluster.api_keys.len()
        ),
        (unused > 0).then_some(gap.as_str()),
    )
}

fn signing_keys(cluster: &ClusterWideFacts, now: Timestamp) -> StateFinding {
    let signs = |state| state == AuthorityState::Active;
    let active = cluster.authorities.iter().filter(|one| signs(one.state()));
    let (total, end) = active.fold((0_u32, i64::MAX), |(count, end), one| {
        (count.saturating_add(1), end.min(one.not_after_ms))
    });
    if total == 0 {
        return answer(
            "No authority is active.",
            Some("no SVIDs can be issued: run `mintmark doctor`"),
        );
    }
    let days = Timestamp::from_unix_millis(end).since(now).as_secs() / 86_400;
    answer(
        format!(
            "Active authorities: {total}. They rotate automatically, and the first expires in {}.",
            count(days, "day")
        ),
        None,
    )
}

fn retention(cluster: &ClusterWideFacts, _: Timestamp) -> StateFinding {
    let settings = cluster.status.settings.clone().unwrap_or_default();
    let kept = |seconds: u64| match seconds {
        0 => "indefinitely".to_owned(),
        seconds => format!("for {}", count(seconds / 86_400, "day")),
    };
    answer(
        format!(
            "Issuance events are retained {}, denials {} and changes {}. Their hashes are never erased.",
            kept(settings.keep_issuances_seconds),
            kept(settings.keep_denials_seconds),
            kept(settings.keep_changes_seconds),
        ),
        None,
    )
}

fn witnesses(cluster: &ClusterWideFacts, _: Timestamp) -> StateFinding {
    let witnesses = cluster.status.witnesses.clone().unwrap_or_default();
    let mode = witnesses.settings.unwrap_or_default().mode();
    if mode == WitnessMode::Off {
        let gap =
            "no external witness cosigns the audit log: see docs/guides/audit.md to add witnesses";
        return answer("Only the cluster signs the audit log.", Some(gap));
    }
    let late =
        "too few witnesses have cosigned the audit log recently: run `mintmark cluster witnesses`";
    answer(
        format!(
            "External witnesses configured to cosign the audit log: {}.",
            witnesses.witnesses.len()
        ),
        witnesses.is_late.then_some(late),
    )
}

fn last_backup(cluster: &ClusterWideFacts, now: Timestamp) -> StateFinding {
    let made_at = cluster.status.backed_up_at_ms;
    if made_at == 0 {
        let gap = "there is no backup: create one with `mintmark backup create`";
        return answer("No backup has been created.", Some(gap));
    }
    let made_at = Timestamp::from_unix_millis(made_at);
    let is_old = now.unix_secs().saturating_sub(made_at.unix_secs()) > BACKUP_MAX_AGE_SECONDS;
    answer(
        format!("The last backup was created at {made_at}."),
        is_old.then_some("the last backup is older than eight days"),
    )
}

fn deadlines(cluster: &ClusterWideFacts, now: Timestamp) -> StateFinding {
    let is_open = |one: &&Incident| one.closed_at_ms == 0;
    let open: Vec<_> = cluster.incidents.iter().filter(is_open).collect();
    let duties = open
        .iter()
        .flat_map(|one| &one.duties)
        .filter(|duty| duty.done_at_ms == 0);
    let missed = duties
        .filter(|duty| duty.due_at_ms < now.unix_millis())
        .count();
    let gap = format!("missed deadlines of open incidents: {missed}. Run `mintmark incident list`");
    answer(
        format!("Open incidents: {}.", open.len()),
        (missed > 0).then_some(gap.as_str()),
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_governance::grant::GrantId;
    use mintmark_identity::scope::Scope;
    use mintmark_proto::mintmark::approval::v1::ApprovalRule;
    use mintmark_proto::mintmark::cluster::v1::Witnesses;
    use mintmark_proto::mintmark::signin::v1::Key;
    use mintmark_proto::mintmark::state::v1::{Authority, IncidentDuty, WitnessSettings};

    use super::*;

    const NOW: Timestamp = Timestamp::from_unix_secs(1_800_000_000);

    fn grant(review_by: Option<Timestamp>) -> Grant {
        Grant {
            id: GrantId::from_bytes([1; 16]),
            who: ["key:id:1".parse().unwrap()].into(),
            role: OperatorRole::Admin,
            scope: Scope::whole_trust_domain(),
            until: None,
            review_by,
            basis: String::new(),
            created_at: NOW,
        }
    }

    fn in_order() -> ClusterWideFacts {
        let mut cluster = ClusterWideFacts::default();
        cluster.governance.governed_since_ms = 1;
        cluster.approval_rule = Some(ApprovalRule::default());
        let later = NOW.saturating_add(std::time::Duration::from_hours(240));
        cluster.grants = vec![grant(Some(later))];
        cluster.authorities = vec![Authority {
            state: AuthorityState::Active.into(),
            not_after_ms: later.unix_millis(),
            ..Authority::default()
        }];
        cluster.status.backed_up_at_ms = NOW.unix_millis() - 1_000;
        cluster.status.witnesses = Some(Witnesses {
            settings: Some(WitnessSettings {
                mode: WitnessMode::Observe.into(),
                ..WitnessSettings::default()
            }),
            ..Witnesses::default()
        });
        cluster
    }

    #[test]
    fn a_cluster_in_order_has_no_gap_and_each_fault_is_one() {
        let gaps = |cluster: &ClusterWideFacts| -> Vec<&str> {
            let all = STATE_QUERIES.iter();
            let open = all.filter(|one| (one.evaluate)(cluster, NOW).gap.is_some());
            open.map(|one| one.name).collect()
        };
        assert_eq!(gaps(&in_order()), [""; 0]);
        let overdue = Incident {
            duties: vec![IncidentDuty {
                due_at_ms: 1,
                ..IncidentDuty::default()
            }],
            ..Incident::default()
        };
        type Damage = fn(&mut ClusterWideFacts);
        let faults: [(Damage, &[&str]); 9] = [
            (|one| one.governance.governed_since_ms = 0, &["roles"]),
            (|one| one.approval_rule = None, &["approvals"]),
            (|one| one.grants.push(grant(None)), &["admins", "reviews"]),
            (|one| one.api_keys.push(Key::default()), &["api-keys"]),
            (|one| one.authorities.clear(), &["signing-keys"]),
            (|one| one.status.witnesses = None, &["witnesses"]),
            (|one| one.status.backed_up_at_ms = 0, &["last-backup"]),
            (|one| one.status.backed_up_at_ms = 1, &["last-backup"]),
            (|_| (), &[]),
        ];
        for (damage, expected) in faults {
            let mut cluster = in_order();
            damage(&mut cluster);
            assert_eq!(gaps(&cluster), expected);
        }
        let mut cluster = in_order();
        cluster.incidents.push(overdue);
        assert_eq!(gaps(&cluster), ["deadlines"]);
    }
}
