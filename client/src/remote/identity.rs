//! Loads the client identity that a command presents to a remote server.
//!
//! The certificate must match the key and be currently valid. The choice of identity never depends on the server.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use mintmark_identity::bundle::Bundle;
use mintmark_identity::cluster_trust::ClusterAuthorities;
use mintmark_identity::pem;
use mintmark_identity::secret::SecretBytes;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::x509_svid::X509Svid;
use mintmark_proto::code;
use mintmark_runtime::host::Host;
use mintmark_workload_api::client::x509::X509Identity;
use mintmark_workload_api::error::ClientError;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};

use crate::connect::{ConnectArgs, REQUEST_TIMEOUT};
use crate::failure::Failure;
use crate::workload_api::{self, IdentityChoice, workload_api_failure};

/// Names of the key, certificate and bundle files that `x509 fetch --write` creates. The names depend on whether an
/// identity was selected.
const SVID_FILE_NAMES: [[&str; 3]; 2] = [
    ["svid.key", "svid.pem", "bundle.pem"],
    ["svid.0.key", "svid.0.pem", "bundle.0.pem"],
];
/// Number of attempts to read a matching key and certificate. The files may be replaced between the two reads.
const ATTEMPTS: usize = 3;

/// A client certificate and its origin.
#[derive(Clone)]
pub struct ClientIdentity {
    pub svid: Arc<X509Svid>,
    /// Description of the source, for messages.
    pub source: String,
}

impl ClientIdentity {
    /// Trusts the servers under this identity's bundle. Without a pin, the cluster's setting cannot be authenticated, so
    /// the identity's own key determines whether they must use ML-DSA.
    pub fn server_trust(&self, bundle: Arc<Bundle>) -> Arc<ClusterAuthorities> {
        let trust = ClusterAuthorities::trusting_whole_bundle(bundle);
        Arc::new(trust.with_post_quantum(self.svid.is_post_quantum()))
    }
}

/// An identity and its accompanying trust bundle.
pub type IdentityWithBundle = (ClientIdentity, Arc<Bundle>);

/// The source of a client identity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IdentitySource {
    /// Files in a directory.
    Directory(PathBuf),
    /// One of the identities that the Workload API returns for this process.
    Workload(IdentityChoice),
}

impl IdentitySource {
    /// Parses a directory or SPIFFE ID, as given in a flag or a context.
    pub fn parse(text: &Path) -> Result<Self, Failure> {
        let Some(id) = text.to_str().filter(|text| text.starts_with("spiffe://")) else {
            return Ok(Self::Directory(text.to_owned()));
        };
        let id = SpiffeId::parse(id).map_err(|e| {
            let what = format!("`{id}` is not a SPIFFE ID");
            Failure::new(code::NO_CLIENT_IDENTITY, what).with_cause(&e)
        })?;
        Ok(Self::Workload(IdentityChoice::Id(id)))
    }

    /// Loads the identity and checks that it is currently valid.
    pub async fn load(
        &self,
        args: &ConnectArgs,
        host: &Host,
    ) -> Result<IdentityWithBundle, Failure> {
        let (identity, bundle) = match self {
            Self::Directory(directory) => from_directory(directory, host)?,
            Self::Workload(choice) => from_agent(choice, args, host).await?,
        };
        let validity = identity.svid.validity();
        if validity.contains(host.clock.now()) {
            return Ok((identity, bundle));
        }
        let what = format!(
            "the identity from {} is expired or not yet valid",
            identity.source
        );
        let (from, until) = (validity.not_before, validity.not_after);
        Err(Failure::new(code::NO_CLIENT_IDENTITY, what)
            .with_reason(format!("it is valid from {from} to {until}"))
            .with_next_step("fetch a new one with `mintmark x509 fetch --write DIR`, and check this machine's clock"))
    }
}

