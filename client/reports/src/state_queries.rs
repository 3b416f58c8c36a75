//! The cluster state queries used in reports.
//!
//! `controls.toml` refers to queries by name. A gap is a neutral observation, which the auditor evaluates.

use std::time::Duration;

use mintmark_governance::grant::Grant;
use mintmark_governance::role::OperatorRole;
use mintmark_html::text::count;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::state::v1::{AuthorityState, IncidentDuty, WitnessMode};
use mintmark_records::action::describe_rule;
use serde::Deserialize;

use super::facts::ClusterWideFacts;

/// An optional feature that a report describes only if the cluster uses it.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Feature {
    Sso,
    ApiKeys,
    Roles,
    Reviews,
    Approvals,
    Witnesses,
    Backups,
    Incidents,
}

impl Feature {
    pub fn is_in_use(self, cluster: &ClusterWideFacts) -> bool {
        match self {
            Self::Sso => cluster.settings().provider.is_some(),
            Self::ApiKeys => !cluster.api_keys.is_empty(),
            Self::Roles => cluster.governance.governed_since_ms != 0,
            Self::Reviews => cluster.grants.iter().any(|one| one.review_by.is_some()),
            Self::Approvals => cluster.approval_rule.is_some(),
            Self::Witnesses => {
                let witnesses = cluster.status.witnesses.as_ref();
                let settings = witnesses.and_then(|one| one.settings.as_ref());
                settings.is_some_and(|one| one.mode() != WitnessMode::Off)
            }
            Self::Backups => cluster.status.backed_up_at_ms != 0,
            Self::Incidents => !cluster.incidents.is_empty(),
        }
    }
}

/// The result of a query: a summary and any gap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateFinding {
    pub summary: String,
    pub gap: Option<String>,
}

/// A named query over the cluster's state.
pub struct StateQuery {
    pub name: &'static str,
    pub definition: &'static str,
    pub evaluate: fn(&ClusterWideFacts, Timestamp) -> StateFinding,
}

pub const STATE_QUERIES: &[StateQuery] = &[
    StateQuery {
        name: "sso",
        definition: "The OpenID Connect provider at which users sign in.",
        evaluate: sso,
    },
    StateQuery {
        name: "roles",
        definition: "Grants that have neither expired nor lapsed, and operators who are signed in.",
        evaluate: roles,
    },
    StateQuery {
        name: "admins",
        definition: "Grants of the admin role that are in effect, and workloads that are administrators without a grant.",
        evaluate: admins,
    },
    StateQuery {
        name: "reviews",
        definition: "Grants in effect that have a review date, and grants that lapsed because no reviewer confirmed them.",
        evaluate: reviews,
    },
    StateQuery {
        name: "approvals",
        definition: "The rule for critical actions, such as revoking a signing key or removing a server.",
        evaluate: approvals,
    },
    StateQuery {
        name: "api-keys",
        definition: "Keys that have not expired or been revoked. A new key has no sign-in until its first use.",
        evaluate: api_keys,
    },
    StateQuery {
        name: "signing-keys",
        definition: "The CA and JWT keys that currently sign SVIDs.",
        evaluate: signing_keys,
    },
    StateQuery {
        name: "retention",
        definition: "How long the details of audit events are kept. An event's time, action and hash are kept after that.",
        evaluate: retention,
    },
    StateQuery {
        name: "witnesses",
        definition: "Services that cosign the audit log, so that a rewritten log can be detected.",
        evaluate: witnesses,
    },
    StateQuery {
        name: "clocks",
        definition: "Each server's own comparison of its clock with the median of the cluster.",
        evaluate: clocks,
    },
    StateQuery {
        name: "last-backup",
        definition: "The most recent backup that any server created.",
        evaluate: last_backup,
    },
    StateQuery {
        name: "deadlines",
        definition: "Incidents that the cluster retains, and their notification duties. A duty is outstanding until it is marked as done, even if its incident is closed, and late if it was marked after its deadline.",
        evaluate: deadlines,
    },
];

/// Age at which a backup is considered stale. Matches the alert.
const BACKUP_MAX_AGE: Duration = Duration::from_hours(8 * 24);
/// Maximum number of admin entries that a server returns.
const ADMIN_ENTRIES_MAX: usize = 100;

fn answer(summary: impl Into<String>, gap: Option<&str>) -> StateFinding {
    StateFinding {
        summary: summary.into(),
        gap: gap.map(str::to_owned),
    }
}

fn time(millis: i64) -> Timestamp {
    Timestamp::from_unix_millis(millis).floor_to_second()
}

fn is_permanent(grant: &Grant) -> bool {
    grant.until.is_none() && grant.review_by.is_none()
}

fn sso(cluster: &ClusterWideFacts, _: Timestamp) -> StateFinding {
    match cluster.settings().provider {
        Some(provider) => answer(format!("Identity provider: {}", provider.issuer), None),
        None => answer("No identity provider is configured", None),
    }
}

