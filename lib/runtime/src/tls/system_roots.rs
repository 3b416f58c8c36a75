//! Loads the host's root certificates from their usual locations, for use with [`super::web`].
//!
//! Roots that the TLS library cannot use are skipped, since every system bundle contains a few.

use std::path::Path;

use mintmark_identity::pem;
use rustls::RootCertStore;
use rustls_pki_types::CertificateDer;

use crate::disk::Disk;
use crate::host::Host;

const FILES: [&str; 6] = [
    // Debian, Ubuntu, Alpine, Arch, Gentoo, NixOS
    "/etc/ssl/certs/ca-certificates.crt",
    // Fedora, Red Hat, Amazon Linux
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/pki/tls/certs/ca-bundle.crt",
    // SUSE
    "/etc/ssl/ca-bundle.pem",
    "/var/lib/ca-certificates/ca-bundle.pem",
    // macOS, whose keychain is not consulted
    "/etc/ssl/cert.pem",
];

/// The usable certificates in a file, with an explanation if the file has none or some were skipped.
#[derive(Debug)]
pub(crate) struct CaBundle {
    roots: Vec<CertificateDer<'static>>,
    pub(crate) problem: Option<String>,
}

/// Loads the roots from `SSL_CERT_FILE` and all known paths, so that a container can mount an additional bundle.
/// Returns an empty list if the host has no bundle.
#[must_use]
pub fn load_system_roots(host: &Host) -> Vec<CertificateDer<'static>> {
    let paths = FILES.iter().map(Path::new).chain(host.outbound.ca_file());
    let mut files: Vec<_> = paths.filter_map(|path| host.disk.read(path).ok()).collect();
    // On many systems one path is a link to another.
    files.dedup();
    files.iter().flat_map(|file| parse(file).roots).collect()
}

pub(crate) fn read_ca_bundle(disk: &dyn Disk, path: &Path) -> CaBundle {
    match disk.read(path) {
        Ok(content) => parse(&content),
        Err(error) => CaBundle {
            roots: Vec::new(),
            problem: Some(format!("cannot be read ({error})")),
        },
    }
}

fn parse(content: &[u8]) -> CaBundle {
    let (mut roots, mut problem) = match pem::parse_certificates(content) {
        Ok(roots) => (roots, None),
        // One corrupt block must not prevent the other roots from loading.
        Err(error) => {
            let text = String::from_utf8_lossy(content);
            let blocks = text.split_inclusive("-----END CERTIFICATE-----");
            let roots = blocks.filter_map(|block| pem::parse_certificates(block.as_bytes()).ok());
            let problem = format!("is damaged ({error})");
            (roots.flatten().collect(), Some(problem))
        }
    };
    let total = roots.len();
    roots.retain(|root| RootCertStore::empty().add(root.clone()).is_ok());
    if total == 0 {
        problem.get_or_insert_with(|| "contains no PEM certificate".to_owned());
    } else if roots.len() < total {
        let usable = roots.len();
        problem.get_or_insert_with(|| {
            format!("has unusable certificates ({usable} of {total} are usable)")
        });
    }
    CaBundle { roots, problem }
}
