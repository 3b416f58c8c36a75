//! Checks a server's configuration for settings that are valid but risky.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use ca_server::app::was_admitted;
use ca_server::config::Config;
use ca_server::config::checked::{JoinConfig, JoinSecret};
use ca_server::config::limits::{CONNECTIONS, HANDSHAKES};
use mintmark_cli_common::daemon_role::{DaemonRole, is_systemd_service};
use mintmark_client::shell::{quote, quote_path};
use mintmark_doctor::finding::{Finding, Severity};
use mintmark_runtime::config::ConfigFormat;
use mintmark_runtime::disk::Disk;
use mintmark_signer::kek::{KekSource, PassphraseSource};

use super::kek_services;
use crate::kek_drop_in;

/// The minimum connection limit for even a small fleet, since an agent holds several connections while renewing its
/// SVID.
const CONNECTIONS_MIN: usize = 64;

/// Returns the findings that can be determined without a running server.
pub fn check_server_config(config: &Config, path: &Path, disk: &dyn Disk) -> Vec<Finding> {
    let path = &absolute(path);
    let mut findings = vec![kek(config, path, disk), address(config)];
    findings.extend(kek_services::findings(config, disk));
    findings.extend(limit_settings(config));
    findings.extend(super::certificate_names::trust_domain_finding(config));
    findings.extend(super::kubeconfigs::findings(config, disk));
    findings.extend(machine_authorities(config, disk));
    findings.extend(tpm_authorities(config, disk));
    findings.extend(super::aws::certificates(config, disk));
    findings.extend(super::google_azure::roots(config, disk));
    findings.extend(own_secrets(config, disk));
    findings.extend(audit_sinks(config, disk));
    findings.extend(super::output_paths::findings(config, path, disk));
    findings.extend(backup_key(config));
    let named = findings.into_iter().map(|one| one.about(&config.name));
    named.collect()
}

/// Makes the path absolute, because the user may run the suggested command from another directory.
fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Checks that the key-encryption key is stored separately from the data, so that it is not included in copies of the
/// data.
fn kek(config: &Config, path: &Path, disk: &dyn Disk) -> Finding {
    let apart = Finding::ok(
        "kek",
        "the key-encryption key is stored separately from the data",
    );
    if kek_services::are_in_use(config, disk) {
        return apart;
    }
    let (KekSource::File(key)
    | KekSource::Passphrase {
        source: PassphraseSource::File(key),
        ..
    }) = &config.kek
    else {
        return apart;
    };
    let state = config
        .data_dir
        .parent()
        .filter(|state| state.parent().is_some());
    let Some(state) = state.filter(|state| key.starts_with(state)) else {
        return apart;
    };
    let what = format!("{} is stored next to the data", key.display());
    Finding::new("kek", Severity::Warning, what)
        .with_reason("an attacker with a copy of the server's directory can sign SVIDs")
        .fix(moving(key, &absolute(state), path, disk))
}

/// Describes where a sealed server expects its key-encryption key, and whether a restart is needed.
pub fn kek_location_hint(config: &Config, path: &Path) -> String {
    let start = DaemonRole::Server.start_command(path);
    let of_systemd = |credential: &Path| {
        let name = credential.file_name().unwrap_or_default().display();
        let start = kek_drop_in::start_command(path);
        format!("save the key as /etc/credstore/{name}, then {start}")
    };
    match &config.kek {
        KekSource::File(key)
        | KekSource::Passphrase {
            source: PassphraseSource::File(key),
            ..
        } => {
            let key = key.display();
            format!(
                "restore the key to {key}: the server detects it automatically. If you have edited `kek` since the \
                 server started, restart it"
            )
        }
        KekSource::SystemdCredential(name)
        | KekSource::InMemory {
            source_path: name, ..
        }
        | KekSource::Passphrase {
            source: PassphraseSource::SystemdCredential(name),
            ..
        } => of_systemd(name),
        KekSource::Passphrase {
            source: PassphraseSource::InMemory(_),
            ..
        } => format!(
            "set the passphrase variable that `kek` in {} specifies, and {start}",
            path.display()
        ),
    }
}

