//! Matches entries from files with those of a cluster, and compares them.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_identity::selector::AGENT_ID_SELECTOR;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_records::join_token::pending_agent_id;

use super::document::EntryDocument;
use super::field_formats::ExpiryTime;

/// Field name, old value and new value.
pub type FieldChanges = Vec<(&'static str, String, String)>;

/// The SPIFFE ID, parent and selectors, which together are unique among a server's entries.
pub type EntryIdentity = (String, String, BTreeSet<String>);

pub fn key(entry: &EntryDocument) -> EntryIdentity {
    let selectors = entry.selectors.iter().map(ToString::to_string);
    (
        entry.spiffe_id.clone(),
        settled(&entry.parent_id),
        selectors.map(|selector| settled(&selector)).collect(),
    )
}

/// Normalizes the ID of a join-token agent to its pre-join form. The agent's ID in entries changes when it joins, and a
/// file may contain either form.
fn settled(text: &str) -> String {
    let alias = text.strip_prefix(AGENT_ID_SELECTOR);
    let (kind, id) = match alias.and_then(|rest| rest.strip_prefix(':')) {
        Some(id) => (format!("{AGENT_ID_SELECTOR}:"), id),
        None => (String::new(), text),
    };
    match SpiffeId::parse(id) {
        Ok(id) => format!("{kind}{}", pending_agent_id(&id)),
        Err(_) => text.to_owned(),
    }
}

/// Returns the existing entry for each desired one: that with the same ID, or else that with the same [`key`]. No
/// existing entry is returned twice.
pub fn find_existing<'a>(
    desired: &[&EntryDocument],
    existing: &'a [EntryDocument],
) -> Vec<Option<&'a EntryDocument>> {
    let mut by_id = BTreeMap::new();
    by_id.extend(existing.iter().map(|one| (&*one.id, one)));
    let mut found = Vec::from_iter(desired.iter().map(|one| by_id.remove(&*one.id)));
    let mut by_key = BTreeMap::new();
    by_key.extend(by_id.into_values().map(|one| (key(one), one)));
    for (slot, one) in found.iter_mut().zip(desired) {
        *slot = slot.or_else(|| by_key.remove(&key(one)));
    }
    found
}

pub fn differences(old: &EntryDocument, new: &EntryDocument) -> FieldChanges {
    let (same_parent, same_selectors) = {
        let (old, new) = (key(old), key(new));
        (old.1 == new.1, old.2 == new.2)
    };
    let values = old.values().into_iter().zip(new.values());
    values
        .filter(|((name, old), (_, new))| match *name {
            "parent_id" => !same_parent,
            "selectors" => !same_selectors,
            _ => old != new,
        })
        .map(|((name, old), (_, new))| (name, old, new))
        .collect()
}

impl EntryDocument {
    /// Returns the fields that can be set in a file, formatted as text. Unordered lists are sorted.
    pub fn values(&self) -> Vec<(&'static str, String)> {
        let sorted = |items: BTreeSet<String>| Vec::from_iter(items).join(" ");
        let ExpiryTime(expires_at) = self.expires_at;
        vec![
            ("spiffe_id", self.spiffe_id.clone()),
            ("parent_id", self.parent_id.clone()),
            (
                "selectors",
                sorted(self.selectors.iter().map(ToString::to_string).collect()),
            ),
            ("x509_svid_ttl", self.x509_svid_ttl.to_string()),
            ("jwt_svid_ttl", self.jwt_svid_ttl.to_string()),
            (
                "federates_with",
                sorted(self.federates_with.iter().cloned().collect()),
            ),
            ("dns_names", self.dns_names.join(" ")),
            ("subject", self.subject.to_string()),
            ("jwt_claims", self.jwt_claims.as_str().to_owned()),
            ("hint", self.hint.clone()),
            ("expires_at", expires_at.to_string()),
            ("key_type", self.key_type_name().to_owned()),
            (
                "require_post_quantum",
                self.require_post_quantum.to_string(),
            ),
            ("admin", self.admin.to_string()),
            ("downstream", self.downstream.to_string()),
            ("store_svid", self.store_svid.to_string()),
            (
                "disable_x509_svid_prefetch",
                self.disable_x509_svid_prefetch.to_string(),
            ),
            (
                "jwt_svid_include_jti",
                self.jwt_svid_include_jti.to_string(),
            ),
        ]
    }
}

#[cfg(test)]
mod tests;
