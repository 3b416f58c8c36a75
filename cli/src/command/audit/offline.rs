//! Offline `audit verify`, for a proof, a copy of the log or exported evidence.
//!
//! Only the supplied public key is trusted, and no cluster server is contacted. `super::verify` verifies a running
//! server.

use std::path::{Path, PathBuf};

use clap::Args;
use mintmark_consensus::store::erased::is_erased;
use mintmark_proto::mintmark::audit::v1 as wire;
use mintmark_runtime::disk::MODE_PUBLIC;
use mintmark_tlog::Checkpoint;
use mintmark_tlog::leaf_hash;
use mintmark_tlog::note::NoteVerifier;
use mintmark_tlog::offline::OfflineProof;
use mintmark_tlog::tile::TILE_WIDTH;
use serde::Serialize;

use super::evidence::{self, Evidence};
use super::leaf;
use super::log_args::LogKeyArgs;
use super::log_source::LogSource;
use super::logged_svid::LoggedSvid;
use super::signed_log::{LeafContents, SignedLog, tampered_log_error, verify_checkpoint};
use super::witness_quorum::{Cosigner, WitnessQuorum, cosigner_field};
use crate::command::report;
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::output::print_note;
use crate::time_format::format_unix_millis;

/// The report kind under which the log records an incident document.
pub const INCIDENT_REPORT_KIND: &str = "incident";
const PROOF_PREFIX: &[u8] = b"c2sp.org/tlog-proof";

/// Flags for offline verification.
#[derive(Debug, Args)]
pub struct OfflineArgs {
    /// Proof, exported evidence, or directory or URL of a log copy to verify (default: the server's log).
    #[arg(value_name = "FILE|DIR|URL")]
    pub source: Option<String>,
    /// Require the proof to be for this SVID.
    #[arg(long, value_name = "FILE", requires = "source")]
    svid: Option<PathBuf>,
    /// Verify that the log extends the checkpoint in this file, then save the new checkpoint to it.
    #[arg(long, value_name = "FILE", requires = "source")]
    seen: Option<PathBuf>,
    /// Index of the first event to verify (default: 0).
    #[arg(long, value_name = "INDEX", requires = "source")]
    from: Option<u64>,
    /// Maximum number of events to verify.
    #[arg(long, value_name = "COUNT", requires = "source", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Print the verified events.
    #[arg(long, requires = "source")]
    print: bool,
}

pub async fn run(
    url_or_path: &str,
    args: &OfflineArgs,
    log_key: &LogKeyArgs,
    quorum: &WitnessQuorum,
    context: &Context,
) -> Result<(), Failure> {
    let verifier = match (&log_key.vkey, quorum.log_key()) {
        (None, Some(log)) => log.clone(),
        _ => log_key.required_verifier()?,
    };
    let path = Path::new(url_or_path);
    if !url_or_path.starts_with("http") && context.host.disk.is_file(path) {
        let content = context.read(path)?;
        if content.starts_with(PROOF_PREFIX) {
            return verify_proof(path, &content, args, &verifier, quorum, context);
        }
        if report::is_report(&content) {
            return report::verify_report(path, &content, &verifier, context);
        }
        let evidence = Evidence::open(path, &content)?;
        if !evidence.belongs_to_log(&verifier) {
            return Err(tampered_log_error(format!(
                "{url_or_path} names another log or key"
            )));
        }
        let expected = ExpectedLeaves {
            range: evidence.range(),
            incident: evidence
                .incident_document()
                .map(|text| report::leaf_subject(INCIDENT_REPORT_KIND, text)),
        };
        let source = LogSource::InMemoryFiles(evidence.into_files());
        return verify_log(&source, expected, args, &verifier, quorum, context).await;
    }
    let source = LogSource::open(url_or_path, log_key.ca.as_deref(), context)?;
    let expected = ExpectedLeaves {
        range: 0..u64::MAX,
        incident: None,
    };
    verify_log(&source, expected, args, &verifier, quorum, context).await
}

/// The leaves that must be present.
struct ExpectedLeaves {
    range: std::ops::Range<u64>,
    /// Subject of the leaf that authenticates the incident document.
    incident: Option<String>,
}

impl ExpectedLeaves {
    fn is_of_incident(&self, leaf: &wire::Leaf) -> bool {
        leaf.action == "report.create"
            && leaf.decision == "accepted"
            && self.incident.as_ref() == Some(&leaf.subject)
    }
}

