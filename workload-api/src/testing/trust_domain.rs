//! A fake trust domain that signs SVIDs on demand, without a server.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::authority_key::AuthorityKey;
use mintmark_identity::bundle::{Bundle, BundleSet, JwtAuthority};
use mintmark_identity::clock::{Clock, SystemClock, Timestamp};
use mintmark_identity::entropy::SystemEntropy;
use mintmark_identity::jose::JwsAlgorithm;
use mintmark_identity::key_manager::{KeyAlgorithm, SigningKey};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::jwt::{
    Audience, JwtClaims, JwtSvidError, jwt_signing_input, verify_jwt_svid,
};
use mintmark_identity::svid::x509::authority::post_quantum_authority;
use mintmark_identity::svid::x509::{
    CaCertificate, CaSubject, LeafRequest, LeafSubject, Serial, prepare_leaf, self_signed_authority,
};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_identity::validity::Validity;
use mintmark_proto::spiffe::workload::{Jwtsvid, X509svid};

use super::FakeAgent;

const YEAR: Duration = Duration::from_secs(365 * 86_400);
const TOKEN_LIFE: Duration = Duration::from_secs(300);

/// A trust domain with its own authorities. Clones share the same keys.
#[derive(Clone)]
pub struct FakeTrustDomain {
    /// The trust domain of all SVIDs that it issues.
    pub name: TrustDomain,
    /// The key that signs its tokens.
    pub jwt: Arc<SigningKey>,
    /// The key ID of that key in tokens and in the bundle.
    pub kid: String,
    key: Arc<AuthorityKey>,
    x509: CaCertificate,
    clock: Arc<dyn Clock>,
}

impl fmt::Debug for FakeTrustDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FakeTrustDomain({})", self.name)
    }
}

