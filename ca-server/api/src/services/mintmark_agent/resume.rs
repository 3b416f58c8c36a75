//! Lets an agent with an expired SVID resume by proving possession of its last accepted key.
//!
//! A nonce is single-use, is bound to one agent and to the TLS session that requested it, and expires after
//! `NONCE_LIFE`. The proof is a signature over the nonce, session and CSR together, so none of them can be replayed
//! elsewhere. `apply()` checks that the key is the agent's last accepted key.

use std::collections::BTreeMap;
use std::time::Duration;

use mintmark_access::{Caller, Permit};
use mintmark_identity::entropy::draw_bytes;
use mintmark_identity::key_manager::verify_signature;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::VerifiedCsr;
use mintmark_proto::mintmark::agent::v1::ResumeRequest;
use mintmark_proto::mintmark::raft::v1::{RecordResume, Refusal, command};
use mintmark_proto::urgency::Urgency;
use mintmark_runtime::boot_instant::BootInstant;
use mintmark_runtime::host::Host;
use mintmark_runtime::metrics::svids::SvidKind;
use mintmark_signer::issuance::release::SignedX509;
use mintmark_state::State;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use super::MintmarkAgentService;
use crate::request::audit_subject_if_agent_known;
use crate::request::error::ApiError;
use crate::request::unrecorded_agent_svid::UnrecordedAgentSvid;

/// Domain separator for the proof's signature.
pub const RESUME_SIGNATURE_CONTEXT: &[u8] = b"mintmark-resume-v1\0";
/// How long a nonce can be used.
const NONCE_LIFE: Duration = Duration::from_secs(30);
/// Maximum outstanding nonces. The oldest is evicted first.
const NONCES_MAX: usize = 10_000;
const NONCE_BYTES: usize = 32;
/// Maximum size of an agent's public key. An ML-DSA-65 key has 1,974 bytes.
const SPKI_MAX: usize = 2048;

/// Outstanding nonces of this server.
#[derive(Debug, Default)]
pub struct ResumeNonces(Mutex<BTreeMap<[u8; NONCE_BYTES], OutstandingNonce>>);

#[derive(Debug)]
struct OutstandingNonce {
    agent: SpiffeId,
    tls_exporter: [u8; 32],
    made_at: BootInstant,
}

impl ResumeNonces {
    /// Issues a nonce for `agent`, bound to the TLS session of `tls_exporter`.
    pub fn issue(&self, agent: SpiffeId, tls_exporter: [u8; 32], host: &Host) -> Vec<u8> {
        let nonce = draw_bytes::<NONCE_BYTES>(&*host.entropy);
        let made_at = BootInstant::now(&*host.clock);
        let mut nonces = self.0.lock();
        nonces.retain(|_, nonce| made_at.since(nonce.made_at) < NONCE_LIFE);
        if nonces.len() >= NONCES_MAX {
            let oldest = nonces.iter().min_by_key(|(_, nonce)| nonce.made_at);
            if let Some(oldest) = oldest.map(|(nonce, _)| *nonce) {
                nonces.remove(&oldest);
            }
        }
        nonces.insert(
            nonce,
            OutstandingNonce {
                agent,
                tls_exporter,
                made_at,
            },
        );
        nonce.to_vec()
    }

    /// Consumes a nonce, whether or not it matches.
    fn take(
        &self,
        nonce: &[u8],
        agent: &SpiffeId,
        tls_exporter: &[u8; 32],
        now: BootInstant,
    ) -> Result<(), ApiError> {
        let nonce: [u8; NONCE_BYTES] =
            nonce.try_into().map_err(|_| ApiError::InvalidResumeNonce)?;
        let mut nonces = self.0.lock();
        let found = nonces.remove(&nonce).ok_or(ApiError::InvalidResumeNonce)?;
        let fits = found.agent == *agent
            && found.tls_exporter == *tls_exporter
            && now.since(found.made_at) < NONCE_LIFE;
        if fits {
            Ok(())
        } else {
            Err(ApiError::InvalidResumeNonce)
        }
    }
}

/// Builds the message that the agent signs with its last key.
#[must_use]
pub fn resume_proof_message(tls_exporter: &[u8; 32], nonce: &[u8], csr: &[u8]) -> Vec<u8> {
    let csr_hash: [u8; 32] = Sha256::digest(csr).into();
    [RESUME_SIGNATURE_CONTEXT, tls_exporter, nonce, &csr_hash].concat()
}

impl MintmarkAgentService {
    /// Parses an agent's SPIFFE ID.
    ///
    /// # Errors
    /// Fails if `text` is not an agent ID in our trust domain.
    pub(super) fn parse_agent_id(&self, text: &str) -> Result<SpiffeId, ApiError> {
        let id = SpiffeId::parse(text).map_err(|error| ApiError::invalid("agent_id", error))?;
        self.guard.check_agent_in_trust_domain("agent_id", id)
    }