fn roles(cluster: &ClusterWideFacts, _: Timestamp) -> StateFinding {
    if !Feature::Roles.is_in_use(cluster) {
        let gap = "Role-based access control is not enabled.";
        return answer("Roles are not in use", Some(gap));
    }
    let grants = count(cluster.governance.grants, "active grant");
    let operators = count(cluster.governance.operators, "signed-in operator");
    answer(format!("{grants}, {operators}"), None)
}

fn admins(cluster: &ClusterWideFacts, now: Timestamp) -> StateFinding {
    let is_admin = |grant: &&Grant| grant.role == OperatorRole::Admin && grant.is_live(now);
    let admins: Vec<_> = cluster.grants.iter().filter(is_admin).collect();
    let permanent = admins.iter().filter(|one| is_permanent(one)).count();
    let gap = format!(
        "No expiry or review date is set for {}.",
        count(permanent, "admin grant")
    );
    let marked = cluster.governance.admin_entries.len();
    let limit = match marked {
        ADMIN_ENTRIES_MAX.. => " (there may be more, which this report does not list)",
        _ => "",
    };
    let (admins, marked) = (
        count(admins.len(), "admin grant"),
        count(marked, "identity"),
    );
    answer(
        format!("{admins}, {marked} marked admin{limit}"),
        (permanent > 0).then_some(gap.as_str()),
    )
}

fn reviews(cluster: &ClusterWideFacts, now: Timestamp) -> StateFinding {
    let live = || cluster.grants.iter().filter(|one| one.is_live(now));
    let dated = live().filter(|one| one.review_by.is_some()).count();
    let permanent = live().filter(|one| is_permanent(one)).count();
    let gap = format!(
        "No expiry or review date is set for {} of any role.",
        count(permanent, "grant")
    );
    let lapsed = cluster.governance.lapsed_grants;
    answer(
        format!(
            "{} subject to review, {lapsed} lapsed",
            count(dated, "grant")
        ),
        (permanent > 0).then_some(gap.as_str()),
    )
}

fn approvals(cluster: &ClusterWideFacts, _: Timestamp) -> StateFinding {
    match &cluster.approval_rule {
        Some(rule) => answer(
            format!("Critical actions require {}", describe_rule(rule)),
            None,
        ),
        None => {
            let gap = "Approvals are not enabled, so one administrator can perform critical actions alone.";
            answer("No approval rule is configured", Some(gap))
        }
    }
}

fn api_keys(cluster: &ClusterWideFacts, _: Timestamp) -> StateFinding {
    let keys = count(cluster.api_keys.len(), "valid API key");
    let unused = cluster.api_keys.iter();
    match unused.filter(|key| key.last_used_at_ms == 0).count() {
        0 => answer(keys, None),
        unused => answer(format!("{keys}, {unused} without a recent sign-in"), None),
    }
}

fn signing_keys(cluster: &ClusterWideFacts, _: Timestamp) -> StateFinding {
    let all = cluster.authorities.iter();
    let active: Vec<_> = all
        .filter(|one| one.state() == AuthorityState::Active)
        .collect();
    let Some(expiry) = active.iter().map(|one| one.not_after_ms).min() else {
        let gap = "The cluster cannot issue SVIDs, because no signing key is active.";
        return answer("No active signing key", Some(gap));
    };
    let rotation = if active.iter().any(|one| one.offline) {
        "An offline CA signs the CA key, so operators rotate it manually"
    } else {
        "Rotation is automatic"
    };
    let (keys, expiry) = (count(active.len(), "active signing key"), time(expiry));
    answer(format!("{keys}, next expiry {expiry}. {rotation}"), None)
}

fn retention(cluster: &ClusterWideFacts, _: Timestamp) -> StateFinding {
    let settings = cluster.settings();
    let kept = |seconds: u64| {
        let units = [(86_400, "day"), (3_600, "hour"), (60, "minute")];
        let mut units = units.into_iter();
        let unit = units.find(|(length, _)| seconds.is_multiple_of(*length));
        let (length, unit) = unit.unwrap_or((1, "second"));
        match seconds {
            0 => "indefinitely".to_owned(),
            _ => format!("for {}", count(seconds / length, unit)),
        }
    };
    let mut summary = format!(
        "Issuance events are retained {}, denials {} and changes {}",
        kept(settings.keep_issuances_seconds),
        kept(settings.keep_denials_seconds),
        kept(settings.keep_changes_seconds)
    );
    if settings.keep_archive_seconds > 0 && !settings.drop_unarchived {
        summary = format!(
            "Events are retained {}",
            kept(settings.keep_archive_seconds)
        );
    }
    if settings.keep_local_seconds > 0 {
        let window = kept(settings.keep_local_seconds);
        summary = if settings.drop_unarchived {
            format!(
                "Servers retain events at most {window}, and then drop those that are not archived, including their hashes"
            )
        } else {
            format!("{summary}. Servers store events {window}, and the archive stores older events")
        };
    }
    answer(summary, None)
}

fn witnesses(cluster: &ClusterWideFacts, _: Timestamp) -> StateFinding {
    if !Feature::Witnesses.is_in_use(cluster) {
        let gap = "No witness is configured, so only the cluster itself signs the audit log.";
        return answer("No witnesses", Some(gap));
    }
    let witnesses = cluster.status.witnesses.clone().unwrap_or_default();
    let late = "Too few witnesses have cosigned the audit log recently.";
    answer(
        count(witnesses.witnesses.len(), "configured witness server"),
        witnesses.is_late.then_some(late),
    )
}

