//! The cluster itself: initialisation, commands, actors and settings.

use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    Actor, AdmitServer, BanAgent, ChangeSettings, Command, CreateEntries, ForgetServer,
    InitializeCluster, PruneExpired, PutVaultRecord, RecordDenial, Refusal, RemoveServer,
};
use mintmark_proto::mintmark::state::v1::{
    Entry, LogKey, PqMode, Server, Settings, TrustDomainKey, WrappedDataKey,
};
use mintmark_state::testing::*;
use mintmark_state::{COMMAND_VERSION, Event, StatePosition, is_known_command};

pub const AGENT: &str = "/spire/agent/test/a";

pub fn initialise(body: InitializeCluster) -> Body {
    Body::InitializeCluster(body)
}

pub fn admit(server: Server) -> AdmitServer {
    AdmitServer {
        server: Some(server),
        ..AdmitServer::default()
    }
}

pub fn denial() -> Body {
    Body::RecordDenial(RecordDenial {
        action: "entry.list".into(),
        subject: spiffe_id_text("/x"),
        reason: "permission_denied".into(),
        ..RecordDenial::default()
    })
}

#[test]
fn a_cluster_is_initialised_once() {
    let mut cluster = TestCluster::uninitialized();
    let applied = cluster.accept(local_actor(), initialise(initialize()));
    assert_eq!(applied.events, [Event::Initialized]);
    assert_eq!(
        (applied.result.epoch, applied.result.first_leaf_index),
        (1, 0)
    );
    let leaf = last_leaf(&applied);
    assert_eq!(
        (leaf.action.as_str(), leaf.subject.as_str(), leaf.index),
        ("cluster.initialize", TRUST_DOMAIN, 0)
    );
    let state = &cluster.state;
    assert_eq!(state.trust_domain().unwrap().as_str(), TRUST_DOMAIN);
    assert_eq!((state.cluster_id(), state.epoch()), (Some([9; 16]), 1));
    assert_eq!(state.settings().unwrap().revision, 1);
    assert_eq!(state.ttl_policy().unwrap().x509_svid.as_secs(), 3600);
    assert_eq!(
        state.trust_domain_key().unwrap().spki_sha256,
        sha256_of_text("trust-domain key")
    );
    assert_eq!(state.log_key().unwrap().origin, LOG_ORIGIN);
    assert_eq!(state.server(1).unwrap().admitted_at_ms, cluster.now);
    assert!(state.trust_bundle().unwrap().is_empty());
    assert_eq!(state.bundle_sequence(), 1 << 40);
    assert!(state.vault_record("log").is_some());
    cluster.refuse(
        local_actor(),
        initialise(initialize()),
        Refusal::AlreadyExists,
    );
}

#[test]
fn before_initialisation_nothing_else_happens() {
    let mut cluster = TestCluster::uninitialized();
    for body in [
        denial(),
        Body::PruneExpired(PruneExpired {}),
        Body::CreateEntries(CreateEntries {
            entries: vec![entry("e", AGENT, "/w", &["a:1"])],
        }),
    ] {
        let applied = cluster.apply(local_actor(), body);
        assert_eq!(applied.result.refusal(), Refusal::NotInitialized);
        assert!(applied.leaves.is_empty() && applied.events.is_empty());
    }
    let state = &cluster.state;
    assert_eq!(
        (state.epoch(), state.bundle_sequence(), state.audit_size()),
        (0, 0, 0)
    );
    assert!(state.trust_domain().is_none() && state.trust_bundle().is_none());
}

#[test]
fn a_cluster_that_makes_no_sense_is_not_initialised() {
    let good = initialize();
    let log = good.log_key.clone().unwrap();
    let zero = |change: fn(&mut Settings)| {
        let mut settings = settings();
        change(&mut settings);
        Some(settings)
    };
    let key = |node_id| WrappedDataKey {
        node_id,
        version: 1,
        wrapped: vec![1],
    };
    for bad in [
        InitializeCluster {
            trust_domain: "BAD DOMAIN".into(),
            ..good.clone()
        },
        InitializeCluster {
            trust_domain: "other.org".into(),
            ..good.clone()
        },
        InitializeCluster {
            cluster_id: vec![1; 15],
            ..good.clone()
        },
        InitializeCluster {
            epoch: 0,
            ..good.clone()
        },
        InitializeCluster {
            epoch: 1 << 24,
            ..good.clone()
        },
        InitializeCluster {
            settings: None,
            ..good.clone()
        },
        InitializeCluster {
            settings: zero(|s| s.ca_ttl_seconds = 0),
            ..good.clone()
        },
        InitializeCluster {
            settings: zero(|s| s.jwt_svid_ttl_seconds = 0),
            ..good.clone()
        },
        InitializeCluster {
            settings: zero(|s| s.x509_svid_ttl_seconds = 80_000),
            ..good.clone()
        },
        InitializeCluster {
            settings: zero(|s| s.pq = 7),
            ..good.clone()
        },
        InitializeCluster {
            settings: zero(|s| s.jwt_issuer = "a\nb".into()),
            ..good.clone()
        },
        InitializeCluster {
            trust_domain_key: None,
            ..good.clone()
        },
        InitializeCluster {
            trust_domain_key: Some(TrustDomainKey {
                certificate: Vec::new(),
                ..good.trust_domain_key.clone().unwrap()
            }),
            ..good.clone()
        },
        InitializeCluster {
            log_key: None,
            ..good.clone()
        },
        InitializeCluster {
            log_key: Some(LogKey {
                public_key: vec![1],
                ..log.clone()
            }),
            ..good.clone()
        },
        InitializeCluster {
            log_key: Some(LogKey {
                origin: "example.org/audit/1 2".into(),
                ..log
            }),
            ..good.clone()
        },
        InitializeCluster {
            first_server: None,
            ..good.clone()
        },
        InitializeCluster {
            first_server: Some(server(0, "one")),
            ..good.clone()
        },
        InitializeCluster {
            vault_records: vec![record("", 1)],
            ..good.clone()
        },
        InitializeCluster {
            wrapped_data_keys: vec![key(2)],
            ..good.clone()
        },
    ] {
        let mut cluster = TestCluster::uninitialized();
        let applied = cluster.apply(local_actor(), initialise(bad));
        assert_eq!(
            applied.result.refusal(),
            Refusal::Invalid,
            "{}",
            applied.result.detail
        );
        assert!(applied.leaves.is_empty(), "there is no log yet");
        assert!(cluster.state.trust_domain().is_none());
    }
}

