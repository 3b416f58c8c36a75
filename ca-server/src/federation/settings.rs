//! `[federation]` in the server's configuration.
//!
//! Always: nothing is concluded from anything else: a trust domain, its URL and its profile are each named.
//!
//! Not here: federations that operators make, which are the cluster's.

use std::path::PathBuf;

use mintmark_identity::federation::{BundleEndpoint, EndpointProfile, EndpointUrl};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_runtime::network::Address;
use serde::Deserialize;

use crate::config::web_certificate_files::WebCertificateFiles;

/// `[federation]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawFederation {
    /// Where others fetch the trust bundle, `host:port`; default: off.
    pub listen: Option<String>,
    /// The URL of that, as others reach it; default: `https://` and the address of `listen`.
    pub url: Option<String>,
    /// PEM: the certificate for the host of `url`, then those above it. Without it, the endpoint shows the server's SVID.
    pub certificate: Option<PathBuf>,
    /// PEM: its private key.
    pub key: Option<PathBuf>,
    /// PEM: authorities that may vouch for endpoints of others, besides those that the machine trusts.
    pub ca: Option<PathBuf>,
    /// Whether endpoints of others may be in private networks; default `false`.
    pub private_addresses: bool,
    /// Whether they may lead to another URL; default `true`.
    pub redirects: Option<bool>,
    /// Trust domains to federate with, unless an operator has ended that.
    pub domain: Vec<RawDomain>,
}

/// `[[federation.domain]]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawDomain {
    pub trust_domain: String,
    /// Where its bundle is.
    pub url: String,
    /// `https_web` or `https_spiffe`.
    pub profile: String,
    /// For `https_spiffe`: the SPIFFE ID of the server at `url`.
    pub endpoint_id: Option<String>,
    /// For `https_spiffe`: its first bundle, PEM or a SPIFFE bundle document.
    pub bundle: Option<PathBuf>,
}

/// What the configuration says of federation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FederationSettings {
    /// Where others fetch our bundle.
    pub bundle_endpoint: Option<BundleEndpointConfig>,
    /// How theirs are fetched.
    pub fetch_settings: FetchSettings,
    pub domains: Vec<ConfiguredDomain>,
}

/// The bundle endpoint of this server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BundleEndpointConfig {
    pub listen: Address,
    /// `None`: as it is bound.
    pub url: Option<EndpointUrl>,
    /// For profile `https_web`.
    pub certificate: Option<WebCertificateFiles>,
}

/// How bundles of others are fetched.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchSettings {
    /// PEM: authorities besides those that the machine trusts.
    pub ca: Option<PathBuf>,
    /// Whether an endpoint may be in a private network.
    pub allows_private_addresses: bool,
    /// Whether an endpoint may lead to another URL.
    pub allows_redirects: bool,
}

impl Default for FetchSettings {
    fn default() -> Self {
        Self {
            ca: None,
            allows_private_addresses: false,
            allows_redirects: true,
        }
    }
}

/// A trust domain that a file names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfiguredDomain {
    pub trust_domain: TrustDomain,
    pub endpoint: BundleEndpoint,
    /// File of its first bundle.
    pub bundle: Option<PathBuf>,
}

