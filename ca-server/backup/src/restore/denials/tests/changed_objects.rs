//! Changes that the log does not describe completely, with logs of each format that a release wrote.

use mintmark_identity::authority_key::AuthorityKey;
use mintmark_identity::bundle::{Bundle, BundleCertificate};
use mintmark_identity::entropy::SeededEntropy;
use mintmark_identity::entry::{KeyType, RegistrationEntry};
use mintmark_identity::svid::x509::authority::post_quantum_authority;
use mintmark_identity::svid::x509::{CaSubject, Serial};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_identity::validity::Validity;
use mintmark_proto::mintmark::approval::v1::ApprovalRule;
use mintmark_proto::mintmark::raft::v1::activate_authority::Ground;
use mintmark_proto::mintmark::raft::v1::update_entries::Update;
use mintmark_proto::mintmark::raft::v1::{
    AttestNode, ChangeApprovalRule, ChangePolicy, ChangeSettings, CreateJoinToken,
    EnableGovernance, PrepareAuthority, RaiseFormat, RecordBundleFetch, UpdateEntries,
};
use mintmark_proto::mintmark::state::v1::{
    AuthorityKind, Entry, JoinToken, PqMode, Provider, Settings,
};

use super::*;
use crate::restore::denials::entries::with_fallbacks;
use crate::restore::denials::rules::LOCKDOWN_POLICY;
use mintmark_state::{APPROVALS_MAX, FORMAT_POST_QUANTUM, authority_validity};

const FORMATS: [u32; 3] = [4, 5, FORMAT_GUARDS];
const AGENT: &str = "/spire/agent/test/a";

fn cluster_in(format: u32) -> TestCluster {
    let mut cluster = TestCluster::with_authorities();
    cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
    let first = Some(grant(0, &["group:admins"], Role::Admin, "/"));
    let enable = Body::EnableGovernance(EnableGovernance { first });
    cluster.accept(local_actor(), enable);
    cluster
}

fn remedies(manual: &[LostDenial]) -> Vec<Remedy> {
    manual.iter().map(|one| one.remedy).collect()
}

fn ban(path: &str) -> Body {
    let agent_id = spiffe_id_text(path);
    Body::BanAgent(BanAgent { agent_id })
}

fn attestation(cluster: &TestCluster, path: &str, node_selectors: &[&str]) -> Body {
    Body::AttestNode(AttestNode {
        can_reattest: true,
        ..cluster.attest(path, node_selectors, "new key")
    })
}

#[test]
fn an_agent_that_the_backup_does_not_know_stays_banned_until_it_is_evicted() {
    for format in FORMATS {
        for path in ["/spire/agent/x509pop/a", "/spire/agent/k8s_psat/prod/a"] {
            let old = cluster_in(format);
            let mut now = old.clone();
            now.join(path, &["node:b"]);
            now.accept(local_actor(), ban(path));
            let (mut restored, manual) = restore(&old, &now);
            assert_eq!(manual, []);
            let again = attestation(&restored, path, &["node:b"]);
            restored.refuse(unidentified_actor(), again.clone(), Refusal::Banned);

            let agent_id = spiffe_id_text(path);
            now.accept(local_actor(), Body::EvictAgent(EvictAgent { agent_id }));
            restore(&old, &now).0.accept(unidentified_actor(), again);
        }
    }
}

#[test]
fn a_banned_certificate_stays_banned_under_another_id() {
    let (path, other) = ("/spire/agent/x509pop/a", "/spire/agent/x509pop/b");
    let certificate = ["x509pop:certificate:02"];
    let unknown = cluster_in(FORMAT_GUARDS);
    let mut with_older_certificate = unknown.clone();
    let first = attestation(&unknown, path, &["x509pop:certificate:01"]);
    with_older_certificate.accept(unidentified_actor(), first);
    for old in [unknown, with_older_certificate] {
        let mut now = old.clone();
        now.accept(unidentified_actor(), attestation(&old, path, &certificate));
        now.accept(local_actor(), ban(path));
        let (mut restored, _) = restore(&old, &now);
        let renamed = attestation(&restored, other, &certificate);
        restored.refuse(unidentified_actor(), renamed, Refusal::Banned);
    }
}

