//! Node attestation with the projected service account token of the agent's pod.
//!
//! The token file is read for each attestation, because the kubelet rotates it.

use std::{path::PathBuf, sync::Arc};

use async_trait::async_trait;
use mintmark_identity::node_attestors::AttestorKind;
use mintmark_identity::secret::SecretBytes;
use mintmark_runtime::disk::Disk;
use serde::{Deserialize, Serialize};

use super::{NoEvidence, NodeAttestor};

/// The method's name, the same as in SPIRE.
const METHOD: &str = AttestorKind::K8sPsat.name();
/// The default token path, the same as for SPIRE's agents.
const TOKEN_PATH: &str = "/var/run/secrets/tokens/spire-agent";

/// `[attestation.k8s_psat]`
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawPsat {
    /// The cluster's name in the servers' configuration.
    pub cluster: Option<String>,
    /// Path of the token file.
    pub token_path: Option<PathBuf>,
}

/// The validated `[attestation.k8s_psat]` section.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PsatSettings {
    /// The cluster's name in the servers' configuration.
    pub cluster: String,
    /// Path of the token file.
    pub token_path: PathBuf,
}

impl RawPsat {
    /// Validates the section.
    ///
    /// # Errors
    /// The invalid key and a description of the problem.
    pub fn check(self) -> Result<PsatSettings, (&'static str, &'static str)> {
        let cluster = self.cluster.filter(|cluster| !cluster.is_empty());
        let problem = "must be set to the name of this cluster in the servers' configuration";
        Ok(PsatSettings {
            cluster: cluster.ok_or(("attestation.k8s_psat.cluster", problem))?,
            token_path: self.token_path.unwrap_or_else(|| TOKEN_PATH.into()),
        })
    }
}

/// An attestor that presents this pod's token.
#[derive(Debug)]
pub struct K8sPsatAttestor {
    pub disk: Arc<dyn Disk>,
    pub settings: PsatSettings,
}

#[derive(Serialize)]
struct AttestationPayload<'a> {
    cluster: &'a str,
    token: &'a str,
}

#[async_trait]
impl NodeAttestor for K8sPsatAttestor {
    fn method(&self) -> &'static str {
        METHOD
    }

    async fn payload(&self) -> Result<SecretBytes, NoEvidence> {
        let path = self.settings.token_path.display();
        let missing = |problem: &str| {
            NoEvidence(format!(
                "{path} {problem}: mount a projected service account token there, as described in \
                 `mintmark help node-attestation`"
            ))
        };
        let file = self.disk.read_credential(&self.settings.token_path);
        let file = file.map_err(|error| missing(&format!("cannot be read ({error})")))?;
        let file = SecretBytes::new(file);
        let token = std::str::from_utf8(file.expose()).map(str::trim);
        let token = token.ok().filter(|token| !token.is_empty());
        let shown = AttestationPayload {
            cluster: &self.settings.cluster,
            token: token.ok_or_else(|| missing("contains no token"))?,
        };
        let shown = serde_json::to_vec(&shown);
        shown
            .map(SecretBytes::new)
            .map_err(|error| NoEvidence(error.to_string()))
    }

    fn can_reattest(&self) -> bool {
        true
    }

    /// Uses only the cluster name, because the token rotates.
    fn fingerprint(&self) -> String {
        format!("{METHOD}:{}", self.settings.cluster)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use std::path::Path;

    use mintmark_identity::clock::Timestamp;
    use mintmark_runtime::{
        disk::{MODE_DIRECTORY, MODE_SECRET},
        testing::MemoryHost,
    };

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_token_is_sent_as_it_is_now_and_one_that_is_missing_is_explained() {
        let disk = MemoryHost::new(Timestamp::UNIX_EPOCH, 1).host().disk;
        let settings = RawPsat {
            cluster: Some("prod".to_owned()),
            token_path: Some("/t/token".into()),
        };
        let attestor = K8sPsatAttestor {
            disk: Arc::clone(&disk),
            settings: settings.check().unwrap(),
        };
        let error = attestor.payload().await.unwrap_err().to_string();
        assert!(
            error.contains("/t/token") && error.contains("mount"),
            "{error}"
        );
        disk.create_dir_all(Path::new("/t"), MODE_DIRECTORY)
            .unwrap();
        for token in ["one", "two"] {
            let file = format!("{token}\n");
            disk.write_atomic(Path::new("/t/token"), file.as_bytes(), MODE_SECRET)
                .unwrap();
            let sent = attestor.payload().await.unwrap();
            let expected = format!(r#"{{"cluster":"prod","token":"{token}"}}"#);
            assert_eq!(sent.expose(), expected.as_bytes());
        }
    }
}
