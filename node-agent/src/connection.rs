//! Calls to the servers. [`machine`] decides where each request is sent, and `connection_task` performs its decisions.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use mintmark_proto::{
    mintmark::agent::v1::agent_client::AgentClient, size_limits::AGENT_UPDATE_BYTES_MAX,
    urgency::Urgency,
};
use mintmark_runtime::grpc::NewTlsConnection;
use tokio::sync::{mpsc, watch};
use tonic::{Status, transport::Channel};

use self::{
    address_book::{AddressBook, Endpoint},
    failure::Failure,
    machine::{CallId, CallKind, Event, LinkId},
    timing::RETRY_MAX,
};
use crate::{
    code,
    grpc_status::{
        agent_denial, is_about_agent_svid, is_svid_rejected, mintmark_error_code, shutting_down,
    },
    metrics::Metrics,
};

pub mod address_book;
pub mod failure;
pub mod machine;
pub mod timing;

/// One TLS connection to an authenticated server. Its channel never reconnects.
#[derive(Clone, Debug)]
pub struct Connection {
    pub channel: Channel,
    pub tls: NewTlsConnection,
    /// The version of the agent's SVID when the connection was opened.
    pub svid_version: u64,
}

/// The link for a call's next request, or the reason why there is none.
pub type Assignment = Result<(LinkId, Connection), Status>;

/// A message to the connection task.
#[derive(Debug)]
pub enum Command {
    SetSvidVersion(u64),
    StartCall(
        CallId,
        CallKind<Endpoint>,
        Urgency,
        mpsc::UnboundedSender<Assignment>,
    ),
    Report(Event<Endpoint>),
}

/// A client for all servers. Clones share state.
#[derive(Clone, Debug)]
pub struct ServerClient {
    pub addresses: AddressBook,
    /// The server that has or last had the update stream.
    pub stream_server: watch::Sender<Option<Endpoint>>,
    /// Increases with each new SVID of the agent, and is 0 while there is no valid one.
    svid_version: watch::Sender<u64>,
    commands: mpsc::UnboundedSender<Command>,
    last_call: Arc<AtomicU64>,
    metrics: Arc<Metrics>,
}

impl ServerClient {
    #[must_use]
    pub fn new(
        addresses: AddressBook,
        metrics: Arc<Metrics>,
    ) -> (Self, mpsc::UnboundedReceiver<Command>) {
        let (commands, receiver) = mpsc::unbounded_channel();
        let client = Self {
            addresses,
            stream_server: watch::Sender::new(None),
            svid_version: watch::Sender::new(0),
            commands,
            last_call: Arc::default(),
            metrics,
        };
        (client, receiver)
    }

    /// Returns the server that has or last had the update stream, or else the one that the agent tries first.
    #[must_use]
    pub fn current(&self) -> Option<Endpoint> {
        let server = self.stream_server.borrow().clone();
        server.or_else(|| self.addresses.first_choice())
    }

    #[must_use]
    pub fn svid_version(&self) -> u64 {
        *self.svid_version.borrow()
    }

    #[must_use]
    pub fn watch_svid_version(&self) -> watch::Receiver<u64> {
        self.svid_version.subscribe()
    }

    /// Replaces all connections, so that they present the agent's current SVID. Unless there is none, the stream's
    /// connection carries calls until its replacement works.
    pub fn set_svid_version(&self, version: u64) {
        self.send(Command::SetSvidVersion(version));
        self.svid_version.send_replace(version);
    }

    /// Makes a call with the agent's SVID.
    ///
    /// # Errors
    /// See [`Self::call_as`].
    pub async fn call<T, F>(&self, request: impl Fn(Connection) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        self.call_as(CallKind::Authenticated, Urgency::Normal, request)
            .await
    }

