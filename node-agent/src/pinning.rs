//! Pins the trust-domain key, and fetches signed statements when the agent has no bundle that can verify the servers.
//!
//! [`PinStore`] decides which key is in force.

use std::{path::Path, sync::Arc, time::Duration};

use mintmark_identity::{
    cluster_trust::ClusterAuthorities, statement::TrustDomainKeyPin, trust_domain::TrustDomain,
};
use mintmark_proto::mintmark::agent::v1::{GetStatementRequest, GetStatementResponse};
use mintmark_proto::statement::{self, StatementError, VerifiedStatement};
use mintmark_runtime::{
    Host, error_text,
    grpc::{ChannelOptions, DialTarget, create_channel},
    network::Address,
};
use parking_lot::Mutex;
use tonic::transport::Channel;

use self::{pin_store::PinStore, saved_statement::SavedTrustStatement};
use crate::{
    cache::state::AgentState,
    grpc_status::overload_delay,
    server_client::{CallFailure, OUTAGE_RETRY_MAX, ServerClient},
    server_clock::ServerClock,
    server_tls::ClientTls,
    trust::{BundleUpdateOutcome, ServerTrust},
};

mod first_bundle;
mod pin_file;
pub mod pin_store;
mod saved_statement;
mod statement_connection;

/// Number of consecutive failures between attempts to refetch the bundle.
const RECHECK_AFTER_FAILURES: u32 = 5;
/// The bundle is also refetched after a delay this long, since authorities may have rotated and the request is cheap.
/// Every delay of a long outage qualifies.
const RECHECK_AFTER_PAUSE: Duration = OUTAGE_RETRY_MAX.checked_div(2).unwrap();

/// Minimum delay before retrying a shed request, regardless of the retry hint.
const SHED_RETRY_DELAY_MIN: Duration = Duration::from_millis(100);

/// How long a server that denies the agent has to prove that it is up to date. This is also the maximum delay before a
/// denial takes effect.
const FRESHNESS_PROOF_TIMEOUT: Duration = Duration::from_secs(1);

/// Decides when to refetch a bundle that has not expired.
///
/// An agent that was offline during a rotation or revocation cannot verify any server with its bundle, so the first
/// verification failure triggers a fetch. If the fetch returns nothing new, the server is not part of the trust domain,
/// and the agent only refetches after every fifth failure and after long delays.
#[derive(Debug, Default)]
pub struct BundleRecheck {
    is_due: bool,
    in_vain: bool,
}

impl BundleRecheck {
    /// Returns true if the bundle should be fetched before the next attempt.
    #[must_use]
    pub const fn is_due(&self) -> bool {
        self.is_due
    }

    /// Records a failed attempt, given the number of consecutive failures and the planned delay. Returns true if the
    /// agent should fetch a new bundle immediately instead of waiting.
    pub fn record_failure(
        &mut self,
        is_unverified_server: bool,
        failures: u32,
        pause: Duration,
    ) -> bool {
        // Any verified server resets this, regardless of its response.
        self.in_vain = is_unverified_server && (self.in_vain || self.is_due);
        let at_once = is_unverified_server && !self.in_vain;
        let often = failures > 0 && failures.is_multiple_of(RECHECK_AFTER_FAILURES);
        self.is_due = at_once || often || is_unverified_server && pause >= RECHECK_AFTER_PAUSE;
        at_once
    }

    /// Resets the state after a server was verified or the bundle changed.
    pub fn clear(&mut self) {
        *self = Self::default();
    }
}

/// Fetches statements and verifies them against the pin. Clones share state.
#[derive(Clone, Debug)]
pub struct PinnedTrustDomainKey {
    host: Host,
    trust_domain: TrustDomain,
    pub pins: PinStore,
    unverified_tls: ClientTls,
    kept: SavedTrustStatement,
    /// Receives the time in each statement.
    pub server_clock: ServerClock,
}

impl PinnedTrustDomainKey {
    /// Loads the stored pin. `unverified_tls` must be the configuration that skips server verification.
    #[must_use]
    pub fn open(
        host: Host,
        trust_domain: TrustDomain,
        data_dir: &Path,
        pin_from_config: Option<TrustDomainKeyPin>,
        unverified_tls: ClientTls,
    ) -> Self {
        let pins = PinStore::open(
            Arc::clone(&host.disk),
            data_dir,
            pin_from_config,
            host.clock.now(),
        );
        let kept = SavedTrustStatement::open(host.clone(), data_dir.join("last-statement.pb"));
        Self {
            server_clock: ServerClock::new(Arc::clone(&host.clock)),
            host,
            trust_domain,
            pins,
            unverified_tls,
            kept,
        }
    }

