//! Connects the vault to the `kek` section of the configuration.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_signer::authority::rotation::AuthorityRotation;
use mintmark_signer::{KekKeeper, Vault};
use tokio_util::sync::CancellationToken;

use super::error::StartError;
use super::identity_files::vault_file;
use crate::config::{Config, load};

/// Opens or creates the vault during server startup. The vault may remain sealed.
pub(super) async fn open_vault(host: &Host, config: &Config) -> Result<Vault, StartError> {
    let (file, settings) = (vault_file(&config.keys_dir), config.kek_settings(host)?);
    Ok(Vault::open(host, &file, settings).await?)
}

/// Opens or creates the vault of a stopped server, and calls its key services if it has any.
///
/// # Errors
/// Fails if the vault is unusable or no key service can unwrap its KEK.
pub fn open_vault_offline<'a>(
    host: &'a Host,
    config: &'a Config,
) -> BoxFuture<'a, Result<Vault, StartError>> {
    Box::pin(async move {
        let vault = open_vault(host, config).await?;
        vault.unseal_with_services().await?;
        Ok(vault)
    })
}

/// Runs the [`KekKeeper`]. Each migration rereads the configuration file.
pub(super) async fn keep_kek(
    host: Host,
    keeper: KekKeeper,
    config: Arc<Config>,
    rotation: AuthorityRotation,
    stop: CancellationToken,
) {
    let variable = |name: &str| config.environment.get(name).map(str::to_owned);
    let load_settings = || {
        let settings = match &config.file {
            Some(path) => load(&*host.disk, path, &variable).and_then(|mut current| {
                current.environment = config.environment.clone();
                current.kek_settings(&host)
            }),
            None => config.kek_settings(&host),
        };
        // Keep the error on one line, because other servers relay it.
        settings.map_err(|error| describe_with_causes(&error).replace("\n ", ""))
    };
    keeper.run(load_settings, || rotation.run_now(), stop).await;
}
