//! Produces inclusion proofs.
//!
//! Before the proof is returned, it is verified with the same checks that its recipient will run (`offline`). The proof
//! includes the leaf, so only the log's public key is needed to verify it.
//!
//! The cluster accepts an issuance only within seconds of the SVID's start of validity. The verified events of that time
//! therefore show that an SVID was never logged, without reading the rest of an archive or trusting an index.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use mintmark_client::BoxFuture;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::{Exit, Failure};
use mintmark_events::gap::overlaps;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::code;
use mintmark_proto::mintmark::audit::v1::{Gap, Leaf};
use mintmark_records::erased::{is_erased, is_lost_leaf_placeholder};
use mintmark_tlog::leaf_hash;
use mintmark_tlog::note::NoteVerifier;
use mintmark_tlog::offline::OfflineProof;
use mintmark_tlog::tile::TILE_WIDTH;
use tonic::transport::Channel;

use crate::dropped::dropped_error;
use crate::gaps::{LostEvents, describe_gap, restore_gaps};
use crate::leaf;
use crate::leaf_time::{in_millis, leaves_of_period};
use crate::log_key::fetch_verifier_key;
use crate::log_source::LogSource;
use crate::logged_svid::LoggedSvid;
use crate::newer_leaf::KNOWN_VERSION;
use crate::server::audit_client;
use crate::signed_log::{LeafContents, SignedLog, TileLeaves, tampered_log_error};

/// Maximum distance between a leaf and its SVID's `not before` time. It is twice what backdating and clock skew allow.
const SKEW_MAX: Duration = Duration::from_secs(30);
/// How many times to poll for the next checkpoint, which will include a newly issued SVID.
const POLLS_MAX: u32 = 40;
const RETRY_DELAY: Duration = Duration::from_millis(500);
const RECENT_SVID_AGE: Duration = Duration::from_secs(60);

