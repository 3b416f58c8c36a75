//! Joins an existing cluster, given an address, a token and a pin.
//!
//! The first connection is unauthenticated and carries no secrets. It fetches a statement, which must be signed by the
//! pinned trust-domain key and echo the request's nonce. The token is sent over a second connection, whose server must
//! present an SVID from an authority in that statement. The peer certificate in its response must also be signed by the
//! pinned key, so a server's SVID alone is not enough to admit a member.

use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::cluster_trust::ClusterAuthorities;
use mintmark_identity::entropy::draw_bytes;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::statement::{
    StatementError, StatementSignatures, trust_domain_key_pin, verify_trust_statement,
};
use mintmark_identity::svid::x509::peer_certificate::{PeerName, verify_peer_certificate};
use mintmark_identity::svid::x509::{CaCertificate, Usage, VerifiedCsr};
use mintmark_identity::tls::unverified_client::unverified_client_config;
use mintmark_identity::tls::{
    Authorizer, ClusterAuthoritiesPolicy, TlsConfigError, tls_client_config,
};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::agent::v1::agent_client::AgentClient;
use mintmark_proto::mintmark::agent::v1::{GetStatementRequest, GetStatementResponse, Statement};
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::{JoinRequest, JoinResponse};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::grpc::{ChannelOptions, DialTarget, create_channel};
use mintmark_runtime::host::Host;
use mintmark_runtime::network::Address;
use prost::Message as _;
use rustls::ClientConfig;
use rustls_pki_types::CertificateDer;
use thiserror::Error;
use tonic::transport::Channel;

/// Maximum difference between a statement's timestamp and the local clock. This is the only clock check that a joining
/// server performs.
const STATEMENT_AGE_MAX: Duration = Duration::from_secs(300);
/// Timeout of each request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Address and pinned key of the cluster to join.
#[derive(Debug, Clone)]
pub struct JoinTarget {
    /// API address of a member.
    pub address: Address,
    /// Hash of the trust-domain key.
    pub pin: [u8; 32],
    /// The trust domain that this server is configured for.
    pub trust_domain: TrustDomain,
}

/// An error joining a cluster.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum JoinError {
    /// A request failed.
    #[error("{operation} failed at {address}: {}", .status.message())]
    Request {
        address: String,
        /// The operation that failed.
        operation: &'static str,
        status: Box<tonic::Status>,
    },
    /// The TLS configuration could not be built.
    #[error("cannot set up TLS")]
    Tls(#[from] TlsConfigError),
    /// The statement is not signed by the pinned key.
    #[error("cannot verify the statement of {address}")]
    Statement {
        address: String,
        #[source]
        cause: StatementError,
    },
    /// The offered membership does not match the pinned cluster or this server's key.
    #[error("{address} refused to admit this server: {reason}")]
    InvalidMembership { address: String, reason: String },
    /// The statement is validly signed, but does not match the request.
    #[error("cannot verify the statement of {address}: {reason}")]
    UnexpectedStatement { address: String, reason: String },
}

impl JoinError {
    /// Returns true if a retry may succeed: the server was unreachable or temporarily unavailable.
    #[must_use]
    pub fn is_temporary(&self) -> bool {
        // A failed connection is `Unavailable`, or `Unknown` if TLS closed it.
        matches!(self, Self::Request { status, .. } if matches!(
            status.code(),
            tonic::Code::Unavailable | tonic::Code::Unknown | tonic::Code::DeadlineExceeded
        ))
    }
}

/// Verifies the cluster's statement, then sends the join request.
///
/// # Errors
/// Returns an error if either step fails. No local state is changed, and the join can be retried with the same key
/// until the token expires.
pub async fn request_admission(
    host: &Host,
    target: &JoinTarget,
    request: JoinRequest,
) -> Result<JoinResponse, JoinError> {
    let believed = believed(host, target).await?;
    let trust = ClusterAuthoritiesPolicy {
        trust: Arc::new(Arc::new(believed.trust)),
        authorizer: Authorizer::exactly(SpiffeId::server_id(&target.trust_domain)),
    };
    let tls = tls_client_config(Arc::clone(&host.clock), trust)?;
    let mut client = ClusterClient::new(connection(host, target, tls));
    let csr = request.peer_csr.clone();
    let answer = client.join(request);
    let answer = request_within(target, "the join request", answer).await?;
    check_place(
        target,
        &believed.cluster_id,
        &csr,
        &answer,
        host.clock.now(),
    )?;
    Ok(answer)
}

