#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "tests"
)]

mod lines;

use mintmark_governance::id_token::ProviderKeys;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::validity::Validity;
use mintmark_proto::mintmark::cluster::v1 as cluster_wire;
use mintmark_proto::mintmark::cluster::v1::cluster_server::Cluster as _;
use mintmark_proto::mintmark::raft::v1::activate_authority::Ground;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    ActivateAuthority, CommandResult, CreateEntries, Intent, IssueBatch, RemoveServer, actor,
    intent,
};
use mintmark_proto::mintmark::state::v1::{AuthorityKind, Entry, Selector};
use mintmark_proto::spire::svid::MintJwtsvidRequest;
use mintmark_proto::spire::svid::svid_server::Svid as _;
use mintmark_proto::spire::types::Spiffeid;
use sha2::{Digest as _, Sha256};

use super::*;
use crate::request::check_accepted;
use crate::testing::{TestServer, local_request};

/// Returns the error that a caller gets when the state refuses a whole command.
fn told(result: &CommandResult) -> (Code, GrpcCode, String) {
    let error = check_accepted(result).unwrap_err();
    let (code, grpc) = error.error_and_grpc_codes();
    let status = Status::from(error);
    assert_eq!(status.code(), grpc);
    (code, grpc, status.message().to_owned())
}

#[tokio::test(start_paused = true)]
async fn what_the_state_refuses_as_a_whole_has_its_code() {
    let fixture = TestServer::new().await;
    let last = Body::RemoveServer(RemoveServer {
        node_id: 1,
        ..RemoveServer::default()
    });
    let refused = fixture.propose(actor::Kind::Local, last).await;
    let (code, grpc, text) = told(&refused);
    assert_eq!((code, grpc), (code::CONFLICT, GrpcCode::FailedPrecondition));
    assert!(text.starts_with("MM-1206: the last server"), "{text}");

    let intents = vec![Intent::default(); mintmark_state::INTENT_BATCH_MAX + 1];
    let many = Body::IssueBatch(IssueBatch { intents });
    let refused = fixture.propose(actor::Kind::Local, many).await;
    let (code, grpc, text) = told(&refused);
    assert_eq!((code, grpc), (code::LIMIT, GrpcCode::ResourceExhausted));
    assert!(text.starts_with("MM-1213: "), "{text}");
}

#[test]
fn an_approval_after_an_old_sign_in_has_its_code() {
    let refused = CommandResult {
        refusal: Refusal::SignInTooOld.into(),
        ..CommandResult::default()
    };
    let (code, grpc, _) = told(&refused);
    assert_eq!(
        (code, grpc),
        (code::SIGN_IN_TOO_OLD, GrpcCode::PermissionDenied)
    );
}

#[test]
fn keys_of_an_issuer_that_cannot_be_read_are_no_fault_of_the_token() {
    let error = ApiError::from(ProgramTokenError::UnreadableIssuerKeys {
        issuer_name: "ci".to_owned(),
        source: ProviderKeys::parse(b"{").unwrap_err(),
    });
    assert_eq!(
        error.error_and_grpc_codes(),
        (code::ISSUER_SILENT, GrpcCode::Unavailable)
    );
}

#[tokio::test(start_paused = true)]
async fn an_entry_that_is_there_already_has_its_code() {
    let fixture = TestServer::new().await;
    let agent = fixture.join("a", &[]).await;
    let entry = Entry {
        id: "e".into(),
        spiffe_id: "spiffe://example.org/web".into(),
        parent_id: agent.to_string(),
        selectors: vec![Selector {
            kind: "unix".into(),
            value: "uid:1".into(),
        }],
        ..Entry::default()
    };
    let create = || {
        Body::CreateEntries(CreateEntries {
            entries: vec![entry.clone()],
        })
    };
    fixture.apply(create()).await;
    let again = fixture.propose(actor::Kind::Local, create()).await;
    let error = ApiError::Refused {
        kind: again.items[0].refusal(),
        detail: again.items[0].detail.clone(),
    };
    let item = error.to_item_status();
    assert_eq!(item.code, i32::from(GrpcCode::AlreadyExists));
    assert!(item.message.starts_with("MM-1204: "), "{item:?}");
}

#[tokio::test(start_paused = true)]
async fn a_server_without_authorities_says_so() {
    let fixture = TestServer::new().await;
    let request = MintJwtsvidRequest {
        id: Some(Spiffeid {
            trust_domain: "example.org".into(),
            path: "/web".into(),
        }),
        audience: vec!["a".into()],
        ttl: 0,
    };
    let service = fixture.services.svid.clone();
    let status = service
        .mint_jwtsvid(local_request(request))
        .await
        .unwrap_err();
    assert_eq!(status.code(), GrpcCode::Unavailable);
    assert!(status.message().starts_with("MM-1305"), "{status:?}");
}

