//! Tokens of others: whose count, for which entries, and how often.

use mintmark_proto::mintmark::exchange::v1::{TokenIssuer, TokenPlatform};
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::intent::{Kind, Subject, TokenSubject};
use mintmark_proto::mintmark::raft::v1::{
    BeginEpoch, ChangeSettings, CommandResult, ExchangeToken, Intent, ItemResult, PutTokenIssuer,
    RaiseFormat, Refusal, RemoveTokenIssuer, UpdateEntries, update_entries::Update,
};
use mintmark_proto::mintmark::state::v1::{Entry, LogKey, Provider, Role, Settings};
use mintmark_state::testing::*;
use mintmark_state::{FORMAT_NEWEST, FORMAT_RELEASE_0_3, State};
use mintmark_tlog::note::NoteSigner;

const PARENT: &str = "/spire/issuer/github";
const DAY: i64 = 24 * HOUR;

fn github() -> TokenIssuer {
    TokenIssuer {
        name: "github".into(),
        platform: TokenPlatform::Github.into(),
        url: "https://token.actions.githubusercontent.com".into(),
        audience: "mintmark:example.org".into(),
        ..TokenIssuer::default()
    }
}

fn put(issuer: TokenIssuer, replace: bool) -> Body {
    let issuer = Some(issuer);
    Body::PutTokenIssuer(PutTokenIssuer { issuer, replace })
}

fn remove(name: &str) -> Body {
    let name = name.to_owned();
    Body::RemoveTokenIssuer(RemoveTokenIssuer { name })
}

fn deploy() -> Entry {
    let selectors = ["github:repository_id:7", "github:ref:refs/heads/main"];
    entry("deploy", PARENT, "/ci/deploy", &selectors)
}

/// A cluster with an issuer, and an entry for the main branch of a repository.
fn cluster() -> TestCluster {
    let mut cluster = TestCluster::with_governance();
    cluster.accept(local_actor(), put(github(), false));
    assert_eq!(cluster.create(deploy()).refusal(), Refusal::Unspecified);
    cluster
}

/// An exchange that every rule allows.
fn exchange(cluster: &TestCluster, token: &str) -> ExchangeToken {
    let shown = [
        "github:event_name:push",
        "github:ref:refs/heads/main",
        "github:repository_id:7",
    ];
    ExchangeToken {
        issuer: "github".into(),
        token_sha256: sha256_of_text(token),
        issued_at_ms: cluster.now,
        expires_at_ms: cluster.now + 5 * MINUTE,
        selectors: shown.map(str::to_owned).into(),
        entry_id: "deploy".into(),
        entry_revision: 1,
        key_sha256: sha256_of_text("workload key"),
        token_id: "a-b-c".into(),
    }
}

fn apply(cluster: &mut TestCluster, body: ExchangeToken) -> CommandResult {
    let body = Body::ExchangeToken(body);
    cluster.apply(unidentified_actor(), body).result
}

fn refuse(cluster: &mut TestCluster, body: ExchangeToken, refusal: Refusal) {
    cluster.refuse(unidentified_actor(), Body::ExchangeToken(body), refusal);
}

/// Requests an SVID for the entry, using an exchanged token.
fn issue(cluster: &mut TestCluster, token: &str, change: impl FnOnce(&mut Intent)) -> ItemResult {
    let token_sha256 = sha256_of_text(token);
    let subject = Subject::Token(TokenSubject { token_sha256 });
    let mut intent = cluster.intent(subject, spiffe_id_text("/ci/deploy"));
    change(&mut intent);
    cluster.issue_by(unidentified_actor(), intent)
}

#[test]
fn a_token_counts_once_for_one_key() {
    let mut cluster = cluster();
    assert_eq!(
        issue(&mut cluster, "token", |_| {}).refusal(),
        Refusal::TokenSpent
    );
    let first = exchange(&cluster, "token");
    assert_eq!(
        apply(&mut cluster, first.clone()).refusal(),
        Refusal::Unspecified
    );
    let leaf = cluster.decoded_leaves().pop().unwrap();
    assert_eq!(
        (leaf.action.as_str(), leaf.subject),
        ("token.exchange", spiffe_id_text("/ci/deploy"))
    );
    let shown = leaf.attestation.unwrap();
    assert_eq!(
        (shown.shown, shown.token_id),
        (first.selectors.clone(), first.token_id.clone())
    );

    // The response was lost, and the same job retries.
    let leaves = cluster.leaves.len();
    assert_eq!(
        apply(&mut cluster, first.clone()).refusal(),
        Refusal::Unspecified
    );
    assert_eq!(cluster.leaves.len(), leaves);
    // An attacker has stolen the token.
    let stolen = ExchangeToken {
        key_sha256: sha256_of_text("another key"),
        ..first.clone()
    };
    refuse(&mut cluster, stolen, Refusal::TokenSpent);

    let item = issue(&mut cluster, "token", |_| {});
    assert_eq!(item.refusal(), Refusal::Unspecified, "{}", item.detail);
    let issuance = cluster.decoded_leaves().pop().unwrap().issuance.unwrap();
    assert_eq!(
        (issuance.basis.as_str(), issuance.entry_id.as_str()),
        ("token", "deploy")
    );
    cluster.sleep(MINUTE);
    refuse(&mut cluster, first, Refusal::TokenSpent);
    assert_eq!(
        issue(&mut cluster, "token", |_| {}).refusal(),
        Refusal::TokenSpent
    );
}

