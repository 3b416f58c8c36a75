//! The sign-in session: an SVID valid for an hour, and the credentials to renew it.
//!
//! The session is stored in one private file per context, so the key and certificate are replaced atomically. Only one
//! command at a time contacts the provider, because many providers issue single-use refresh tokens.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::bundle::BundleCertificate;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::key_manager::{KeyAlgorithm, KeyError, SigningKey};
use mintmark_identity::pem;
use mintmark_identity::secret::SecretBytes;
use mintmark_identity::svid::x509::certificate::Certificate;
use mintmark_proto::code;
use mintmark_proto::mintmark::signin::v1::sign_in_client::SignInClient;
use mintmark_proto::mintmark::signin::v1::{RenewRequest, Session as IssuedSession};
use mintmark_runtime::csr::signing_request;
use mintmark_runtime::disk::DiskLock;
use mintmark_runtime::host::Host;
use serde::{Deserialize, Serialize};
use tonic::transport::Channel;

use super::identity::{ClientIdentity, parse_svid_files};
use super::openid::{TokenError, request_tokens};
use super::trust::load_or_fetch_trust;
use super::{RemoteCluster, StoredContext, no_context_error};
use crate::connect::send_request;
use crate::context::ClientContext;
use crate::failure::{Exit, Failure};
use crate::notice::print_note;

const FILE: &str = "session.json";
const LOCK: &str = "session.lock";
/// An SVID is renewed when less than this much time remains.
const RENEW_BEFORE: Duration = Duration::from_secs(20 * 60);
/// Delay between renewal attempts while the current SVID is still valid.
const RETRY_PAUSE: Duration = Duration::from_secs(5 * 60);
/// How often to poll the lock while another command is renewing.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);
const LOCK_POLL_ATTEMPTS: u32 = 300;

/// The stored form of a session.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SignInSession {
    /// The PEM certificate chain, leaf first.
    certificate: String,
    /// The PEM private key.
    private_key: String,
    /// When the session expires, as a Unix timestamp in seconds.
    pub until: i64,
    /// Credentials for renewal, or `None` if the provider issued no refresh token or was not involved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    renewal: Option<RefreshCredentials>,
    /// Start of the last unsuccessful renewal attempt, as a Unix timestamp in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    tried_at: Option<i64>,
}

/// The credentials for an OAuth refresh request.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RefreshCredentials {
    pub token_endpoint: String,
    pub client_id: String,
    pub refresh_token: String,
    /// Set only if the provider requires one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_secret: Option<String>,
}

/// A session key that has no certificate yet.
pub struct SessionKey {
    key: SigningKey,
    /// The DER-encoded certificate signing request.
    pub csr: Vec<u8>,
}

impl SessionKey {
    pub fn generate(algorithm: KeyAlgorithm) -> Result<Self, Failure> {
        Self::of(SigningKey::generate(algorithm))
    }

    fn of(key: Result<SigningKey, KeyError>) -> Result<Self, Failure> {
        let unusable = |cause: &dyn std::error::Error| {
            Failure::new(
                code::CSR_FAILED,
                "cannot create the certificate signing request",
            )
            .with_cause(cause)
        };
        let key = key.map_err(|e| unusable(&e))?;
        // Leave the subject empty: the servers determine the identity.
        let csr = signing_request(&key, None, Vec::new()).map_err(|e| unusable(&e))?;
        Ok(Self { key, csr })
    }

    /// Returns the public key as encoded in the signing request.
    pub fn spki(&self) -> &[u8] {
        self.key.spki_der()
    }

    /// Returns the private key in PKCS#8.
    pub fn private_key(&self) -> Result<SecretBytes, Failure> {
        let pkcs8 = self
            .key
            .to_pkcs8()
            .map_err(|e| Failure::new(code::CSR_FAILED, "cannot write the key").with_cause(&e))?;
        Ok(SecretBytes::new(pkcs8.to_vec()))
    }

