//! Checks that the certificates in a daemon's files are currently usable. `named_files` reports files that cannot be
//! read.

use std::path::{Path, PathBuf};

use ca_server::config::{Config, kubeconfigs};
use mintmark_doctor::finding::{Finding, Severity};
use mintmark_identity::partner_bundle::parse_bundle;
use mintmark_identity::pem::parse_certificates;
use mintmark_identity::svid::x509::structure::CertificateParts;
use mintmark_identity::svid::x509::usability::{
    check_bundle, check_node_authorities, check_roots, check_validity,
};
use mintmark_identity::text::decode_text;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_k8s::KubernetesAccess;
use mintmark_runtime::config::parse_file_content;
use mintmark_runtime::host::Host;
use mintmark_runtime::tls::client_certificate::ClientCertificate;
use node_agent::attestation::registry::AttestationMethod;
use node_agent::attestation::x509pop::X509PopAttestor;
use node_agent::config::AttestationEvidence;
use serde_json::Value;

use super::named_files::{Content, collect};

/// `file` is the content and path of the configuration.
pub fn server_findings(config: &Config, file: (&[u8], &Path), host: &Host) -> Vec<Finding> {
    let mut findings = file_findings(file, &config.trust_domain, host);
    for access in kubeconfigs::in_use(config, &*host.disk) {
        let found = access
            .expiry_problem(&*host.disk, host.clock.now())
            .map(finding);
        findings.extend(found.filter(|one| !findings.contains(one)));
    }
    findings
}

/// `file` is the content and path of the configuration.
pub fn agent_findings(
    config: &node_agent::Config,
    file: (&[u8], &Path),
    host: &Host,
) -> Vec<Finding> {
    let mut findings = file_findings(file, &config.trust_domain, host);
    // An agent that has joined uses the bundle that it saved.
    if let Some(path) = &config.trust_bundle_path
        && !host
            .disk
            .exists(&config.data_dir.join("bundle.json"))
            .unwrap_or(true)
    {
        findings.extend(file_finding(
            "trust_bundle_path",
            path,
            Content::Bundle,
            &config.trust_domain,
            host,
        ));
    }
    if let AttestationEvidence::Method(AttestationMethod::X509Pop(settings)) = &config.evidence
        && let Some((problem, is_certain)) =
            X509PopAttestor::new(host.clone(), settings.clone()).describe_unusable_files()
    {
        findings.push(if is_certain {
            Finding::new("certificates", Severity::Critical, problem)
                .with_reason(
                    "the agent cannot attest, and gets no SVID after its current one expires",
                )
                .fix("install a valid certificate and its key, or correct [attestation.x509pop]")
        } else {
            finding(problem)
        });
    }
    findings
}

fn file_findings(
    (content, path): (&[u8], &Path),
    domain: &TrustDomain,
    host: &Host,
) -> Vec<Finding> {
    let config: Value = parse_file_content(content, path).unwrap_or_default();
    let mut files = Vec::new();
    collect("", &config, &mut files);
    let check = |(key, path, kind): &(String, PathBuf, Content)| {
        let Some(table) = key.strip_suffix("client_cert_file") else {
            return file_finding(key, path, *kind, domain, host);
        };
        let (_, key_file, _) = files
            .iter()
            .find(|one| one.0.strip_suffix("client_key_file") == Some(table))?;
        let problem = client_certificate_problem(path, key_file, host)?;
        Some(finding(format!("`{key}`: {problem}")))
    };
    files.iter().filter_map(check).collect()
}

fn client_certificate_problem(chain: &Path, key: &Path, host: &Host) -> Option<String> {
    let is_readable = |path| host.disk.is_file(path) && host.disk.open_read(path).is_ok();
    (is_readable(chain) && is_readable(key)).then_some(())?;
    match ClientCertificate::read(&*host.disk, chain, key) {
        Ok(certificate) => check_validity(certificate.chain().next()?, host.clock.now()).err(),
        Err(problem) => Some(problem),
    }
}

fn file_finding(
    key: &str,
    path: &Path,
    kind: Content,
    domain: &TrustDomain,
    host: &Host,
) -> Option<Finding> {
    let (disk, now) = (&*host.disk, host.clock.now());
    // Opening a pipe would block.
    disk.is_file(path).then_some(())?;
    let checked = match kind {
        Content::Kubeconfig => {
            return KubernetesAccess::KubeconfigWithExec(path.to_owned())
                .expiry_problem(disk, now)
                .map(finding);
        }
        Content::Bundle => {
            let bytes = disk.read(path).ok()?;
            let (bundle, _) = parse_bundle(domain, &decode_text(&bytes).ok()?).ok()?;
            check_bundle(&bundle, now)
        }
        Content::Certificates => {
            let all = parse_certificates(&disk.read(path).ok()?).ok()?;
            match key {
                // TPM attestation ignores validity periods, because an EK certificate cannot be renewed.
                "attestation.tpm.ca_bundle_paths" => {
                    all.iter().zip(1_usize..).try_for_each(|(der, number)| {
                        let parsed = CertificateParts::parse(der).map(drop);
                        parsed.map_err(|error| format!("certificate {number} is ignored: {error}"))
                    })
                }
                _ if key.ends_with(".ca_bundle_paths") => check_node_authorities(&all, now),
                _ => check_roots(&all, now),
            }
        }
        _ => return None,
    };
    let mut found = finding(format!("`{key}`: {}: {}", path.display(), checked.err()?));
    // The `federation-keys` finding covers the bundle that is in use.
    if key == "federation.domain.bundle" {
        found.severity = Severity::Info;
        found.why =
            "a new federation cannot start from this bundle; an existing one no longer needs it";
    }
    Some(found)
}

fn finding(what: String) -> Finding {
    Finding::new("certificates", Severity::Warning, what)
        .with_reason("connections or attestations that depend on this certificate may be rejected")
        .fix("replace it with a current X.509 v3 certificate, or remove it if it is no longer needed")
}
