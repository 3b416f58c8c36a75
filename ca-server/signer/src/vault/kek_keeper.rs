//! Unseals a running server through its key services, checks each copy of the KEK daily, and carries out migrations.
//!
//! Each copy is checked on its own schedule, so a slow or failing service does not delay the others. Failures never
//! stop or reseal the server.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use mintmark_consensus::Consensus;
use mintmark_key_services::{KeyServiceError, RetrySchedule};
use mintmark_proto::mintmark::cluster::v1::KekCopy;
use mintmark_proto::mintmark::state::v1::KekMigration;
use mintmark_runtime::host::Host;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::kek::KekSettings;
use super::keyring::Keyring;
use super::wrap::VaultKeyPair;
use super::{Protection, Vault, VaultState};

/// How often a healthy copy is unwrapped, so that a lost key or permission is detected before the next restart.
const CHECK_INTERVAL: Duration = Duration::from_hours(24);
/// The state changes constantly under load, so it is read at most this often.
const STATE_READ_INTERVAL: Duration = Duration::from_millis(250);
/// A check calls key services or stretches a passphrase, so the next one waits as long as it took, up to this limit.
const CHECK_PAUSE_MAX: Duration = Duration::from_secs(2);

/// Loads the server's current `kek` settings, or returns an error message.
pub(super) type LoadSettings<'a> = &'a (dyn Fn() -> Result<KekSettings, String> + Sync);

/// The handle that can reseal the vault. Only startup code may hold it, because the caller chooses the new keys.
#[derive(Debug, Clone)]
pub struct KekKeeper(pub(crate) Arc<Keyring>);

impl KekKeeper {
    /// Runs until `stop` is cancelled. `load_settings` is called on each migration attempt and unseal check.
    pub async fn run(
        self,
        load_settings: impl Fn() -> Result<KekSettings, String> + Sync,
        on_unsealed: impl Fn() + Sync,
        stop: CancellationToken,
    ) {
        let (vault, host) = (&self.0.vault, &self.0.host);
        let mut checks = Box::pin(self.serve_unseal_checks(&load_settings));
        loop {
            let services = vault.protection().settings.services.clone();
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = &mut checks => {}
                () = vault.watch_copies(host, &on_unsealed) => {}
                () = self.0.keep_kek_credentials(services) => {}
                // A migration replaces the copies, so restart the loops that check them.
                () = self.complete_next_migration(&load_settings) => {}
            }
        }
    }

    /// Runs an unseal check whenever `mintmark doctor` requests one. Never returns.
    async fn serve_unseal_checks(&self, load_settings: LoadSettings<'_>) {
        let health = self.0.consensus.member_health();
        let last_check = Mutex::new(None);
        let load_settings = || reload(load_settings, &last_check);
        loop {
            health.unseal_check_requested().await;
            let started = Instant::now();
            let check = self.0.vault.check_unseal(&self.0.host, &load_settings);
            let (check, ()) = tokio::join!(check, self.0.vault.credentials.run_now());
            health.set_unseal_check(check);
            sleep(started.elapsed().min(CHECK_PAUSE_MAX)).await;
        }
    }

    /// Waits for a migration, and retries it until it succeeds or is superseded by a later migration.
    async fn complete_next_migration(&self, load_settings: LoadSettings<'_>) {
        let (vault, host, consensus) = (&self.0.vault, &self.0.host, &self.0.consensus);
        let mut retries = RetrySchedule::default();
        let mut migration = next_migration(consensus, vault.kek_health().migration_at_ms).await;
        // An operator's request logs in afresh, as a start does. Automatic retries keep its clients.
        let last_attempt = Mutex::new(None::<KekSettings>);
        let load_settings = || reload(load_settings, &last_attempt);
        loop {
            let Err(cause) = vault.migrate(host, migration, &load_settings).await else {
                return;
            };
            let delay = retries.next_delay(cause, &*host.entropy);
            let later = next_migration(consensus, migration.requested_at_ms);
            if let Ok(later) = timeout(delay, later).await {
                migration = later;
                *last_attempt.lock() = None;
                retries.reset();
            } else {
                // A server that is cut off must not retry a migration that has since been cancelled.
                migration =
                    next_migration(consensus, migration.requested_at_ms.saturating_sub(1)).await;
            }
        }
    }
}

