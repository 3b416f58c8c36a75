//! Collects the evidence for a framework's controls from the cluster's state and audit log.

use std::collections::BTreeMap;
use std::ops::Range;

use mintmark_client::BoxFuture;
use mintmark_client::failure::Failure;
use mintmark_identity::clock::Timestamp;
use mintmark_verifier::search::read_leaves_between;
use tonic::transport::Channel;

use super::access::{list_access, operator_names};
use super::controls::{Control, Statement, load_framework};
use super::coverage::LogHistory;
use super::document::{ControlAssessment, ControlStatus, FORMAT, QueryResult, Report};
use super::facts::ClusterFacts;
use super::leaf_queries::LeafCounts;
use super::log_proofs::LogProver;
use super::state_queries::STATE_QUERIES;
use super::{html, seal};

pub const DEVELOPMENT_WARNING: &str =
    "This is a development cluster. It is not evidence about a production system.";

#[derive(Debug, Clone, Copy)]
pub enum FileFormat {
    Html,
    Json,
}

/// A report that has not been sealed yet and therefore contains no samples.
#[derive(Debug)]
pub struct Assessment {
    pub report: Report,
    counts: LeafCounts,
    prover: LogProver,
}

impl Assessment {
    /// Runs the queries of the framework `kind`, in one pass over the audit events of the period.
    pub fn run<'a>(
        kind: &'a str,
        period: Range<Timestamp>,
        now: Timestamp,
        channel: &'a Channel,
    ) -> BoxFuture<'a, Result<Self, Failure>> {
        Box::pin(async move {
            let framework = load_framework(kind)?;
            let facts = ClusterFacts::read(channel).await?;
            let mut counts = LeafCounts::new();
            let mut history = LogHistory::read(period.start, &facts, channel).await?;
            let gaps = read_leaves_between(period.clone(), channel, |leaf| {
                history.observe(&leaf);
                counts.observe(leaf);
                Ok(())
            })
            .await?;
            gaps.into_iter().for_each(|gap| history.exclude(gap));
            let prover = LogProver::connect(channel).await?;
            let cluster = facts.cluster_wide.as_ref();
            let development = cluster.map(|cluster| cluster.settings().development);
            let mut warnings = history.warnings(&period, now);
            if development == Some(true) {
                warnings.insert(0, DEVELOPMENT_WARNING.to_owned());
            }
            let covered = history.covered(&period, now);
            let has_log = covered.is_some();
            let assess = |control| ControlAssessment::new(control, &facts, &counts, has_log, now);
            let trust_domain = prover.origin().split('/').next().unwrap_or_default();
            let report = Report {
                format: FORMAT.to_owned(),
                framework: framework.kind,
                title: framework.title,
                trust_domain: trust_domain.to_owned(),
                development,
                covered,
                warnings,
                since: period.start.to_string(),
                until: period.end.to_string(),
                made_at: now.to_string(),
                made_by: facts.caller.clone(),
                scope: facts.describe_scope(),
                leaves: counts.leaves,
                access: cluster.map_or_else(Vec::new, |cluster| list_access(cluster, now)),
                names: names_in_report(&facts, &counts),
                controls: framework.controls.iter().map(assess).collect(),
                samples: Vec::new(),
                log_origin: prover.origin().to_owned(),
                vkey: prover.vkey().to_owned(),
                checkpoint: String::new(),
            };
            Ok(Self {
                report,
                counts,
                prover,
            })
        })
    }

    /// Adds the samples with their proofs, records the report in the audit log, and returns the sealed file.
    pub fn seal(mut self, format: FileFormat) -> BoxFuture<'static, Result<String, Failure>> {
        Box::pin(async move {
            let report = &mut self.report;
            report.samples = self.prover.prove(self.counts.samples()).await?;
            // Proof generation may have waited for a newer checkpoint.
            report.checkpoint = self.prover.checkpoint().to_owned();
            for result in report
                .controls
                .iter_mut()
                .flat_map(|control| &mut control.query_results)
            {
                let matches = self.counts.get(&result.query).into_iter();
                result.leaves = matches
                    .flat_map(|(_, found)| &found.samples)
                    .map(|leaf| leaf.index)
                    .collect();
            }
            let (document, embedding) = match format {
                FileFormat::Html => (html::to_html(report)?, seal::HTML),
                FileFormat::Json => (report.to_json()?, seal::JSON),
            };
            let content = embedding.strip_document_end(&document);
            let proof = self
                .prover
                .record_report(&report.framework, content)
                .await?;
            embedding.embed_proof(content, &proof)
        })
    }
}

/// Returns the names of the author and of the operators in the samples. All other names are omitted from the file.
fn names_in_report(facts: &ClusterFacts, counts: &LeafCounts) -> BTreeMap<String, String> {
    let cluster = facts.cluster_wide.as_ref();
    let mut known = cluster.map(operator_names).unwrap_or_default();
    if !facts.caller_name.is_empty() {
        known.insert(facts.caller.clone(), facts.caller_name.clone());
    }
    let parties = counts.samples();
    let parties = parties.flat_map(|leaf| [&leaf.actor, &leaf.subject]);
    parties
        .chain([&facts.caller])
        .filter_map(|id| {
            // The subject of an operator event is `operator/ID`, which is the suffix of the operator's SPIFFE ID.
            let name = match (id.starts_with("operator/"), cluster) {
                (true, Some(cluster)) => {
                    let domain = &cluster.status.trust_domain;
                    known.get(&format!("spiffe://{domain}/mintmark/{id}"))
                }
                _ => known.get(id),
            };
            Some((id.clone(), name?.clone()))
        })
        .collect()
}

impl ControlAssessment {
    fn new(
        control: &Control,
        facts: &ClusterFacts,
        counts: &LeafCounts,
        has_log: bool,
        now: Timestamp,
    ) -> Self {
        let (mut query_results, mut gaps) = (Vec::<QueryResult>::new(), Vec::new());
        if !has_log && !control.topics.is_empty() {
            gaps.push("There is no audit log for the requested period.".to_owned());
        }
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
        let applies = |statement: &&Statement| {
            let cluster = facts.cluster_wide.as_ref();
            let feature = statement.requires;
            feature.is_none_or(|feature| cluster.is_some_and(|one| feature.is_in_use(one)))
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
                .flat_map(|topic| &topic.statements)
                .filter(applies)
                .map(|statement| statement.text.clone())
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
    let figure = |summary: String, definition: &str| QueryResult {
        query: name.to_owned(),
        summary,
        definition: definition.to_owned(),
        count: None,
        leaves: Vec::new(),
    };
    if let Some((query, found)) = counts.get(name) {
        let counted = QueryResult {
            count: Some(found.count),
            ..figure(query.summarize(found.count), query.definition)
        };
        return (counted, None);
    }
    let query = STATE_QUERIES.iter().find(|query| query.name == name);
    let definition = query.map_or("", |query| query.definition);
    match (query, &facts.cluster_wide) {
        (Some(query), Some(cluster)) => {
            let answer = (query.evaluate)(cluster, now);
            (figure(answer.summary, definition), answer.gap)
        }
        _ => {
            let summary = "Not visible without a cluster-wide role".to_owned();
            (figure(summary, definition), None)
        }
    }
}
