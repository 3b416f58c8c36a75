//! Reseals the vault under another KEK, and tells the operator what to do next (docs/design/keys.md).
//!
//! The vault file is replaced only for key services or a durable local key. Any other key seals a staged file, and both
//! files unseal the server until a restart proves that key or the operator confirms it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mintmark_key_services::ErrorKind;
use mintmark_proto::mintmark::state::v1::KekMigration;
use mintmark_runtime::disk::{Disk, MODE_SECRET};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;

use super::kek::durability::Durability;
use super::kek::{KekError, KekSettings, KekSource, SealedKeyPair, staged_file};
use super::kek_keeper::LoadSettings;
use super::next_start::try_local_key;
use super::wrap::VaultKeyPair;
use super::{Protection, Vault};

/// How long a start counts as proof that the original of a key exists.
const PROOF_VALIDITY: Duration = Duration::from_mins(15);

const USE_KEY_FILE: &str = "set `kek.file` to a new file in its `keys_dir` as the only local key, and run `mintmark \
    cluster migrate-kek --to local`, which applies to all servers";
const PROVE_BY_RESTART: &str = "make sure that the original exists, then restart this server; on Kubernetes, delete \
    its pod. If this report persists, see `mintmark help guides/auto-unseal`";

enum Outcome {
    Resealed(Box<Protection>),
    /// The vault already uses the configured key, which is not known to be durable.
    Skipped,
    Cancelled,
}

/// Why a request is still pending.
struct Obstacle {
    kind: ErrorKind,
    problem: String,
    next_step: String,
}

impl Obstacle {
    fn new(problem: String, next_step: &str) -> Self {
        Self {
            kind: ErrorKind::Misconfigured,
            problem,
            next_step: next_step.to_owned(),
        }
    }
}

impl From<String> for Obstacle {
    fn from(problem: String) -> Self {
        Self::new(
            problem,
            "fix the problem, and run `mintmark doctor` before any restart",
        )
    }
}

impl From<KekError> for Obstacle {
    fn from(error: KekError) -> Self {
        let mut obstacle = Self::from(describe_with_causes(&error));
        match error {
            KekError::Service { source, .. } => obstacle.kind = source.kind,
            KekError::NoLocalKey => {
                obstacle.next_step = format!(
                    "provide it, and run `mintmark doctor` before any restart. Or {USE_KEY_FILE}"
                );
            }
            _ => {}
        }
        obstacle
    }
}

/// Records the last completed request. Older releases reject that field in a vault file with a local key.
fn completion_file(vault_file: &Path) -> PathBuf {
    vault_file.with_added_extension("migrated")
}

/// Returns the time of the last request that must not run again, or 0.
pub(super) fn last_completed(disk: &dyn Disk, vault_file: &Path, sealed: &SealedKeyPair) -> i64 {
    // A request is complete only once the staged file is gone.
    if sealed.read_staged(disk).is_some() {
        return 0;
    }
    let recorded = disk.read(&completion_file(vault_file)).unwrap_or_default();
    let recorded = String::from_utf8_lossy(&recorded).parse().ok();
    sealed.migration_at_ms.max(recorded).unwrap_or_default()
}

impl Vault {
    /// Attempts a migration once and records the result. The error determines the delay before the next attempt.
    pub(super) async fn migrate(
        &self,
        host: &Host,
        migration: KekMigration,
        load_settings: LoadSettings<'_>,
    ) -> Result<(), ErrorKind> {
        let outcome = Box::pin(self.attempt(host, migration, load_settings)).await;
        let mut state = self.lock();
        state.health.migration_at_ms = migration.requested_at_ms;
        state.health.migration_cancelled = migration.cancel;
        state.health.migration_skipped = matches!(outcome, Ok(Outcome::Skipped));
        state.health.migration_next_step = match outcome {
            Ok(Outcome::Resealed(protection)) => {
                let services = protection.sealed.service_names();
                tracing::info!(?services, "resealed the vault");
                state.protection = Arc::new(*protection);
                state.reset_copy_health(host.clock.now().unix_millis());
                advice_after_reseal(&state.protection)
            }
            Ok(Outcome::Skipped) => format!(
                "keep the current key. If its original has been replaced or deleted, do not restart: {USE_KEY_FILE}"
            ),
            Ok(Outcome::Cancelled) => {
                "run `mintmark doctor` before any restart, in case `kek` was edited".to_owned()
            }
            Err(Obstacle {
                kind,
                problem,
                next_step,
            }) => {
                if state.health.migration_error != problem {
                    tracing::warn!(
                        error = problem,
                        next_step,
                        "the migration of the key-encryption key is pending"
                    );
                }
                state.health.migration_error = problem;
                state.health.migration_next_step = next_step;
                return Err(kind);
            }
        };
        state.health.migration_error.clear();
        Ok(())
    }

