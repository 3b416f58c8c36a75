//! Checks the configured upstream CA. If its key is stored on this server's disk, and only then, a test certificate is
//! signed and discarded.

use ca_server::config::Config;
use mintmark_doctor::checks::members;
use mintmark_doctor::finding::{Finding, Severity};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::x509::portability::check_portable_anchor;
use mintmark_proto::legacy_messages::is_login_paused;
use mintmark_proto::mintmark::cluster::v1::Trouble;
use mintmark_runtime::host::Host;
use mintmark_signer::authority::upstream::watch::expires_soon;
use mintmark_signer::authority::upstream::{Pinned, UpstreamError, UpstreamSetting, probe};

/// Returns the finding for `doctor`, which logs in to a remote upstream and reads its issuer. It does not repeat a
/// login that the server has `reported` as paused, because a few rejected logins lock an AppRole role.
pub async fn finding(config: &Config, host: &Host, reported: &[Finding]) -> Option<Finding> {
    let mut own = reported
        .iter()
        .filter(|one| one.id == "upstream" && one.about == config.name);
    if let Some(paused) = own.find(|one| is_login_paused(&one.what)) {
        return Some(Finding {
            severity: Severity::Critical,
            ..paused.clone()
        });
    }
    Box::pin(find(config, host, true)).await
}

/// Returns the finding for `config check`, which does not contact the upstream.
pub async fn local_finding(config: &Config, host: &Host) -> Option<Finding> {
    Box::pin(find(config, host, false)).await
}

/// Returns `None` if no upstream is configured, or if the current user lacks permission to read its key.
async fn find(config: &Config, host: &Host, may_connect: bool) -> Option<Finding> {
    let is_denied = |error: std::io::Error| error.kind() == std::io::ErrorKind::PermissionDenied;
    let key = config.upstream.key_file();
    if key.is_some_and(|key| host.disk.open_read(key).is_err_and(is_denied)) {
        return None;
    }
    let (name, pinned, upstream) = match config.upstream(host) {
        UpstreamSetting::Unset | UpstreamSetting::Disabled => return None,
        UpstreamSetting::Offline(roots) => {
            let name = format!("offline:{}", roots.0.display());
            (name, roots.read(&*host.disk), None)
        }
        UpstreamSetting::Authority(one) => (one.name(), one.pinned(), Some(one)),
    };
    let now = host.clock.now();
    let checked = async {
        let pinned = pinned?;
        pinned.check_can_sign(pinned.is_hybrid(), now)?;
        let tried = upstream.filter(|upstream| may_connect || upstream.is_local());
        if let Some(upstream) = &tried {
            probe(&**upstream, &config.trust_domain, host).await?;
        }
        let what = match tried.map(|upstream| upstream.is_local()) {
            Some(true) => format!("{name} can sign"),
            Some(false) => format!("{name} is reachable; no certificate was requested"),
            None => format!("the pinned certificates of {name} are valid"),
        };
        Ok(warning(&name, &pinned, now).unwrap_or_else(|| Finding::ok("upstream", what)))
    };
    Some(checked.await.unwrap_or_else(|error: UpstreamError| {
        let cause = error.cause.as_str();
        let what = format!("cannot use the upstream CA {name} ({cause}): {error}");
        failed_job_finding("upstream", what)
            .fix("fix the reported problem; a running server reloads the files, but changed settings require a restart")
    }))
}

/// Drops a contradicted or repeated `ok` about a server's upstream. This process may reach one that the server cannot.
pub(super) fn reconcile(server: &str, local: &mut Vec<Finding>, reported: &mut Vec<Finding>) {
    let is_upstream = |one: &Finding| one.id == "upstream" && one.about == server;
    let is_problem = |one: &Finding| is_upstream(one) && one.severity > Severity::Info;
    let stays = |one: &Finding| !is_upstream(one) || one.severity > Severity::Ok;
    if reported.iter().any(is_problem) {
        local.retain(stays);
    }
    if reported.iter().any(is_problem) || local.iter().any(is_upstream) {
        reported.retain(stays);
    }
}

fn failed_job_finding(id: &str, what: String) -> Finding {
    let id = id.to_owned();
    members::failed_job_finding(&Trouble { id, what })
}

