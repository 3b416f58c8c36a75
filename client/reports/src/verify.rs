//! Verifies a report offline.
//!
//! Only the supplied public key is trusted. Verification proves that this exact text was recorded in the log, by whom
//! and when, and that its sample leaves are in the log. It does not prove that the author's counts are correct.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_tlog::note::NoteVerifier;
use mintmark_tlog::offline::OfflineProof;
use mintmark_tlog::{Hash, leaf_hash};
use mintmark_verifier::leaf::read_leaf_at;

use super::document::{FORMAT, Report, SampleLeaf};
use super::html::embedded_report;
use super::seal::{TextWithProof, extract_proof, leaf_subject, normalize_line_endings};

/// The result of successfully verifying a report.
#[derive(Debug)]
pub struct VerifiedReport {
    pub report: Report,
    /// The audit event that recorded the report.
    pub record: Leaf,
}

/// Returns true if the content looks like a report.
pub fn is_report(content: &[u8]) -> bool {
    let beginning = content.get(..content.len().min(4_096)).unwrap_or_default();
    let text = String::from_utf8_lossy(beginning);
    text.contains(FORMAT)
}

/// Verifies the text of a report file. The error describes what is wrong with it.
pub fn verify_report(text: &str, verifier: &NoteVerifier) -> Result<VerifiedReport, String> {
    let text = &normalize_line_endings(text);
    let TextWithProof { content, proof } =
        extract_proof(text).ok_or("its proof is missing or was modified")?;
    let checked = proof.verify(&leaf_hash(&proof.extra), verifier);
    checked.map_err(|error| mintmark_runtime::error_text::describe_with_causes(&error))?;
    let leaf = read_leaf_at(proof.index, &proof.extra).map_err(|error| error.to_string())?;
    let report = read_content(content).ok_or("its data is malformed")?;
    if leaf.action != "report.create"
        || leaf.decision != "accepted"
        || leaf.subject != leaf_subject(&report.framework, content)
    {
        return Err("its content does not match the hash recorded in the audit log".into());
    }
    for sample in &report.samples {
        check_sample(sample, &report.checkpoint, verifier)?;
    }
    Ok(VerifiedReport {
        report,
        record: leaf,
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
    let wrong = || format!("sample event {} does not match the audit log", sample.index);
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
