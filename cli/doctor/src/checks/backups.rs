//! Findings for the problems that a server reports about its scheduled backups.

use mintmark_proto::code::{self, Code};
use mintmark_proto::mintmark::cluster::v1::Trouble;

use crate::finding::{Finding, Severity};

pub(super) const SPACE_ADVICE: &str = "give `backup.dir` a larger disk of its own, or lower `backup.keep`; then restart the server (`mintmark help guides/backup`)";

/// `storage_fix` applies if the backup directory caused the failure.
pub(super) fn failure(what: &str, storage_fix: &str) -> Finding {
    let fix = if Code::find(what) == Some(code::BACKUP) {
        "resolve any `quorum`, `vault`, `clock` or `audit-events` finding: the server retries every minute"
    } else {
        storage_fix
    };
    Finding::new("backup-failed", Severity::Warning, what)
        .with_reason(
            "losing the disks of all servers would lose all changes since the previous backup",
        )
        .fix(fix)
}

pub(super) fn finding(trouble: &Trouble) -> Option<Finding> {
    let what = trouble.what.as_str();
    Some(match trouble.id.as_str() {
        "backup" => failure(what, "run `mintmark doctor` on that machine: it shows how to give the server a writable directory"),
        "backup-damage" => Finding::new("backup-damage", Severity::Warning, what)
            .with_reason("they do not count as backups, and their disk may be faulty")
            .fix("move that file out of the directory, and check the disk"),
        "backup-dates" => Finding::new("backup-dates", Severity::Info, what)
            .with_reason("the server's clock is behind, or was ahead; the backups from before that are kept")
            .fix("check the clock; if it is correct, delete these files, or wait until newer backups replace them"),
        "backup-space" => Finding::new("backup-space", Severity::Warning, what)
            .with_reason("the server deletes backups early, and creates none once the latest one leaves no room")
            .fix(SPACE_ADVICE),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_commit_is_not_blamed_on_the_backup_directory() {
        assert_eq!(failure("/backups: Permission denied", "chown").fix, "chown");
        let timeout = "MM-1326: cannot record the backup in the audit log";
        assert!(failure(timeout, "chown").fix.contains("`quorum`"));
    }
}
