//! Evidence files: a range of the log in one archive, with everything needed to verify and interpret it.
//!
//! The leaves and the incident document are authenticated by the log's key. The checksums cover all files, but cannot
//! detect replacement of the entire archive, so the recipient should confirm the archive's hash with the sender. See
//! `archive` for the container format and `export` for the contents.

use std::fmt::Write as _;
use std::ops::Range;
use std::path::Path;

use aws_lc_rs::digest;
use mintmark_client::failure::Failure;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::code;
use mintmark_tlog::note::NoteVerifier;
use serde::{Deserialize, Serialize};

use crate::archive::{self, FilesByName};
use crate::gaps::LostEvents;
use crate::layout::LEAF_BUNDLES_DIR;

/// The file that describes the archive's contents.
const MANIFEST: &str = "manifest.json";
/// Checksums of all other files, in `sha256sum` format.
const CHECKSUMS_FILE: &str = "SHA256SUMS";
/// The incident document, whose hash is recorded in the log.
pub const INCIDENT_FILE: &str = "incident.json";
/// The report kind under which the log records an incident document.
pub const INCIDENT_REPORT_KIND: &str = "incident";
/// The format that this build writes and reads.
const FORMAT: &str = "mintmark-evidence/1";
/// Directory of the leaf bundles in the archive. Leaves outside the exported range are empty.
const ARCHIVE_LEAVES_DIR: &str = "leaves/";

/// The log and range that an evidence file covers.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct EvidenceManifest {
    format: String,
    /// Name of the log.
    pub origin: String,
    /// Public key of the log. It should be compared with the key obtained from the log's operator.
    pub vkey: String,
    /// Index of the first leaf.
    pub from: u64,
    /// Number of leaves.
    pub leaves: u64,
    /// Whether the cluster had dropped the events before `from`, some of which may belong to the period.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follows_drop: bool,
    /// The leaves of the range that the file lacks, because the archive had lost them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<LostEvents>,
    /// Other reasons why the file may lack events of the period.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Start of the exported period.
    pub since: String,
    /// End of the exported period, exclusive.
    pub until: String,
    /// When the file was created.
    pub made_at: String,
}

impl EvidenceManifest {
    pub fn new(
        verifier: &NoteVerifier,
        range: &Range<u64>,
        period: Range<Timestamp>,
        made_at: Timestamp,
    ) -> Self {
        Self {
            format: FORMAT.to_owned(),
            origin: verifier.name().to_owned(),
            vkey: verifier.to_string(),
            from: range.start,
            leaves: range.end.saturating_sub(range.start),
            follows_drop: false,
            skipped: Vec::new(),
            warnings: Vec::new(),
            since: period.start.to_string(),
            until: period.end.to_string(),
            made_at: made_at.to_string(),
        }
    }
}

/// The contents of an evidence file whose checksums have been verified.
#[derive(Debug)]
pub struct Evidence {
    manifest: EvidenceManifest,
    files: FilesByName,
}

pub fn sha256_hex(bytes: &[u8]) -> String {
    hex::encode(digest::digest(&digest::SHA256, bytes))
}

fn sums(files: &FilesByName) -> Vec<u8> {
    let mut text = String::new();
    for (name, content) in files.iter().filter(|(name, _)| *name != CHECKSUMS_FILE) {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{}  {name}", sha256_hex(content));
    }
    text.into_bytes()
}

/// Builds an evidence file from a manifest and files in the log's layout.
pub fn write_evidence(manifest: &EvidenceManifest, files: FilesByName) -> Result<Vec<u8>, Failure> {
    let mut files = moved(files, LEAF_BUNDLES_DIR, ARCHIVE_LEAVES_DIR);
    let mut text = serde_json::to_vec_pretty(manifest).map_err(|e| {
        Failure::new(code::ENCODING_FAILED, "cannot write the manifest").with_cause(&e)
    })?;
    text.push(b'\n');
    files.insert(MANIFEST.to_owned(), text);
    files.insert(CHECKSUMS_FILE.to_owned(), sums(&files));
    Ok(archive::write_archive(&files))
}

impl Evidence {
    /// Parses an evidence file and verifies its checksums.
    pub fn open(path: &Path, content: &[u8]) -> Result<Self, Failure> {
        let wrong = |why: String| {
            let what = format!(
                "{} is neither a proof nor complete evidence",
                path.display()
            );
            Failure::new(code::PROOF_INVALID, what).with_reason(why)
        };
        let files = archive::read_archive(content).map_err(|e| wrong(e.to_string()))?;
        if files.get(CHECKSUMS_FILE) != Some(&sums(&files)) {
            return Err(wrong("a file in it does not match SHA256SUMS".to_owned()));
        }
        let manifest = files.get(MANIFEST).map(Vec::as_slice).unwrap_or_default();
        let manifest: EvidenceManifest =
            serde_json::from_slice(manifest).map_err(|e| wrong(format!("{MANIFEST}: {e}")))?;
        if manifest.format != FORMAT {
            return Err(wrong(format!("its format is {}", manifest.format)));
        }
        Ok(Self { manifest, files })
    }

    /// Whether the manifest names this log and its key.
    pub fn belongs_to_log(&self, verifier: &NoteVerifier) -> bool {
        self.manifest.origin == verifier.name() && self.manifest.vkey == verifier.to_string()
    }

    /// Returns the indexes of the included leaves.
    pub fn range(&self) -> Range<u64> {
        let from = self.manifest.from;
        from..from.saturating_add(self.manifest.leaves)
    }

    pub fn manifest(&self) -> &EvidenceManifest {
        &self.manifest
    }

    pub fn incident_document(&self) -> Option<&str> {
        std::str::from_utf8(self.files.get(INCIDENT_FILE)?).ok()
    }

    /// Returns the files in the log's layout.
    pub fn into_files(self) -> FilesByName {
        moved(self.files, ARCHIVE_LEAVES_DIR, LEAF_BUNDLES_DIR)
    }
}

/// Moves the files under one directory to another.
fn moved(files: FilesByName, from: &str, to: &str) -> FilesByName {
    let place = |name: String| match name.strip_prefix(from) {
        Some(rest) => format!("{to}{rest}"),
        None => name,
    };
    let files = files.into_iter();
    files.map(|(name, file)| (place(name), file)).collect()
}
