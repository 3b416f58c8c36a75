//! Attestation using a key listed in the configuration. This is the example from `docs/extending.md`.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use mintmark_identity::entropy::{Entropy, draw_bytes};
use mintmark_identity::key_manager::verify_signature;
use mintmark_identity::trust_domain::TrustDomain;

use super::agent_path::AgentPathTemplate;
use super::{AttestationError, AttestingNode, NodeAttestor, NodeEvidence, Verified, selector};

/// The name of this attestation method.
const METHOD: &str = "known_key";

/// Attests nodes by their keys.
#[derive(Debug)]
pub struct KnownKeyAttestor {
    /// The public key of each node, keyed by node name.
    pub keys: BTreeMap<String, Vec<u8>>,
    /// The agents' paths, such as `/known_key/{{ .Name }}`.
    pub path: AgentPathTemplate,
    /// Draws the challenges.
    pub entropy: Arc<dyn Entropy>,
}

#[async_trait]
impl NodeAttestor for KnownKeyAttestor {
    fn method(&self) -> &'static str {
        METHOD
    }

    async fn attest(
        &self,
        trust_domain: &TrustDomain,
        payload: &[u8],
        node: &mut dyn AttestingNode,
    ) -> Result<Verified<NodeEvidence>, AttestationError> {
        let found = self
            .keys
            .iter()
            .find(|(name, _)| name.as_bytes() == payload);
        let (name, key) = found.ok_or(AttestationError::Malformed("it names no known node"))?;
        let nonce = draw_bytes::<32>(&*self.entropy);
        let signature = node.challenge(nonce.to_vec()).await?;
        verify_signature(key, &[b"known-key\0", &nonce[..]].concat(), &signature).map_err(
            |_| AttestationError::Refused(format!("the node has another key than {name}")),
        )?;
        let agent_id = self.path.agent_id(trust_domain, &[("Name", name)])?;
        let selectors = [selector(METHOD, &["name", name])?].into();
        Ok(Verified::repeatable(
            METHOD, agent_id, selectors, &signature,
        ))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use crate::conformance::{ValidEvidence, check_attestor, known_key_attestor, sign_challenge};

    #[test]
    fn the_page_about_extending_shows_the_example() {
        let page = include_str!("../../../docs/extending.md");
        let code = include_str!("example.rs");
        let code = code.split_once("#[cfg(test)]").unwrap().0;
        let shown = code.split_once("/// The name").unwrap().1;
        let shown = format!("/// The name{shown}").replace('\n', "\n    ");
        let shown = shown.replace("\n    \n", "\n\n");
        assert!(page.contains(shown.trim_end()), "{shown}");
    }

    #[tokio::test]
    async fn it_conforms() {
        let (attestor, key) = known_key_attestor();
        let good = ValidEvidence {
            payload: b"web-1".to_vec(),
            answer: &|nonce| sign_challenge(&key, nonce),
            secret_bytes: key.to_pkcs8().unwrap().to_vec(),
        };
        check_attestor(&attestor, good).await;
    }
}
