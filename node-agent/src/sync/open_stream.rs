//! Follows one stream: applies its messages, acknowledges what is saved, and notices when its server is unhealthy.

use std::time::Duration;

use mintmark_proto::{
    header::HEARTBEAT_INTERVAL_HEADER,
    mintmark::agent::v1::{self as pb, agent_message, server_message::Body},
};
use mintmark_runtime::{
    grpc::status::describe_with_causes, network::Address, sleep::sleep_until_or_forever,
};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep_until},
};
use tokio_stream::{StreamExt as _, wrappers::ReceiverStream};
use tonic::{Status, Streaming, transport::Channel};

use super::{
    StreamEnd, UpdateStream,
    acknowledgements::AcknowledgementFilter,
    heartbeats::Heartbeats,
    progress::{ObservedChannel, Progress},
    to_wire,
};
use crate::{
    cache::{cache_file::SavedCachePosition, state::ServerPosition},
    connection::{
        agent_client,
        machine::StreamHealth,
        timing::{LINK_TIMEOUT, STAGGER},
    },
    grpc_status::{agent_denial, is_svid_rejected},
    node_report::SentReport,
};

/// A first message of this size is an update, so its server is not stale. Waiting for the rest would make the search
/// download it from several servers.
const LARGE_MESSAGE_BYTES: usize = 8 << 10;

/// Room for a node report behind a few acknowledgements.
const OUTGOING_QUEUE_LEN: usize = 4;

pub struct OpenStream<'a> {
    updates: &'a UpdateStream,
    server: Address,
    /// The version of the agent's SVID that the connection presented.
    svid_version: u64,
    /// The position that the server was asked to resume from.
    resumed_from: Option<ServerPosition>,
    outgoing: mpsc::Sender<pb::AgentMessage>,
    incoming: Streaming<pb::ServerMessage>,
    progress: watch::Receiver<Progress>,
    /// The first message, until the stream is followed.
    first: Option<pb::ServerMessage>,
    is_followed: bool,
    is_stale: bool,
    is_silent: bool,
    /// `None` until the server promises heartbeats, which release 0.4 never does.
    heartbeats: Option<Heartbeats>,
    saved_cache_position: watch::Receiver<Option<SavedCachePosition>>,
    saved_bundle_sequence: watch::Receiver<u64>,
    /// The last saved position that was acknowledged, or needed no acknowledgement.
    acknowledged: Option<SavedCachePosition>,
    acknowledgement_filter: AcknowledgementFilter,
    reported: SentReport,
}

impl<'a> OpenStream<'a> {
    /// Returns once the first message shows whether the server is stale.
    pub(super) async fn open(
        updates: &'a UpdateStream,
        server: Address,
        channel: Channel,
    ) -> Result<Self, Status> {
        let give_up_at = Instant::now() + LINK_TIMEOUT - STAGGER;
        let svid_version = updates.servers.svid_version();
        let begin = updates.begin_message();
        let resumed_from = begin.resume_from.as_ref().map(super::from_wire);
        let tainted = updates
            .cache
            .current()
            .tainted_authorities
            .keys()
            .cloned()
            .collect();
        let (outgoing, later) = mpsc::channel(OUTGOING_QUEUE_LEN);
        let body = Some(agent_message::Body::Begin(begin));
        let messages =
            tokio_stream::once(pb::AgentMessage { body }).chain(ReceiverStream::new(later));
        let (channel, mut progress) = ObservedChannel::new(channel);
        let response = agent_client(channel).sync(messages).await?;
        let interval = response.metadata().get(HEARTBEAT_INTERVAL_HEADER);
        let interval_ms = interval.and_then(|value| value.to_str().ok()?.parse().ok());
        let mut incoming = response.into_inner();
        let is_large = async {
            let arrived = progress.wait_for(|so_far| so_far.bytes >= LARGE_MESSAGE_BYTES);
            arrived.await.is_ok()
        };
        let (first, is_silent) = tokio::select! {
            biased;
            first = next_message(&mut incoming) => (Some(first?), false),
            true = is_large => (None, false),
            // An agent without another stream keeps its place in the server's queue.
            () = sleep_until(give_up_at) => (None, true),
        };
        Ok(Self {
            updates,
            server,
            svid_version,
            resumed_from,
            outgoing,
            incoming,
            progress,
            is_stale: first
                .as_ref()
                .is_some_and(|first| matches!(first.body, Some(Body::Stale(_)))),
            first,
            is_followed: false,
            is_silent,
            heartbeats: interval_ms.map(heartbeats_every),
            saved_cache_position: updates.saved_cache_position.clone(),
            saved_bundle_sequence: updates.saved_bundle_sequence.clone(),
            acknowledged: None,
            acknowledgement_filter: AcknowledgementFilter::new(resumed_from, tainted),
            reported: SentReport::default(),
        })
    }

    pub const fn health(&self) -> StreamHealth {
        if self.is_silent {
            StreamHealth::Silent
        } else if self.is_stale {
            StreamHealth::Stale
        } else {
            StreamHealth::Fresh
        }
    }

