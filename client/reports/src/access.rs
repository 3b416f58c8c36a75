//! Lists role assignments by holder name.
//!
//! A user's groups are reported to the cluster only at sign-in, so the list omits group members who have not signed in.

use std::collections::BTreeMap;

use mintmark_governance::api_key::{API_KEY_SELECTOR_KIND, api_key_sign_in_selectors};
use mintmark_governance::grant::{Grant, spiffe_id_selector};
use mintmark_governance::operator::{Operator, OperatorId};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::selector::Selectors;

use super::document::Access;
use super::facts::ClusterWideFacts;

/// A user, API key or workload that a grant can match.
struct Principal {
    name: String,
    kind: &'static str,
    selectors: Selectors,
    last_sign_in: Option<Timestamp>,
    is_suspended: bool,
}

/// Returns one row per holder of each active grant, followed by rows for access that does not require a grant.
pub fn list_access(cluster: &ClusterWideFacts, now: Timestamp) -> Vec<Access> {
    let principals = principals(cluster);
    let mut rows = Vec::new();
    for grant in cluster.grants.iter().filter(|grant| grant.is_live(now)) {
        let before = rows.len();
        let holders = principals.iter();
        let holders = holders.filter(|one| grant.is_held_by(&one.selectors));
        rows.extend(holders.map(|one| Access {
            name: one.name.clone(),
            kind: one.kind.to_owned(),
            last_sign_in: one.last_sign_in.map(date),
            suspended: one.is_suspended,
            ..granted(grant)
        }));
        if rows.len() == before {
            rows.push(granted(grant));
        }
    }
    rows.sort_by_key(|row| (row.role.clone(), row.name.to_lowercase()));
    let admin = |name: &str, kind: &str, source: &str| Access {
        name: name.to_owned(),
        kind: kind.to_owned(),
        role: "admin".to_owned(),
        scope: "/".to_owned(),
        source: source.to_owned(),
        ..Access::default()
    };
    let entries = cluster.governance.admin_entries.iter();
    rows.extend(entries.map(|id| admin(id, "workload", "entry marked admin")));
    let servers = cluster.status.members.iter();
    rows.extend(servers.map(|server| {
        let name = format!("root and the service account on {}", server.name);
        admin(&name, "local account", "admin socket")
    }));
    rows
}

/// Maps the SPIFFE ID of each operator to the user's name or the API key's label.
pub fn operator_names(cluster: &ClusterWideFacts) -> BTreeMap<String, String> {
    let keys = cluster.api_keys.iter().map(|key| (&key.id, &key.label));
    let names = cluster.names.iter().chain(keys);
    names
        .filter(|(_, name)| !name.is_empty())
        .map(|(id, name)| (operator_spiffe_id(cluster, id), name.clone()))
        .collect()
}

fn operator_spiffe_id(cluster: &ClusterWideFacts, id: &str) -> String {
    let domain = &cluster.status.trust_domain;
    format!("spiffe://{domain}/mintmark/operator/{id}")
}

fn granted(grant: &Grant) -> Access {
    let selectors: Vec<_> = grant.who.iter().map(ToString::to_string).collect();
    Access {
        name: "No known holder".to_owned(),
        role: grant.role.name().to_owned(),
        scope: grant.scope.to_string(),
        source: selectors.join(" and "),
        grant: Some(grant.id.to_string()),
        until: grant.until.map(date),
        review_by: grant.review_by.map(date),
        ..Access::default()
    }
}