/// Checks that the offered membership matches the pinned cluster and this server's key.
fn check_place(
    target: &JoinTarget,
    cluster_id: &[u8],
    peer_csr: &[u8],
    answer: &JoinResponse,
    now: Timestamp,
) -> Result<(), JoinError> {
    let refused = |reason: String| JoinError::InvalidMembership {
        address: target.address.to_string(),
        reason,
    };
    let key = &answer.trust_domain_key_certificate;
    let shown = CaCertificate::parse(key).map_err(|e| refused(e.to_string()))?;
    if trust_domain_key_pin(&shown).map_err(|e| refused(e.to_string()))? != target.pin {
        return Err(refused(
            "its trust-domain key does not match the pin".into(),
        ));
    }
    if answer.cluster_id != cluster_id {
        return Err(refused(
            "its cluster ID differs from the statement's".into(),
        ));
    }
    let given = [CertificateDer::from(answer.peer_certificate.as_slice())];
    let keys = std::slice::from_ref(key);
    let peer = verify_peer_certificate(&given, keys, now, Usage::Either).map_err(|e| {
        refused(format!(
            "the peer certificate is invalid: {}",
            describe_with_causes(&e)
        ))
    })?;
    let name = PeerName {
        trust_domain: target.trust_domain.clone(),
        epoch: answer.epoch,
        node_id: answer.node_id,
    };
    if peer.name != name || answer.trust_domain != target.trust_domain.as_str() {
        return Err(refused(
            "the peer certificate names a different member".into(),
        ));
    }
    let own = VerifiedCsr::verify(peer_csr).map_err(|e| refused(e.to_string()))?;
    if peer.public_key_spki != own.public_key_spki() {
        return Err(refused(
            "the peer certificate is for a different key".into(),
        ));
    }
    Ok(())
}

/// The relevant fields of a verified statement.
#[derive(Debug)]
struct VerifiedStatement {
    trust: ClusterAuthorities,
    cluster_id: Vec<u8>,
    position: (u64, u64),
    log_vkey: String,
}

/// Fetches a server's epoch and bundle sequence from a statement signed by the pinned key.
///
/// # Errors
/// Fails if the server does not respond or its statement cannot be verified.
pub async fn fetch_epoch_and_bundle_sequence(
    host: &Host,
    target: &JoinTarget,
) -> Result<(u64, u64), JoinError> {
    Ok(believed(host, target).await?.position)
}

/// Fetches a server's epoch and the key of its audit log.
///
/// # Errors
/// As for [`fetch_epoch_and_bundle_sequence`].
pub async fn fetch_epoch_and_log_key(
    host: &Host,
    target: &JoinTarget,
) -> Result<(u64, String), JoinError> {
    let believed = believed(host, target).await?;
    Ok((believed.position.0, believed.log_vkey))
}

/// Fetches the ID of the cluster that a server claims to belong to. The claim is not authenticated.
pub(super) async fn fetch_claimed_cluster_id(host: &Host, target: &JoinTarget) -> Option<[u8; 16]> {
    let (answer, _) = fetch_statement(host, target).await.ok()?;
    let statement = Statement::decode(answer.statement.as_slice()).ok()?;
    statement.cluster_id.try_into().ok()
}

async fn believed(host: &Host, target: &JoinTarget) -> Result<VerifiedStatement, JoinError> {
    let (answer, nonce) = fetch_statement(host, target).await?;
    believe(target, &answer, &nonce, host.clock.now())
}

/// Returns a server's unverified statement, and the nonce that it must contain.
async fn fetch_statement(
    host: &Host,
    target: &JoinTarget,
) -> Result<(GetStatementResponse, [u8; 32]), JoinError> {
    let tls = unverified_client_config(Arc::clone(&host.clock))?;
    let mut client = AgentClient::new(connection(host, target, tls));
    let nonce = draw_bytes::<32>(&*host.entropy);
    let asked = GetStatementRequest {
        nonce: nonce.to_vec(),
        ..GetStatementRequest::default()
    };
    let answer =
        request_within(target, "the statement request", client.get_statement(asked)).await?;
    Ok((answer, nonce))
}

