//! The last statement of the trust-domain key from servers that accepted this agent.
//!
//! Responsible for: keeping it, on disk too. Servers that went on from an older backup do not know the authorities that
//! signed last: this statement names them, and the backup has the key that signed it. Always holds: it is replaced only
//! while servers accept the agent, so never by one of servers that have yet to learn what they lost. Not here: when it
//! is shown (`pinning`, `agent_svid::resume`).

use std::{
    io,
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use mintmark_identity::entropy::draw_u64;
use mintmark_proto::mintmark::agent::v1::{GetStatementRequest, GetStatementResponse, Statement};
use mintmark_runtime::{
    Host,
    backoff::{Backoff, random_fraction},
    disk::MODE_PUBLIC,
};
use prost::Message;
use tokio::sync::watch;

use super::PinnedTrustDomainKey;
use crate::{cache::AgentCache, code, server_client::ServerClient, statement::VerifiedStatement};

/// Over how long the agents of a fleet spread their questions after the bundle has changed.
const FETCH_JITTER: Duration = Duration::from_secs(2);
/// When a statement that was not given is asked for again, at first and at most.
const FETCH_RETRY_FIRST: Duration = Duration::from_secs(1);
const FETCH_RETRY_MAX: Duration = Duration::from_secs(300);

/// Epoch and sequence of a bundle.
type BundlePosition = (u64, u64);

#[derive(Clone, Debug)]
struct StatementRecord {
    position: BundlePosition,
    log_vkey: String,
    signed: GetStatementResponse,
}

/// The statement. A clone is another handle of the same.
#[derive(Clone, Debug)]
pub struct SavedTrustStatement {
    host: Host,
    file: PathBuf,
    statement_record: Arc<Mutex<Option<StatementRecord>>>,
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

impl SavedTrustStatement {
    /// Reads what was kept. A file that cannot be read counts as none: there will be another statement.
    pub fn open(host: Host, file: PathBuf) -> Self {
        let kept = match host.disk.read(&file) {
            Ok(bytes) => decode(&bytes),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(code = %code::DISK, %error, "the last statement cannot be read");
                None
            }
        };
        Self {
            host,
            file,
            statement_record: Arc::new(Mutex::new(kept)),
        }
    }

    /// The statement, to be shown to servers.
    pub fn to_response(&self) -> Option<GetStatementResponse> {
        let kept = self
            .statement_record
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        kept.as_ref().map(|kept| kept.signed.clone())
    }

    /// The public key of the audit log in this epoch, if it tells of that.
    pub fn log_vkey(&self, epoch: u64) -> Option<String> {
        let kept = self
            .statement_record
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let kept = kept.as_ref().filter(|kept| kept.position.0 == epoch);
        kept.map(|kept| kept.log_vkey.clone())
    }

    /// Whether it tells of an older bundle than this.
    fn is_older(&self, than: BundlePosition) -> bool {
        let kept = self
            .statement_record
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        kept.as_ref().is_none_or(|kept| kept.position < than)
    }

    /// Drops it: it tells of another cluster.
    pub fn forget(&self) {
        *self
            .statement_record
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = None;
        match self.host.disk.remove_file(&self.file) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::error!(code = %code::DISK, %error, "the last statement cannot be removed");
            }
            _ => {}
        }
    }

    async fn keep(&self, statement: VerifiedStatement, signed: GetStatementResponse) {
        let bytes = signed.encode_to_vec();
        let kept = StatementRecord {
            position: statement.position,
            log_vkey: statement.log_vkey,
            signed,
        };
        *self
            .statement_record
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = Some(kept);
        let (disk, file) = (Arc::clone(&self.host.disk), self.file.clone());
        let write = move || disk.write_atomic(&file, &bytes, MODE_PUBLIC);
        if let Ok(Err(error)) | Err(error) = self.host.disk.run(write).await {
            tracing::error!(code = %code::DISK, %error, "the last statement cannot be saved");
        }
    }
}

impl PinnedTrustDomainKey {
    /// Keeps a statement about each bundle that servers send, for as long as they are `connected`.
    pub async fn save_statements(
        self,
        cache: AgentCache,
        servers: ServerClient,
        mut connected: watch::Receiver<bool>,
    ) {
        let mut states = cache.watch();
        let mut backoff = Backoff::new(FETCH_RETRY_FIRST, FETCH_RETRY_MAX);
        loop {
            let is_due = states.wait_for(|state| {
                state.position.is_some() && self.kept.is_older(state.bundle_epoch_and_sequence())
            });
            let is_over = is_due.await.is_err();
            if is_over || connected.wait_for(|connected| *connected).await.is_err() {
                return;
            }
            let draw = draw_u64(self.host.entropy.as_ref());
            tokio::time::sleep(random_fraction(FETCH_JITTER, draw)).await;
            if self.keep_statement(&servers, &cache).await {
                backoff.reset();
            } else {
                let draw = draw_u64(self.host.entropy.as_ref());
                tokio::time::sleep(backoff.next_delay(draw)).await;
            }
        }
    }

    /// Whether the server that was asked gave a statement that names its authorities. Earlier releases give none.
    async fn keep_statement(&self, servers: &ServerClient, cache: &AgentCache) -> bool {
        let Some(server) = servers.current() else {
            return false;
        };
        let min_epoch_and_sequence = cache.current().bundle_epoch_and_sequence();
        // Without a nonce, so that the server signs once for all agents. The connection has verified it, and what is older
        // than `seen` does not count.
        let question = GetStatementRequest::default();
        let asked = self.signed_statement(
            servers.channel(&server),
            question,
            None,
            min_epoch_and_sequence,
        );
        match asked.await {
            Ok((statement, signed)) if statement.lists_authorities => {
                self.kept.keep(statement, signed).await;
                true
            }
            Ok(_) => false,
            Err(error) => {
                tracing::debug!(%error, "no statement to keep");
                false
            }
        }
    }
}