/// The output for a verified proof.
#[derive(Debug, Serialize)]
struct VerifiedSvidProof {
    valid: bool,
    origin: String,
    leaf: u64,
    spiffe_id: String,
    serial: String,
    issued_at: String,
    not_after: String,
    checkpoint_size: u64,
    svid_given: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    witnesses: Option<Vec<Cosigner>>,
}

fn verify_proof(
    path: &Path,
    content: &[u8],
    args: &OfflineArgs,
    verifier: &NoteVerifier,
    quorum: &WitnessQuorum,
    context: &Context,
) -> Result<(), Failure> {
    let name = path.display();
    // Email may have changed the line endings.
    let proof: OfflineProof = String::from_utf8_lossy(content)
        .replace("\r\n", "\n")
        .parse()
        .map_err(|e| {
            tampered_log_error(format!("{name} is not a proof that can be read")).with_cause(&e)
        })?;
    let verified = proof.verify(&leaf_hash(&proof.extra), verifier);
    let checkpoint = verified
        .map_err(|e| tampered_log_error(format!("{name} proves nothing")).with_cause(&e))?;
    let witnesses = quorum.check(&proof.checkpoint, verifier)?;
    let leaf = leaf::read_leaf_at(proof.index, &proof.extra)?;
    if let Some(file) = &args.svid {
        let svid = LoggedSvid::from_file(file, context)?;
        if !svid.is_recorded_in(&leaf) {
            let what = format!("{name} is not about the SVID in {}", file.display());
            return Err(tampered_log_error(what)
                .with_reason(format!("leaf {} is about another one", leaf.index)));
        }
    }
    if args.print {
        return leaf::print_leaf(leaf, context.output);
    }
    let document = VerifiedSvidProof {
        witnesses,
        ..VerifiedSvidProof::new(&leaf, &checkpoint, args.svid.is_some())
    };
    document.report(&leaf, context)
}

impl VerifiedSvidProof {
    fn new(leaf: &wire::Leaf, checkpoint: &Checkpoint, svid_given: bool) -> Self {
        let issuance = leaf.issuance.clone().unwrap_or_default();
        Self {
            valid: true,
            origin: checkpoint.origin.clone(),
            leaf: leaf.index,
            spiffe_id: leaf.subject.clone(),
            serial: hex::encode(&issuance.serial),
            issued_at: format_unix_millis(leaf.time_ms),
            not_after: format_unix_millis(issuance.not_after_ms),
            checkpoint_size: checkpoint.size,
            svid_given,
            witnesses: None,
        }
    }

    fn report(&self, leaf: &wire::Leaf, context: &Context) -> Result<(), Failure> {
        let mut fields = vec![
            ("log", self.origin.clone()),
            ("leaf", format!("{} of {}", self.leaf, self.checkpoint_size)),
            ("says", format!("{} {}", leaf.action, leaf.decision)),
            ("spiffe id", self.spiffe_id.clone()),
            ("serial", self.serial.clone()),
            ("issued", self.issued_at.clone()),
            ("valid until", self.not_after.clone()),
        ];
        fields.extend(cosigner_field(self.witnesses.as_deref()));
        context.output.print_item(self, &fields)?;
        if !self.svid_given && !context.output.is_machine_readable() {
            print_note(
                "The proof is right. To check that it is about the SVID you have: --svid FILE.",
            );
        }
        Ok(())
    }
}

/// The output for a verified log.
#[derive(Debug, Serialize)]
struct VerifiedLog {
    valid: bool,
    origin: String,
    checkpoint_size: u64,
    root: String,
    from: u64,
    checked: u64,
    with_leaves: bool,
    /// Number of leaves for which only the hash could be verified.
    only_hashes: u64,
    /// Whether the incident document matches the one recorded in the log.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    incident: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    witnesses: Option<Vec<Cosigner>>,
}

