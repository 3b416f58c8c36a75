//! Checks the files referenced by a configuration, many of which the daemon does not open until they are first needed.
//!
//! Files are identified by their configuration keys, so a key service is checked wherever its table appears. The checks
//! do not contact any service, load any library or try any PIN.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use mintmark_client::shell::quote_path;
use mintmark_doctor::finding::{Finding, Severity};
use mintmark_identity::partner_bundle::parse_bundle;
use mintmark_identity::pem;
use mintmark_identity::text::decode_text;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_k8s::KubernetesAccess;
use mintmark_runtime::config::{SYSTEMD_CREDENTIALS_DIRECTORY, parse_file_content};
use mintmark_runtime::disk::Disk;
use mintmark_runtime::error_text::describe_with_causes;
use serde_json::Value;
use zeroize::Zeroizing;

use super::unit_access::{obstacle, server_unit};

/// The platform chooses the modes of the files in these directories, and shows them to only one service or container.
const MOUNTED_SECRET_DIRS: [&str; 3] = [
    SYSTEMD_CREDENTIALS_DIRECTORY,
    "/run/secrets",
    "/var/run/secrets",
];
const PKCS11_HELPER: &str = "mintmark-pkcs11";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Content {
    Certificates,
    Bundle,
    /// A token or password on one line.
    Secret,
    Pin,
    Text,
    Json,
    Kubeconfig,
    Library,
    Program,
    /// Any other absolute path. Only the server's access to it is checked here.
    Other,
}

fn content_of(key: &str) -> Option<Content> {
    Some(match key.rsplit('.').next()? {
        "ca" | "ca_file" | "ca_bundle_paths" | "kubelet_ca" => Content::Certificates,
        "bundle" => Content::Bundle,
        // The join token is needed only once and is checked separately.
        "token_file" if key == "join.token_file" => return None,
        "token_file" | "token_path" | "secret_id_file" => Content::Secret,
        "pin_file" => Content::Pin,
        "headers_file" | "endorsement_password_file" | "client_cert_file" | "client_key_file" => {
            Content::Text
        }
        "credentials_file" | "service_account_file" => Content::Json,
        "kubeconfig" if key.starts_with("upstream.") => Content::Kubeconfig,
        "module" => Content::Library,
        "program" => Content::Program,
        _ => return None,
    })
    .filter(|_| !key.starts_with("ttl.") && !key.contains(".environment."))
}

/// Collects the configuration keys that refer to files, along with the file paths.
pub(super) fn collect(key: &str, value: &Value, files: &mut Vec<(String, PathBuf, Content)>) {
    match value {
        Value::String(path) => {
            let is_other = path.starts_with('/') && !key.starts_with("join");
            let kind = content_of(key).or(is_other.then_some(Content::Other));
            files.extend(kind.map(|kind| (key.to_owned(), path.into(), kind)))
        }
        Value::Array(items) => items.iter().for_each(|item| collect(key, item, files)),
        Value::Object(table) => {
            if table.get("service").is_some_and(|one| one == "pkcs11")
                && !table.contains_key("program")
                && let Ok(own) = std::env::current_exe()
            {
                files.push((
                    format!("{key}.program"),
                    own.with_file_name(PKCS11_HELPER),
                    Content::Program,
                ));
            }
            for (name, value) in table {
                collect(
                    format!("{key}.{name}").trim_start_matches('.'),
                    value,
                    files,
                );
            }
        }
        _ => {}
    }
}

/// Returns a finding for each unusable file not already covered by `known`. `needs_services` indicates that the server
/// cannot be unsealed without a key service.
pub fn findings(
    (content, config_path): (&[u8], &Path),
    domain: &TrustDomain,
    needs_services: bool,
    known: &[Finding],
    disk: &dyn Disk,
) -> Vec<Finding> {
    let config: Value = parse_file_content(content, config_path).unwrap_or_default();
    let mut files = Vec::new();
    collect("", &config, &mut files);
    let is_known = |path: &Path| {
        known
            .iter()
            .any(|one| one.severity > Severity::Ok && one.what.contains(&*path.to_string_lossy()))
    };
    let unit = server_unit(config_path);
    let (mut findings, mut problems) = (Vec::new(), Vec::new());
    for (key, path, kind) in files.iter().filter(|(_, path, _)| !is_known(path)) {
        if let Some((problem, fix)) = unit.as_ref().and_then(|unit| obstacle(unit, path, disk)) {
            problems.push((key, path, problem, fix));
        } else if *kind == Content::Other {
            continue;
        } else if let Some(why) = why_hidden(path, disk) {
            let what = format!("`{key}` was not checked: {} {why}", path.display());
            findings.push(Finding::new("files", Severity::Info, what));
        } else if let Err(problem) = check(path, *kind, domain, disk) {
            let fix = format!(
                "provide {} at that path, or correct `{key}`",
                expected(*kind)
            );
            problems.push((key, path, problem, fix));
        } else if *kind == Content::Secret || key.ends_with(".client_key_file") {
            findings.extend(exposed_secret_finding(key, path, disk));
        }
    }
    let is_broken = |name: &String| {
        problems
            .iter()
            .any(|(key, ..)| key.starts_with(&format!("kek.services.{name}.")))
    };
    let services = config.pointer("/kek/services").and_then(Value::as_object);
    let stays_sealed = needs_services && services.is_some_and(|all| all.keys().all(is_broken));
    findings.extend(problems.into_iter().map(|(key, path, problem, fix)| {
        let (severity, reason) = match key.split('.').next() {
            Some("upstream") => (
                Severity::Critical,
                "this server cannot get a new authority from the upstream CA",
            ),
            Some("kek") if stays_sealed => (
                Severity::Critical,
                "the server would stay sealed after a restart",
            ),
            Some("kek") if key.starts_with("kek.services.") => (
                Severity::Warning,
                "this key service cannot unseal the server",
            ),
            _ => (
                Severity::Warning,
                "the daemon may start, but this setting does not work",
            ),
        };
        let what = format!("`{key}`: {} {problem}", path.display());
        Finding::new("files", severity, what)
            .with_reason(reason)
            .fix(fix)
    }));
    findings
}

