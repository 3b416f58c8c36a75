//! The fields of entries, grants and the other objects that commands change.
//!
//! Messages are destructured without `..`, so adding a field causes a compile error until the field is included or
//! explicitly ignored.

use mintmark_governance::workload_secret::WorkloadSecret;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::approval::v1::ApprovalRule;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::exchange::v1::{TokenIssuer, TokenPlatform};
use mintmark_proto::mintmark::state::v1::{Entry, Selector, WitnessSettings};
pub(crate) use mintmark_records::changes::objects::{
    entry_fields, foreign_authority_fields, selector_text,
};

use super::{Fields, diff, values_after, values_before};
use crate::audit::WITHHELD_TOKEN;
use crate::audit::witnesses::witness_mode_name;

/// Rebuilds an entry from one side of a change: [`values_before`] or [`values_after`]. Returns `None` if that side has
/// no entry. The revision and the creation time are 0.
#[must_use]
pub fn entry_from_fields(
    change: &Change,
    side: for<'a> fn(&'a Change, &str) -> &'a [String],
) -> Option<Entry> {
    let list = |name| side(change, name).to_vec();
    let text = |name| side(change, name).first().cloned();
    let flag = |name| text(name).is_some();
    let number = |name| text(name).map_or(Some(0), |text| text.parse().ok());
    let selector = |text: &String| {
        let (kind, value) = text.split_once(':')?;
        let (kind, value) = (kind.to_owned(), value.to_owned());
        Some(Selector { kind, value })
    };
    let selectors = side(change, "selectors").iter().map(selector);
    Some(Entry {
        id: text("entry_id").unwrap_or_else(|| change.subject.clone()),
        revision: 0,
        created_at_seconds: 0,
        spiffe_id: text("spiffe_id")?,
        parent_id: text("parent_id")?,
        selectors: selectors.collect::<Option<_>>()?,
        x509_svid_ttl_seconds: number("x509_svid_ttl_seconds")?,
        jwt_svid_ttl_seconds: number("jwt_svid_ttl_seconds")?,
        federates_with: list("federates_with"),
        admin: flag("admin"),
        downstream: flag("downstream"),
        expires_at_seconds: match text("expires_at") {
            Some(time) => time.parse::<Timestamp>().ok()?.unix_secs(),
            None => 0,
        },
        dns_names: list("dns_names"),
        store_svid: flag("store_svid"),
        hint: text("hint").unwrap_or_default(),
        disable_x509_svid_prefetch: flag("disable_x509_svid_prefetch"),
        jwt_svid_include_jti: flag("jwt_svid_include_jti"),
        key_type: text("key_type").unwrap_or_default(),
        require_post_quantum: flag("require_post_quantum"),
        owner: text("owner").unwrap_or_default(),
        jwt_claims: text("jwt_claims").unwrap_or_default(),
        subject: text("subject").unwrap_or_default(),
    })
}

/// Returns the entry as it was before the change in an assembled leaf, if the leaf records the complete entry.
#[must_use]
pub fn entry_before(leaf: &Leaf) -> Option<Entry> {
    recorded_entry(leaf, values_before)
}

/// Returns the entry as it was after the change in an assembled leaf, if the leaf records the complete entry.
#[must_use]
pub fn entry_after(leaf: &Leaf) -> Option<Entry> {
    recorded_entry(leaf, values_after)
}

fn recorded_entry(
    leaf: &Leaf,
    side: for<'a> fn(&'a Change, &str) -> &'a [String],
) -> Option<Entry> {
    let change = Change {
        subject: leaf.subject.clone(),
        ..leaf.change.clone()?
    };
    let mut values = change.fields.iter().flat_map(|f| side(&change, &f.field));
    let is_whole = change.continuations == 0 && !values.any(|v| v.contains(WITHHELD_TOKEN));
    entry_from_fields(&change, side).filter(|_| is_whole)
}

/// Compares two versions of an entry.
pub(crate) fn entry_diff(action: &str, before: Option<&Entry>, after: Option<&Entry>) -> Change {
    let id = after.or(before).map_or("", |entry| &entry.id);
    let (before, after) = (before.map(entry_fields), after.map(entry_fields));
    diff(action, id, before, after)
}

pub(crate) fn token_issuer_fields(issuer: &TokenIssuer) -> Fields {
    let TokenIssuer {
        // The name is the subject of the change.
        name: _,
        platform,
        url,
        audience,
        keys,
        owner_claims,
        claims,
    } = issuer;
    let platform = match TokenPlatform::try_from(*platform).unwrap_or_default() {
        TokenPlatform::Github => "github",
        TokenPlatform::Gitlab => "gitlab",
        TokenPlatform::Kubernetes => "kubernetes",
        TokenPlatform::Other | TokenPlatform::Unspecified => "other",
    };
    Fields::default()
        .text("url", url)
        .text("platform", platform)
        .text("audience", audience)
        .digest("keys_sha256", keys)
        .list("owner_claims", owner_claims)
        .list("claims", claims)
}

pub(crate) fn approval_rule_fields(rule: Option<&ApprovalRule>, page: &str) -> Fields {
    let ApprovalRule {
        approvals,
        delay_seconds,
        forbids_emergencies,
        demands_authenticators,
    } = rule.copied().unwrap_or_default();
    Fields::default()
        .number("approvals", approvals.into())
        .number("delay_seconds", delay_seconds)
        .flag("forbids_emergencies", forbids_emergencies)
        .flag("demands_authenticators", demands_authenticators)
        .text("page", page)
}

pub(crate) fn witness_fields(settings: &WitnessSettings) -> Fields {
    let WitnessSettings {
        mode: _,
        policy,
        limit_seconds,
        grace_seconds,
    } = settings;
    Fields::default()
        .text("mode", witness_mode_name(settings.mode()))
        .list("policy", String::from_utf8_lossy(policy).lines())
        .number("limit_seconds", *limit_seconds)
        .number("grace_seconds", *grace_seconds)
}

pub(crate) fn secret_fields(secret: &WorkloadSecret) -> Fields {
    let WorkloadSecret {
        // The name is recorded as the subject and the time as the event time. Access changes have their own events.
        name: _,
        changed_at: _,
        entry_ids: _,
        scope,
        owner,
        rotate_every,
        version,
    } = secret;
    Fields::default()
        .list("scope", [scope])
        .text("owner", owner)
        .number(
            "rotate_every_seconds",
            rotate_every.map_or(0, |every| every.as_secs()),
        )
        .number("version", *version)
}