    /// Verifies the proof, records the resumption and issues the agent's SVID.
    ///
    /// # Errors
    /// Fails without changing anything if a check fails.
    pub(in crate::services) async fn resume_agent(
        &self,
        caller: &Caller,
        permit: Permit,
        tls_exporter: Option<[u8; 32]>,
        request: &ResumeRequest,
    ) -> Result<SignedX509, ApiError> {
        let tls_exporter = tls_exporter.ok_or(ApiError::InvalidResumeProof(
            "the connection has no TLS session".into(),
        ))?;
        let agent = self.parse_agent_id(&request.agent_id)?;
        self.check_may_renew_without_attesting(&agent)?;
        let slot = self
            .guard
            .admission
            .admit_enrolment(caller, Urgency::Normal)
            .await?;
        let now = BootInstant::now(&*self.guard.host.clock);
        self.nonces
            .take(&request.nonce, &agent, &tls_exporter, now)?;
        if request.public_key_spki.len() > SPKI_MAX {
            return Err(ApiError::TooLarge {
                item_name: "public_key_spki",
                limit: SPKI_MAX,
            });
        }
        let csr = VerifiedCsr::verify(&request.csr).map_err(ApiError::Csr)?;
        let message = resume_proof_message(&tls_exporter, &request.nonce, &request.csr);
        verify_signature(&request.public_key_spki, &message, &request.signature)
            .map_err(|_| ApiError::InvalidResumeProof("the signature does not verify".into()))?;
        slot.release_after_yield().await;
        let keys = [request.public_key_spki.as_slice(), csr.public_key_spki()];
        self.guard.check_resume_keys(caller, &agent, keys).await?;
        let proven: [u8; 32] = Sha256::digest(&request.public_key_spki).into();
        let next = csr.spki_sha256();
        let body = command::Body::RecordResume(RecordResume {
            agent_id: agent.to_string(),
            key_spki_sha256: proven.to_vec(),
            new_key_spki_sha256: if next == proven {
                Vec::new()
            } else {
                next.to_vec()
            },
        });
        let record = async || {
            let recorded = self.guard.propose_for_anonymous(
                caller,
                body.clone(),
                audit_subject_if_agent_known(&agent),
            );
            recorded.await.map_err(of_resume)
        };
        if let Err(refused) = record().await {
            let (chain, spki) = (&request.last_chain, &request.public_key_spki);
            let vouched = self
                .guard
                .authorities_to_readmit(request.known_statement.as_ref());
            let lost = |state: &State| {
                UnrecordedAgentSvid::from_chain(chain, spki, &vouched.authorities, state)
            };
            let lost = self.guard.consensus.read(lost);
            let was_own_key = lost.as_ref().is_some_and(|svid| svid.is_for(&agent));
            let is_back = match lost {
                Some(lost) => self.guard.readmit_agent(lost).await?,
                None => false,
            };
            if !is_back {
                if was_own_key && matches!(refused, ApiError::InvalidResumeProof(_)) {
                    self.push_streams.record_superseded_key(&agent);
                }
                return Err(self.guard.error_for_possibly_lost_agent(&agent, refused));
            }
            record().await?;
        }
        self.push_streams.record_resumption(&agent);
        let asked = self
            .svid_requests
            .issue_first_agent_svid(permit, agent, csr);
        self.guard.record_issuance(SvidKind::X509, asked).await
    }
}

/// Reports the state's `NotAuthorized` as a resumption error, since no entry is involved.
fn of_resume(error: ApiError) -> ApiError {
    match error {
        ApiError::Refused {
            kind: Refusal::NotAuthorized,
            detail,
        } => ApiError::InvalidResumeProof(detail.into()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use std::sync::Arc;

    use mintmark_identity::clock::{ManualClock, Timestamp};
    use mintmark_runtime::testing::MemoryHost;

    use super::*;

    fn agent(name: &str) -> SpiffeId {
        SpiffeId::parse(&format!(
            "spiffe://example.org/spire/agent/join_token/{name}"
        ))
        .unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_nonce_serves_once_one_agent_one_session_and_not_for_long() {
        let (nonces, clock) = (ResumeNonces::default(), Arc::new(ManualClock::default()));
        let host = Host {
            clock: clock.clone(),
            ..MemoryHost::new(Timestamp::UNIX_EPOCH, 1).host()
        };
        let make = || nonces.issue(agent("a"), [1; 32], &host);
        let serves = |nonce: &[u8], name: &str, session: u8| {
            let now = BootInstant::now(&*host.clock);
            nonces
                .take(nonce, &agent(name), &[session; 32], now)
                .is_ok()
        };
        let nonce = make();
        assert!(serves(&nonce, "a", 1));
        assert!(!serves(&nonce, "a", 1), "used");
        assert!(!serves(&make(), "b", 1), "another agent");
        assert!(!serves(&make(), "a", 2), "another session");
        let late = make();
        tokio::time::advance(NONCE_LIFE).await;
        assert!(!serves(&late, "a", 1), "late");
        let late = make();
        clock.sleep(NONCE_LIFE);
        assert!(!serves(&late, "a", 1), "the machine slept");
        assert!(!serves(b"short", "a", 1));
    }

    #[tokio::test(start_paused = true)]
    async fn outstanding_nonces_are_bounded() {
        let nonces = ResumeNonces::default();
        let host = MemoryHost::new(Timestamp::UNIX_EPOCH, 1).host();
        for _ in 0..NONCES_MAX + 5 {
            nonces.issue(agent("a"), [1; 32], &host);
        }
        assert_eq!(nonces.0.lock().len(), NONCES_MAX);
    }
}
