//! What signing in gives: an SVID of an hour, and what gets the next one.
//!
//! Always: it lies in one file of the context, for this user only, so key and certificate never part; only one command at a
//! time asks the provider, because many give each refresh token once.
//!
//! Not here: signing in (`command/login.rs`).

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::key_manager::{KeyAlgorithm, KeyError, SigningKey};
use mintmark_identity::pem;
use mintmark_identity::secret::SecretBytes;
use mintmark_identity::svid::x509::certificate::Certificate;
use mintmark_proto::mintmark::signin::v1::sign_in_client::SignInClient;
use mintmark_proto::mintmark::signin::v1::{RenewRequest, Session as IssuedSession};
use mintmark_runtime::disk::DiskLock;
use mintmark_runtime::host::Host;
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use serde::{Deserialize, Serialize};
use tonic::transport::Channel;

use super::identity::{ClientIdentity, parse_svid_files};
use super::openid::{TokenError, request_tokens};
use super::trust::load_or_fetch_trust;
use super::{NamedContext, RemoteCluster, no_context_error};
use crate::connect::send_request;
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::output::print_note;

const FILE: &str = "session.json";
const LOCK: &str = "session.lock";
/// An SVID with less than this left is renewed.
const RENEW_BEFORE: Duration = Duration::from_secs(20 * 60);
/// Between two attempts while the last SVID is still good.
const RETRY_PAUSE: Duration = Duration::from_secs(5 * 60);
/// While another command renews, its result is waited for.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);
const LOCK_POLL_ATTEMPTS: u32 = 300;

/// A session, as it is kept.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SignInSession {
    /// PEM: the certificates, the leaf first.
    certificate: String,
    /// PEM: their key.
    private_key: String,
    /// When somebody has to sign in again, in seconds.
    pub until: i64,
    /// How the provider is asked whether it still agrees. None: it gave nothing for that, or was not asked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    renewal: Option<RefreshCredentials>,
    /// When somebody began to renew it, and has not succeeded yet, in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    tried_at: Option<i64>,
}

/// How the provider is asked again.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RefreshCredentials {
    /// Where it gives tokens.
    pub token_endpoint: String,
    /// What it calls us.
    pub client_id: String,
    /// What it gives them for.
    pub refresh_token: String,
    /// What we show besides, if the provider insists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_secret: Option<String>,
}

/// A key of a session, before there is a certificate.
pub struct SessionKey {
    key: SigningKey,
    /// DER: the signing request.
    pub csr: Vec<u8>,
}

impl SessionKey {
    /// Makes a key.
    pub fn generate() -> Result<Self, Failure> {
        Self::of(SigningKey::generate(KeyAlgorithm::EcP256))
    }

    fn of(key: Result<SigningKey, KeyError>) -> Result<Self, Failure> {
        let unusable = |cause: &dyn std::error::Error| {
            Failure::new("MM-3425", Exit::Usage, "cannot make the signing request")
                .with_cause(cause)
        };
        let key = key.map_err(|e| unusable(&e))?;
        let pkcs8 = key.to_pkcs8().map_err(|e| unusable(&e))?;
        // The servers find out whose it is.
        let request = || {
            let mut params = CertificateParams::new(Vec::new())?;
            params.distinguished_name = DistinguishedName::new();
            let pair = KeyPair::try_from(pkcs8.as_slice())?;
            Ok::<_, rcgen::Error>(params.serialize_request(&pair)?.der().to_vec())
        };
        let csr = request().map_err(|e| unusable(&e))?;
        Ok(Self { key, csr })
    }

    /// The public half, as it stands in the request.
    pub fn spki(&self) -> &[u8] {
        self.key.spki_der()
    }

    /// The private half, in PKCS#8.
    pub fn private_key(&self) -> Result<SecretBytes, Failure> {
        let pkcs8 = self.key.to_pkcs8().map_err(|e| {
            Failure::new("MM-3425", Exit::Usage, "cannot write the key").with_cause(&e)
        })?;
        Ok(SecretBytes::new(pkcs8.to_vec()))
    }

