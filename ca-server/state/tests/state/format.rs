//! Formats: the rules that apply before and after all servers are upgraded, and the refusals that
//! unauthenticated callers get without a log write.

use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::selector::{Selector, Selectors};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    AdmitServer, AttestNode, BanAgent, Command, CommandResult, CreateEntries, CreateJoinToken,
    EvictAgent, RaiseFormat, Reason, RecordResume, Refusal, UpdateEntries, update_entries,
};
use mintmark_proto::mintmark::state::v1::{Entry, JoinToken, Snapshot};
use mintmark_state::testing::*;
use mintmark_state::{
    FORMAT_FIRST, FORMAT_NEWEST, FORMAT_RELEASE_0_3, SnapshotError, State, is_known_command,
};
use prost::Message as _;

const AGENT: &str = "/spire/agent/test/a";

fn raise(format: u32) -> Body {
    Body::RaiseFormat(RaiseFormat { format })
}

#[test]
fn a_format_rises_once_and_stands_in_the_snapshot() {
    let mut cluster = TestCluster::with_authorities();
    let version = |state: &State| Snapshot::decode(&*state.encode()).unwrap().version;
    assert_eq!(cluster.state.format_version(), FORMAT_FIRST);
    assert_eq!(version(&cluster.state), 1, "what the first release reads");
    cluster.refuse(server_actor(1), raise(FORMAT_FIRST), Refusal::Conflict);
    cluster.accept(server_actor(1), raise(FORMAT_NEWEST));
    cluster.refuse(server_actor(1), raise(FORMAT_NEWEST), Refusal::Conflict);
    assert_eq!(version(&cluster.state), FORMAT_NEWEST);
    let restored = State::decode(&cluster.state.encode()).unwrap();
    assert_eq!(restored.format_version(), FORMAT_NEWEST);
    assert!(restored == cluster.state);
}

#[test]
fn what_only_a_newer_build_knows_is_neither_read_nor_applied() {
    let cluster = TestCluster::with_authorities();
    let newer = FORMAT_NEWEST + 1;
    assert!(is_known_command(
        &cluster.command(server_actor(1), raise(FORMAT_NEWEST))
    ));
    assert!(!is_known_command(
        &cluster.command(server_actor(1), raise(newer))
    ));
    let mut snapshot = Snapshot::decode(&*cluster.state.encode()).unwrap();
    snapshot.version = newer;
    let read = State::decode(&snapshot.encode_to_vec());
    assert!(matches!(read, Err(SnapshotError::UnsupportedVersion(found)) if found == newer));
}

/// `web` under `team`, which ends in a minute and is under the agent: directly, or as an alias of its node.
fn under_what_ends(parent: &str, with: &str) -> TestCluster {
    let mut cluster = TestCluster::with_authorities();
    let team = Entry {
        expires_at_seconds: (cluster.now + MINUTE) / 1000,
        ..entry("team", parent, "/team", &[with])
    };
    assert_eq!(cluster.create(team).refusal(), Refusal::Unspecified);
    cluster.create(entry("web", "/team", "/web", &["unix:uid:1"]));
    cluster
}

#[test]
fn what_has_expired_leads_to_nothing_from_that_instant() {
    for (parent, with) in [(AGENT, "unix:uid:2"), ("/spire/server", "node:a")] {
        let mut cluster = under_what_ends(parent, with);
        let agent = test_spiffe_id(AGENT);
        let serves = |cluster: &TestCluster| {
            let now = cluster.timestamp();
            let entries = cluster.state.authorized_entries(&agent, now);
            let web = cluster.state.entry(&"web".parse().unwrap()).unwrap();
            let up = cluster.state.is_authorized(&agent, web, now);
            assert_eq!(entries.iter().any(|entry| entry.id == web.id), up);
            up
        };
        cluster.sleep(MINUTE - 1);
        assert!(serves(&cluster), "{parent}: a millisecond before");
        cluster.sleep(1);
        assert!(!serves(&cluster), "{parent}: it is not pruned yet");

        // Replicas of the first release would accept it: until all are upgraded, so does this one.
        let intent = cluster.entry_intent(AGENT, "web");
        assert_eq!(cluster.issue(intent).refusal(), Refusal::Unspecified);
        cluster.accept(server_actor(1), raise(FORMAT_NEWEST));
        let intent = cluster.entry_intent(AGENT, "web");
        assert_eq!(cluster.issue(intent).refusal(), Refusal::NotAuthorized);
    }
}

