//! Seals a report file by appending the proof that its hash is in the audit log.
//!
//! Every character is either covered by the hash or part of the proof, which has a single valid encoding. Line endings
//! and byte order marks, which editors may change, are ignored.

use std::borrow::Cow;

use mintmark_client::failure::Failure;
use mintmark_proto::code;
use mintmark_tlog::offline::OfflineProof;
use sha2::{Digest as _, Sha256};

/// How a proof is embedded in a file format.
#[derive(Debug, Clone, Copy)]
pub struct ProofEmbedding {
    /// The end of the unsealed document, which `after` replaces.
    end: &'static str,
    before: &'static str,
    after: &'static str,
}

pub const JSON: ProofEmbedding = ProofEmbedding {
    end: "\n}",
    before: ",\n  \"proof\": ",
    after: "\n}",
};

pub const HTML: ProofEmbedding = ProofEmbedding {
    end: "</body></html>",
    before: "<script type=\"application/json\" id=\"proof\">",
    after: "</script>\n</body>\n</html>",
};

/// A report file split into content and proof.
#[derive(Debug, PartialEq, Eq)]
pub struct TextWithProof<'a> {
    /// The text covered by the hash.
    pub content: &'a str,
    pub proof: OfflineProof,
}

impl ProofEmbedding {
    /// Returns the part of the document that precedes the proof.
    pub fn strip_document_end(self, document: &str) -> &str {
        let document = document.trim_end();
        document.strip_suffix(self.end).unwrap_or(document)
    }

    /// Appends the proof and the end of the document.
    pub fn embed_proof(self, content: &str, proof: &OfflineProof) -> Result<String, Failure> {
        let text = serde_json::to_string(&proof.to_string()).map_err(|error| {
            Failure::new(code::ENCODING_FAILED, "cannot write the proof").with_cause(&error)
        })?;
        Ok([content, self.before, &text, self.after].concat())
    }

    fn open(self, text: &str) -> Option<TextWithProof<'_>> {
        let (content, rest) = text.rsplit_once(self.before)?;
        let proof: String = serde_json::from_str(rest.strip_suffix(self.after)?).ok()?;
        let proof = proof.parse().ok()?;
        // Reject non-canonical encodings of the proof.
        let same = self.embed_proof(content, &proof).ok()?;
        (same == text).then_some(TextWithProof { content, proof })
    }
}

/// Undoes the line ending changes that editors make when saving.
pub fn normalize_line_endings(text: &str) -> Cow<'_, str> {
    let text = text.strip_suffix('\n').unwrap_or(text);
    let text = text.strip_suffix('\r').unwrap_or(text);
    if text.contains("\r\n") {
        Cow::Owned(text.replace("\r\n", "\n"))
    } else {
        Cow::Borrowed(text)
    }
}

/// Splits a report file into content and proof, returning `None` if it has no valid proof.
pub fn extract_proof(text: &str) -> Option<TextWithProof<'_>> {
    [JSON, HTML].into_iter().find_map(|form| form.open(text))
}

/// Returns the subject of the leaf that records a report with this content.
pub fn leaf_subject(kind: &str, content: &str) -> String {
    let sha256 = Sha256::digest(content).to_vec();
    let kind = kind.to_owned();
    let record = mintmark_proto::mintmark::raft::v1::RecordReport { kind, sha256 };
    mintmark_records::leaf::report_leaf_subject(&record)
}
