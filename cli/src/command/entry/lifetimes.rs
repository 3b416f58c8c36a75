//! Warns when a requested SVID TTL exceeds the cluster's maximum.
//!
//! The warning is only advisory, because servers cap the TTL at the maximum that their authorities allow
//! (`mintmark_identity::validity`).

use std::time::Duration;

use mintmark_cli_common::context::Context;
use mintmark_cli_common::duration::format_duration;
use mintmark_client::notice::print_note;
use mintmark_governance::token_issuer::EXCHANGED_SVID_TTL_MAX;
use mintmark_identity::validity::TtlPolicy;
use mintmark_proto::mintmark::cluster::v1::GetStatusRequest;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;

use super::document::EntryDocument;
use super::parents::ISSUER_PATH_PREFIX;

pub async fn warn_about_shortened_ttls(entries: &[EntryDocument], context: &Context) {
    let asks = |entry: &&EntryDocument| entry.x509_svid_ttl > 0 || entry.jwt_svid_ttl > 0;
    if !entries.iter().any(|entry| asks(&entry)) {
        return;
    }
    let Some(policy) = fetch_ttl_policy(context).await else {
        return;
    };
    for entry in entries.iter().filter(asks) {
        let longest = Duration::from_secs(entry.x509_svid_ttl.max(entry.jwt_svid_ttl).into());
        if entry.parent_id.contains(ISSUER_PATH_PREFIX) && longest > EXCHANGED_SVID_TTL_MAX {
            print_note(&format!(
                "warning: SVIDs for {} will be valid for at most {}, because they are issued in exchange for a \
                 token",
                entry.spiffe_id,
                format_duration(EXCHANGED_SVID_TTL_MAX)
            ));
        }
        for (kind, wish, given) in [
            (
                "X.509",
                entry.x509_svid_ttl,
                TtlPolicy::x509_svid_ttl_for as fn(&_, _) -> _,
            ),
            ("JWT", entry.jwt_svid_ttl, TtlPolicy::jwt_svid_ttl_for),
        ] {
            let wish = Duration::from_secs(wish.into());
            if wish.is_zero() {
                continue;
            }
            if let Some(text) = shortened_ttl_warning(&policy, wish, given(&policy, Some(wish))) {
                print_note(&format!(
                    "warning: {kind}-SVIDs for {} {text}",
                    entry.spiffe_id
                ));
            }
        }
    }
}

/// Returns a warning if `granted_ttl` is shorter than `requested_ttl`.
pub fn shortened_ttl_warning(
    policy: &TtlPolicy,
    requested_ttl: Duration,
    granted_ttl: Duration,
) -> Option<String> {
    (granted_ttl < requested_ttl).then(|| {
        format!(
            "will be valid for {}, not {}: the CA TTL is {}, and an SVID is limited to a sixth of that; to allow \
             longer TTLs, raise `ttl.ca` with `mintmark cluster settings`",
            format_duration(granted_ttl),
            format_duration(requested_ttl),
            format_duration(policy.ca),
        )
    })
}

/// Fetches the cluster's TTL settings, if available.
pub async fn fetch_ttl_policy(context: &Context) -> Option<TtlPolicy> {
    let channel = context.args.connect_server(&context.host).await.ok()?;
    let asked = ClusterClient::new(channel)
        .get_status(GetStatusRequest {})
        .await;
    let settings = asked.ok()?.into_inner().settings?;
    Some(TtlPolicy {
        ca: Duration::from_secs(settings.ca_ttl_seconds),
        x509_svid: Duration::from_secs(settings.x509_svid_ttl_seconds),
        jwt_svid: Duration::from_secs(settings.jwt_svid_ttl_seconds),
        agent_svid: Duration::from_secs(settings.agent_svid_ttl_seconds),
    })
}