fn token(text: &str, alias: &str, expires_at_ms: i64) -> Body {
    Body::CreateJoinToken(CreateJoinToken {
        token: Some(JoinToken {
            token_sha256: sha256_of_text(text),
            expires_at_ms,
            alias_spiffe_id: alias.to_owned(),
            ..JoinToken::default()
        }),
        alias_entry: None,
    })
}

fn attest(cluster: &TestCluster, token: &str, key: &str) -> Body {
    let attest = cluster.attest(&token_agent(token), &[], key);
    Body::AttestNode(AttestNode {
        join_token_sha256: sha256_of_text(token),
        can_reattest: false,
        ..attest
    })
}

#[test]
fn what_apply_would_refuse_a_stranger_is_known_before() {
    let mut cluster = TestCluster::with_authorities();
    let ends = cluster.now + MINUTE;
    cluster.accept(local_actor(), token("good", "", ends));
    cluster.accept(
        local_actor(),
        token("server", &spiffe_id_text("/spire/server"), ends),
    );
    let admit = |token: &str| {
        Body::AdmitServer(AdmitServer {
            server: Some(mintmark_proto::mintmark::state::v1::Server {
                node_id: 0,
                ..server(0, "two")
            }),
            join_token_sha256: sha256_of_text(token),
            ..AdmitServer::default()
        })
    };
    let resume = |agent: &str, key: &str| {
        Body::RecordResume(RecordResume {
            agent_id: spiffe_id_text(agent),
            key_spki_sha256: sha256_of_text(key),
            new_key_spki_sha256: Vec::new(),
        })
    };
    let key = format!("{AGENT} key");
    let wanted = [
        (attest(&cluster, "good", "k"), Refusal::Unspecified),
        (attest(&cluster, "server", "k"), Refusal::TokenUnknown),
        (attest(&cluster, "made-up", "k"), Refusal::TokenUnknown),
        (admit("server"), Refusal::Unspecified),
        (admit("good"), Refusal::TokenUnknown),
        (admit("made-up"), Refusal::TokenUnknown),
        (resume(AGENT, &key), Refusal::Unspecified),
        (resume(AGENT, "another"), Refusal::NotAuthorized),
        (
            resume("/spire/agent/test/none", &key),
            Refusal::AgentNotAttested,
        ),
    ];
    for (body, refusal) in wanted {
        let foreseen =
            cluster
                .state
                .precheck_command(&unidentified_actor(), &body, cluster.timestamp());
        assert_eq!(foreseen.refusal(), refusal, "{body:?}");
        // A replica makes the same decision, with the same message.
        let command = cluster.command(unidentified_actor(), body);
        let applied = cluster.state.clone().apply(cluster.index + 1, &command);
        assert_eq!(applied.result.refusal(), refusal);
        assert_eq!(applied.result.detail, foreseen.detail);
    }
    cluster.sleep(MINUTE);
    let late = attest(&cluster, "good", "k");
    let foreseen =
        cluster
            .state
            .precheck_command(&unidentified_actor(), &late, cluster.timestamp());
    assert_eq!(foreseen.refusal(), Refusal::TokenUnknown);
}

#[test]
fn a_token_is_a_secret_until_it_is_used_or_over() {
    let mut cluster = TestCluster::with_authorities();
    let ends = cluster.now + MINUTE;
    cluster.accept(local_actor(), token("used", "", ends));
    cluster.accept(local_actor(), token("waits", "", ends));
    let is_secret = |cluster: &TestCluster, token: &str| {
        let agent = test_spiffe_id(&token_agent(token));
        cluster
            .state
            .has_unused_token_in_path(&agent, cluster.timestamp())
    };
    assert!(is_secret(&cluster, "used") && is_secret(&cluster, "waits"));
    let joins = attest(&cluster, "used", "k");
    cluster.accept(unidentified_actor(), joins);
    assert!(!is_secret(&cluster, "used") && is_secret(&cluster, "waits"));
    cluster.sleep(MINUTE);
    assert!(!is_secret(&cluster, "waits"));
    assert!(!is_secret(&cluster, "never-made"));
}

