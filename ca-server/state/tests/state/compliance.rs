//! Reports, reviews, incidents, and the actions available to detection rules.

use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    ChangeIncident, ConfirmGrant, Finding, OpenIncident, PruneExpired, RecordFindings,
    RecordReport, Refusal, WithholdAccess,
};
use mintmark_proto::mintmark::state::v1::{Incident, IncidentDuty, Role};
use mintmark_state::testing::*;
use mintmark_state::{
    FORMAT_GRANTS, INCIDENT_NOTES_MAX, INCIDENTS_MAX, LOCKOUTS_MAX, State, report_leaf_subject,
};

const DAY: i64 = 24 * HOUR;

fn report(kind: &str) -> RecordReport {
    RecordReport {
        kind: kind.into(),
        sha256: vec![0xab; 32],
    }
}

fn incident(cluster: &TestCluster) -> Incident {
    Incident {
        text: "a key leaked".into(),
        aware_at_ms: cluster.now - HOUR,
        duties: vec![IncidentDuty {
            name: "gdpr".into(),
            due_at_ms: cluster.now + 71 * HOUR,
            done_at_ms: 0,
        }],
        ..Incident::default()
    }
}

fn open(incident: Incident) -> Body {
    Body::OpenIncident(OpenIncident {
        incident: Some(incident),
    })
}

fn change(number: u64, note: &str, done: &str, close: bool) -> Body {
    Body::ChangeIncident(ChangeIncident {
        number,
        note: note.into(),
        done_duty: done.into(),
        close,
    })
}

fn confirm(grant: u8, review_by_ms: i64) -> Body {
    Body::ConfirmGrant(ConfirmGrant {
        id: id_from_byte(grant),
        review_by_ms,
    })
}

fn findings(next_leaf: u64, count: usize) -> Body {
    let finding = Finding {
        rule: "many".into(),
        party: "local".into(),
    };
    Body::RecordFindings(RecordFindings {
        next_leaf,
        findings: vec![finding; count],
    })
}

fn withhold(operator: u8) -> Body {
    Body::WithholdAccess(WithholdAccess {
        operator_id: id_from_byte(operator),
        rule: "many".into(),
    })
}

/// The action, subject and reason of the last leaf.
fn last_leaf(cluster: &TestCluster) -> (String, String, String) {
    let leaf = decode_leaf(cluster.leaves.last().unwrap());
    (leaf.action, leaf.subject, leaf.reason)
}

fn decode_leaf(bytes: &[u8]) -> mintmark_proto::mintmark::audit::v1::Leaf {
    prost::Message::decode(bytes).unwrap()
}

#[test]
fn whoever_reads_a_scope_can_have_a_report_recorded() {
    let mut cluster = TestCluster::with_governance();
    let made = grant(1, &["group:acme"], Role::Developer, "/acme");
    cluster.accept(local_actor(), put_grant(made));
    let sign_in = cluster.sign_in(1, &["group:acme"]);
    cluster.accept(unidentified_actor(), sign_in);
    cluster.accept(operator_actor(1), Body::RecordReport(report("soc2")));
    let expected = format!("report/soc2/{}", "ab".repeat(32));
    assert_eq!(report_leaf_subject(&report("soc2")), expected);
    assert_eq!(last_leaf(&cluster).1, expected);
    for wrong in ["", "SOC 2", &"a".repeat(33)] {
        let body = Body::RecordReport(report(wrong));
        cluster.refuse(local_actor(), body, Refusal::Invalid);
    }
    let stranger = operator_actor(7);
    cluster.refuse(
        stranger,
        Body::RecordReport(report("soc2")),
        Refusal::OutOfRole,
    );
}

#[test]
fn a_confirmed_grant_stays_until_its_next_review_and_an_ended_one_stays_ended() {
    let mut cluster = TestCluster::with_governance();
    let mut made = grant(1, &["group:acme"], Role::Tenant, "/acme");
    made.review_by_ms = cluster.now + DAY;
    cluster.accept(local_actor(), put_grant(made));
    let id = id_from_byte(1).parse().unwrap();
    let is_live = |cluster: &TestCluster| {
        let grant = cluster.state.grant(&id);
        grant.is_some_and(|grant| grant.is_live(cluster.timestamp()))
    };
    cluster.sleep(DAY);
    assert!(!is_live(&cluster), "nobody has confirmed it");
    let next = cluster.now + 90 * DAY;
    cluster.accept(local_actor(), confirm(1, next));
    assert!(is_live(&cluster));
    assert_eq!(last_leaf(&cluster).0, "grant.confirm");
    // Taking time away is an update, which a restore repeats.
    let earlier = cluster.now + DAY;
    cluster.accept(local_actor(), confirm(1, earlier));
    assert_eq!(last_leaf(&cluster).0, "grant.update");
    let now = cluster.now;
    cluster.refuse(local_actor(), confirm(1, now), Refusal::Invalid);
    cluster.accept(local_actor(), end_grant(1));
    cluster.refuse(local_actor(), confirm(1, next), Refusal::NotFound);
    assert!(!is_live(&cluster));
}

