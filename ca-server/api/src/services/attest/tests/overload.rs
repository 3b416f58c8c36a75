//! A server whose admission slots are all taken.

use mintmark_proto::google::rpc::{RetryInfo, Status as RpcStatus};
use mintmark_proto::mintmark::agent::v1 as own;
use mintmark_proto::mintmark::agent::v1::agent_server::Agent as _;
use mintmark_proto::mintmark::exchange::v1::ExchangeTokenRequest;
use mintmark_proto::mintmark::exchange::v1::exchange_server::Exchange as _;
use mintmark_proto::mintmark::raft::v1::{RaiseFormat, TaintAuthority};
use mintmark_proto::mintmark::state::v1::AuthorityKind;
use mintmark_proto::urgency::{BACKGROUND_WAIT_MAX, URGENCY_HEADER, Urgency};
use mintmark_state::{FORMAT_RELEASE_0_3, FORMAT_RENEWAL_PROGRESS, State};
use prost::{Message as _, Name as _};

use super::*;
use crate::request_limits::RequestLimit;

async fn saturate(context: &TestServer) -> Vec<WorkSlot> {
    let other = SpiffeId::parse("spiffe://example.org/spire/agent/other").unwrap();
    let admission = &context.guard.admission;
    let slot = || admission.admit(&other, AgentWork::Svids(500), Turn::NORMAL);
    vec![slot().await.unwrap(), slot().await.unwrap()]
}

/// The retry hint of a shed request.
fn hint<T>(outcome: Result<T, Status>) -> Duration {
    let status = outcome.err().unwrap();
    assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
    assert!(status.message().starts_with("MM-1311"), "{status:?}");
    let details = RpcStatus::decode(status.details()).unwrap().details;
    let mut details = details.iter();
    let info = details.find(|any| any.type_url == RetryInfo::type_url());
    let info = RetryInfo::decode(info.unwrap().value.as_slice()).unwrap();
    info.retry_delay.unwrap().try_into().unwrap()
}

fn with_urgency<T>(message: T, chain: &[Vec<u8>], urgency: Option<Urgency>) -> Request<T> {
    let mut request = request_with_chain(message, chain);
    if let Some(urgency) = urgency {
        request
            .metadata_mut()
            .insert(URGENCY_HEADER, urgency.as_str().parse().unwrap());
    }
    request
}

fn x509_request(csr: Vec<u8>) -> own::IssueX509Request {
    let item = own::issue_x509_request::Item {
        entry_id: "web".into(),
        csr,
        ..Default::default()
    };
    own::IssueX509Request {
        items: vec![item],
        ..Default::default()
    }
}