    pub async fn follow_until_health_changes(&mut self) -> Result<(), StreamEnd> {
        let health = self.health();
        if !std::mem::replace(&mut self.is_followed, true) {
            self.start_following().await?;
        }
        let outgoing = self.outgoing.clone();
        while self.health() == health {
            let heartbeats = self.heartbeats.as_ref().filter(|_| !self.is_silent);
            let silent_at = heartbeats.map(Heartbeats::silent_at);
            let saved = self
                .saved_position()
                .filter(|saved| Some(*saved) != self.acknowledged);
            tokio::select! {
                biased;
                Ok(permit) = outgoing.reserve(), if saved.is_some() => {
                    if let Some(body) = saved.and_then(|saved| self.acknowledge(saved)) {
                        permit.send(pb::AgentMessage { body: Some(body) });
                    }
                }
                message = next_message(&mut self.incoming) => {
                    let message = message.map_err(|status| self.ended(status))?;
                    self.receive(message).await?;
                }
                Ok(()) = self.saved_cache_position.changed() => {}
                Ok(()) = self.saved_bundle_sequence.changed() => {}
                () = sleep_until_or_forever(silent_at) => self.check_silence(),
            }
        }
        Ok(())
    }

    async fn start_following(&mut self) -> Result<(), StreamEnd> {
        // The first update is relative to a position that the previous stream may have passed since.
        if self.resumed_from.is_some() && self.resumed_from != self.updates.cache.current().position
        {
            return Err(StreamEnd::Reopen);
        }
        tracing::info!(server = %self.server, "receiving updates");
        match self.first.take() {
            Some(first) => self.receive(first).await,
            None => Ok(()),
        }
    }

    fn ended(&self, status: Status) -> StreamEnd {
        // The first use of the agent's new SVID ends the stream of the previous one.
        if !is_svid_rejected(&status) {
            tracing::warn!(server = %self.server, status = describe_with_causes(&status), "the update stream ended");
        }
        // This denial has no position. The next attempt checks whether its server is behind.
        match agent_denial(&status) {
            Some(_) => Status::unavailable(status.message()).into(),
            None => status.into(),
        }
    }

    async fn receive(&mut self, message: pb::ServerMessage) -> Result<(), StreamEnd> {
        self.is_silent = false;
        if let Some(heartbeats) = &mut self.heartbeats {
            heartbeats.record_message();
        }
        self.updates
            .node_reporter
            .answer_heartbeat(&message, &mut self.reported, &self.outgoing);
        match message.body {
            Some(Body::Update(update)) => {
                if let Some(node) = &update.node {
                    self.updates.wait_for_handover(node).await;
                }
                self.acknowledgement_filter.record_update(&update);
                self.updates.apply(update, self.resumed_from.is_some())?;
            }
            Some(Body::Stale(stale)) => {
                tracing::warn!(server = %self.server, seconds = stale.seconds, "the server is out of date");
                self.is_stale = true;
            }
            Some(Body::Fresh(_)) => self.is_stale = false,
            Some(Body::Heartbeat(heartbeat)) => {
                self.heartbeats
                    .get_or_insert_with(|| heartbeats_every(heartbeat.interval_ms));
            }
            // The body is empty for unknown messages from newer servers.
            None => {}
        }
        Ok(())
    }

    fn check_silence(&mut self) {
        let last_data_at = self.progress.borrow().last_data_at;
        let heartbeats = self.heartbeats.as_mut();
        self.is_silent = heartbeats.is_some_and(|all| all.confirm_silence(last_data_at));
        if self.is_silent {
            tracing::info!(server = %self.server, "the server missed a heartbeat; looking for another server");
        }
    }

    /// Returns the persisted position, with the bundle sequence capped at that of the saved bundle.
    fn saved_position(&mut self) -> Option<SavedCachePosition> {
        let bundle_sequence = *self.saved_bundle_sequence.borrow_and_update();
        let mut saved = (*self.saved_cache_position.borrow_and_update())?;
        saved.bundle_sequence = saved.bundle_sequence.min(bundle_sequence);
        // The saved position may still belong to the previous cluster.
        (Some(saved.position) <= self.updates.cache.current().position).then_some(saved)
    }

    fn acknowledge(&mut self, saved: SavedCachePosition) -> Option<agent_message::Body> {
        self.acknowledged = Some(saved);
        let message = agent_message::Acknowledge {
            position: Some(to_wire(saved.position)),
            bundle_sequence: saved.bundle_sequence,
            holds_nothing_tainted: saved.is_free_of_tainted_svids
                && !self.updates.is_own_tainted(self.svid_version),
            svid_count: u32::try_from(self.updates.cache.current().svids.len()).unwrap_or(u32::MAX),
        };
        self.acknowledgement_filter
            .admit(message)
            .then_some(agent_message::Body::Acknowledge(message))
    }
}

fn heartbeats_every(interval_ms: u32) -> Heartbeats {
    Heartbeats::new(Duration::from_millis(interval_ms.into()))
}

async fn next_message(
    incoming: &mut Streaming<pb::ServerMessage>,
) -> Result<pb::ServerMessage, Status> {
    let message = incoming.message().await?;
    message.ok_or_else(|| Status::unavailable("the server closed the stream"))
}
