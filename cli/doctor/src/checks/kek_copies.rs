//! Checks the wrapped copies of a server's key-encryption key, based on the server's most recent attempt to use each
//! copy, and reports whether the server would unseal after a restart.

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::cluster::v1::{Health, KekCopy, KekHealth, UnsealCheck};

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
        found.push(pending_migration_finding(kek));
    }
    // A sealed server has its own finding, and nothing left to lose in a restart.
    let check = health.unseal_check.as_ref().filter(|_| !health.sealed);
    found.extend(check.map(unseal_finding));
    found
}

fn pending_migration_finding(kek: &KekHealth) -> Finding {
    let step = match kek.migration_next_step.as_str() {
        "" => "fix the problem",
        step => step,
    };
    let (subject, fix) = if kek.migration_cancelled {
        ("the cancellation of a migration", step.to_owned())
    } else {
        let fix = format!("{step}. To cancel, run `mintmark cluster migrate-kek --cancel`");
        ("a migration", fix)
    };
    let what = format!(
        "{subject} of the key-encryption key is pending: {}",
        kek.migration_error
    );
    Finding::new("kek-migration", Severity::Warning, what)
        .with_reason(
            "the server retries automatically; keep all keys, old and new, until it finishes",
        )
        .fix(fix)
}

fn unseal_finding(check: &UnsealCheck) -> Finding {
    if !check.problem.is_empty() {
        return Finding::would_not_unseal(&check.problem);
    }
    if check.running {
        return Finding::new(
            "unseal",
            Severity::Warning,
            "the server has not finished testing its key-encryption key",
        )
        .with_reason(
            "a key service or the disk is slow, so the server may not unseal after a restart",
        )
        .fix("run `mintmark doctor` again before you restart it");
    }
    let what = format!("would unseal after a restart with {}", check.key);
    if !check.unverified {
        return Finding::ok("unseal", what);
    }
    Finding::new("unseal", Severity::Info, format!("{what}, if its original is unchanged"))
        .with_reason("a credential, Secret or environment variable is only a copy, and a file outside `keys_dir` may be one")
        .fix("check the original before a restart; for a systemd credential, run `sudo mintmark doctor` on that machine. \
              If it is a file on persistent storage, list it in `kek.durable_files`")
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