    /// The pin, if one is known.
    #[must_use]
    pub fn pin(&self) -> Option<TrustDomainKeyPin> {
        self.pins.pin()
    }

    /// Returns what remains of the state loaded at startup, given that the operator may have changed the pin.
    #[must_use]
    pub fn retain_vouched(&self, cached: AgentState) -> AgentState {
        match self.pin().filter(|_| self.pins.is_pin_changing()) {
            Some(pin) => self.kept.retain_vouched(cached, pin),
            None => cached,
        }
    }

    /// Fetches a new bundle from any server whose statement is valid and not older than `min_epoch_and_sequence`. If a
    /// server has nothing new, it may be partitioned, so the next server is tried.
    ///
    /// # Errors
    /// Fails if there is no pin, no server responds, or no statement is both valid and new.
    pub async fn fetch_newer_bundle(
        &self,
        servers: &ServerClient,
        trust: &ServerTrust,
        min_epoch_and_sequence: (u64, u64),
    ) -> Result<(), StatementError> {
        let connect = |address| (self.unverified(address), ());
        let fetching = self.fetch_bundle(servers, trust, min_epoch_and_sequence, connect);
        fetching.await.map(drop)
    }

    /// Returns the accepted statement, its response time, and the value that `connect` returned with its channel.
    async fn fetch_bundle<T>(
        &self,
        servers: &ServerClient,
        trust: &ServerTrust,
        min_epoch_and_sequence: (u64, u64),
        connect: impl Fn(Address) -> (Channel, T),
    ) -> Result<(VerifiedStatement, Duration, T), StatementError> {
        let Some(pin) = self.pin() else {
            return Err(match trust.expired_at(self.host.clock.now()) {
                Some(until) => StatementError::TrustBundleExpired { until },
                None => StatementError::refused("the trust-domain key is not pinned"),
            });
        };
        let mut replaced = trust.watch_bundle_changes();
        replaced.mark_unchanged();
        let ask = async |address| {
            let (channel, connection) = connect(address);
            let started = tokio::time::Instant::now();
            let asked = self.unverified_statement(channel, pin, min_epoch_and_sequence);
            let (statement, signed) = asked.await?;
            let waited = started.elapsed();
            if trust.accept_statement(&statement)? == BundleUpdateOutcome::Older {
                return Err(StatementError::refused(
                    "it is older than the state that this agent has since received",
                ));
            }
            self.kept.offer(&statement, signed);
            let is_news = replaced.has_changed().unwrap_or(false);
            is_news
                .then_some((statement, waited, connection))
                .ok_or(StatementError::BundleUnchanged)
        };
        // After any invalid statement, try another server. Stop once a majority has nothing new.
        let by_other_key = Mutex::new(None);
        let judge = |server: &Address, error: &StatementError| {
            if let Some(error) = error.clone_if_signed_by_other_key() {
                *by_other_key.lock() = Some(error);
            }
            if matches!(error, StatementError::BundleUnchanged) {
                tracing::info!(%server, "the server's statement does not change the bundle");
                return CallFailure::NeedsConfirmation;
            }
            let error = error_text::describe_with_causes(error);
            tracing::warn!(%server, error, "failed to get a usable statement");
            CallFailure::ServerUnavailable
        };
        let now = self.host.clock.now();
        let has_had_bundle = trust.is_usable(now) || trust.expired_at(now).is_some();
        let servers = if has_had_bundle {
            servers.clone()
        } else {
            servers.for_enrolment()
        };
        let fetched = servers.call_any(ask, judge).await;
        // An error from an unreachable server must not hide the fact that other servers use a different key, which
        // requires operator action.
        let fetched = fetched.map_err(|error| by_other_key.into_inner().unwrap_or(error))?;
        tracing::info!("updated the bundle from a statement signed by the trust-domain key");
        Ok(fetched)
    }