    async fn attempt(
        &self,
        host: &Host,
        migration: KekMigration,
        load_settings: LoadSettings<'_>,
    ) -> Result<Outcome, Obstacle> {
        // After a start without the staged key, a different copy of it may date from that start instead of the next.
        if self.kek_health().migration_at_ms == 0
            && !self.has_just_opened_staged()
            && let Some(mut staged) = self.protection().sealed.read_staged(&*host.disk)
            && staged.staged_in.take().is_some()
        {
            staged.write(&*host.disk)?;
        }
        let pair = self.lock().pair.clone();
        let outcome = match pair {
            _ if migration.cancel => self.cancel(host, load_settings).await?,
            None => {
                let next_step = "restore its previous key and `kek` section, and restart it if you edit that section; `mintmark doctor` shows what is missing";
                let obstacle = Obstacle::new("the server is sealed".to_owned(), next_step);
                return Err(Obstacle {
                    kind: ErrorKind::Unavailable,
                    ..obstacle
                });
            }
            Some(pair) if migration.to_key_services => {
                let settings = load_settings()?;
                let sealed = SealedKeyPair::seal_wrapped(
                    &self.file,
                    &pair,
                    &settings.services,
                    &*host.entropy,
                );
                let mut sealed = sealed.await?;
                sealed.migration_at_ms = Some(migration.requested_at_ms);
                Outcome::Resealed(Box::new(Protection { sealed, settings }))
            }
            Some(pair) => {
                self.prepare_local(host, &pair, load_settings()?, migration)
                    .await?
            }
        };
        self.commit(&*host.disk, &outcome, migration)?;
        Ok(outcome)
    }

    /// The order of the writes ensures that a crash leaves a vault that opens, and a request that runs again.
    fn commit(
        &self,
        disk: &dyn Disk,
        outcome: &Outcome,
        migration: KekMigration,
    ) -> Result<(), KekError> {
        if let Outcome::Resealed(protection) = outcome {
            protection.sealed.write(disk)?;
        }
        let path = staged_file(&self.file);
        if let Err(source) = disk.remove_file(&path)
            && source.kind() != io::ErrorKind::NotFound
        {
            return Err(KekError::Write { path, source });
        }
        self.lock().staged_opened_at = None;
        let (path, time) = (
            completion_file(&self.file),
            migration.requested_at_ms.to_string(),
        );
        let written = disk.write_atomic(&path, time.as_bytes(), MODE_SECRET);
        written.map_err(|source| KekError::Write { path, source })
    }

    async fn cancel(
        &self,
        host: &Host,
        load_settings: LoadSettings<'_>,
    ) -> Result<Outcome, Obstacle> {
        let stored = self.read_stored(host)?;
        if !stored.has_same_kek(&self.protection().sealed) {
            let problem = "the vault file has already been replaced".to_owned();
            return Err(Obstacle::new(
                problem,
                "run the migration again, in either direction",
            ));
        }
        // The staged file may be the only one that still opens.
        if stored.read_staged(&*host.disk).is_some() {
            let opened = self.try_keys(host, &stored, &load_settings()?).await;
            opened.map_err(|problem| {
                Obstacle::new(problem, "restore its previous key and `kek` section")
            })?;
        }
        Ok(Outcome::Cancelled)
    }

    async fn prepare_local(
        &self,
        host: &Host,
        pair: &VaultKeyPair,
        settings: KekSettings,
        migration: KekMigration,
    ) -> Result<Outcome, Obstacle> {
        // If a retry completed under another key, the operator would take the staged key for proved.
        if let Some(staged) = self.protection().sealed.read_staged(&*host.disk)
            && staged.migration_at_ms == Some(migration.requested_at_ms)
            && let Err(problem) = try_local_key(host, &staged, &settings.local).await
        {
            return Err(Obstacle::new(
                format!("the local key has changed since the migration began: {problem}"),
                "keep the previous key. Correct `kek` or the secret, repeat the migration, and run `mintmark doctor` \
                 before any restart",
            ));
        }
        let (key, disk) = (&settings.local, &*host.disk);
        key.create_if_absent(disk, &*host.entropy)?;
        let durability = settings.durability(key, disk, &self.file);
        let sealed = match (durability, self.stored_under(host, &settings).await) {
            (Durability::Durable, Some(stored)) => stored,
            (Durability::Durable, None) => seal_locally(host, &self.file, pair, &settings)?,
            (_, Some(stored)) if stored.has_same_kek(&self.protection().sealed) => {
                return Ok(Outcome::Skipped);
            }
            (durability, _) => {
                self.stage_or_promote(host, pair, &settings, durability, migration)
                    .await?
            }
        };
        Ok(Outcome::Resealed(Box::new(Protection { sealed, settings })))
    }

    /// Returns the vault file if the local key already decrypts it.
    async fn stored_under(&self, host: &Host, settings: &KekSettings) -> Option<SealedKeyPair> {
        let stored = self.read_stored(host).ok()?;
        try_local_key(host, &stored, &settings.local).await.ok()?;
        Some(stored)
    }

