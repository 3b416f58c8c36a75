//! Loads the host's root certificates from their usual locations, for use with [`super::web`].
//!
//! Roots that the TLS library cannot use are skipped, since every system has some.

use std::path::Path;

use mintmark_identity::pem;
use rustls::RootCertStore;
use rustls_pki_types::CertificateDer;

use crate::disk::Disk;

/// The bundle paths of Debian and Alpine, Fedora and Red Hat, and macOS, whose keychain is not consulted.
const FILES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/cert.pem",
];

/// Loads the roots from all known paths, so that a container can mount an additional bundle. Returns none if the host
/// has no bundle.
#[must_use]
pub fn load_system_roots(disk: &dyn Disk) -> Vec<CertificateDer<'static>> {
    let usable = |root: &CertificateDer<'static>| RootCertStore::empty().add(root.clone()).is_ok();
    let roots_in = |file: &&str| pem::parse_certificates(&disk.read(Path::new(file)).ok()?).ok();
    let mut roots: Vec<_> = FILES.iter().filter_map(roots_in).flatten().collect();
    // On many systems one path is a link to another.
    roots.sort_unstable_by(|one, next| one.as_ref().cmp(next.as_ref()));
    roots.dedup();
    roots.retain(usable);
    roots
}
