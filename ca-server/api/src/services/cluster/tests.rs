#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "tests"
)]

use mintmark_proto::mintmark::cluster::v1::cluster_server::Cluster as _;
use mintmark_proto::mintmark::raft::v1::{BanAgent, CreateEntries};
use mintmark_proto::mintmark::state::v1::{Entry, Selector, Settings};
use tonic::Code;

use super::*;
use crate::testing::{START_TIME, TestServer, anonymous_request, local_request, silent_server};

fn selector(text: &str) -> Selector {
    let (kind, value) = text.split_once(':').unwrap();
    Selector {
        kind: kind.into(),
        value: value.into(),
    }
}

fn entry(name: &str, parent: &str, path: &str, with: &[&str]) -> Entry {
    Entry {
        id: name.into(),
        spiffe_id: format!("spiffe://example.org{path}"),
        parent_id: parent.into(),
        selectors: with.iter().map(|text| selector(text)).collect(),
        ..Entry::default()
    }
}

async fn create(server: &TestServer, entries: Vec<Entry>) {
    let result = server
        .apply(command::Body::CreateEntries(CreateEntries { entries }))
        .await;
    assert!(
        result.items.iter().all(|item| item.refusal == 0),
        "{result:?}"
    );
}

async fn explain(
    service: &ClusterService,
    spiffe_id: &str,
    selectors: &[&str],
) -> Vec<(String, Vec<String>, Vec<String>)> {
    let request = wire::ExplainEntriesRequest {
        spiffe_id: spiffe_id.into(),
        selectors: selectors.iter().map(|text| selector(text)).collect(),
    };
    let response = service
        .explain_entries(local_request(request))
        .await
        .unwrap()
        .into_inner();
    let shown = |found: wire::explain_entries_response::Match| {
        let missing = found
            .missing
            .iter()
            .map(|s| format!("{}:{}", s.kind, s.value))
            .collect();
        (found.entry.unwrap().id, missing, found.agents)
    };
    response.matches.into_iter().map(shown).collect()
}

#[tokio::test(start_paused = true)]
async fn the_status_is_that_of_this_server() {
    let fixture = TestServer::new().await;
    let service = fixture.services.cluster.clone();
    let status = service
        .get_status(local_request(wire::GetStatusRequest {}))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (status.node_id, status.leader, status.role.as_str()),
        (1, 1, "leader")
    );
    assert_eq!(
        (status.trust_domain.as_str(), status.epoch),
        ("example.org", 1)
    );
    assert!(status.applied_index > 0 && status.applied_index <= status.last_log_index);
    assert_eq!(status.cluster_id, [9; 16]);
    assert!(!status.sealed);
    assert_eq!(status.started_at_ms, START_TIME.unix_millis());
    assert_eq!(status.audit_size, fixture.consensus.read(State::audit_size));
    let [member] = &status.members[..] else {
        panic!("one member: {:?}", status.members)
    };
    assert!(member.voter && member.issuing);
    assert_eq!(
        (member.name.as_str(), member.matched_index),
        ("one", status.last_log_index)
    );
    assert_eq!(status.settings.unwrap().x509_svid_ttl_seconds, 3_600);
}

