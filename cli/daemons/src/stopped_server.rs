//! Support for `backup restore` and `cluster recover`, which run as root on the files of a stopped server.
//!
//! These commands load the key that systemd would normally pass to the server. Ownership of the files they write is
//! then transferred to the server's user.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use ca_server::StartError;
use ca_server::app::vault_file;
use ca_server::config::Config;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::daemon_role::{DaemonRole, is_systemd_service};
use mintmark_client::failure::{Exit, Failure};
use mintmark_identity::secret::SecretBytes;
use mintmark_signer::kek::{KekError, KekSource, PassphraseSource, check_kek, trim_passphrase};

use crate::checks::kek_services;

/// Directories that systemd searches for a credential when the unit does not specify a path.
const CREDENTIAL_STORE_DIRS: [&str; 3] = ["/etc/credstore", "/run/credstore", "/usr/lib/credstore"];
/// Suffix of the corresponding directories for encrypted credentials.
const ENCRYPTED_SUFFIX: &str = ".encrypted";

/// Loads a server's configuration, including the key that systemd would supply.
pub fn load_stopped_server_config(path: &Path, context: &Context) -> Result<Config, Failure> {
    let loaded = ca_server::app::load_file(&context.host, path);
    let config = loaded.map_err(|error| {
        Failure::from_daemon_error("MM-1001", &StartError::from(error)).with_exit(Exit::Usage)
    })?;
    if kek_services::are_in_use(&config, &*context.host.disk) {
        return Ok(config);
    }
    add_systemd_credential(config, context)
}

fn add_systemd_credential(mut config: Config, context: &Context) -> Result<Config, Failure> {
    let (KekSource::SystemdCredential(handed)
    | KekSource::Passphrase {
        source: PassphraseSource::SystemdCredential(handed),
        ..
    }) = &config.kek
    else {
        return Ok(config);
    };
    // The file exists if CREDENTIALS_DIRECTORY was set manually.
    if context.host.disk.exists(handed).unwrap_or(false) {
        return Ok(config);
    }
    let name = handed.file_name().unwrap_or_default().to_string_lossy();
    let credential = Credential::find(&name, context)?;
    let secret = credential.read(&name, context)?;
    config.kek = match config.kek {
        KekSource::Passphrase { cost, .. } => KekSource::Passphrase {
            source: PassphraseSource::InMemory(Some(trim_passphrase(secret.expose()))),
            cost,
        },
        _ => KekSource::InMemory {
            secret,
            source_path: credential.file.clone(),
        },
    };
    credential.check(&config, context)?;
    Ok(config)
}

/// Changes the owner of a server's files to its service user. `path` is the server's configuration file.
pub fn give_files_to_service_user(
    config: &Config,
    path: &Path,
    context: &Context,
) -> Result<(), Failure> {
    let disk = &*context.host.disk;
    let own = nix::unistd::geteuid().as_raw();
    // The user does not exist until the first start, at which point systemd creates it and makes it the owner of the
    // files.
    let state = config
        .data_dir
        .parent()
        .filter(|_| is_systemd_service(path));
    let folders = state.into_iter().chain([&*config.data_dir]);
    let mut owners = folders.filter_map(|folder| disk.owner(folder).ok());
    let Some(owner) = owners.find(|owner| owner.uid != own) else {
        return Ok(());
    };
    for folder in [&config.data_dir, &config.keys_dir] {
        disk.change_owner(folder, owner).map_err(|error| {
            let folder = folder.display();
            let what = format!("cannot change the owner of {folder} to the server's user");
            Failure::new("MM-3416", Exit::Failure, what)
                .with_cause(&error)
                .with_next_step(format!("chown -R {}:{} {folder}", owner.uid, owner.gid))
        })?;
    }
    Ok(())
}

/// A credential file that systemd passes to the server.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Credential {
    file: PathBuf,
    is_encrypted: bool,
}

