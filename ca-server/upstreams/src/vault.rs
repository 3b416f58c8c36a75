//! An upstream CA in the PKI engine of Vault or OpenBao.

use std::path::PathBuf;

use async_trait::async_trait;
use mintmark_identity::pem;
use mintmark_identity::svid::x509::Certificate;
use mintmark_key_services::vault::{
    AppRoleConfig, CertLoginConfig, ConnectionConfig, KubernetesLoginConfig, VaultClient,
    checked_path,
};
use mintmark_key_services::{CredentialLifetime, ErrorKind, KeyContext};
use mintmark_runtime::host::Host;
use mintmark_signer::authority::upstream::{
    Pinned, SignedIntermediate, SigningRequest, UpstreamAuthority, UpstreamCause, UpstreamError,
};
use serde::Deserialize;
use serde_json::json;

/// The `[upstream.vault]` table. See [`ConnectionConfig`] for the connection settings.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RawSettings {
    address: Option<String>,
    namespace: Option<String>,
    ca_file: Option<PathBuf>,
    client_cert_file: Option<PathBuf>,
    client_key_file: Option<PathBuf>,
    token_file: Option<PathBuf>,
    approle: Option<AppRoleConfig>,
    kubernetes: Option<KubernetesLoginConfig>,
    cert: Option<CertLoginConfig>,
    mount: Option<String>,
    issuer: Option<String>,
    roots: PathBuf,
}

impl RawSettings {
    /// Validates the settings that do not depend on the environment.
    pub fn check(&self, report: &mut dyn FnMut(&'static str, String)) -> Option<Settings> {
        let mount = checked_path("mount", self.mount.as_deref().unwrap_or("pki"));
        let mount = mount.map_err(|problem| report("upstream.vault.mount", problem));
        let issuer = checked_path("issuer", self.issuer.as_deref().unwrap_or("default"));
        let issuer = issuer.map_err(|problem| report("upstream.vault.issuer", problem));
        Some(Settings {
            connection: ConnectionConfig {
                address: self.address.clone(),
                namespace: self.namespace.clone(),
                ca_file: self.ca_file.clone(),
                client_cert_file: self.client_cert_file.clone(),
                client_key_file: self.client_key_file.clone(),
                token_file: self.token_file.clone(),
                approle: self.approle.clone(),
                kubernetes: self.kubernetes.clone(),
                cert: self.cert.clone(),
            },
            issuer_path: format!("{}/issuer/{}", mount.ok()?, issuer.ok()?),
            roots: self.roots.clone(),
        })
    }
}

/// The validated `[upstream.vault]` table.
#[derive(Debug, Clone)]
pub struct Settings {
    connection: ConnectionConfig,
    issuer_path: String,
    roots: PathBuf,
}

impl Settings {
    /// Creates the client without any I/O.
    ///
    /// # Errors
    /// If the address or the credentials are missing or invalid.
    pub fn open(&self, context: &KeyContext) -> Result<VaultPki, UpstreamError> {
        let subject = format!("Vault issuer {}", self.issuer_path);
        let connection = self.connection.clone();
        Ok(VaultPki {
            client: VaultClient::new(&subject, connection, &context.host, &context.environment)?,
            host: context.host.clone(),
            issuer_path: self.issuer_path.clone(),
            roots: self.roots.clone(),
        })
    }
}

/// A client for one issuer.
#[derive(Debug)]
pub struct VaultPki {
    client: VaultClient,
    host: Host,
    issuer_path: String,
    roots: PathBuf,
}

/// The description of an issuer, or a certificate that it signed.
#[derive(Deserialize)]
struct Certified {
    certificate: String,
    /// Starts with `certificate`.
    ca_chain: Option<Vec<String>>,
    /// An issuer's comma-separated permitted uses.
    usage: Option<String>,
}

impl VaultPki {
    fn sign_path(&self) -> String {
        format!("{}/sign-intermediate", self.issuer_path)
    }

    fn parse(&self, response: &Certified) -> Result<SignedIntermediate, UpstreamError> {
        let first = |text: &String| {
            let all = pem::parse_certificates(text.as_bytes()).unwrap_or_default();
            let invalid = || self.client.error(ErrorKind::InvalidResponse, "invalid PEM");
            all.first().map(|der| der.to_vec()).ok_or_else(invalid)
        };
        let chain = response.ca_chain.iter().flatten().map(first);
        Ok(SignedIntermediate {
            certificate: first(&response.certificate)?,
            issuer_chain: chain.collect::<Result<_, _>>()?,
        })
    }