    /// The session that the servers gave for this key.
    pub fn build_session(
        &self,
        issued: &IssuedSession,
        renewal: Option<RefreshCredentials>,
    ) -> Result<SignInSession, Failure> {
        let pkcs8 = self.key.to_pkcs8().map_err(|e| {
            Failure::new("MM-3425", Exit::Usage, "cannot write the key").with_cause(&e)
        })?;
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
    /// The session of a context, if somebody signed in there.
    pub fn read(cluster: &NamedContext) -> Result<Option<Self>, Failure> {
        cluster.contexts.read(&cluster.folder().join(FILE))
    }

    /// Saves the session.
    pub fn write(&self, cluster: &NamedContext) -> Result<(), Failure> {
        cluster.contexts.write(&cluster.folder(), FILE, self)
    }

    /// Forgets the session of a context; tells whether there was one.
    pub fn delete(cluster: &NamedContext, host: &Host) -> bool {
        host.disk.remove_file(&cluster.folder().join(FILE)).is_ok()
    }

    /// The identity, as it is now.
    pub fn identity(&self, cluster: &NamedContext) -> Result<ClientIdentity, Failure> {
        let svid = parse_svid_files(self.certificate.as_bytes(), self.private_key.as_bytes());
        let svid = svid.map_err(|e| {
            let what = "the session of this context cannot be used";
            Failure::new("MM-3631", Exit::Denied, what).with_cause(&*e)
        })?;
        Ok(ClientIdentity {
            svid: Arc::new(svid),
            source: format!("the sign-in to {}", cluster.name.as_str()),
        })
    }

    /// The identity with enough time left, or the last one until it ends. `remote` is where the next SVID comes from.
    pub async fn load_or_renew_identity(
        remote: &RemoteCluster,
        cluster: &NamedContext,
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
        // Nobody waits for another command, or hears of a provider that is down, while what they have is good.
        let waits = if now < end { 0 } else { LOCK_POLL_ATTEMPTS };
        match renewed(remote, cluster, waits, host).await {
            Ok(session) => session.identity(cluster).map(Some),
            Err(failure) if host.clock.now() < end => {
                if failure.exit() == Exit::Denied {
                    let why = failure.reason();
                    print_note(&format!("You have to sign in again after {end}: {why}"));
                }
                Ok(Some(identity))
            }
            Err(failure) => Err(failure),
        }
    }

    /// Whether an SVID that is good until `end` can be replaced before that.
    fn is_to_be_renewed(&self, end: Timestamp, now: Timestamp) -> bool {
        let tried_at = self.tried_at.map(Timestamp::from_unix_secs);
        let was_tried = tried_at.is_some_and(|at| now.since(at) < RETRY_PAUSE);
        // The last one of a session ends with it.
        self.renewal.is_some() && !was_tried && end < Timestamp::from_unix_secs(self.until)
    }
}

/// Renews the session, or takes what another command has renewed meanwhile.
async fn renewed(
    remote: &RemoteCluster,
    cluster: &NamedContext,
    waits: u32,
    host: &Host,
) -> Result<SignInSession, Failure> {
    let _lock = lock(cluster.folder().join(LOCK), waits, host).await?;
    let session =
        SignInSession::read(cluster)?.ok_or_else(|| session_ended_error("somebody signed out"))?;
    let identity = session.identity(cluster)?;
    let now = host.clock.now();
    if identity.svid.validity().not_after.since(now) > RENEW_BEFORE {
        return Ok(session);
    }
    if Timestamp::from_unix_secs(session.until) <= now {
        return Err(session_ended_error("a session lasts twelve hours at most"));
    }
    let Some(renewal) = &session.renewal else {
        return Err(session_ended_error(
            "it lasts an hour with an API key, or if the identity provider gives no refresh token",
        ));
    };
    let session = SignInSession {
        tried_at: Some(now.unix_secs()),
        ..session.clone()
    };
    // Without a place to save the next refresh token this must not ask for one: the present token may work only
    // once.
    session.write(cluster)?;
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

/// The next SVID, and the next refresh token.
async fn next(
    session: &SignInSession,
    identity: &ClientIdentity,
    renewal: &RefreshCredentials,
    remote: &RemoteCluster,
    named: &NamedContext,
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
        // Before anything else can fail: the old one is worth nothing any more.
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
        id_token.ok_or_else(|| session_ended_error("the provider gives no further ID token"))?;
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
                return Err(Failure::new("MM-3416", Exit::Failure, what).with_cause(&error));
            }
        }
    }
}

