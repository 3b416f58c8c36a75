//! Pure checks that the authorities are active and rotated on time, and that no development or compromised authorities
//! remain.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::x509::subject::DEVELOPMENT_SUBJECT_MARKER;
use mintmark_proto::mintmark::cluster::v1::{ListAuthoritiesResponse, Status, Trouble};
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, AuthorityState};

use crate::finding::{Finding, Severity};

/// The next authority is activated when one sixth of the current authority's lifetime remains. If only one eighth
/// remains, rotation is considered stuck.
const OVERDUE_LIFETIME_DIVISOR: i64 = 8;

/// An imported authority can be valid for years, so its rotation is considered overdue only in the last 15 days before
/// it expires.
const IMPORTED_LIFETIME_MAX_MS: i64 = 15 * 86_400_000 * OVERDUE_LIFETIME_DIVISOR;

/// The time that agents take to replace the SVIDs of a tainted authority, and workloads to load the new ones.
const SVID_REPLACEMENT_TIME: Duration = Duration::from_secs(15);

pub fn authority_findings(
    authority_list: &ListAuthoritiesResponse,
    status: &Status,
    now: Timestamp,
) -> Vec<Finding> {
    let mut findings = vec![
        rotation(authority_list, now),
        tainted(authority_list, status, now),
        development(authority_list, status),
    ];
    findings.extend(self_signed_ml_dsa_root(authority_list));
    findings
}

fn self_signed_ml_dsa_root(listed: &ListAuthoritiesResponse) -> Option<Finding> {
    let mut active = listed
        .authorities
        .iter()
        .filter(|one| one.state() == AuthorityState::Active);
    let found = active
        .find(|one| !one.upstream_chain.is_empty() && !one.post_quantum_certificate.is_empty())?;
    let what = format!(
        "the ML-DSA root of authority {} is self-signed, although the cluster has an upstream CA",
        found.id
    );
    Some(
        Finding::new("upstream", Severity::Info, what)
            .with_reason("parties that trust only the upstream root reject ML-DSA SVIDs")
            .fix("mintmark bundle show --post-quantum # give this bundle to those parties"),
    )
}

/// Returns the finding for an upstream CA problem reported by a server, or `None` for any other kind of problem.
#[must_use]
pub fn upstream_finding(trouble: &Trouble) -> Option<Finding> {
    let (severity, why, fix) = match trouble.id.as_str() {
        "upstream" => (
            Severity::Critical,
            "the next authority cannot be created, and issuance stops when the current one expires",
            "fix the reported problem; the cluster retries automatically, and `mintmark authority prepare x509` retries at once",
        ),
        "upstream-ends" => (
            Severity::Warning,
            "the authorities that it signed expire with it, and issuance then stops",
            "renew the upstream certificate and update the files set in `upstream` in the server's \
             configuration; the cluster then rotates its authority automatically",
        ),
        "upstream-differs" => (
            Severity::Warning,
            "the leader's configuration determines which CA signs the next authority",
            "give every server the same `upstream` section, and restart the changed ones one by one; if this finding remains, run `mintmark authority prepare x509`",
        ),
        "upstream-import" => (
            Severity::Warning,
            "only the offline CA can sign the next authority",
            "run `mintmark authority csr`, have the offline CA sign the CSR, and run `mintmark authority import FILE`",
        ),
        _ => return None,
    };
    let finding = Finding::new("upstream", severity, trouble.what.as_str());
    Some(finding.with_reason(why).fix(fix))
}

fn rotation(listed: &ListAuthoritiesResponse, now: Timestamp) -> Finding {
    let mut earliest: Option<&Authority> = None;
    for (kind, name) in [
        (AuthorityKind::X509, "X.509-SVIDs"),
        (AuthorityKind::Jwt, "JWT-SVIDs"),
    ] {
        let mut active = listed.authorities.iter().filter(|one| {
            one.kind() == kind && one.state() == AuthorityState::Active && !one.tainted
        });
        let Some(authority) = active.next() else {
            let what = format!("there is no active authority for {name}");
            return Finding::new("authorities", Severity::Critical, what)
                .with_reason("no SVIDs of this kind can be issued")
                .fix("fix the other findings: the next authority is then activated automatically within a minute");
        };
        if earliest.is_none_or(|earliest| authority.not_after_ms < earliest.not_after_ms) {
            earliest = Some(authority);
        }
    }
    let Some(earliest) = earliest else {
        return Finding::ok("authorities", "the authorities are active");
    };
    let expires = Timestamp::from_unix_millis(earliest.not_after_ms);
    let life = earliest.not_after_ms.saturating_sub(earliest.not_before_ms);
    let life = if earliest.offline {
        life.min(IMPORTED_LIFETIME_MAX_MS)
    } else {
        life
    };
    let left = earliest.not_after_ms.saturating_sub(now.unix_millis());
    if left > life / OVERDUE_LIFETIME_DIVISOR {
        return Finding::ok(
            "authorities",
            format!("the authorities are active; the first expires at {expires}"),
        );
    }
    let (waits, fix) = match listed.missing.first() {
        Some(first) => (
            format!(", and the next one is waiting for {first}"),
            format!("start {first}: the next authority is then activated automatically"),
        ),
        None => (
            String::new(),
            "fix the other findings of `mintmark doctor`: a lost quorum, a wrong clock, an unusable upstream CA or a missing import prevents the creation of the next authority"
                .to_owned(),
        ),
    };
    let what = format!("an authority expires at {expires}{waits}");
    Finding::new("authorities", Severity::Critical, what)
        .with_reason("issuance stops unless a new authority replaces it")
        .fix(fix)
}

