//! `report verify`: verifies a report offline.
//!
//! Only the supplied public key is trusted. Verification proves that this exact text was recorded in the log, by whom
//! and when, and that its sample leaves are in the log. It does not prove that the author's counts are correct.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use clap::Args;
use mintmark_identity::clock::Timestamp;
use mintmark_tlog::note::NoteVerifier;
use mintmark_tlog::offline::OfflineProof;
use mintmark_tlog::{Hash, leaf_hash};
use serde::Serialize;

use super::document::{FORMAT, Report, SampleLeaf};
use super::html::embedded_report;
use super::seal::{TextWithProof, extract_proof, leaf_subject, normalize_line_endings};
use crate::command::audit::leaf::read_leaf_at;
use crate::command::audit::{LogKeyArgs, tampered_log_error};
use crate::context::{Context, decode_text};
use crate::failure::Failure;
use crate::output::print_note;

#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// Report file, in HTML or JSON.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    key: LogKeyArgs,
}

/// The output for a verified report.
#[derive(Debug, Serialize)]
struct VerifiedReport {
    valid: bool,
    report: String,
    since: String,
    until: String,
    scope: String,
    recorded_at: String,
    recorded_by: String,
    leaf: u64,
    samples: usize,
    log: String,
}

pub fn run(args: &VerifyArgs, context: &Context) -> Result<(), Failure> {
    let content = context.read(&args.file)?;
    verify_report(
        &args.file,
        &content,
        &args.key.required_verifier()?,
        context,
    )
}

/// Returns true if the content looks like a report.
pub fn is_report(content: &[u8]) -> bool {
    let beginning = content.get(..content.len().min(4_096)).unwrap_or_default();
    let text = String::from_utf8_lossy(beginning);
    text.contains(FORMAT)
}

/// Verifies a report and prints the result.
pub fn verify_report(
    path: &Path,
    content: &[u8],
    verifier: &NoteVerifier,
    context: &Context,
) -> Result<(), Failure> {
    let name = path.display();
    let text = decode_text(path, content)?;
    let text = normalize_line_endings(&text);
    let verified = check(&text, verifier).map_err(|why| {
        tampered_log_error(format!("{name} is not a report as it was made"))
            .with_reason(why)
            .with_next_step("get the file again from whoever made it, and the key from the operator of the cluster")
    })?;
    let fields = [
        (
            "report",
            format!(
                "{} from {} to {}",
                verified.report, verified.since, verified.until
            ),
        ),
        ("about", verified.scope.clone()),
        (
            "recorded",
            format!("{} by {}", verified.recorded_at, verified.recorded_by),
        ),
        ("log", format!("{}, leaf {}", verified.log, verified.leaf)),
        (
            "verified",
            format!("every character, and {} sample leaves", verified.samples),
        ),
    ];
    context.output.print_item(&verified, &fields)?;
    if !context.output.is_machine_readable() {
        print_note(
            "The log proves who recorded this report and when. Its figures can be counted again in a copy of the log.",
        );
    }
    Ok(())
}

fn check(text: &str, verifier: &NoteVerifier) -> Result<VerifiedReport, String> {
    let TextWithProof { content, proof } =
        extract_proof(text).ok_or("its proof is missing, or was changed")?;
    let checked = proof.verify(&leaf_hash(&proof.extra), verifier);
    checked.map_err(|error| mintmark_runtime::error_text::describe_with_causes(&error))?;
    let leaf = read_leaf_at(proof.index, &proof.extra).map_err(|error| error.to_string())?;
    let report = read_content(content).ok_or("its data cannot be read")?;
    if leaf.action != "report.create"
        || leaf.decision != "accepted"
        || leaf.subject != leaf_subject(&report.framework, content)
    {
        return Err(
            "the log has another text of this report, so something in it was changed".into(),
        );
    }
    for sample in &report.samples {
        check_sample(sample, &report.checkpoint, verifier)?;
    }
    Ok(VerifiedReport {
        valid: true,
        report: report.framework,
        since: report.since,
        until: report.until,
        scope: report.scope,
        recorded_at: Timestamp::from_unix_millis(leaf.time_ms).to_string(),
        recorded_by: leaf.actor,
        leaf: leaf.index,
        samples: report.samples.len(),
        log: verifier.name().to_owned(),
    })
}

/// Parses the data of an HTML or JSON report.
fn read_content(content: &str) -> Option<Report> {
    let report: Report = match embedded_report(content) {
        Some(data) => serde_json::from_str(data).ok()?,
        None => serde_json::from_str(&format!("{content}\n}}")).ok()?,
    };
    (report.format == FORMAT).then_some(report)
}

fn check_sample(
    sample: &SampleLeaf,
    checkpoint: &str,
    verifier: &NoteVerifier,
) -> Result<(), String> {
    let wrong = || format!("leaf {} is not the one in the log", sample.index);
    let hash = |text: &String| {
        BASE64
            .decode(text)
            .ok()
            .and_then(|it| Hash::try_from(it).ok())
    };
    let proof = OfflineProof {
        extra: BASE64.decode(&sample.leaf).map_err(|_| wrong())?,
        index: sample.index,
        hashes: sample
            .hashes
            .iter()
            .map(hash)
            .collect::<Option<_>>()
            .ok_or_else(wrong)?,
        checkpoint: checkpoint.to_owned(),
    };
    let checked = proof.verify(&leaf_hash(&proof.extra), verifier);
    checked.map_err(|_| wrong())?;
    let leaf = read_leaf_at(sample.index, &proof.extra).map_err(|_| wrong())?;
    // The displayed fields must match the leaf.
    let hashes: Vec<Hash> = proof.hashes;
    match SampleLeaf::new(&leaf, &hashes) == *sample {
        true => Ok(()),
        false => Err(wrong()),
    }
}

#[cfg(test)]
mod tests;
