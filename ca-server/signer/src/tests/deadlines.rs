//! The rotation job waits longer for a fleet that cannot reach the servers, but not indefinitely.

use std::time::Duration;

use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    Actor, HoldIssuing, RaiseFormat, RemoveServer, ReplaceAuthorities, TaintAuthority,
};
use mintmark_proto::mintmark::state::v1::{AuthorityKind, AuthorityState};
use mintmark_queries::compromise::unfinished_response;
use mintmark_queries::replacement_progress::replacement_progress;
use mintmark_state::testing::{TestCluster, acknowledge, issue_batch, token_agent};
use mintmark_state::{FORMAT_GUARDS, FORMAT_NEWEST, State};

use crate::testing::TestSigner;

pub(crate) const COMPROMISE: Body = Body::RemoveServer(RemoveServer {
    node_id: 0,
    compromised: true,
});

pub(crate) fn rotate(deadline_seconds: u64) -> Body {
    Body::ReplaceAuthorities(ReplaceAuthorities {
        kinds: vec![AuthorityKind::X509.into()],
        keep_old: false,
        deadline_seconds,
    })
}

/// A server with agents that cannot reach it.
pub(crate) struct Fleet {
    pub(crate) server: TestSigner,
    outgoing_id: String,
}

impl Fleet {
    pub(crate) async fn start(format: u32, command: Body) -> Self {
        Box::pin(Self::with_agents(&["a", "b"], format, command)).await
    }

    async fn with_agents(tokens: &[&str], format: u32, command: Body) -> Self {
        let server = TestSigner::issuing(false).await;
        let active = |state: &State| state.active_authority(AuthorityKind::X509).cloned();
        let outgoing_id = server.consensus.read(active).unwrap().id;
        let mut intents = TestCluster::new();
        for token in tokens {
            let agent = server.join(token).await;
            intents.now = server.host.clock.now().unix_millis();
            let mut intent = intents.agent_intent(&token_agent(token), &[], agent.as_str());
            intent.authority_id.clone_from(&outgoing_id);
            server
                .apply_as(Actor::server(1), issue_batch(vec![intent]))
                .await;
        }
        server
            .apply(Body::RaiseFormat(RaiseFormat { format }))
            .await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        server.apply(command).await;
        Self {
            server,
            outgoing_id,
        }
    }

    pub(crate) async fn acknowledge(&self, token: &str) {
        let sequence = self.server.consensus.read(State::bundle_sequence);
        let body = acknowledge(&token_agent(token), sequence);
        self.server.apply_as(Actor::server(1), body).await;
    }

    pub(crate) async fn outgoing_after(&self, seconds: u64) -> AuthorityState {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        let read = |state: &State| state.authority(&self.outgoing_id).unwrap().state();
        self.server.consensus.read(read)
    }
}

#[tokio::test(start_paused = true)]
async fn activation_waits_for_half_of_the_agents_and_gives_the_rest_time_to_reconnect() {
    for (format, command) in [
        (FORMAT_GUARDS, COMPROMISE),
        (FORMAT_NEWEST, COMPROMISE),
        (FORMAT_NEWEST, rotate(0)),
    ] {
        let fleet = Fleet::start(format, command).await;
        assert_eq!(fleet.outgoing_after(110).await, AuthorityState::Active);
        fleet.acknowledge("a").await;
        assert_eq!(fleet.outgoing_after(25).await, AuthorityState::Active);
        assert_eq!(fleet.outgoing_after(10).await, AuthorityState::Old);
    }
}

#[tokio::test(start_paused = true)]
async fn tainting_the_reported_authority_completes_a_compromise_without_the_agents() {
    let fleet = Fleet::start(FORMAT_NEWEST, COMPROMISE).await;
    assert_eq!(fleet.outgoing_after(90).await, AuthorityState::Active);
    let (server, now) = (&fleet.server, fleet.server.host.clock.now());
    let mut part = server.consensus.read(|state| {
        replacement_progress(state, &unfinished_response(state).unwrap(), true, now).remove(0)
    });
    assert!(part.is_stalled);
    assert!((59..=62).contains(&part.deadline.unwrap().since(now).as_secs()));
    let taint = TaintAuthority {
        authority_id: part.outgoing_authority_ids.pop().unwrap(),
        spread_seconds: 0,
    };
    server.apply(Body::TaintAuthority(taint)).await;
    assert_eq!(fleet.outgoing_after(40).await, AuthorityState::Revoked);
    assert_eq!(server.consensus.read(unfinished_response), None);
}

#[tokio::test(start_paused = true)]
async fn an_explicit_deadline_ends_the_longer_wait_for_most_renewals() {
    let fleet = Fleet::start(FORMAT_NEWEST, rotate(0)).await;
    assert_eq!(fleet.outgoing_after(5).await, AuthorityState::Active);
    fleet.acknowledge("a").await;
    fleet.acknowledge("b").await;
    assert_eq!(fleet.outgoing_after(180).await, AuthorityState::Old);
    fleet.server.apply(rotate(10)).await;
    assert_eq!(fleet.outgoing_after(35).await, AuthorityState::Revoked);
}

#[tokio::test(start_paused = true)]
async fn most_agents_are_skipped_at_the_extended_deadline() {
    for (format, command, wait) in [
        (FORMAT_GUARDS, COMPROMISE, 150),
        (FORMAT_NEWEST, COMPROMISE, 150),
        (FORMAT_NEWEST, rotate(0), 240),
    ] {
        let fleet = Fleet::start(format, command).await;
        assert_eq!(fleet.outgoing_after(wait - 5).await, AuthorityState::Active);
        assert_eq!(fleet.outgoing_after(30).await, AuthorityState::Revoked);
    }
}

#[tokio::test(start_paused = true)]
async fn returning_agents_delay_a_compromise_but_not_beyond_five_minutes() {
    let tokens = ["a", "b", "c", "d", "e", "f"];
    let fleet = Fleet::with_agents(&tokens, FORMAT_NEWEST, COMPROMISE).await;
    // They never renew, so the revocation also waits until its deadline.
    for (token, pause) in tokens.into_iter().zip([90, 0, 0, 25, 25]) {
        assert_eq!(fleet.outgoing_after(pause).await, AuthorityState::Active);
        fleet.acknowledge(token).await;
    }
    assert_eq!(fleet.outgoing_after(15).await, AuthorityState::Old);
    assert_eq!(fleet.outgoing_after(130).await, AuthorityState::Old);
    assert_eq!(fleet.outgoing_after(14).await, AuthorityState::Revoked);
}

#[tokio::test(start_paused = true)]
async fn a_forged_svid_that_suspends_issuance_does_not_delay_a_compromise() {
    let fleet = Fleet::start(FORMAT_NEWEST, COMPROMISE).await;
    assert_eq!(fleet.outgoing_after(5).await, AuthorityState::Active);
    fleet.acknowledge("a").await;
    let issued_at_ms = fleet.server.host.clock.now().unix_millis();
    let hold = Body::HoldIssuing(HoldIssuing {
        agent_id: format!("spiffe://example.org{}", token_agent("b")),
        serial: vec![0x33; 16],
        issued_at_ms,
        not_after_ms: issued_at_ms + 3_600_000,
    });
    fleet.server.apply_as(Actor::server(1), hold).await;
    assert_eq!(fleet.outgoing_after(245).await, AuthorityState::Revoked);
}
