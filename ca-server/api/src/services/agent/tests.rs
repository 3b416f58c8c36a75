#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "tests"
)]

use mintmark_attestation::join_token;
use mintmark_identity::entropy::SeededEntropy;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::spire::agent::agent_server::Agent as _;
use mintmark_proto::spire::agent::{count_agents_request, list_agents_request};
use mintmark_proto::spire::types::selector_match::MatchBehavior;
use prost::Message as _;
use tonic::Code;

use super::filter::parse_expires_before;
use super::token::TOKEN_TTL_DEFAULT;
use super::*;
use crate::testing::{START_TIME, TestServer, anonymous_request, local_request};

fn wire_id(path: &str) -> types::Spiffeid {
    types::Spiffeid {
        trust_domain: "example.org".into(),
        path: path.into(),
    }
}

async fn names(service: &AgentService, filter: list_agents_request::Filter) -> Vec<String> {
    let request = wire::ListAgentsRequest {
        filter: Some(filter),
        ..wire::ListAgentsRequest::default()
    };
    let response = service
        .list_agents(local_request(request))
        .await
        .unwrap()
        .into_inner();
    let name = |agent: types::Agent| {
        agent
            .id
            .unwrap()
            .path
            .rsplit('/')
            .next()
            .unwrap()
            .to_owned()
    };
    response.agents.into_iter().map(name).collect()
}

fn code<T>(result: Result<Response<T>, Status>) -> Code {
    result.err().map_or(Code::Ok, |status| status.code())
}

async fn three_agents() -> AgentService {
    let fixture = TestServer::new().await;
    fixture.join("a", &[("k", "1")]).await;
    fixture.join("b", &[("k", "1"), ("k", "2")]).await;
    fixture.join("c", &[("k", "3")]).await;
    let request = wire::BanAgentRequest {
        id: Some(wire_id("/spire/agent/join_token/c")),
    };
    let service = fixture.services.agent.clone();
    service.ban_agent(local_request(request)).await.unwrap();
    service
}

#[tokio::test(start_paused = true)]
async fn agents_are_found_by_selectors_ban_type_and_expiry() {
    type Filter = list_agents_request::Filter;
    let service = three_agents().await;
    let selectors = ["1", "2"].map(|value| types::Selector {
        r#type: "k".into(),
        value: value.into(),
    });
    for (mode, expected) in [
        (MatchBehavior::MatchExact, &["b"][..]),
        (MatchBehavior::MatchSubset, &["a", "b"]),
        (MatchBehavior::MatchSuperset, &["b"]),
        (MatchBehavior::MatchAny, &["a", "b"]),
    ] {
        let by = types::SelectorMatch {
            selectors: selectors.to_vec(),
            r#match: mode.into(),
        };
        let filter = Filter {
            by_selector_match: Some(by),
            ..Filter::default()
        };
        assert_eq!(names(&service, filter).await, expected, "{mode:?}");
    }
    let banned = |banned| Filter {
        by_banned: Some(banned),
        ..Filter::default()
    };
    assert_eq!(names(&service, banned(true)).await, ["c"]);
    assert_eq!(names(&service, banned(false)).await, ["a", "b"]);
    let of_type = |kind: &str| Filter {
        by_attestation_type: kind.into(),
        ..Filter::default()
    };
    assert_eq!(names(&service, of_type("join_token")).await.len(), 3);
    assert_eq!(names(&service, of_type("x509pop")).await, [""; 0]);
    let can = Filter {
        by_can_reattest: Some(true),
        ..Filter::default()
    };
    assert_eq!(names(&service, can).await, [""; 0]);
    let expiring = Filter {
        by_expires_before: "2026-11-24T11:00:00Z".into(),
        ..Filter::default()
    };
    assert_eq!(names(&service, expiring).await.len(), 3, "none has an SVID");
    let count = count_agents_request::Filter {
        by_banned: Some(false),
        ..Default::default()
    };
    let request = local_request(wire::CountAgentsRequest {
        filter: Some(count),
    });
    assert_eq!(
        service
            .count_agents(request)
            .await
            .unwrap()
            .into_inner()
            .count,
        2
    );
}

