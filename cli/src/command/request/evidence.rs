//! Exports a request's approvals to a file that can be verified without the cluster.
//!
//! Signatures are verified over a hash computed from the file's own contents, and the audit log binds each key to its
//! operator. Changing any byte fails verification, and only the log's public key has to be trusted.

use std::path::Path;

use mintmark_cli_common::context::Context;
use mintmark_cli_common::record;
use mintmark_client::approvals::get_request;
use mintmark_client::failure::Failure;
use mintmark_client::notice::{print_note, to_one_line};
use mintmark_governance::approval::{
    ActionStatement, RequestId, logged_key_and_signature, verify_approval,
};
use mintmark_governance::webauthn::Assertion;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::code;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_records::request_text::describe_request;
use mintmark_tlog::leaf_hash;
use mintmark_tlog::note::NoteVerifier;
use mintmark_tlog::offline::OfflineProof;
use mintmark_verifier::prove::prove_leaf;
use prost::Message as _;
use serde::{Deserialize, Serialize};

use super::description::words;

/// The format that this build writes and reads.
const FORMAT: &str = "mintmark-approval/1";

/// An exported request.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ExportedRequest {
    format: String,
    trust_domain: String,
    cluster_id: String,
    epoch: u64,
    request: String,
    requester: String,
    reason: String,
    expires_at_ms: i64,
    /// The encoded command.
    action: String,
    /// The encoded before-and-after diff. Empty for requests that were opened before format 7.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    changes: String,
    approvals: Vec<ExportedApproval>,
    /// Public key of the audit log. Compare it with the key obtained from the cluster's operators.
    log_key: String,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ExportedApproval {
    operator: String,
    public_key: String,
    signature: String,
    /// The data that an authenticator signed, if one was used.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    authenticator_data: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    client_data: String,
    /// A C2SP tlog-proof that the approval is in the log.
    proof: String,
}

pub async fn export(id: &str, context: &Context) -> Result<(), Failure> {
    let found = get_request(id, context).await?;
    let (request, cluster) = (
        found.request.unwrap_or_default(),
        found.context.unwrap_or_default(),
    );
    words(&request)?;
    let (mut approvals, mut log_key) = (Vec::new(), String::new());
    let channel = context.args.connect_server(&context.host).await?;
    for approval in &request.approvals {
        let (proof, verifier) = prove_leaf(approval.leaf_index, &channel).await?;
        log_key = verifier.to_string();
        approvals.push(ExportedApproval {
            operator: approval.operator.clone(),
            public_key: hex::encode(&approval.public_key),
            signature: hex::encode(&approval.signature),
            authenticator_data: hex::encode(&approval.authenticator_data),
            client_data: hex::encode(&approval.client_data),
            proof: proof.to_string(),
        });
    }
    if approvals.is_empty() {
        let what = format!("request {id} has no approvals");
        return Err(Failure::new(code::NO_APPROVAL, what));
    }
    let exported = ExportedRequest {
        format: FORMAT.to_owned(),
        trust_domain: cluster.trust_domain,
        cluster_id: hex::encode(cluster.cluster_id),
        epoch: request.epoch,
        request: request.id,
        requester: request.requester,
        reason: request.reason,
        expires_at_ms: request.expires_at_ms,
        action: hex::encode(request.action),
        changes: hex::encode(request.changes),
        approvals,
        log_key,
    };
    let text = serde_json::to_string_pretty(&exported).map_err(|e| {
        Failure::new(code::ENCODING_FAILED, "cannot write the request").with_cause(&e)
    })?;
    context.output.print_raw(&(text + "\n"))
}

pub fn verify(file: &Path, vkey: Option<&str>, context: &Context) -> Result<(), Failure> {
    let text = context.read_text(file)?;
    let altered = |why: String| {
        let what = format!("{} is not an unmodified approval export", file.display());
        Failure::new(code::APPROVAL_INVALID, what).with_reason(why)
    };
    let exported: ExportedRequest =
        serde_json::from_str(&text).map_err(|error| altered(error.to_string()))?;
    // Reject non-canonical encodings, but ignore line endings, which may change when the file is sent by email.
    let written = serde_json::to_string_pretty(&exported);
    if !written.is_ok_and(|written| written.lines().eq(text.lines())) {
        return Err(altered("its text was reformatted or edited".to_owned()));
    }
    let verified = exported.verify(vkey).map_err(altered)?;
    context.output.print_record(&record! {
        "valid": true => label("valid"), text("yes");
        "request": exported.request;
        "action": verified.action => label("action");
        _: exported.requester => label("asked by");
        "approved_by": verified.approved_by => label("approved by");
        _: exported.trust_domain => label("trust domain");
        "log_key": verified.log_key => label("log");
    })?;
    if vkey.is_none() {
        print_note(
            "The log's public key came from the file itself. Compare it with the key that the cluster's \
             operators publish, or pass that key with --vkey",
        );
    }
    Ok(())
}

