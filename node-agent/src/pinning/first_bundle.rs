//! The first step of an enrolment with a pin: fetches the bundle, and keeps the connection for the attestation.

use std::time::Duration;

use mintmark_identity::{entropy::draw_u64, spiffe_id::SpiffeId};
use mintmark_proto::statement::StatementError;
use mintmark_runtime::{backoff::random_fraction, network::Address};

use super::{PinnedTrustDomainKey, statement_connection::StatementConnection};
use crate::{server_client::ServerClient, server_tls::ClientTls, trust::ServerTrust};

/// The part of the wait for a statement that distance can explain.
const UNLOADED_WAIT_MAX: Duration = Duration::from_millis(1_500);
/// The cost of the rest of an enrolment, as a multiple of the queueing for its statement. `fleet` measures both.
const REMAINING_WORK_FACTOR: u32 = 16;
/// An agent that waits longer closes its connection. Servers limit the connections without a certificate, and keep
/// others waiting for a free one only this long.
const IDLE_CONNECTION_MAX: Duration = Duration::from_secs(5);
const SPREAD_MAX: Duration = Duration::from_secs(48);

/// Returns the period over which agents that arrived together spread their attestations.
///
/// The wait for a shared statement measures how long the servers need for one step of the whole crowd. If all agents
/// continued at once, each later step would take at least as long, and would be shed or time out.
fn attestation_spread(waited: Duration, is_shared: bool) -> Duration {
    let queued = waited.saturating_sub(UNLOADED_WAIT_MAX);
    match is_shared {
        true => queued.saturating_mul(REMAINING_WORK_FACTOR).min(SPREAD_MAX),
        false => Duration::ZERO,
    }
}

impl PinnedTrustDomainKey {
    /// Like [`Self::fetch_newer_bundle`], for an agent that has no SVID. Returns when the agent should attest.
    ///
    /// # Errors
    /// See [`Self::fetch_newer_bundle`].
    pub async fn fetch_first_bundle(
        &self,
        servers: &ServerClient,
        trust: &ServerTrust,
        verified_tls: &ClientTls,
        min_epoch_and_sequence: (u64, u64),
    ) -> Result<(), StatementError> {
        let connect = |address: Address| {
            let (first, later) = (self.unverified_tls.clone(), verified_tls.clone());
            let connection = StatementConnection::open(&self.host, address.clone(), first, later);
            (connection.unverified(), (address, connection))
        };
        let fetching = self.fetch_bundle(servers, trust, min_epoch_and_sequence, connect);
        let (statement, waited, (address, connection)) = fetching.await?;
        let spread = attestation_spread(waited, statement.is_shared);
        let mut connection = Some(connection);
        if !spread.is_zero() {
            let delay = random_fraction(spread, draw_u64(&*self.host.entropy));
            tracing::info!(
                ?delay,
                "many agents are enrolling; waiting before attesting"
            );
            connection.take_if(|_| delay > IDLE_CONNECTION_MAX);
            tokio::time::sleep(delay).await;
        }
        let server_id = SpiffeId::server_id(&self.trust_domain);
        let (authorities, now) = (trust.current_authorities(), self.host.clock.now());
        if let Some(connection) = connection
            && let Some(channel) = connection.into_verified(&authorities, &server_id, now)
        {
            servers.use_channel(&address, channel);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_agents_that_queued_in_a_crowd_spread_out() {
        let spread = |(waited, is_shared)| {
            attestation_spread(Duration::from_secs(waited), is_shared).as_secs()
        };
        let cases = [(9, false), (1, true), (3, true), (19, true)];
        assert_eq!(cases.map(spread), [0, 0, 24, 48]);
    }
}