fn clocks(cluster: &ClusterWideFacts, _: Timestamp) -> StateFinding {
    let members = &cluster.status.members;
    if members.len() < 2 {
        return answer("A single server has no other clock to compare with", None);
    }
    let reachable = members.iter().filter(|member| !member.silent);
    let reports = reachable.filter_map(|member| member.health.as_ref());
    let good = reports.filter(|health| health.clock == "good").count();
    let gap = "At least one server reports clock skew, or has not reported its clock.";
    answer(
        format!("Clocks in agreement: {good} of {}", members.len()),
        (good < members.len()).then_some(gap),
    )
}

fn last_backup(cluster: &ClusterWideFacts, now: Timestamp) -> StateFinding {
    if !Feature::Backups.is_in_use(cluster) {
        // A backup does not contain the record of its own completion.
        let gap = match cluster.status.rebirth {
            Some(_) => "The cluster has no record of a backup since it was restored.",
            None => "The cluster has no record of a backup.",
        };
        return answer("No current backup is recorded", Some(gap));
    }
    let created_at = time(cluster.status.backed_up_at_ms);
    let is_old = now.since(created_at) > BACKUP_MAX_AGE;
    answer(
        format!("Last backup: {created_at}"),
        is_old.then_some("The last backup is more than eight days old."),
    )
}

fn deadlines(cluster: &ClusterWideFacts, now: Timestamp) -> StateFinding {
    let incidents = &cluster.incidents;
    let open = incidents.iter().filter(|one| one.closed_at_ms == 0).count();
    // Closing an incident does not discharge its duties.
    let duties = || incidents.iter().flat_map(|one| &one.duties);
    let pending = duties().filter(|duty| duty.done_at_ms == 0).count();
    let is_overdue =
        |duty: &&IncidentDuty| duty.done_at_ms == 0 && duty.due_at_ms < now.unix_millis();
    let overdue = duties().filter(is_overdue).count();
    let late = duties().filter(|duty| duty.done_at_ms > duty.due_at_ms);
    let mut named = Vec::new();
    for incident in incidents {
        let missed = incident.duties.iter().filter(is_overdue);
        named.extend(missed.map(|duty| format!("incident {} ({})", incident.number, duty.name)));
    }
    let gap = format!(
        "The deadline has passed for {}: {}.",
        count(overdue, "outstanding incident notification"),
        named.join(", ")
    );
    answer(
        format!(
            "{}, {}, {} completed late",
            count(open, "open incident"),
            count(pending, "outstanding notification"),
            late.count()
        ),
        (overdue > 0).then_some(gap.as_str()),
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_governance::grant::GrantId;
    use mintmark_identity::scope::Scope;
    use mintmark_proto::mintmark::approval::v1::ApprovalRule;
    use mintmark_proto::mintmark::cluster::v1::{Member, Witnesses};
    use mintmark_proto::mintmark::signin::v1::Key;
    use mintmark_proto::mintmark::state::v1::{Authority, Incident, Settings, WitnessSettings};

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
        let later = NOW.saturating_add(Duration::from_hours(240));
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
        let faults: [(Damage, &[&str]); 10] = [
            (|one| one.governance.governed_since_ms = 0, &["roles"]),
            (|one| one.approval_rule = None, &["approvals"]),
            (|one| one.grants.push(grant(None)), &["admins", "reviews"]),
            (|one| one.api_keys.push(Key::default()), &[]),
            (
                |one| one.status.members = vec![Member::default(); 3],
                &["clocks"],
            ),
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
        cluster.incidents[0].number = 7;
        let gap = deadlines(&cluster, NOW).gap.unwrap();
        assert!(gap.contains("incident 7"), "{gap}");
        cluster.incidents[0].closed_at_ms = 2;
        assert_eq!(gaps(&cluster), ["deadlines"]);
    }

    #[test]
    fn events_that_may_be_dropped_are_not_reported_as_retained() {
        let mut cluster = in_order();
        cluster.status.settings = Some(Settings {
            keep_local_seconds: 86_400,
            drop_unarchived: true,
            ..Settings::default()
        });
        let summary = retention(&cluster, NOW).summary;
        assert!(
            summary.contains("1 day, and then drop") && !summary.contains("indefinitely"),
            "{summary}"
        );
    }

    #[test]
    fn short_retention_and_manual_rotation_are_reported_as_they_are() {
        let mut cluster = in_order();
        cluster.status.settings = Some(Settings {
            keep_issuances_seconds: 12 * 3_600,
            keep_denials_seconds: 86_400,
            ..Settings::default()
        });
        assert_eq!(
            retention(&cluster, NOW).summary,
            "Issuance events are retained for 12 hours, denials for 1 day and changes indefinitely"
        );
        assert!(signing_keys(&cluster, NOW).summary.contains("automatic"));
        cluster.authorities[0].offline = true;
        assert!(signing_keys(&cluster, NOW).summary.contains("manually"));
    }
}
