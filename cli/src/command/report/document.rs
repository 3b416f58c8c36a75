//! The file format of a report.
//!
//! Field names are stable, and each sample leaf can be verified individually from the file.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_tlog::Hash;
use prost::Message as _;
use serde::{Deserialize, Serialize};

use super::controls::{Control, Framework};
use super::facts::ClusterFacts;
use super::leaf_queries::LeafCounts;
use super::log_proofs::LogProver;
use super::state_queries::STATE_QUERIES;
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::output::{TableRow, print_note};

/// The format that this build writes and reads.
pub const FORMAT: &str = "mintmark-report/1";

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Report {
    pub format: String,
    /// The framework's command name, such as soc2.
    #[serde(rename = "report")]
    pub framework: String,
    pub title: String,
    pub trust_domain: String,
    pub since: String,
    pub until: String,
    pub made_at: String,
    /// A SPIFFE ID, or `local`.
    pub made_by: String,
    /// A description of what the report covers, which depends on its author's roles.
    pub scope: String,
    /// Number of events in the period that are visible to the author.
    pub leaves: u64,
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

/// The assessment of one control.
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

/// The outcome for a control.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ControlStatus {
    /// The product provides evidence.
    #[serde(rename = "shown")]
    Evidenced,
    /// Evidence or configuration is missing.
    #[serde(rename = "gap")]
    Gap,
    /// The control is outside the product's scope.
    #[serde(rename = "not this product's")]
    OutOfScope,
}

impl ControlStatus {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Evidenced => "shown",
            Self::Gap => "gap",
            Self::OutOfScope => "not this product's",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct QueryResult {
    pub query: String,
    #[serde(rename = "says")]
    pub summary: String,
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
    /// The leaf's bytes in base64, like the hashes.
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
            leaf: BASE64.encode(leaf.encode_to_vec()),
            hashes: hashes.iter().map(|hash| BASE64.encode(hash)).collect(),
        }
    }
}

impl Report {
    pub fn new(
        framework: &Framework,
        facts: &ClusterFacts,
        counts: &LeafCounts,
        samples: Vec<SampleLeaf>,
        prover: &LogProver,
        times: [Timestamp; 3],
    ) -> Self {
        let [since, until, made_at] = times;
        let trust_domain = prover.origin().split('/').next().unwrap_or_default();
        let shown: BTreeMap<u64, ()> = samples.iter().map(|one| (one.index, ())).collect();
        let controls = framework.controls.iter().map(|control| {
            let mut answer = ControlAssessment::new(control, facts, counts, made_at);
            for figure in &mut answer.query_results {
                figure.leaves.retain(|index| shown.contains_key(index));
            }
            answer
        });
        Self {
            format: FORMAT.to_owned(),
            framework: framework.kind.clone(),
            title: framework.title.clone(),
            trust_domain: trust_domain.to_owned(),
            since: since.to_string(),
            until: until.to_string(),
            made_at: made_at.to_string(),
            made_by: facts.caller.clone(),
            scope: facts.describe_scope(),
            leaves: counts.leaves,
            controls: controls.collect(),
            samples,
            log_origin: prover.origin().to_owned(),
            vkey: prover.vkey().to_owned(),
            checkpoint: prover.checkpoint().to_owned(),
        }
    }

    pub fn to_json(&self) -> Result<String, Failure> {
        serde_json::to_string_pretty(self).map_err(|error| {
            Failure::new("MM-3002", Exit::Failure, "cannot write the report").with_cause(&error)
        })
    }

    /// Prints a human-readable table without the proofs.
    pub fn print_summary(&self, context: &Context) -> Result<(), Failure> {
        context.output.print_list(&self.controls, "controls")?;
        print_note(&format!(
            "{}, {} to {}, about {}. For auditors: -o html or -o json, which others can verify.",
            self.title, self.since, self.until, self.scope
        ));
        Ok(())
    }
}

impl ControlAssessment {
    fn new(control: &Control, facts: &ClusterFacts, counts: &LeafCounts, now: Timestamp) -> Self {
        let (mut query_results, mut gaps) = (Vec::<QueryResult>::new(), Vec::new());
        let names = control
            .topics
            .iter()
            .flat_map(|topic| &topic.evidence_queries);
        for name in names {
            if query_results.iter().any(|figure| figure.query == *name) {
                continue;
            }
            let (figure, gap) = answer_query(name, facts, counts, now);
            query_results.push(figure);
            gaps.extend(gap);
        }
        let answer = match (control.topics.is_empty(), gaps.is_empty()) {
            (true, _) => ControlStatus::OutOfScope,
            (false, true) => ControlStatus::Evidenced,
            (false, false) => ControlStatus::Gap,
        };
        let out_of_scope = control.topics.iter().map(|topic| &topic.out_of_scope);
        let out_of_scope = out_of_scope.chain([&control.out_of_scope]);
        Self {
            control: control.id.clone(),
            previous_edition_id: control.previous_edition_id.clone(),
            title: control.title.clone(),
            answer,
            product_behavior: control
                .topics
                .iter()
                .map(|topic| topic.product_behavior.clone())
                .collect(),
            query_results,
            gaps,
            out_of_scope: out_of_scope
                .filter(|text| !text.is_empty())
                .cloned()
                .collect(),
        }
    }
}

/// Evaluates a query, and returns its result and any gap that it found.
fn answer_query(
    name: &str,
    facts: &ClusterFacts,
    counts: &LeafCounts,
    now: Timestamp,
) -> (QueryResult, Option<String>) {
    let figure = |summary: String| QueryResult {
        query: name.to_owned(),
        summary,
        count: None,
        leaves: Vec::new(),
    };
    if let Some((what, found)) = counts.get(name) {
        let counted = QueryResult {
            count: Some(found.count),
            leaves: found.samples.iter().map(|leaf| leaf.index).collect(),
            ..figure(format!("{} {what}", found.count))
        };
        return (counted, None);
    }
    let query = STATE_QUERIES.iter().find(|query| query.name == name);
    match (query, &facts.cluster_wide) {
        (Some(query), Some(cluster)) => {
            let answer = (query.evaluate)(cluster, now);
            (figure(answer.summary), answer.gap)
        }
        _ => (
            figure("Only roles for the whole cluster see this.".to_owned()),
            None,
        ),
    }
}

impl TableRow for ControlAssessment {
    fn column_titles(wide: bool) -> Vec<&'static str> {
        let mut titles = vec!["CONTROL", "TITLE", "ANSWER", "GAPS"];
        titles.extend(wide.then_some("FIGURES"));
        titles
    }

    fn cells(&self, wide: bool) -> Vec<String> {
        let mut cells = vec![
            self.control.clone(),
            self.title.clone(),
            self.answer.name().to_owned(),
            self.gaps.join("\n"),
        ];
        if wide {
            let query_results: Vec<_> = self
                .query_results
                .iter()
                .map(|one| one.summary.as_str())
                .collect();
            cells.push(query_results.join("\n"));
        }
        cells
    }
}
