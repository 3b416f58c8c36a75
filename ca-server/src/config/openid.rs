//! The `[openid]` section: the listener for services that verify JWT-SVIDs.

use std::path::PathBuf;

use mintmark_federation::web_certificate::WebCertificateFiles;
use mintmark_runtime::network::Address;
use serde::Deserialize;

use super::faults::ConfigFaultCollector;

/// `[openid]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawOpenId {
    /// `host:port`; default: off.
    pub listen: Option<String>,
    /// PEM certificate for that address. Without it, the listener serves plaintext for use behind a proxy.
    pub certificate: Option<PathBuf>,
    /// PEM file containing the certificate's private key.
    pub key: Option<PathBuf>,
}

/// The listener for the discovery documents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenIdListener {
    pub address: Address,
    /// `None` serves plaintext, for a proxy that terminates TLS.
    pub certificate: Option<WebCertificateFiles>,
}

impl RawOpenId {
    pub(super) fn check(&self, faults: &mut ConfigFaultCollector) -> Option<OpenIdListener> {
        let certificate = match (&self.certificate, &self.key) {
            (Some(certificate), Some(key)) => Some(WebCertificateFiles {
                certificate: certificate.clone(),
                key: key.clone(),
            }),
            (None, None) => None,
            _ => {
                let problem =
                    "requires both certificate and key, or neither if a proxy terminates TLS";
                faults.add("openid", problem);
                None
            }
        };
        let Some(listen) = &self.listen else {
            if certificate.is_some() {
                faults.add("openid.listen", "is required, such as \"[::]:443\"");
            }
            return None;
        };
        let address = faults.ok_or_add("openid.listen", Address::parse(listen))?;
        Some(OpenIdListener {
            address,
            certificate,
        })
    }
}