#[tokio::test(start_paused = true)]
async fn every_issuing_path_sheds_before_it_parses_a_csr_and_logs_nothing() {
    let fixture = TestServer::issuing(false).await;
    let (parts, key) = (&fixture, KeyPair::generate().unwrap());
    let (joined_by, chain) = agent_with_an_entry(&fixture, &key).await;
    let unused = token(parts).await;
    let format = FORMAT_RELEASE_0_3;
    let raise = command::Body::RaiseFormat(RaiseFormat { format });
    fixture.apply(raise).await;
    let agent_id = format!("spiffe://example.org/spire/agent/join_token/{joined_by}");
    let (ours, spire) = (
        parts.services.mintmark_agent.clone(),
        parts.services.agent.clone(),
    );
    let (svids, exchange) = (parts.services.svid.clone(), parts.services.exchange.clone());
    tokio::time::sleep(Duration::from_secs(60)).await;
    let events = parts.consensus.read(State::audit_size);
    let slots = saturate(parts).await;

    // The CSRs are malformed, so parsing one would return another error.
    let own_svid = own::IssueX509Request {
        agent_csr: vec![1],
        ..Default::default()
    };
    let renewal = wire::RenewAgentRequest {
        params: Some(wire::AgentX509svidParams { csr: vec![1] }),
    };
    let jwt = own::IssueJwtRequest {
        entry_id: "web".into(),
        ..Default::default()
    };
    let spire_jwt = svid_wire::NewJwtsvidRequest {
        entry_id: "web".into(),
        audience: Vec::new(),
    };
    let mut resume = anonymous_request(own::ResumeRequest {
        agent_id,
        ..Default::default()
    });
    let connection = resume.extensions_mut().get_mut::<ConnectionInfo>();
    connection.unwrap().tls_exporter = Some([1; 32]);
    let statement = |nonce| {
        anonymous_request(own::GetStatementRequest {
            nonce,
            ..Default::default()
        })
    };
    let token_exchange = anonymous_request(ExchangeTokenRequest::default());
    let x509 = request_with_chain(x509_request(vec![1]), &chain);
    let mut hints = vec![
        hint(ours.issue_x509(x509).await),
        hint(ours.issue_x509(request_with_chain(own_svid, &chain)).await),
        hint(ours.issue_jwt(request_with_chain(jwt, &chain)).await),
        hint(ours.resume(resume).await),
        hint(ours.get_statement(statement(vec![1])).await),
        hint(ask(parts, &chain, vec![("web", vec![1])]).await),
        hint(
            svids
                .new_jwtsvid(request_with_chain(spire_jwt, &chain))
                .await,
        ),
        hint(spire.renew_agent(request_with_chain(renewal, &chain)).await),
        hint(
            attest_with(parts, &unused, &key)
                .await
                .map_err(Status::from),
        ),
        hint(exchange.exchange_token(token_exchange).await),
    ];
    hints.sort();
    hints.dedup();
    assert_eq!(hints.len(), 10, "hints have jitter");
    assert_eq!(parts.metrics.limit_hits(RequestLimit::QueueWait), 10);
    ours.get_statement(statement(Vec::new())).await.unwrap();
    tokio::time::sleep(Duration::from_secs(120)).await;
    assert_eq!(parts.consensus.read(State::audit_size), events);

    drop(slots);
    attest_with(parts, &unused, &key).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn tokens_overtake_the_rotation_batches_of_older_agents() {
    let server = TestServer::issuing(false).await;
    let (_, chain) = agent_with_an_entry(&server, &KeyPair::generate().unwrap()).await;
    let batch = async |node: u32| {
        let agent = SpiffeId::parse(&format!("spiffe://example.org/spire/agent/{node}")).unwrap();
        let _slot = server
            .guard
            .admission
            .admit(&agent, AgentWork::Svids(64), Turn::NORMAL)
            .await;
        tokio::time::sleep(Duration::from_millis(500)).await;
    };
    let jwt = own::IssueJwtRequest {
        entry_id: "web".into(),
        audience: vec!["db".into()],
        ..Default::default()
    };
    let rotation = futures_util::future::join_all((0..30).map(batch));
    tokio::join!(rotation, async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let started = tokio::time::Instant::now();
        let service = &server.services.mintmark_agent;
        service
            .issue_jwt(request_with_chain(jwt, &chain))
            .await
            .unwrap();
        assert!(started.elapsed() < Duration::from_secs(1));
    });
}

#[tokio::test(start_paused = true)]
async fn a_poll_for_entries_is_queued_and_sees_a_ban_that_overtook_it() {
    let server = TestServer::issuing(false).await;
    let (token, chain) = agent_with_an_entry(&server, &KeyPair::generate().unwrap()).await;
    let poll = async || {
        let request =
            request_with_chain(entry_wire::GetAuthorizedEntriesRequest::default(), &chain);
        server.services.entry.get_authorized_entries(request).await
    };
    let slots = saturate(&server).await;
    hint(poll().await);
    let (polled, ()) = tokio::join!(poll(), async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let id = Some(types::Spiffeid {
            trust_domain: "example.org".to_owned(),
            path: format!("/spire/agent/join_token/{token}"),
        });
        let ban = local_request(wire::BanAgentRequest { id });
        server.services.agent.ban_agent(ban).await.unwrap();
        drop(slots);
    });
    assert_eq!(polled.unwrap_err().code(), Code::PermissionDenied);
}

