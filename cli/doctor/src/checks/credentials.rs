//! Reports each server's check of its credentials for the upstream CA and the key services.

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::cluster::v1::{CredentialHealth, Health};

use crate::finding::{Finding, Severity};

pub(super) fn findings(health: &Health) -> Vec<Finding> {
    let mut found = Vec::new();
    for check in &health.credentials {
        found.extend(match check.kek_service.is_empty() {
            true => upstream_finding(check, health),
            false => kek_finding(check, health),
        });
        found.extend(expiry_finding(check));
    }
    found
}

fn upstream_finding(check: &CredentialHealth, health: &Health) -> Option<Finding> {
    // A failed attempt to sign says more than a check does.
    if health
        .troubles
        .iter()
        .any(|trouble| trouble.id == "upstream")
    {
        return None;
    }
    if check.error.is_empty() {
        let at = Timestamp::from_unix_millis(check.checked_at_ms).floor_to_second();
        let what = format!(
            "the server could use its upstream CA after a restart (checked at {at}, without signing)"
        );
        return Some(Finding::ok("upstream", what));
    }
    let what = format!(
        "the server could not use its upstream CA after a restart: {}",
        check.error
    );
    let finding = Finding::new("upstream", Severity::Warning, what)
        .with_reason("it signs SVIDs with the current authority, but may be unable to get the next one as the leader")
        .fix("fix the reported problem on that server, then run `mintmark doctor` again");
    Some(finding)
}

fn kek_finding(check: &CredentialHealth, health: &Health) -> Option<Finding> {
    let (name, error) = (&check.kek_service, &check.error);
    let mut copies = health.kek.iter().flat_map(|kek| &kek.copies);
    if error.is_empty() || copies.any(|copy| copy.service == *name && copy.failing_since_ms > 0) {
        return None;
    }
    let what = format!("cannot renew the credentials for key service {name}: {error}");
    let finding = Finding::new("credentials", Severity::Warning, what)
        .with_reason("this key service would not unseal the server after a restart")
        .fix("fix the reported problem on that server, then run `mintmark doctor` again");
    Some(finding)
}

fn expiry_finding(check: &CredentialHealth) -> Option<Finding> {
    if check.expiry.is_empty() {
        return None;
    }
    let (what, reason) = match check.kek_service.as_str() {
        "" => (
            format!("upstream CA: {}", check.expiry),
            "once it expires, this server cannot get a new authority",
        ),
        name => (
            format!("key service {name}: {}", check.expiry),
            "once it expires, this key service cannot unseal the server",
        ),
    };
    let severity = match check.expires_soon {
        true => Severity::Warning,
        false => Severity::Info,
    };
    let finding = Finding::new("credentials", severity, what)
        .with_reason(reason)
        .fix("replace it before it expires; `mintmark help guides/key-services` shows credentials that servers renew indefinitely");
    Some(finding)
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::cluster::v1::Trouble;

    use super::*;

    #[test]
    fn an_upstream_is_ok_only_if_nothing_fails_and_an_expiry_warns_when_it_is_near() {
        use Severity::{Info, Ok, Warning};
        for (service, error, expires_soon, trouble, expected) in [
            ("", "", None, "", &[Ok][..]),
            ("", "", None, "upstream", &[]),
            ("", "rejected", None, "", &[Warning]),
            ("", "", Some(false), "", &[Ok, Info]),
            ("bao", "", None, "", &[]),
            ("bao", "", Some(true), "", &[Warning]),
            ("bao", "rejected", None, "upstream", &[Warning]),
        ] {
            let health = Health {
                credentials: vec![CredentialHealth {
                    kek_service: service.to_owned(),
                    checked_at_ms: 1,
                    error: error.to_owned(),
                    expiry: expires_soon.map_or("", |_| "the token").to_owned(),
                    expires_soon: expires_soon == Some(true),
                }],
                troubles: vec![Trouble {
                    id: trouble.to_owned(),
                    what: String::new(),
                }],
                ..Health::default()
            };
            let found = Vec::from_iter(findings(&health).iter().map(|one| one.severity));
            assert_eq!(found, expected, "{health:?}");
        }
    }
}
