//! Connects the vault to the `kek` section of the configuration.

use std::sync::Arc;

use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_signer::authority::rotation::AuthorityRotation;
use mintmark_signer::kek::KekSettings;
use mintmark_signer::{KekKeeper, Vault};
use tokio_util::sync::CancellationToken;

use super::error::StartError;
use super::identity_files::vault_file;
use crate::config::{Config, LoadError, load};

/// Opens or creates the vault during server startup. The vault may remain sealed.
pub(super) async fn open_vault(host: &Host, config: &Config) -> Result<Vault, StartError> {
    let (file, settings) = (vault_file(&config.keys_dir), config.kek_settings(host)?);
    Ok(Vault::open(host, &file, settings).await?)
}

fn settings_of_next_start(host: &Host, config: &Config) -> Result<KekSettings, String> {
    // Keep the error on one line, because other servers relay it.
    let describe = |error: LoadError| describe_with_causes(&error).replace("\n ", "");
    let disk = &*host.disk;
    let is_pipe = |path| disk.exists(path).unwrap_or(false) && !disk.is_file(path);
    let Some(path) = config.file.as_deref().filter(|path| !is_pipe(*path)) else {
        return config.kek_settings(host).map_err(describe);
    };
    let variable = |name: &str| config.environment.get(name).map(str::to_owned);
    let mut current = load(disk, path, &variable).map_err(describe)?;
    if current.keys_dir != config.keys_dir {
        return Err(format!(
            "the configuration now puts `keys_dir` at {}, but the server's vault is in {}",
            current.keys_dir.display(),
            config.keys_dir.display()
        ));
    }
    current.environment = config.environment.clone();
    current.kek_settings(host).map_err(describe)
}

/// Runs the [`KekKeeper`]. Each migration and unseal check rereads the configuration file.
pub(super) async fn keep_kek(
    host: Host,
    keeper: KekKeeper,
    config: Arc<Config>,
    rotation: AuthorityRotation,
    stop: CancellationToken,
) {
    let load_settings = || settings_of_next_start(&host, &config);
    keeper.run(load_settings, || rotation.run_now(), stop).await;
}
