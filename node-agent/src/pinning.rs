//! Pins the trust-domain key, and fetches signed statements when the agent has no bundle that can verify the servers.
//!
//! [`PinStore`] decides which key is in force.

use std::{path::Path, sync::Arc, time::Duration};

use mintmark_identity::{
    cluster_trust::ClusterAuthorities, statement::TrustDomainKeyPin, trust_domain::TrustDomain,
};
use mintmark_proto::code;
use mintmark_proto::mintmark::agent::v1::{GetStatementRequest, GetStatementResponse};
use mintmark_proto::statement::{self, StatementError, VerifiedStatement};
use mintmark_runtime::Host;
use tonic::{Code, Status, transport::Channel};

use self::{pin_store::PinStore, saved_statement::SavedTrustStatement};
use crate::{
    cache::state::AgentState,
    connection::failure::Failure,
    grpc_status::{agent_denial, is_too_large, status_with_code},
    server_clock::ServerClock,
    trust::{BundleUpdateOutcome, ServerTrust},
};

mod pin_file;
pub mod pin_store;
mod saved_statement;

const STATEMENT_FILE: &str = "last-statement.pb";
/// This module's files in the data directory.
pub(crate) const PINNING_FILES: [&str; 3] = [
    STATEMENT_FILE,
    pin_file::RECORD_FILE,
    pin_file::CURRENT_KEY_FILE,
];

/// How long a server that denies the agent has to prove that it is up to date. This is also the maximum delay before a
/// denial takes effect.
const FRESHNESS_PROOF_TIMEOUT: Duration = Duration::from_secs(1);

/// Fetches statements and verifies them against the pin. Clones share state.
#[derive(Clone, Debug)]
pub struct PinnedTrustDomainKey {
    host: Host,
    trust_domain: TrustDomain,
    pub pins: PinStore,
    kept: SavedTrustStatement,
    /// Receives the time in each statement.
    pub server_clock: ServerClock,
}