/// Verifies a statement's signature, nonce, trust domain and age.
fn believe(
    target: &JoinTarget,
    answer: &GetStatementResponse,
    nonce: &[u8],
    now: Timestamp,
) -> Result<VerifiedStatement, JoinError> {
    let signatures = StatementSignatures {
        native: answer.native_signature.clone(),
        alternative: answer.alternative_signature.clone(),
    };
    let certificate = &answer.trust_domain_key_certificate;
    verify_trust_statement(&target.pin, certificate, &answer.statement, &signatures).map_err(
        |cause| JoinError::Statement {
            address: target.address.to_string(),
            cause,
        },
    )?;
    let refused = |reason: String| JoinError::UnexpectedStatement {
        address: target.address.to_string(),
        reason,
    };
    let statement = Statement::decode(answer.statement.as_slice())
        .map_err(|e| refused(format!("it cannot be parsed: {e}")))?;
    if statement.nonce != nonce {
        return Err(refused(
            "it is a response to a different request".to_owned(),
        ));
    }
    if statement.trust_domain != target.trust_domain.as_str() {
        let reason = format!(
            "it is for {}, not {}",
            statement.trust_domain, target.trust_domain
        );
        return Err(refused(reason));
    }
    let made = Timestamp::from_unix_millis(statement.time_ms);
    if now.since(made).max(made.since(now)) > STATEMENT_AGE_MAX {
        return Err(refused(format!(
            "it was signed at {made}, but the local time is {now}: synchronize the clocks"
        )));
    }
    let trust = ClusterAuthorities::from_document(&target.trust_domain, &statement.bundle_document);
    let (trust, _skipped) =
        trust.map_err(|e| refused(format!("its bundle cannot be parsed: {e}")))?;
    Ok(VerifiedStatement {
        trust,
        cluster_id: statement.cluster_id,
        position: (statement.epoch, statement.sequence),
        log_vkey: statement.log_vkey,
    })
}

fn connection(host: &Host, join_target: &JoinTarget, tls: ClientConfig) -> Channel {
    let tls = Arc::new(tls);
    let target = DialTarget::Tcp {
        address: join_target.address.clone(),
        tls: Some(Arc::new(move || Arc::clone(&tls))),
    };
    create_channel(Arc::clone(&host.network), target, ChannelOptions::default())
}

