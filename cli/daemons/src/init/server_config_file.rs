//! Writes the configuration of a new server.
//!
//! The file contains no secrets. Under systemd, the key-encryption key is a credential stored separately from the data.

use std::path::{Path, PathBuf};

use mintmark_cli_common::context::Context;
use mintmark_cli_common::daemon_role::is_systemd_service;
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::installation::DaemonPaths;
use mintmark_runtime::config::ConfigFormat;
use mintmark_runtime::disk::MODE_PUBLIC;
use mintmark_runtime::network::Address;
use serde::Serialize;

use super::answers::{self, InitAnswers};
use crate::service::RunMode;

/// First line of every generated file.
pub const GENERATED_HEADER: &str =
    "# Written by `mintmark init`. docs/configuration.md explains every key.\n";
/// Name of the credential that the unit loads, and of its file in the credential store.
const CREDENTIAL: &str = "mintmark-kek";
const CREDENTIAL_STORE_DIR: &str = "/etc/credstore";

#[derive(Serialize)]
struct ServerFile<'a> {
    trust_domain: &'a str,
    name: &'a str,
    data_dir: PathBuf,
    keys_dir: PathBuf,
    listen: Listen<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    kek: Option<Kek>,
    #[serde(skip_serializing_if = "Option::is_none")]
    join: Option<Join<'a>>,
}

#[derive(Serialize)]
struct Listen<'a> {
    api: String,
    advertise_api: String,
    peer: String,
    advertise_peer: String,
    admin_socket: &'a Path,
}

#[derive(Serialize)]
struct Kek {
    credential: &'static str,
}

#[derive(Serialize)]
struct Join<'a> {
    address: String,
    token_file: PathBuf,
    pin: &'a str,
}

/// Writes the configuration and creates the directories that it refers to.
pub fn write_server_config(
    answers: &InitAnswers,
    paths: &DaemonPaths,
    run_mode: RunMode,
    context: &Context,
) -> Result<(), Failure> {
    let is_unit = run_mode == RunMode::WriteFilesOnly && is_systemd_service(&paths.config);
    let kek = (run_mode == RunMode::Systemd || is_unit).then_some(Kek {
        credential: CREDENTIAL,
    });
    if kek.is_some() {
        write_credential(context)?;
    }
    // Keep loopback addresses: they are unreachable from other hosts, and let several servers use the same port.
    let listen = |address: &Address| {
        if address.is_loopback() {
            address.to_string()
        } else if address.host().contains(':') {
            format!("[::]:{}", address.port())
        } else {
            format!("0.0.0.0:{}", address.port())
        }
    };
    let join = answers.join.as_ref().map(|join| Join {
        address: join.address.to_string(),
        token_file: paths.join_token_file(),
        pin: &join.pin,
    });
    let file = ServerFile {
        trust_domain: &answers.trust_domain,
        name: &answers.name,
        data_dir: paths.data_dir(),
        keys_dir: paths.keys_dir(),
        listen: Listen {
            api: listen(&answers.api),
            advertise_api: answers.api.to_string(),
            peer: listen(&answers.peer),
            advertise_peer: answers.peer.to_string(),
            admin_socket: &paths.admin_socket,
        },
        kek,
        join,
    };
    write_config(&file, paths, context)
}

/// Replaces only the join target in a server's configuration. Returns true if it changed.
pub fn update_join_target(
    join: &answers::JoinAnswers,
    paths: &DaemonPaths,
    context: &Context,
) -> Result<bool, Failure> {
    #[derive(Serialize)]
    struct Part<'a> {
        join: Join<'a>,
    }
    let path = &paths.config;
    if ConfigFormat::from_path(path) != ConfigFormat::Toml {
        return Ok(false);
    }
    let part = Part {
        join: Join {
            address: join.address.to_string(),
            token_file: paths.join_token_file(),
            pin: &join.pin,
        },
    };
    let part = toml::to_string(&part).map_err(|e| {
        Failure::new("MM-3104", Exit::Failure, "cannot write a configuration").with_cause(&e)
    })?;
    let old = context.read_text(path)?;
    let new = format!("{}\n\n{part}", without_join(&old).trim_end());
    if new.trim_end() == old.trim_end() {
        return Ok(false);
    }
    let mode = context.host.disk.permission_bits(path);
    context.write(path, &new, mode.unwrap_or(MODE_PUBLIC))?;
    Ok(true)
}

/// Removes the `join` table from TOML text, in whichever syntax it is written.
fn without_join(text: &str) -> String {
    let (mut table, mut kept) = (String::new(), String::new());
    for line in text.lines() {
        let words = line.trim();
        if words.starts_with('[') {
            table = words.replace(' ', "");
        }
        let key = words.split(['=', '.']).next().unwrap_or_default().trim();
        let is_join = table.starts_with("[join]") || table.is_empty() && key == "join";
        if !is_join {
            kept.push_str(line);
            kept.push('\n');
        }
    }
    kept
}

/// Creates a daemon's state directory, then writes its configuration.
pub fn write_config<T: Serialize>(
    file: &T,
    paths: &DaemonPaths,
    context: &Context,
) -> Result<(), Failure> {
    let text = toml::to_string(file).map_err(|e| {
        Failure::new("MM-3104", Exit::Failure, "cannot write a configuration").with_cause(&e)
    })?;
    context.make_directory(&paths.state_dir, 0o700)?;
    if let Some(folder) = paths.config.parent() {
        context.make_directory(folder, 0o755)?;
    }
    context.write(&paths.config, &format!("{GENERATED_HEADER}{text}"), 0o644)
}

/// Generates the key-encryption key unless it exists.
fn write_credential(context: &Context) -> Result<(), Failure> {
    let path = Path::new(CREDENTIAL_STORE_DIR).join(CREDENTIAL);
    if context.host.disk.exists(&path).unwrap_or(false) {
        return Ok(());
    }
    context.make_directory(Path::new(CREDENTIAL_STORE_DIR), 0o700)?;
    let mut key = [0; 32];
    context.host.entropy.fill(&mut key);
    context.write(&path, &hex::encode(key), 0o600)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_table_join_leaves_a_file() {
        let kept = "# mine\nname = \"a\"\n\n[listen]\napi = \"b:1\"\n";
        let table = "[join]\naddress = \"c:1\"\npin = \"5f\"\n";
        let backup = "[backup]\ndir = \"/b\"\n";
        for text in [
            format!("{kept}{backup}"),
            format!("{kept}{table}{backup}"),
            format!("join.address = \"c:1\"\njoin.pin = \"5f\"\n{kept}{backup}"),
            format!("join = {{ address = \"c:1\" }}\n{kept}{backup}"),
        ] {
            assert_eq!(without_join(&text), format!("{kept}{backup}"));
        }
    }
}