impl PinnedTrustDomainKey {
    /// Loads the stored pin.
    #[must_use]
    pub fn open(
        host: Host,
        trust_domain: TrustDomain,
        data_dir: &Path,
        pin_from_config: Option<TrustDomainKeyPin>,
    ) -> Self {
        let pins = PinStore::open(
            Arc::clone(&host.disk),
            data_dir,
            pin_from_config,
            host.clock.now(),
        );
        let kept = SavedTrustStatement::open(host.clone(), data_dir.join(STATEMENT_FILE));
        Self {
            server_clock: ServerClock::new(Arc::clone(&host.clock)),
            host,
            trust_domain,
            pins,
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

    /// Adopts the bundle in a server's statement. If no key is pinned, this pins the server's, so it must be verified.
    ///
    /// # Errors
    /// Fails if the server returns no valid statement, or one that is older than `min_epoch_and_sequence`.
    pub async fn update_bundle(
        &self,
        channel: Channel,
        trust: &ServerTrust,
        min_epoch_and_sequence: (u64, u64),
    ) -> Result<(), StatementError> {
        let fetch = |known| {
            self.signed_statement(
                channel.clone(),
                self.batch_request(known),
                self.pin(),
                min_epoch_and_sequence,
            )
        };
        let (statement, signed) = match fetch(self.kept.to_response()).await {
            Err(StatementError::NoAnswer(status)) if is_too_large(&status) => fetch(None).await?,
            fetched => fetched?,
        };
        match trust.accept_statement(&statement)? {
            BundleUpdateOutcome::Older => return Err(StatementError::Outdated),
            BundleUpdateOutcome::Same => {}
            BundleUpdateOutcome::New => {
                tracing::info!(
                    "updated the bundle from a statement signed by the trust-domain key"
                );
            }
        }
        self.kept.offer(&statement, signed);
        Ok(())
    }

    /// Builds a request that a whole fleet may send at once, and that can afford to wait for a shared signature.
    fn batch_request(&self, known: Option<GetStatementResponse>) -> GetStatementRequest {
        GetStatementRequest {
            accepts_batch: true,
            ..statement::statement_request(&*self.host.entropy, known)
        }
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
    async fn learn_pin(
        &self,
        verified_channel: Channel,
        min_epoch_and_sequence: (u64, u64),
    ) -> Result<(), StatementError> {
        let request = self.batch_request(None);
        let fetching =
            self.signed_statement(verified_channel, request, None, min_epoch_and_sequence);
        let (statement, signed) = fetching.await?;
        self.pins.accept_statement(&statement)?;
        self.kept.offer(&statement, signed);
        tracing::info!(
            pin = hex::encode(statement.pin),
            "learned the trust-domain key"
        );
        Ok(())
    }

    /// Sends the saved statement to a verified server. Its response shows whether the trust domain was recreated, and an
    /// operator has installed the new bundle. If so, discards what was learned from the previous cluster, whose
    /// authorities are `current_trust`, and returns true.
    ///
    /// A lagging server in the same cluster has at least one authority in common with the agent, namely the authority
    /// that signed the SVID used to verify the connection.
    ///
    /// # Errors
    /// Fails if the server has not processed the request, and a retry may succeed.
    pub async fn exchange_statements(
        &self,
        verified_channel: Channel,
        current_trust: Option<&ClusterAuthorities>,
    ) -> Result<bool, Status> {
        let request = self.batch_request(self.kept.to_response());
        let fetching = statement::fetch_signed_statement(
            verified_channel,
            request,
            &self.trust_domain,
            None,
            (0, 0),
        );
        let statement = match fetching.await {
            Ok((statement, _)) => statement,
            Err(StatementError::NoAnswer(status))
                if !matches!(
                    Failure::classify(&status),
                    Failure::Rejected | Failure::Denied(_)
                ) =>
            {
                return Err(status);
            }
            Err(_) => return Ok(false),
        };
        if current_trust.is_none_or(|known| statement.trust.shares_authority_with(known))
            || !self.pins.adopt_new_cluster(&statement)
        {
            return Ok(false);
        }
        self.kept.forget();
        Ok(true)
    }

    /// Turns a denial into a temporary failure if its server's state is older than `min_epoch_and_sequence`, for example
    /// because its data was rolled back. Returns other errors unchanged.
    pub async fn discard_outdated_denial(
        &self,
        status: Status,
        channel: Channel,
        min_epoch_and_sequence: (u64, u64),
    ) -> Status {
        if agent_denial(&status).is_none() {
            return status;
        }
        let request = statement::statement_request(&*self.host.entropy, None);
        let fetching = self.signed_statement(channel, request, self.pin(), min_epoch_and_sequence);
        let fetched = tokio::time::timeout(FRESHNESS_PROOF_TIMEOUT, Box::pin(fetching)).await;
        if !matches!(fetched, Ok(Err(StatementError::Outdated))) {
            return status;
        }
        let text = format!(
            "a server with older state than this agent responded: {}",
            status.message()
        );
        status_with_code(Code::Unavailable, code::STATEMENT_REFUSED, &text)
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
        request: GetStatementRequest,
        pin: Option<TrustDomainKeyPin>,
        min_epoch_and_sequence: (u64, u64),
    ) -> Result<(VerifiedStatement, GetStatementResponse), StatementError> {
        let min_epoch_and_sequence = min_epoch_and_sequence.max(self.pins.min_position());
        statement::fetch_signed_statement(
            channel,
            request,
            &self.trust_domain,
            pin,
            min_epoch_and_sequence,
        )
        .await
        .inspect(|(statement, _)| self.server_clock.observe(statement.server_time))
    }
}

/// Returns true if a connection failed because the server's statement is signed by a key other than the pinned one.
#[must_use]
pub fn is_key_mismatch(status: &Status) -> bool {
    let cause = std::error::Error::source(status).and_then(|cause| cause.downcast_ref());
    cause.is_some_and(StatementError::is_signed_by_other_key)
}

/// Converts the error for a call. An unusable statement counts as a failure of its server.
#[must_use]
pub fn statement_status(error: StatementError) -> Status {
    match error {
        StatementError::NoAnswer(status) => status,
        error => Status::unavailable(mintmark_runtime::error_text::describe_with_causes(&error)),
    }
}
