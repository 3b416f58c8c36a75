//! Offline verification of a proof, a copy of the log or exported evidence.
//!
//! Only the supplied public key is trusted, and no cluster server is contacted. `server_log` verifies a running
//! server.

use std::ops::Range;
use std::path::Path;

use mintmark_client::BoxFuture;
use mintmark_client::context::ClientContext;
use mintmark_client::failure::Failure;
use mintmark_proto::code;
use mintmark_proto::mintmark::audit::v1 as wire;
use mintmark_records::erased::is_erased;
use mintmark_runtime::disk::MODE_PUBLIC;
use mintmark_tlog::note::NoteVerifier;
use mintmark_tlog::offline::OfflineProof;
use mintmark_tlog::tile::TILE_WIDTH;
use mintmark_tlog::{Checkpoint, leaf_hash};

use crate::dropped::dropped_error;
use crate::full_scan::OnLeaf;
use crate::gaps::LostEvents;
use crate::log_source::LogSource;
use crate::logged_svid::LoggedSvid;
use crate::placeholders::ArchivedPlaceholders;
use crate::signed_log::{LeafContents, SignedLog, tampered_log_error, verify_checkpoint};
use crate::witness_quorum::{Cosigner, WitnessQuorum};
use crate::{evidence, leaf};

const PROOF_PREFIX: &[u8] = b"c2sp.org/tlog-proof";

/// The leaves that a source must provide.
#[derive(Debug)]
pub struct ExpectedLeaves {
    pub range: Range<u64>,
    /// The exceptions that an evidence file declares.
    pub lost: Vec<LostEvents>,
    /// Subject of the leaf that authenticates the incident document.
    pub incident: Option<String>,
}

/// The part of a log to verify.
#[derive(Debug)]
pub struct VerifyOptions<'a> {
    pub from: Option<u64>,
    pub limit: Option<u64>,
    /// A file containing a checkpoint that the log must extend. The new checkpoint is written back to this file.
    pub seen: Option<&'a Path>,
}

impl ExpectedLeaves {
    fn is_of_incident(&self, leaf: &wire::Leaf) -> bool {
        leaf.action == "report.create"
            && leaf.decision == "accepted"
            && self.incident.as_ref() == Some(&leaf.subject)
    }
}

/// Returns true if `content` starts like a proof.
pub fn is_proof(content: &[u8]) -> bool {
    content.starts_with(PROOF_PREFIX)
}

/// An audit event whose inclusion in the log has been verified.
#[derive(Debug)]
pub struct VerifiedProof {
    pub leaf: wire::Leaf,
    pub checkpoint: Checkpoint,
    pub witnesses: Option<Vec<Cosigner>>,
}

/// Verifies the proof that was read from `path`. If `svid` is given, also verifies that the proof records the issuance
/// of that SVID.
pub fn verify_proof(
    path: &Path,
    content: &[u8],
    svid: Option<&LoggedSvid>,
    verifier: &NoteVerifier,
    quorum: &WitnessQuorum,
) -> Result<VerifiedProof, Failure> {
    let name = path.display();
    // Email may have changed the line endings.
    let proof: OfflineProof = String::from_utf8_lossy(content)
        .replace("\r\n", "\n")
        .parse()
        .map_err(|e| tampered_log_error(format!("{name} is not a valid proof")).with_cause(&e))?;
    let verified = proof.verify(&leaf_hash(&proof.extra), verifier);
    let checkpoint = verified
        .map_err(|e| tampered_log_error(format!("{name} proves nothing")).with_cause(&e))?;
    let witnesses = quorum.check(&proof.checkpoint, verifier)?;
    let leaf = leaf::read_hashed_leaf(proof.index, &proof.extra)?;
    if svid.is_some() && leaf::is_undecoded(&leaf) {
        let what = format!("{name} is valid, but its event cannot be compared with the SVID");
        return Err(leaf::undecoded_error(what));
    }
    if let Some(svid) = svid.filter(|svid| !svid.is_recorded_in(&leaf)) {
        let what = format!(
            "{name} is not a proof for the SVID in {}",
            svid.file.display()
        );
        return Err(tampered_log_error(what)
            .with_reason(format!("event {} records a different SVID", leaf.index)));
    }
    Ok(VerifiedProof {
        leaf,
        checkpoint,
        witnesses,
    })
}

/// A verified range of a log.
#[derive(Debug)]
pub struct VerifiedLog {
    pub checkpoint: Checkpoint,
    pub from: u64,
    pub checked: u64,
    /// The index of the first event after the dropped ones, or 0 if none of the requested events was dropped.
    pub first_available: u64,
    /// Whether a verified event records the drop. A source of hashes can only declare it.
    pub drop_verified: bool,
    /// The accepted losses, which were not checked.
    pub skipped: Vec<LostEvents>,
    pub with_leaves: bool,
    /// Number of leaves for which only the hash could be verified.
    pub only_hashes: u64,
    /// Number of leaves from a newer release, which were verified but decoded only in part.
    pub newer: u64,
    /// Whether the incident document matches the one recorded in the log.
    pub incident: bool,
    pub witnesses: Option<Vec<Cosigner>>,
}

