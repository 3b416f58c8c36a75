//! The life of an agent, from its token to its ban.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "tests"
)]

use mintmark_proto::mintmark::raft::v1::{
    BanAgent, CreateEntries, RevokeAuthority, TaintAuthority,
};
use mintmark_proto::mintmark::state::v1::{AuthorityKind, Entry, Selector};
use mintmark_proto::spire::agent::agent_server::Agent as _;
use mintmark_proto::spire::entry::entry_server::Entry as _;
use mintmark_proto::spire::svid::svid_server::Svid as _;
use mintmark_proto::spire::{entry as entry_wire, svid as svid_wire, types};
use mintmark_runtime::grpc::ConnectionInfo;
use rcgen::{CertificateParams, KeyPair};
use rustls_pki_types::CertificateDer;
use tonic::{Code, Request, Status};

use super::*;
use crate::testing::{TestServer, anonymous_request, local_request, request_with_chain};

mod exchange;
mod overload;
mod returning;

fn csr(key: &KeyPair) -> Vec<u8> {
    CertificateParams::default()
        .serialize_request(key)
        .unwrap()
        .der()
        .to_vec()
}

async fn token(context: &TestServer) -> String {
    let request = local_request(wire::CreateJoinTokenRequest::default());
    context
        .services
        .agent
        .clone()
        .create_join_token(request)
        .await
        .unwrap()
        .into_inner()
        .value
}

/// Attests with a token; the chain of the agent's SVID.
async fn attest_with(
    context: &TestServer,
    token: &str,
    key: &KeyPair,
) -> Result<Vec<Vec<u8>>, ApiError> {
    let service = context.services.agent.clone();
    let permitted = service
        .guard
        .authorize(&anonymous_request(()), Action::AttestAgent);
    let (caller, permit) = permitted.await?;
    let data = AttestationData {
        r#type: join_token::METHOD.into(),
        payload: token.as_bytes().to_vec(),
    };
    let params = wire::attest_agent_request::Params {
        data: Some(data),
        params: Some(wire::AgentX509svidParams { csr: csr(key) }),
    };
    let (mut node, _) = StreamedNode::new(Box::pin(tokio_stream::empty()), String::new());
    let (signed, _) = service
        .attest_node(&caller, permit, Urgency::Normal, None, params, &mut node)
        .await?;
    Ok(signed.chain)
}