fn tainted(listed: &ListAuthoritiesResponse, status: &Status, now: Timestamp) -> Finding {
    let is_trusted = |one: &&Authority| {
        use AuthorityState::{Active, Old, Published};
        one.tainted && matches!(one.state(), Published | Active | Old)
    };
    let Some(tainted) = listed.authorities.iter().find(is_trusted) else {
        return Finding::ok("tainted", "no authority is tainted");
    };
    let replaced_at = Timestamp::from_unix_millis(tainted.tainted_at_ms)
        .saturating_add(Duration::from_secs(tainted.taint_spread_seconds))
        .saturating_add(SVID_REPLACEMENT_TIME);
    let revoke = format!("mintmark authority revoke {}", tainted.id);
    Finding::new(
        "tainted",
        Severity::Warning,
        "a tainted authority is still trusted",
    )
    .with_reason("an attacker with its key can forge SVIDs until you revoke it")
    .fix(match tainted.state() {
        // Revoking it by hand would cut off the workloads that have not been renewed yet.
        _ if super::rotation::will_withdraw(status, &tainted.id) => {
            "wait: the cluster withdraws it once its SVIDs are replaced".to_owned()
        }
        AuthorityState::Old if now < replaced_at => format!(
            "wait until {replaced_at}, while connected agents replace its SVIDs. Then run `{revoke}`"
        ),
        AuthorityState::Old => revoke,
        _ => "wait until the next authority is active, then revoke this one".to_owned(),
    })
}

fn development(listed: &ListAuthoritiesResponse, status: &Status) -> Finding {
    if status
        .settings
        .as_ref()
        .is_some_and(|settings| settings.development)
    {
        return Finding::new(
            "development",
            Severity::Warning,
            "this is a development cluster",
        )
        .with_reason(
            "its authorities are marked for development, and other parties may reject them",
        )
        .fix("mintmark cluster settings --development false");
    }
    let mark = DEVELOPMENT_SUBJECT_MARKER.as_bytes();
    let is_marked = |one: &&Authority| {
        let mut parts = one.certificate.windows(mark.len());
        one.state() == AuthorityState::Active && parts.any(|part| part == mark)
    };
    match listed.authorities.iter().find(is_marked) {
        Some(marked) => {
            let until = Timestamp::from_unix_millis(marked.not_after_ms);
            let what =
                format!("an authority is marked for development, until {until} at the latest");
            Finding::new("development", Severity::Info, what).fix("mintmark authority prepare x509")
        }
        None => Finding::ok("development", "no authority is marked for development"),
    }
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::state::v1::Settings;

    use super::*;

    #[test]
    fn an_ml_dsa_root_beside_an_upstream_ca_is_reported() {
        let mut listed = ListAuthoritiesResponse::default();
        listed.authorities.push(Authority {
            state: AuthorityState::Active.into(),
            post_quantum_certificate: vec![1],
            ..Authority::default()
        });
        assert!(self_signed_ml_dsa_root(&listed).is_none());
        listed.authorities[0].upstream_chain.push(vec![2]);
        assert!(self_signed_ml_dsa_root(&listed).is_some());
    }

    const LIFE_MS: i64 = 24 * 3_600_000;

    fn authority(kind: AuthorityKind) -> Authority {
        Authority {
            id: "ab".to_owned(),
            kind: kind.into(),
            state: AuthorityState::Active.into(),
            not_after_ms: LIFE_MS,
            ..Authority::default()
        }
    }

    fn found(
        at_ms: i64,
        change: impl FnOnce(&mut Vec<Authority>, &mut Status),
    ) -> Vec<(&'static str, Severity)> {
        let mut listed = ListAuthoritiesResponse {
            authorities: vec![
                authority(AuthorityKind::X509),
                authority(AuthorityKind::Jwt),
            ],
            ..ListAuthoritiesResponse::default()
        };
        let mut status = Status::default();
        change(&mut listed.authorities, &mut status);
        let findings = authority_findings(&listed, &status, Timestamp::from_unix_millis(at_ms));
        let bad = findings.iter().filter(|one| one.severity > Severity::Ok);
        bad.map(|one| (one.id, one.severity)).collect()
    }

    #[test]
    fn authorities_are_found_that_are_missing_late_tainted_or_for_development() {
        use Severity::{Critical, Info, Warning};
        assert_eq!(found(0, |_, _| {}), []);
        assert_eq!(
            found(LIFE_MS - LIFE_MS / 9, |_, _| {}),
            [("authorities", Critical)]
        );
        assert_eq!(
            found(0, |all, _| all.truncate(1)),
            [("authorities", Critical)]
        );
        let tainted = found(0, |all, _| {
            all[1].state = AuthorityState::Old.into();
            all[1].tainted = true;
            all.push(authority(AuthorityKind::Jwt));
        });
        assert_eq!(tainted, [("tainted", Warning)]);
        let marked = found(0, |all, _| {
            all[0].certificate = DEVELOPMENT_SUBJECT_MARKER.into()
        });
        assert_eq!(marked, [("development", Info)]);
        let development = found(0, |_, status| {
            status.settings = Some(Settings {
                development: true,
                ..Settings::default()
            });
        });
        assert_eq!(development, [("development", Warning)]);
    }
}