async fn request_within<T>(
    target: &JoinTarget,
    operation: &'static str,
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, JoinError> {
    let late = || Err(tonic::Status::deadline_exceeded("the request timed out"));
    let answer = tokio::time::timeout(REQUEST_TIMEOUT, call)
        .await
        .unwrap_or_else(|_| late());
    answer
        .map(tonic::Response::into_inner)
        .map_err(|status| JoinError::Request {
            address: target.address.to_string(),
            operation,
            status: Box::new(status),
        })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

    use mintmark_identity::authority_key::AuthorityKey;
    use mintmark_identity::entropy::SeededEntropy;
    use mintmark_identity::statement::sign_trust_statement;

    struct TrustDomainKey {
        key: AuthorityKey,
        certificate: Vec<u8>,
    }
    use mintmark_identity::svid::x509::authority::self_signed_authority;
    use mintmark_identity::svid::x509::peer_certificate::{
        UNLIMITED_VALIDITY, prepare_peer_certificate,
    };
    use mintmark_identity::svid::x509::serial::Serial;
    use mintmark_identity::svid::x509::subject::CaSubject;
    use rcgen::{CertificateParams, KeyPair, PublicKeyData as _};

    use super::*;

    const NOW: Timestamp = Timestamp::from_unix_secs(1_800_000_000);

    struct Fixture {
        target: JoinTarget,
        key: TrustDomainKey,
    }

    fn fixture() -> Fixture {
        let trust_domain = TrustDomain::parse("example.org").unwrap();
        let key = AuthorityKey::generate(true).unwrap();
        let (serial, subject) = (Serial::draw(&SeededEntropy::new(1)), CaSubject::default());
        let certificate =
            self_signed_authority(&trust_domain, &key, serial, UNLIMITED_VALIDITY, &subject)
                .unwrap();
        let key = TrustDomainKey { key, certificate };
        let pin = trust_domain_key_pin(&CaCertificate::parse(&key.certificate).unwrap()).unwrap();
        let address = Address::parse("127.0.0.1:8081").unwrap();
        Fixture {
            target: JoinTarget {
                address,
                pin,
                trust_domain,
            },
            key,
        }
    }

    fn answer(key: &TrustDomainKey, change: impl FnOnce(&mut Statement)) -> GetStatementResponse {
        let mut statement = Statement {
            trust_domain: "example.org".into(),
            bundle_document: br#"{"keys":[]}"#.to_vec(),
            time_ms: NOW.unix_millis(),
            nonce: vec![7; 32],
            ..Statement::default()
        };
        change(&mut statement);
        let statement = statement.encode_to_vec();
        let signatures = sign_trust_statement(&key.key, &statement).unwrap();
        GetStatementResponse {
            statement,
            native_signature: signatures.native,
            alternative_signature: signatures.alternative,
            trust_domain_key_certificate: key.certificate.clone(),
        }
    }

    /// Returns the response that admits `spki` as node 2 of a cluster with the trust-domain key `key`.
    fn place(key: &TrustDomainKey, spki: &[u8]) -> JoinResponse {
        let name = PeerName {
            trust_domain: TrustDomain::parse("example.org").unwrap(),
            epoch: 1,
            node_id: 2,
        };
        let issuer = CaCertificate::parse(&key.certificate).unwrap();
        let serial = Serial::draw(&SeededEntropy::new(3));
        let prepared = prepare_peer_certificate(&name, spki, serial, UNLIMITED_VALIDITY, &issuer);
        let peer_certificate = prepared.unwrap().sign(&key.key);
        JoinResponse {
            node_id: 2,
            cluster_id: vec![9; 16],
            trust_domain: "example.org".into(),
            peer_certificate: peer_certificate.unwrap(),
            trust_domain_key_certificate: key.certificate.clone(),
            epoch: 1,
            ..JoinResponse::default()
        }
    }

    #[test]
    fn a_place_counts_only_under_the_pinned_key_and_for_our_own() {
        let (f, other) = (fixture(), fixture_key());
        let own = KeyPair::generate().unwrap();
        let csr = CertificateParams::default()
            .serialize_request(&own)
            .unwrap();
        let csr = csr.der().to_vec();
        let spki = own.subject_public_key_info();
        let check = |answer: &JoinResponse| check_place(&f.target, &[9; 16], &csr, answer, NOW);
        let good = place(&f.key, &spki);
        check(&good).unwrap();
        let foreign = KeyPair::generate().unwrap().subject_public_key_info();
        for (bad, why) in [
            (place(&other, &spki), "another key made it"),
            (
                JoinResponse {
                    trust_domain_key_certificate: f.key.certificate.clone(),
                    ..place(&other, &spki)
                },
                "another key made the certificate",
            ),
            (place(&f.key, &foreign), "another's key"),
            (
                JoinResponse {
                    node_id: 3,
                    ..good.clone()
                },
                "another number",
            ),
            (
                JoinResponse {
                    epoch: 2,
                    ..good.clone()
                },
                "another epoch",
            ),
            (
                JoinResponse {
                    cluster_id: vec![8; 16],
                    ..good.clone()
                },
                "another cluster",
            ),
            (
                JoinResponse {
                    trust_domain: "other.test".into(),
                    ..good.clone()
                },
                "another trust domain",
            ),
        ] {
            let refused = check(&bad).unwrap_err();
            assert!(
                matches!(refused, JoinError::InvalidMembership { .. }),
                "{why}"
            );
        }
    }

    #[test]
    fn a_fresh_statement_of_the_pinned_key_is_believed() {
        let f = fixture();
        assert!(believe(&f.target, &answer(&f.key, |_| {}), &[7; 32], NOW).is_ok());
    }

    #[test]
    fn replayed_foreign_and_stale_statements_are_not() {
        let f = fixture();
        let refuse = |answer: GetStatementResponse, nonce: &[u8], now| {
            believe(&f.target, &answer, nonce, now).unwrap_err()
        };
        refuse(answer(&f.key, |_| {}), &[8; 32], NOW);
        refuse(
            answer(&f.key, |s| s.trust_domain = "other.test".into()),
            &[7; 32],
            NOW,
        );
        let later = NOW.saturating_add(STATEMENT_AGE_MAX + Duration::from_secs(1));
        refuse(answer(&f.key, |_| {}), &[7; 32], later);
        let earlier = NOW.saturating_sub(STATEMENT_AGE_MAX + Duration::from_secs(1));
        refuse(answer(&f.key, |_| {}), &[7; 32], earlier);
        refuse(
            answer(&f.key, |s| s.bundle_document = b"{".to_vec()),
            &[7; 32],
            NOW,
        );
    }

    #[test]
    fn a_statement_by_another_key_or_with_one_bad_signature_is_not() {
        let f = fixture();
        let other = fixture_key();
        assert!(matches!(
            believe(&f.target, &answer(&other, |_| {}), &[7; 32], NOW),
            Err(JoinError::Statement {
                cause: StatementError::KeyPinMismatch { .. },
                ..
            })
        ));
        for half in [true, false] {
            let mut broken = answer(&f.key, |_| {});
            let signature = if half {
                &mut broken.native_signature
            } else {
                &mut broken.alternative_signature
            };
            let last = signature.last_mut().unwrap();
            *last ^= 1;
            assert!(
                believe(&f.target, &broken, &[7; 32], NOW).is_err(),
                "native {half}"
            );
        }
    }

    fn fixture_key() -> TrustDomainKey {
        fixture().key
    }
}
