//! One attempt to connect to a server. If the agent's bundle cannot verify it, the attempt first fetches a signed statement.
//!
//! An unverified connection carries only the request for that statement.

use std::{io, net::IpAddr, sync::Arc, time::Duration};

use mintmark_identity::{spiffe_id::SpiffeId, svid::x509::Usage};
use mintmark_proto::statement::StatementError;
use mintmark_runtime::{
    error_text::describe_with_causes,
    grpc::{ChannelOptions, NewTlsConnection, single_connection_channel},
};
use tonic::{Status, transport::Channel};

use super::dialer::Dialer;
use crate::{
    connection::{
        Connection,
        address_book::Endpoint,
        failure::Failure,
        machine::{Event, LinkId},
        timing::{BACKGROUND_TIMEOUT, CALL_TIMEOUT, RETRY_FIRST},
    },
    grpc_status::overload_delay,
    server_tls::ClientTls,
    sync::UpdateStream,
};

/// How long a connection may be silent before a ping, and then before it is closed. Heartbeats detect a dead server much
/// sooner, unless it is too old to send them.
const KEEP_ALIVE: Duration = Duration::from_secs(13);

pub struct LinkError {
    pub failure: Failure,
    /// `None` if the server's previous error explains more.
    pub status: Option<Status>,
}

impl From<Status> for LinkError {
    fn from(status: Status) -> Self {
        Self {
            failure: Failure::classify(&status),
            status: Some(status),
        }
    }
}

pub struct Connector {
    pub updates: UpdateStream,
    pub dialer: Dialer,
    pub verified_tls: ClientTls,
    pub unverified_tls: ClientTls,
}

impl Connector {
    /// Verifies the certificate whose key the peer proved in the handshake. A valid statement does not authenticate the
    /// peer, because anyone can relay one.
    pub(super) fn is_server(&self, tls: &NewTlsConnection) -> bool {
        let updates = &self.updates;
        let (authorities, now) = (
            updates.trust.current_authorities(),
            updates.host.clock.now(),
        );
        let svid = authorities.verify(&tls.peer_certificates, now, Usage::Server);
        svid.is_ok_and(|svid| svid.spiffe_id == SpiffeId::server_id(&updates.trust_domain))
    }
}

pub struct Attempt<'a> {
    pub connector: &'a Connector,
    pub link: LinkId,
    pub server: Endpoint,
    pub svid_version: u64,
}

struct Handshake {
    channel: Channel,
    tls: NewTlsConnection,
    ip: Option<IpAddr>,
}

impl Attempt<'_> {
    pub async fn run(self, fetch_statement: bool) -> Result<Connection, LinkError> {
        let updates = &self.connector.updates;
        let mut handshake = None;
        if fetch_statement || !updates.trust.is_usable(updates.host.clock.now()) {
            handshake = self.fetch_bundle().await?;
        }
        let handshake = match handshake {
            Some(handshake) => handshake,
            None => self.handshake(&self.connector.verified_tls).await?,
        };
        if let Some(ip) = handshake.ip {
            updates
                .servers
                .addresses
                .set_last_working(&self.server.name, ip);
        }
        Ok(Connection {
            channel: handshake.channel,
            tls: handshake.tls,
            svid_version: self.svid_version,
        })
    }

    async fn handshake(&self, tls: &ClientTls) -> Result<Handshake, LinkError> {
        let (servers, server) = (&self.connector.updates.servers, &self.server);
        let dialed = self.connector.dialer.dial(server, &servers.addresses).await;
        let (stream, ip) = dialed.map_err(|error| LinkError {
            failure: match error.kind() {
                io::ErrorKind::TimedOut => Failure::TimedOut,
                _ => Failure::Unreachable,
            },
            status: Some(self.status(error)),
        })?;
        servers.report(Event::Accepted(self.link));
        let options = ChannelOptions {
            // The machine's timeouts come first.
            connect_timeout: CALL_TIMEOUT,
            response_timeout: BACKGROUND_TIMEOUT + CALL_TIMEOUT,
            keep_alive_interval: KEEP_ALIVE,
            keep_alive_timeout: KEEP_ALIVE,
            ..ChannelOptions::default()
        };
        let secured = single_connection_channel(stream, &server.name, &tls.0, options).await;
        let (channel, tls) = secured.map_err(|error| self.status(error))?;
        Ok(Handshake { channel, tls, ip })
    }

    /// Returns the statement's connection if the agent can go on using it, which saves an enrolment one handshake.
    async fn fetch_bundle(&self) -> Result<Option<Handshake>, LinkError> {
        let updates = &self.connector.updates;
        let (pinned, trust) = (&updates.pinned_trust_domain_key, &updates.trust);
        if pinned.pin().is_none() {
            let expired_at = trust.expired_at(updates.host.clock.now());
            let error = expired_at.map(|until| StatementError::TrustBundleExpired { until });
            return Err(self.still_untrusted(error));
        }
        let bundle_changes = trust.watch_bundle_changes();
        let handshake = self.handshake(&self.connector.unverified_tls).await;
        let handshake = handshake.map_err(without_further_statement)?;
        updates.servers.report(Event::StatementRequested(self.link));
        let fetched = loop {
            let seen = updates.cache.current().bundle_epoch_and_sequence();
            let fetched = pinned
                .update_bundle(handshake.channel.clone(), trust, seen)
                .await;
            let Err(StatementError::NoAnswer(status)) = fetched else {
                break fetched;
            };
            // Waiting on this connection saves the server a handshake. An impostor gains nothing by claiming to be
            // overloaded, because the search continues.
            let delay = overload_delay(&status);
            let delay = delay.ok_or_else(|| without_further_statement(status.into()))?;
            tokio::time::sleep(delay.max(RETRY_FIRST)).await;
        };
        let is_verified = self.connector.is_server(&handshake.tls);
        match fetched {
            _ if is_verified && self.svid_version == 0 => Ok(Some(handshake)),
            // An outdated pin is not the cause while the bundle verifies the server.
            Err(error) => Err(self.still_untrusted((!is_verified).then_some(error))),
            Ok(()) if bundle_changes.has_changed().unwrap_or(false) => Ok(None),
            Ok(()) => Err(self.still_untrusted(None)),
        }
    }

    fn still_untrusted(&self, error: Option<StatementError>) -> LinkError {
        LinkError {
            failure: Failure::StillUntrusted,
            status: error.map(|error| self.status(error)),
        }
    }

    fn status(&self, error: impl std::error::Error + Send + Sync + 'static) -> Status {
        let (server, cause) = (&self.server, describe_with_causes(&error));
        let mut status = Status::unavailable(format!("cannot connect to {server}: {cause}"));
        status.set_source(Arc::new(error));
        status
    }
}

/// A failure on an unverified connection must not cause another one, and must never count as a denial.
fn without_further_statement(error: LinkError) -> LinkError {
    if matches!(
        error.failure,
        Failure::Unreachable | Failure::TimedOut | Failure::Dropped
    ) {
        return error;
    }
    let describe = mintmark_runtime::grpc::status::describe_with_causes;
    let reason = error.status.as_ref().map(describe).unwrap_or_default();
    LinkError {
        failure: Failure::StillUntrusted,
        status: Some(Status::unavailable(format!(
            "the server returned no statement: {reason}"
        ))),
    }
}
