//! The push stream: which updates reach an agent, when, and from which position.

use std::time::Duration;

use mintmark_identity::svid::jwt::svid_hash_of_token;
use mintmark_identity::svid::x509::svid_hash_of_certificate;
use mintmark_proto::mintmark::agent::v1 as wire;
use mintmark_proto::mintmark::agent::v1::server_message::Body;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::cluster::v1::{LocateAgentsRequest, PrepareAuthorityRequest};
use mintmark_proto::mintmark::state::v1::AuthorityKind;
use mintmark_proto::spire::agent::agent_client::AgentClient;
use mintmark_proto::spire::agent::{BanAgentRequest, DeleteAgentRequest};
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_proto::spire::entry::{BatchCreateEntryRequest, BatchDeleteEntryRequest};
use mintmark_proto::spire::types;
use mintmark_tlog::offline::OfflineProof;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use crate::harness::*;

/// Far above the push latency on a busy machine: this detects a missing push, and does not measure
/// its speed.
const PUSHED: Duration = Duration::from_secs(5);

struct Stream {
    send: mpsc::Sender<wire::AgentMessage>,
    receive: Streaming<wire::ServerMessage>,
}

impl Stream {
    async fn open(agent: &Agent, last: Option<&wire::Update>) -> Result<Self, Status> {
        let (send, messages) = mpsc::channel(8);
        let begin = wire::agent_message::Begin {
            resume_from: last.and_then(|update| update.position),
            history_fingerprint: last.map_or(0, |update| update.history_fingerprint),
            version: "test".into(),
            host: "web-1".into(),
            ..Default::default()
        };
        send.send(message(wire::agent_message::Body::Begin(begin)))
            .await
            .unwrap();
        let receive = agent
            .push()
            .max_decoding_message_size(usize::MAX)
            .sync(ReceiverStream::new(messages))
            .await?
            .into_inner();
        Ok(Self { send, receive })
    }

    /// The next update, which must have been pushed.
    async fn next(&mut self) -> Result<wire::Update, Status> {
        let next = tokio::time::timeout(PUSHED, self.receive.next()).await;
        match next
            .expect("an update that is pushed")
            .expect("an open stream")?
            .body
        {
            Some(Body::Update(update)) => Ok(update),
            other => panic!("{other:?}"),
        }
    }

    async fn acknowledge(&self, update: &wire::Update) {
        let acknowledge = wire::agent_message::Acknowledge {
            position: update.position,
            bundle_sequence: update.bundles.first().map_or(0, |bundle| bundle.sequence),
            holds_nothing_tainted: false,
            svid_count: 0,
        };
        let body = wire::agent_message::Body::Acknowledge(acknowledge);
        self.send.send(message(body)).await.unwrap();
    }
}

fn message(body: wire::agent_message::Body) -> wire::AgentMessage {
    wire::AgentMessage { body: Some(body) }
}

fn ids(update: &wire::Update) -> Vec<&str> {
    update
        .entries
        .iter()
        .map(|entry| entry.id.as_str())
        .collect()
}