/// Returns the command that moves the key out of the server's directory.
fn moving(key: &Path, state: &Path, path: &Path, disk: &dyn Disk) -> String {
    let new = unused_key_path(state, path);
    let (old, config) = (quote_path(&absolute(key)), quote_path(path));
    let text = disk.read(path).unwrap_or_default();
    let is_named = String::from_utf8_lossy(&text).contains(&*key.to_string_lossy());
    let rename = format!("s|{}|{}|", key.display(), new.display());
    let first = format!("1i kek.file = \"{}\"", new.display());
    let new = quote_path(&new);
    let file = if is_systemd_service(path) && !is_named {
        let restart = kek_drop_in::start_command(path);
        // systemd passes the key as a credential, since the server cannot read root's files.
        let new = "/etc/credstore/mintmark-kek";
        return format!(
            "install -d -m 700 /etc/credstore && test ! -e {new} && mv {old} {new} && sed -i '1i kek.credential = \"mintmark-kek\"' {config} && {restart}"
        );
    } else if is_named {
        format!("sed -i {} {config}", quote(&rename))
    } else if ConfigFormat::from_path(path) == ConfigFormat::Toml {
        format!("sed -i {} {config}", quote(&first))
    } else {
        return format!("mv {old} {new}, set `kek.file` to it in {config}, and restart the server");
    };
    // Never overwrite another server's key.
    format!("test ! -e {new} && mv {old} {new} && {file} # then start the server again")
}

/// Picks a path outside the data directory that no other local server uses for its key.
fn unused_key_path(state: &Path, path: &Path) -> PathBuf {
    let named = |of: Option<&OsStr>| match of.unwrap_or_default().to_string_lossy() {
        name if name == "server" => "kek".to_owned(),
        name => format!("{name}.kek"),
    };
    match path.parent() {
        Some(folder) if !folder.starts_with(state) => folder.join(named(path.file_stem())),
        _ => Path::new("/etc/mintmark").join(named(state.file_name())),
    }
}

/// Checks for limits that have no effect or lock agents out.
fn limit_settings(config: &Config) -> impl Iterator<Item = Finding> {
    let limits = config.limits.listener;
    let too_few = limits.connections.filter(|count| *count < CONNECTIONS_MIN);
    let too_few = too_few.map(|count| {
        let what = format!("{CONNECTIONS} is only {count}");
        Finding::new("limit-settings", Severity::Warning, what)
            .with_reason("each agent and remote command needs a connection, and connections over the limit are refused")
            .fix(format!("remove the setting, or allow two connections per agent, and at least: {CONNECTIONS} = \
                 {CONNECTIONS_MIN}"))
    });
    let ineffective = limits.exceeded_handshakes_max().map(|max| {
        let what = format!("{HANDSHAKES} is more than two thirds of {CONNECTIONS}");
        Finding::new("limit-settings", Severity::Warning, what)
            .with_reason(
                "the server uses the lower limit, so that connected agents keep their share",
            )
            .fix(format!("raise {CONNECTIONS}, or set: {HANDSHAKES} = {max}"))
    });
    too_few.into_iter().chain(ineffective)
}

/// Checks for missing x509pop CA files. The server starts even if they are missing.
fn machine_authorities(config: &Config, disk: &dyn Disk) -> Option<Finding> {
    let files = config.attestation.x509pop.as_ref()?.ca_files();
    let missing = files.iter().find(|file| !disk.is_file(file))?;
    let what = format!("the CA bundle {} is missing", missing.display());
    Some(
        Finding::new("machine-authorities", Severity::Warning, what)
            .with_reason("no node can attest with x509pop")
            .fix("save the CA certificates there in PEM format, or correct `ca_bundle_paths`"),
    )
}

/// Checks the manufacturer CA files used for TPM attestation. Problems with them do not prevent startup.
fn tpm_authorities(config: &Config, disk: &dyn Disk) -> Option<Finding> {
    let problem = config
        .attestation
        .tpm
        .as_ref()?
        .read_authorities(disk)
        .err()?;
    Some(
        Finding::new("machine-authorities", Severity::Warning, problem)
            .with_reason("no node can attest with its TPM")
            .fix("save the CA certificates there in PEM format, or correct `ca_bundle_paths`"),
    )
}

/// Returns the problem with a required file, if any, and its fix.
pub fn file_problem_and_fix(
    path: &Path,
    is_secret: bool,
    disk: &dyn Disk,
) -> Option<(String, String)> {
    let file = path.display();
    match disk.mode_if_exposed(path) {
        Ok(Some(_)) if is_secret => Some((
            format!("other users can read the secret in {file}"),
            format!("chmod 600 {}", quote_path(path)),
        )),
        Ok(_) if disk.is_file(path) => is_blank(path, disk).then(|| {
            (
                format!("{file} is empty"),
                format!("restore the file's contents: {file}"),
            )
        }),
        Ok(_) => Some((
            format!("{file} is not a regular file"),
            format!("replace it with a regular file: {file}"),
        )),
        Err(error) => Some((
            format!("cannot use {file}: {error}"),
            format!("create the file, and make it readable by the daemon's user: {file}"),
        )),
    }
}