async fn register(server: &TestServer, name: &str, parent: &str) {
    let entry = Entry {
        id: name.into(),
        spiffe_id: format!("spiffe://example.org/{name}"),
        parent_id: parent.into(),
        selectors: vec![Selector {
            kind: "unix".into(),
            value: "uid:1".into(),
        }],
        ..Entry::default()
    };
    let body = command::Body::CreateEntries(CreateEntries {
        entries: vec![entry],
    });
    let result = server.apply(body).await;
    assert_eq!(result.items[0].refusal, 0, "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn of_two_agents_with_one_token_exactly_one_wins() {
    let fixture = TestServer::issuing(false).await;
    let parts = &fixture;
    let token = token(parts).await;
    let (one, other) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
    let outcomes = tokio::join!(
        attest_with(parts, &token, &one),
        attest_with(parts, &token, &other)
    );
    let (winner, loser) = match outcomes {
        (Ok(_), Err(error)) => (&one, error),
        (Err(error), Ok(_)) => (&other, error),
        both => panic!("exactly one wins: {both:?}"),
    };
    assert_eq!(
        loser.error_and_grpc_codes().1,
        Code::PermissionDenied,
        "{loser}"
    );
    assert_eq!(loser.error_and_grpc_codes().0.to_string(), "MM-1208");
    // A lost reply: the same key may ask again.
    attest_with(parts, &token, winner).await.unwrap();
    let unknown = attest_with(parts, "no-such-token", &one).await.unwrap_err();
    assert_eq!(unknown.error_and_grpc_codes().0.to_string(), "MM-1209");
}

/// Attests an agent with one entry, `web`, and creates an entry `foreign` for another agent.
async fn agent_with_an_entry(server: &TestServer, key: &KeyPair) -> (String, Vec<Vec<u8>>) {
    let token = token(server).await;
    let chain = attest_with(server, &token, key).await.unwrap();
    let agent = format!("spiffe://example.org/spire/agent/join_token/{token}");
    register(server, "web", &agent).await;
    register(server, "foreign", "spiffe://example.org/elsewhere").await;
    (token, chain)
}

/// Requests SVIDs for these entries.
async fn ask(
    context: &TestServer,
    chain: &[Vec<u8>],
    asked: Vec<(&str, Vec<u8>)>,
) -> Result<Vec<svid_wire::batch_new_x509svid_response::Result>, Status> {
    let params = asked
        .into_iter()
        .map(|(entry_id, csr)| svid_wire::NewX509svidParams {
            entry_id: entry_id.into(),
            csr,
        })
        .collect();
    let request = request_with_chain(svid_wire::BatchNewX509svidRequest { params }, chain);
    let service = context.services.svid.clone();
    let response = service.batch_new_x509svid(request).await?;
    Ok(response.into_inner().results)
}

#[tokio::test(start_paused = true)]
async fn an_agent_gets_what_it_may_serve_and_nothing_else() {
    let fixture = TestServer::issuing(false).await;
    let parts = &fixture;
    let (_, chain) = agent_with_an_entry(&fixture, &KeyPair::generate().unwrap()).await;
    let request = request_with_chain(entry_wire::GetAuthorizedEntriesRequest::default(), &chain);
    let authorized = parts
        .services
        .entry
        .clone()
        .get_authorized_entries(request)
        .await
        .unwrap()
        .into_inner()
        .entries;
    let ids: Vec<_> = authorized.iter().map(|entry| entry.id.as_str()).collect();
    assert_eq!(ids, ["web"]);

    let workload = KeyPair::generate().unwrap();
    let asked = vec![
        ("web", csr(&workload)),
        ("foreign", csr(&workload)),
        ("web", vec![1]),
    ];
    let results = ask(parts, &chain, asked).await.unwrap();
    let codes: Vec<i32> = results
        .iter()
        .map(|result| result.status.as_ref().unwrap().code)
        .collect();
    assert_eq!(
        (codes[0], codes[2]),
        (0, Code::InvalidArgument as i32),
        "{results:?}"
    );
    assert!([Code::PermissionDenied as i32, Code::NotFound as i32].contains(&codes[1]));
    let id = results[0].svid.as_ref().unwrap().id.as_ref().unwrap();
    assert_eq!(
        id.path, "/web",
        "the entry's identity, whatever the CSR says"
    );
    let jwt = svid_wire::NewJwtsvidRequest {
        entry_id: "web".into(),
        audience: vec!["db".into()],
    };
    parts
        .services
        .svid
        .clone()
        .new_jwtsvid(request_with_chain(jwt, &chain))
        .await
        .unwrap();

    // It administers nothing.
    let agents = parts.services.agent.clone();
    let list = agents
        .list_agents(request_with_chain(
            wire::ListAgentsRequest::default(),
            &chain,
        ))
        .await;
    assert_eq!(list.unwrap_err().code(), Code::PermissionDenied);
    agents
        .post_status(request_with_chain(
            wire::PostStatusRequest::default(),
            &chain,
        ))
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_banned_agent_gets_nothing_and_does_not_come_back() {
    let fixture = TestServer::issuing(false).await;
    let parts = &fixture;
    let (key, workload) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
    let (token, chain) = agent_with_an_entry(&fixture, &key).await;
    ask(parts, &chain, vec![("web", csr(&workload))])
        .await
        .unwrap();
    let id = Some(types::Spiffeid {
        trust_domain: "example.org".into(),
        path: format!("/spire/agent/join_token/{token}"),
    });
    parts
        .services
        .agent
        .clone()
        .ban_agent(local_request(wire::BanAgentRequest { id }))
        .await
        .unwrap();
    let refused = ask(parts, &chain, vec![("web", csr(&workload))])
        .await
        .unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    assert!(
        refused.message().starts_with("MM-1103: "),
        "{}",
        refused.message()
    );
    let again = attest_with(parts, &token, &key).await.unwrap_err();
    assert_eq!(
        again.error_and_grpc_codes().1,
        Code::PermissionDenied,
        "{again}"
    );
}

/// Later requests on the connection present an invalid chain, so success proves that the chain was
/// not verified again.
#[tokio::test(start_paused = true)]
async fn a_connection_is_verified_once_until_an_authority_is_revoked_or_its_certificate_ends() {
    let fixture = TestServer::issuing(false).await;
    let parts = &fixture;
    let may = async |request: &Request<()>| {
        let permitted = parts
            .guard
            .authorize(request, Action::BatchNewX509Svid)
            .await;
        permitted
            .map(drop)
            .map_err(|error| error.error_and_grpc_codes().0.to_string())
    };
    let mut connections = Vec::new();
    for _ in 0..3 {
        let (token, key) = (token(parts).await, KeyPair::generate().unwrap());
        let chain = attest_with(parts, &token, &key).await.unwrap();
        let mut request = request_with_chain((), &chain);
        may(&request).await.unwrap();
        let info = request
            .extensions_mut()
            .get_mut::<ConnectionInfo>()
            .unwrap();
        info.peer_certificates = [CertificateDer::from(vec![1])].into();
        may(&request).await.unwrap();
        connections.push((token, request));
    }
    let (banned, request) = &connections[0];
    let agent_id = format!("spiffe://example.org/spire/agent/join_token/{banned}");
    fixture
        .apply(command::Body::BanAgent(BanAgent { agent_id }))
        .await;
    assert_eq!(may(request).await.unwrap_err(), "MM-1103");

    let (_, request) = &connections[1];
    may(request).await.unwrap();
    fixture.clock.set_offset(3_601);
    let ended = may(request).await.unwrap_err();
    fixture.clock.set_offset(0);
    may(request).await.unwrap();

    let (_, request) = &connections[2];
    may(request).await.unwrap();
    let active = || {
        parts.consensus.read(|state| {
            let active = state.active_authority(AuthorityKind::X509);
            active.unwrap().id.clone()
        })
    };
    let authority_id = active();
    let taint = TaintAuthority {
        authority_id: authority_id.clone(),
        spread_seconds: 0,
    };
    fixture.apply(command::Body::TaintAuthority(taint)).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_ne!(active(), authority_id);
    may(request).await.unwrap();
    let revoke = RevokeAuthority { authority_id };
    fixture.apply(command::Body::RevokeAuthority(revoke)).await;
    assert_eq!(may(request).await.unwrap_err(), ended);
}

#[tokio::test(start_paused = true)]
async fn a_renewed_svid_replaces_the_old_one_once_it_is_seen() {
    let fixture = TestServer::issuing(false).await;
    let parts = &fixture;
    let key = KeyPair::generate().unwrap();
    let token = token(parts).await;
    let first = attest_with(parts, &token, &key).await.unwrap();
    let agents = parts.services.agent.clone();
    let renew = |chain: &[Vec<u8>]| {
        let params = Some(wire::AgentX509svidParams {
            csr: csr(&KeyPair::generate().unwrap()),
        });
        agents.renew_agent(request_with_chain(
            wire::RenewAgentRequest { params },
            chain,
        ))
    };
    let second = renew(&first)
        .await
        .unwrap()
        .into_inner()
        .svid
        .unwrap()
        .cert_chain;
    // The reply may have been lost: the old one still counts.
    let third = renew(&first)
        .await
        .unwrap()
        .into_inner()
        .svid
        .unwrap()
        .cert_chain;
    let entries = parts.services.entry.clone();
    let ask = |chain: &[Vec<u8>]| {
        let request = request_with_chain(entry_wire::GetAuthorizedEntriesRequest::default(), chain);
        entries.get_authorized_entries(request)
    };
    assert!(ask(&third).await.is_ok());
    // A certificate that was replaced before it was ever used is rejected.
    assert_eq!(
        ask(&second).await.unwrap_err().code(),
        Code::PermissionDenied
    );
}

#[tokio::test(start_paused = true)]
async fn an_agent_that_asks_for_its_entries_without_end_has_to_wait() {
    let fixture = TestServer::issuing(false).await;
    let parts = &fixture;
    let key = KeyPair::generate().unwrap();
    let chain = attest_with(parts, &token(parts).await, &key).await.unwrap();
    let entries = parts.services.entry.clone();
    let ask = || {
        let request =
            request_with_chain(entry_wire::GetAuthorizedEntriesRequest::default(), &chain);
        entries.get_authorized_entries(request)
    };
    let asked = futures_util::future::join_all((0..200).map(|_| ask())).await;
    let refused = asked.into_iter().filter_map(Result::err);
    let codes: Vec<Code> = refused.map(|status| status.code()).collect();
    assert!(codes.len() > 100, "{}", codes.len());
    assert!(codes.iter().all(|code| *code == Code::ResourceExhausted));
    // As SPIRE's agents ask.
    for _ in 0..50 {
        tokio::time::sleep(Duration::from_secs(5)).await;
        ask().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_host_with_a_whole_ipv6_network_has_the_attempts_of_one_address() {
    let fixture = TestServer::new().await;
    let attempt = |address: String| {
        fixture
            .guard
            .rate_limit_anonymous_attempt(&Caller::anonymous(address), None)
    };
    let allowed = (0..1_000).filter(|host| attempt(format!("2001:db8::{host:x}")).is_ok());
    assert_eq!(allowed.count(), 100);
    assert!(attempt("2001:db8:0:1::1".to_owned()).is_ok());
    assert!(attempt("192.0.2.1".to_owned()).is_ok());
    let dressed = attempt("::ffff:192.0.2.1".to_owned());
    assert!(dressed.is_ok(), "counted with the same address of IPv4");
}