#[test]
fn a_review_date_does_not_take_the_last_admin_away() {
    let mut cluster = TestCluster::with_governance();
    let sign_in = cluster.sign_in(1, &["group:admins"]);
    cluster.accept(unidentified_actor(), sign_in);
    let soon = cluster.now + DAY;
    cluster.refuse(operator_actor(1), confirm(0, soon), Refusal::LastAdmin);
    cluster.accept(local_actor(), confirm(0, soon));
}

#[test]
fn an_incident_keeps_its_deadlines_and_ends_once() {
    let mut cluster = TestCluster::with_governance();
    let made = incident(&cluster);
    cluster.accept(local_actor(), open(made.clone()));
    assert_eq!(last_leaf(&cluster).1, "incident/1");
    let duties: Vec<_> = cluster.state.pending_notification_duties().collect();
    assert_eq!(duties.len(), 1);
    cluster.accept(local_actor(), change(1, "told them", "gdpr", false));
    assert_eq!(
        last_leaf(&cluster),
        ("incident.notify".into(), "incident/1".into(), "gdpr".into())
    );
    assert_eq!(cluster.state.pending_notification_duties().count(), 0);
    cluster.refuse(
        local_actor(),
        change(1, "", "gdpr", false),
        Refusal::Conflict,
    );
    cluster.refuse(local_actor(), change(1, "", "", false), Refusal::Invalid);
    cluster.refuse(local_actor(), change(2, "a", "", false), Refusal::NotFound);
    cluster.accept(local_actor(), change(1, "over", "", true));
    cluster.refuse(local_actor(), change(1, "a", "", false), Refusal::Conflict);
    let kept = cluster.state.incidents().next().unwrap();
    assert_eq!((kept.notes.len(), kept.closed_at_ms), (2, cluster.now));
    let broken: [fn(&mut Incident); 6] = [
        |one| one.text.clear(),
        |one| one.text = "a\nb".into(),
        |one| one.aware_at_ms += 2 * HOUR,
        |one| one.aware_at_ms = 0,
        |one| one.duties[0].name = "other".into(),
        |one| one.duties[0].due_at_ms = one.aware_at_ms,
    ];
    for damage in broken {
        let mut wrong = made.clone();
        damage(&mut wrong);
        cluster.refuse(local_actor(), open(wrong), Refusal::Invalid);
    }
}

#[test]
fn a_duty_outlives_its_incident_from_format_7() {
    let closed_with_duty = |format| {
        let mut cluster = crate::privilege::governed(format);
        let made = incident(&cluster);
        cluster.accept(local_actor(), open(made));
        cluster.accept(local_actor(), change(1, "", "", true));
        cluster
    };
    let pending = |cluster: &TestCluster| cluster.state.pending_notification_duties().count();
    let done = || change(1, "sent", "gdpr", false);

    let mut cluster = closed_with_duty(5);
    assert_eq!(pending(&cluster), 0);
    cluster.refuse(local_actor(), done(), Refusal::Conflict);

    let mut cluster = closed_with_duty(7);
    assert_eq!(pending(&cluster), 1);
    let close_again = change(1, "", "gdpr", true);
    cluster.refuse(local_actor(), close_again, Refusal::Conflict);
    cluster.accept(local_actor(), done());
    assert_eq!(last_leaf(&cluster).0, "incident.notify");
    assert_eq!(pending(&cluster), 0);

    // The alert ends a week after the deadline, but the duty can still be completed.
    let mut cluster = closed_with_duty(7);
    cluster.sleep(11 * DAY);
    cluster.accept(local_actor(), Body::RecordReport(report("soc2")));
    assert_eq!(pending(&cluster), 0);
    cluster.accept(local_actor(), done());
}

