//! Workload API calls for X.509-SVIDs and X.509 bundles.

use std::collections::BTreeMap;

use mintmark_identity::secret::SecretBytes;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::spiffe::workload as wire;

use super::{
    Client, X509Authorities, authorities, checked_hint, first_of_each_hint, private_key, split_der,
};
use crate::error::ClientError;

/// An identity received from the agent. Its certificate has not been verified yet.
#[derive(Debug, Clone)]
pub struct X509Identity {
    /// The SPIFFE ID reported by the agent. Compare it with the certificate before using the SVID.
    pub spiffe_id: SpiffeId,
    /// The DER-encoded certificate chain, leaf first.
    pub chain: Vec<Vec<u8>>,
    /// The private key in PKCS#8 DER.
    pub private_key: SecretBytes,
    /// The authorities of the identity's trust domain.
    pub bundle: X509Authorities,
    /// A label set by the operator. It has no security significance.
    pub hint: String,
}

/// The complete X.509 state of this process. Each update replaces the previous one.
#[derive(Debug, Clone)]
pub struct X509Update {
    /// The identities. There is at least one, and the first is the default.
    pub identities: Vec<X509Identity>,
    /// Authorities of federated trust domains.
    pub federated: BTreeMap<TrustDomain, X509Authorities>,
}

/// An open stream of updates.
#[derive(Debug)]
pub struct X509Stream {
    messages: tonic::Streaming<wire::X509svidResponse>,
}

impl X509Stream {
    /// Waits for the next update.
    ///
    /// # Errors
    /// [`ClientError::Malformed`] if a response must be discarded; the stream stays open. Any other error means that
    /// the stream has ended.
    pub async fn next(&mut self) -> Result<X509Update, ClientError> {
        match self.messages.message().await? {
            Some(message) => update(message),
            None => Err(ClientError::Closed),
        }
    }
}

/// An open stream of X.509 bundles.
#[derive(Debug)]
pub struct X509BundlesStream {
    messages: tonic::Streaming<wire::X509BundlesResponse>,
}

impl X509BundlesStream {
    /// Waits for the next complete set of bundles, including the local trust domain's bundle.
    ///
    /// # Errors
    /// See [`X509Stream::next`].
    pub async fn next(&mut self) -> Result<BTreeMap<TrustDomain, X509Authorities>, ClientError> {
        x509_bundles(&self.messages.message().await?.ok_or(ClientError::Closed)?)
    }
}

impl Client {
    /// Opens the stream of X.509 bundles, for verifiers that have no identity of their own.
    ///
    /// # Errors
    /// If the call fails; see [`ClientError`].
    pub async fn watch_x509_bundles(&mut self) -> Result<X509BundlesStream, ClientError> {
        let messages = self.service.x509_bundles().await?;
        Ok(X509BundlesStream { messages })
    }

    /// Opens the stream of X.509-SVIDs.
    ///
    /// # Errors
    /// If the call fails; see [`ClientError`].
    pub async fn watch_x509(&mut self) -> Result<X509Stream, ClientError> {
        let messages = self.service.stream_x509_svids().await?;
        Ok(X509Stream { messages })
    }

    /// Fetches the current X.509-SVIDs and bundles.
    ///
    /// # Errors
    /// If the call fails; see [`ClientError`].
    pub async fn fetch_x509(&mut self) -> Result<X509Update, ClientError> {
        self.watch_x509().await?.next().await
    }
}

/// Parses an X.509 bundles response.
#[doc(hidden)]
pub fn x509_bundles(
    message: &wire::X509BundlesResponse,
) -> Result<BTreeMap<TrustDomain, X509Authorities>, ClientError> {
    if message.bundles.is_empty() {
        return Err(ClientError::malformed("bundles", "is empty"));
    }
    authorities("bundles", &message.bundles)
}

/// Parses an X.509-SVID response.
#[doc(hidden)]
pub fn update(message: wire::X509svidResponse) -> Result<X509Update, ClientError> {
    if message.svids.is_empty() {
        return Err(ClientError::malformed("svids", "is empty"));
    }
    let federated = authorities("federated_bundles", &message.federated_bundles)?;
    let identities = message
        .svids
        .into_iter()
        .map(identity)
        .collect::<Result<Vec<_>, _>>()?;
    Ok(X509Update {
        identities: first_of_each_hint(identities, |identity| &identity.hint),
        federated,
    })
}

fn identity(svid: wire::X509svid) -> Result<X509Identity, ClientError> {
    let spiffe_id = svid
        .spiffe_id
        .parse()
        .map_err(|e| ClientError::malformed_spiffe_id("spiffe_id", &e))?;
    let chain = split_der("x509_svid", &svid.x509_svid)?;
    if chain.is_empty() {
        return Err(ClientError::malformed("x509_svid", "is empty"));
    }
    let bundle = split_der("bundle", &svid.bundle)?;
    if bundle.is_empty() {
        return Err(ClientError::malformed("bundle", "is empty"));
    }
    let private_key = private_key(svid.x509_svid_key)?;
    Ok(X509Identity {
        spiffe_id,
        chain,
        private_key,
        bundle,
        hint: checked_hint(svid.hint)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn svid(hint: &str) -> wire::X509svid {
        wire::X509svid {
            spiffe_id: "spiffe://example.org/w".into(),
            x509_svid: vec![0x30, 0],
            x509_svid_key: vec![1],
            bundle: vec![0x30, 0],
            hint: hint.into(),
        }
    }

    fn message(svids: Vec<wire::X509svid>) -> wire::X509svidResponse {
        wire::X509svidResponse {
            svids,
            ..Default::default()
        }
    }

    #[test]
    fn wla_14_a_mandatory_field_at_its_default_spoils_the_message() {
        assert!(update(message(vec![svid("")])).is_ok());
        assert!(update(message(vec![])).is_err());
        let spoil: [fn(&mut wire::X509svid); 4] = [
            |s| s.spiffe_id.clear(),
            |s| s.x509_svid.clear(),
            |s| s.x509_svid_key.clear(),
            |s| s.bundle.clear(),
        ];
        for spoil in spoil {
            let mut bad = svid("");
            spoil(&mut bad);
            assert!(update(message(vec![svid(""), bad])).is_err());
        }
    }

    #[test]
    fn wla_20_of_several_svids_with_one_hint_the_first_counts() {
        let got = update(message(vec![svid("a"), svid("a"), svid(""), svid("")])).unwrap();
        let hints: Vec<_> = got.identities.iter().map(|i| i.hint.as_str()).collect();
        assert_eq!(hints, ["a", "", ""]);
    }

    #[test]
    fn bundles_are_keyed_by_the_id_of_a_trust_domain() {
        for key in ["example.org", "spiffe://example.org/w", "x"] {
            let mut bad = message(vec![svid("")]);
            bad.federated_bundles.insert(key.into(), vec![0x30, 0]);
            assert!(update(bad).is_err(), "{key}");
        }
    }
}