#[test]
fn a_running_cluster_of_an_earlier_format_reports_a_ban_that_it_cannot_store() {
    let cluster = cluster_in(5);
    let ban = LostDenial {
        action: "agent.ban".to_owned(),
        subject: spiffe_id_text("/spire/agent/x509pop/a"),
        ..LostDenial::default()
    };
    let now = cluster.timestamp();
    let mut replay = Replay::in_current_format(cluster.state, std::slice::from_ref(&ban), now);
    replay.begin_epoch(next_epoch(&replay.state)).unwrap();
    assert_eq!(
        (replay.replayed_count, replay.manual_denials),
        (0, vec![ban])
    );
}

fn update(cluster: &mut TestCluster, entry: Entry) {
    let updates = vec![Update {
        entry: Some(entry),
        expected_revision: 0,
    }];
    let body = Body::UpdateEntries(UpdateEntries { updates });
    cluster.accept(local_actor(), body);
}

fn web() -> Entry {
    Entry {
        admin: true,
        dns_names: vec!["a.example.org".into(), "b.example.org".into()],
        federates_with: vec!["partner.test".into()],
        ..entry("web", AGENT, "/web", &["unix:uid:1"])
    }
}

fn stored_web(cluster: &TestCluster) -> Option<RegistrationEntry> {
    let id = EntryId::parse("web").unwrap();
    cluster.state.entry(&id).cloned()
}

/// Changes `web` after the backup. Returns the restored entry and the remedy.
fn restore_changed_web(format: u32, change: fn(&mut Entry)) -> (Option<Entry>, Vec<Remedy>) {
    let mut old = cluster_in(format);
    old.create(web());
    let (mut now, mut changed) = (old.clone(), web());
    change(&mut changed);
    update(&mut now, changed);
    let (restored, manual) = restore(&old, &now);
    let left = stored_web(&restored).map(|entry| Entry {
        revision: 0,
        created_at_seconds: 0,
        ..Entry::from(&entry)
    });
    (left, remedies(&manual))
}

#[test]
fn a_moved_entry_is_withdrawn() {
    let moves: [fn(&mut Entry); 2] = [
        |entry| entry.parent_id = spiffe_id_text("/spire/agent/test/b"),
        |entry| entry.spiffe_id = spiffe_id_text("/other"),
    ];
    for format in FORMATS {
        for change in moves {
            let outcome = restore_changed_web(format, change);
            assert_eq!(outcome, (None, vec![Remedy::Withdrawn]), "{format}");
        }
    }
}

#[test]
fn a_narrowed_entry_stays_narrowed_or_is_withdrawn_if_the_log_does_not_say_how() {
    // Each with the first format whose leaves reveal the change.
    type Case = (u32, fn(&mut Entry));
    let changes: [Case; 7] = [
        (4, |entry| entry.admin = false),
        (5, |entry| {
            entry.selectors = selectors(&["unix:gid:2", "unix:uid:1"]);
        }),
        (FORMAT_GUARDS, |entry| entry.dns_names.truncate(1)),
        (FORMAT_GUARDS, |entry| entry.federates_with.clear()),
        (FORMAT_GUARDS, |entry| entry.x509_svid_ttl_seconds = 60),
        (FORMAT_GUARDS, |entry| entry.jwt_svid_ttl_seconds = 60),
        (FORMAT_GUARDS, |entry| {
            entry.expires_at_seconds = (START_MS + HOUR) / 1_000;
        }),
    ];
    for format in FORMATS {
        for (revealed_from, change) in changes {
            let mut changed = web();
            change(&mut changed);
            let expected = if format >= revealed_from {
                (Some(changed), vec![Remedy::Narrowed])
            } else {
                (None, vec![Remedy::Withdrawn])
            };
            assert_eq!(restore_changed_web(format, change), expected, "{format}");
        }
    }
}

