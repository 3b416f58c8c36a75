//! Refuses to apply valid files that appear to be outdated or incomplete.
//!
//! Each error tells the user which flag or line to use to confirm the change.

use mintmark_client::failure::Failure;
use mintmark_proto::code;

use super::document::EntryDocument;

/// Number of entries that --prune may always delete by default, so that routine changes work in small clusters.
const PRUNE_LIMIT_FLOOR: usize = 10;
/// Divisor for the default --prune limit, which is a fraction of the eligible entries. A truncated file would exceed
/// this limit.
const PRUNE_LIMIT_DIVISOR: usize = 4;

/// Builds the error for a file that would overwrite a later change.
pub fn stale(entry: &EntryDocument, expected_revision: i64) -> Failure {
    let EntryDocument { id, revision, .. } = entry;
    let what = format!(
        "the entry for {} was changed after the file was written, so nothing was applied",
        entry.spiffe_id
    );
    Failure::new(code::ENTRY_FILE_OUTDATED, what)
        .with_reason(format!(
            "the file has revision {expected_revision} of entry {id}, but the cluster has {revision}"
        ))
        .with_next_step(format!(
            "review the current entry with `mintmark entry show {id}`, and merge the changes you want to keep \
             into the file. Then set `revision: {revision}` in the file"
        ))
}

/// Returns an error if there are more deletions than the explicit or default limit allows.
pub fn too_many(kind: &str, count: usize, all: usize, allowed: Option<usize>) -> Option<Failure> {
    let usual = PRUNE_LIMIT_FLOOR.max(all.checked_div(PRUNE_LIMIT_DIVISOR).unwrap_or_default());
    (count > allowed.unwrap_or(usual)).then(|| {
        let what = format!("--prune would delete {count} of {all} {kind}, so nothing was applied");
        Failure::new(code::PRUNE_TOO_LARGE, what)
            .with_reason("the files may be incomplete")
            .with_next_step(format!(
                "review the list with --dry-run. If it is correct, add `--prune-max {count}`"
            ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_deletions_pass_and_a_file_that_was_cut_off_does_not() {
        let refused = |count, all, allowed| too_many("entries", count, all, allowed).is_some();
        for (count, all, is_refused) in [
            (0, 0, false),
            (1, 2, false),
            (10, 11, false),
            (11, 12, true),
            (25, 100, false),
            (26, 100, true),
            (20_007, 20_010, true),
        ] {
            assert_eq!(refused(count, all, None), is_refused, "{count} of {all}");
        }
        assert!(!refused(20_007, 20_010, Some(20_007)));
        assert!(refused(20_008, 20_010, Some(20_007)));
        assert!(refused(1, 2, Some(0)), "a script may be stricter");
    }
}
