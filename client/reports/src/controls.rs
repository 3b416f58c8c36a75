//! The controls of each framework, from `controls.toml`.
//!
//! The file is embedded in the binary, and a test checks its references.

use std::collections::BTreeMap;

use mintmark_client::failure::Failure;
use mintmark_proto::code;
use serde::Deserialize;

use super::state_queries::Feature;

const CONTROLS: &str = include_str!("controls.toml");

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ControlFile {
    topic: BTreeMap<String, ControlTopic>,
    framework: BTreeMap<String, FrameworkTable>,
}

/// Describes the product's behaviour for a topic, the queries that provide evidence of it, and what is out of scope.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ControlTopic {
    pub statements: Vec<Statement>,
    pub evidence_queries: Vec<String>,
    pub out_of_scope: String,
}

/// A description of the product's behaviour.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Statement {
    pub text: String,
    /// The statement is included only if the cluster uses this feature.
    pub requires: Option<Feature>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct FrameworkTable {
    title: String,
    control: Vec<ControlEntry>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ControlEntry {
    id: String,
    #[serde(default)]
    previous_edition_id: String,
    title: String,
    #[serde(default)]
    topics: Vec<String>,
    #[serde(default)]
    out_of_scope: String,
}

/// A control and its topics.
#[derive(Debug, Clone)]
pub struct Control {
    pub id: String,
    /// The control's ID in the previous edition of the framework.
    pub previous_edition_id: String,
    pub title: String,
    pub topics: Vec<ControlTopic>,
    pub out_of_scope: String,
}

/// A compliance framework.
#[derive(Debug, Clone)]
pub struct Framework {
    /// The name used on the command line.
    pub kind: String,
    pub title: String,
    pub controls: Vec<Control>,
}

pub fn load_framework(kind: &str) -> Result<Framework, Failure> {
    let wrong = |why: String| {
        Failure::new(
            code::ENCODING_FAILED,
            "the built-in list of controls is invalid",
        )
        .with_reason(why)
    };
    let file: ControlFile = toml::from_str(CONTROLS).map_err(|e| wrong(e.to_string()))?;
    let table = file.framework.get(kind);
    let table = table.ok_or_else(|| wrong(format!("unknown framework {kind}")))?;
    let control = |entry: &ControlEntry| {
        let topics = entry.topics.iter().map(|name| {
            let topic = file.topic.get(name).cloned();
            topic.ok_or_else(|| wrong(format!("unknown topic {name}")))
        });
        Ok(Control {
            id: entry.id.clone(),
            previous_edition_id: entry.previous_edition_id.clone(),
            title: entry.title.clone(),
            topics: topics.collect::<Result<_, Failure>>()?,
            out_of_scope: entry.out_of_scope.clone(),
        })
    };
    Ok(Framework {
        kind: kind.to_owned(),
        title: table.title.clone(),
        controls: table
            .control
            .iter()
            .map(control)
            .collect::<Result<_, Failure>>()?,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use std::collections::BTreeSet;

    use super::super::leaf_queries::LEAF_QUERIES;
    use super::super::state_queries::STATE_QUERIES;
    use super::*;

    #[test]
    fn every_control_has_known_queries_or_is_out_of_scope() {
        let file: ControlFile = toml::from_str(CONTROLS).unwrap();
        let mut ids = BTreeSet::new();
        let mut topics = BTreeSet::new();
        for kind in file.framework.keys() {
            for control in load_framework(kind).unwrap().controls {
                assert!(
                    ids.insert((kind.clone(), control.id.clone())),
                    "{}",
                    control.id
                );
                let is_answered = !control.topics.is_empty() || !control.out_of_scope.is_empty();
                assert!(is_answered, "{kind} {}", control.id);
            }
            let table = file.framework.get(kind).unwrap();
            topics.extend(table.control.iter().flat_map(|one| one.topics.clone()));
        }
        let all: BTreeSet<String> = file.topic.keys().cloned().collect();
        assert_eq!(topics, all, "each topic is used");
        let used = file
            .topic
            .values()
            .flat_map(|topic| &topic.evidence_queries);
        let used: BTreeSet<&str> = used.map(String::as_str).collect();
        let leaves = LEAF_QUERIES.iter().map(|query| query.name);
        let known: BTreeSet<&str> = leaves
            .chain(STATE_QUERIES.iter().map(|one| one.name))
            .collect();
        assert_eq!(used, known, "each query is used, and there are no others");
    }
}