#[tokio::test(start_paused = true)]
async fn operators_are_not_shed() {
    let fixture = TestServer::issuing(false).await;
    let parts = &fixture;
    let (token, _) = agent_with_an_entry(&fixture, &KeyPair::generate().unwrap()).await;
    let _slots = saturate(parts).await;
    let id = |path: String| {
        let trust_domain = "example.org".to_owned();
        Some(types::Spiffeid { trust_domain, path })
    };
    let mint = local_request(svid_wire::MintJwtsvidRequest {
        id: id("/rescue".to_owned()),
        audience: vec!["db".to_owned()],
        ttl: 0,
    });
    parts
        .services
        .svid
        .clone()
        .mint_jwtsvid(mint)
        .await
        .unwrap();
    let id = id(format!("/spire/agent/join_token/{token}"));
    let ban = local_request(wire::BanAgentRequest { id });
    parts.services.agent.clone().ban_agent(ban).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_expiring_renewal_overtakes_earlier_requests() {
    let fixture = TestServer::issuing(false).await;
    let (parts, key) = (&fixture, KeyPair::generate().unwrap());
    let (_, chain) = agent_with_an_entry(&fixture, &key).await;
    let (service, mut slots) = (parts.services.mintmark_agent.clone(), saturate(parts).await);
    let leaf_index = async |urgency: Option<Urgency>| {
        let request = with_urgency(x509_request(csr(&key)), &chain, urgency);
        let mut items = service
            .issue_x509(request)
            .await
            .unwrap()
            .into_inner()
            .items;
        items.remove(0).svid.unwrap().leaf.unwrap().leaf_index
    };
    // Frees room for one request at a time.
    let other = SpiffeId::parse("spiffe://example.org/spire/agent/other").unwrap();
    let admission = &parts.guard.admission;
    slots.pop();
    let all_but_one = admission.admit(&other, AgentWork::Svids(63), Turn::NORMAL);
    slots.push(all_but_one.await.unwrap());
    let last = admission.admit(&other, AgentWork::Svids(1), Turn::NORMAL);
    let last = last.await.unwrap();
    let (routine, of_older_agent, expiring, ()) = tokio::join!(
        leaf_index(Some(Urgency::Deferrable)),
        leaf_index(None),
        leaf_index(Some(Urgency::Expiring)),
        async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            drop(last);
        }
    );
    assert!(expiring < of_older_agent && of_older_agent < routine);
}

