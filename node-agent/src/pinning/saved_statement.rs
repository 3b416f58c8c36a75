//! Persists the latest statement signed by the trust-domain key, as received from servers that accepted this agent.
//!
//! Servers restored from an older backup are missing the most recent authorities. This statement lists those
//! authorities, and the backup contains the key that signed it. The statement is only replaced while servers accept the
//! agent, so restored servers that have not yet recovered cannot overwrite it.

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use mintmark_identity::{bundle::Bundle, entropy::draw_u64, statement::TrustDomainKeyPin};
use mintmark_proto::mintmark::agent::v1::{GetStatementRequest, GetStatementResponse, Statement};
use mintmark_proto::statement::{VerifiedStatement, verify_statement_response};
use mintmark_runtime::{Host, backoff::random_fraction, disk::MODE_PUBLIC};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;

use super::{PinnedTrustDomainKey, statement_status};
use crate::{
    cache::{
        AgentCache,
        state::{AgentState, ServerPosition},
    },
    code,
    connection::{ServerClient, timing::SLOW_RETRY},
};

/// Jitter window that staggers the fleet's requests after a bundle change.
const FETCH_JITTER: Duration = Duration::from_secs(2);
/// The longest window that a server can request instead.
const FETCH_JITTER_MAX: Duration = Duration::from_secs(60);

/// Epoch and sequence of a bundle.
type BundlePosition = (u64, u64);

#[derive(Clone, Debug)]
struct StatementRecord {
    position: BundlePosition,
    log_vkey: String,
    signed: GetStatementResponse,
}

impl StatementRecord {
    fn new(statement: &VerifiedStatement, signed: GetStatementResponse) -> Self {
        Self {
            position: statement.position,
            log_vkey: statement.log_vkey.clone(),
            signed,
        }
    }
}

/// The saved statement. Clones share state.
#[derive(Clone, Debug)]
pub struct SavedTrustStatement {
    host: Host,
    file: PathBuf,
    statement_record: Arc<Mutex<Option<StatementRecord>>>,
    /// The statement that gave a new agent its bundle or its pin.
    first: Arc<Mutex<Option<StatementRecord>>>,
}

fn decode(bytes: &[u8]) -> Option<StatementRecord> {
    let signed = GetStatementResponse::decode(bytes).ok()?;
    let statement = Statement::decode(signed.statement.as_slice()).ok()?;
    Some(StatementRecord {
        position: (statement.epoch, statement.sequence),
        log_vkey: statement.log_vkey,
        signed,
    })
}

/// Returns true if `signed` has every authority of `cached`.
fn includes(signed: &Bundle, cached: &Bundle) -> bool {
    let is_signed = |der: &[u8]| {
        signed
            .all_x509_authorities()
            .any(|one| one.certificate == der)
    };
    cached
        .all_x509_authorities()
        .all(|one| is_signed(&one.certificate))
        && cached.jwt.iter().all(|key| signed.jwt.contains(key))
}

impl SavedTrustStatement {
    /// Loads the saved statement. An unreadable file is ignored, since a new statement will be fetched.
    pub fn open(host: Host, file: PathBuf) -> Self {
        let kept = match host.disk.read(&file) {
            Ok(bytes) => decode(&bytes),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(code = %code::DISK, %error, "failed to read the last statement");
                None
            }
        };
        Self {
            host,
            file,
            statement_record: Arc::new(Mutex::new(kept)),
            first: Arc::default(),
        }
    }

    /// Holds a new agent's statement, so that it is not requested again. It must be fresh and signed by the pinned key.
    pub fn offer(&self, statement: &VerifiedStatement, signed: GetStatementResponse) {
        if statement.lists_authorities && self.statement_record.lock().is_none() {
            *self.first.lock() = Some(StatementRecord::new(statement, signed));
        }
    }

    pub fn first_log_key(&self) -> Option<(u64, String)> {
        let first = self.first.lock();
        let first = first.as_ref().filter(|first| !first.log_vkey.is_empty());
        first.map(|first| (first.position.0, first.log_vkey.clone()))
    }

    /// Returns the statement in the form sent to servers.
    pub fn to_response(&self) -> Option<GetStatementResponse> {
        let kept = self.statement_record.lock();
        kept.as_ref().map(|kept| kept.signed.clone())
    }

    /// Returns the audit log's public key, if the statement is for `epoch`.
    pub fn log_vkey(&self, epoch: u64) -> Option<String> {
        let kept = self.statement_record.lock();
        let kept = kept.as_ref().filter(|kept| kept.position.0 == epoch);
        kept.map(|kept| kept.log_vkey.clone())
    }

    /// Returns true if the statement is missing or older than `than`.
    fn is_older(&self, than: BundlePosition) -> bool {
        let kept = self.statement_record.lock();
        kept.as_ref().is_none_or(|kept| kept.position < than)
    }

    /// Discards the statement after the cluster or the pin was replaced. The next one overwrites the file.
    pub fn forget(&self) {
        *self.statement_record.lock() = None;
        *self.first.lock() = None;
    }

    /// Keeps the cached SVIDs and entries only if the newly configured key has signed for all of their authorities.
    pub fn retain_vouched(&self, mut cached: AgentState, pin: TrustDomainKeyPin) -> AgentState {
        let statement = self.to_response().and_then(|signed| {
            let nonce = Statement::decode(signed.statement.as_slice()).ok()?.nonce;
            verify_statement_response(&signed, &nonce, &cached.trust_domain, Some(pin), (0, 0)).ok()
        });
        if statement.is_none() {
            self.forget();
        }
        let vouching = statement.filter(|statement| {
            cached
                .trust_bundle()
                .is_some_and(|own| includes(statement.trust.bundle(), own))
        });
        let Some((epoch, sequence)) = vouching.map(|statement| statement.position) else {
            tracing::warn!("discarding the cache, which was filled under the previous pin");
            let mut empty = AgentState::new(cached.trust_domain);
            // Addresses confer no trust, and may be the only ones that still work.
            empty.defaults.servers = cached.defaults.servers;
            return empty;
        };
        // The position is unsigned. An impostor could have raised it, so that all real servers appear to lag.
        cached.position = Some(ServerPosition { epoch, index: 0 });
        cached.history_fingerprint = 0;
        cached.bundle_sequence = cached.bundle_sequence.min(sequence);
        cached
    }

    async fn keep(&self, kept: StatementRecord) {
        let bytes = kept.signed.encode_to_vec();
        *self.statement_record.lock() = Some(kept);
        let (disk, file) = (Arc::clone(&self.host.disk), self.file.clone());
        let write = move || disk.write_atomic(&file, &bytes, MODE_PUBLIC);
        if let Ok(Err(error)) | Err(error) = self.host.disk.run(write).await {
            tracing::error!(code = %code::DISK, %error, "failed to save the last statement");
        }
    }
}

