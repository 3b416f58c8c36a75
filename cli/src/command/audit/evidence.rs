//! Evidence: a part of the log in one file, with all that it takes to check and to understand it.
//!
//! Always: the log's key vouches for the leaves, and for the text of an incident. The sums vouch for everything, as long as the file itself was not
//! exchanged: whoever gets it compares its own sum with what the sender says.
//!
//! Not here: the form of the file (`archive`), and what goes into it (`export`).

use std::fmt::Write as _;
use std::ops::Range;
use std::path::Path;

use aws_lc_rs::digest;
use mintmark_tlog::note::NoteVerifier;
use serde::{Deserialize, Serialize};

use super::archive::{self, FilesByName};
use crate::failure::{Exit, Failure};

/// The file that says what the others are.
const MANIFEST: &str = "manifest.json";
/// The sums of all others, as `sha256sum` writes them.
const CHECKSUMS_FILE: &str = "SHA256SUMS";
/// The incident that it is about. The log has its hash.
pub const INCIDENT_FILE: &str = "incident.json";
/// The format that this build writes and reads.
const FORMAT: &str = "mintmark-evidence/1";
/// Where the leaves are: bundles as in the log, in which those that were not asked for are empty.
const ARCHIVE_LEAVES_DIR: &str = "leaves/";
/// The same in the layout of a log.
const LOG_LEAVES_DIR: &str = "tile/entries/";

/// What the evidence is about.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct EvidenceManifest {
    format: String,
    /// Name of the log.
    pub origin: String,
    /// Its public key, to be compared with the one that its operator tells.
    pub vkey: String,
    /// The first leaf.
    pub from: u64,
    /// How many there are.
    pub leaves: u64,
    /// They were written since then,
    pub since: String,
    /// End of the exported time, exclusive.
    pub until: String,
    /// When the file was made.
    pub made_at: String,
}

impl EvidenceManifest {
    /// What is said of the leaves of a log.
    pub fn new(
        origin_and_vkey: (String, String),
        range: &Range<u64>,
        since_until_made_at: [String; 3],
    ) -> Self {
        let [since, until, made_at] = since_until_made_at;
        Self {
            format: FORMAT.to_owned(),
            origin: origin_and_vkey.0,
            vkey: origin_and_vkey.1,
            from: range.start,
            leaves: range.end.saturating_sub(range.start),
            since,
            until,
            made_at,
        }
    }
}

/// Files whose sums are right.
#[derive(Debug)]
pub struct Evidence {
    manifest: EvidenceManifest,
    files: FilesByName,
}

/// The hexadecimal SHA-256 of some bytes.
pub fn sha256_hex(bytes: &[u8]) -> String {
    hex::encode(digest::digest(&digest::SHA256, bytes))
}

fn sums(files: &FilesByName) -> Vec<u8> {
    let mut text = String::new();
    for (name, content) in files.iter().filter(|(name, _)| *name != CHECKSUMS_FILE) {
        // Writing to a string does not fail.
        let _ = writeln!(text, "{}  {name}", sha256_hex(content));
    }
    text.into_bytes()
}

/// The file with a manifest and these files, which are in the layout of a log.
pub fn write_evidence(manifest: &EvidenceManifest, files: FilesByName) -> Result<Vec<u8>, Failure> {
    let mut files = moved(files, LOG_LEAVES_DIR, ARCHIVE_LEAVES_DIR);
    let mut text = serde_json::to_vec_pretty(manifest).map_err(|e| {
        Failure::new("MM-3002", Exit::Failure, "cannot write the manifest").with_cause(&e)
    })?;
    text.push(b'\n');
    files.insert(MANIFEST.to_owned(), text);
    files.insert(CHECKSUMS_FILE.to_owned(), sums(&files));
    Ok(archive::write_archive(&files))
}

impl Evidence {
    /// Reads a file, and checks its sums.
    pub fn open(path: &Path, content: &[u8]) -> Result<Self, Failure> {
        let wrong = |why: String| {
            let what = format!(
                "{} is neither a proof nor complete evidence",
                path.display()
            );
            Failure::new("MM-3531", Exit::Unhealthy, what).with_reason(why)
        };
        let files = archive::read_archive(content).map_err(|e| wrong(e.to_string()))?;
        if files.get(CHECKSUMS_FILE) != Some(&sums(&files)) {
            return Err(wrong(
                "a file in it is not the one in SHA256SUMS".to_owned(),
            ));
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

    /// The leaves in it.
    pub fn range(&self) -> Range<u64> {
        let from = self.manifest.from;
        from..from.saturating_add(self.manifest.leaves)
    }

    /// The document about the incident, if there is one.
    pub fn incident_document(&self) -> Option<&str> {
        std::str::from_utf8(self.files.get(INCIDENT_FILE)?).ok()
    }

    /// The files in the layout of a log.
    pub fn into_files(self) -> FilesByName {
        moved(self.files, ARCHIVE_LEAVES_DIR, LOG_LEAVES_DIR)
    }
}

/// The same files, with those of one folder in another.
fn moved(files: FilesByName, from: &str, to: &str) -> FilesByName {
    let place = |name: String| match name.strip_prefix(from) {
        Some(rest) => format!("{to}{rest}"),
        None => name,
    };
    let files = files.into_iter();
    files.map(|(name, file)| (place(name), file)).collect()
}