#[tokio::test(start_paused = true)]
async fn a_server_with_a_full_disk_signs_statements_and_says_why_it_does_not_issue() {
    let fixture = TestServer::issuing(false).await;
    let guard = &fixture.guard;
    let caller = Caller::anonymous("192.0.2.1".to_owned());
    guard.admission.set_disk_full(true);
    assert!(guard.admit_statement(&caller).await.is_ok());
    let error = guard
        .admit_attempt(&caller, Urgency::Normal)
        .await
        .err()
        .unwrap();
    assert!(error.to_string().contains("disk is full"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn one_address_gets_statements_for_a_whole_fleet() {
    let fixture = TestServer::issuing(false).await;
    let guard = &fixture.guard;
    let caller = Caller::anonymous("192.0.2.1".to_owned());
    let mut admitted = 0;
    while guard.admit_statement(&caller).await.is_ok() {
        admitted += 1;
    }
    assert_eq!(admitted, 10_000);
    assert_eq!(guard.metrics.limit_hits(RequestLimit::Statements), 1);
    guard.rate_limit_anonymous_attempt(&caller, None).unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_background_request_is_parked_without_counting_as_overload() {
    let server = TestServer::issuing(false).await;
    let (_, chain) = agent_with_an_entry(&server, &KeyPair::generate().unwrap()).await;
    let renew = async || {
        let jwt = own::IssueJwtRequest {
            entry_id: "web".into(),
            audience: vec!["db".into()],
            ..Default::default()
        };
        server
            .services
            .mintmark_agent
            .issue_jwt(with_urgency(jwt, &chain, Some(Urgency::Background)))
            .await
    };
    let slots = saturate(&server).await;
    let started = tokio::time::Instant::now();
    hint(renew().await);
    assert_eq!(started.elapsed().as_secs(), BACKGROUND_WAIT_MAX.as_secs());
    let (renewed, ()) = tokio::join!(renew(), async {
        tokio::time::sleep(BACKGROUND_WAIT_MAX / 2).await;
        assert!(server.guard.admission.is_backlogged());
        drop(slots);
    });
    renewed.unwrap();
    assert!(!server.guard.admission.is_backlogged());
    assert_eq!(server.metrics.limit_hits(RequestLimit::QueueWait), 0);
}

#[tokio::test(start_paused = true)]
async fn a_request_is_denied_if_its_agent_was_banned_while_it_was_parked() {
    let server = TestServer::issuing(false).await;
    let (token, chain) = agent_with_an_entry(&server, &KeyPair::generate().unwrap()).await;
    let slots = saturate(&server).await;
    let request = with_urgency((), &chain, Some(Urgency::Background));
    let parked = server
        .guard
        .authorize_work(&request, Action::IssueX509, AgentWork::OwnSvid);
    let (authorized, ()) = tokio::join!(parked, async {
        tokio::time::sleep(Duration::from_secs(10)).await;
        let id = Some(types::Spiffeid {
            trust_domain: "example.org".to_owned(),
            path: format!("/spire/agent/join_token/{token}"),
        });
        server
            .services
            .agent
            .ban_agent(local_request(wire::BanAgentRequest { id }))
            .await
            .unwrap();
        drop(slots);
    });
    assert!(matches!(authorized, Err(ApiError::Denied(_))));
}

#[tokio::test(start_paused = true)]
async fn an_agents_own_renewal_is_urgent_only_near_the_expiry_of_its_svid() {
    let server = TestServer::issuing(false).await;
    let (_, chain) = agent_with_an_entry(&server, &KeyPair::generate().unwrap()).await;
    let urgency = async |claimed| {
        let request = with_urgency((), &chain, claimed);
        let authorized = server
            .guard
            .authorize_work(&request, Action::AttestAgent, AgentWork::OwnSvid)
            .await;
        match authorized.unwrap().2 {
            Turn::Pending(urgency) => urgency,
            Turn::Granted(_) => Urgency::Background,
        }
    };
    assert_eq!(urgency(None).await, Urgency::Normal);
    assert_eq!(urgency(Some(Urgency::Expiring)).await, Urgency::Normal);
    assert_eq!(
        urgency(Some(Urgency::Background)).await,
        Urgency::Background
    );
    tokio::time::advance(Duration::from_secs(44 * 60)).await;
    assert_eq!(urgency(None).await, Urgency::Normal);
    tokio::time::advance(Duration::from_secs(60)).await;
    assert_eq!(urgency(None).await, Urgency::Expiring);
    assert_eq!(urgency(Some(Urgency::Background)).await, Urgency::Expiring);
}

#[tokio::test(start_paused = true)]
async fn a_backlog_delays_a_rotation_only_for_a_connected_agent() {
    let server = TestServer::issuing(false).await;
    let (token, _) = agent_with_an_entry(&server, &KeyPair::generate().unwrap()).await;
    let agent = SpiffeId::parse(&format!(
        "spiffe://example.org/spire/agent/join_token/{token}"
    ))
    .unwrap();
    let format = FORMAT_RENEWAL_PROGRESS;
    server
        .apply(command::Body::RaiseFormat(RaiseFormat { format }))
        .await;
    let active = |state: &State| {
        state
            .active_authority(AuthorityKind::X509)
            .unwrap()
            .id
            .clone()
    };
    let taint = TaintAuthority {
        authority_id: server.consensus.read(active),
        spread_seconds: 10,
    };
    server.apply(command::Body::TaintAuthority(taint)).await;
    let is_reported = async || {
        tokio::time::sleep(Duration::from_secs(12)).await;
        server.consensus.read(State::renewal_progress).backlog_at_ms != 0
    };
    let connect = || {
        server
            .push_streams
            .subscribe(&agent, String::new())
            .unwrap()
    };
    let stream = connect();
    assert!(!is_reported().await, "the agent is stuck at an idle server");
    drop(stream);

    let slots = saturate(&server).await;
    let parked = server.guard.admission.admit(
        &agent,
        AgentWork::Svids(1),
        Turn::Pending(Urgency::Background),
    );
    let (admitted, ()) = tokio::join!(parked, async {
        assert!(!is_reported().await, "the agent is offline");
        let _stream = connect();
        assert!(is_reported().await);
        drop(slots);
    });
    drop(admitted.unwrap());
}