async fn verify_log(
    source: &LogSource,
    expected: ExpectedLeaves,
    args: &OfflineArgs,
    verifier: &NoteVerifier,
    quorum: &WitnessQuorum,
    context: &Context,
) -> Result<(), Failure> {
    if let Some(file) = &args.svid {
        let what = format!("{} can only be compared with a proof", file.display());
        return Err(Failure::new("MM-3508", Exit::Usage, what).with_next_step(
            "find its leaf with `mintmark audit prove SVID --source DIR --vkey KEY`",
        ));
    }
    let mut log = SignedLog::open(source, verifier).await?;
    let held = expected.range.clone();
    log.available_leaves = held.clone();
    let witnesses = quorum.check(&log.note, verifier)?;
    if let Some(file) = &args.seen {
        check_seen(&log, file, verifier, context).await?;
    }
    let size = log.size().min(held.end);
    let from = args.from.unwrap_or(held.start);
    if from < held.start || (from >= size && args.from.is_some()) {
        let what = format!("leaf {from} is not in {}", source.display_name());
        return Err(
            Failure::new("MM-3504", Exit::NotFound, what).with_next_step(format!(
                "choose one from {} on, and before {size}",
                held.start
            )),
        );
    }
    let end = size.min(from.saturating_add(args.limit.unwrap_or(u64::MAX)));
    let tiles = match from < end {
        true => from / TILE_WIDTH..end.div_ceil(TILE_WIDTH),
        false => 0..0,
    };
    let wanted = match source {
        // An evidence file must contain every leaf in its range; a copy may lack any of them.
        LogSource::InMemoryFiles(_) => LeafContents::Required,
        _ => LeafContents::IfAvailable,
    };
    let (mut read, mut has_incident) = (0_u64, false);
    log.read(tiles, wanted, |stretch| {
        for (index, bytes) in stretch.leaves() {
            if !(from..end).contains(&index) {
                continue;
            }
            let leaf = leaf::read_leaf_at(index, bytes)?;
            read = read.saturating_add(u64::from(!is_erased(bytes)));
            has_incident |= expected.is_of_incident(&leaf);
            if args.print {
                leaf::print_leaf(leaf, context.output)?;
            }
        }
        Ok(())
    })
    .await?;
    let is_all = (from, end) == (held.start, size);
    if expected.incident.is_some() && is_all && !has_incident {
        return Err(
            tampered_log_error(format!("{} was changed", evidence::INCIDENT_FILE))
                .with_reason("the log has another text of this incident"),
        );
    }
    if let Some(file) = &args.seen {
        context.write(file, &log.note, MODE_PUBLIC)?;
    }
    let document = VerifiedLog {
        valid: true,
        origin: log.checkpoint.origin.clone(),
        checkpoint_size: log.size(),
        root: hex::encode(log.checkpoint.root),
        from,
        checked: end.saturating_sub(from),
        with_leaves: read > 0,
        only_hashes: end.saturating_sub(from).saturating_sub(read),
        incident: has_incident,
        witnesses,
    };
    document.report(args.print, context)
}

/// Verifies that the log extends the previously saved checkpoint, if there is one.
async fn check_seen(
    log: &SignedLog<'_>,
    file: &Path,
    verifier: &NoteVerifier,
    context: &Context,
) -> Result<(), Failure> {
    if !context.host.disk.exists(file).unwrap_or(true) {
        return Ok(());
    }
    let seen = context.read_text(file)?;
    let seen = verify_checkpoint(&seen, verifier, &file.display().to_string())?;
    log.check_extends(&seen).await
}

impl VerifiedLog {
    fn report(&self, printed: bool, context: &Context) -> Result<(), Failure> {
        let what = if self.with_leaves || self.checked == 0 {
            "leaves, each at its place"
        } else {
            "hashes of leaves; the leaves themselves are not there"
        };
        let mut checked = match self.from {
            0 => format!("{} {what}", self.checked),
            from => format!("{} {what}, from {from} on", self.checked),
        };
        if self.with_leaves && self.only_hashes > 0 {
            checked = format!(
                "{checked}; for {} of them only the hash is left, so their time and type cannot be checked",
                self.only_hashes
            );
        }
        if printed {
            print_note(&format!("verified: {checked}"));
            return Ok(());
        }
        let checkpoint = format!("signed at {} leaves", self.checkpoint_size);
        let mut fields = vec![
            ("log", self.origin.clone()),
            ("verified", checked),
            ("root", self.root.clone()),
            ("checkpoint", checkpoint),
        ];
        let incident = "its text is the one that the log vouches for";
        fields.extend(self.incident.then(|| ("incident", incident.to_owned())));
        fields.extend(cosigner_field(self.witnesses.as_deref()));
        context.output.print_item(self, &fields)
    }
}
