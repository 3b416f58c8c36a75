#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use super::*;

fn line(index: u64, action: &str, subject: &str) -> String {
    format!(
        r#"{{"version":1,"index":{index},"log_index":1,"time":"2027-01-15T08:00:0{index}Z","actor":"local","action":"{action}","subject":"{subject}","decision":"accepted"}}"#
    )
}

fn known(index: u64, action: &str, subject: &str) -> KnownLeaf {
    KnownLeaf {
        time: format!("2027-01-15T08:00:0{index}Z").parse().unwrap(),
        action: action.to_owned(),
        subject: subject.to_owned(),
    }
}

fn told(lines: &[String], known: u64) -> Result<LostPeriod, LogCopyError> {
    read_log_copy(lines.join("\n").as_bytes(), known, &BTreeMap::new())
}

/// Action and subject of everything that is denied again.
fn denied(lines: &[String]) -> Vec<(String, String)> {
    let denials = told(lines, 0).unwrap().denials(|_, _| true).unwrap();
    let denials = denials.into_iter().map(|one| (one.action, one.subject));
    denials.collect()
}

#[test]
fn denials_after_the_back_up_are_taken_and_nothing_else() {
    let lines = [
        line(0, "agent.ban", "known"),
        line(1, "entry.create", "new"),
        line(2, "agent.ban", "lost"),
        line(2, "agent.ban", "lost"),
        line(3, "authority.taint", "ca").replace("accepted", "denied"),
    ];
    let told = told(&lines, 1).unwrap();
    let denials = told.denials(|_, _| true).unwrap();
    assert_eq!(denials.len(), 1);
    assert_eq!(denials[0].subject, "lost");
    assert_eq!(told.until.unwrap().to_string(), "2027-01-15T08:00:03Z");
}

#[test]
fn of_everything_only_what_came_last_counts() {
    let lines = [
        line(0, "operator.suspend", "operator/a"),
        line(1, "operator.suspend", "operator/b"),
        line(2, "operator.resume", "operator/a"),
        line(3, "entry.delete", "moved"),
        line(4, "entry.create", "moved"),
        line(5, "entry.create", "new"),
        line(6, "entry.delete", "new"),
        line(7, "key.rotate", "key/c"),
        line(8, "key.revoke", "key/c"),
        line(9, "entry.delete", "over").replace("accepted\"", "accepted\",\"reason\":\"expired\""),
    ];
    let expected = [
        ("operator.suspend", "operator/b"),
        ("entry.update", "moved"),
        ("key.revoke", "key/c"),
    ];
    let expected = expected.map(|(action, subject)| (action.to_owned(), subject.to_owned()));
    assert_eq!(denied(&lines), expected);
}

#[test]
fn a_kind_can_be_left_out_from_a_time_on() {
    let lines = [
        line(0, "entry.delete", "a"),
        line(1, "agent.ban", "b"),
        line(2, "entry.delete", "c"),
        line(3, "agent.ban", "d"),
    ];
    let told = told(&lines, 0).unwrap();
    let since: Timestamp = "2027-01-15T08:00:01Z".parse().unwrap();
    let wanted = |kind, at| kind != DenialKind::EntryDeletions || at < since;
    let left: Vec<_> = told
        .denials(wanted)
        .unwrap()
        .into_iter()
        .map(|one| one.subject)
        .collect();
    assert_eq!(left, ["a", "b", "d"]);
}

#[tokio::test]
async fn a_log_is_the_same_where_one_side_has_erased_a_leaf() {
    let copy = [
        line(0, "agent.ban", "a"),
        line(1, "agent.ban", ""),
        line(2, LOST_LEAF_ACTION, ""),
        line(3, "agent.ban", "d"),
        line(4, "agent.ban", "e"),
    ];
    let own = async |index: u64| {
        let subject = ["", "b", "c", "other"].get(index as usize);
        Ok::<_, LogCopyError>(subject.map(|subject| known(index, "agent.ban", subject)))
    };
    let told = read_log_copy_after_fork(copy.join("\n").as_bytes(), 0, own)
        .await
        .unwrap();
    let denials = told.denials(|_, _| true).unwrap();
    let subjects: Vec<_> = denials.iter().map(|one| one.subject.as_str()).collect();
    assert_eq!(subjects, ["d", "e"]);
}