async fn delete(server: &ca_server::RunningServer, id: &str) {
    let request = BatchDeleteEntryRequest {
        ids: vec![id.to_owned()],
    };
    EntryClient::new(admin(server))
        .batch_delete_entry(request)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_stream_brings_everything_and_then_each_change_as_it_commits() {
    let mut home = Home::new();
    let server = home.ready().await;
    let (agent, other) = (Agent::new(&server).await, Agent::new(&server).await);
    let first = entry(&server, agent.id(), "/a").await;
    let mut stream = Stream::open(&agent, None).await.unwrap();
    let begin = stream.next().await.unwrap();
    assert!(begin.complete);
    assert_eq!(ids(&begin), [first.id.as_str()]);
    assert_eq!(begin.bundles[0].trust_domain, TRUST_DOMAIN);
    let defaults = begin.defaults.as_ref().unwrap();
    assert_eq!(defaults.x509_svid_ttl_seconds, 3600);
    assert_eq!(defaults.servers, [server.api_address()]);

    // Changes for other agents do not wake this one.
    entry(&server, other.id(), "/theirs").await;
    let second = entry(&server, agent.id(), "/b").await;
    let update = stream.next().await.unwrap();
    assert!(!update.complete);
    assert_eq!(ids(&update), [second.id.as_str()]);
    delete(&server, &first.id).await;
    let update = stream.next().await.unwrap();
    assert_eq!(update.removed_entry_ids, std::slice::from_ref(&first.id));
    assert!(update.position.unwrap().index > begin.position.unwrap().index);
    stop(server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broken_stream_resumes_where_it_was() {
    let mut home = Home::new();
    let server = home.ready().await;
    let (agent, other) = (Agent::new(&server).await, Agent::new(&server).await);
    let kept = entry(&server, agent.id(), "/kept").await;
    let gone = entry(&server, agent.id(), "/gone").await;
    let mut stream = Stream::open(&agent, None).await.unwrap();
    let begin = stream.next().await.unwrap();
    assert_eq!(ids(&begin).len(), 2);
    drop(stream);
    delete(&server, &gone.id).await;
    let new = entry(&server, agent.id(), "/new").await;
    let theirs = entry(&server, other.id(), "/theirs").await;
    delete(&server, &theirs.id).await;

    let mut stream = Stream::open(&agent, Some(&begin)).await.unwrap();
    let update = stream.next().await.unwrap();
    assert!(!update.complete);
    assert_eq!(
        ids(&update),
        [new.id.as_str()],
        "{} was there before",
        kept.id
    );
    assert_eq!(
        update.removed_entry_ids,
        std::slice::from_ref(&gone.id),
        "and nothing of another agent's"
    );
    assert!(update.bundles.is_empty() && update.defaults.is_none());

    let position = update.position.unwrap();
    let at = |position| wire::Update {
        position: Some(position),
        ..update.clone()
    };
    let ahead = wire::Position {
        index: position.index + 1_000_000,
        ..position
    };
    let mut refused = Stream::open(&agent, Some(&at(ahead))).await.unwrap();
    let status = refused.next().await.unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition);
    assert!(status.message().starts_with("MM-1309"), "{status:?}");
    let older = wire::Position {
        epoch: 0,
        index: position.index,
    };
    let mut stream = Stream::open(&agent, Some(&at(older))).await.unwrap();
    let update = stream.next().await.unwrap();
    assert!(
        update.complete,
        "another epoch's position is no place to resume from"
    );
    stop(server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_server_sends_everything_anew() {
    let mut home = Home::new();
    let server = home.ready().await;
    let agent = Agent::new(&server).await;
    let listed = entry(&server, agent.id(), "/a").await;
    let mut stream = Stream::open(&agent, None).await.unwrap();
    let begin = stream.next().await.unwrap();
    stop(server).await;
    let server = home.ready().await;
    let agent = Agent {
        channel: identified(&server, &agent.svid).await,
        ..agent
    };
    let mut stream = Stream::open(&agent, Some(&begin)).await.unwrap();
    let update = stream.next().await.unwrap();
    // The change log may still cover the missed updates. The agent converges in either case.
    assert!(update.complete || update.removed_entry_ids.is_empty());
    if update.complete {
        assert_eq!(ids(&update), [listed.id.as_str()]);
    }
    stop(server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ban_and_an_eviction_are_pushed_to_the_agent_and_end_its_stream() {
    let mut home = Home::new();
    let server = home.ready().await;
    let (banned, evicted) = (Agent::new(&server).await, Agent::new(&server).await);
    let mut of_banned = Stream::open(&banned, None).await.unwrap();
    let mut of_evicted = Stream::open(&evicted, None).await.unwrap();
    of_banned.next().await.unwrap();
    of_evicted.next().await.unwrap();
    let mut admin = AgentClient::new(admin(&server));
    admin
        .ban_agent(BanAgentRequest {
            id: Some(banned.wire_id()),
        })
        .await
        .unwrap();
    let update = of_banned.next().await.unwrap();
    assert!(update.banned && !update.evicted);
    assert!(of_banned.receive.next().await.is_none(), "its last message");
    admin
        .delete_agent(DeleteAgentRequest {
            id: Some(evicted.wire_id()),
        })
        .await
        .unwrap();
    let update = of_evicted.next().await.unwrap();
    assert!(update.evicted && !update.banned);
    assert!(of_evicted.receive.next().await.is_none());
    let status = Stream::open(&banned, None).await.err().unwrap();
    assert!(status.message().starts_with("MM-1103"), "{status:?}");
    stop(server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn issuing_svids_and_changing_other_agents_entries_wakes_no_stream() {
    let mut home = Home::new();
    let server = home.ready().await;
    let (idle, busy) = (Agent::new(&server).await, Agent::new(&server).await);
    // The end of the staleness with which a server starts wakes every stream.
    let streams = server.push_streams();
    eventually("the server is fresh", || async { !streams.was_stale() }).await;
    let mut stream = Stream::open(&idle, None).await.unwrap();
    stream.next().await.unwrap();
    // The hub works in order, so it has no earlier wake-up left once this entry arrives.
    entry(&server, idle.id(), "/first").await;
    stream.next().await.unwrap();
    let counters = &server.metrics().fanout;
    let (wakeups, bytes) = (counters.wakeups.get(), counters.bytes_sent.get());

    let theirs = entry(&server, busy.id(), "/theirs").await;
    for _ in 0..3 {
        busy.issue(&theirs.id, &Key::new()).await.unwrap();
    }
    crate::streams::supersede(&server, &busy).await;
    entry(&server, idle.id(), "/second").await;
    let update = stream.next().await.unwrap();
    assert_eq!(counters.wakeups.get() - wakeups, 1);
    let sent = wire::ServerMessage {
        body: Some(Body::Update(update)),
    };
    assert_eq!(
        counters.bytes_sent.get() - bytes,
        sent.encoded_len() as u64 + 5
    );
    stop(server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expiry_of_an_entry_and_of_the_agents_svid_reaches_an_idle_stream() {
    let mut home = Home::new();
    let server = home.ready().await;
    let agent = Agent::new(&server).await;
    let template = entry(&server, agent.id(), "/short").await;
    delete(&server, &template.id).await;
    let expiring = types::Entry {
        id: String::new(),
        expires_at: now(&server).unix_secs() + 60,
        ..template
    };
    let expiring = try_entry(&server, expiring).await.unwrap();
    let mut stream = Stream::open(&agent, None).await.unwrap();
    assert_eq!(ids(&stream.next().await.unwrap()), [&expiring.id]);
    home.clock.advance(Duration::from_secs(61));
    assert_eq!(
        stream.next().await.unwrap().removed_entry_ids,
        [expiring.id]
    );
    home.clock.advance(Duration::from_secs(3_600));
    assert_eq!(
        stream.next().await.unwrap_err().code(),
        Code::PermissionDenied
    );
    stop(server).await;
}

/// Creates `count` entries, each with `selectors` selectors of 4,000 bytes.
async fn create_entries(
    server: &ca_server::RunningServer,
    agent: &Agent,
    count: usize,
    selectors: usize,
) {
    let mut template = entry(server, agent.id(), "/w0").await;
    template.id.clear();
    template
        .selectors
        .extend((0..selectors).map(|n| types::Selector {
            r#type: "k8s".into(),
            value: format!("{n:04000}"),
        }));
    let entries = (1..count).map(|n| {
        let mut entry = template.clone();
        entry.spiffe_id.as_mut().unwrap().path = format!("/w{n}");
        entry
    });
    let mut client = EntryClient::new(admin(server));
    for batch in entries.collect::<Vec<_>>().chunks(32) {
        let request = BatchCreateEntryRequest {
            entries: batch.to_vec(),
            output_mask: Some(types::EntryMask::default()),
        };
        client.batch_create_entry(request).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_may_exceed_the_unsent_bytes_of_a_connection() {
    let mut home = Home::new();
    let server = home.ready().await;
    let agent = Agent::new(&server).await;
    create_entries(&server, &agent, 1_100, 8).await;
    let mut stream = Stream::open(&agent, None).await.unwrap();
    let message = tokio::time::timeout(PATIENCE, stream.receive.next()).await;
    let Some(Body::Update(update)) = message.unwrap().unwrap().unwrap().body else {
        panic!("no update");
    };
    assert_eq!(update.entries.len(), 1_100);
    assert!(update.encoded_len() > 32 << 20);

    // The delivered update has released its permit by the time that the next one arrives.
    entry(&server, agent.id(), "/next").await;
    stream.next().await.unwrap();
    let updates = server.push_streams().large_updates();
    let _held = [(); 2].map(|()| updates.admit(agent.id(), 2_000).unwrap());
    let shed = match Stream::open(&agent, None).await {
        Ok(mut stream) => stream.next().await.unwrap_err(),
        Err(status) => status,
    };
    assert!(shed.message().starts_with("MM-1311"), "{shed:?}");
    stop(server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_stream_ends_when_its_svid_is_superseded() {
    let mut home = Home::new();
    let server = home.ready().await;
    let agent = Agent::new(&server).await;
    let mut stream = Stream::open(&agent, None).await.unwrap();
    stream.next().await.unwrap();
    crate::streams::supersede(&server, &agent).await;
    let status = stream.next().await.unwrap_err();
    assert!(status.message().starts_with("MM-1106"), "{status:?}");
    stop(server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agents_machine_is_known_while_it_is_connected_and_its_acknowledgement_recorded() {
    let mut home = Home::new();
    let server = home.ready().await;
    let agent = Agent::new(&server).await;
    let mut stream = Stream::open(&agent, None).await.unwrap();
    let begin = stream.next().await.unwrap();
    let asked = LocateAgentsRequest {
        agent_ids: vec![agent.id().to_string()],
    };
    let located = cluster(&server).locate_agents(asked).await.unwrap();
    let sight = located.into_inner().agents.remove(0);
    assert!(sight.connected);
    assert_eq!(sight.host, "web-1", "at once");
    stream.acknowledge(&begin).await;
    let sequence = begin.bundles[0].sequence;
    let (consensus, id) = (server.consensus(), agent.id().clone());
    eventually("the acknowledgement is in the state", || async {
        consensus.read(|state| {
            let node = state.agent_record(&id).unwrap();
            node.acknowledged_bundle_sequence == sequence
                && node.streams
                && node.agent_version == "test"
        })
    })
    .await;
    stop(server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn agents_that_send_no_nonce_share_a_statement_until_the_bundle_changes() {
    let mut home = Home::new();
    let server = home.ready().await;
    let (agent, other) = (Agent::new(&server).await, Agent::new(&server).await);
    let ask = async |agent: &Agent, nonce: &[u8]| {
        let nonce = nonce.to_vec();
        let asked = wire::GetStatementRequest {
            nonce,
            ..Default::default()
        };
        let signed = agent.push().get_statement(asked).await;
        signed.unwrap().into_inner()
    };
    let shared = ask(&agent, b"").await;
    assert_eq!(ask(&other, b"").await, shared);
    let own = ask(&other, b"other").await;
    assert_ne!(own.statement, shared.statement);
    // Release 0.4 does not set the flag, and expects its nonce in the original field.
    for accepts_batch in [false, true] {
        let asked = wire::GetStatementRequest {
            nonce: vec![7],
            known: None,
            accepts_batch,
        };
        let signed = agent
            .push()
            .get_statement(asked)
            .await
            .unwrap()
            .into_inner();
        let statement: wire::Statement = prost::Message::decode(&*signed.statement).unwrap();
        assert_eq!(statement.nonce == [7], !accepts_batch);
        assert_eq!(statement.batch_nonces == [[7]], accepts_batch);
    }

    let before = bundle(&server).await.sequence;
    let kind = AuthorityKind::Jwt.into();
    let next = PrepareAuthorityRequest { kind };
    cluster(&server).prepare_authority(next).await.unwrap();
    eventually("the bundle has the next authority", || async {
        bundle(&server).await.sequence != before
    })
    .await;
    let changed = ask(&agent, b"").await;
    assert_ne!(changed.statement, shared.statement);
    stop(server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_must_begin_with_begin() {
    let mut home = Home::new();
    let server = home.ready().await;
    let agent = Agent::new(&server).await;
    let acknowledge = message(wire::agent_message::Body::Acknowledge(
        wire::agent_message::Acknowledge::default(),
    ));
    let messages = tokio_stream::iter([acknowledge]);
    let mut stream = agent.push().sync(messages).await.unwrap().into_inner();
    let status = stream.next().await.unwrap().unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
    let nobody = wire::agent_client::AgentClient::new(anonymous(&server).await)
        .sync(tokio_stream::iter([message(
            wire::agent_message::Body::Begin(Default::default()),
        )]))
        .await
        .unwrap_err();
    assert!(nobody.message().starts_with("MM-1101"), "{nobody:?}");
    stop(server).await;
}

/// Hash of the SVID that a leaf is about, once a checkpoint covers it.
async fn proved(agent: &Agent, leaf: Option<wire::LeafPosition>) -> Vec<u8> {
    let request = wire::ProveIssuanceRequest { leaf };
    let proof = async || match agent.push().prove_issuance(request).await {
        Ok(answer) => Some(answer.into_inner().proof),
        Err(status) => {
            assert_eq!(status.code(), Code::Unavailable, "{status}");
            None
        }
    };
    eventually("a proof", async || proof().await.is_some()).await;
    let proof: OfflineProof = proof().await.unwrap().parse().unwrap();
    let leaf = Leaf::decode(proof.extra.as_slice()).unwrap();
    leaf.issuance.unwrap().svid_hash
}

#[tokio::test]
async fn an_agent_gets_a_proof_for_its_own_svid_and_for_a_token() {
    let mut home = Home::new();
    let server = home.ready().await;
    let agent = Agent::new(&server).await;
    let request = wire::IssueX509Request {
        items: Vec::new(),
        agent_csr: Key::new().csr,
    };
    let renewed = agent.push().issue_x509(request).await.unwrap();
    let svid = renewed.into_inner().agent.unwrap().svid.unwrap();
    let hash = svid_hash_of_certificate(&svid.chain[0]).unwrap();
    assert_eq!(proved(&agent, svid.leaf).await, hash);

    let again = wire::ProveIssuanceRequest { leaf: svid.leaf };
    let first = agent.push().prove_issuance(again).await.unwrap();
    let entry_id = entry(&server, agent.id(), "/a").await.id;
    let consensus = server.consensus();
    eventually("a newer checkpoint", async || {
        consensus.read(|state| state.latest_checkpoint().unwrap().size == state.audit_size())
    })
    .await;
    let second = agent.push().prove_issuance(again).await.unwrap();
    assert_eq!(
        first.get_ref(),
        second.get_ref(),
        "the checkpoint is reused"
    );

    let request = wire::IssueJwtRequest {
        entry_id,
        entry_revision: 0,
        audience: vec!["b".to_owned()],
        ..wire::IssueJwtRequest::default()
    };
    let issued = agent.push().issue_jwt(request).await.unwrap().into_inner();
    let hash = svid_hash_of_token(&issued.token);
    assert_eq!(proved(&agent, issued.leaf).await, hash);
    stop(server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_stream_gets_heartbeats_only_if_it_asks_for_them() {
    let mut home = Home::new();
    let server = home.ready().await;
    let agent = Agent::new(&server).await;
    let mut plain = Stream::open(&agent, None).await.unwrap();
    plain.next().await.unwrap();
    let begin = message(wire::agent_message::Body::Begin(
        wire::agent_message::Begin {
            wants_heartbeats: true,
            ..Default::default()
        },
    ));
    let messages = tokio_stream::once(begin).chain(tokio_stream::pending());
    let mut stream = agent.push().sync(messages).await.unwrap().into_inner();
    for is_heartbeat in [false, true, true] {
        let next = tokio::time::timeout(2 * PUSHED, stream.message()).await;
        let body = next.unwrap().unwrap().unwrap().body;
        assert_eq!(matches!(body, Some(Body::Heartbeat(_))), is_heartbeat);
    }
    entry(&server, agent.id(), "/a").await;
    assert_eq!(plain.next().await.unwrap().entries.len(), 1);
}
