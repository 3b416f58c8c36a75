//! Lists the files in an agent's configuration that can expire.
//!
//! The bootstrap bundle and the join token are needed only once, and TPM attestation ignores validity periods.

use std::path::PathBuf;

use mintmark_runtime::expiry::{
    ExpiringContent::{Chain, Roots, Tokens},
    WatchedSetting,
};

use crate::{
    attestation::{registry::AttestationMethod, x509pop::X509PopSettings},
    config::{AttestationEvidence, Config},
};

pub fn configured_files(config: &Config) -> Vec<WatchedSetting> {
    let mut files = Vec::new();
    let mut add = |key: &str, path: Option<&PathBuf>, content| {
        files.extend(path.map(|path| WatchedSetting::file(key, path.clone(), content)));
    };
    match &config.evidence {
        AttestationEvidence::Method(AttestationMethod::X509Pop(X509PopSettings::Files {
            certificate,
            intermediates,
            ..
        })) => {
            add(
                "attestation.x509pop.certificate_path",
                Some(certificate),
                Chain,
            );
            add(
                "attestation.x509pop.intermediates_path",
                intermediates.as_ref(),
                Chain,
            );
        }
        AttestationEvidence::Method(AttestationMethod::K8sPsat(psat)) => {
            add(
                "attestation.k8s_psat.token_path",
                Some(&psat.token_path),
                Tokens,
            );
        }
        _ => {}
    }
    if let Some(kubelet) = &config.workload.k8s {
        add("workload.k8s.kubelet_ca", kubelet.ca_file.as_ref(), Roots);
        add(
            "workload.k8s.token_path",
            kubelet.token_file.as_ref(),
            Tokens,
        );
    }
    files
}
