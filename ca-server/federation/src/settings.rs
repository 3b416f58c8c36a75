//! The `[federation]` section of the server's configuration.
//!
//! Nothing is inferred: a trust domain's name, URL and profile must each be given explicitly. Relationships that
//! operators create are stored in the cluster instead.

use std::path::PathBuf;

use mintmark_identity::federation::{BundleEndpoint, EndpointProfile, EndpointUrl};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_runtime::network::Address;
use serde::Deserialize;

use crate::web_certificate::WebCertificateFiles;

/// `[federation]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawFederation {
    /// Listen address of the bundle endpoint, as `host:port`. Disabled by default.
    pub listen: Option<String>,
    /// Public URL of the bundle endpoint. Defaults to `https://` followed by the `listen` address.
    pub url: Option<String>,
    /// PEM certificate chain for the host in `url`, leaf first. If unset, the endpoint presents the server's SVID.
    pub certificate: Option<PathBuf>,
    /// PEM private key for `certificate`.
    pub key: Option<PathBuf>,
    /// PEM file with CAs to trust for foreign endpoints, in addition to the system roots.
    pub ca: Option<PathBuf>,
    /// Whether foreign endpoints may have private addresses. Defaults to `false`.
    pub private_addresses: bool,
    /// Whether to follow redirects. Defaults to `true`.
    pub redirects: Option<bool>,
    /// Trust domains to federate with, unless an operator has removed the relationship.
    pub domain: Vec<RawDomain>,
}

/// `[[federation.domain]]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawDomain {
    pub trust_domain: String,
    /// URL of the bundle endpoint.
    pub url: String,
    /// `https_web` or `https_spiffe`.
    pub profile: String,
    /// For `https_spiffe`: the SPIFFE ID of the server at `url`.
    pub endpoint_id: Option<String>,
    /// For `https_spiffe`: the initial bundle, as PEM or a SPIFFE bundle document.
    pub bundle: Option<PathBuf>,
}

/// The validated federation settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FederationSettings {
    /// This server's bundle endpoint, if enabled.
    pub bundle_endpoint: Option<BundleEndpointConfig>,
    /// Options for fetching foreign bundles.
    pub fetch_settings: FetchSettings,
    pub domains: Vec<ConfiguredDomain>,
}

/// The configuration of this server's bundle endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BundleEndpointConfig {
    pub listen: Address,
    /// If `None`, the URL is derived from the bound address.
    pub url: Option<EndpointUrl>,
    /// The certificate for the `https_web` profile.
    pub certificate: Option<WebCertificateFiles>,
}

/// Options for fetching foreign bundles.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchSettings {
    /// PEM file with CAs to trust in addition to the system roots.
    pub ca: Option<PathBuf>,
    /// Whether an endpoint may have a private address.
    pub allows_private_addresses: bool,
    /// Whether redirects are followed.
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

/// A federated trust domain from the configuration file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfiguredDomain {
    pub trust_domain: TrustDomain,
    pub endpoint: BundleEndpoint,
    /// Path of the initial bundle.
    pub bundle: Option<PathBuf>,
}

impl RawFederation {
    /// Validates the section, calling `report_fault` with the key and the problem of each invalid value.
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
                let problem = "is required for a bundle endpoint, such as [::]:8443";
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

    /// Validates a configuration and returns the keys with errors.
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