fn warning(name: &str, pinned: &Pinned, now: Timestamp) -> Option<Finding> {
    let all = pinned.certificates();
    let has_roots = match pinned {
        Pinned::Issuer(chain) => chain.last().is_some_and(|last| last.is_root()),
        Pinned::Roots(roots) => roots.iter().all(|root| root.is_root()),
    };
    if !has_roots {
        let what =
            format!("the certificate chain of the upstream CA {name} does not end with a root");
        return Some(Finding::new("upstream", Severity::Warning, what)
            .with_reason("applications that use OpenSSL, such as nginx and PostgreSQL, reject SVIDs that chain to it")
            .fix("end a `certificate` file with the self-signed root, and put only self-signed roots into a `roots` file"));
    }
    let mut ders = all.iter().map(|one| one.certificate_der());
    if let Err(error) = ders.try_for_each(check_portable_anchor) {
        let what = format!("Go cannot parse a certificate of the upstream CA {name}: {error}");
        return Some(
            Finding::new("upstream", Severity::Warning, what)
                .with_reason("workloads that use go-spiffe reject their SVIDs and bundles")
                .fix("reissue that certificate"),
        );
    }
    let first = all.iter().find(|one| expires_soon(one.validity(), now))?;
    let end = first.validity().not_after;
    let what = format!("a certificate of the upstream CA {name} expires at {end}");
    Some(failed_job_finding("upstream-ends", what))
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use ca_server::config::RawConfig;
    use mintmark_identity::authority_key::AuthorityKey;
    use mintmark_identity::pem;
    use mintmark_identity::svid::x509::prepare::{IntermediateRequest, prepare_intermediate};
    use mintmark_identity::svid::x509::{CaCertificate, CaSubject, Serial, self_signed_authority};
    use mintmark_identity::trust_domain::TrustDomain;
    use mintmark_identity::validity::Validity;
    use mintmark_runtime::config::{ConfigFormat, parse};
    use mintmark_runtime::disk::MODE_SECRET;
    use mintmark_runtime::testing::MemoryHost;

    use super::*;

    const DAY: Duration = Duration::from_hours(24);
    const BEGIN: Timestamp = Timestamp::from_unix_secs(1_800_000_000);
    const CONFIG: &str = "trust_domain = 'example.org'\ndata_dir = '/data'\nlisten.api = '127.0.0.1:1'\n\
        listen.peer = '127.0.0.1:2'\nupstream.disk = { certificate = '/ca.pem', key = '/ca.key' }\n";

    /// Creates a root, and an intermediate with this key.
    fn authorities(host: &Host, key: &AuthorityKey) -> [Vec<u8>; 2] {
        let domain = TrustDomain::parse("example.org").unwrap();
        let root_key = AuthorityKey::generate(false).unwrap();
        let (serial, subject) = (|| Serial::draw(&*host.entropy), CaSubject::default());
        let validity = |days| Validity::issued_at(BEGIN, DAY * days);
        let root = self_signed_authority(&domain, &root_key, serial(), validity(3_650), &subject);
        let root = root.unwrap();
        let request = IntermediateRequest {
            trust_domain: domain,
            public_key_spki: key.native().spki_der().to_vec(),
            alternative_spki: None,
            serial: serial(),
            validity: validity(365),
            subject,
        };
        let prepared = prepare_intermediate(&request, &CaCertificate::parse(&root).unwrap());
        let issuing = prepared.unwrap().sign(&root_key).unwrap();
        [root, issuing]
    }

    #[tokio::test]
    async fn an_upstream_authority_that_could_not_sign_or_be_verified_is_found() {
        let raw: RawConfig = parse(CONFIG, ConfigFormat::Toml, Path::new("server.toml")).unwrap();
        let config = raw.check(&|_| None).unwrap();
        let key = AuthorityKey::generate(false).unwrap();
        for (day, files, severity, says) in [
            (1, "issuing root", Severity::Ok, "can sign"),
            (340, "issuing root", Severity::Warning, "expires at"),
            (400, "issuing root", Severity::Critical, ""),
            (1, "issuing", Severity::Warning, "does not end with a root"),
            (
                1,
                "root",
                Severity::Critical,
                "does not match its certificate",
            ),
            (1, "", Severity::Critical, "/ca.pem"),
        ] {
            let host = MemoryHost::new(BEGIN.saturating_add(DAY * day), 1).host();
            let [root, issuing] = authorities(&host, &key);
            let certificates = files.split_whitespace().map(|name| match name {
                "root" => &root,
                _ => &issuing,
            });
            let write = |path: &str, text: &str| {
                let written = host
                    .disk
                    .write_atomic(Path::new(path), text.as_bytes(), MODE_SECRET);
                written.unwrap();
            };
            write(
                "/ca.pem",
                &pem::encode_certificates(Vec::from_iter(certificates)),
            );
            let secret = key.native().to_pkcs8().unwrap();
            write("/ca.key", &pem::encode(pem::PRIVATE_KEY_LABEL, &secret));
            let found = finding(&config, &host, &[]).await.unwrap();
            assert_eq!(found.severity, severity, "{files}, day {day}: {found:?}");
            assert!(found.what.contains(says), "{found:?}");
        }
    }
}