    /// Checks that the issuer is enabled and chains to a pinned root. `default` is an alias that can be reassigned to
    /// another issuer.
    async fn check_issuer(&self) -> Result<(), UpstreamError> {
        let pinned = self.pinned()?;
        let issuer: Certified = self.client.read(&self.issuer_path).await?;
        let usage = issuer.usage.as_deref();
        if usage.is_some_and(|usage| !usage.contains("issuing-certificates")) {
            let detail = "its `usage` lacks issuing-certificates";
            return Err(self.client.error(ErrorKind::KeyDisabled, detail).into());
        }
        let issuer = self.parse(&issuer)?;
        if leads_to_pin(&issuer, &pinned) {
            return check_path_length(&issuer.certificate);
        }
        let problem = format!(
            "the issuer does not chain to a root in {}: set `issuer` to the previous issuer, or, if the CA has a new \
             root, verify it and add it to that file",
            self.roots.display()
        );
        Err(UpstreamError::new(UpstreamCause::KeyChanged, problem))
    }
}

fn check_path_length(issuer: &[u8]) -> Result<(), UpstreamError> {
    let parsed = Certificate::parse(issuer).ok();
    if parsed.and_then(|one| one.content.basic_constraints?.path_len_constraint) == Some(0) {
        let problem =
            "the issuer has path length 0, so it cannot sign a CA: set `issuer` to one that can";
        return Err(UpstreamError::new(UpstreamCause::Configuration, problem));
    }
    Ok(())
}

/// Returns true if the chain contains a pinned key, or if the chain omits its root and its issuer name matches a pinned
/// root.
fn leads_to_pin(issuer: &SignedIntermediate, pinned: &Pinned) -> bool {
    let chain = issuer.issuer_chain.iter().chain([&issuer.certificate]);
    let chain: Vec<_> = chain
        .filter_map(|der| Certificate::parse(der).ok())
        .collect();
    let pins = pinned.certificates();
    let is_pinned = |one: &Certificate<'_>| pins.iter().any(|pin| pin.spki() == one.parts.tbs.spki);
    chain.iter().any(is_pinned)
        || (!chain.iter().any(Certificate::is_self_issued)
            && !pinned.candidate_paths(issuer).is_empty())
}

#[async_trait]
impl UpstreamAuthority for VaultPki {
    fn name(&self) -> String {
        self.client.name().to_owned()
    }

    fn pinned(&self) -> Result<Pinned, UpstreamError> {
        Pinned::read_roots(&*self.host.disk, &self.roots)
    }

    async fn check(&self) -> Result<(), UpstreamError> {
        self.check_issuer().await?;
        let path = self.sign_path();
        Ok(self.client.check_update_permission(&path).await?)
    }

    async fn keep_alive(&self) -> Result<CredentialLifetime, UpstreamError> {
        Ok(self.client.keep_alive().await?)
    }

    async fn allow_retry(&self) {
        self.client.allow_retry().await;
    }

    async fn sign(&self, request: &SigningRequest) -> Result<SignedIntermediate, UpstreamError> {
        // Check the issuer first, so that retries do not each leave behind an unusable CA certificate.
        self.check_issuer().await?;
        let body = json!({
            "csr": request.csr_pem(),
            // Without this option, the subject and the SPIFFE ID are dropped.
            "use_csr_values": true,
            "exclude_cn_from_sans": true,
            "max_path_length": 0,
            "ttl": format!("{}s", request.ttl().as_secs()),
            "format": "pem",
        });
        match self.client.write(&self.sign_path(), &body).await {
            Ok(signed) => self.parse(&signed),
            // The address must be correct, since the issuer was just read. The error therefore comes from a constraint
            // on the issuer, such as its expiry.
            Err(error) if error.kind == ErrorKind::InvalidResponse => {
                let problem = format!("{}; use an issuer that may sign a CA", error.detail);
                Err(UpstreamError::new(UpstreamCause::Denied, problem))
            }
            Err(error) => Err(error.into()),
        }
    }
}