#[tokio::test(start_paused = true)]
async fn pages_of_agents_follow_each_other() {
    let service = three_agents().await;
    let page = async |page_token: &str| {
        let request = wire::ListAgentsRequest {
            page_size: 2,
            page_token: page_token.into(),
            output_mask: Some(types::AgentMask {
                banned: true,
                ..types::AgentMask::default()
            }),
            ..wire::ListAgentsRequest::default()
        };
        service
            .list_agents(local_request(request))
            .await
            .map(Response::into_inner)
    };
    let first = page("").await.unwrap();
    assert_eq!(first.agents.len(), 2);
    assert!(first.agents[0].selectors.is_empty() && first.agents[0].attestation_type.is_empty());
    let second = page(&first.next_page_token).await.unwrap();
    assert!(second.agents[0].banned && second.agents.len() == 1);
    assert_eq!(second.next_page_token, "");
    assert_eq!(
        page("nonsense").await.unwrap_err().code(),
        Code::InvalidArgument
    );
}

#[tokio::test(start_paused = true)]
async fn an_evicted_agent_is_gone_and_a_banned_one_is_shown_without_a_serial() {
    let service = three_agents().await;
    let get = |path: &str| {
        let request = wire::GetAgentRequest {
            id: Some(wire_id(path)),
            output_mask: None,
        };
        service.get_agent(local_request(request))
    };
    let banned = get("/spire/agent/join_token/c").await.unwrap().into_inner();
    assert!(banned.banned && banned.x509svid_serial_number.is_empty());
    let evict = |path: &str| {
        let request = wire::DeleteAgentRequest {
            id: Some(wire_id(path)),
        };
        service.delete_agent(local_request(request))
    };
    evict("/spire/agent/join_token/c").await.unwrap();
    assert_eq!(code(get("/spire/agent/join_token/c").await), Code::NotFound);
    assert_eq!(
        code(evict("/spire/agent/join_token/c").await),
        Code::NotFound
    );
    assert_eq!(code(evict("/web").await), Code::InvalidArgument);
    let nothing = wire::GetAgentRequest {
        id: None,
        output_mask: None,
    };
    assert_eq!(
        code(service.get_agent(local_request(nothing)).await),
        Code::InvalidArgument
    );
    let foreign = types::Spiffeid {
        trust_domain: "other.org".into(),
        path: "/spire/agent/x/y".into(),
    };
    let foreign = wire::BanAgentRequest { id: Some(foreign) };
    assert_eq!(
        code(service.ban_agent(local_request(foreign)).await),
        Code::InvalidArgument
    );
}

#[tokio::test(start_paused = true)]
async fn a_token_is_known_to_who_asked_for_it_and_to_nobody_else() {
    let service = TestServer::new().await.services.agent.clone();
    let request = wire::CreateJoinTokenRequest {
        agent_id: Some(wire_id("/node-1")),
        ..wire::CreateJoinTokenRequest::default()
    };
    let token = service
        .create_join_token(local_request(request))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(token.value.len(), 36);
    assert_eq!(
        token.expires_at,
        START_TIME.saturating_add(TOKEN_TTL_DEFAULT).unix_secs()
    );
    let hash = join_token::token_sha256(token.value.as_bytes());
    let state = service.guard.consensus.read(State::encode);
    let holds = |bytes: &[u8], part: &[u8]| bytes.windows(part.len()).any(|window| window == part);
    assert!(holds(&state, &hash) && holds(&state, b"/node-1"));
    assert!(!holds(&state, token.value.as_bytes()));
    let size = service.guard.consensus.read(State::audit_size);
    for leaf in service
        .guard
        .consensus
        .read_leaves(0..size, usize::MAX)
        .await
        .unwrap()
    {
        assert!(!holds(&leaf, token.value.as_bytes()));
    }
    assert!(
        service
            .guard
            .consensus
            .read(|state| state.entries().len() == 0),
        "nor an entry yet"
    );
}

