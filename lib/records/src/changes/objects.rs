//! The fields of the objects that appear both in changes and in the text for approvers.

use mintmark_proto::mintmark::kubernetes::v1::Cluster;
use mintmark_proto::mintmark::state::v1::{Authority, Entry, Selector};

use super::Fields;
use crate::authority::authority_kind_name;

pub fn selector_text(selector: &Selector) -> String {
    format!("{}:{}", selector.kind, selector.value)
}

pub fn entry_fields(entry: &Entry) -> Fields {
    let Entry {
        // The ID is the subject of the change, and `apply()` assigns the revision and creation time.
        id: _,
        revision: _,
        created_at_seconds: _,
        spiffe_id,
        parent_id,
        selectors,
        x509_svid_ttl_seconds,
        jwt_svid_ttl_seconds,
        federates_with,
        admin,
        downstream,
        expires_at_seconds,
        dns_names,
        store_svid,
        hint,
        disable_x509_svid_prefetch,
        jwt_svid_include_jti,
        key_type,
        require_post_quantum,
        owner,
        jwt_claims,
        subject,
    } = entry;
    Fields::default()
        .text("spiffe_id", spiffe_id)
        .text("parent_id", parent_id)
        .list("selectors", selectors.iter().map(selector_text))
        .flag("admin", *admin)
        .flag("downstream", *downstream)
        .list("dns_names", dns_names)
        .list("federates_with", federates_with)
        .time("expires_at", expires_at_seconds.saturating_mul(1_000))
        .number("x509_svid_ttl_seconds", *x509_svid_ttl_seconds)
        .number("jwt_svid_ttl_seconds", *jwt_svid_ttl_seconds)
        .text("hint", hint)
        .flag("store_svid", *store_svid)
        .flag("disable_x509_svid_prefetch", *disable_x509_svid_prefetch)
        .flag("jwt_svid_include_jti", *jwt_svid_include_jti)
        .text("key_type", key_type)
        .flag("require_post_quantum", *require_post_quantum)
        .text("owner", owner)
        .text("jwt_claims", jwt_claims)
        .text("subject", subject)
}

/// Lists the fields that the cluster stores for a foreign authority. All other fields are ignored.
pub fn foreign_authority_fields(authority: &Authority) -> Fields {
    Fields::default()
        .text("kind", authority_kind_name(authority.kind()))
        .digest("certificate_sha256", &authority.certificate)
        .digest("public_key_sha256", &authority.public_key_spki)
        .time("not_before", authority.not_before_ms)
        .time("not_after", authority.not_after_ms)
        .text("imported_from", &authority.imported_from)
}

pub fn cluster_fields(cluster: &Cluster) -> Fields {
    Fields::default()
        .text("name", &cluster.name)
        .list("identities", &cluster.identities)
        .list("dns_suffixes", &cluster.dns_suffixes)
        .list("federates_with", &cluster.federates_with)
        .text("namespace", &cluster.namespace)
        .text("signer_name", &cluster.signer_name)
        .text("class_name", &cluster.class_name)
        .text("cluster_domain", &cluster.cluster_domain)
}
