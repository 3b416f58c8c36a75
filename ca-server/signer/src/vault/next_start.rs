//! Predicts whether a server would unseal after a restart, by decrypting the files that are on its disk now.

use std::sync::Arc;

use mintmark_proto::mintmark::cluster::v1::UnsealCheck;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;

use super::Vault;
use super::kek::durability::Durability;
use super::kek::{KekSettings, KekSource, SealedKeyPair};
use super::kek_keeper::LoadSettings;

impl Vault {
    pub(super) async fn check_unseal(
        &self,
        host: &Host,
        load_settings: LoadSettings<'_>,
    ) -> UnsealCheck {
        let checked = self.predict_unseal(host, load_settings).await;
        checked.unwrap_or_else(|problem| UnsealCheck {
            problem,
            ..UnsealCheck::default()
        })
    }

    async fn predict_unseal(
        &self,
        host: &Host,
        load_settings: LoadSettings<'_>,
    ) -> Result<UnsealCheck, String> {
        let (settings, stored) = (load_settings()?, self.read_stored(host)?);
        let mut key = self.try_keys(host, &stored, &settings).await;
        // With failing key services, an unproved key is no reason to call a restart safe.
        if key.is_err()
            && !stored.is_wrapped()
            && let Some(staged) = stored.read_staged(&*host.disk)
        {
            key = try_local_key(host, &staged, &settings.local).await.or(key);
        }
        let durability = settings.durability(&settings.local, &*host.disk, &self.file);
        Ok(UnsealCheck {
            key: key?,
            unverified: !stored.is_wrapped() && durability != Durability::Durable,
            ..UnsealCheck::default()
        })
    }

    /// Reads the vault file again. It may have been damaged, or replaced by a write that reported a failure.
    pub(super) fn read_stored(&self, host: &Host) -> Result<SealedKeyPair, String> {
        match SealedKeyPair::read(&*host.disk, &self.file) {
            Ok(Some(stored)) if stored.public_key() == &self.public_key => Ok(stored),
            Ok(_) => Err(format!(
                "{} is missing, or belongs to another server",
                self.file.display()
            )),
            Err(error) => Err(describe_with_causes(&error)),
        }
    }

    /// Returns the name of the first key in `settings` that decrypts `stored`.
    pub(super) async fn try_keys(
        &self,
        host: &Host,
        stored: &SealedKeyPair,
        settings: &KekSettings,
    ) -> Result<String, String> {
        if !stored.is_wrapped() {
            return try_local_key(host, stored, &settings.local).await;
        }
        let mut settings = settings.clone();
        settings.reuse_clients(&self.protection().settings);
        let services = &settings.services;
        let mut problems = vec!["no key service unwraps its key".to_owned()];
        // One at a time, because an abandoned login could fail unrecorded, and repeating it would lock an HSM.
        for name in stored.service_names() {
            let opened = async {
                // A running client may have a token from a login that would now fail.
                if let Some(service) = services.get(&name) {
                    service.keep_alive().await?;
                }
                stored.open_copy(&name, services).await
            };
            match Box::pin(opened).await {
                Ok(_) => return Ok(format!("kek.services.{name}")),
                Err(error) => problems.push(format!("kek.services.{name}: {error}")),
            }
        }
        Err(problems.join("; "))
    }
}

/// Returns the name of `source` if it decrypts `sealed`. Runs on a blocking thread, because a passphrase takes a second.
pub(super) async fn try_local_key(
    host: &Host,
    sealed: &SealedKeyPair,
    source: &KekSource,
) -> Result<String, String> {
    let (disk, sealed, source) = (Arc::clone(&host.disk), sealed.clone(), source.clone());
    let opened = host.disk.run(move || match sealed.open(&*disk, &source) {
        Ok(Some(_)) => Ok(source.to_string()),
        Ok(None) => Err(format!("{source} is missing")),
        Err(error) => Err(format!("{source}: {}", describe_with_causes(&error))),
    });
    opened.await.map_err(|error| error.to_string())?
}
