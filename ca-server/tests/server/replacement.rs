//! An operator has authorities replaced with everything that they signed; and the data key after a server left.

use std::time::Duration;

use ca_server::RunningServer;
use mintmark_proto::mintmark::agent::v1 as agent;
use mintmark_proto::mintmark::cluster::v1::control_replacement_request::Order;
use mintmark_proto::mintmark::cluster::v1::replacement::Phase;
use mintmark_proto::mintmark::cluster::v1::{
    ControlReplacementRequest, GetStatusRequest, ReplaceAuthoritiesRequest,
    ReplaceAuthoritiesResponse, Replacement,
};
use mintmark_proto::mintmark::state::v1::{AuthorityKind, AuthorityState};
use mintmark_state::State;
use tonic::{Code, Status};

use crate::harness::*;

const X509: AuthorityKind = AuthorityKind::X509;

async fn replace(
    server: &RunningServer,
    kinds: &[AuthorityKind],
) -> Result<ReplaceAuthoritiesResponse, Status> {
    let request = ReplaceAuthoritiesRequest {
        kinds: kinds.iter().map(|kind| (*kind).into()).collect(),
        keep_old: false,
        deadline_seconds: 0,
    };
    let answer = cluster(server).replace_authorities(request).await?;
    Ok(answer.into_inner())
}

async fn control(server: &RunningServer, order: Order) -> Result<Replacement, Status> {
    let order = order.into();
    let request = ControlReplacementRequest { order };
    let answer = cluster(server).control_replacement(request).await?;
    Ok(answer.into_inner().replacement.unwrap())
}

async fn progress(server: &RunningServer) -> Replacement {
    let status = cluster(server).get_status(GetStatusRequest {}).await;
    status.unwrap().into_inner().replacement.unwrap()
}

async fn in_phase(server: &RunningServer, phase: Phase) {
    eventually(&format!("{phase:?}"), || async {
        progress(server).await.parts[0].phase() == phase
    })
    .await;
}

fn state_of(server: &RunningServer, id: &str) -> AuthorityState {
    let state = |state: &State| state.authority(id).unwrap().state();
    server.consensus().read(state)
}

/// Acknowledges the agent's state on a separate stream, which is closed immediately.
async fn says(server: &RunningServer, of: &Agent, holds_nothing_tainted: bool) {
    let (position, bundle_sequence) = server
        .consensus()
        .read(|state| (state.position(), state.bundle_sequence()));
    let said = agent::agent_message::Acknowledge {
        position: Some(agent::Position {
            epoch: position.epoch,
            index: position.index,
        }),
        bundle_sequence,
        holds_nothing_tainted,
        svid_count: 0,
    };
    let body = |body| agent::AgentMessage { body: Some(body) };
    let messages = [
        body(agent::agent_message::Body::Begin(
            agent::agent_message::Begin::default(),
        )),
        body(agent::agent_message::Body::Acknowledge(said)),
    ];
    let stream = of.push().sync(tokio_stream::iter(messages)).await;
    let mut stream = stream.unwrap().into_inner();
    while let Ok(Some(_)) = stream.message().await {}
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_is_revoked_only_when_agents_have_replaced_what_it_signed() {
    let mut home = Home::new();
    let server = home.ready().await;
    let active = |state: &State| state.active_authority(X509).unwrap().id.clone();
    let first = server.consensus().read(active);
    let agent = Agent::new(&server).await;

    let started = replace(&server, &[X509]).await.unwrap();
    assert!(started.started);
    let again = replace(&server, &[X509]).await.unwrap();
    assert!(!again.started, "the same again joins the one that runs");
    let other = replace(&server, &[]).await.unwrap_err();
    assert!(other.message().starts_with("MM-1217"), "{other:?}");

    in_phase(&server, Phase::Activate).await;
    let waiting = progress(&server).await.parts.remove(0).waiting_for;
    assert_eq!(waiting, [agent.id().to_string()]);
    says(&server, &agent, false).await;
    in_phase(&server, Phase::Taint).await;
    eventually("the old one is tainted", || async {
        let tainted = |state: &State| state.authority(&first).unwrap().tainted;
        server.consensus().read(tainted)
    })
    .await;

    home.advance(&server, Duration::from_secs(30)).await;
    server.rotation().run_now();
    // The agent serves the bundle, and still holds an SVID of the old one.
    says(&server, &agent, false).await;
    let part = progress(&server).await.parts.remove(0);
    assert_eq!((part.agents, part.agents_done), (1, 0));
    assert_eq!(state_of(&server, &first), AuthorityState::Old);

    says(&server, &agent, true).await;
    in_phase(&server, Phase::Done).await;
    assert_eq!(state_of(&server, &first), AuthorityState::Revoked);
    assert!(progress(&server).await.ended_at_ms > 0);
    stop(server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replacement_is_paused_continued_and_aborted() {
    let mut home = Home::new();
    let server = home.ready().await;
    let none = control(&server, Order::Abort).await.unwrap_err();
    assert_eq!(none.code(), Code::FailedPrecondition);
    assert!(none.message().starts_with("MM-1218"), "{none:?}");
    // It does not acknowledge anything, so the replacement waits.
    let agent = Agent::new(&server).await;
    replace(&server, &[X509]).await.unwrap();
    assert!(control(&server, Order::Pause).await.unwrap().paused);
    let joined = replace(&server, &[X509]).await.unwrap();
    assert!(!joined.started && !joined.replacement.unwrap().paused);
    let aborted = control(&server, Order::Abort).await.unwrap();
    assert!(aborted.aborted && aborted.ended_at_ms > 0);
    let agent = replace_by(&agent).await.unwrap_err();
    assert_eq!(agent.code(), Code::PermissionDenied);
    stop(server).await;
}

async fn replace_by(agent: &Agent) -> Result<(), Status> {
    use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
    let mut client = ClusterClient::new(agent.channel.clone());
    let request = ReplaceAuthoritiesRequest::default();
    client.replace_authorities(request).await.map(drop)
}
