//! Support for `backup restore` and `cluster recover`, which run as root on the files of a stopped server.
//!
//! These commands load the key that systemd would normally pass to the server. Ownership of the files they write is
//! then transferred to the server's user.

use std::path::Path;

use ca_server::StartError;
use ca_server::app::vault_file;
use ca_server::config::Config;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::daemon_role::{DaemonRole, is_systemd_service};
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::installation::Installation;
use mintmark_identity::secret::SecretBytes;
use mintmark_proto::code;
use mintmark_signer::kek::{KekError, KekSource, PassphraseSource, check_kek, trim_passphrase};

use crate::checks::kek_services;
use crate::daemon_state::chown_command;
use crate::systemd_unit::{Credential, Unit};

/// Loads a server's configuration, including the key that systemd would supply.
pub fn load_stopped_server_config(path: &Path, context: &Context) -> Result<Config, Failure> {
    let loaded = ca_server::app::load_file(&context.host, path);
    let config = loaded.map_err(|error| {
        Failure::from_daemon_error(code::CONFIG_INVALID, &StartError::from(error))
            .with_exit(Exit::Usage)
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
    let credential = find_kek(&name, context)?;
    let secret = read_kek(&credential, &name, context)?;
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
    check_credential(&credential, &config, context)?;
    Ok(config)
}

/// Changes the owner of a server's files to its service user. `path` is the server's configuration file.
pub fn give_files_to_service_user(
    config: &Config,
    path: &Path,
    context: &Context,
) -> Result<(), Failure> {
    let disk = &*context.host.disk;
    if !nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    let is_from_init = Installation::new(std::path::absolute(path).unwrap_or_default().parent())
        .server_paths()
        .data_dir()
        == config.data_dir;
    // The user does not exist until the first start, at which point systemd creates it and makes it the owner of the
    // files.
    let state = config
        .data_dir
        .parent()
        .filter(|_| is_from_init || is_systemd_service(path));
    let folders = state
        .into_iter()
        .chain([&*config.data_dir, &*config.keys_dir]);
    let mut owners = folders.filter_map(|folder| disk.owner(folder).ok());
    let Some(owner) = owners.find(|owner| owner.uid != 0) else {
        return Ok(());
    };
    for folder in [&config.data_dir, &config.keys_dir] {
        disk.change_owner(folder, owner).map_err(|error| {
            let what = format!(
                "cannot change the owner of {} to the server's user",
                folder.display()
            );
            Failure::new(code::WRITE_FAILED, what)
                .with_cause(&error)
                .with_next_step(chown_command(folder, owner))
        })?;
    }
    Ok(())
}

fn find_kek(name: &str, context: &Context) -> Result<Credential, Failure> {
    let unit = Unit::load(DaemonRole::Server.systemd_unit());
    if let Some(found) = unit.find_credential(name, &*context.host.disk) {
        return Ok(found);
    }
    let places = unit.credential_places(name);
    let places: Vec<_> = places.iter().map(|one| one.file.display()).collect();
    let looked: Vec<String> = places.iter().map(ToString::to_string).collect();
    let what = format!("the credential {name}, which holds the key-encryption key, is missing");
    Err(Failure::new(code::CREDENTIAL_UNREADABLE, what)
            .with_reason(format!("none of these files exists: {}", looked.join(", ")))
            .with_next_step(format!(
                "restore this server's key. If you are restoring from a backup, you can create a new one: mkdir \
                 -p -m 700 /etc/credstore && (umask 077; head -c 32 /dev/urandom >/etc/credstore/{name})"
            )))
}

fn read_kek(
    credential: &Credential,
    name: &str,
    context: &Context,
) -> Result<SecretBytes, Failure> {
    let read = credential.read(name, &*context.host.disk);
    read.map(SecretBytes::from).map_err(|error| {
        let what = format!("cannot read the credential {}", credential.file.display());
        let failure = Failure::new(code::CREDENTIAL_UNREADABLE, what).with_cause(&error);
        failure.with_next_step(
            "run the command as root, on the machine that the credential was created for",
        )
    })
}

/// Checks that the credential decrypts the server's vault, if it has one.
fn check_credential(
    credential: &Credential,
    config: &Config,
    context: &Context,
) -> Result<(), Failure> {
    let (disk, vault) = (&*context.host.disk, vault_file(&config.keys_dir));
    let Err(error @ KekError::WrongKey { .. }) = check_kek(disk, &vault, &config.kek) else {
        // Any other problem with the file is reported later, when it is used.
        return Ok(());
    };
    let file = credential.file.display();
    let what = format!("{file} is not this server's key");
    Err(Failure::new(code::WRONG_CREDENTIAL, what)
            .with_cause(&error)
            .with_next_step(format!(
                "restore the server's original key to {file}. If the key is lost, this server's data cannot be \
                 decrypted: restore a backup into empty directories, as described in `mintmark help runbooks/restore`"
            )))
}