#[tokio::test(start_paused = true)]
async fn an_explanation_names_what_matches_what_is_near_and_who_serves() {
    let fixture = TestServer::new().await;
    let agent = fixture.join("a", &[("k", "1")]).await.to_string();
    let banned = fixture.join("b", &[("k", "1")]).await.to_string();
    fixture
        .apply(command::Body::BanAgent(BanAgent { agent_id: banned }))
        .await;
    let alias = "spiffe://example.org/nodes";
    create(
        &fixture,
        vec![
            entry(
                "alias",
                "spiffe://example.org/spire/server",
                "/nodes",
                &["k:1"],
            ),
            entry("web", alias, "/web", &["unix:uid:1", "unix:gid:1"]),
            entry("db", "spiffe://example.org/nowhere", "/db", &["unix:uid:1"]),
        ],
    )
    .await;
    let service = fixture.services.cluster.clone();
    let web = || ("web".to_owned(), Vec::new(), vec![agent.clone()]);
    assert_eq!(
        explain(&service, "spiffe://example.org/web", &[]).await,
        [web()]
    );
    let found = explain(&service, "", &["unix:uid:1"]).await;
    let db = || ("db".to_owned(), Vec::new(), Vec::new());
    let near = (
        "web".to_owned(),
        vec!["unix:gid:1".to_owned()],
        vec![agent.clone()],
    );
    assert_eq!(found, [db(), near.clone()], "the nearest first");
    assert_eq!(
        explain(&service, "spiffe://example.org/web", &["unix:uid:1"]).await,
        [near]
    );
    assert_eq!(
        explain(&service, "", &["unix:uid:1", "unix:gid:1"]).await,
        [db(), web()]
    );
    assert!(
        explain(&service, "spiffe://example.org/none", &[])
            .await
            .is_empty()
    );
}

#[tokio::test(start_paused = true)]
async fn questions_that_ask_nothing_or_too_much_are_refused() {
    let service = TestServer::new().await.services.cluster.clone();
    let ask = |spiffe_id: &str, selectors: Vec<Selector>| {
        let request = wire::ExplainEntriesRequest {
            spiffe_id: spiffe_id.into(),
            selectors,
        };
        let service = service.clone();
        async move {
            service
                .explain_entries(local_request(request))
                .await
                .unwrap_err()
                .code()
        }
    };
    assert_eq!(ask("", Vec::new()).await, Code::InvalidArgument);
    assert_eq!(ask("web", Vec::new()).await, Code::InvalidArgument);
    assert_eq!(
        ask("", vec![Selector::default()]).await,
        Code::InvalidArgument
    );
    assert_eq!(
        ask("", vec![selector("a:1"); 1_001]).await,
        Code::ResourceExhausted
    );
}

#[tokio::test(start_paused = true)]
async fn a_change_of_settings_names_what_it_changes_and_is_made_once() {
    let fixture = TestServer::new().await;
    let service = fixture.services.cluster.clone();
    let change = || {
        let asked = wire::ChangeSettingsRequest {
            x509_svid_ttl_seconds: Some(1_800),
            jwt_issuer: Some("https://tokens.example.org".into()),
            ..wire::ChangeSettingsRequest::default()
        };
        service.change_settings(local_request(asked))
    };
    let now = || {
        let consensus = &fixture.consensus;
        consensus.read(|state| (state.settings().cloned(), state.audit_size()))
    };
    let (before, leaves) = now();
    let before = before.unwrap();
    let after = Settings {
        x509_svid_ttl_seconds: 1_800,
        jwt_issuer: "https://tokens.example.org".into(),
        revision: before.revision + 1,
        ..before.clone()
    };
    let answer = change().await.unwrap().into_inner();
    let told = (answer.before, answer.after);
    assert_eq!(told, (Some(before), Some(after.clone())));
    assert_eq!(now(), (Some(after.clone()), leaves + 1));
    let answer = change().await.unwrap().into_inner();
    assert_eq!(answer.before, answer.after);
    assert_eq!(now(), (Some(after), leaves + 1), "there was nothing to do");
}