impl Credential {
    /// Returns the first existing credential file, in systemd's search order.
    fn find(name: &str, context: &Context) -> Result<Self, Failure> {
        let unit = Command::new("systemctl")
            .args(["cat", DaemonRole::Server.systemd_unit()])
            .output();
        let unit = unit.map(|output| output.stdout).unwrap_or_default();
        let places = Self::places(name, &String::from_utf8_lossy(&unit));
        let is_there = |place: &&Self| context.host.disk.exists(&place.file).unwrap_or(false);
        if let Some(found) = places.iter().find(is_there) {
            return Ok(found.clone());
        }
        let places: Vec<_> = places.iter().map(|one| one.file.display()).collect();
        let looked: Vec<String> = places.iter().map(ToString::to_string).collect();
        let what = format!("the credential {name}, which holds the key-encryption key, is missing");
        Err(Failure::new("MM-3650", Exit::Failure, what)
            .with_reason(format!("none of these files exists: {}", looked.join(", ")))
            .with_next_step(format!(
                "restore this server's key. If you are restoring from a backup, you can create a new one: mkdir \
                 -p -m 700 /etc/credstore && (umask 077; head -c 32 /dev/urandom >/etc/credstore/{name})"
            )))
    }

    /// Lists the candidate locations. As in systemd, the unit's last setting wins.
    fn places(name: &str, unit: &str) -> Vec<Self> {
        let mut named = Vec::new();
        for line in unit.lines() {
            for (setting, is_encrypted) in [
                ("LoadCredential=", false),
                ("LoadCredentialEncrypted=", true),
            ] {
                let value = line.trim().strip_prefix(setting);
                let parts = value.and_then(|value| value.split_once(':'));
                let file = parts.filter(|(id, file)| *id == name && file.starts_with('/'));
                named.extend(file.map(|(_, file)| Self {
                    file: file.into(),
                    is_encrypted,
                }));
            }
        }
        named.reverse();
        let plain = CREDENTIAL_STORE_DIRS.map(|store| Self {
            file: Path::new(store).join(name),
            is_encrypted: false,
        });
        let encrypted = CREDENTIAL_STORE_DIRS.map(|store| Self {
            file: Path::new(&format!("{store}{ENCRYPTED_SUFFIX}")).join(name),
            is_encrypted: true,
        });
        named.extend(plain.into_iter().chain(encrypted));
        named
    }

    fn read(&self, name: &str, context: &Context) -> Result<SecretBytes, Failure> {
        let read = if self.is_encrypted {
            decrypt(name, &self.file)
        } else {
            context.host.disk.read(&self.file)
        };
        read.map(SecretBytes::from).map_err(|error| {
            let what = format!("cannot read the credential {}", self.file.display());
            let failure = Failure::new("MM-3650", Exit::Failure, what).with_cause(&error);
            failure.with_next_step(
                "run the command as root, on the machine that the credential was created for",
            )
        })
    }

    /// Checks that the credential decrypts the server's vault, if it has one.
    fn check(&self, config: &Config, context: &Context) -> Result<(), Failure> {
        let (disk, vault) = (&*context.host.disk, vault_file(&config.keys_dir));
        let Err(error @ KekError::WrongKey { .. }) = check_kek(disk, &vault, &config.kek) else {
            // Any other problem with the file is reported later, when it is used.
            return Ok(());
        };
        let file = self.file.display();
        let what = format!("{file} is not this server's key");
        Err(Failure::new("MM-3651", Exit::Failure, what)
            .with_cause(&error)
            .with_next_step(format!(
                "restore the server's original key to {file}. If the key is lost, this server's data cannot be \
                 decrypted: restore a backup into empty directories, as described in `mintmark help runbooks/restore`"
            )))
    }
}

fn decrypt(name: &str, file: &Path) -> io::Result<Vec<u8>> {
    let output = Command::new("systemd-creds")
        .arg("decrypt")
        .arg(format!("--name={name}"))
        .arg(file)
        .arg("-")
        .output()?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(io::Error::other(said))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_credential_is_looked_for_where_the_unit_says_and_then_where_systemd_does() {
        let places = |unit: &str| Credential::places("key", unit);
        let usual = places("[Service]\nLoadCredential=key\n");
        assert_eq!(usual.len(), 6);
        assert_eq!(usual[0].file, Path::new("/etc/credstore/key"));
        assert!(usual[3].is_encrypted && usual[3].file.starts_with("/etc/credstore.encrypted"));

        let unit = "LoadCredential=key\nLoadCredential=other:/a\nLoadCredentialEncrypted=key:/b\n";
        let named = places(unit);
        assert_eq!(named.len(), 7);
        assert!(named[0].is_encrypted && named[0].file == Path::new("/b"));
    }
}