    /// Combines this key with the session that the servers issued for it.
    pub fn build_session(
        &self,
        issued: &IssuedSession,
        renewal: Option<RefreshCredentials>,
    ) -> Result<SignInSession, Failure> {
        let pkcs8 = self
            .key
            .to_pkcs8()
            .map_err(|e| Failure::new(code::CSR_FAILED, "cannot write the key").with_cause(&e))?;
        Ok(SignInSession {
            certificate: pem::encode_certificates(&issued.certificate_chain),
            private_key: pem::encode(pem::PRIVATE_KEY_LABEL, &pkcs8),
            until: Timestamp::from_unix_millis(issued.session_until_ms).unix_secs(),
            renewal,
            tried_at: None,
        })
    }
}

impl SignInSession {
    /// Reads a context's session, if there is one.
    pub fn read(cluster: &StoredContext) -> Result<Option<Self>, Failure> {
        cluster.contexts.read(&cluster.folder().join(FILE))
    }

    pub fn write(&self, cluster: &StoredContext) -> Result<(), Failure> {
        cluster.contexts.write(&cluster.folder(), FILE, self)
    }

    /// Deletes a context's session, returning true if it existed.
    pub fn delete(cluster: &StoredContext, host: &Host) -> bool {
        host.disk.remove_file(&cluster.folder().join(FILE)).is_ok()
    }

    /// Returns the stored identity without renewing it.
    pub fn identity(&self, cluster: &StoredContext) -> Result<ClientIdentity, Failure> {
        let svid = parse_svid_files(self.certificate.as_bytes(), self.private_key.as_bytes());
        let svid = svid.map_err(|e| {
            let what = "cannot use this context's session";
            Failure::new(code::SESSION_EXPIRED, what).with_cause(&*e)
        })?;
        Ok(ClientIdentity {
            svid: Arc::new(svid),
            source: format!("the sign-in to {}", cluster.name.as_str()),
        })
    }

    /// Returns the session's identity, renewing it through `remote` if it is close to expiry. If renewal fails, the
    /// current identity is used until it expires.
    pub async fn load_or_renew_identity(
        remote: &RemoteCluster,
        cluster: &StoredContext,
        host: &Host,
    ) -> Result<Option<ClientIdentity>, Failure> {
        let Some(session) = Self::read(cluster)? else {
            return Ok(None);
        };
        let identity = session.identity(cluster)?;
        let (now, end) = (host.clock.now(), identity.svid.validity().not_after);
        if end.since(now) > RENEW_BEFORE || now < end && !session.is_to_be_renewed(end, now) {
            return Ok(Some(identity));
        }
        // While the current SVID is valid, do not wait for another command or report provider outages.
        let waits = if now < end { 0 } else { LOCK_POLL_ATTEMPTS };
        match renewed(remote, cluster, waits, host).await {
            Ok(session) => session.identity(cluster).map(Some),
            Err(failure) if host.clock.now() < end => {
                if failure.exit() == Exit::Denied {
                    let why = failure.reason();
                    print_note(&format!("You must sign in again after {end}: {why}"));
                }
                Ok(Some(identity))
            }
            Err(failure) => Err(failure),
        }
    }

    /// Returns true if an SVID that expires at `end` should be renewed now.
    fn is_to_be_renewed(&self, end: Timestamp, now: Timestamp) -> bool {
        let tried_at = self.tried_at.map(Timestamp::from_unix_secs);
        let was_tried = tried_at.is_some_and(|at| now.since(at) < RETRY_PAUSE);
        // A session's final SVID expires at the same time as the session.
        self.renewal.is_some() && !was_tried && end < Timestamp::from_unix_secs(self.until)
    }
}