#[test]
fn a_command_that_is_not_understood_changes_nothing() {
    let mut cluster = TestCluster::with_authorities();
    let good = cluster.command(local_actor(), denial());
    assert!(is_known_command(&good));
    let before = cluster.state.audit_size();
    for bad in [
        Command {
            version: COMMAND_VERSION + 1,
            ..good.clone()
        },
        Command {
            version: 0,
            ..good.clone()
        },
        Command {
            body: None,
            ..good.clone()
        },
    ] {
        assert!(!is_known_command(&bad));
        assert_eq!(
            cluster.apply_command(&bad).result.refusal(),
            Refusal::Invalid
        );
        assert_eq!(cluster.state.audit_size(), before);
    }
}

#[test]
fn command_time_never_falls() {
    let mut cluster = TestCluster::with_authorities();
    let highest = cluster.now + HOUR;
    for time in [highest, cluster.now, i64::MIN, 0] {
        cluster.now = time;
        let applied = cluster.accept(local_actor(), denial());
        assert_eq!(last_leaf(&applied).time_ms, highest);
        assert_eq!(cluster.state.last_command_time().unix_millis(), highest);
    }
}

#[test]
fn positions_follow_the_log_and_blank_entries_count() {
    let mut cluster = TestCluster::with_authorities();
    let position = cluster.state.position();
    assert_eq!(
        position,
        StatePosition {
            epoch: 1,
            index: cluster.index
        }
    );
    cluster.state.skip_log_entry(cluster.index + 5);
    assert_eq!(cluster.state.position().index, cluster.index + 5);
    cluster.state.skip_log_entry(1);
    assert_eq!(cluster.state.position().index, cluster.index + 5);
    assert!(
        StatePosition { epoch: 2, index: 0 }
            > StatePosition {
                epoch: 1,
                index: u64::MAX
            }
    );
}

#[test]
fn who_may_not_send_a_command_changes_nothing_by_it() {
    let mut cluster = TestCluster::with_authorities();
    let create = Body::CreateEntries(CreateEntries {
        entries: vec![entry("e", AGENT, "/w", &["a:1"])],
    });
    let settings = Body::ChangeSettings(ChangeSettings {
        settings: Some(settings()),
        expected_revision: 0,
    });
    let unspecified = Actor::default();
    for actor in [
        unidentified_actor(),
        agent_actor(AGENT),
        server_actor(9),
        admin_actor("/no"),
        unspecified,
    ] {
        for body in [
            create.clone(),
            settings.clone(),
            Body::PruneExpired(PruneExpired {}),
        ] {
            cluster.refuse(actor.clone(), body, Refusal::NotAuthorized);
        }
    }
    let mut without = cluster.command(local_actor(), create);
    without.actor = None;
    assert_eq!(
        cluster.apply_command(&without).result.refusal(),
        Refusal::NotAuthorized
    );
    let unknown = Actor {
        kind: 42,
        ..Actor::default()
    };
    cluster.refuse(unknown, settings, Refusal::NotAuthorized);
}

