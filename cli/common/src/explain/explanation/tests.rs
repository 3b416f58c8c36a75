use super::*;

#[test]
fn an_explanation_has_ten_lines_however_many_entries_there_are() {
    let id = |number: usize| format!("spiffe://example.org/{number}");
    let near = |number: usize| NearMatchEntry {
        entry_id: number.to_string(),
        spiffe_id: id(number),
        missing: vec!["unix:path:/x".to_owned()],
    };
    let registered = |number: usize| RegisteredEntry {
        unavailable_nodes: Vec::new(),
        entry_id: number.to_string(),
        spiffe_id: id(number),
        parent_id: "spiffe://example.org/node".to_owned(),
        selectors: Vec::new(),
        missing: Vec::new(),
        agents: Vec::new(),
    };
    let selectors = [
        "gid:1",
        "group:a",
        "path:/x",
        "sha256:00",
        "uid:1",
        "user:a",
    ];
    let explanation = Explanation {
        selectors: selectors.map(|one| format!("unix:{one}")).to_vec(),
        near: (0..10).map(near).collect(),
        registered: (0..20).map(registered).collect(),
        ..Explanation::default()
    };
    let fields = explanation.summary_fields();
    let text: Vec<&str> = fields
        .iter()
        .flat_map(|(_, text)| text.split('\n'))
        .collect();
    assert!(text.len() <= 10, "{text:?}");
    assert!(
        text.contains(&"unix:gid:1  unix:group:a  unix:path:/x"),
        "{text:?}"
    );
    let last = text.last().unwrap();
    assert!(
        last.contains("/10 below") && last.contains("9 more"),
        "{last}"
    );
}

#[test]
fn selectors_without_a_machine_say_what_is_missing_or_who_serves_it() {
    let registered = |missing: &[&str], agents: &[&str]| RegisteredEntry {
        unavailable_nodes: Vec::new(),
        entry_id: "e".to_owned(),
        spiffe_id: "spiffe://example.org/web".to_owned(),
        parent_id: "spiffe://example.org/node".to_owned(),
        selectors: Vec::new(),
        missing: missing.iter().map(|one| (*one).to_owned()).collect(),
        agents: agents.iter().map(|one| (*one).to_owned()).collect(),
    };
    let verdict = |registered| {
        let explanation = Explanation {
            registered,
            ..Explanation::default()
        };
        explanation.verdict_anywhere()
    };
    let served = verdict(vec![
        registered(&["k8s:sa:web"], &["a"]),
        registered(&[], &["a", "b"]),
    ]);
    assert!(
        served.ends_with("gets spiffe://example.org/web, on 2 machines"),
        "{served}"
    );
    let unserved = verdict(vec![registered(&[], &[])]);
    assert!(
        unserved.contains("no attested node matches its parent"),
        "{unserved}"
    );
    let near = verdict(vec![registered(&["k8s:sa:web"], &["a"])]);
    assert!(near.ends_with("also needs k8s:sa:web"), "{near}");
    assert!(verdict(Vec::new()).starts_with("no entry matches"));
}

#[test]
fn all_selectors_that_a_process_misses_are_named() {
    let id = "spiffe://example.org/web";
    let missing = ["unix:path:/srv/web", "unix:user:web"].map(str::to_owned);
    let near = NearMatchEntry {
        entry_id: "e".to_owned(),
        spiffe_id: id.to_owned(),
        missing: missing.to_vec(),
    };
    let explanation = Explanation {
        server_asked: true,
        near: vec![near],
        ..Explanation::default()
    };
    assert_eq!(
        explanation.verdict(),
        format!("nothing matches; {id} is missing unix:path:/srv/web, unix:user:web")
    );
    let selector = |value: &str| state::Selector {
        kind: value.to_owned(),
        value: "1".to_owned(),
    };
    let entry = state::Entry {
        selectors: vec![selector("uid"), selector("gid")],
        ..Default::default()
    };
    let withheld = withheld(&entry, Timestamp::from_unix_secs(0)).unwrap();
    for told in ["unix:uid:1?", "unix:gid:1?"] {
        assert!(withheld.contains(told), "{withheld}");
    }
}

#[test]
fn an_entry_that_expired_or_is_for_stores_is_given_to_nobody() {
    let id = "spiffe://example.org/web";
    let entry = state::Entry {
        spiffe_id: id.to_owned(),
        ..Default::default()
    };
    let expires = state::Entry {
        expires_at_seconds: 100,
        ..entry.clone()
    };
    let stored = state::Entry {
        store_svid: true,
        ..entry.clone()
    };
    let cases = [
        (&entry, 100, "this node serves"),
        (&expires, 99, "this node serves"),
        (&expires, 100, "any workload: its entry expired"),
        (&stored, 99, "any workload: its entry is for SVID stores"),
    ];
    for (entry, now, expected) in cases {
        let mut explanation = Explanation::default();
        let local = agent::ExplainResponse {
            matches: vec![agent::Match {
                entry: Some(entry.clone()),
                ..Default::default()
            }],
            ..Default::default()
        };
        explanation.merge_agent_response(&local, Timestamp::from_unix_secs(now));
        let verdict = explanation.verdict();
        assert!(verdict.contains(expected), "{verdict}");
    }
}

#[test]
fn an_unused_shared_entry_is_not_reported_as_missing_its_svid() {
    let found = agent::Match {
        entry: Some(state::Entry::default()),
        issued_on_first_use: true,
        ..agent::Match::default()
    };
    let response = agent::ExplainResponse {
        matches: vec![found],
        ..agent::ExplainResponse::default()
    };
    let mut explanation = Explanation::default();
    explanation.merge_agent_response(&response, Timestamp::UNIX_EPOCH);
    for fields in [explanation.summary_fields(), explanation.fields()] {
        let text = format!("{fields:?}");
        assert!(text.contains("on first use"), "{text}");
        assert!(!text.contains("no SVID"), "{text}");
    }
}

#[test]
fn the_verdict_says_when_the_server_stopped_early() {
    for truncated in [false, true] {
        let response = cluster::ExplainEntriesResponse {
            matches: Vec::new(),
            truncated,
        };
        let located = cluster::LocateAgentsResponse::default();
        let verdict = Explanation::for_any_machine(&[], &response, &located).verdict;
        assert_eq!(verdict.contains("10,000 entries"), truncated, "{verdict}");
    }
}
