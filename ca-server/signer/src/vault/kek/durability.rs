//! Decides what must happen before a local key may become the vault's only key. The default is to ask the operator.

use std::path::Path;

use mintmark_runtime::disk::Disk;

use super::{KekSettings, KekSource};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Durability {
    /// The operator has confirmed the file, or it shares the vault's directory and thus its fate.
    Durable,
    /// An environment variable, which every start receives afresh.
    NeedsRestart,
    /// A credential, with the version of its current copy. A restarted container keeps that copy.
    NeedsNewCopy(String),
    /// Any other file. No restart proves it: `/run` outlives a process, and an `emptyDir` outlives a reboot.
    NeedsConfirmation,
}

impl KekSettings {
    pub(crate) fn durability(&self, key: &KekSource, disk: &dyn Disk, vault: &Path) -> Durability {
        let Some(path) = key.path() else {
            return Durability::NeedsRestart;
        };
        let is_credential =
            key.credential_name().is_some() || path.parent() == self.credentials_dir.as_deref();
        match disk.file_status(path) {
            _ if self.durable_files.iter().any(|file| file == path) => Durability::Durable,
            Ok(file) if is_credential => Durability::NeedsNewCopy(file.version),
            Ok(file) if !file.is_alias && path.parent() == vault.parent() => Durability::Durable,
            _ => Durability::NeedsConfirmation,
        }
    }
}