/// Loads the settings, but keeps the clients of the `last` load, which know whether their login was rejected.
fn reload(
    load: LoadSettings<'_>,
    last: &Mutex<Option<KekSettings>>,
) -> Result<KekSettings, String> {
    let (mut settings, mut last) = (load()?, last.lock());
    if let Some(last) = &*last {
        settings.reuse_clients(last);
    }
    Ok(last.insert(settings).clone())
}

/// Waits for a migration of this server that was requested after `after_ms`.
async fn next_migration(consensus: &Consensus, after_ms: i64) -> KekMigration {
    let requested = || {
        let migration = consensus.read(|state| state.server(consensus.node_id())?.kek_migration);
        migration.filter(|migration| migration.requested_at_ms > after_ms)
    };
    let mut changes = consensus.watch_changes();
    loop {
        if requested().is_none() {
            if changes.changed().await.is_err() {
                return pending().await;
            }
        } else if consensus.read_index().await.is_ok()
            // A server that is catching up must not run a migration that has since been reverted.
            && let Some(migration) = requested()
        {
            return migration;
        }
        sleep(STATE_READ_INTERVAL).await;
    }
}

impl Vault {
    /// Periodically unwraps each copy: immediately unless it was just verified, and daily after that. Failures are
    /// retried with backoff. Never returns.
    async fn watch_copies(&self, host: &Host, on_unsealed: &(dyn Fn() + Sync)) {
        let mut loops = Vec::new();
        for copy in self.kek_health().copies {
            loops.push(self.watch_copy(host, copy, on_unsealed));
        }
        join_all(loops).await;
        pending().await
    }

    async fn watch_copy(&self, host: &Host, copy: KekCopy, on_unsealed: &(dyn Fn() + Sync)) {
        let (protection, name) = (self.protection(), copy.service.as_str());
        let Protection { sealed, settings } = &*protection;
        let mut retries = RetrySchedule::default();
        if copy.unwrapped_at_ms > 0 {
            sleep(CHECK_INTERVAL).await;
        }
        loop {
            let opened = sealed.open_copy(name, &settings.services).await;
            let now_ms = host.clock.now().unix_millis();
            let delay = match opened {
                Ok(pair) => {
                    if self.lock().record_unwrap(name, pair, now_ms) {
                        tracing::info!(service = name, "unsealed by a key service");
                        on_unsealed();
                    }
                    retries.reset();
                    CHECK_INTERVAL
                }
                Err(error) => {
                    self.lock().record_failure(name, &error, now_ms);
                    retries.next_delay(error.kind, &*host.entropy)
                }
            };
            sleep(delay).await;
        }
    }
}

impl VaultState {
    /// Resets the health record of each copy. `unwrapped_at_ms` is 0 if they have not been tried.
    pub(super) fn reset_copy_health(&mut self, unwrapped_at_ms: i64) {
        let names = self.protection.sealed.service_names().into_iter();
        let copies = names.map(|service| KekCopy {
            service,
            unwrapped_at_ms,
            ..KekCopy::default()
        });
        self.health.copies = copies.collect();
    }

    fn copy_health(&mut self, name: &str) -> Option<&mut KekCopy> {
        let mut copies = self.health.copies.iter_mut();
        copies.find(|copy| copy.service == name)
    }

    /// Returns true if this unsealed the vault.
    fn record_unwrap(&mut self, name: &str, pair: VaultKeyPair, now_ms: i64) -> bool {
        if let Some(copy) = self.copy_health(name) {
            if copy.failing_since_ms > 0 {
                tracing::info!(service = name, "the key service has recovered");
            }
            *copy = KekCopy {
                service: name.to_owned(),
                unwrapped_at_ms: now_ms,
                ..KekCopy::default()
            };
        }
        self.pair.replace(Arc::new(pair)).is_none()
    }

    fn record_failure(&mut self, name: &str, error: &KeyServiceError, now_ms: i64) {
        let sealed = self.pair.is_none();
        let Some(copy) = self.copy_health(name) else {
            return;
        };
        if copy.cause != error.kind.as_str() {
            tracing::warn!(service = name, sealed, %error, "cannot unwrap the key-encryption key; retrying");
        }
        if copy.failing_since_ms == 0 {
            copy.failing_since_ms = now_ms;
        }
        let (text, advice) = (error.to_string(), error.kind.advice());
        copy.cause = error.kind.as_str().to_owned();
        copy.error = text
            .trim_end_matches(advice)
            .trim_end_matches(". ")
            .to_owned();
        copy.next_step = advice.to_owned();
    }
}

#[cfg(test)]
mod model_tests;
#[cfg(test)]
mod tests;