    /// Makes a call. Its request may be sent to several servers, so it must be idempotent. An [`Urgency::Background`]
    /// request is at one server at a time. Dropping the future cancels the call.
    ///
    /// # Errors
    /// Returns the first error that is not specific to one server, or else the most significant one.
    pub async fn call_as<T, F>(
        &self,
        kind: CallKind<Endpoint>,
        urgency: Urgency,
        request: impl Fn(Connection) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let is_for_own_svid = kind == CallKind::OwnSvid;
        let (mut call, mut assignments) = OpenCall::start(self, kind, urgency);
        let mut in_flight = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some((link, svid_version, response)) = in_flight.next() => match response {
                    Ok(response) => {
                        call.answered_on = Some(link);
                        return Ok(response);
                    }
                    Err(status) => call.record_failure(link, svid_version, status, in_flight.is_empty())?,
                },
                assignment = assignments.recv() => {
                    let (link, connection) = call.accept(assignment)?;
                    if urgency == Urgency::Background && !call.is_denied {
                        in_flight.clear();
                    }
                    self.metrics.hedged_calls.inc_by(u64::from(!in_flight.is_empty()));
                    let (svid_version, response) = (connection.svid_version, request(connection));
                    in_flight.push(async move {
                        let status = match response.await {
                            Ok(response) => return (link, svid_version, Ok(response)),
                            Err(status) => status,
                        };
                        if !is_for_own_svid && is_svid_rejected(&status) {
                            self.wait_for_replacement(svid_version).await;
                        }
                        (link, svid_version, Err(status))
                    });
                }
            }
        }
    }

    /// A server can reject the agent's SVID while the response with the next one is in transit, or is being saved.
    async fn wait_for_replacement(&self, svid_version: u64) {
        let mut versions = self.watch_svid_version();
        let replaced = versions.wait_for(|version| *version != svid_version);
        drop(tokio::time::timeout(RETRY_MAX, replaced).await);
    }

    pub fn report(&self, event: Event<Endpoint>) {
        self.send(Command::Report(event));
    }

    fn send(&self, command: Command) {
        // The task ends only when the agent stops.
        let _ = self.commands.send(command);
    }
}

/// A call that the machine knows about, until this is dropped.
struct OpenCall<'a> {
    client: &'a ServerClient,
    id: CallId,
    urgency: Urgency,
    error: Option<Status>,
    is_denied: bool,
    answered_on: Option<LinkId>,
}

impl<'a> OpenCall<'a> {
    fn start(
        client: &'a ServerClient,
        kind: CallKind<Endpoint>,
        urgency: Urgency,
    ) -> (Self, mpsc::UnboundedReceiver<Assignment>) {
        let id = CallId(client.last_call.fetch_add(1, Relaxed));
        let (sender, assignments) = mpsc::unbounded_channel();
        client.send(Command::StartCall(id, kind, urgency, sender));
        let call = Self {
            client,
            id,
            urgency,
            error: None,
            is_denied: false,
            answered_on: None,
        };
        (call, assignments)
    }

    /// Fails if the call is over.
    fn record_failure(
        &mut self,
        link: LinkId,
        svid_version: u64,
        status: Status,
        is_last: bool,
    ) -> Result<(), Status> {
        // The agent's SVID was renewed during the request, so the error is about the old connection.
        if is_about_agent_svid(&status) && svid_version != self.client.svid_version() {
            self.client
                .report(Event::RequestFailed(self.id, link, Failure::Dropped));
            return Ok(());
        }
        self.is_denied |= agent_denial(&status).is_some();
        let failure = match mintmark_error_code(&status) {
            // This may overtake the end of the stream. It concerns the link, since its address may lead to other servers.
            Some(code::SHUTTING_DOWN) => Failure::Dropped,
            _ => Failure::classify(&status),
        };
        let is_final = match failure {
            // Failing over would add handshakes to the overload. But servers shed urgent requests last, so this one is
            // unlikely to renew the SVID in time.
            Failure::Overloaded(_) => self.urgency != Urgency::Expiring,
            _ => failure == Failure::Rejected || is_svid_rejected(&status),
        };
        if is_final {
            (self.answered_on, self.error) = (Some(link), Some(status));
        } else {
            self.error = Some(self.most_significant(status));
            self.client
                .report(Event::RequestFailed(self.id, link, failure));
        }
        // A rejection may only mean that another server has just processed the same request.
        let is_over = is_last && self.answered_on.is_some();
        self.error.take_if(|_| is_over).map_or(Ok(()), Err)
    }

    fn accept(&mut self, assignment: Option<Assignment>) -> Assignment {
        if let Some(rejection) = self.error.take_if(|_| self.answered_on.is_some()) {
            return Err(rejection);
        }
        let assignment = assignment.ok_or_else(shutting_down)?;
        // A server's response explains more than a failed connection.
        assignment.map_err(|status| {
            let response = self
                .error
                .take_if(|own| !Failure::classify(own).ends_link());
            response.unwrap_or(status)
        })
    }

    fn most_significant(&mut self, status: Status) -> Status {
        let significance = |status: &Status| Failure::classify(status).significance();
        let earlier = self
            .error
            .take_if(|earlier| significance(earlier) >= significance(&status));
        earlier.unwrap_or(status)
    }
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        self.client
            .report(Event::CallEnded(self.id, self.answered_on));
    }
}

/// The agent service on a connection.
#[must_use]
pub fn agent_client<T>(channel: T) -> AgentClient<T> {
    AgentClient::new(channel).max_decoding_message_size(AGENT_UPDATE_BYTES_MAX)
}