#[test]
fn an_exchanged_svid_is_short_lived_and_bound_to_its_entry_and_key() {
    let mut cluster = cluster();
    let body = exchange(&cluster, "token");
    assert_eq!(apply(&mut cluster, body).refusal(), Refusal::Unspecified);
    let mut refusal = |change: fn(&mut Intent)| issue(&mut cluster, "token", change).refusal();
    let good = Refusal::Unspecified;
    assert_ne!(
        refusal(|one| one.spiffe_id = spiffe_id_text("/ci/other")),
        good
    );
    assert_ne!(
        refusal(|one| one.spki_sha256 = sha256_of_text("another key")),
        good
    );
    assert_ne!(refusal(|one| one.not_after_ms += MINUTE), good);
    let jwt = |one: &mut Intent| {
        one.kind = Kind::Jwt.into();
        one.authority_id = "j0".into();
        one.audience_sha256 = sha256_of_text("audience");
        one.not_after_ms = one.not_before_ms + 10_000 + 300_000;
        one.serial.clear();
        one.spki_sha256.clear();
    };
    assert_eq!(refusal(jwt), good);
    assert_eq!(refusal(|_| {}), good);
}

#[test]
fn only_tokens_that_match_an_entry_are_accepted() {
    let mut cluster = cluster();
    let good = exchange(&cluster, "token");
    let changed = |change: fn(&mut ExchangeToken)| {
        let mut body = good.clone();
        change(&mut body);
        body
    };
    for (body, refusal) in [
        (
            changed(|one| one.issuer = "gitlab".into()),
            Refusal::NotFound,
        ),
        (
            changed(|one| one.entry_id = "other".into()),
            Refusal::NotFound,
        ),
        (changed(|one| one.entry_revision = 9), Refusal::Stale),
        (
            changed(|one| one.selectors.truncate(2)),
            Refusal::NotAuthorized,
        ),
        // A pull request, which any user can open.
        (
            changed(|one| one.selectors[0] = "github:event_name:pull_request".into()),
            Refusal::NotAuthorized,
        ),
        (
            changed(|one| one.expires_at_ms -= 10 * MINUTE),
            Refusal::Invalid,
        ),
        (changed(|one| one.expires_at_ms += DAY), Refusal::Invalid),
        (
            changed(|one| one.token_sha256.truncate(3)),
            Refusal::Invalid,
        ),
    ] {
        refuse(&mut cluster, body, refusal);
    }
    assert_eq!(cluster.state.spent_token_count(), 0);
    // An entry of an agent gives nothing for a token.
    let agents = entry(
        "web",
        "/spire/agent/test/a",
        "/web",
        &["github:repository_id:7"],
    );
    cluster.create(agents);
    let body = changed(|one| one.entry_id = "web".into());
    refuse(&mut cluster, body, Refusal::NotAuthorized);
}

#[test]
fn an_entry_that_does_not_say_whose_tokens_is_refused_when_made_and_when_changed() {
    let mut cluster = cluster();
    let unbound = ["github:ref:refs/heads/main", "github:repository:acme/web"];
    let of = |parent: &str, selectors: &[&str]| entry("new", parent, "/new", selectors);
    assert_eq!(
        cluster.create(of(PARENT, &unbound)).refusal(),
        Refusal::UnboundEntry
    );
    let foreign = of(PARENT, &["github:repository_id:7", "unix:uid:0"]);
    assert_eq!(cluster.create(foreign).refusal(), Refusal::Invalid);
    let unknown = of("/spire/issuer/gitlab", &["gitlab:project_id:7"]);
    assert_eq!(cluster.create(unknown).refusal(), Refusal::NotFound);
    let update = Update {
        entry: Some(entry("deploy", PARENT, "/ci/deploy", &unbound)),
        expected_revision: 0,
    };
    let updates = vec![update];
    let body = Body::UpdateEntries(UpdateEntries { updates });
    let item = cluster.apply(local_actor(), body).result.items.remove(0);
    assert_eq!(item.refusal(), Refusal::UnboundEntry);
    assert!(
        item.detail.contains("github:repository_id"),
        "{}",
        item.detail
    );
}