#[test]
fn a_copy_of_another_cluster_is_told_from_that_of_the_back_up() {
    let lines = [line(0, "agent.ban", "a"), line(1, "agent.ban", "b")];
    let copy = lines.join("\n");
    let compared = |known: KnownLeaf| {
        let last = BTreeMap::from([(1, known)]);
        read_log_copy(copy.as_bytes(), 2, &last).map(|told| told.overlaps_known_log)
    };
    assert_eq!(compared(known(1, "agent.ban", "b")), Ok(true));
    assert_eq!(compared(known(1, "agent.ban", "hidden:0a")), Ok(true));
    let other = known(1, "agent.ban", "c");
    assert_eq!(compared(other), Err(LogCopyError::LogMismatch { leaf: 1 }));
    let told = read_log_copy(copy.as_bytes(), 0, &BTreeMap::new()).unwrap();
    assert!(!told.overlaps_known_log, "nothing was compared");
}

#[test]
fn a_copy_that_cannot_tell_is_refused() {
    let of = |indexes: &[u64], known| {
        let lines = indexes.iter().map(|index| line(*index, "agent.ban", "a"));
        told(&lines.collect::<Vec<_>>(), known).err()
    };
    assert_eq!(of(&[0, 1], 2), None, "it ends where the backup does");
    assert_eq!(
        of(&[0], 2),
        Some(LogCopyError::TooOld {
            last_leaf: 0,
            known_leaf_count: 2
        })
    );
    assert_eq!(
        of(&[1, 3], 1),
        Some(LogCopyError::Gap {
            first_missing_leaf: 2
        })
    );
    assert_eq!(
        of(&[], 0),
        Some(LogCopyError::TooOld {
            last_leaf: 0,
            known_leaf_count: 0
        })
    );
    let rubbish = told(&["rubbish".to_owned()], 0);
    assert!(matches!(
        rubbish,
        Err(LogCopyError::InvalidLine { line: 1, .. })
    ));
}

#[test]
fn a_denial_that_names_nobody_is_refused_unless_its_kind_is_left_out() {
    let of = |action: &str, subject: &str| {
        let told = told(&[line(0, action, subject)], 0).unwrap();
        let skipped = told.denials(|kind, _| kind != DenialKind::AgentBans);
        assert_eq!(skipped.is_ok(), action == "agent.ban", "{action}");
        told.denials(|_, _| true).unwrap_err()
    };
    assert!(matches!(
        of("agent.ban", ""),
        LogCopyError::ErasedLeaf { leaf: 0, .. }
    ));
    assert!(matches!(
        of(LOST_LEAF_ACTION, ""),
        LogCopyError::ErasedLeaf { leaf: 0, .. }
    ));
    assert!(matches!(
        of("agent.ban", "hidden:0a"),
        LogCopyError::RedactedLeaf { leaf: 0, .. }
    ));
    // These events are harmless even if their subjects are redacted or missing.
    let harmless = [
        line(0, "x509.issue", "hidden:0a"),
        line(1, "entry.create", ""),
    ];
    assert!(denied(&harmless).is_empty());
    // The entry may have been moved.
    assert!(matches!(
        of("entry.update", ""),
        LogCopyError::ErasedLeaf { leaf: 0, .. }
    ));
}

#[test]
fn a_copy_shows_the_epochs_of_earlier_restores() {
    let lines = [
        line(0, "cluster.epoch", "epoch/2"),
        line(1, "cluster.epoch", "epoch/3"),
    ];
    assert_eq!(told(&lines, 1).unwrap().last_epoch, 3);
    assert_eq!(told(&lines, 2).unwrap().last_epoch, 0);
}

#[test]
fn an_event_that_was_exported_only_in_part_is_refused() {
    let leaf = Leaf {
        newer_encoding: vec![1],
        ..Leaf::default()
    };
    let document = LeafDocument::from(leaf);
    let refused = told(&[serde_json::to_string(&document).unwrap()], 0).unwrap_err();
    assert!(refused.to_string().contains("only part"), "{refused}");
}