impl PinnedTrustDomainKey {
    /// Learns the pin if necessary, and saves a statement for each new bundle, while `connected`.
    pub async fn save_statements(
        self,
        cache: AgentCache,
        servers: ServerClient,
        mut connected: watch::Receiver<bool>,
    ) {
        let mut states = cache.watch();
        let mut backoff = SLOW_RETRY;
        loop {
            let is_due = states.wait_for(|state| {
                state.position.is_some()
                    && (self.pin().is_none()
                        || self.kept.is_older(state.bundle_epoch_and_sequence()))
            });
            let is_over = is_due.await.is_err();
            if is_over || connected.wait_for(|connected| *connected).await.is_err() {
                return;
            }
            let is_done = match self.pin() {
                Some(_) => self.keep_statement(&servers, &cache).await,
                None => self.request_pin(&servers, &cache).await,
            };
            if is_done {
                backoff.reset();
            } else {
                let draw = draw_u64(self.host.entropy.as_ref());
                tokio::time::sleep(backoff.next_delay(draw)).await;
            }
        }
    }

    async fn request_pin(&self, servers: &ServerClient, cache: &AgentCache) -> bool {
        let seen = cache.current().bundle_epoch_and_sequence();
        let learning = servers.call(|connection| async move {
            self.learn_pin(connection.channel, seen)
                .await
                .map_err(statement_status)
        });
        let warn = |error: &tonic::Status| tracing::warn!(%error, "the trust-domain key has not been learned yet");
        learning.await.inspect_err(warn).is_ok()
    }

    /// Fetches and saves a statement that lists the authorities, and returns true on success. Older releases do not
    /// provide such statements.
    async fn keep_statement(&self, servers: &ServerClient, cache: &AgentCache) -> bool {
        let spread = cache
            .current()
            .statement_spread
            .clamp(FETCH_JITTER, FETCH_JITTER_MAX);
        tokio::time::sleep(random_fraction(spread, draw_u64(&*self.host.entropy))).await;
        let min_epoch_and_sequence = cache.current().bundle_epoch_and_sequence();
        let first = self.kept.first.lock().clone();
        if let Some(first) = first.filter(|first| first.position == min_epoch_and_sequence) {
            self.kept.keep(first).await;
            return true;
        }
        // Omit the nonce, so that the server can sign once for all agents. The connection is verified, and stale
        // statements are rejected.
        let asked = servers.call(|connection| async move {
            let request = GetStatementRequest::default();
            let fetching = self.signed_statement(
                connection.channel,
                request,
                self.pin(),
                min_epoch_and_sequence,
            );
            fetching.await.map_err(statement_status)
        });
        match asked.await {
            Ok((statement, signed)) if statement.lists_authorities => {
                self.kept
                    .keep(StatementRecord::new(&statement, signed))
                    .await;
                true
            }
            Ok(_) => false,
            Err(error) => {
                tracing::debug!(%error, "no statement to save");
                false
            }
        }
    }
}