#[test]
fn tenants_make_entries_for_tokens_in_their_own_scope_and_no_issuers() {
    let mut cluster = cluster();
    let tenant = grant(1, &["group:acme"], Role::Tenant, "/acme");
    cluster.accept(local_actor(), put_grant(tenant));
    let sign_in = cluster.sign_in(0xa1, &["group:acme"]);
    cluster.accept(unidentified_actor(), sign_in);
    let mut create = |path: &str| {
        let entries = vec![entry(
            "acme-deploy",
            PARENT,
            path,
            &["github:repository_id:8"],
        )];
        let body = mintmark_proto::mintmark::raft::v1::CreateEntries { entries };
        let applied = cluster.apply(operator_actor(0xa1), Body::CreateEntries(body));
        applied.result.items[0].refusal()
    };
    assert_eq!(create("/acme/deploy"), Refusal::Unspecified);
    assert_eq!(create("/lab/deploy"), Refusal::OutOfRole);
    let other = TokenIssuer {
        name: "other".into(),
        url: "https://other".into(),
        ..github()
    };
    cluster.refuse(operator_actor(0xa1), put(other, false), Refusal::OutOfRole);
    cluster.refuse(operator_actor(0xa1), remove("github"), Refusal::OutOfRole);
}

#[test]
fn a_removed_issuer_gives_nothing_more() {
    let mut cluster = cluster();
    let body = exchange(&cluster, "token");
    assert_eq!(apply(&mut cluster, body).refusal(), Refusal::Unspecified);
    cluster.accept(local_actor(), remove("github"));
    assert_eq!(
        issue(&mut cluster, "token", |_| {}).refusal(),
        Refusal::NotFound
    );
    let next = exchange(&cluster, "next");
    refuse(&mut cluster, next, Refusal::NotFound);
    cluster.refuse(local_actor(), remove("github"), Refusal::NotFound);
}

#[test]
fn an_issuer_is_changed_only_by_those_who_say_so_and_has_its_url_for_itself() {
    let mut cluster = cluster();
    cluster.refuse(local_actor(), put(github(), false), Refusal::AlreadyExists);
    let again = TokenIssuer {
        name: "again".into(),
        ..github()
    };
    cluster.refuse(local_actor(), put(again, false), Refusal::AlreadyExists);
    let nameless = TokenIssuer {
        name: "a/b".into(),
        ..github()
    };
    cluster.refuse(local_actor(), put(nameless, false), Refusal::Invalid);
    let changed = TokenIssuer {
        audience: "other".into(),
        ..github()
    };
    cluster.accept(local_actor(), put(changed, true));
    let issuers: Vec<&str> = cluster
        .state
        .token_issuers()
        .map(|one| &*one.audience)
        .collect();
    assert_eq!(issuers, ["other"]);
}

/// A user's browser, or an attacker who reads its traffic, must not obtain a workload's identity.
#[test]
fn a_token_with_which_people_sign_in_never_counts_for_a_program() {
    let sign_in_with = |cluster: &TestCluster, client_id: &str| {
        let provider = Provider {
            issuer: github().url,
            client_id: client_id.to_owned(),
            groups_claim: "groups".into(),
            ..Provider::default()
        };
        let settings = Some(Settings {
            provider: Some(provider),
            ..cluster.state.settings().unwrap().clone()
        });
        Body::ChangeSettings(ChangeSettings {
            settings,
            expected_revision: 0,
        })
    };
    let mut cluster = cluster();
    let same = sign_in_with(&cluster, &github().audience);
    cluster.refuse(local_actor(), same, Refusal::Conflict);
    // The same provider may serve both, as GitLab does.
    let own = sign_in_with(&cluster, "people");
    cluster.accept(local_actor(), own);
    let audience = "people".to_owned();
    let issuer = TokenIssuer {
        audience,
        ..github()
    };
    cluster.refuse(local_actor(), put(issuer, true), Refusal::Conflict);
}

#[test]
fn tokens_are_remembered_until_they_expire_also_in_snapshots() {
    let mut cluster = cluster();
    for token in ["one", "two"] {
        let body = exchange(&cluster, token);
        assert_eq!(apply(&mut cluster, body).refusal(), Refusal::Unspecified);
    }
    let copy = State::decode(&cluster.state.encode()).unwrap();
    assert_eq!(copy, cluster.state);
    assert_eq!(copy.spent_token_count(), 2);
    let prune = || Body::PruneExpired(mintmark_proto::mintmark::raft::v1::PruneExpired {});
    cluster.sleep(5 * MINUTE);
    cluster.accept(server_actor(1), prune());
    assert_eq!(
        cluster.state.spent_token_count(),
        2,
        "servers accept them a little longer"
    );
    cluster.sleep(2 * MINUTE);
    cluster.accept(server_actor(1), prune());
    assert_eq!(cluster.state.spent_token_count(), 0);
}