    async fn stage_or_promote(
        &self,
        host: &Host,
        pair: &VaultKeyPair,
        settings: &KekSettings,
        durability: Durability,
        migration: KekMigration,
    ) -> Result<SealedKeyPair, Obstacle> {
        let mut staged = self.protection().sealed.read_staged(&*host.disk);
        if let Some(file) = &staged
            && try_local_key(host, file, &settings.local).await.is_err()
        {
            staged = None;
        }
        let (request, is_same_key) = (Some(migration.requested_at_ms), staged.is_some());
        let last_copy = staged.as_ref().and_then(|file| file.staged_in.as_ref());
        let (copy, is_fresh) = match &durability {
            Durability::NeedsNewCopy(copy) => {
                (Some(copy), last_copy.is_some_and(|last| last != copy))
            }
            _ => (None, durability == Durability::NeedsRestart),
        };
        let is_staged =
            last_copy == copy && staged.as_ref().and_then(|file| file.migration_at_ms) == request;
        if let Some(staged) = staged.filter(|_| is_fresh && self.has_just_opened_staged()) {
            return Ok(staged.promote(&self.file));
        }
        let has_fallback = self.previous_key_works(host, settings).await;
        // Never overwrite the only file that is known to open.
        if !is_staged && (has_fallback || is_same_key || self.lock().staged_opened_at.is_none()) {
            let mut staged = seal_locally(host, &staged_file(&self.file), pair, settings)?;
            (staged.staged_in, staged.migration_at_ms) = (copy.cloned(), request);
            if !is_same_key {
                self.lock().staged_opened_at = None;
            }
            staged.write(&*host.disk)?;
        }
        let key = &settings.local;
        let mut problem = format!("{key} may be a temporary copy");
        // The CLI of release 0.4 shows only the problem, so the warning belongs there.
        if !has_fallback {
            problem +=
                ", and the previous key cannot be verified either, so do not restart this server";
        }
        let next_step = match durability {
            Durability::NeedsConfirmation => advice_to_confirm(key, settings),
            _ if has_fallback => PROVE_BY_RESTART.to_owned(),
            _ => self.advice_without_fallback(host, settings).await,
        };
        Err(Obstacle::new(problem, &next_step))
    }

    /// A previous key file that still works lacks only its confirmation to serve as the fallback.
    async fn advice_without_fallback(&self, host: &Host, settings: &KekSettings) -> String {
        let previous = self.protection();
        let key = &previous.settings.local;
        if settings.durability(key, &*host.disk, &self.file) == Durability::NeedsConfirmation
            && self.stored_under(host, &previous.settings).await.is_some()
        {
            advice_to_confirm(key, settings)
        } else {
            USE_KEY_FILE.to_owned()
        }
    }

    /// Only the first attempt after a start counts, because the operator may have acted on its result since.
    fn has_just_opened_staged(&self) -> bool {
        let state = self.lock();
        state.health.migration_at_ms == 0
            && state
                .staged_opened_at
                .is_some_and(|at| at.elapsed() < PROOF_VALIDITY)
    }

    /// Returns true if the vault could still be opened after a restart in which the new key turns out to be missing.
    async fn previous_key_works(&self, host: &Host, settings: &KekSettings) -> bool {
        let (Ok(stored), previous) = (self.read_stored(host), self.protection()) else {
            return false;
        };
        let settings = match settings.durability(&previous.settings.local, &*host.disk, &self.file)
        {
            _ if stored.is_wrapped() => settings,
            Durability::Durable => &previous.settings,
            _ => return false,
        };
        self.try_keys(host, &stored, settings).await.is_ok()
    }
}

fn seal_locally(
    host: &Host,
    file: &Path,
    pair: &VaultKeyPair,
    settings: &KekSettings,
) -> Result<SealedKeyPair, KekError> {
    SealedKeyPair::seal_locally(&*host.disk, file, pair, &settings.local, &*host.entropy)?
        .ok_or(KekError::NoLocalKey)
}

fn advice_to_confirm(key: &KekSource, settings: &KekSettings) -> String {
    let listed = &settings.durable_files;
    format!(
        "if \"{key}\" outlasts a reboot and the replacement of any container, add exactly that path to \
         `kek.durable_files` (now {listed:?}), and repeat the migration. Otherwise, {USE_KEY_FILE}"
    )
}

fn advice_after_reseal(protection: &Protection) -> String {
    if protection.sealed.is_wrapped() {
        return "remove any local key from `kek` and from the unit or chart. Once `mintmark doctor` passes on every server, \
            delete the old local keys; keep the credentials of the key services".to_owned();
    }
    let key = &protection.settings.local;
    let mut advice = format!("keep {key}, which is now the only key");
    if !protection.settings.services.is_empty() {
        advice += ", and remove `kek.services` from the configuration";
    }
    advice
}