#[test]
fn a_full_list_drops_incidents_with_open_duties_last_from_format_7() {
    for (format, dropped) in [(5, 1), (7, 2)] {
        let mut cluster = crate::privilege::governed(format);
        let made = incident(&cluster);
        for _ in 0..INCIDENTS_MAX {
            cluster.accept(local_actor(), open(made.clone()));
        }
        cluster.accept(local_actor(), change(1, "", "", true));
        cluster.accept(local_actor(), change(2, "", "gdpr", true));
        cluster.accept(local_actor(), open(made));
        assert!(cluster.state.incidents().all(|one| one.number != dropped));
    }
}

#[test]
fn incidents_are_bounded_and_only_closed_ones_go() {
    let mut cluster = TestCluster::with_governance();
    let made = incident(&cluster);
    for _ in 0..INCIDENTS_MAX {
        cluster.accept(local_actor(), open(made.clone()));
    }
    cluster.refuse(local_actor(), open(made.clone()), Refusal::Limit);
    cluster.accept(local_actor(), change(5, "over", "", true));
    cluster.accept(local_actor(), open(made));
    assert!(cluster.state.incidents().all(|one| one.number != 5));
    assert_eq!(cluster.state.incidents().len(), INCIDENTS_MAX);
    for _ in 0..INCIDENT_NOTES_MAX {
        cluster.accept(local_actor(), change(1, "a", "", false));
    }
    cluster.refuse(local_actor(), change(1, "a", "", false), Refusal::Limit);
}

#[test]
fn findings_are_recorded_once_whoever_leads() {
    let mut cluster = TestCluster::with_governance();
    let size = cluster.state.audit_size();
    let before = cluster.state.detection_next_leaf();
    assert!(before > 0, "rules begin with what is new after an upgrade");
    cluster.accept(server_actor(1), findings(size, 2));
    assert_eq!(
        last_leaf(&cluster),
        ("detection.find".into(), "local".into(), "many".into())
    );
    cluster.refuse(server_actor(1), findings(size, 2), Refusal::Invalid);
    cluster.refuse(server_actor(1), findings(size + 9, 0), Refusal::Invalid);
    assert_eq!(cluster.state.detection_next_leaf(), size);
}

#[test]
fn a_rule_keeps_an_operator_out_for_an_hour_and_at_most_three() {
    let mut cluster = TestCluster::with_governance();
    for operator in 1..=4 {
        let sign_in = cluster.sign_in(operator, &["group:admins"]);
        cluster.accept(unidentified_actor(), sign_in);
    }
    let create = |name: &str| {
        let made = grant(9, &[&format!("group:{name}")], Role::Auditor, "/");
        put_grant(made)
    };
    cluster.accept(operator_actor(1), create("a"));
    cluster.accept(server_actor(1), withhold(1));
    assert_eq!(last_leaf(&cluster).0, "operator.withhold");
    cluster.refuse(operator_actor(1), create("b"), Refusal::OutOfRole);
    let sign_in = |cluster: &TestCluster| cluster.sign_in(1, &["group:admins"]);
    let again = sign_in(&cluster);
    cluster.refuse(unidentified_actor(), again, Refusal::Suspended);
    // The withdrawal survives a snapshot.
    let restored = State::decode(&cluster.state.encode()).unwrap();
    assert!(restored == cluster.state);

    // A false alarm must not become the outage.
    for operator in 2..=LOCKOUTS_MAX as u8 {
        cluster.accept(server_actor(1), withhold(operator));
    }
    cluster.refuse(server_actor(1), withhold(4), Refusal::Limit);
    cluster.accept(operator_actor(4), set_suspended(1, false));
    cluster.sleep(1_000);
    let again = sign_in(&cluster);
    cluster.accept(unidentified_actor(), again);
    cluster.refuse(server_actor(1), withhold(4), Refusal::Limit);

    cluster.sleep(HOUR);
    let back = cluster.sign_in(2, &["group:admins"]);
    cluster.accept(unidentified_actor(), back);
    cluster.accept(server_actor(1), Body::PruneExpired(PruneExpired {}));
    cluster.accept(server_actor(1), withhold(4));
}

#[test]
fn nothing_of_this_happens_before_the_format_that_has_it() {
    let mut cluster = TestCluster::with_authorities();
    let format = FORMAT_GRANTS;
    let raise = mintmark_proto::mintmark::raft::v1::RaiseFormat { format };
    cluster.accept(server_actor(1), Body::RaiseFormat(raise));
    let size = cluster.state.audit_size();
    let made = incident(&cluster);
    for body in [
        Body::RecordReport(report("soc2")),
        confirm(1, i64::MAX),
        open(made),
        change(1, "a", "", false),
        findings(size, 0),
        withhold(1),
    ] {
        cluster.refuse(local_actor(), body, Refusal::Format);
    }
}