/// Accepts an attested agent's first SVID. Agents without one are not waited for.
async fn give_svid(server: &TestServer, agent: &SpiffeId) {
    let authority = server.consensus.read(|state| {
        let active = state.active_authority(AuthorityKind::X509);
        active.unwrap().id.clone()
    });
    let subject = intent::AgentSubject {
        agent_id: agent.to_string(),
        presented_serial: Vec::new(),
    };
    let now = server.host.clock.now();
    let validity = Validity::issued_at(now, Duration::from_secs(1_800));
    let intent = Intent {
        kind: intent::Kind::X509.into(),
        subject: Some(intent::Subject::Agent(subject)),
        spiffe_id: agent.to_string(),
        authority_id: authority,
        serial: vec![1; 16],
        svid_hash: vec![2; 32],
        spki_sha256: Sha256::digest(agent.as_str()).to_vec(),
        not_before_ms: validity.not_before.unix_millis(),
        not_after_ms: validity.not_after.unix_millis(),
        ..Intent::default()
    };
    let intents = vec![intent];
    let batch = Body::IssueBatch(IssueBatch { intents });
    let result = server.propose(actor::Kind::Nobody, batch).await;
    let item = &result.items[0];
    assert_eq!(item.refusal(), Refusal::Unspecified, "{}", item.detail);
}

#[tokio::test(start_paused = true)]
async fn a_second_authority_on_its_way_is_refused_and_so_is_one_that_nobody_acknowledged() {
    let fixture = TestServer::issuing(false).await;
    // It never acknowledges, so the next authority waits for it.
    let silent = fixture.join("silent", &[]).await;
    give_svid(&fixture, &silent).await;
    let service = fixture.services.cluster.clone();
    let prepare = || {
        let kind = AuthorityKind::X509.into();
        service.prepare_authority(local_request(cluster_wire::PrepareAuthorityRequest {
            kind,
        }))
    };
    let prepared = prepare().await.unwrap().into_inner().authority_id;
    let status = prepare().await.unwrap_err();
    assert_eq!(status.code(), GrpcCode::FailedPrecondition);
    assert!(status.message().starts_with("MM-1313"), "{status:?}");

    let published = async {
        let mut applied = fixture.consensus.watch_position();
        let is_published = || {
            fixture.consensus.read(|state| {
                let authority = state.authority(&prepared);
                authority.is_some_and(|one| one.published_at_ms > 0)
            })
        };
        while !is_published() {
            applied.changed().await.unwrap();
        }
    };
    tokio::time::timeout(Duration::from_secs(60), published)
        .await
        .expect("it is published");
    let activate = Body::ActivateAuthority(ActivateAuthority {
        authority_id: prepared.clone(),
        ground: Ground::Acknowledged.into(),
    });
    let refused = fixture.propose(actor::Kind::Local, activate).await;
    let (code, _, text) = told(&refused);
    assert_eq!(code, code::REFUSED);
    assert!(text.contains("not acknowledged"), "{text}");
}

#[test]
fn what_lacks_a_role_or_a_sign_in_has_a_code_of_its_own() {
    for (refusal, code) in [
        (Refusal::OutOfRole, "MM-1340"),
        (Refusal::Suspended, "MM-1341"),
        (Refusal::SignedOut, "MM-1342"),
        (Refusal::NotGoverned, "MM-1343"),
        (Refusal::LastAdmin, "MM-1344"),
    ] {
        assert_eq!(refusal_codes(refusal).0.to_string(), code);
    }
}

#[test]
fn failures_after_an_intent_was_prepared_keep_their_codes() {
    let codes = |error: IssueError| ApiError::from(error).error_and_grpc_codes();
    let retry_after = Duration::from_secs(1);
    let shed = || IssueError::from(CommitError::Overloaded(Overloaded::new(retry_after)));
    assert!(matches!(ApiError::from(shed()), ApiError::Overloaded(_)));
    assert_eq!(
        codes(shed()),
        (code::OVERLOADED, GrpcCode::ResourceExhausted)
    );
    let refused = CommitError::Refused {
        kind: Refusal::Clock,
        detail: String::new(),
    };
    assert_eq!(
        codes(refused.into()),
        (code::CLOCK_SKEW, GrpcCode::Unavailable)
    );
    for (error, expected) in [
        (ReleaseError::NoRecentQuorumContact(None), code::STALE),
        (
            ReleaseError::AcceptedIntentTooOld(Duration::ZERO),
            code::TOO_LATE,
        ),
        (
            ReleaseError::DeniedAfterCommit("banned"),
            code::DENIED_MEANWHILE,
        ),
        (ReleaseError::SelfCheck(String::new()), code::SELF_CHECK),
    ] {
        assert_eq!(codes(IssueError::Release(error)).0, expected);
    }
}