#[test]
fn an_agent_that_has_yet_to_join_is_named_by_the_hash_of_its_token() {
    let mut cluster = TestCluster::with_authorities();
    let ends = cluster.now + MINUTE;
    cluster.accept(local_actor(), token("waits", "", ends));
    let agent = token_agent("waits");
    let own = format!("spiffe_id:{}", spiffe_id_text(&agent));
    let wanted = [
        entry("web", &agent, "/web", &["unix:uid:1"]),
        entry("node", "/spire/server", "/node", &[&own, "a:1"]),
        entry("other", AGENT, "/other", &["unix:uid:1"]),
    ];
    let conceal = |cluster: &TestCluster, entry: &Entry| {
        let mut entry = RegistrationEntry::try_from(entry).unwrap();
        cluster.state.hide_join_tokens(&mut entry);
        Entry::from(&entry)
    };
    for entry in &wanted {
        assert_eq!(
            conceal(&cluster, entry),
            *entry,
            "the first release would keep it so"
        );
    }
    cluster.accept(server_actor(1), raise(FORMAT_NEWEST));
    for entry in &wanted {
        let concealed = conceal(&cluster, entry);
        assert!(!format!("{concealed:?}").contains("waits"), "{concealed:?}");
        assert_eq!(cluster.create(concealed).refusal(), Refusal::Unspecified);
    }
    let concealed_web = conceal(&cluster, &wanted[0]);
    // Made just before the agent joins, and applied just after.
    let late = conceal(&cluster, &entry("late", &agent, "/late", &["unix:uid:1"]));
    let joins = attest(&cluster, "waits", "k");
    cluster.accept(unidentified_actor(), joins);
    assert_eq!(cluster.create(late).refusal(), Refusal::Unspecified);
    for entry in &wanted {
        let now = cluster.state.entry(&entry.id.parse().unwrap()).unwrap();
        let now = Entry::from(now);
        assert_eq!(
            (&now.parent_id, &now.selectors),
            (&entry.parent_id, &entry.selectors)
        );
        let parent = SpiffeId::parse(&entry.parent_id).unwrap();
        assert_eq!(cluster.state.id_as_stored_in_entries(&parent), parent);
    }
    let serves = cluster
        .state
        .authorized_entries(&test_spiffe_id(&agent), cluster.timestamp());
    let serves: Vec<_> = serves.iter().map(|entry| entry.id.as_str()).collect();
    assert_eq!(serves, ["late", "web"]);

    // A file that was exported before the agent joined, applied when its token is long forgotten.
    cluster.now = ends + MINUTE;
    let again = RegistrationEntry::try_from(&concealed_web).unwrap();
    let update = update_entries::Update {
        expected_revision: 0,
        entry: Some(Entry::from(&again)),
    };
    cluster.accept(
        local_actor(),
        Body::UpdateEntries(UpdateEntries {
            updates: vec![update],
        }),
    );
    let web = cluster.state.entry(&"web".parse().unwrap()).unwrap();
    assert_eq!(web.parent_id, test_spiffe_id(&agent));

    // Once it is evicted, the entry is still found by either name, and is not made twice.
    let agent_id = spiffe_id_text(&agent);
    cluster.accept(local_actor(), Body::EvictAgent(EvictAgent { agent_id }));
    let web = cluster.state.entry(&"web".parse().unwrap()).unwrap();
    assert_eq!(
        web.parent_id,
        cluster
            .state
            .id_as_stored_in_entries(&test_spiffe_id(&agent))
    );
    let alias = Selectors::from([Selector::parse(&own).unwrap()]);
    let alias = cluster.state.selectors_as_stored_in_entries(alias);
    let node = cluster.state.entry(&"node".parse().unwrap()).unwrap();
    assert!(alias.is_subset(&node.selectors));
    let twin = Entry {
        id: "twin".to_owned(),
        ..wanted[0].clone()
    };
    assert_eq!(cluster.create(twin).refusal(), Refusal::AlreadyExists);
}