fn enable_post_quantum(cluster: &mut TestCluster) {
    let mut settings = cluster.state.settings().unwrap().clone();
    settings.set_pq(PqMode::Full);
    let change = ChangeSettings {
        settings: Some(settings),
        expected_revision: 0,
    };
    cluster.accept(local_actor(), Body::ChangeSettings(change));
    let mut authority = cluster.authority("x1", AuthorityKind::X509, 2);
    let key = AuthorityKey::generate(true).and_then(AuthorityKey::with_post_quantum_key);
    let domain = cluster.state.trust_domain().unwrap();
    let serial = Serial::draw(&SeededEntropy::new(1));
    let exact = authority_validity(&authority);
    let validity = Validity {
        not_before: exact.not_before.floor_to_second(),
        not_after: exact.not_after.floor_to_second(),
    };
    let root = post_quantum_authority(
        domain,
        &key.unwrap(),
        serial,
        validity,
        &CaSubject::default(),
    );
    (authority.hybrid, authority.post_quantum_certificate) = (true, root.unwrap());
    let prepare = Body::PrepareAuthority(PrepareAuthority {
        authority: Some(authority),
        ..PrepareAuthority::default()
    });
    for body in [prepare, prove_authority("x1", 1), publish_authority("x1")] {
        cluster.accept(server_actor(1), body);
    }
    cluster.accept(local_actor(), activate("x1", Ground::Operator));
}

#[test]
fn a_restore_never_drops_the_post_quantum_requirement() {
    let mut classical = cluster_in(FORMAT_POST_QUANTUM);
    classical.create(web());
    let mut full = classical.clone();
    enable_post_quantum(&mut full);
    let mut required = full.clone();
    update(
        &mut required,
        Entry {
            key_type: "ml-dsa-65".to_owned(),
            require_post_quantum: true,
            ..web()
        },
    );
    let mut relaxed = required.clone();
    update(&mut relaxed, web());
    for (old, now) in [
        (&full, &required),
        (&required, &required),
        (&required, &relaxed),
    ] {
        let entry = stored_web(&restore(old, now).0).unwrap();
        assert!(entry.require_post_quantum && entry.key_type.is_post_quantum());
    }
    // This backup has no ML-DSA authority, so the entry cannot be narrowed.
    let (restored, manual) = restore(&classical, &required);
    assert_eq!(stored_web(&restored), None);
    assert!(remedies(&manual).contains(&Remedy::Withdrawn));
}

#[test]
fn a_restore_keeps_refusing_classical_callers() {
    let classical = cluster_in(mintmark_state::FORMAT_POST_QUANTUM_CALLERS);
    let mut full = classical.clone();
    enable_post_quantum(&mut full);
    let set = |cluster: &TestCluster, require_post_quantum| {
        let mut changed = cluster.clone();
        let settings = Some(Settings {
            require_post_quantum,
            ..cluster.state.settings().unwrap().clone()
        });
        changed.accept(
            local_actor(),
            Body::ChangeSettings(ChangeSettings {
                settings,
                expected_revision: 0,
            }),
        );
        changed
    };
    let required = set(&full, true);
    let relaxed = set(&required, false);
    for (old, now) in [
        (&classical, &required),
        (&full, &required),
        (&required, &relaxed),
    ] {
        assert!(restore(old, now).0.state.requires_post_quantum());
    }
    assert!(!restore(&classical, &full).0.state.requires_post_quantum());
}

#[test]
fn key_types_are_replayed_but_ml_dsa_is_never_given_up() {
    let mut classical = cluster_in(FORMAT_POST_QUANTUM);
    classical.create(web());
    let mut full = classical.clone();
    enable_post_quantum(&mut full);
    let with_key = |cluster: &TestCluster, key_type: &str| {
        let (mut changed, key_type) = (cluster.clone(), key_type.to_owned());
        update(&mut changed, Entry { key_type, ..web() });
        changed
    };
    let restored_key =
        |old: &TestCluster, now: &TestCluster| stored_web(&restore(old, now).0).unwrap().key_type;
    let key_types = ["", "ec-p384", "rsa-2048", "ml-dsa-65"];
    for before in key_types {
        let old = with_key(&full, before);
        for after in key_types {
            let expected = if before == "ml-dsa-65" { before } else { after };
            assert_eq!(
                restored_key(&old, &with_key(&old, after)).as_field(),
                expected
            );
        }
    }
    // Without an ML-DSA authority in the backup, the entry keeps its old key type.
    assert_eq!(
        restored_key(&classical, &with_key(&full, "ml-dsa-65")).as_field(),
        ""
    );
}