    /// Like [`Self::fetch_newer_bundle`], but sends one request to one server.
    ///
    /// # Errors
    /// Fails if there is no pin, or the server returns no statement that is both valid and new.
    pub async fn fetch_newer_bundle_from(
        &self,
        server: Address,
        limit: Duration,
        trust: &ServerTrust,
        min_epoch_and_sequence: (u64, u64),
    ) -> Result<(), StatementError> {
        let Some(pin) = self.pin() else {
            return Err(StatementError::refused(
                "the trust-domain key is not pinned",
            ));
        };
        let question = self.batch_request(self.kept.to_response());
        let asked = self.signed_statement(
            self.unverified(server),
            question,
            Some(pin),
            min_epoch_and_sequence,
        );
        let answer = tokio::time::timeout(limit, asked).await;
        let (statement, _) = answer.map_err(|_| {
            tonic::Status::deadline_exceeded("the server did not respond in time")
        })??;
        if trust.accept_statement(&statement)? != BundleUpdateOutcome::New {
            return Err(StatementError::BundleUnchanged);
        }
        tracing::info!("updated the bundle from a statement signed by the trust-domain key");
        Ok(())
    }

    /// Requests a statement from an unverified server. A shed request is retried on the same connection, which saves
    /// the server a handshake. The caller applies a timeout and tries other servers in parallel, so an impostor gains
    /// nothing by claiming to be overloaded.
    async fn unverified_statement(
        &self,
        channel: Channel,
        pin: TrustDomainKeyPin,
        min_epoch_and_sequence: (u64, u64),
    ) -> Result<(VerifiedStatement, GetStatementResponse), StatementError> {
        loop {
            let question = self.batch_request(self.kept.to_response());
            let asked =
                self.signed_statement(channel.clone(), question, Some(pin), min_epoch_and_sequence);
            let answer = asked.await;
            let delay = match &answer {
                Err(StatementError::NoAnswer(status)) => overload_delay(status),
                _ => None,
            };
            let Some(delay) = delay else { return answer };
            tokio::time::sleep(delay.max(SHED_RETRY_DELAY_MIN)).await;
        }
    }

    /// Builds a request that a whole fleet may send at once, and that can afford to wait for a shared signature.
    fn batch_request(&self, known: Option<GetStatementResponse>) -> GetStatementRequest {
        GetStatementRequest {
            accepts_batch: true,
            ..statement::statement_request(&*self.host.entropy, known)
        }
    }

    /// Opens an unauthenticated channel. Only signed statements may be accepted over it.
    fn unverified(&self, address: Address) -> Channel {
        let tls = Some(Arc::clone(&self.unverified_tls.0));
        let target = DialTarget::Tcp { address, tls };
        let network = Arc::clone(&self.host.network);
        create_channel(network, target, ChannelOptions::default())
    }

    /// Returns the saved statement, which restored servers can use to recover lost authorities.
    #[must_use]
    pub fn saved_statement(&self) -> Option<GetStatementResponse> {
        self.kept.to_response()
    }

    /// The public key of the audit log in an epoch, if it is known.
    #[must_use]
    pub fn log_vkey_for_epoch(&self, epoch: u64) -> Option<String> {
        self.kept.log_vkey(epoch)
    }

    /// Learns the pin over a verified connection, so that the agent can recover automatically if its bundle expires
    /// during an outage.
    pub async fn learn_pin(&self, verified_channel: Channel, min_epoch_and_sequence: (u64, u64)) {
        let question = self.batch_request(None);
        let asked = self.signed_statement(verified_channel, question, None, min_epoch_and_sequence);
        let accepted = asked
            .await
            .and_then(|fetched| self.pins.accept_statement(&fetched.0).map(|()| fetched));
        match accepted {
            Ok((statement, signed)) => {
                self.kept.offer(&statement, signed);
                tracing::info!(
                    pin = hex::encode(statement.pin),
                    "learned the trust-domain key"
                );
            }
            Err(error) => tracing::warn!(%error, "the trust-domain key has not been learned yet"),
        }
    }

    /// Detects whether the trust domain was recreated and an operator has installed its new bundle. If so, discards all
    /// data learned from the previous cluster, whose authorities are `current_trust`, and returns true.
    ///
    /// A lagging server in the same cluster has at least one authority in common with the agent, namely the authority
    /// that signed the SVID used to verify the connection.
    pub async fn reset_if_cluster_replaced(
        &self,
        servers: &ServerClient,
        current_trust: &ClusterAuthorities,
    ) -> bool {
        let Some(server) = servers.current() else {
            return false;
        };
        let (channel, entropy) = (servers.channel(&server), self.host.entropy.as_ref());
        let asked = statement::fetch_statement(channel, entropy, &self.trust_domain, None, (0, 0));
        let Ok(Ok(statement)) = tokio::time::timeout(FRESHNESS_PROOF_TIMEOUT, asked).await else {
            return false;
        };
        if statement.trust.shares_authority_with(current_trust)
            || !self.pins.adopt_new_cluster(&statement)
        {
            return false;
        }
        self.kept.forget();
        true
    }