#[derive(Debug)]
struct VerifiedRequest {
    action: Vec<String>,
    approved_by: Vec<String>,
    log_key: String,
}

impl ExportedRequest {
    fn verify(&self, vkey: Option<&str>) -> Result<VerifiedRequest, String> {
        if self.format != FORMAT {
            return Err(format!("its format is {}", self.format));
        }
        let log_key = vkey.map_or(self.log_key.as_str(), str::trim);
        let verifier = NoteVerifier::parse(log_key);
        let verifier = verifier.map_err(|error| format!("invalid log key: {error}"))?;
        if verifier.to_string() != self.log_key {
            return Err("it specifies a different log key".to_owned());
        }
        let (cluster_id, action) = (decode_hex(&self.cluster_id)?, decode_hex(&self.action)?);
        let changes = decode_hex(&self.changes)?;
        let request = self.request.parse::<RequestId>();
        let statement = ActionStatement {
            trust_domain: &self.trust_domain,
            cluster_id: &cluster_id,
            epoch: self.epoch,
            request: request.map_err(|error| error.to_string())?,
            requester: &self.requester,
            reason: &self.reason,
            expires_at: Timestamp::from_unix_millis(self.expires_at_ms),
            action: &action,
            changes: &changes,
        };
        let words = describe_request(&action, &changes);
        let words = words.ok_or("this version does not support the action")?;
        let words = words.iter().map(|line| to_one_line(line)).collect();
        let action = statement.sha256();
        let mut approved_by = Vec::new();
        for approval in &self.approvals {
            let key = decode_hex(&approval.public_key)?;
            let signature = decode_hex(&approval.signature)?;
            approval.verify_signature(&key, &action, &signature)?;
            let leaf = approval.leaf(&verifier)?;
            let change = leaf.approval.unwrap_or_default();
            let is_of_log = leaf.actor == approval.operator
                && change.action_sha256 == action
                && [change.public_key, change.signature]
                    == logged_key_and_signature(&key, &signature);
            if !is_of_log || approved_by.contains(&approval.operator) {
                return Err(format!(
                    "the log contains a different approval from {}",
                    approval.operator
                ));
            }
            approved_by.push(approval.operator.clone());
        }
        if approved_by.is_empty() {
            return Err("it has no approvals".to_owned());
        }
        Ok(VerifiedRequest {
            action: words,
            approved_by,
            log_key: log_key.to_owned(),
        })
    }
}

/// Decodes lowercase hexadecimal only, so that the encoding is canonical.
fn decode_hex(text: &str) -> Result<Vec<u8>, String> {
    if text.bytes().any(|digit| digit.is_ascii_uppercase()) {
        return Err("hexadecimal digits must be lowercase".to_owned());
    }
    hex::decode(text).map_err(|error| error.to_string())
}

impl ExportedApproval {
    /// Verifies the signature over the action. This is either a direct signature or a WebAuthn assertion, which also
    /// covers the client data.
    fn verify_signature(
        &self,
        key: &[u8],
        action: &[u8; 32],
        signature: &[u8],
    ) -> Result<(), String> {
        let wrong = |error: &dyn std::error::Error| format!("{}: {error}", self.operator);
        if self.client_data.is_empty() && self.authenticator_data.is_empty() {
            return verify_approval(key, action, signature).map_err(|e| wrong(&e));
        }
        let assertion = Assertion {
            authenticator_data: &decode_hex(&self.authenticator_data)?,
            client_data: &decode_hex(&self.client_data)?,
            signature,
        };
        let verified = assertion.verify(key, action);
        verified.map(drop).map_err(|e| wrong(&e))
    }

    /// Verifies the proof and returns the leaf that binds the key to its operator.
    fn leaf(&self, verifier: &NoteVerifier) -> Result<Leaf, String> {
        let proof = self.proof.replace("\r\n", "\n").parse::<OfflineProof>();
        let proof = proof.map_err(|error| format!("cannot parse the proof: {error}"))?;
        let verified = proof.verify(&leaf_hash(&proof.extra), verifier);
        verified.map_err(|error| format!("the approval is not in the log: {error}"))?;
        Leaf::decode(&*proof.extra).map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FROM_RELEASE_0_3: &str = include_str!("evidence/release-0.3.json");

    #[test]
    fn evidence_from_release_0_3_verifies_and_takes_no_diff() {
        let mut exported: ExportedRequest = serde_json::from_str(FROM_RELEASE_0_3).unwrap();
        let written = serde_json::to_string_pretty(&exported).unwrap();
        assert!(written.lines().eq(FROM_RELEASE_0_3.lines()));
        let action = exported.verify(None).unwrap().action;
        assert!(action.contains(&"  dns_names = vault.example.org".to_owned()));
        // This is a valid list of one empty change, which no approver signed.
        exported.changes = "0a00".to_owned();
        assert!(exported.verify(None).unwrap_err().contains("signature"));
    }
}
