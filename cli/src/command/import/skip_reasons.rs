//! Pure checks that decide whether a SPIRE entry can be imported.
//!
//! An entry is skipped if it would match no workload or would refer to a node that does not exist.

use mintmark_identity::clock::Timestamp;
use mintmark_identity::node_attestors::AttestorKind;
use mintmark_identity::selector::AGENT_ID_SELECTOR;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;

use crate::command::entry::advice::check_selectors;
use crate::command::entry::document::EntryDocument;

/// Explains why an entry cannot be imported, and what to do about it.
pub fn entry_skip_reason(
    entry: &EntryDocument,
    domain: &TrustDomain,
    now: Timestamp,
) -> Option<String> {
    let id = match SpiffeId::parse(&entry.spiffe_id) {
        Ok(id) => id,
        Err(error) => return Some(format!("invalid SPIFFE ID: {error}")),
    };
    let parent = match SpiffeId::parse(&entry.parent_id) {
        Ok(parent) => parent,
        Err(error) => return Some(format!("invalid parent ID: {error}")),
    };
    if id.trust_domain() != domain || parent.trust_domain() != domain {
        return Some(format!(
            "it is not in this cluster's trust domain, {domain}"
        ));
    }
    if entry.downstream {
        return Some("it is for a nested SPIRE server, which Mintmark does not support".to_owned());
    }
    if entry.expires_at.has_passed(now) {
        return Some("it has expired".to_owned());
    }
    if parent.is_server() {
        return node_obstacle(entry);
    }
    let method = agent_method(&parent);
    if let Some(method) = method.filter(|method| !has_spire_ids(method)) {
        return Some(format!(
            "its parent is an agent that attested with {method}, and will have a different ID here: assign the \
             node a name with `mintmark token create --spiffe-id ID`, and use that name as the parent"
        ));
    }
    check_selectors(entry)
        .err()
        .map(|failure| failure.reason().to_owned())
}

/// Explains why a node alias entry cannot be imported.
fn node_obstacle(entry: &EntryDocument) -> Option<String> {
    let selectors = entry.selectors.iter().map(ToString::to_string);
    let methods = selectors.filter_map(|selector| {
        let (kind, value) = selector.split_once(':')?;
        match kind {
            AGENT_ID_SELECTOR => agent_method(&SpiffeId::parse(value).ok()?),
            kind => Some(kind.to_owned()),
        }
    });
    let mut other = methods.filter(|method| !has_spire_ids(method));
    other.next().map(|method| {
        format!(
            "it is an alias for nodes that attested to SPIRE with {method}: when you migrate them, assign the \
             alias with `mintmark token create --spiffe-id ID`"
        )
    })
}

fn has_spire_ids(method: &str) -> bool {
    AttestorKind::from_name(method).is_some_and(|kind| kind.info().has_spire_ids)
}

/// Returns the attestation method in an agent ID, or `None` for other IDs.
fn agent_method(id: &SpiffeId) -> Option<String> {
    let tail = id.path().strip_prefix("/spire/agent/")?;
    tail.split('/').next().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::command::entry::document::SelectorDocument;
    use crate::command::entry::field_formats::ExpiryTime;

    fn entry(spiffe_id: &str, parent_id: &str, selector: &str) -> EntryDocument {
        EntryDocument {
            spiffe_id: format!("spiffe://example.org{spiffe_id}"),
            parent_id: format!("spiffe://example.org{parent_id}"),
            selectors: vec![SelectorDocument::Text(selector.to_owned())],
            ..EntryDocument::default()
        }
    }

    #[test]
    fn what_would_give_nobody_an_identity_is_left_out_with_the_reason() {
        let domain = TrustDomain::parse("example.org").unwrap();
        let now = Timestamp::from_unix_secs(1_790_000_000);
        let why = |entry: &EntryDocument| entry_skip_reason(entry, &domain, now);
        let (web, agent) = ("unix:user:web", "/spire/agent/k8s_psat/prod/n-1");
        for good in [
            entry("/web", "/node/a", web),
            entry("/web", agent, web),
            entry("/nodes", "/spire/server", "k8s_psat:cluster:prod"),
            entry("/nodes", "/spire/server", "x509pop:subject:cn:web-1"),
            entry("/nodes", "/spire/server", "aws_iid:tag:role:web"),
            entry("/nodes", "/spire/server", "gcp_iit:project-id:web"),
            entry("/nodes", "/spire/server", "azure_imds:subscription-id:x"),
            entry("/web", "/spire/agent/tpm/0a1b", "systemd:id:web.service"),
            EntryDocument {
                admin: true,
                ..entry("/ops", "/node/a", web)
            },
        ] {
            assert_eq!(why(&good), None, "{good:?}");
        }
        let alias = "spiffe_id:spiffe://example.org/spire/agent/join_token/x";
        let foreign = EntryDocument {
            spiffe_id: "spiffe://other.example/web".to_owned(),
            ..entry("/web", "/node/a", web)
        };
        let downstream = EntryDocument {
            downstream: true,
            ..entry("/web", "/node/a", web)
        };
        let expired = EntryDocument {
            expires_at: ExpiryTime(1_700_000_000),
            ..entry("/web", "/node/a", web)
        };
        let cases = [
            (foreign, "not in this cluster's trust domain"),
            (downstream, "nested"),
            (expired, "expired"),
            (entry("/node/a", "/spire/server", alias), "with join_token"),
            (
                entry("/nodes", "/spire/server", "azure_msi:vm-name:x"),
                "azure_msi",
            ),
            (
                entry("/web", "/spire/agent/join_token/x", web),
                "join_token",
            ),
            (entry("/web", "/node/a", "uid:1000"), "unix:uid:1000"),
        ];
        for (bad, says) in cases {
            let why = why(&bad).unwrap();
            assert!(why.contains(says), "{why}");
        }
    }
}
