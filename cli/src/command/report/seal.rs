//! The end of a report file: the proof that its hash is in the audit log.
//!
//! Always: each character of the file is either covered by the hash or a part of the proof, which has one form only.
//! Line ends and marks that programs change when they save a text do not count.

use std::borrow::Cow;

use mintmark_tlog::offline::OfflineProof;
use sha2::{Digest as _, Sha256};

use crate::failure::{Exit, Failure};

/// How a proof stands in a kind of file.
#[derive(Debug, Clone, Copy)]
pub struct ProofEmbedding {
    /// The end of the document, which comes after the proof.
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
    end: "</body>\n</html>",
    before: "<script type=\"application/json\" id=\"proof\">",
    after: "</script>\n</body>\n</html>",
};

/// A report file, taken apart.
#[derive(Debug, PartialEq, Eq)]
pub struct TextWithProof<'a> {
    /// What the hash covers.
    pub content: &'a str,
    pub proof: OfflineProof,
}

impl ProofEmbedding {
    /// The document up to where the proof comes.
    pub fn strip_document_end(self, document: &str) -> &str {
        let document = document.trim_end();
        document.strip_suffix(self.end).unwrap_or(document)
    }

    /// The document with the proof.
    pub fn embed_proof(self, content: &str, proof: &OfflineProof) -> Result<String, Failure> {
        let text = serde_json::to_string(&proof.to_string()).map_err(|error| {
            Failure::new("MM-3002", Exit::Failure, "cannot write the proof").with_cause(&error)
        })?;
        Ok([content, self.before, &text, self.after].concat())
    }

    fn open(self, text: &str) -> Option<TextWithProof<'_>> {
        let (content, rest) = text.rsplit_once(self.before)?;
        let proof: String = serde_json::from_str(rest.strip_suffix(self.after)?).ok()?;
        let proof = proof.parse().ok()?;
        // Another spelling of the same proof is a change too.
        let same = self.embed_proof(content, &proof).ok()?;
        (same == text).then_some(TextWithProof { content, proof })
    }
}

/// Undoes what programs change when they save a text.
pub fn normalize_line_endings(text: &str) -> Cow<'_, str> {
    let text = text.strip_suffix('\n').unwrap_or(text);
    let text = text.strip_suffix('\r').unwrap_or(text);
    match text.contains("\r\n") {
        true => Cow::Owned(text.replace("\r\n", "\n")),
        false => Cow::Borrowed(text),
    }
}

/// Takes a report file apart; `None` if it has no proof that can be read.
pub fn extract_proof(text: &str) -> Option<TextWithProof<'_>> {
    [JSON, HTML].into_iter().find_map(|form| form.open(text))
}

/// How the leaf names a report with this content.
pub fn leaf_subject(kind: &str, content: &str) -> String {
    let sha256 = Sha256::digest(content).to_vec();
    let kind = kind.to_owned();
    let record = mintmark_proto::mintmark::raft::v1::RecordReport { kind, sha256 };
    ca_server::state::report_leaf_subject(&record)
}