fn make(request: &wire::CreateJoinTokenRequest) -> Result<NewJoinToken, ApiError> {
    let domain = TrustDomain::parse("example.org").unwrap();
    NewJoinToken::from_request(request, &domain, START_TIME, &SeededEntropy::new(1))
}

#[test]
fn a_token_may_be_chosen_and_its_life_too() {
    let ttl = 30 * 24 * 60 * 60;
    let request = wire::CreateJoinTokenRequest {
        ttl,
        token: "chosen-1".into(),
        agent_id: None,
    };
    let made = make(&request).unwrap();
    assert_eq!(made.value, "chosen-1");
    assert_eq!(
        made.record.expires_at_ms,
        START_TIME.unix_millis() + i64::from(ttl) * 1_000
    );
    let record = made.record.encode_to_vec();
    assert!(
        !record.windows(6).any(|part| part == b"chosen"),
        "all that leaves this server"
    );
}

#[test]
fn what_cannot_be_a_token_is_refused() {
    let request = wire::CreateJoinTokenRequest::default;
    let day = 24 * 60 * 60;
    let foreign = types::Spiffeid {
        trust_domain: "other.org".into(),
        path: "/n".into(),
    };
    let refused = [
        wire::CreateJoinTokenRequest {
            ttl: -1,
            ..request()
        },
        wire::CreateJoinTokenRequest {
            ttl: 30 * day + 1,
            ..request()
        },
        wire::CreateJoinTokenRequest {
            token: "a/b".into(),
            ..request()
        },
        wire::CreateJoinTokenRequest {
            token: "a b".into(),
            ..request()
        },
        wire::CreateJoinTokenRequest {
            token: "..".into(),
            ..request()
        },
        wire::CreateJoinTokenRequest {
            token: "x".repeat(256),
            ..request()
        },
        wire::CreateJoinTokenRequest {
            agent_id: Some(foreign),
            ..request()
        },
        wire::CreateJoinTokenRequest {
            agent_id: Some(wire_id("")),
            ..request()
        },
        wire::CreateJoinTokenRequest {
            agent_id: Some(wire_id("/spire/server")),
            ..request()
        },
    ];
    for request in refused {
        let error = make(&request).err().unwrap();
        assert_eq!(
            error.error_and_grpc_codes().1,
            Code::InvalidArgument,
            "{request:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn only_administrators_administer_and_only_agents_report() {
    let service = three_agents().await;
    let list = service
        .list_agents(anonymous_request(wire::ListAgentsRequest::default()))
        .await;
    assert_eq!(code(list), Code::PermissionDenied);
    let token = service
        .create_join_token(anonymous_request(wire::CreateJoinTokenRequest::default()))
        .await;
    assert_eq!(code(token), Code::PermissionDenied);
    let id = Some(wire_id("/spire/agent/join_token/a"));
    let ban = service
        .ban_agent(anonymous_request(wire::BanAgentRequest { id }))
        .await;
    assert_eq!(code(ban), Code::PermissionDenied);
    let report = service
        .post_status(local_request(wire::PostStatusRequest::default()))
        .await;
    assert_eq!(code(report), Code::PermissionDenied);
}

#[test]
fn both_spellings_of_a_time_are_read() {
    let spire = parse_expires_before("2026-11-24 12:00:00 +0100 +01").unwrap();
    assert_eq!(spire, parse_expires_before("2026-11-24T11:00:00Z").unwrap());
    assert_eq!(parse_expires_before("").unwrap(), None);
    assert!(parse_expires_before("tomorrow").is_err());
    assert!(parse_expires_before("2026-11-24 12:00:00 +01é0 x").is_err());
}