#[test]
fn after_a_restore_no_token_counts_that_may_have_been_exchanged() {
    let mut cluster = cluster();
    let old = exchange(&cluster, "token");
    cluster.sleep(MINUTE);
    let origin = format!("{TRUST_DOMAIN}/audit/2-0a0b0c0d");
    let signer = NoteSigner::from_seed(&origin, &[8; 32]).unwrap();
    let epoch = BeginEpoch {
        epoch: 2,
        ground: "restored".into(),
        known_until_ms: cluster.now,
        log_key: Some(LogKey {
            public_key: signer.verifier().public_key().to_vec(),
            origin,
            vault_record: "log".into(),
        }),
        log_key_record: Some(record("log", 1)),
        ..BeginEpoch::default()
    };
    cluster.accept(local_actor(), Body::BeginEpoch(epoch));
    refuse(&mut cluster, old, Refusal::TokenSpent);
    cluster.sleep(2 * MINUTE);
    let new = exchange(&cluster, "new");
    assert_eq!(apply(&mut cluster, new).refusal(), Refusal::Unspecified);
}

#[test]
fn before_format_5_there_are_no_issuers() {
    let mut cluster = TestCluster::with_authorities();
    cluster.refuse(local_actor(), put(github(), false), Refusal::Format);
    let body = exchange(&cluster, "token");
    refuse(&mut cluster, body, Refusal::Format);
    // An entry with such a parent was like any other.
    let unbound = entry("old", PARENT, "/old", &["unix:uid:0"]);
    assert_eq!(cluster.create(unbound).refusal(), Refusal::Unspecified);
}

#[test]
fn apply_keeps_the_gitlab_rules_of_release_0_3_until_the_format_is_raised() {
    let parent = "/spire/issuer/gitlab";
    for (format, is_current) in [(FORMAT_RELEASE_0_3, false), (FORMAT_NEWEST, true)] {
        let mut cluster = TestCluster::with_authorities();
        cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
        let gitlab = TokenIssuer {
            name: "gitlab".into(),
            platform: TokenPlatform::Gitlab.into(),
            ..github()
        };
        cluster.accept(local_actor(), put(gitlab, false));
        let branch = ["gitlab:project_id:7", "gitlab:ref:main"];
        let created = cluster.create(entry("deploy", parent, "/ci/deploy", &branch));
        assert_eq!(created.refusal(), Refusal::Unspecified);
        let added = ["gitlab:job_project_id:7", "gitlab:ref_path:refs/heads/main"];
        let created = cluster.create(entry("new", parent, "/ci/new", &added));
        assert_eq!(created.refusal() == Refusal::Unspecified, is_current);
        for (claim, is_allowed) in [
            ("gitlab:ref_type:branch", true),
            ("gitlab:ref_type:tag", false),
            ("gitlab:pipeline_source:parent_pipeline", false),
        ] {
            let shown = [branch[0], branch[1], claim];
            // A server of this release never proposes the exchange, whatever the format.
            let issuer = cluster.state.token_issuers().next().unwrap();
            let selectors = shown.iter().map(|text| text.parse().unwrap()).collect();
            let found = cluster
                .state
                .entries_for_token(issuer, &selectors, cluster.timestamp());
            assert_eq!(found.len(), usize::from(is_allowed), "{claim}");
            let body = ExchangeToken {
                issuer: "gitlab".into(),
                selectors: shown.map(str::to_owned).into(),
                ..exchange(&cluster, claim)
            };
            let is_accepted = apply(&mut cluster, body).refusal() == Refusal::Unspecified;
            assert_eq!(
                is_accepted,
                is_allowed || !is_current,
                "{claim} in format {format}"
            );
        }
    }
}

#[test]
fn a_spent_token_that_was_pruned_under_a_wrong_clock_stays_spent() {
    let mut cluster = cluster();
    let spent = exchange(&cluster, "token");
    assert_eq!(
        apply(&mut cluster, spent.clone()).refusal(),
        Refusal::Unspecified
    );
    crate::time_reset::jump_ahead(&mut cluster);
    assert_eq!(cluster.state.spent_token_count(), 0);
    crate::time_reset::reset_time(&mut cluster);
    refuse(&mut cluster, spent, Refusal::TokenSpent);
}
