//! The service on a server in memory, and the job that runs detection rules there.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::sync::Arc;
use std::time::Duration;

use mintmark_audit::detection::DetectionJob;
use mintmark_events::detection::rule::parse_rules;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::compliance::v1::compliance_server::Compliance as _;
use mintmark_proto::mintmark::raft::v1::RaiseFormat;
use mintmark_runtime::task::Tasks;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use mintmark_state::FORMAT_NEWEST;
use prost::Message as _;

use super::*;
use crate::testing::{START_TIME, TestServer, local_request};

async fn server() -> TestServer {
    let server = TestServer::new().await;
    let format = FORMAT_NEWEST;
    let raise = command::Body::RaiseFormat(RaiseFormat { format });
    server.apply(raise).await;
    server
}

#[tokio::test(start_paused = true)]
async fn a_report_is_answered_with_its_leaf() {
    let server = server().await;
    let service = server.services.compliance.clone();
    let asked = wire::RecordReportRequest {
        kind: "gdpr".into(),
        sha256: vec![1; 32],
    };
    let answer = service.record_report(local_request(asked)).await.unwrap();
    let answer = answer.into_inner();
    let leaf = Leaf::decode(answer.leaf.as_slice()).unwrap();
    assert_eq!(
        (leaf.index, leaf.action.as_str()),
        (answer.leaf_index, "report.create")
    );
}

#[tokio::test(start_paused = true)]
async fn an_incident_is_answered_as_it_stands() {
    let server = server().await;
    let service = server.services.compliance.clone();
    let incident = Some(Incident {
        text: "a key leaked".into(),
        aware_at_ms: START_TIME.unix_millis(),
        ..Incident::default()
    });
    let asked = wire::OpenIncidentRequest { incident };
    let opened = service.open_incident(local_request(asked)).await.unwrap();
    let number = opened.into_inner().number;
    let asked = wire::ChangeIncidentRequest {
        number,
        note: "revoked".into(),
        ..wire::ChangeIncidentRequest::default()
    };
    let changed = service.change_incident(local_request(asked)).await.unwrap();
    assert_eq!(changed.into_inner().notes.len(), 1);
    let asked = wire::ListIncidentsRequest { number: 0 };
    let listed = service.list_incidents(local_request(asked)).await.unwrap();
    assert_eq!(listed.into_inner().incidents.len(), 1);
}

const RULE: &str = "\
title: Incident
name: incident
detection: {selection: {action: incident.open}, condition: selection}
fields: [subject]
";

#[tokio::test(start_paused = true)]
async fn the_leader_records_what_a_rule_finds_once() {
    let server = server().await;
    let context = &server;
    let service = context.services.compliance.clone();
    let incident = Some(Incident {
        text: "a key leaked".into(),
        aware_at_ms: START_TIME.unix_millis(),
        ..Incident::default()
    });
    let asked = wire::OpenIncidentRequest { incident };
    service.open_incident(local_request(asked)).await.unwrap();
    let found = || {
        let leaves = context.audit.reader().leaves;
        async move {
            let read = leaves
                .read(0, leaves.head().size, usize::MAX)
                .await
                .unwrap();
            let leaves = read.iter().map(|leaf| Leaf::decode(&**leaf).unwrap());
            leaves
                .filter(|leaf| leaf.action == "detection.find")
                .count()
        }
    };
    // The next leader resumes where this one stopped.
    let tasks = Tasks::new();
    for _ in 0..2 {
        let job = DetectionJob {
            consensus: context.consensus.clone(),
            leaves: Arc::clone(&context.audit.reader().leaves),
            rules: parse_rules("a.yaml", RULE.as_bytes()).unwrap(),
            metrics: context.metrics.detection.clone(),
        };
        let token = context.serving.cancellation_token().child_token();
        let schedule =
            PeriodicSchedule::new(Duration::from_secs(1), LoopWaker::new(), token.clone());
        tasks.spawn("detection", job.run(schedule));
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(found().await, 1);
        token.cancel();
    }
    let metrics = context.metrics.registry().open_metrics_text().unwrap();
    let name =
        "mintmark_detection_last_finding_timestamp_seconds{rule=\"incident\",level=\"medium\"}";
    assert!(metrics.contains(name), "{metrics}");
}