impl FakeTrustDomain {
    /// Creates a trust domain with fresh keys.
    ///
    /// # Panics
    /// If `name` is not a valid trust domain name.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self::at(name, Arc::new(SystemClock))
    }

    /// Creates a trust domain that uses the given clock.
    ///
    /// # Panics
    /// If `name` is not a valid trust domain name.
    #[must_use]
    pub fn at(name: &str, clock: Arc<dyn Clock>) -> Self {
        let name = TrustDomain::parse(name).unwrap();
        let key = AuthorityKey::generate(false).unwrap();
        let validity = Validity::issued_at(clock.now(), YEAR);
        let serial = Serial::draw(&SystemEntropy);
        let der = self_signed_authority(&name, &key, serial, validity, &CaSubject::default());
        Self {
            kid: format!("{name}-1"),
            name,
            jwt: Arc::new(SigningKey::generate(KeyAlgorithm::EcP256).unwrap()),
            key: Arc::new(key),
            x509: CaCertificate::parse(&der.unwrap()).unwrap(),
            clock,
        }
    }

    /// Creates a trust domain whose root and X.509-SVIDs have ML-DSA-65 keys.
    ///
    /// # Panics
    /// If `name` is not a valid trust domain name.
    #[must_use]
    pub fn post_quantum(name: &str) -> Self {
        let mut domain = Self::new(name);
        let key = AuthorityKey::generate(true).and_then(AuthorityKey::with_post_quantum_key);
        domain.key = Arc::new(key.unwrap());
        let validity = Validity::issued_at(domain.clock.now(), YEAR);
        let (serial, subject) = (Serial::draw(&SystemEntropy), CaSubject::default());
        let der = post_quantum_authority(&domain.name, &domain.key, serial, validity, &subject);
        domain.x509 = CaCertificate::parse(&der.unwrap()).unwrap();
        domain
    }

    /// Starts an agent that serves the identities with these paths, such as `/web`, to every caller.
    ///
    /// # Panics
    /// If a path is not a valid SPIFFE ID path, or if called outside a tokio runtime.
    #[must_use]
    pub fn agent(&self, paths: &[&str]) -> FakeAgent {
        FakeAgent::start(self.clone(), paths)
    }

    /// Returns the SPIFFE ID with this path.
    ///
    /// # Panics
    /// If `path` is not a valid SPIFFE ID path.
    #[must_use]
    pub fn spiffe_id(&self, path: &str) -> SpiffeId {
        SpiffeId::from_path(&self.name, path).unwrap()
    }

    /// Returns the SPIFFE ID of the trust domain itself, by which bundles are keyed.
    #[must_use]
    pub fn id(&self) -> String {
        self.name.id().to_string()
    }

    /// Returns the DER-encoded CA certificate.
    #[must_use]
    pub fn anchor(&self) -> Vec<u8> {
        self.x509.certificate_der().to_vec()
    }

    /// Issues a DER-encoded leaf certificate for this path and key.
    ///
    /// # Panics
    /// If `path` is not a valid SPIFFE ID path.
    #[must_use]
    pub fn leaf(&self, path: &str, key: &SigningKey, life: Duration) -> Vec<u8> {
        let request = LeafRequest {
            spiffe_id: self.spiffe_id(path),
            public_key_spki: key.spki_der().to_vec(),
            serial: Serial::draw(&SystemEntropy),
            validity: Validity::issued_at(self.clock.now(), life),
            dns_names: Vec::new(),
            subject: LeafSubject::for_dns_names(&[]),
        };
        let prepared = prepare_leaf(&request, &self.x509).unwrap();
        prepared.sign(&self.key).unwrap()
    }

    /// Issues an X.509-SVID with a new key, as a Workload API message.
    ///
    /// # Panics
    /// If `path` is not a valid SPIFFE ID path.
    #[must_use]
    pub fn x509_svid(&self, path: &str, hint: &str, life: Duration) -> X509svid {
        let root_key = self.key.post_quantum().unwrap_or(self.key.native());
        let key = SigningKey::generate(root_key.algorithm()).unwrap();
        X509svid {
            spiffe_id: self.spiffe_id(path).to_string(),
            x509_svid: self.leaf(path, &key, life),
            x509_svid_key: key.to_pkcs8().unwrap().to_vec(),
            bundle: self.anchor(),
            hint: hint.to_owned(),
        }
    }

    fn jwt_bundle(&self) -> Bundle {
        let mut bundle = Bundle::empty(self.name.clone());
        let authority = JwtAuthority::parse(&self.kid, self.jwt.spki_der()).unwrap();
        bundle.jwt.push(authority);
        bundle
    }

    /// Returns the JWK Set in the form that the Workload API sends.
    #[must_use]
    pub fn jwks(&self) -> Vec<u8> {
        self.jwt_bundle().jwks_for_workload_api()
    }

    /// Issues a JWT-SVID, as a Workload API message.
    ///
    /// # Panics
    /// If `path` is not a valid SPIFFE ID path.
    #[must_use]
    pub fn jwt_svid(&self, path: &str, hint: &str, audience: &Audience) -> Jwtsvid {
        let spiffe_id = self.spiffe_id(path);
        Jwtsvid {
            svid: signed_token(&self.jwt, &self.kid, &spiffe_id, audience, self.clock.now()),
            spiffe_id: spiffe_id.to_string(),
            hint: hint.to_owned(),
        }
    }

    /// Verifies a token and returns its subject.
    ///
    /// # Errors
    /// If the token is invalid.
    pub(super) fn subject(
        &self,
        token: &str,
        audience: &Audience,
    ) -> Result<SpiffeId, JwtSvidError> {
        let bundles: BundleSet = std::iter::once(self.jwt_bundle()).collect();
        let now = self.clock.now();
        let verified = verify_jwt_svid(token, audience, &bundles, now, Duration::ZERO)?;
        Ok(verified.spiffe_id)
    }
}

/// Signs a token with an arbitrary key, to test that untrusted tokens are rejected.
///
/// # Panics
/// If signing fails.
#[must_use]
pub fn signed_token(
    key: &SigningKey,
    kid: &str,
    subject: &SpiffeId,
    audience: &Audience,
    now: Timestamp,
) -> String {
    let claims = JwtClaims {
        spiffe_id: subject.clone(),
        audience: audience.clone(),
        issued_at: now,
        expires_at: now.saturating_add(TOKEN_LIFE),
        jti: None,
        issuer: None,
        actor: None,
    };
    let input = jwt_signing_input(&claims, kid, JwsAlgorithm::Es256).unwrap();
    let signature = key.sign_jws(input.bytes()).unwrap();
    input.into_signed_token(&signature)
}