/// Who signed in to the cluster that a command goes to.
pub fn signed_in_identity(context: &Context) -> Result<ClientIdentity, Failure> {
    let remote = RemoteCluster::from_args_or_context(&context.args, &context.host)?;
    let named = remote.and_then(|remote| remote.cluster);
    let named = named.ok_or_else(|| {
        no_context_error()
            .with_reason("people approve from their own machines, not at a server's private socket")
    })?;
    let session = SignInSession::read(&named)?;
    let session = session.ok_or_else(|| {
        Failure::new("MM-3631", Exit::Denied, "nobody is signed in here")
            .with_next_step("mintmark login")
    })?;
    session.identity(&named)
}

/// Whether this authority signed the sign-in, and the cluster does not obey it any more. Then nobody answers this context, but
/// everybody hears which authorities there are.
pub async fn is_session_signed_by_revoked_authority(
    authority_id: &str,
    context: &Context,
) -> Result<bool, Failure> {
    let remote = RemoteCluster::from_args_or_context(&context.args, &context.host)?;
    let remote = remote.ok_or_else(no_context_error)?;
    let named = remote.cluster.as_ref().ok_or_else(no_context_error)?;
    let own = signed_in_identity(context)?.svid;
    let leaf = own.chain().first();
    let leaf = leaf.and_then(|leaf| Certificate::parse(leaf.as_ref()).ok());
    let signer = leaf.and_then(|leaf| leaf.content.authority_key_id.as_ref().map(hex::encode));
    let now = context.now();
    if signer.as_deref() != Some(authority_id) || own.validity().not_after <= now {
        return Ok(false);
    }
    let known = load_or_fetch_trust(named, &remote.servers, true, &context.host).await?;
    Ok(known.authorities.verify_own_svid(own.chain(), now).is_err())
}

/// The session is over.
pub fn session_ended_error(reason: &str) -> Failure {
    Failure::new("MM-3631", Exit::Denied, "the sign-in is over").with_reason(reason)
}

/// The provider cannot be asked.
pub fn provider_unreachable_error(error: &TokenError) -> Failure {
    let what = "the identity provider gives no answer";
    Failure::new("MM-3632", Exit::Unavailable, what).with_cause(error)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mintmark_identity::spiffe_id::SpiffeId;
    use mintmark_runtime::disk::Disk as _;
    use mintmark_runtime::testing::{FakeIdentityProvider, MemoryHost, Rules};
    use rcgen::{KeyUsagePurpose, SanType};

    use super::*;
    use crate::remote::contexts::{ClusterContext, ContextName, Contexts};

    const NOW: i64 = 1_790_000_000;

    fn at(minutes: i64) -> Timestamp {
        Timestamp::from_unix_secs(NOW + minutes * 60)
    }

    /// A session whose SVID ends in this many minutes.
    fn session(minutes: i64, renewal: Option<RefreshCredentials>) -> SignInSession {
        let key = SessionKey::generate().unwrap();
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

    fn named(host: &Host) -> NamedContext {
        NamedContext {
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
            // Nobody listens there, which takes no time.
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