/// Warns of a token that other users can read. Unlike an exposed PIN, the daemon still accepts it.
fn exposed_secret_finding(key: &str, path: &Path, disk: &dyn Disk) -> Option<Finding> {
    // Kubernetes also chooses the modes of service account tokens, wherever they are mounted.
    let is_mounted = key.ends_with("token_path")
        || key.contains("kubernetes.")
        || MOUNTED_SECRET_DIRS.iter().any(|one| path.starts_with(one));
    // A Vault Agent sink is shared through its group, with mode 640.
    let mode = disk
        .permission_bits(path)
        .ok()
        .filter(|mode| mode & 0o007 != 0 && !is_mounted)?;
    let what = format!("`{key}`: {} has mode {mode:o}", path.display());
    let fix = format!(
        "chmod o= {} # under systemd, pass the file with LoadCredential= first",
        quote_path(path)
    );
    let reason = "other users of this machine can use the secret in it";
    Some(
        Finding::new("files", Severity::Warning, what)
            .with_reason(reason)
            .fix(fix),
    )
}

/// Explains why this process cannot read a file that may still be readable by the daemon.
pub fn why_hidden(path: &Path, disk: &dyn Disk) -> Option<&'static str> {
    // Opening a pipe would block.
    let error = match disk.is_file(path) {
        true => disk.open_read(path).err()?,
        false => disk.permission_bits(path).err()?,
    };
    match error.kind() {
        ErrorKind::PermissionDenied => Some("is not readable by this user"),
        _ => path
            .starts_with(SYSTEMD_CREDENTIALS_DIRECTORY)
            .then_some("exists only while the service runs under systemd"),
    }
}

pub(super) fn expected(kind: Content) -> &'static str {
    match kind {
        Content::Certificates => "CA certificates in PEM format",
        Content::Bundle => "a trust bundle in PEM or SPIFFE format",
        Content::Secret => "the secret as a single line",
        Content::Pin => "the PIN as a single line, with mode 600,",
        Content::Text | Content::Other => "a text file",
        Content::Json => "the JSON credentials",
        Content::Kubeconfig => "a kubeconfig",
        Content::Library => "the vendor's PKCS#11 library",
        Content::Program => "the mintmark-pkcs11 executable",
    }
}

pub(super) fn check(
    path: &Path,
    kind: Content,
    domain: &TrustDomain,
    disk: &dyn Disk,
) -> Result<(), String> {
    let unreadable = |error: std::io::Error| match error.kind() {
        ErrorKind::NotFound => "does not exist".to_owned(),
        _ => format!("cannot be read: {error}"),
    };
    let require =
        |is_met: bool, problem: &str| is_met.then_some(()).ok_or_else(|| problem.to_owned());
    let mode = disk.permission_bits(path).map_err(unreadable)?;
    require(disk.is_file(path), "is not a regular file")?;
    match kind {
        Content::Program => return require(mode & 0o111 != 0, "is not executable"),
        Content::Library => {
            let magic = disk.read_from(path, 0, 4).map_err(unreadable)?;
            return require(magic == b"\x7fELF", "is not a shared library");
        }
        Content::Pin if matches!(disk.shared_key_mode_if_exposed(path), Ok(Some(_))) => {
            return Err(format!(
                "is readable by other users: run `chmod 600 {}`",
                quote_path(path)
            ));
        }
        _ => {}
    }
    let bytes = Zeroizing::new(disk.read(path).map_err(unreadable)?);
    let text = decode_text(&bytes).map_err(|error| format!("is not a text file: {error}"))?;
    require(!text.trim().is_empty(), "is empty")?;
    let checked = match kind {
        Content::Secret | Content::Pin => {
            return require(
                !text.trim().contains(['\r', '\n']),
                "has more than one line",
            );
        }
        Content::Certificates => match pem::parse_certificates(text.as_bytes()) {
            Ok(certificates) => {
                return require(!certificates.is_empty(), "contains no PEM certificate");
            }
            Err(error) => Err(error.to_string()),
        },
        Content::Bundle => parse_bundle(domain, &text).map(drop),
        Content::Json => serde_json::from_str::<serde::de::IgnoredAny>(&text)
            .map(drop)
            .map_err(|error| error.to_string()),
        Content::Kubeconfig => {
            let access = KubernetesAccess::KubeconfigWithExec(path.to_owned());
            access
                .check(disk)
                .map_err(|error| describe_with_causes(&error))
        }
        Content::Text | Content::Library | Content::Program | Content::Other => Ok(()),
    };
    checked.map_err(|why| format!("cannot be used: {why}"))
}

