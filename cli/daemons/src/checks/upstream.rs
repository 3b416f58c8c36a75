//! Checks that the configured upstream authority can sign the cluster's next authority, and that the resulting chain
//! verifies. The test certificate is discarded.

use ca_server::config::Config;
use ca_server::config::checked::UpstreamConfig;
use mintmark_doctor::checks::members;
use mintmark_doctor::finding::{Finding, Severity};
use mintmark_identity::svid::x509::CaCertificate;
use mintmark_proto::mintmark::cluster::v1::Trouble;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_signer::authority::upstream::watch::expires_soon;
use mintmark_signer::authority::upstream::{
    UpstreamAuthority, UpstreamSetting, sign_trial_authority,
};

/// Returns the finding, if an upstream authority is configured and this user can read its key.
pub async fn finding(config: &Config, host: &Host) -> Option<Finding> {
    let UpstreamConfig::Disk(files) = &config.upstream else {
        return None;
    };
    let UpstreamSetting::Authority(upstream) = config.upstream(host) else {
        return None;
    };
    let is_denied = |error: std::io::Error| error.kind() == std::io::ErrorKind::PermissionDenied;
    if host.disk.open_read(&files.key).is_err_and(is_denied) {
        return None;
    }
    let found = check(config, host, &*upstream).await;
    Some(found.unwrap_or_else(|what| failed_job_finding("upstream", what)))
}

fn failed_job_finding(id: &str, what: String) -> Finding {
    let id = id.to_owned();
    members::failed_job_finding(&Trouble { id, what })
}

async fn check(
    config: &Config,
    host: &Host,
    upstream: &dyn UpstreamAuthority,
) -> Result<Finding, String> {
    let (now, entropy) = (host.clock.now(), &*host.entropy);
    let signed = sign_trial_authority(upstream, &config.trust_domain, entropy, now).await;
    let signed = signed.map_err(|error| describe_with_causes(&error))?;
    let issuers = signed
        .issuer_chain
        .iter()
        .map(|der| CaCertificate::parse(der));
    let issuers: Result<Vec<_>, _> = issuers.collect();
    let issuers = issuers.map_err(|error| describe_with_causes(&error))?;
    let name = upstream.name();
    if issuers.last().is_some_and(|last| !last.is_root()) {
        let what =
            format!("the certificates of the upstream authority {name} do not end with a root");
        return Ok(Finding::new("upstream", Severity::Warning, what)
            .with_reason("programs that verify with OpenSSL, such as nginx and PostgreSQL, reject SVIDs that chain to it")
            .fix("append the missing issuer certificates to that file, up to the root"));
    }
    if let Some(first) = issuers.iter().find(|one| expires_soon(one.validity(), now)) {
        let end = first.validity().not_after;
        let what = format!("a certificate of the upstream authority {name} expires at {end}");
        return Ok(failed_job_finding("upstream-ends", what));
    }
    Ok(Finding::ok("upstream", format!("{name} can sign")))
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use ca_server::config::RawConfig;
    use mintmark_identity::authority_key::AuthorityKey;
    use mintmark_identity::clock::Timestamp;
    use mintmark_identity::pem;
    use mintmark_identity::svid::x509::prepare::{IntermediateRequest, prepare_intermediate};
    use mintmark_identity::svid::x509::{CaSubject, Serial, self_signed_authority};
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
            (1, "issuing", Severity::Warning, "do not end with a root"),
            (1, "root", Severity::Critical, "is not the key"),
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
            let found = finding(&config, &host).await.unwrap();
            assert_eq!(found.severity, severity, "{files}, day {day}: {found:?}");
            assert!(found.what.contains(says), "{found:?}");
        }
    }
}