#[tokio::test(start_paused = true)]
async fn settings_that_do_not_fit_together_are_refused_with_what_would_fit() {
    let fixture = TestServer::new().await;
    let service = fixture.services.cluster.clone();
    let none = wire::ChangeSettingsRequest::default;
    let refused = [
        (
            wire::ChangeSettingsRequest {
                ca_ttl_seconds: Some(7_200),
                ..none()
            },
            "lower ttl.x509_svid to at most 20m",
        ),
        (
            wire::ChangeSettingsRequest {
                jwt_svid_ttl_seconds: Some(0),
                ..none()
            },
            "ttl.jwt_svid is 0s",
        ),
        (
            wire::ChangeSettingsRequest {
                jwt_issuer: Some("two\nlines".into()),
                ..none()
            },
            "jwt_issuer must be printable text",
        ),
        (
            wire::ChangeSettingsRequest {
                pq: Some(9),
                ..none()
            },
            "pq is unknown",
        ),
    ];
    let settings = || fixture.consensus.read(|s| s.settings().cloned());
    let before = settings();
    for (asked, says) in refused {
        let refused = service
            .change_settings(local_request(asked))
            .await
            .unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument, "{refused:?}");
        assert!(refused.message().contains(says), "{refused:?}");
    }
    assert_eq!(settings(), before);
}

#[tokio::test(start_paused = true)]
async fn the_cluster_is_for_administrators() {
    let service = TestServer::new().await.services.cluster.clone();
    let status = service
        .get_status(anonymous_request(wire::GetStatusRequest {}))
        .await;
    assert_eq!(status.unwrap_err().code(), Code::PermissionDenied);
    let list = service
        .list_authorities(anonymous_request(wire::ListAuthoritiesRequest {}))
        .await;
    assert_eq!(list.unwrap_err().code(), Code::PermissionDenied);
    let prepare = service
        .prepare_authority(anonymous_request(wire::PrepareAuthorityRequest::default()))
        .await;
    assert_eq!(prepare.unwrap_err().code(), Code::PermissionDenied);
    let taint = service
        .taint_authority(anonymous_request(wire::TaintAuthorityRequest::default()))
        .await;
    assert_eq!(taint.unwrap_err().code(), Code::PermissionDenied);
    let revoke = service
        .revoke_authority(anonymous_request(wire::RevokeAuthorityRequest::default()))
        .await;
    assert_eq!(revoke.unwrap_err().code(), Code::PermissionDenied);
    let remove = service
        .remove_server(anonymous_request(wire::RemoveServerRequest {
            node_id: 1,
            ..Default::default()
        }))
        .await;
    assert_eq!(remove.unwrap_err().code(), Code::PermissionDenied);
    let settings = service
        .change_settings(anonymous_request(wire::ChangeSettingsRequest::default()))
        .await;
    assert_eq!(settings.unwrap_err().code(), Code::PermissionDenied);
    let explain = service
        .explain_entries(anonymous_request(wire::ExplainEntriesRequest::default()))
        .await;
    assert_eq!(explain.unwrap_err().code(), Code::PermissionDenied);
    let kind = wire::PrepareAuthorityRequest { kind: 9 };
    let refused = service.prepare_authority(local_request(kind)).await;
    assert_eq!(refused.unwrap_err().code(), Code::InvalidArgument);
    let list = service
        .list_authorities(local_request(wire::ListAuthoritiesRequest {}))
        .await;
    assert!(list.unwrap().into_inner().authorities.is_empty());
}

#[tokio::test(start_paused = true)]
async fn authorities_follow_each_other_without_anybody_asking() {
    use mintmark_proto::mintmark::state::v1::AuthorityState;
    let fixture = TestServer::issuing_with(|settings| {
        settings.ca_ttl_seconds = 600;
        settings.x509_svid_ttl_seconds = 60;
        settings.jwt_svid_ttl_seconds = 60;
        settings.agent_svid_ttl_seconds = 60;
    })
    .await;
    let service = fixture.services.cluster.clone();
    let mut seen = BTreeSet::new();
    for _ in 0..200 {
        tokio::time::sleep(std::time::Duration::from_secs(10)).await;
        let now = fixture.host.clock.now();
        let list = service
            .list_authorities(local_request(wire::ListAuthoritiesRequest {}))
            .await;
        let list = list.unwrap().into_inner().authorities;
        for kind in [AuthorityKind::X509, AuthorityKind::Jwt] {
            let active: Vec<_> = list
                .iter()
                .filter(|authority| authority.kind() == kind)
                .filter(|authority| authority.state() == AuthorityState::Active)
                .collect();
            assert_eq!(active.len(), 1, "{list:?}");
            // There is always time for the longest leaf.
            assert!(
                active[0].not_after_ms - now.unix_millis() >= 60_000,
                "{list:?}"
            );
            seen.insert(active[0].id.clone());
        }
    }
    assert!(
        seen.len() >= 8,
        "2000 s of authorities that live 600 s: {seen:?}"
    );
    let list = service
        .list_authorities(local_request(wire::ListAuthoritiesRequest {}))
        .await;
    assert!(
        list.unwrap().into_inner().authorities.len() <= 12,
        "the old ones go"
    );
}