/// Renews the session, or uses the result of a concurrent renewal by another command.
async fn renewed(
    remote: &RemoteCluster,
    cluster: &StoredContext,
    waits: u32,
    host: &Host,
) -> Result<SignInSession, Failure> {
    let _lock = lock(cluster.folder().join(LOCK), waits, host).await?;
    let session = SignInSession::read(cluster)?
        .ok_or_else(|| session_ended_error("the session was signed out"))?;
    let identity = session.identity(cluster)?;
    let now = host.clock.now();
    if identity.svid.validity().not_after.since(now) > RENEW_BEFORE {
        return Ok(session);
    }
    if Timestamp::from_unix_secs(session.until) <= now {
        return Err(session_ended_error("a session lasts at most 12 hours"));
    }
    let Some(renewal) = &session.renewal else {
        return Err(session_ended_error(
            "a session lasts one hour with an API key, or if the identity provider issues no refresh token",
        ));
    };
    let session = SignInSession {
        tried_at: Some(now.unix_secs()),
        ..session.clone()
    };
    // Check that the session file is writable first, because the refresh token may be single-use and its replacement
    // must be saved.
    session.write(cluster)?;
    if identity.svid.is_post_quantum() {
        let trust = load_or_fetch_trust(cluster, &remote.servers, true, host).await?;
        if !trust.authorities.is_post_quantum() {
            return Err(session_ended_error(
                "it has an ML-DSA key, and the cluster has left `--pq full`",
            ));
        }
    }
    let (given, refresh_token) = next(&session, &identity, renewal, remote, cluster, host).await?;
    let session = SignInSession {
        certificate: pem::encode_certificates(&given.certificate_chain),
        renewal: Some(RefreshCredentials {
            refresh_token,
            ..renewal.clone()
        }),
        tried_at: None,
        ..session
    };
    session.write(cluster)?;
    Ok(session)
}

/// Obtains the next SVID and refresh token.
async fn next(
    session: &SignInSession,
    identity: &ClientIdentity,
    renewal: &RefreshCredentials,
    remote: &RemoteCluster,
    named: &StoredContext,
    host: &Host,
) -> Result<(IssuedSession, String), Failure> {
    let mut fields = vec![
        ("grant_type", "refresh_token"),
        ("refresh_token", &renewal.refresh_token),
        ("client_id", &renewal.client_id),
    ];
    let secret = renewal.client_secret.as_deref();
    fields.extend(secret.map(|secret| ("client_secret", secret)));
    let tokens = request_tokens(host, &renewal.token_endpoint, &fields).await;
    let tokens = tokens.map_err(|error| match error {
        TokenError::Refused(_) => session_ended_error(&error.to_string()),
        TokenError::Unreachable(_) => provider_unreachable_error(&error),
    })?;
    let refresh_token = tokens.refresh_token;
    let refresh_token = refresh_token.unwrap_or_else(|| renewal.refresh_token.clone());
    if refresh_token != renewal.refresh_token {
        // Save the new refresh token before anything else can fail, since the old one is now invalid.
        let renewal = Some(RefreshCredentials {
            refresh_token: refresh_token.clone(),
            ..renewal.clone()
        });
        let kept = SignInSession {
            renewal,
            ..session.clone()
        };
        kept.write(named)?;
    }
    let id_token = tokens.id_token;
    let id_token =
        id_token.ok_or_else(|| session_ended_error("the provider returned no new ID token"))?;
    let key = identity.svid.private_key().expose();
    let key = SessionKey::of(SigningKey::from_any_pkcs8(key))?;
    let asked = RenewRequest {
        certificate_chain: identity
            .svid
            .chain()
            .iter()
            .map(|der| der.to_vec())
            .collect(),
        id_token,
        csr: key.csr,
    };
    let channel: Channel = remote.connect_as(None, host).await?;
    let mut client = SignInClient::new(channel);
    let given = client.renew(asked);
    Ok((
        send_request("renew the session", given).await?,
        refresh_token,
    ))
}

