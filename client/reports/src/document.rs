//! The file format of a report.
//!
//! Field names are stable, and fields added since 0.3 have defaults so that older reports still verify.
//! Each sample leaf can be verified individually from the file.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use mintmark_client::failure::Failure;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::code;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_tlog::Hash;
use mintmark_verifier::leaf::logged_bytes;
use serde::{Deserialize, Serialize};

/// The format that this build writes and reads.
pub const FORMAT: &str = "mintmark-report/1";

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Report {
    pub format: String,
    /// The framework's command name, such as soc2.
    #[serde(rename = "report")]
    pub framework: String,
    pub title: String,
    pub trust_domain: String,
    /// `None` if the author's role lacks permission to view this setting.
    #[serde(default)]
    pub development: Option<bool>,
    /// The requested period.
    pub since: String,
    pub until: String,
    /// The part of the requested period that the audit log covers, if any.
    #[serde(default)]
    pub covered: Option<CoveredPeriod>,
    /// Caveats that readers of the evidence need to be aware of.
    #[serde(default)]
    pub warnings: Vec<String>,
    pub made_at: String,
    /// A SPIFFE ID, or `local`.
    pub made_by: String,
    /// A description of what the report covers, which depends on its author's roles.
    pub scope: String,
    /// Number of events in the period that are visible to the author.
    pub leaves: u64,
    #[serde(default)]
    pub access: Vec<Access>,
    /// The names of the author and of the operators in `samples`, keyed by their ID in the audit log.
    #[serde(default)]
    pub names: BTreeMap<String, String>,
    pub controls: Vec<ControlAssessment>,
    /// Sample events that serve as evidence, each with its proof.
    pub samples: Vec<SampleLeaf>,
    /// The log's name. A verifier must obtain the log's public key independently.
    #[serde(rename = "log")]
    pub log_origin: String,
    pub vkey: String,
    /// The checkpoint against which the samples are proved.
    pub checkpoint: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CoveredPeriod {
    pub since: String,
    pub until: String,
}

/// A single role assignment.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    pub name: String,
    /// `user`, `API key`, `workload` or `local account`. Empty if the grant has no known holder.
    pub kind: String,
    pub role: String,
    pub scope: String,
    /// The grant's selectors, or the reason why no grant is needed.
    pub source: String,
    pub grant: Option<String>,
    pub until: Option<String>,
    pub review_by: Option<String>,
    pub last_sign_in: Option<String>,
    pub suspended: bool,
}

/// The evidence for one control.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ControlAssessment {
    pub control: String,
    #[serde(rename = "before", default, skip_serializing_if = "String::is_empty")]
    pub previous_edition_id: String,
    pub title: String,
    pub answer: ControlStatus,
    #[serde(rename = "says")]
    pub product_behavior: Vec<String>,
    #[serde(rename = "figures")]
    pub query_results: Vec<QueryResult>,
    pub gaps: Vec<String>,
    #[serde(rename = "not_ours")]
    pub out_of_scope: Vec<String>,
}

/// The kind of content reported for a control. This is not an opinion on whether the control is effective.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ControlStatus {
    /// The product provides evidence.
    #[serde(rename = "shown")]
    Evidenced,
    /// The control has observations, or lacks evidence for the period.
    #[serde(rename = "gap")]
    Gap,
    /// The control is outside the product's scope.
    #[serde(rename = "not this product's")]
    OutOfScope,
}

impl ControlStatus {
    pub const fn label(self) -> &'static str {
        match self {
            Self::Evidenced => "see figures",
            Self::Gap => "see gaps",
            Self::OutOfScope => "outside Mintmark",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct QueryResult {
    pub query: String,
    #[serde(rename = "says")]
    pub summary: String,
    /// The definition shown next to the figure.
    #[serde(default)]
    pub definition: String,
    /// The number of matching events, or `None` if the figure describes the current state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    /// Indexes of leaves among `samples`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leaves: Vec<u64>,
}

/// A leaf of the log with its inclusion proof.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SampleLeaf {
    pub index: u64,
    pub time: String,
    pub actor: String,
    pub action: String,
    pub subject: String,
    pub decision: String,
    /// The leaf's bytes, base64-encoded like the hashes.
    pub leaf: String,
    pub hashes: Vec<String>,
}

impl SampleLeaf {
    pub fn new(leaf: &Leaf, hashes: &[Hash]) -> Self {
        Self {
            index: leaf.index,
            time: Timestamp::from_unix_millis(leaf.time_ms).to_string(),
            actor: leaf.actor.clone(),
            action: leaf.action.clone(),
            subject: leaf.subject.clone(),
            decision: leaf.decision.clone(),
            leaf: BASE64.encode(logged_bytes(leaf)),
            hashes: hashes.iter().map(|hash| BASE64.encode(hash)).collect(),
        }
    }
}

impl Report {
    pub fn to_json(&self) -> Result<String, Failure> {
        serde_json::to_string_pretty(self).map_err(|error| {
            Failure::new(code::ENCODING_FAILED, "cannot write the report").with_cause(&error)
        })
    }
}