#[tokio::test(start_paused = true)]
async fn an_operator_prepares_an_authority_once() {
    let fixture = TestServer::issuing(false).await;
    let service = fixture.services.cluster.clone();
    let prepare = || {
        let kind = AuthorityKind::X509.into();
        service.prepare_authority(local_request(wire::PrepareAuthorityRequest { kind }))
    };
    let id = prepare().await.unwrap().into_inner().authority_id;
    let list = service
        .list_authorities(local_request(wire::ListAuthoritiesRequest {}))
        .await;
    let list = list.unwrap().into_inner();
    assert!(
        list.authorities.iter().any(|authority| authority.id == id),
        "{list:?}"
    );
    assert_eq!(
        prepare().await.unwrap_err().code(),
        Code::FailedPrecondition
    );
}

#[tokio::test(start_paused = true)]
async fn authorities_are_not_replaced_by_command_while_older_servers_may_be_there() {
    let fixture = TestServer::issuing(false).await;
    let service = fixture.services.cluster.clone();
    let replace =
        || service.replace_authorities(local_request(wire::ReplaceAuthoritiesRequest::default()));
    let leaves = || fixture.consensus.read(State::audit_size);
    let before = leaves();
    let refused = replace().await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().starts_with("MM-1219"), "{refused:?}");
    assert_eq!(
        leaves(),
        before,
        "an older server would stop at the command"
    );
    let format = mintmark_state::FORMAT_AUTHORITY_REPLACEMENT;
    let raise = mintmark_proto::mintmark::raft::v1::RaiseFormat { format };
    fixture.apply(command::Body::RaiseFormat(raise)).await;
    assert!(replace().await.unwrap().into_inner().started);
}

#[tokio::test(start_paused = true)]
async fn a_tainted_authority_is_not_revoked_before_another_took_its_place() {
    let fixture = TestServer::issuing(false).await;
    let service = fixture.services.cluster.clone();
    // The next authority waits for it.
    fixture
        .apply(command::Body::AdmitServer(silent_server()))
        .await;
    let active = || {
        let active = |state: &State| state.active_authority(AuthorityKind::X509).cloned();
        fixture.consensus.read(active).unwrap()
    };
    let authority_id = active().id;
    let revoke = || {
        let authority_id = authority_id.clone();
        service.revoke_authority(local_request(wire::RevokeAuthorityRequest { authority_id }))
    };
    let taint = wire::TaintAuthorityRequest {
        authority_id: authority_id.clone(),
    };
    let tainted = service.taint_authority(local_request(taint)).await.unwrap();
    assert!(tainted.into_inner().authority.unwrap().tainted);
    let refused = revoke().await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().starts_with("MM-1216"), "{refused:?}");

    let replaced = async {
        let mut applied = fixture.consensus.watch_position();
        while active().id == authority_id {
            applied.changed().await.unwrap();
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(60), replaced)
        .await
        .expect("it is replaced although a server is silent");
    assert!(!active().tainted);
    // All of its SVIDs have expired, so the authority was retired automatically.
    let late = revoke().await.unwrap_err();
    assert!(late.message().starts_with("MM-1214"), "{late:?}");
}