/// Returns a verified inclusion proof for an SVID. If the SVID was just issued, waits for the next checkpoint.
pub fn prove_svid<'a>(
    source: &'a LogSource,
    verifier: &'a NoteVerifier,
    svid: &'a LoggedSvid,
    now: Timestamp,
) -> BoxFuture<'a, Result<OfflineProof, Failure>> {
    Box::pin(async move {
        let is_new = now.since(svid.valid_from) < RECENT_SVID_AGE;
        let (mut searched, mut erased) = (0, ErasedLeaves::default());
        let (mut dropped_before, mut gaps, mut follows_restore) = (None, Vec::new(), false);
        for polls_left in (0..if is_new { POLLS_MAX } else { 1 }).rev() {
            let mut log = SignedLog::open(source, verifier).await?;
            let found = match find(&mut log, source, svid, searched, &mut erased).await {
                // A new SVID is probably in the next checkpoint, which does not depend on the archive.
                Err(failure) if polls_left > 0 && is_archive_outage(&log, &failure) => {
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
                found => found?,
            };
            if let Some((index, leaf)) = found {
                let proof = OfflineProof {
                    extra: leaf,
                    index,
                    hashes: log.prove_inclusion(index).await?,
                    checkpoint: log.note.clone(),
                };
                let verified = proof.verify(&leaf_hash(&proof.extra), verifier);
                verified
                    .map_err(|e| tampered_log_error("the proof does not verify").with_cause(&e))?;
                return Ok(proof);
            }
            gaps.extend(log.skipped_events().iter().map(LostEvents::gap));
            if searched == 0 {
                // An SVID from the future was issued under a wrong clock, at an unknown time.
                let may_have_it = |gap: &Gap| {
                    svid.valid_from > now || overlaps(gap, in_millis(&issuance_period(svid)))
                };
                gaps.extend(
                    restore_gaps(&log.info)
                        .into_iter()
                        .rev()
                        .filter(may_have_it),
                );
            }
            follows_restore = log.has_unknown_restores();
            dropped_before = drop_since_issuance(&mut log, svid).await?;
            searched = log.size();
            if is_new {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
        let what = format!(
            "cannot determine whether {} is in the log",
            svid.file.display()
        );
        if let Some(first_available) = dropped_before {
            return Err(dropped_error(what, first_available));
        }
        if let Some(gap) = gaps.first() {
            return Err(gap_error(what, gap, svid));
        }
        if erased.has_newer {
            return Err(leaf::undecoded_error(what));
        }
        if erased.count > 0 {
            return Err(Failure::new(code::LOG_MISSING, what)
            .with_reason(format!(
                "events from the time of its issuance were erased or lost ({} in total); only their hashes remain",
                erased.count
            ))
            .with_next_step("look for an older proof, copy or export; `mintmark cluster settings` shows the retention periods"));
        }
        let failure = not_logged_error(svid, searched, verifier);
        Err(if is_new {
            failure.with_next_step("it was issued just now: try again in a minute")
        } else if follows_restore {
            failure.with_next_step(
                "this log follows a restore: repeat the command with the key of each earlier log",
            )
        } else {
            failure
        })
    })
}

fn not_logged_error(svid: &LoggedSvid, size: u64, verifier: &NoteVerifier) -> Failure {
    let what = format!("{} is not in the log", svid.file.display());
    Failure::new(code::NOT_IN_LOG, what).with_reason(format!(
        "none of the {size} events in {} records its issuance",
        verifier.name()
    ))
}

fn gap_error(what: String, gap: &Gap, svid: &LoggedSvid) -> Failure {
    let next = match gap.vkey.as_str() {
        "" => "look for an older proof, copy or export".to_owned(),
        vkey => format!(
            "search the previous log in an archive or a copy: `mintmark audit prove {} --source URL --vkey '{vkey}'`",
            svid.file.display()
        ),
    };
    Failure::new(code::LOG_MISSING, what)
        .with_reason(describe_gap(gap))
        .with_next_step(next)
}

fn issuance_period(svid: &LoggedSvid) -> Range<Timestamp> {
    svid.valid_from.saturating_sub(SKEW_MAX)..svid.valid_from.saturating_add(SKEW_MAX)
}

fn is_archive_outage(log: &SignedLog<'_>, failure: &Failure) -> bool {
    matches!(failure.exit(), Exit::Unavailable | Exit::Timeout) && log.info.first_local > 0
}

/// Returns the index of the first available event if the SVID may have been issued before that event.
async fn drop_since_issuance(
    log: &mut SignedLog<'_>,
    svid: &LoggedSvid,
) -> Result<Option<u64>, Failure> {
    if log.first_available() == 0 {
        return Ok(None);
    }
    let runs = leaves_of_period(log, &issuance_period(svid)).await?;
    let first_available = log.first_available();
    Ok(runs
        .iter()
        .any(|run| run.events.start <= first_available)
        .then_some(first_available))
}

/// Returns an inclusion proof for a leaf in the cluster's log, and the log's key. Waits for the next checkpoint if
/// necessary.
pub fn prove_leaf(
    index: u64,
    channel: &Channel,
) -> BoxFuture<'_, Result<(OfflineProof, NoteVerifier), Failure>> {
    Box::pin(async move {
        let mut client = audit_client(channel);
        let verifier = fetch_verifier_key(&mut client).await?;
        let source = LogSource::Server(client, Consistency::default());
        for _ in 0..POLLS_MAX {
            let mut log = SignedLog::open(&source, &verifier).await?;
            let mut found = None;
            if index < log.size() {
                log.read([index / TILE_WIDTH], LeafContents::Required, |tile| {
                    let mut leaves = tile.leaves();
                    found = leaves
                        .find(|(at, _)| *at == index)
                        .map(|(_, leaf)| leaf.to_vec());
                    Ok(())
                })
                .await?;
            }
            if index < log.first_available() {
                return Err(dropped_error(
                    format!("cannot prove event {index}"),
                    log.first_available(),
                ));
            }
            if let Some(leaf) = found {
                let proof = OfflineProof {
                    extra: leaf,
                    index,
                    hashes: log.prove_inclusion(index).await?,
                    checkpoint: log.note.clone(),
                };
                return Ok((proof, verifier));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        let what = format!("no checkpoint includes event {index} yet");
        Err(Failure::new(code::NOT_IN_LOG, what).with_next_step("try again in a minute"))
    })
}

/// Erased leaves that could have recorded the SVID.
#[derive(Debug, Default)]
struct ErasedLeaves {
    count: u64,
    /// Number of lost leaves since the last leaf that has its own timestamp. Lost leaves inherit the timestamp of the
    /// preceding leaf.
    lost: u64,
    /// Whether a leaf has a version or an encoding in which this release cannot recognize an issuance.
    has_newer: bool,
}

impl ErasedLeaves {
    fn see(&mut self, bytes: &[u8], leaf: &Leaf, svid: &LoggedSvid) {
        self.has_newer |= leaf::is_undecoded(leaf) || leaf.version > KNOWN_VERSION;
        if is_lost_leaf_placeholder(bytes) {
            self.lost = self
                .lost
                .saturating_add(u64::from(!svid.was_issued_long_before(leaf)));
            return;
        }
        if svid.was_issued_long_after(leaf) {
            self.lost = 0;
        }
        self.end_run();
        if is_erased(bytes) && svid.matches_issuance_time(leaf) {
            self.count = self.count.saturating_add(1);
        }
    }

    fn end_run(&mut self) {
        let lost = std::mem::take(&mut self.lost);
        self.count = self.count.saturating_add(lost);
    }
}

/// Finds the leaf that records an SVID's issuance, and its index. Skips leaves before `searched`.
async fn find(
    log: &mut SignedLog<'_>,
    source: &LogSource,
    svid: &LoggedSvid,
    searched: u64,
    erased: &mut ErasedLeaves,
) -> Result<Option<(u64, Vec<u8>)>, Failure> {
    let (mut ranges, mut failed) = (Vec::new(), None);
    if searched > 0 {
        ranges.push(searched..log.size());
    } else {
        match leaves_of_period(log, &issuance_period(svid)).await {
            // The event may still be local.
            Err(failure) if is_archive_outage(log, &failure) => {
                failed = Some(failure);
                ranges.push(log.info.first_local..log.size());
            }
            runs => ranges.extend(runs?.into_iter().map(|run| run.events)),
        }
        // A bisection can miss the event if the clock was reset. A copy is cheap enough to search in any case.
        if log.has_unknown_restores() || matches!(source, LogSource::Folder(_) | LogSource::Web(_))
        {
            ranges.push(0..log.size());
        }
    }
    let mut visited = BTreeSet::new();
    for events in ranges.into_iter().filter(|events| !events.is_empty()) {
        for number in events.start / TILE_WIDTH..events.end.div_ceil(TILE_WIDTH) {
            if log.dropped_tiles.contains(&number) || !visited.insert(number) {
                continue;
            }
            let mut found = None;
            let mut on_tile = |tile: TileLeaves<'_>| {
                for (index, bytes) in tile.leaves() {
                    let leaf = leaf::read_hashed_leaf(index, bytes)?;
                    if svid.is_recorded_in(&leaf) {
                        found = Some((index, bytes.to_vec()));
                    }
                    erased.see(bytes, &leaf, svid);
                }
                Ok(())
            };
            // After one failure, only a match can change the outcome.
            if failed.is_some() {
                log.read_if_intact(number, &mut on_tile).await?;
            } else {
                match log.read([number], LeafContents::Required, on_tile).await {
                    Err(failure) if log.is_damage(&failure) => failed = Some(failure),
                    read => read?,
                }
            }
            if found.is_some() {
                return Ok(found);
            }
        }
        erased.end_run();
    }
    failed.map_or(Ok(None), Err)
}

#[cfg(test)]
mod tests {
    use mintmark_records::erased::{erase_leaf_content, lost_leaf_placeholder};
    use prost::Message as _;

    use super::*;

    /// A leaf with this timestamp, in its erased and complete forms.
    fn issued(second: i64) -> [Vec<u8>; 2] {
        let leaf = Leaf {
            version: 1,
            time_ms: second * 1000,
            action: "x509.issue".to_owned(),
            ..Leaf::default()
        };
        let whole = leaf.encode_to_vec();
        [erase_leaf_content(&whole).unwrap(), whole]
    }

    #[test]
    fn leaves_without_text_count_if_the_svid_may_be_in_them() {
        let svid = LoggedSvid {
            file: "svid.pem".into(),
            svid_hash: vec![1],
            valid_from: Timestamp::from_unix_secs(10_000),
        };
        let [long_ago, early, then, late] = [1_000, 5_000, 10_010, 20_000].map(issued);
        let lost_at = |second: i64| lost_leaf_placeholder(0, second * 1000, [2; 32]);
        for (case, leaves, expected) in [
            ("with text", vec![&then[1], &late[1]], 0),
            ("erased", vec![&early[0], &then[0], &late[0]], 1),
            // Its time is only that of the leaf before it.
            (
                "lost between",
                vec![&early[1], &lost_at(5_000), &late[1]],
                1,
            ),
            (
                "lost long ago",
                vec![&long_ago[1], &lost_at(1_000), &early[1]],
                0,
            ),
            ("lost before", vec![&early[1], &lost_at(5_000), &then[1]], 1),
            ("lost at the end", vec![&long_ago[1], &lost_at(1_000)], 1),
            ("lost after", vec![&late[1], &lost_at(20_000)], 0),
        ] {
            let mut erased = ErasedLeaves::default();
            for bytes in leaves {
                erased.see(bytes, &Leaf::decode(&**bytes).unwrap(), &svid);
            }
            erased.end_run();
            assert_eq!(erased.count, expected, "{case}");
        }
    }
}