#[test]
fn an_operator_is_one_while_an_admin_entry_says_so() {
    let mut cluster = TestCluster::with_authorities();
    let create = |n: u32| {
        let path = format!("/w{n}");
        let entries = vec![entry(&format!("e{n}"), AGENT, &path, &["a:1"])];
        Body::CreateEntries(CreateEntries { entries })
    };
    cluster.create(entry("plain", AGENT, "/ops", &["unix:uid:0"]));
    cluster.refuse(admin_actor("/ops"), create(0), Refusal::NotAuthorized);
    let admin = entry("admin", AGENT, "/ops", &["unix:uid:1"]);
    let until = cluster.now / 1000 + 60;
    cluster.create(Entry {
        admin: true,
        expires_at_seconds: until,
        ..admin
    });
    let applied = cluster.accept(admin_actor("/ops"), create(1));
    assert_eq!(last_leaf(&applied).actor, spiffe_id_text("/ops"));
    // Server-only commands are refused.
    for body in [
        Body::PruneExpired(PruneExpired {}),
        prove_authority("x0", 1),
        acknowledge(AGENT, 0),
        Body::PutVaultRecord(PutVaultRecord {
            record: Some(record("r", 1)),
        }),
    ] {
        cluster.refuse(admin_actor("/ops"), body, Refusal::NotAuthorized);
    }
    cluster.sleep(MINUTE);
    cluster.refuse(admin_actor("/ops"), create(2), Refusal::NotAuthorized);
}

#[test]
fn an_agent_speaks_for_itself() {
    let mut cluster = TestCluster::with_authorities();
    cluster.accept(agent_actor(AGENT), acknowledge(AGENT, 0));
    cluster.refuse(
        agent_actor("/spire/agent/test/b"),
        acknowledge(AGENT, 0),
        Refusal::NotAuthorized,
    );
    let again = cluster.attest(AGENT, &[], "k");
    cluster.refuse(
        agent_actor("/spire/agent/test/b"),
        Body::AttestNode(again.clone()),
        Refusal::NotAuthorized,
    );
    cluster.accept(agent_actor(AGENT), Body::AttestNode(again));
    let ban = Body::BanAgent(BanAgent {
        agent_id: spiffe_id_text("/spire/agent/test/b"),
    });
    cluster.refuse(agent_actor(AGENT), ban, Refusal::NotAuthorized);
}

#[test]
fn a_removed_server_has_no_say() {
    let mut cluster = TestCluster::with_authorities();
    let two = cluster.accept(server_actor(1), Body::AdmitServer(admit(server(0, "two"))));
    let two = two.result.node_id;
    let prune = || Body::PruneExpired(PruneExpired {});
    cluster.accept(server_actor(two), prune());
    let forget = || Body::ForgetServer(ForgetServer { node_id: two });
    cluster.refuse(server_actor(1), forget(), Refusal::Conflict);
    cluster.accept(
        local_actor(),
        Body::RemoveServer(RemoveServer {
            node_id: two,
            ..RemoveServer::default()
        }),
    );
    // It may lead until the membership has changed.
    cluster.accept(server_actor(two), prune());
    cluster.accept(server_actor(1), forget());
    cluster.refuse(
        server_actor(two),
        Body::PruneExpired(PruneExpired {}),
        Refusal::NotAuthorized,
    );
}

#[test]
fn actors_are_named_in_leaves() {
    let mut cluster = TestCluster::with_authorities();
    for (actor, text) in [
        (local_actor(), "local".to_owned()),
        (server_actor(1), "server/1".to_owned()),
        (agent_actor(AGENT), spiffe_id_text(AGENT)),
        (unidentified_actor(), "nobody".to_owned()),
    ] {
        let applied = cluster.accept(actor, denial());
        let leaf = last_leaf(&applied);
        assert_eq!(leaf.actor, text);
        assert_eq!(
            (leaf.action.as_str(), leaf.decision.as_str()),
            ("entry.list", "denied")
        );
        assert_eq!(
            (leaf.subject, leaf.reason),
            (spiffe_id_text("/x"), "permission_denied".into())
        );
    }
}

#[test]
fn settings_change_from_the_revision_that_was_seen() {
    let mut cluster = TestCluster::with_authorities();
    let change = |settings: Settings, expected_revision| {
        let settings = Some(settings);
        Body::ChangeSettings(ChangeSettings {
            settings,
            expected_revision,
        })
    };
    let hybrid = Settings {
        pq: PqMode::Hybrid.into(),
        revision: 50,
        ..settings()
    };
    let applied = cluster.accept(local_actor(), change(hybrid, 1));
    assert_eq!(applied.events, [Event::SettingsChanged]);
    assert_eq!(last_leaf(&applied).subject, "settings/2");
    let stored = cluster.state.settings().unwrap();
    assert_eq!((stored.pq(), stored.revision), (PqMode::Hybrid, 2));
    cluster.refuse(local_actor(), change(settings(), 1), Refusal::Stale);
    cluster.accept(local_actor(), change(settings(), 0));
    assert_eq!(cluster.state.settings().unwrap().revision, 3);
    let misfit = Settings {
        x509_svid_ttl_seconds: 80_000,
        ..settings()
    };
    let detail = cluster
        .refuse(local_actor(), change(misfit, 0), Refusal::Invalid)
        .detail;
    assert!(detail.contains("x509_svid_ttl"), "{detail}");
    let body = ChangeSettings {
        settings: None,
        expected_revision: 0,
    };
    cluster.refuse(local_actor(), Body::ChangeSettings(body), Refusal::Invalid);
}
