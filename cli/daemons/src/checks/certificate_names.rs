//! Checks the names that a server's configuration puts into certificates, and the names that its upstream CA forbids.

use ca_server::config::Config;
use mintmark_client::connect::socket_channel;
use mintmark_doctor::checks::entry_names::{check_constraints, fetch_name_rules};
use mintmark_doctor::finding::{Finding, Severity};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::names::{NameRules, describe_ip_address};
use mintmark_runtime::host::Host;
use mintmark_signer::authority::upstream::{Pinned, UpstreamSetting};

/// Returns the problems of the configured names, and of the running server's entries under the configured upstream.
/// An edited file is thus checked before the restart that moves the cluster.
pub async fn findings(config: &Config, host: &Host) -> Vec<Finding> {
    let channel = socket_channel(host, &config.listen.admin_socket);
    let pinned = pinned_rules(config, host);
    let mut findings = check_constraints(channel.clone(), &pinned).await;
    if let Some(istio) = &config.istio {
        // A remote or offline CA may have constraints in an intermediate, which is not pinned.
        let current = fetch_name_rules(channel).await;
        let (id, names) = (SpiffeId::server_id(&config.trust_domain), &istio.dns_names);
        let forbidden = [pinned, current]
            .iter()
            .find_map(|rules| rules.check(id.as_str(), names, false).err());
        findings.extend(forbidden.or_else(|| describe_ip_address(names)).map(|problem| {
            Finding::new("certificate-names", Severity::Warning, format!("`istio.dns_names`: {problem}"))
                .with_reason("proxies that connect to this name reject the server")
                .fix("use a host name that the CA can sign, in `istio.dns_names` and in the proxies' CA address")
                .about(&config.name)
        }));
    }
    findings
}

/// SPIFFE allows empty labels in a trust domain, but Go's X.509 parser does not.
pub fn trust_domain_finding(config: &Config) -> Option<Finding> {
    let domain = config.trust_domain.as_str();
    domain.split('.').any(str::is_empty).then(|| {
        let what = format!("the trust domain {domain:?} has a leading, trailing or repeated dot");
        Finding::new("certificate-names", Severity::Warning, what)
            .with_reason("Go programs cannot parse its certificates")
            .fix("remove the dot from `trust_domain` before the first start; an existing cluster cannot be renamed")
    })
}

fn pinned_rules(config: &Config, host: &Host) -> NameRules {
    let pinned = match config.upstream(host) {
        UpstreamSetting::Unset | UpstreamSetting::Disabled => None,
        UpstreamSetting::Offline(roots) => roots.read(&*host.disk).ok(),
        UpstreamSetting::Authority(upstream) => upstream.pinned().ok(),
    };
    let mut rules = NameRules::default();
    // Of several roots, only the one that signs constrains the names, and that is not known yet.
    let pinned = pinned.filter(|one| !matches!(one, Pinned::Roots(roots) if roots.len() > 1));
    for certificate in pinned.iter().flat_map(Pinned::certificates) {
        rules.add(certificate.certificate_der());
    }
    rules
}
