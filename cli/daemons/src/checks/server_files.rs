//! Loads a server's web certificates, detection rules and key-encryption key with the server's own code, and
//! checks the filters of its audit sinks.

use std::path::Path;

use ca_server::app::vault_file;
use ca_server::config::Config;
use mintmark_doctor::finding::{Finding, Severity};
use mintmark_events::action::unknown_action;
use mintmark_events::detection::builtin::read_rules;
use mintmark_federation::web_certificate::WebCertificate;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_signer::kek::{KekSource, PassphraseSource, check_kek};
use zeroize::Zeroizing;

use super::kek_services;
use super::named_files::why_hidden;

pub fn findings(config: &Config, host: &Host) -> Vec<Finding> {
    let disk = &*host.disk;
    let is_readable = |path: &Path| why_hidden(path, disk).is_none();
    let mut findings = Vec::new();
    let openid = config
        .openid
        .as_ref()
        .and_then(|one| one.certificate.as_ref());
    let endpoint = config
        .federation
        .bundle_endpoint
        .as_ref()
        .and_then(|one| one.certificate.as_ref());
    for (table, files) in [("openid", openid), ("federation", endpoint)] {
        let Some(files) =
            files.filter(|files| is_readable(&files.certificate) && is_readable(&files.key))
        else {
            continue;
        };
        let loaded = WebCertificate::new(files.clone(), None).load(disk, host.clock.now());
        findings.extend(loaded.err().map(|problem| {
            Finding::new("files", Severity::Warning, problem)
                .with_reason("clients cannot connect to that listener")
                .fix(format!("install a valid certificate and its key there, or correct `{table}.certificate` and \
                     `{table}.key`"))
        }));
    }
    if let Some(directory) = &config.detections_dir {
        let (rules, problems) = read_rules(disk, Some(directory));
        let warnings = rules.iter().flat_map(|rule| &rule.warnings).cloned();
        findings.extend(problems.into_iter().chain(warnings).map(|problem| {
            Finding::new("files", Severity::Warning, problem)
                .with_reason("that rule may never match")
                .fix("correct the rule, or `detections_dir`")
        }));
    }
    findings.extend(unmatched_sink_filters(config));
    let vault = vault_file(&config.keys_dir);
    // Before the first start, there is no vault to test the key against.
    if let KekSource::File(key) = &config.kek
        && !kek_services::are_in_use(config, disk)
        && disk.is_file(key)
        && disk
            .read(key)
            .map(Zeroizing::new)
            .is_ok_and(|bytes| !is_key(&bytes))
    {
        let what = format!(
            "{} must contain 32 bytes or 64 hexadecimal digits",
            key.display()
        );
        let finding = Finding::new("files", Severity::Critical, what)
            .with_reason("the server cannot start with this key")
            .fix("restore the key; for a new server, delete the file, and the server generates a key");
        findings.push(finding);
        return findings;
    }
    if let KekSource::File(key)
    | KekSource::Passphrase {
        source: PassphraseSource::File(key),
        ..
    } = &config.kek
        && !kek_services::are_in_use(config, disk)
        && is_readable(key)
        && is_readable(&vault)
        && let Err(error) = check_kek(disk, &vault, &config.kek)
    {
        let what = format!(
            "{} cannot unseal this server: {}",
            key.display(),
            describe_with_causes(&error)
        );
        findings.push(
            Finding::new("files", Severity::Critical, what)
                .with_reason("the server would stay sealed after a restart")
                .fix("restore the key, or correct `kek`; to change the key, run `mintmark cluster migrate-kek` \
                     before restarting"),
        );
    }
    findings
}

fn unmatched_sink_filters(config: &Config) -> impl Iterator<Item = Finding> {
    let filters = config.sinks.iter().map(|sink| &sink.actions);
    let patterns = filters.flat_map(|filter| filter.only.iter().chain(&filter.except));
    let problems = patterns.filter_map(|pattern| unknown_action(pattern));
    problems.map(|problem| {
        Finding::new("files", Severity::Warning, problem)
            .with_reason("that filter of an audit sink never matches")
            .fix("correct `actions` or `except_actions` under `[audit]`")
    })
}

fn is_key(bytes: &[u8]) -> bool {
    let digits = bytes.trim_ascii();
    bytes.len() == 32 || digits.len() == 64 && digits.iter().all(u8::is_ascii_hexdigit)
}