fn is_blank(path: &Path, disk: &dyn Disk) -> bool {
    let content = disk.read(path).map(zeroize::Zeroizing::new);
    content.is_ok_and(|content| content.trim_ascii().is_empty())
}

/// Returns true if the current user lacks permission to inspect a file. The file may still be accessible to the
/// daemon's user.
pub fn is_permission_denied(path: &Path, disk: &dyn Disk) -> bool {
    let mode = disk.mode_if_exposed(path);
    mode.is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied)
}

/// Checks the secret files that the server needs to start. The server generates the key-encryption key if it is
/// missing, and no longer needs a token once it has joined the cluster.
fn own_secrets(config: &Config, disk: &dyn Disk) -> Vec<Finding> {
    let kek = match &config.kek {
        _ if kek_services::are_in_use(config, disk) => None,
        KekSource::File(key) if disk.exists(key).unwrap_or(false) => Some(key),
        KekSource::Passphrase {
            source: PassphraseSource::File(file),
            ..
        } => Some(file),
        _ => None,
    };
    let token = match &config.join {
        Some(JoinConfig {
            token: JoinSecret::File(token),
            ..
        }) if !was_admitted(disk, &config.data_dir) => Some(token),
        _ => None,
    };
    let faults = kek.into_iter().chain(token);
    let faults = faults.filter(|path| !is_permission_denied(path, disk));
    let faults = faults.filter_map(|path| file_problem_and_fix(path, true, disk).zip(Some(path)));
    let findings = faults.map(|((what, fix), path)| {
        Finding::new("files", Severity::Critical, what)
            .with_reason("without it, the server cannot start or stays sealed")
            .fix(fix)
            .with_targets([path.display()])
    });
    findings.collect()
}

/// Checks the files used by audit sinks. The server can start without them, because it only reads them when sending
/// events.
fn audit_sinks(config: &Config, disk: &dyn Disk) -> Vec<Finding> {
    let files = config
        .sinks
        .iter()
        .flat_map(|sink| sink.target.required_files());
    let doubtful = files.filter_map(|(path, is_secret)| {
        let (what, fix) = file_problem_and_fix(path, is_secret, disk)?;
        let finding = Finding::new("audit sinks", Severity::Warning, what);
        Some(
            finding
                .with_reason("audit events are not exported to the sink that needs this file")
                .fix(fix),
        )
    });
    doubtful.collect()
}

fn backup_key(config: &Config) -> Option<Finding> {
    let mut recipients = config.backup.as_ref()?.recipients.iter();
    let is_classical = recipients.any(|one| !one.is_post_quantum());
    is_classical.then(|| {
        Finding::classical_backup_key("`backup.recipients` lists a classical (X25519) key")
    })
}

fn address(config: &Config) -> Finding {
    let advertised = config.listen.advertise_api.as_ref();
    let api = advertised.unwrap_or(&config.listen.api);
    if !api.is_loopback() {
        return Finding::ok(
            "address",
            format!("it advertises {api}, which is not a loopback address"),
        );
    }
    Finding::new(
        "address",
        Severity::Info,
        format!("{api} is reachable only from this machine"),
    )
    .fix("set listen.advertise_api and listen.advertise_peer to a name that other machines can resolve")
}

#[cfg(test)]
mod tests {
    use ca_server::config::RawConfig;
    use mintmark_runtime::config::parse;
    use mintmark_runtime::disk::{MODE_PUBLIC, MODE_SECRET, OsDisk};

    use super::*;

    #[test]
    fn a_server_that_only_this_machine_reaches_is_named_until_it_advertises_another_name() {
        let found = |says: &str| {
            let text = format!("trust_domain = \"example.org\"\ndata_dir = \"/data\"\n{says}");
            let raw: RawConfig =
                parse(&text, ConfigFormat::Toml, Path::new("server.toml")).unwrap();
            address(&raw.check(&|_| None).unwrap())
        };
        let listens = "listen.api = \"127.0.0.1:1\"\nlisten.peer = \"127.0.0.1:2\"\n";
        let local = found(listens);
        assert_eq!(local.severity, Severity::Info);
        // The keys that the finding recommends setting.
        let keys: Vec<&str> = local
            .fix
            .split(' ')
            .filter(|word| word.starts_with("listen."))
            .collect();
        let set = |(key, port): (&&str, u16)| format!("{key} = \"ca1.example.org:{port}\"\n");
        let mended: String = keys.iter().zip(1..).map(set).collect();
        let mended = found(&format!("{listens}{mended}"));
        assert_eq!(mended.severity, Severity::Ok, "{mended:?}");
    }

