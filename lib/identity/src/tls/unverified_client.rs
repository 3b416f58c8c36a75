//! The bootstrap connection of a node that has no trust anchor yet.
//!
//! A joining agent or server knows only the hash of the trust-domain key. It connects without verifying the server,
//! fetches a statement signed by the pinned key, and takes its anchors from that statement. Never send secrets over this
//! connection, or trust unsigned data from it, before its certificate has been verified with those anchors.

use std::sync::Arc;

use rustls::client::Resumption;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::version::TLS13;
use rustls::{ClientConfig, Error};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::{ClockTime, TlsConfigError, crypto_provider};
use crate::clock::Clock;
use crate::tls13_signatures;

/// Builds a client configuration that accepts any server. Use it only to fetch data that is verified separately.
///
/// # Errors
/// If the TLS library rejects the configuration.
pub fn unverified_client_config(clock: Arc<dyn Clock>) -> Result<ClientConfig, TlsConfigError> {
    let mut config =
        ClientConfig::builder_with_details(crypto_provider(), Arc::new(ClockTime(clock)))
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Unverified))
            .with_no_client_auth();
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;
    Ok(config)
}

#[derive(Debug)]
struct Unverified;

impl ServerCertVerifier for Unverified {
    fn verify_server_cert(
        &self,
        _leaf: &CertificateDer<'_>,
        _rest: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    tls13_signatures!();
}
