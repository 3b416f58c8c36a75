//! Verifies reports that a test log sealed, and modified copies of them.
#![allow(clippy::unwrap_used, reason = "tests")]

use mintmark_tlog::note::NoteSigner;
use mintmark_tlog::{Checkpoint, Frontier};
use prost::Message as _;

use super::super::document::{ControlAssessment, ControlStatus, QueryResult};
use super::super::{html, seal};
use super::*;

const ORIGIN: &str = "example.org/audit/1";

fn signer() -> NoteSigner {
    NoteSigner::from_seed(ORIGIN, &[7; 32]).unwrap()
}

fn leaf(index: u64, action: &str, subject: &str) -> Vec<u8> {
    let leaf = Leaf {
        version: 1,
        index,
        time_ms: 1_800_000_000_000,
        actor: "local".into(),
        action: action.into(),
        subject: subject.into(),
        decision: "accepted".into(),
        ..Leaf::default()
    };
    leaf.encode_to_vec()
}

/// The proof of the last leaf in a log of one or two.
fn prove(leaves: &[Vec<u8>]) -> OfflineProof {
    let mut tree = Frontier::new();
    for leaf in leaves {
        tree.push(leaf_hash(leaf));
    }
    let checkpoint = Checkpoint {
        origin: ORIGIN.into(),
        size: tree.size(),
        root: tree.root(),
    };
    let (last, before) = leaves.split_last().unwrap();
    OfflineProof {
        extra: last.clone(),
        index: tree.size() - 1,
        hashes: before.iter().map(|leaf| leaf_hash(leaf)).collect(),
        checkpoint: signer().sign(&checkpoint.to_text()).unwrap().to_string(),
    }
}

/// A report with one sample, in one of the forms.
fn sealed(is_page: bool, subject: &str) -> String {
    let form = if is_page { seal::HTML } else { seal::JSON };
    let sample = leaf(0, "operator.suspend", subject);
    let proof = prove(std::slice::from_ref(&sample));
    let decoded = read_leaf_at(0, &sample).unwrap();
    let control = ControlAssessment {
        control: "CC6.1".into(),
        previous_edition_id: String::new(),
        title: "Access".into(),
        answer: ControlStatus::Evidenced,
        product_behavior: vec!["a".into()],
        query_results: vec![QueryResult {
            query: "q".into(),
            summary: "1 a".into(),
            definition: "b".into(),
            count: Some(1),
            leaves: vec![0],
        }],
        gaps: Vec::new(),
        out_of_scope: Vec::new(),
    };
    let report = Report {
        format: FORMAT.into(),
        framework: "soc2".into(),
        title: "SOC 2".into(),
        trust_domain: "example.org".into(),
        since: "2027-01-01T00:00:00Z".into(),
        until: "2027-04-01T00:00:00Z".into(),
        made_at: "2027-04-01T00:00:00Z".into(),
        made_by: "local".into(),
        scope: "the whole cluster".into(),
        leaves: 1,
        controls: vec![control],
        samples: vec![SampleLeaf::new(&decoded, &proof.hashes)],
        log_origin: ORIGIN.into(),
        vkey: signer().verifier().to_string(),
        checkpoint: proof.checkpoint,
        ..Report::default()
    };
    let document = match is_page {
        true => html::to_html(&report).unwrap(),
        false => report.to_json().unwrap(),
    };
    let content = form.strip_document_end(&document);
    let record = leaf(1, "report.create", &leaf_subject("soc2", content));
    form.embed_proof(content, &prove(&[sample, record]))
        .unwrap()
        + "\n"
}

#[test]
fn only_a_development_cluster_is_marked_on_every_printed_page() {
    for development in [false, true] {
        let report = Report {
            development: Some(development),
            ..Report::default()
        };
        let page = html::to_html(&report).unwrap();
        assert_eq!(page.contains("@top-center"), development);
    }
}

fn verified(text: &str) -> Result<VerifiedReport, String> {
    verify_report(text, signer().verifier())
}

#[test]
fn a_report_verifies_with_nothing_but_the_key_and_one_changed_character_fails() {
    for is_page in [false, true] {
        let text = sealed(is_page, "operator/1");
        let VerifiedReport { report, record } = verified(&text).unwrap();
        assert_eq!((record.index, report.samples.len()), (1, 1));
        assert!(is_report(text.as_bytes()));
        let other = NoteSigner::from_seed(ORIGIN, &[8; 32]).unwrap();
        assert!(verify_report(&text, other.verifier()).is_err());
        // Each character in turn takes long in a test build: every seventh, and all of the proof.
        let proof = text.rfind("proof").unwrap();
        let places = text
            .char_indices()
            .filter(|(at, _)| at % 7 == 0 || *at >= proof);
        for (at, old) in places {
            let new = if old == 'x' { 'y' } else { 'x' };
            let mut changed = text.clone();
            changed.replace_range(at..at + old.len_utf8(), new.encode_utf8(&mut [0; 4]));
            assert!(verified(&changed).is_err(), "{at}: {old:?} of {text}");
        }
    }
}

#[test]
fn a_report_survives_changed_line_endings_and_names_cannot_become_markup() {
    let text = sealed(true, "</script><script>alert(1)</script>");
    assert!(!text.contains("<script>alert"), "{text}");
    assert!(verified(&text).is_ok());
    assert!(verified(&text.replace('\n', "\r\n")).is_ok());
    assert!(verified(text.trim_end()).is_ok());
    assert!(verified(&text.replace('\n', " ")).is_err());
}