/// Loads the SVID in a directory.
fn from_directory(directory: &Path, host: &Host) -> Result<IdentityWithBundle, Failure> {
    let unusable = |cause: &dyn std::error::Error| {
        let what = format!("no usable identity found in {}", directory.display());
        Failure::new(code::NO_CLIENT_IDENTITY, what)
            .with_cause(cause)
            .with_next_step("fetch one with `mintmark x509 fetch --write DIR`, or specify another directory with --identity")
    };
    let disk = &*host.disk;
    let is_there = |names: &&[&str; 3]| disk.exists(&directory.join(names[0])).unwrap_or(false);
    let names = SVID_FILE_NAMES
        .iter()
        .find(is_there)
        .unwrap_or(&SVID_FILE_NAMES[0]);
    let [key, certificate, bundle] = names.map(|name| directory.join(name));
    let mut attempt = 1;
    let svid = loop {
        let key = disk.read(&key).map_err(|e| unusable(&e))?;
        let chain = disk.read(&certificate).map_err(|e| unusable(&e))?;
        match parse_svid_files(&chain, &key) {
            Ok(svid) => break svid,
            Err(_) if attempt < ATTEMPTS => attempt += 1,
            Err(error) => return Err(unusable(&*error)),
        }
    };
    let bundle = disk.read(&bundle).map_err(|e| unusable(&e))?;
    let anchors = pem::parse_certificates(&bundle).map_err(|e| unusable(&e))?;
    let domain = svid.spiffe_id().trust_domain();
    let (bundle, _) = Bundle::from_certificates(domain, &anchors).map_err(|e| unusable(&e))?;
    let identity = ClientIdentity {
        svid: Arc::new(svid),
        source: directory.display().to_string(),
    };
    Ok((identity, Arc::new(bundle)))
}

type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// Parses an SVID from its PEM certificate chain and key.
pub fn parse_svid_files(chain: &[u8], key: &[u8]) -> Result<X509Svid, AnyError> {
    let key = PrivatePkcs8KeyDer::from_pem_slice(key)?;
    let key = SecretBytes::new(key.secret_pkcs8_der().to_vec());
    Ok(X509Svid::new(pem::parse_certificates(chain)?, key)?)
}

async fn from_agent(
    choice: &IdentityChoice,
    args: &ConnectArgs,
    host: &Host,
) -> Result<IdentityWithBundle, Failure> {
    let fetching = async {
        let mut client = workload_api::client(args, host).await?;
        let fetched = tokio::time::timeout(REQUEST_TIMEOUT, client.fetch_x509()).await;
        let fetched = fetched.unwrap_or(Err(ClientError::Timeout(REQUEST_TIMEOUT)));
        fetched.map_err(|e| workload_api_failure("fetch X.509-SVIDs", &e))
    };
    let update = fetching.await.map_err(|failure| {
        let what = "no identity is available for authentication";
        Failure::new(code::NO_CLIENT_IDENTITY, what)
            .with_reason(failure.reason())
            .with_next_step("sign in with `mintmark login`, or specify a directory that contains an identity with --identity DIR")
    })?;
    let chosen = choice.select(&update);
    let chosen = chosen.ok_or_else(|| choice.not_found_error(&update))?;
    of_agent(chosen).map_err(|e| {
        let what = "the agent returned an unusable identity";
        Failure::new(code::NO_CLIENT_IDENTITY, what).with_cause(&*e)
    })
}

fn of_agent(given: &X509Identity) -> Result<IdentityWithBundle, AnyError> {
    let certificates = |all: &[Vec<u8>]| -> Vec<CertificateDer<'static>> {
        let all = all.iter();
        all.map(|der| CertificateDer::from(der.clone())).collect()
    };
    let svid = X509Svid::new(certificates(&given.chain), given.private_key.clone())?;
    let domain = given.spiffe_id.trust_domain();
    let (bundle, _) = Bundle::from_certificates(domain, &certificates(&given.bundle))?;
    let identity = ClientIdentity {
        svid: Arc::new(svid),
        source: "the Workload API".to_owned(),
    };
    Ok((identity, Arc::new(bundle)))
}