#[test]
fn any_number_of_evictions_and_bans_survive_a_restore_and_its_renumbering() {
    let count = mintmark_state::EPOCH_DENIED_AGENTS_MAX + 1;
    let denial = |action: &str, n: usize| LostDenial {
        action: action.to_owned(),
        subject: spiffe_id_text(&format!("/spire/agent/x509pop/{action}{n}")),
        ..LostDenial::default()
    };
    let denials: Vec<_> = (0..count)
        .flat_map(|n| [denial("agent.evict", n), denial("agent.ban", n)])
        .collect();
    let old = cluster_in(FORMAT_POST_QUANTUM);
    let mut frozen = Replay::in_current_format(old.state.clone(), &denials, old.timestamp());
    assert!(frozen.begin_epoch(next_epoch(&frozen.state)).is_err());
    let mut replay =
        Replay::in_newest_format(old.state.clone(), &denials, old.timestamp()).unwrap();
    replay.begin_epoch(next_epoch(&replay.state)).unwrap();

    let mut later = Replay::in_current_format(replay.state, &[], old.timestamp());
    later
        .begin_epoch(BeginEpoch {
            keeps_denied_agents: true,
            ..next_epoch(&later.state)
        })
        .unwrap();
    assert_eq!(
        later.state.epoch_start().unwrap().denied_agents.len(),
        count
    );
    assert_eq!(
        later
            .state
            .agent_records()
            .filter(|agent| agent.banned)
            .count(),
        count
    );
}