    /// Returns true if the preferred server's state is older than `min_epoch_and_sequence`, for example because its
    /// data was rolled back.
    pub async fn is_server_behind(
        &self,
        servers: &ServerClient,
        min_epoch_and_sequence: (u64, u64),
    ) -> bool {
        let Some(server) = servers.current() else {
            return false;
        };
        self.is_behind(servers.channel(&server), min_epoch_and_sequence)
            .await
    }

    /// Like [`Self::is_server_behind`], for the server on a specific channel.
    pub async fn is_behind(&self, channel: Channel, min_epoch_and_sequence: (u64, u64)) -> bool {
        let question = statement::statement_request(&*self.host.entropy, None);
        let asked = self.signed_statement(channel, question, self.pin(), min_epoch_and_sequence);
        let answer = tokio::time::timeout(FRESHNESS_PROOF_TIMEOUT, asked).await;
        matches!(answer, Ok(Err(StatementError::Outdated)))
    }

    /// Fetches a server's epoch and audit log key, signed by the trust-domain key. The epoch may be older than the
    /// unsigned epoch that the agent last received.
    ///
    /// # Errors
    /// Fails if the server returns no valid statement.
    pub async fn fetch_log_key(
        &self,
        verified_channel: Channel,
    ) -> Result<(u64, String), StatementError> {
        let asked = statement::fetch_signed_statement(
            verified_channel,
            self.batch_request(None),
            &self.trust_domain,
            self.pin(),
            (0, 0),
        );
        let (statement, _) = asked.await?;
        if statement.log_vkey.is_empty() {
            return Err(StatementError::refused("it does not identify an audit log"));
        }
        Ok((statement.position.0, statement.log_vkey))
    }

    /// Returns the epoch and audit log key from the statement that this process enrolled with, if any.
    #[must_use]
    pub fn enrolment_log_key(&self) -> Option<(u64, String)> {
        self.kept.first_log_key()
    }

    /// Fetches a verified statement together with its signed form.
    async fn signed_statement(
        &self,
        channel: Channel,
        question: GetStatementRequest,
        pin: Option<TrustDomainKeyPin>,
        min_epoch_and_sequence: (u64, u64),
    ) -> Result<(VerifiedStatement, GetStatementResponse), StatementError> {
        let min_epoch_and_sequence = min_epoch_and_sequence.max(self.pins.min_position());
        statement::fetch_signed_statement(
            channel,
            question,
            &self.trust_domain,
            pin,
            min_epoch_and_sequence,
        )
        .await
        .inspect(|(statement, _)| self.server_clock.observe(statement.server_time))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stranger_is_asked_about_once_and_then_after_every_fifth_failure() {
        let mut doubt = BundleRecheck::default();
        let asked: Vec<u32> = (1..=12)
            .filter(|failures| {
                doubt.record_failure(true, *failures, Duration::ZERO);
                doubt.is_due()
            })
            .collect();
        assert_eq!(asked, [1, 5, 10]);
        doubt.clear();
        assert!(!doubt.is_due());
        assert!(doubt.record_failure(true, 1, Duration::ZERO) && doubt.is_due());
    }

    #[test]
    fn after_a_long_pause_it_is_asked_again_and_never_without_one() {
        let mut doubt = BundleRecheck::default();
        assert!(doubt.record_failure(true, 1, RECHECK_AFTER_PAUSE));
        for failures in 2..10 {
            assert!(!doubt.record_failure(true, failures, RECHECK_AFTER_PAUSE));
            assert!(doubt.is_due());
        }
    }

    #[test]
    fn other_failures_are_no_reason_but_for_every_fifth() {
        let mut doubt = BundleRecheck::default();
        let asked: Vec<u32> = (1..=12)
            .filter(|failures| {
                doubt.record_failure(false, *failures, RECHECK_AFTER_PAUSE);
                doubt.is_due()
            })
            .collect();
        assert_eq!(asked, [5, 10]);
        doubt.record_failure(true, 13, Duration::ZERO);
        assert!(
            doubt.is_due(),
            "what was asked before it became a stranger does not count"
        );
    }
}
