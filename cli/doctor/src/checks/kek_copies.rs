//! Checks the wrapped copies of a server's key-encryption key, based on the server's most recent attempt to use each
//! copy.

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::cluster::v1::{Health, KekCopy};

use crate::finding::{Finding, Severity};

pub(super) fn findings(health: &Health) -> Vec<Finding> {
    let Some(kek) = &health.kek else {
        return Vec::new();
    };
    let has_spare = kek.copies.iter().any(|copy| copy.failing_since_ms == 0);
    let copies = kek.copies.iter();
    let mut found: Vec<Finding> = copies
        .map(|copy| copy_finding(copy, health.sealed, has_spare))
        .collect();
    if !kek.migration_error.is_empty() {
        let what = format!(
            "the key-encryption key was not migrated: {}",
            kek.migration_error
        );
        let finding = Finding::new("kek-migration", Severity::Warning, what)
            .with_reason("the previous key still seals the vault; keep it until the migration succeeds")
            .fix("fix the reported problem; the server retries automatically, or at once if you run `mintmark cluster migrate-kek` again");
        found.push(finding);
    }
    found
}

fn copy_finding(copy: &KekCopy, is_sealed: bool, has_spare: bool) -> Finding {
    let (name, time) = (&copy.service, Timestamp::from_unix_millis);
    if copy.failing_since_ms == 0 {
        return match copy.unwrapped_at_ms {
            0 => {
                let what = format!("{name} has not responded yet");
                Finding::new("key-service", Severity::Info, what)
            }
            at => {
                let what = format!("{name} unwrapped the key-encryption key at {}", time(at));
                Finding::ok("key-service", what)
            }
        };
    }
    let (severity, reason) = match (is_sealed, has_spare) {
        (true, _) => (
            Severity::Critical,
            "the server stays sealed, and retries with backoff",
        ),
        (false, false) => (
            Severity::Critical,
            "the server keeps issuing while it runs, but would be sealed after a restart: do not restart it",
        ),
        (false, true) => (
            Severity::Warning,
            "another copy of the key-encryption key still unseals the server",
        ),
    };
    let since = time(copy.failing_since_ms);
    let what = format!("{name} has been failing since {since}: {}", copy.error);
    Finding::new("key-service", severity, what)
        .with_reason(reason)
        .fix(&copy.next_step)
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::cluster::v1::KekHealth;

    use super::*;

    /// Takes the time of the last unwrap and of the first failure of each copy.
    fn severities(copies: &[(i64, i64)], sealed: bool) -> Vec<Severity> {
        let copy = |&(unwrapped_at_ms, failing_since_ms): &(i64, i64)| KekCopy {
            unwrapped_at_ms,
            failing_since_ms,
            ..KekCopy::default()
        };
        let kek = KekHealth {
            copies: copies.iter().map(copy).collect(),
            ..KekHealth::default()
        };
        let health = Health {
            sealed,
            kek: Some(kek),
            ..Health::default()
        };
        findings(&health).iter().map(|one| one.severity).collect()
    }

    #[test]
    fn a_failing_copy_is_critical_only_if_no_other_one_works() {
        use Severity::{Critical, Info, Ok, Warning};
        assert_eq!(severities(&[], false), []);
        assert_eq!(severities(&[(1, 0), (1, 2)], false), [Ok, Warning]);
        assert_eq!(severities(&[(1, 2), (1, 2)], false), [Critical, Critical]);
        assert_eq!(severities(&[(0, 0), (0, 2)], true), [Info, Critical]);
    }
}