#[test]
fn only_unchanged_claims_and_subjects_survive() {
    let with = |jwt_claims: &str, subject: &str| Entry {
        jwt_claims: jwt_claims.into(),
        subject: subject.into(),
        ..web()
    };
    let mut old = cluster_in(mintmark_state::FORMAT_NEWEST);
    old.create(with(r#"{"a":1,"b":1,"c":1}"#, "O=a,OU=b"));
    // The value spans several leaves.
    let claims = format!(r#"{{"a":1,"b":2,"d":"{}"}}"#, "é".repeat(1_000));
    for (subject, expected) in [("O=a,OU=b", "O=a,OU=b"), ("O=a,OU=c", ""), ("", "")] {
        let mut now = old.clone();
        update(&mut now, with(&claims, subject));
        let (restored, manual) = restore(&old, &now);
        let left = stored_web(&restored).unwrap();
        assert_eq!(left.jwt_claims.as_str(), r#"{"a":1}"#);
        assert_eq!(left.subject.to_string(), expected);
        assert_eq!(remedies(&manual), [Remedy::Narrowed]);
    }
}

#[test]
fn a_subject_is_never_combined_with_another_common_name() {
    let mut entry = Entry {
        subject: "O=a".into(),
        ..web()
    };
    let mut old = cluster_in(mintmark_state::FORMAT_NEWEST);
    old.create(entry.clone());
    let mut now = old.clone();
    entry.dns_names[0] = "c.example.org".into();
    update(&mut now, entry);
    let left = stored_web(&restore(&old, &now).0).unwrap();
    assert_eq!(left.dns_names, ["b.example.org"]);
    assert!(left.subject.is_empty());
}

#[test]
fn each_key_type_is_also_tried_without_claims_and_subject() {
    let (old, new) = (KeyType::default(), KeyType::MlDsa65);
    let narrowed = RegistrationEntry {
        key_type: new,
        jwt_claims: r#"{"a":1}"#.parse().unwrap(),
        subject: "O=a".parse().unwrap(),
        ..RegistrationEntry::try_from(&web()).unwrap()
    };
    let tried: Vec<_> = with_fallbacks(narrowed, old)
        .iter()
        .map(|entry| (entry.key_type, entry.has_claims_or_subject()))
        .collect();
    assert_eq!(
        tried,
        [(new, true), (old, true), (new, false), (old, false)]
    );
}

#[test]
fn a_moved_entry_keeps_its_new_owner() {
    let (left, _) = restore_changed_web(mintmark_state::FORMAT_ENTRY_OWNERS, |entry| {
        entry.owner = "shop".to_owned()
    });
    assert_eq!(left.unwrap().owner, "shop");
}

#[test]
fn a_replay_never_widens_an_entry() {
    let (left, _) = restore_changed_web(FORMAT_GUARDS, |entry| {
        entry.downstream = true;
        entry.selectors = selectors(&["unix:uid:2"]);
        // More than one leaf holds.
        let names = (0..80).map(|n| format!("host-{n}.example.org"));
        entry.dns_names.extend(names);
    });
    let both = Entry {
        selectors: selectors(&["unix:uid:1", "unix:uid:2"]),
        ..web()
    };
    assert_eq!(left, Some(both));
}

#[test]
fn an_entry_whose_narrowing_is_refused_is_withdrawn() {
    let mut old = cluster_in(FORMAT_GUARDS);
    old.create(web());
    old.create(entry("both", AGENT, "/web", &["unix:uid:1", "unix:uid:2"]));
    let (mut now, mut changed) = (old.clone(), web());
    changed.selectors = selectors(&["unix:uid:2"]);
    update(&mut now, changed);
    let (restored, manual) = restore(&old, &now);
    assert_eq!(stored_web(&restored), None);
    assert_eq!(remedies(&manual), [Remedy::Withdrawn]);
}

#[test]
fn an_entry_does_not_count_as_moved_when_its_agent_joins() {
    let path = token_agent("t");
    for format in FORMATS {
        let mut old = cluster_in(format);
        let token = Some(JoinToken {
            token_sha256: sha256_of_text("t"),
            expires_at_ms: old.now + HOUR,
            ..JoinToken::default()
        });
        let alias_entry = None;
        let create = Body::CreateJoinToken(CreateJoinToken { token, alias_entry });
        old.accept(local_actor(), create);
        old.create(entry("web", &path, "/web", &["unix:uid:1"]));
        let mut now = old.clone();
        let join = Body::AttestNode(AttestNode {
            join_token_sha256: sha256_of_text("t"),
            ..now.attest(&path, &[], "key")
        });
        now.accept(unidentified_actor(), join.clone());
        assert_ne!(stored_web(&now), stored_web(&old));
        let (mut restored, manual) = restore(&old, &now);
        assert_eq!((stored_web(&restored), manual), (stored_web(&old), vec![]));
        restored.refuse(unidentified_actor(), join, Refusal::TokenUnknown);
    }
}

fn partner() -> TrustDomain {
    TrustDomain::parse("partner.test").unwrap()
}

fn partner_bundle(sequence: u64, keys: &[usize]) -> Bundle {
    let authority = |n: &usize| BundleCertificate::parse(&key_material(*n).certificate).unwrap();
    Bundle {
        x509: keys.iter().map(authority).collect(),
        sequence: Some(sequence),
        ..Bundle::empty(partner())
    }
}

/// The backup has the partner's authorities 2 and 3, and `fetched` replaces them.
fn restore_refreshed(
    format: u32,
    endpoint_id: &str,
    fetched: &[usize],
) -> (Option<Bundle>, Vec<Remedy>) {
    let mut old = cluster_in(format);
    let put = PutFederation {
        trust_domain: partner().to_string(),
        endpoint: Some(BundleEndpoint {
            url: "https://partner.test/".to_owned(),
            spiffe_id: endpoint_id.to_owned(),
        }),
        bundle: partner_bundle(1, &[2, 3]).to_document(),
        ..PutFederation::default()
    };
    old.accept(local_actor(), Body::PutFederation(put));
    let mut now = old.clone();
    let known = now.state.federated_domain(&partner()).unwrap();
    let fetch = RecordBundleFetch {
        trust_domain: partner().to_string(),
        revision: now.state.federation_revision(known),
        bundle: partner_bundle(9, fetched).to_document(),
        ..RecordBundleFetch::default()
    };
    now.accept(server_actor(1), Body::RecordBundleFetch(fetch));
    let (restored, manual) = restore(&old, &now);
    let left = restored.state.federated_domain(&partner());
    let left = left.map(|one| Bundle::clone(one.stored_bundle().unwrap()));
    (left, remedies(&manual))
}

#[test]
fn an_authority_that_a_partner_removed_is_not_trusted_again() {
    let by_spiffe = "spiffe://partner.test/spire/server";
    let narrowed = |keys| (Some(partner_bundle(9, keys)), vec![Remedy::Narrowed]);
    let withdrawn = (None, vec![Remedy::Withdrawn]);
    let newest = |endpoint_id, fetched| restore_refreshed(FORMAT_GUARDS, endpoint_id, fetched);
    assert_eq!(newest(by_spiffe, &[3, 4]), narrowed(&[3]));
    assert_eq!(newest(by_spiffe, &[4]), withdrawn);
    assert_eq!(
        newest(by_spiffe, &[2, 3, 4]),
        (Some(partner_bundle(9, &[2, 3])), vec![])
    );
    assert_eq!(restore_refreshed(5, by_spiffe, &[3, 4]), withdrawn);
    // The Web PKI authenticates this endpoint, so the next fetch fills the bundle again.
    assert_eq!(newest("", &[4]), narrowed(&[]));
    assert_eq!(restore_refreshed(5, "", &[3, 4]), narrowed(&[]));
}

fn change_settings(cluster: &mut TestCluster, change: impl FnOnce(&mut Settings)) {
    let mut settings = cluster.state.settings().unwrap().clone();
    change(&mut settings);
    let body = ChangeSettings {
        settings: Some(settings),
        expected_revision: 0,
    };
    cluster.accept(local_actor(), Body::ChangeSettings(body));
}

fn provider(issuer: &str) -> Provider {
    Provider {
        issuer: issuer.to_owned(),
        client_id: "mintmark".to_owned(),
        groups_claim: "groups".to_owned(),
        ..Provider::default()
    }
}

fn with_provider(format: u32) -> TestCluster {
    let mut cluster = cluster_in(format);
    let first = Some(provider("https://old.example.org"));
    change_settings(&mut cluster, |settings| settings.provider = first);
    cluster
}

#[test]
fn sign_in_is_off_unless_the_log_shows_that_the_provider_stayed() {
    for format in FORMATS {
        let old = with_provider(format);
        let (mut replaced, mut shortened) = (old.clone(), old.clone());
        let second = Some(provider("https://new.example.org"));
        change_settings(&mut replaced, |settings| settings.provider = second);
        let (restored, manual) = restore(&old, &replaced);
        assert_eq!(restored.state.settings().unwrap().provider, None);
        assert_eq!(remedies(&manual), [Remedy::Withdrawn]);

        change_settings(&mut shortened, |all| all.x509_svid_ttl_seconds = 600);
        let (restored, _) = restore(&old, &shortened);
        let settings = restored.state.settings().unwrap();
        let is_known = format == FORMAT_GUARDS;
        assert_eq!(settings.provider.is_some(), is_known, "{format}");
        assert_eq!(settings.x509_svid_ttl_seconds == 600, is_known, "{format}");
    }
}

#[test]
fn sign_in_is_off_if_a_user_whom_the_backup_does_not_know_was_suspended() {
    let old = with_provider(5);
    let mut now = old.clone();
    let sign_in = now.sign_in(3, &["group:admins", "oidc:sub:3"]);
    now.accept(unidentified_actor(), sign_in);
    now.accept(local_actor(), set_suspended(3, true));
    let (restored, manual) = restore(&old, &now);
    assert_eq!(restored.state.settings().unwrap().provider, None);
    assert_eq!(remedies(&manual), [Remedy::Withdrawn]);
}

fn set_rule(cluster: &mut TestCluster, rule: Option<ApprovalRule>) {
    let page = String::new();
    let body = Body::ChangeApprovalRule(ChangeApprovalRule { rule, page });
    cluster.accept(local_actor(), body);
}

#[test]
fn approvals_that_were_turned_on_stay_on() {
    let rule = ApprovalRule {
        approvals: 2,
        forbids_emergencies: true,
        ..ApprovalRule::default()
    };
    for (format, approvals) in [(5, APPROVALS_MAX), (FORMAT_GUARDS, 2)] {
        let old = cluster_in(format);
        let mut now = old.clone();
        set_rule(&mut now, Some(rule));
        let (restored, _) = restore(&old, &now);
        let expected = ApprovalRule { approvals, ..rule };
        assert_eq!(restored.state.approval_rule(), Some(&expected));
        set_rule(&mut now, None);
        assert_eq!(restore(&old, &now).0.state.approval_rule(), None);
    }
}

#[test]
fn a_policy_whose_text_is_lost_denies_everything() {
    let old = cluster_in(5);
    let mut now = old.clone();
    for (text, expected) in [("package mintmark", LOCKDOWN_POLICY), ("", "")] {
        let text = text.to_owned();
        now.accept(local_actor(), Body::ChangePolicy(ChangePolicy { text }));
        assert_eq!(restore(&old, &now).0.state.policy().text, expected);
    }
}

#[test]
fn a_revoked_authority_that_the_backup_does_not_know_stays_denied_in_later_epochs() {
    let cluster = cluster_in(FORMAT_GUARDS);
    let revocation = LostDenial {
        action: "authority.revoke".to_owned(),
        subject: "imported".to_owned(),
        ..LostDenial::default()
    };
    let (now, mut state) = (cluster.timestamp(), cluster.state);
    for denials in [vec![revocation], vec![]] {
        let mut replay = Replay::in_current_format(state, &denials, now);
        replay.begin_epoch(next_epoch(&replay.state)).unwrap();
        state = replay.state;
        let denied = &state.epoch_start().unwrap().denied_authorities;
        assert_eq!(*denied, ["imported"]);
    }
}

#[test]
fn the_copy_cannot_lift_a_ban_that_the_backup_has() {
    let mut old = cluster_in(FORMAT_GUARDS);
    old.accept(local_actor(), ban(AGENT));
    let mut now = old.clone();
    let agent_id = spiffe_id_text(AGENT);
    now.accept(local_actor(), Body::EvictAgent(EvictAgent { agent_id }));
    let (cluster, by_hand) = restored(&old, &now);
    assert!(cluster.node(AGENT).banned);
    assert_eq!(by_hand, ["agent.evict"]);
}

#[test]
fn a_second_restore_of_a_backup_finds_the_denials_of_the_first_in_its_log() {
    let old = cluster_in(FORMAT_GUARDS);
    let agent = test_spiffe_id(&token_agent("t"));
    let lost = [
        ("authority.revoke", "imported"),
        ("agent.evict", agent.as_str()),
    ];
    let lost = lost.map(|(action, subject)| LostDenial {
        action: action.to_owned(),
        subject: subject.to_owned(),
        ..LostDenial::default()
    });
    let mut replay = Replay::in_current_format(old.state.clone(), &lost, old.timestamp());
    replay.begin_epoch(next_epoch(&replay.state)).unwrap();
    let mut first = old.clone();
    first.leaves.extend(replay.leaves);
    let (second, _) = restore(&old, &first);
    let rebirth = second.state.epoch_start().unwrap();
    assert_eq!(rebirth.denied_authorities, ["imported"]);
    assert!(second.state.was_evicted(&agent));
}

#[test]
fn a_restore_drops_no_audit_events_that_an_operator_had_decided_to_keep() {
    let set = |cluster: &mut TestCluster, values| {
        change_settings(cluster, |all| {
            (all.keep_local_seconds, all.drop_unarchived) = values;
            all.keep_archive_seconds = 2 * all.keep_local_seconds;
        });
    };
    let mut old = TestCluster::with_governance();
    set(&mut old, (600, true));
    for (lost, expected) in [
        ((60, true), (600, true)),
        ((86_400, true), (86_400, true)),
        ((0, false), (0, false)),
    ] {
        let mut now = old.clone();
        set(&mut now, lost);
        let (restored, _) = restore(&old, &now);
        let all = restored.state.settings().unwrap();
        assert_eq!((all.keep_local_seconds, all.drop_unarchived), expected);
        assert_eq!(all.keep_archive_seconds, 2 * expected.0);
    }
    let without_log = [LostDenial::archive_retention_removal()];
    let replay = Replay::in_current_format(old.state.clone(), &without_log, old.timestamp());
    let all = replay.state.settings().unwrap();
    assert_eq!((all.keep_local_seconds, all.keep_archive_seconds), (600, 0));
}
