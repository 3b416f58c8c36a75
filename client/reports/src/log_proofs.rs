//! Fetches inclusion proofs for reports, in a way that also works for callers with scoped roles.
//!
//! Each proof is verified here in the same way as the report's reader will verify it.

use std::collections::BTreeMap;
use std::time::Duration;

use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_proto::code;
use mintmark_proto::mintmark::audit::v1 as audit;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::audit::v1::audit_client::AuditClient;
use mintmark_proto::mintmark::compliance::v1::RecordReportRequest;
use mintmark_proto::mintmark::compliance::v1::compliance_client::ComplianceClient;
use mintmark_tlog::note::{NoteVerifier, SignedNote};
use mintmark_tlog::offline::OfflineProof;
use mintmark_tlog::{Checkpoint, Hash, leaf_hash};
use mintmark_verifier::leaf::logged_bytes;
use sha2::{Digest as _, Sha256};
use tonic::transport::Channel;

use super::document::SampleLeaf;

/// How many times to poll for a checkpoint. The log is signed about once a second.
const TRIES: u32 = 60;
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Requests proofs from a server.
#[derive(Debug)]
pub struct LogProver {
    audit: AuditClient<Channel>,
    compliance: ComplianceClient<Channel>,
    verifier: NoteVerifier,
    vkey: String,
    /// The latest checkpoint, with only the log's own signature.
    note: String,
    signed: Checkpoint,
}

impl LogProver {
    pub async fn connect(channel: &Channel) -> Result<Self, Failure> {
        let mut audit = AuditClient::new(channel.clone());
        let info = send_request(
            "read the log",
            audit.get_log_info(audit::GetLogInfoRequest {}),
        );
        let info = info.await?;
        let verifier = NoteVerifier::parse(&info.vkey).map_err(|error| {
            let what = "the audit log's public key is malformed";
            Failure::new(code::LOG_KEY_UNREADABLE, what).with_cause(&error)
        })?;
        let (note, signed) = last_checkpoint(&mut audit, &verifier).await?;
        Ok(Self {
            audit,
            compliance: ComplianceClient::new(channel.clone()),
            verifier,
            vkey: info.vkey,
            note,
            signed,
        })
    }

    pub fn origin(&self) -> &str {
        self.verifier.name()
    }

    pub fn vkey(&self) -> &str {
        &self.vkey
    }

    pub fn checkpoint(&self) -> &str {
        &self.note
    }

    /// Obtains a proof for each distinct leaf, in log order.
    pub async fn prove<'a>(
        &mut self,
        leaves: impl Iterator<Item = &'a Leaf>,
    ) -> Result<Vec<SampleLeaf>, Failure> {
        let leaves: BTreeMap<u64, &Leaf> = leaves.map(|leaf| (leaf.index, leaf)).collect();
        if let Some(last) = leaves.keys().next_back() {
            self.wait_until_signed(*last).await?;
        }
        let mut proved = Vec::new();
        for (index, leaf) in leaves {
            let proof = self.prove_leaf(index, logged_bytes(leaf)).await?;
            proved.push(SampleLeaf::new(leaf, &proof.hashes));
        }
        Ok(proved)
    }

    /// Records a report's hash in the log and returns the inclusion proof.
    pub async fn record_report(
        &mut self,
        kind: &str,
        content: &str,
    ) -> Result<OfflineProof, Failure> {
        let request = RecordReportRequest {
            kind: kind.to_owned(),
            sha256: Sha256::digest(content).to_vec(),
        };
        let recorded = self.compliance.record_report(request);
        let recorded = send_request("record the report in the log", recorded).await?;
        self.wait_until_signed(recorded.leaf_index).await?;
        self.prove_leaf(recorded.leaf_index, recorded.leaf).await
    }

    async fn wait_until_signed(&mut self, index: u64) -> Result<(), Failure> {
        for _ in 0..TRIES {
            if self.signed.size > index {
                return Ok(());
            }
            tokio::time::sleep(RETRY_DELAY).await;
            (self.note, self.signed) = last_checkpoint(&mut self.audit, &self.verifier).await?;
        }
        let what = format!("no signed checkpoint includes audit event {index} yet");
        Err(Failure::new(code::RPC_UNAVAILABLE, what)
            .with_next_step("run `mintmark doctor` on a server, then repeat the command"))
    }

    async fn prove_leaf(&mut self, index: u64, leaf: Vec<u8>) -> Result<OfflineProof, Failure> {
        let request = audit::GetInclusionProofRequest {
            leaf_index: index,
            tree_size: self.signed.size,
        };
        let proof = send_request("prove a leaf", self.audit.get_inclusion_proof(request)).await?;
        let hashes = proof
            .hashes
            .iter()
            .map(|hash| Hash::try_from(hash.as_slice()));
        let proof = OfflineProof {
            index,
            hashes: hashes.collect::<Result<_, _>>().unwrap_or_default(),
            checkpoint: self.note.clone(),
            extra: leaf,
        };
        let verified = proof.verify(&leaf_hash(&proof.extra), &self.verifier);
        verified.map_err(|error| {
            let what = format!("the inclusion proof of audit event {index} is invalid");
            Failure::new(code::LOG_INVALID, what).with_cause(&error)
        })?;
        Ok(proof)
    }
}

async fn last_checkpoint(
    audit: &mut AuditClient<Channel>,
    verifier: &NoteVerifier,
) -> Result<(String, Checkpoint), Failure> {
    let request = audit.get_checkpoint(audit::GetCheckpointRequest {});
    let note = send_request("get the checkpoint", request).await?.note;
    let note = own_signature_only(&note, verifier);
    let signed = Checkpoint::open(&note, verifier).map_err(|error| {
        let what = "the audit log's checkpoint does not verify";
        Failure::new(code::LOG_INVALID, what).with_cause(&error)
    })?;
    Ok((note, signed))
}

/// Strips witness cosignatures. Report verification ignores them, so they could be altered undetected.
fn own_signature_only(note: &str, verifier: &NoteVerifier) -> String {
    let parsed = SignedNote::parse(note).ok();
    let own = parsed
        .and_then(|note| note.filter_signatures(|line| verifier.matches_name_and_key_id(line)));
    own.map_or_else(|| note.to_owned(), |own| own.to_string())
}