/// Verifies a copy of the log or the files of an evidence archive, and calls `on_leaf` for each verified leaf.
pub fn verify_log<'a>(
    source: &'a LogSource,
    expected: ExpectedLeaves,
    options: VerifyOptions<'a>,
    verifier: &'a NoteVerifier,
    quorum: &'a WitnessQuorum,
    context: &'a ClientContext,
    on_leaf: OnLeaf<'a>,
) -> BoxFuture<'a, Result<VerifiedLog, Failure>> {
    Box::pin(async move {
        let mut log = SignedLog::open(source, verifier).await?;
        let held = expected.range.clone();
        log.available_leaves = held.clone();
        log.accepted_losses.extend(&expected.lost);
        let witnesses = quorum.check(&log.note, verifier)?;
        if let Some(file) = options.seen {
            check_seen(&mut log, file, verifier, context).await?;
        }
        let size = log.size().min(held.end);
        let from = first_to_verify(&mut log, source, options.from, held.start..size).await?;
        let end = size.min(from.saturating_add(options.limit.unwrap_or(u64::MAX)));
        let tiles = if from < end {
            from / TILE_WIDTH..end.div_ceil(TILE_WIDTH)
        } else {
            0..0
        };
        let wanted = match source {
            // An evidence file must contain every leaf in its range, whereas a copy may omit leaves.
            LogSource::InMemoryFiles(_) => LeafContents::Required,
            _ => LeafContents::IfAvailable,
        };
        let (mut read, mut newer, mut has_incident) = (0_u64, 0_u64, false);
        let (mut checked, mut placeholders) = (0_u64, ArchivedPlaceholders::default());
        log.read(tiles, wanted, |tile| {
            let first = tile.tile_index.saturating_mul(TILE_WIDTH);
            checked += end
                .min(first.saturating_add(TILE_WIDTH))
                .saturating_sub(first.max(from));
            for (index, bytes) in tile.leaves() {
                if !(from..end).contains(&index) {
                    continue;
                }
                let leaf = leaf::read_hashed_leaf(index, bytes)?;
                read = read.saturating_add(u64::from(!is_erased(bytes)));
                newer += u64::from(!leaf.newer_encoding.is_empty());
                has_incident |= expected.is_of_incident(&leaf);
                placeholders.see(&leaf);
                on_leaf(leaf)?;
            }
            Ok(())
        })
        .await?;
        if matches!(source, LogSource::Archive(..)) {
            placeholders.check(&mut log, end).await?;
        }
        if read > 0 {
            log.check_gap_is_recorded()?;
        }
        let is_all = (from, end) == (held.start, size);
        if expected.incident.is_some() && is_all && !has_incident {
            return Err(
                tampered_log_error(format!("{} was changed", evidence::INCIDENT_FILE))
                    .with_reason("the log has a different record of this incident"),
            );
        }
        if let Some(file) = options.seen {
            context.write(file, &log.note, MODE_PUBLIC)?;
        }
        Ok(VerifiedLog {
            checkpoint: log.checkpoint.clone(),
            from,
            checked,
            first_available: log.first_available(),
            drop_verified: log.verified_boundary.is_some(),
            skipped: log.skipped_events(),
            with_leaves: read > 0,
            only_hashes: checked.saturating_sub(read),
            newer,
            incident: has_incident,
            witnesses,
        })
    })
}

/// Returns the requested index or, by default, the first one in `held` that was not dropped.
async fn first_to_verify(
    log: &mut SignedLog<'_>,
    source: &LogSource,
    requested: Option<u64>,
    held: Range<u64>,
) -> Result<u64, Failure> {
    let Some(from) = requested else {
        return if held.is_empty() {
            Ok(held.start)
        } else {
            log.next_available(held.start).await
        };
    };
    let what = format!("event {from} is not in {}", source.display_name());
    let choose = |first| {
        format!(
            "choose an index that is at least {first} and less than {}",
            held.end
        )
    };
    if !held.contains(&from) {
        return Err(Failure::new(code::LOG_MISSING, what).with_next_step(choose(held.start)));
    }
    match log.next_available(from).await? {
        first if first > from => Err(dropped_error(what, first).with_next_step(choose(first))),
        _ => Ok(from),
    }
}

/// Verifies that the log extends the previously saved checkpoint, if there is one.
async fn check_seen(
    log: &mut SignedLog<'_>,
    file: &Path,
    verifier: &NoteVerifier,
    context: &ClientContext,
) -> Result<(), Failure> {
    if !context.host.disk.exists(file).unwrap_or(true) {
        return Ok(());
    }
    let seen = context.read_text(file)?;
    let seen = verify_checkpoint(&seen, verifier, &file.display().to_string())?;
    log.check_extends(&seen).await
}