#[test]
fn entries_of_the_first_format_lose_unused_tokens_when_the_format_rises() {
    let mut cluster = TestCluster::with_authorities();
    let ends = cluster.now + MINUTE;
    cluster.accept(local_actor(), token("waits", "", ends));
    let agent = token_agent("waits");
    let wanted = entry("web", &agent, "/web", &["unix:uid:1"]);
    assert_eq!(
        cluster.create(wanted.clone()).refusal(),
        Refusal::Unspecified
    );
    cluster.accept(server_actor(1), raise(FORMAT_NEWEST));
    let stored = format!("{:?}", cluster.state.entry(&"web".parse().unwrap()));
    assert!(!stored.contains("waits"), "{stored}");
    // The same again is known, also from a server that did not know the token.
    assert_eq!(
        cluster.create(wanted.clone()).refusal(),
        Refusal::AlreadyExists
    );
    let joins = attest(&cluster, "waits", "k");
    cluster.accept(unidentified_actor(), joins);
    let web = cluster.state.entry(&"web".parse().unwrap()).unwrap();
    assert_eq!(Entry::from(web).parent_id, wanted.parent_id);
}

/// A log that crosses the change from format 4 to 5, with refused commands before and after it, and the answers.
fn refusals_across_formats(cluster: &mut TestCluster) -> (Vec<Command>, Vec<CommandResult>) {
    let create = Body::CreateEntries(CreateEntries {
        entries: vec![entry("web", AGENT, "/web", &["unix:uid:1"])],
    });
    let ban = Body::BanAgent(BanAgent {
        agent_id: spiffe_id_text("/spire/agent/test/none"),
    });
    let bodies = [
        (0, create.clone()),
        (1, create.clone()),
        (2, ban.clone()),
        (0, raise(FORMAT_RELEASE_0_3)),
        (1, create.clone()),
        (2, ban.clone()),
        (3, create),
        (4, ban.clone()),
        (4, ban),
    ];
    let keyed = |cluster: &TestCluster, key: u8, body| Command {
        idempotency_key: if key == 0 { vec![] } else { vec![key; 16] },
        ..cluster.command(local_actor(), body)
    };
    let applied = bodies.into_iter().map(|(key, body)| {
        let command = keyed(cluster, key, body);
        let result = cluster.apply_command(&command).result;
        (command, result)
    });
    applied.unzip()
}

#[test]
fn refusals_are_stored_as_text_by_format_4_and_without_words_by_format_5() {
    let mut cluster = TestCluster::with_authorities();
    cluster.accept(server_actor(1), raise(FORMAT_RELEASE_0_3 - 1));
    let start = (cluster.state.clone(), cluster.index);
    let (log, answers) = refusals_across_formats(&mut cluster);

    let stored = |key: u8| cluster.state.remembered_result(&[key; 16]).unwrap();
    let agent = spiffe_id_text("/spire/agent/test/none");
    let none = format!("there is no agent {agent}");
    let of_release_0_2 = CommandResult {
        refusal: Refusal::NotFound.into(),
        detail: none.clone(),
        ..CommandResult::default()
    };
    assert_eq!(stored(2), of_release_0_2);
    assert_eq!(stored(1).items[0].detail, "entry web is already there");
    assert_eq!(stored(1).items[0].reason, None);
    let reason = |number, field: &str| {
        let fields = vec![field.to_owned()];
        Some(Reason { number, fields })
    };
    assert_eq!(stored(4).reason, reason(60, &agent));
    assert_eq!(stored(3).items[0].reason, reason(10, "web"));
    assert_eq!(
        (stored(4).detail, stored(3).items[0].detail.as_str()),
        (String::new(), "")
    );

    for (first, again) in [(1, 4), (2, 5), (7, 8)] {
        let (first, again) = (&answers[first], &answers[again]);
        assert!(again.replayed && !first.replayed);
        assert_eq!((&again.detail, &again.items), (&first.detail, &first.items));
    }
    assert_eq!(answers[7].detail, none);
    assert_eq!(answers[6].items[0].detail, "entry web already exists");

    // A server may restart from a checkpoint anywhere in between.
    for restart in 0..=log.len() {
        let (mut state, mut index) = start.clone();
        for (place, command) in log.iter().enumerate() {
            if place == restart {
                state = State::decode(&state.encode()).unwrap();
            }
            index += 1;
            state.apply(index, command);
        }
        assert!(state == cluster.state && state.encode() == cluster.state.encode());
    }
}
