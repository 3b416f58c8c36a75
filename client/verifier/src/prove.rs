//! Produces inclusion proofs.
//!
//! Before the proof is returned, it is verified with the same checks that its recipient will run (`offline`). The proof
//! includes the leaf, so only the log's public key is needed to verify it.

use std::time::Duration;

use mintmark_client::BoxFuture;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::{Exit, Failure};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_records::erased::{is_erased, is_lost_leaf_placeholder};
use mintmark_tlog::leaf_hash;
use mintmark_tlog::note::NoteVerifier;
use mintmark_tlog::offline::OfflineProof;
use mintmark_tlog::tile::TILE_WIDTH;
use tonic::transport::Channel;

use crate::dropped::dropped_error;
use crate::leaf;
use crate::leaf_time::first_leaf_since;
use crate::log_key::fetch_verifier_key;
use crate::log_source::LogSource;
use crate::logged_svid::LoggedSvid;
use crate::newer_leaf::KNOWN_VERSION;
use crate::server::audit_client;
use crate::signed_log::{LeafContents, SignedLog, tampered_log_error};

/// Maximum time by which a leaf can precede its SVID's `not before` time. This exceeds the clock skew between servers.
const SKEW_MAX: Duration = Duration::from_secs(60);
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
        let mut dropped_before = None;
        for polls_left in (0..if is_new { POLLS_MAX } else { 1 }).rev() {
            let mut log = SignedLog::open(source, verifier).await?;
            // A new SVID is probably in the next checkpoint, so only the last attempt scans the archive.
            let scans_archive = polls_left == 0 && log.first_local_tile > 0;
            if scans_archive {
                (searched, erased) = (0, ErasedLeaves::default());
            }
            let found = find(&mut log, svid, searched, scans_archive, &mut erased).await?;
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
        if erased.has_newer {
            return Err(leaf::undecoded_error(what));
        }
        if erased.count > 0 {
            return Err(Failure::new("MM-3504", Exit::NotFound, what)
            .with_reason(format!(
                "events from the time of its issuance were erased or lost ({} in total); only their hashes remain",
                erased.count
            ))
            .with_next_step("look for an older proof, copy or export; `mintmark cluster settings` shows the retention periods"));
        }
        let what = format!("{} is not in the log", svid.file.display());
        let failure = Failure::new("MM-3509", Exit::NotFound, what).with_reason(format!(
            "none of the {searched} events searched in {} records its issuance",
            verifier.name()
        ));
        Err(match is_new {
            true => failure.with_next_step("it was issued just now: try again in a minute"),
            false => failure,
        })
    })
}

/// Returns the index of the first available event if the SVID may have been issued before that event.
async fn drop_since_issuance(
    log: &mut SignedLog<'_>,
    svid: &LoggedSvid,
) -> Result<Option<u64>, Failure> {
    if log.first_available() == 0 {
        return Ok(None);
    }
    let mut is_later = false;
    log.read([log.dropped_tiles.end], LeafContents::Required, |tile| {
        if let Some((index, bytes)) = tile.leaves().next() {
            is_later = svid.was_issued_long_after(&leaf::read_hashed_leaf(index, bytes)?);
        }
        Ok(())
    })
    .await?;
    Ok((!is_later).then(|| log.first_available()))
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
        Err(Failure::new("MM-3509", Exit::NotFound, what).with_next_step("try again in a minute"))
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
    svid: &LoggedSvid,
    searched: u64,
    scans_archive: bool,
    erased: &mut ErasedLeaves,
) -> Result<Option<(u64, Vec<u8>)>, Failure> {
    let (begin, end) = (searched / TILE_WIDTH, log.tile_count());
    let first = match searched {
        0 => first_leaf_since(log, svid.valid_from.saturating_sub(SKEW_MAX)).await,
        _ => Ok(searched),
    };
    let likely = match first {
        // The event may be local. If it is not, the second range reports the archive's outage.
        Err(failure)
            if matches!(failure.exit(), Exit::Unavailable | Exit::Timeout)
                && log.first_local_tile > 0 =>
        {
            log.first_local_tile
        }
        index => index? / TILE_WIDTH,
    };
    let likely = likely.max(begin).min(end);
    let begin = match scans_archive {
        true => begin,
        false => begin.max(log.first_local_tile),
    };
    // Search the likely range first, then fall back to the unlikely range in case a clock was wrong.
    for tiles in [likely..end, begin..likely] {
        let mut found = None;
        for number in tiles {
            if log.dropped_tiles.contains(&number) {
                continue;
            }
            log.read([number], LeafContents::Required, |tile| {
                for (index, bytes) in tile.leaves() {
                    let leaf = leaf::read_hashed_leaf(index, bytes)?;
                    if svid.is_recorded_in(&leaf) {
                        found = Some((index, bytes.to_vec()));
                    }
                    erased.see(bytes, &leaf, svid);
                }
                Ok(())
            })
            .await?;
            if found.is_some() {
                return Ok(found);
            }
        }
        erased.end_run();
    }
    Ok(None)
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