impl RawFederation {
    /// Checks every value, and tells `report_fault` the key and the problem of each that cannot be used.
    pub fn check(&self, report_fault: &mut dyn FnMut(&'static str, String)) -> FederationSettings {
        let domains = self.domain.iter();
        FederationSettings {
            bundle_endpoint: self.check_endpoint(report_fault),
            fetch_settings: FetchSettings {
                ca: self.ca.clone(),
                allows_private_addresses: self.private_addresses,
                allows_redirects: self.redirects.unwrap_or(true),
            },
            domains: domains
                .filter_map(|domain| domain.check(report_fault))
                .collect(),
        }
    }

    fn check_endpoint(
        &self,
        fault: &mut dyn FnMut(&'static str, String),
    ) -> Option<BundleEndpointConfig> {
        let certificate = match (&self.certificate, &self.key) {
            (Some(certificate), Some(key)) => Some(WebCertificateFiles {
                certificate: certificate.clone(),
                key: key.clone(),
            }),
            (None, None) => None,
            (Some(_), None) => {
                fault(
                    "federation.key",
                    "is required with a certificate".to_owned(),
                );
                None
            }
            (None, Some(_)) => {
                fault(
                    "federation.certificate",
                    "is required with a key".to_owned(),
                );
                None
            }
        };
        let url = self.url.as_deref().map(EndpointUrl::parse).transpose();
        let url = url.unwrap_or_else(|error| {
            fault("federation.url", error.to_string());
            None
        });
        let Some(listen) = &self.listen else {
            if certificate.is_some() || url.is_some() {
                let problem = "is required for a bundle endpoint, such as 0.0.0.0:8443";
                fault("federation.listen", problem.to_owned());
            }
            return None;
        };
        let is_wildcard = listen.starts_with("0.0.0.0:") || listen.starts_with("[::]:");
        if is_wildcard && self.url.is_none() {
            let problem = "is required, because the endpoint listens on every address";
            fault("federation.url", problem.to_owned());
        }
        match Address::parse(listen) {
            Ok(listen) => Some(BundleEndpointConfig {
                listen,
                url,
                certificate,
            }),
            Err(error) => {
                fault("federation.listen", error.to_string());
                None
            }
        }
    }
}

impl RawDomain {
    fn check(
        &self,
        report_fault: &mut dyn FnMut(&'static str, String),
    ) -> Option<ConfiguredDomain> {
        let mut of = |key, problem: String| {
            report_fault(
                key,
                format!("{problem} (trust domain {:?})", self.trust_domain),
            );
        };
        let trust_domain = TrustDomain::parse(&self.trust_domain)
            .map_err(|error| of("federation.domain.trust_domain", error.to_string()));
        let url = EndpointUrl::parse(&self.url)
            .map_err(|error| of("federation.domain.url", error.to_string()));
        let profile = EndpointProfile::parse(&self.profile, self.endpoint_id.as_deref())
            .map_err(|error| of("federation.domain.profile", error.to_string()));
        Some(ConfiguredDomain {
            trust_domain: trust_domain.ok()?,
            endpoint: BundleEndpoint {
                url: url.ok()?,
                profile: profile.ok()?,
            },
            bundle: self.bundle.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    /// What is wrong with a configuration, by its keys.
    fn faults(text: &str) -> (FederationSettings, Vec<&'static str>) {
        let raw: RawFederation = toml_of(text);
        let mut faults = Vec::new();
        let settings = raw.check(&mut |key, _| faults.push(key));
        (settings, faults)
    }

    fn toml_of(text: &str) -> RawFederation {
        let path = std::path::Path::new("/server.toml");
        mintmark_runtime::config::parse_file_content(text.as_bytes(), path).unwrap()
    }

    #[test]
    fn a_file_without_the_table_offers_and_fetches_nothing_private() {
        let (settings, faults) = faults("");
        assert_eq!((settings, faults), (FederationSettings::default(), vec![]));
    }

    #[test]
    fn fed_13_29_48_a_domain_needs_its_name_url_and_profile() {
        let whole = "[[domain]]\ntrust_domain = \"p.test\"\nurl = \"https://p.test/\"\nprofile = \"https_web\"\n";
        let (settings, none) = faults(whole);
        assert_eq!((settings.domains.len(), none), (1, vec![]));
        for (line, key) in [
            (
                "trust_domain = \"p.test\"\n",
                "federation.domain.trust_domain",
            ),
            ("url = \"https://p.test/\"\n", "federation.domain.url"),
            ("profile = \"https_web\"\n", "federation.domain.profile"),
        ] {
            let (settings, found) = faults(&whole.replace(line, ""));
            assert_eq!((settings.domains.len(), found), (0, vec![key]));
        }
        let (_, found) = faults(&whole.replace("https_web", "https_spiffe"));
        assert_eq!(found, ["federation.domain.profile"]);
    }

    #[test]
    fn an_endpoint_has_an_address_that_others_can_reach() {
        for (text, keys) in [
            ("listen = \"127.0.0.1:0\"", vec![]),
            ("listen = \"0.0.0.0:8443\"", vec!["federation.url"]),
            ("listen = \"nowhere\"", vec!["federation.listen"]),
            ("url = \"https://a.test/\"", vec!["federation.listen"]),
            (
                "listen = \"a.test:1\"\nurl = \"http://a.test/\"",
                vec!["federation.url"],
            ),
            (
                "listen = \"a.test:1\"\ncertificate = \"/a.pem\"",
                vec!["federation.key"],
            ),
            (
                "listen = \"a.test:1\"\nkey = \"/a.key\"",
                vec!["federation.certificate"],
            ),
        ] {
            assert_eq!(faults(text).1, keys, "{text}");
        }
    }
}