async fn lock(path: PathBuf, waits: u32, host: &Host) -> Result<Box<dyn DiskLock>, Failure> {
    let mut waited = 0;
    loop {
        match host.disk.lock_exclusive(&path) {
            Ok(lock) => return Ok(lock),
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock && waited < waits => {
                waited += 1;
                tokio::time::sleep(LOCK_POLL_INTERVAL).await;
            }
            Err(error) => {
                let what = format!("cannot lock {}", path.display());
                return Err(Failure::new(code::WRITE_FAILED, what).with_cause(&error));
            }
        }
    }
}

/// Returns the signed-in identity for the target cluster.
pub fn signed_in_identity(context: &ClientContext) -> Result<ClientIdentity, Failure> {
    let remote = RemoteCluster::from_args_or_context(&context.args, &context.host)?;
    let named = remote.and_then(|remote| remote.cluster);
    let named = named.ok_or_else(|| {
        no_context_error()
            .with_reason("approvers must use their own machines, not a server's admin socket")
    })?;
    let session = SignInSession::read(&named)?;
    let session = session.ok_or_else(|| {
        Failure::new(code::SESSION_EXPIRED, "you are not signed in")
            .with_next_step("mintmark login")
    })?;
    session.identity(&named)
}

/// Returns true if the session was signed by this authority and the cluster no longer trusts the authority. This works
/// even after the session is rejected, because the list of authorities is public.
pub async fn is_session_signed_by_revoked_authority(
    authority_id: &str,
    post_quantum_root: &[u8],
    context: &ClientContext,
) -> Result<bool, Failure> {
    let remote = RemoteCluster::from_args_or_context(&context.args, &context.host)?;
    let remote = remote.ok_or_else(no_context_error)?;
    let named = remote.cluster.as_ref().ok_or_else(no_context_error)?;
    let own = signed_in_identity(context)?.svid;
    let leaf = own.chain().first();
    let leaf = leaf.and_then(|leaf| Certificate::parse(leaf.as_ref()).ok());
    let signer = leaf.and_then(|leaf| leaf.content.authority_key_id.as_ref().map(hex::encode));
    let now = context.now();
    let expected = if own.is_post_quantum() {
        BundleCertificate::parse(post_quantum_root)
            .map(|root| root.id().to_owned())
            .unwrap_or_default()
    } else {
        authority_id.to_owned()
    };
    if signer != Some(expected) || own.validity().not_after <= now {
        return Ok(false);
    }
    let known = load_or_fetch_trust(named, &remote.servers, true, &context.host).await?;
    Ok(known.authorities.verify_own_svid(own.chain(), now).is_err())
}

pub fn session_ended_error(reason: &str) -> Failure {
    Failure::new(code::SESSION_EXPIRED, "the session has ended").with_reason(reason)
}

