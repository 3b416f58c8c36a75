//! Warns the operator when a restore affects federation partners.

use mintmark_cli_common::federation::{SEND_INVITATION, name_partners};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::state::v1::{AuthorityKind, AuthorityState};
use mintmark_state::State;

/// Describes how restoring `backup` affects federation partners. `is_superseded` is true if an authority that is
/// missing from the backup is known to have been activated since it was taken.
pub fn restore_notice(backup: &State, is_superseded: bool, now: Timestamp) -> Option<String> {
    let domains = backup.federated_domains();
    let domains = domains.map(|one| one.trust_domain().as_str());
    let partners = name_partners(domains, backup.bundle_pollers(backup.last_command_time()))?;
    let has_usable_authority = backup.authorities(AuthorityKind::X509).any(|one| {
        matches!(
            one.state(),
            AuthorityState::Active | AuthorityState::Published
        ) && !one.tainted
            && now.unix_millis() < one.not_after_ms
    });
    let outlook = if has_usable_authority && !is_superseded {
        "They keep working, unless the cluster rotated its authorities or was restored after the backup. If \
             they fail to fetch the bundle"
    } else {
        "The backup's authorities have expired or were replaced, so partners are cut off unless they trust a \
                  Web PKI certificate or an upstream root, or run Mintmark 0.6 or later. After the restore"
    };
    Some(format!(
        "warning: the restore affects federation partners: {partners}. {outlook}, {SEND_INVITATION}"
    ))
}