fn principals(cluster: &ClusterWideFacts) -> Vec<Principal> {
    let names = operator_names(cluster);
    let operator = |id: OperatorId, kind, mut selectors: Selectors, known: Option<&Operator>| {
        let spiffe_id = operator_spiffe_id(cluster, &id.to_string());
        let parsed = spiffe_id.parse().ok();
        selectors.extend(parsed.as_ref().and_then(spiffe_id_selector));
        let name = names.get(&spiffe_id).cloned();
        Principal {
            name: name.unwrap_or_else(|| format!("operator {id}")),
            kind,
            selectors,
            last_sign_in: known.map(|one| one.signed_in_at),
            is_suspended: known.is_some_and(|one| one.suspended),
        }
    };
    // An API key's operator record outlives the key, so use the key list to determine which keys are valid.
    let is_user = |one: &&Operator| {
        let mut selectors = one.selectors.iter();
        selectors.all(|selector| selector.kind() != API_KEY_SELECTOR_KIND)
    };
    let users = cluster.operators.iter().filter(is_user);
    let users = users.map(|one| operator(one.id, "user", one.selectors.clone(), Some(one)));
    let keys = cluster.api_keys.iter().filter_map(|key| {
        let id: OperatorId = key.id.parse().ok()?;
        let known = cluster.operators.iter().find(|one| one.id == id);
        Some(operator(
            id,
            "API key",
            api_key_sign_in_selectors(&id),
            known,
        ))
    });
    let operator_prefix = operator_spiffe_id(cluster, "");
    let named = cluster.grants.iter().flat_map(Grant::holder_spiffe_ids);
    let named: BTreeMap<_, _> = named.map(|id| (id.to_string(), id)).collect();
    let workloads = named
        .into_iter()
        .filter(|(name, _)| !name.starts_with(&operator_prefix))
        .map(|(name, id)| Principal {
            name,
            kind: "workload",
            selectors: spiffe_id_selector(&id).into_iter().collect(),
            last_sign_in: None,
            is_suspended: false,
        });
    users.chain(keys).chain(workloads).collect()
}

fn date(time: Timestamp) -> String {
    time.floor_to_second().to_string()
}

#[cfg(test)]
mod tests {
    use mintmark_governance::grant::GrantId;
    use mintmark_governance::role::OperatorRole;
    use mintmark_identity::scope::Scope;
    use mintmark_proto::mintmark::signin::v1::Key;

    use super::*;

    const NOW: Timestamp = Timestamp::from_unix_secs(1_800_000_000);

    fn id(number: u8) -> OperatorId {
        OperatorId::from_bytes([number; 16])
    }

    fn operator(number: u8, selector: &str, suspended: bool) -> Operator {
        Operator {
            id: id(number),
            selectors: [selector.parse().unwrap()].into(),
            suspended,
            signed_in_at: NOW,
            session_until: NOW,
            session_key_sha256: None,
        }
    }

    fn grant(who: &str, until: Option<Timestamp>) -> Grant {
        Grant {
            id: GrantId::from_bytes([1; 16]),
            who: [who.parse().unwrap()].into(),
            role: OperatorRole::Auditor,
            scope: Scope::whole_trust_domain(),
            until,
            review_by: None,
            basis: String::new(),
            created_at: NOW,
        }
    }

    #[test]
    fn holders_are_named_and_ended_access_is_not_presented_as_active() {
        let key = |number| format!("key:id:{}", id(number));
        let mut cluster = ClusterWideFacts {
            operators: vec![
                operator(1, "oidc:group:audit", false),
                operator(2, "oidc:group:audit", true),
                operator(3, "oidc:group:former", false),
                operator(4, &key(4), false),
            ],
            names: [(1, "ada"), (2, "bob"), (3, "cy")]
                .map(|(number, name)| (id(number).to_string(), name.to_owned()))
                .into(),
            api_keys: vec![Key {
                id: id(5).to_string(),
                label: "ci".to_owned(),
                ..Key::default()
            }],
            grants: vec![
                grant("oidc:group:audit", None),
                grant("oidc:group:former", Some(NOW)),
                grant(&key(4), None),
                grant(&key(5), None),
                grant("spiffe:id:spiffe://example.org/siem", None),
            ],
            ..ClusterWideFacts::default()
        };
        cluster.status.trust_domain = "example.org".to_owned();
        cluster.governance.admin_entries = vec!["spiffe://example.org/tool".to_owned()];
        let rows = list_access(&cluster, NOW);
        let rows = rows.iter();
        let rows: Vec<_> = rows
            .map(|row| (row.name.as_str(), row.kind.as_str(), row.suspended))
            .collect();
        let expected = [
            ("ada", "user", false),
            ("bob", "user", true),
            ("ci", "API key", false),
            ("No known holder", "", false),
            ("spiffe://example.org/siem", "workload", false),
            ("spiffe://example.org/tool", "workload", false),
        ];
        assert_eq!(rows, expected);
    }
}