pub fn provider_unreachable_error(error: &TokenError) -> Failure {
    let what = "the identity provider is unreachable";
    Failure::new(code::PROVIDER_UNREACHABLE, what).with_cause(error)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mintmark_identity::spiffe_id::SpiffeId;
    use mintmark_runtime::disk::Disk as _;
    use mintmark_runtime::testing::{FakeIdentityProvider, MemoryHost, Rules};
    use rcgen::{CertificateParams, KeyPair, KeyUsagePurpose, SanType};

    use super::*;
    use crate::remote::contexts::{ClusterContext, ContextName, Contexts};

    const NOW: i64 = 1_790_000_000;

    fn at(minutes: i64) -> Timestamp {
        Timestamp::from_unix_secs(NOW + minutes * 60)
    }

    /// A session whose SVID ends in this many minutes.
    fn session(minutes: i64, renewal: Option<RefreshCredentials>) -> SignInSession {
        let key = SessionKey::generate(KeyAlgorithm::EcP256).unwrap();
        let pair = KeyPair::try_from(key.key.to_pkcs8().unwrap().as_slice()).unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        let id = "spiffe://example.org/mintmark/operator/1"
            .try_into()
            .unwrap();
        params.subject_alt_names = vec![SanType::URI(id)];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        let time = |minutes| {
            let seconds = at(minutes).unix_secs().unsigned_abs();
            std::time::UNIX_EPOCH + Duration::from_secs(seconds)
        };
        params.not_before = time(-60).into();
        params.not_after = time(minutes).into();
        let certificate = params.self_signed(&pair).unwrap();
        let issued = IssuedSession {
            certificate_chain: vec![certificate.der().to_vec()],
            spiffe_id: String::new(),
            session_until_ms: at(600).unix_millis(),
        };
        key.build_session(&issued, renewal).unwrap()
    }

    fn named(host: &Host) -> StoredContext {
        StoredContext {
            contexts: Contexts::in_config_dir(Path::new("/home"), Arc::clone(&host.disk)),
            name: ContextName::parse("prod").unwrap(),
            cluster: ClusterContext {
                servers: Vec::new(),
                trust_domain: "example.org".parse().unwrap(),
                pin: [1; 32],
                identity: None,
            },
        }
    }

    async fn current(
        session: &SignInSession,
        machine: &MemoryHost,
    ) -> Result<Option<SpiffeId>, Failure> {
        let host = machine.host();
        let named = named(&host);
        session.write(&named).unwrap();
        let remote = RemoteCluster {
            servers: Vec::new(),
            cluster: None,
            identity: None,
        };
        let found = SignInSession::load_or_renew_identity(&remote, &named, &host).await?;
        Ok(found.map(|identity| identity.svid.spiffe_id().clone()))
    }

    #[tokio::test(start_paused = true)]
    async fn an_identity_serves_until_it_ends_whatever_the_provider_does() {
        let machine = MemoryHost::new(at(0), 1);
        let provider = FakeIdentityProvider::start(&machine.host(), "127.0.0.1:9000").await;
        let renewal = RefreshCredentials {
            token_endpoint: format!("{}/token", provider.issuer),
            client_id: "mintmark".to_owned(),
            refresh_token: "over".to_owned(),
            client_secret: None,
        };
        // It gave no refresh token.
        assert!(
            current(&session(10, None), &machine)
                .await
                .unwrap()
                .is_some()
        );
        let ended = current(&session(-1, None), &machine).await.unwrap_err();
        assert!(ended.to_string().contains("MM-3631"), "{ended}");
        for (status, delay, expected) in [
            (None, 0, Exit::Denied),
            (Some(429), 0, Exit::Unavailable),
            (None, 3_600, Exit::Unavailable),
        ] {
            provider.behaviour().delay = Duration::from_secs(delay);
            provider.behaviour().rules = Rules {
                renewal_status: status,
                ..Rules::default()
            };
            let (good, over) = (
                session(10, Some(renewal.clone())),
                session(-1, Some(renewal.clone())),
            );
            assert!(current(&good, &machine).await.unwrap().is_some());
            let ended = current(&over, &machine).await.unwrap_err();
            assert_eq!(ended.exit(), expected, "{ended}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn nobody_asks_twice_in_a_row_or_where_the_answer_cannot_be_kept() {
        let machine = MemoryHost::new(at(0), 1);
        let renewal = RefreshCredentials {
            // The port has no listener, so the request fails immediately.
            token_endpoint: "http://127.0.0.1:9000/token".to_owned(),
            client_id: "mintmark".to_owned(),
            refresh_token: "good once".to_owned(),
            client_secret: None,
        };
        let named = named(&machine.host());
        let tried_at = || SignInSession::read(&named).unwrap().unwrap().tried_at;
        let mut session = session(10, Some(renewal));
        assert!(current(&session, &machine).await.unwrap().is_some());
        assert_eq!(tried_at(), Some(NOW));
        session.tried_at = Some(NOW - 299);
        assert!(current(&session, &machine).await.unwrap().is_some());
        assert_eq!(tried_at(), Some(NOW - 299));
        session.tried_at = None;
        let lock = machine.disk.lock_exclusive(&named.folder().join(LOCK));
        assert!(current(&session, &machine).await.unwrap().is_some());
        assert_eq!(tried_at(), None);
        drop(lock);
    }
}