    #[test]
    fn contradictory_limits_are_named_until_they_are_set_as_advised() {
        let found = |setting: &str| {
            let text = format!(
                "trust_domain = 'example.org'\ndata_dir = '/data'\nlisten.api = '127.0.0.1:1'\n\
                 listen.peer = '127.0.0.1:2'\n{setting}"
            );
            let file = Path::new("server.toml");
            let raw: RawConfig = parse(&text, ConfigFormat::Toml, file).unwrap();
            let findings = check_server_config(&raw.check(&|_| None).unwrap(), file, &OsDisk);
            findings.into_iter().find(|one| one.id == "limit-settings")
        };
        assert_eq!(found(""), None);
        for setting in ["limits.handshakes = 999999", "limits.connections = 1"] {
            let advice = found(setting).unwrap().fix;
            assert_eq!(found(advice.rsplit(": ").next().unwrap()), None, "{advice}");
        }
    }

    #[test]
    fn servers_of_one_machine_keep_their_keys_in_different_places() {
        let place = |state: &str, path: &str| {
            let place = unused_key_path(Path::new(state), Path::new(path));
            place.to_string_lossy().into_owned()
        };
        let usual = place("/var/lib/mintmark", "/etc/mintmark/server.toml");
        assert_eq!(usual, "/etc/mintmark/kek");
        let second = place("/var/lib/second", "/etc/mintmark/second.toml");
        assert_eq!(second, "/etc/mintmark/second.kek");
        let inside =
            |name: &str| place(&format!("/srv/{name}"), &format!("/srv/{name}/server.toml"));
        assert_eq!(inside("a"), "/etc/mintmark/a.kek");
        assert_eq!(inside("b"), "/etc/mintmark/b.kek");
    }

    #[test]
    fn advice_about_the_key_can_be_followed_from_any_folder() {
        let text = "trust_domain = 'example.org'\ndata_dir = 'state/data'\nlisten.api = '127.0.0.1:1'\n\
                    listen.peer = '127.0.0.1:2'\nkek.file = 'state/kek'\n";
        let file = Path::new("server.toml");
        let raw: RawConfig = parse(text, ConfigFormat::Toml, file).unwrap();
        let findings = check_server_config(&raw.check(&|_| None).unwrap(), file, &OsDisk);
        let found = findings.iter().find(|one| one.id == "kek").unwrap();
        for name in ["state/kek", "server.toml"] {
            let path = absolute(Path::new(name));
            assert!(path.is_absolute());
            assert!(found.fix.contains(&quote_path(&path)), "{}", found.fix);
        }
    }

    #[test]
    fn a_secret_that_the_server_needs_to_start_is_named_until_it_is_there_and_private() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("passphrase");
        let text = format!(
            "trust_domain = 'example.org'\ndata_dir = '/data'\nlisten.api = '127.0.0.1:1'\n\
             listen.peer = '127.0.0.1:2'\nkek.passphrase_file = '{}'\n",
            path.display()
        );
        let raw: RawConfig = parse(&text, ConfigFormat::Toml, Path::new("server.toml")).unwrap();
        let config = raw.check(&|_| None).unwrap();
        let found = || own_secrets(&config, &OsDisk).len();
        assert_eq!(found(), 1, "it is missing");
        OsDisk.write_atomic(&path, b"x", MODE_PUBLIC).unwrap();
        assert_eq!(found(), 1, "others may read it");
        OsDisk.write_atomic(&path, b"x", MODE_SECRET).unwrap();
        assert_eq!(found(), 0);
    }

    #[test]
    fn a_file_that_an_audit_sink_lacks_or_that_others_may_read_is_named() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        for (name, mode) in [("open", MODE_PUBLIC), ("secret", MODE_SECRET)] {
            OsDisk.write_atomic(&path(name), b"x", mode).unwrap();
        }
        let mut raw = RawConfig {
            trust_domain: "example.org".to_owned(),
            data_dir: "/data".into(),
            ..RawConfig::default()
        };
        raw.listen.api = Some("127.0.0.1:1".to_owned());
        raw.listen.peer = Some("127.0.0.1:2".to_owned());
        let found = |ca: &str, headers: &str| {
            let mut raw = raw.clone();
            raw.audit.http.push(ca_server::config::sinks::RawSinkHttp {
                url: "https://siem/in".to_owned(),
                ca: Some(path(ca)),
                headers_file: Some(path(headers)),
                ..Default::default()
            });
            let config = raw.check(&|_| None).unwrap();
            audit_sinks(&config, &OsDisk).len()
        };
        assert_eq!(found("open", "secret"), 0);
        assert_eq!(found("open", "open"), 1);
        assert_eq!(found("nowhere", "nowhere"), 2);
    }
}