#[cfg(test)]
mod tests {
    use mintmark_runtime::disk::{MODE_PUBLIC, MODE_SECRET, OsDisk};

    use super::*;

    fn found(config: &str) -> Vec<Finding> {
        let domain = TrustDomain::parse("example.org").unwrap();
        findings(
            (config.as_bytes(), Path::new("server.toml")),
            &domain,
            true,
            &[],
            &OsDisk,
        )
    }

    #[test]
    fn a_file_with_the_wrong_content_is_found_under_any_table() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        let token = "kek.services.a.approle.secret_id_file";
        for (key, content, mode, problem) in [
            (token, &b"\xef\xbb\xbfsecret\r\n"[..], MODE_SECRET, None),
            (token, b"\xff\xfes\0\n\0", MODE_SECRET, None),
            (token, b"\n", MODE_SECRET, Some("is empty")),
            (token, b"a\nb\n", MODE_SECRET, Some("more than one line")),
            (
                "upstream.key_service.signing_key.pin_file",
                b"1234",
                MODE_PUBLIC,
                Some("chmod 600"),
            ),
            ("kek.services.a.module", b"\x7fELF", MODE_PUBLIC, None),
            (
                "kek.services.a.module",
                b"INPUT(x)",
                MODE_PUBLIC,
                Some("not a shared library"),
            ),
            (
                "kek.services.a.program",
                b"\x7fELF",
                MODE_PUBLIC,
                Some("not executable"),
            ),
            (
                "kek.services.a.credentials_file",
                b"{",
                MODE_SECRET,
                Some("cannot be used"),
            ),
            ("upstream.vault.ca_file", b"text", MODE_PUBLIC, Some("")),
            (
                "upstream.cert_manager.kubeconfig",
                b"text",
                MODE_SECRET,
                Some("cannot be used"),
            ),
            ("federation.ca", b"text", MODE_PUBLIC, Some("")),
            (
                "federation.domain.bundle",
                b"{}",
                MODE_PUBLIC,
                Some("cannot be used"),
            ),
            ("ttl.ca", b"", MODE_PUBLIC, None),
        ] {
            OsDisk.write_atomic(&path, content, mode).unwrap();
            let found = found(&format!("{key} = '{}'", path.display()));
            assert_eq!(
                found.len(),
                usize::from(problem.is_some()),
                "{key}: {found:?}"
            );
            for (finding, problem) in found.iter().zip(problem) {
                assert!(
                    finding.what.contains(key) && finding.what.contains(problem),
                    "{finding:?}"
                );
            }
        }
    }

    #[test]
    fn a_token_that_others_can_read_is_only_a_warning() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("token");
        for (key, mode, expected) in [
            ("kek.services.a.token_file", 0o644, &[Severity::Warning][..]),
            (
                "upstream.vault.approle.secret_id_file",
                0o604,
                &[Severity::Warning],
            ),
            ("upstream.vault.token_file", 0o640, &[]),
            ("upstream.vault.kubernetes.token_file", 0o644, &[]),
        ] {
            OsDisk.write_atomic(&path, b"secret", mode).unwrap();
            let found = found(&format!("{key} = '{}'", path.display()));
            let severities = Vec::from_iter(found.iter().map(|one| one.severity));
            assert_eq!(severities, expected, "{key}");
        }
    }

    #[test]
    fn a_key_service_is_critical_only_if_no_other_can_unseal() {
        let severities =
            |config: &str| Vec::from_iter(found(config).iter().map(|one| one.severity));
        let broken = "kek.services.a.token_file = '/nonexistent/token'\n";
        assert_eq!(severities(broken), [Severity::Critical]);
        assert_eq!(
            severities(&format!("{broken}kek.services.b.key = 'k'")),
            [Severity::Warning]
        );
        let credential = "kek.services.a.token_file = '/run/credentials/none.service/token'";
        assert_eq!(severities(credential), [Severity::Info]);
    }
}
