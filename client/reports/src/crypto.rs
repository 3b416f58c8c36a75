//! Lists the algorithms and keys in use, and renders them as a CycloneDX inventory (CBOM).
//!
//! Keys are read from the cluster's current state. The output contains no secrets, and nothing from which a secret can
//! be derived.

use std::collections::BTreeSet;

use mintmark_client::connect::send_request;
use mintmark_client::failure::{Exit, Failure};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::GetLogInfoRequest;
use mintmark_proto::mintmark::audit::v1::audit_client::AuditClient;
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, AuthorityState, PqMode};
use serde_json::{Value, json};
use tonic::transport::Channel;

use super::facts::{ClusterFacts, ClusterWideFacts};

/// An algorithm as described in CycloneDX.
struct Algorithm {
    name: &'static str,
    primitive: &'static str,
    /// Classical security level in bits.
    classical: u32,
    /// NIST post-quantum security category, or 0 for none.
    quantum: u32,
    functions: &'static [&'static str],
}

const fn algorithm(
    name: &'static str,
    primitive: &'static str,
    classical: u32,
    quantum: u32,
    functions: &'static [&'static str],
) -> Algorithm {
    Algorithm {
        name,
        primitive,
        classical,
        quantum,
        functions,
    }
}

const SIGN: &[&str] = &["keygen", "sign", "verify"];
const ENCRYPT: &[&str] = &["encrypt", "decrypt"];
const ENCAPSULATE: &[&str] = &["keygen", "encapsulate", "decapsulate"];

/// The known algorithms. A report lists only those that the cluster uses.
const ALGORITHMS: &[Algorithm] = &[
    algorithm("ECDSA-P256-SHA256", "signature", 128, 0, SIGN),
    algorithm("Ed25519", "signature", 128, 0, SIGN),
    algorithm("ML-DSA-65", "signature", 192, 3, SIGN),
    algorithm("X25519", "key-agree", 128, 0, &["keygen", "keyderive"]),
    algorithm("ML-KEM-768", "kem", 192, 3, ENCAPSULATE),
    algorithm("AES-256-GCM", "ae", 256, 5, ENCRYPT),
    algorithm("HKDF-SHA256", "kdf", 256, 5, &["keyderive"]),
    algorithm("SHA-256", "hash", 128, 2, &["digest"]),
    algorithm("Argon2id", "kdf", 128, 1, &["keyderive"]),
];

/// A key or protocol that uses algorithms.
#[derive(Debug)]
pub struct KeyUse {
    pub name: String,
    /// A public identifier, never the key itself.
    pub id: String,
    pub purpose: String,
    pub algorithms: Vec<&'static str>,
    /// CycloneDX type: public-key, private-key, secret-key, or protocol for TLS.
    kind: &'static str,
    /// CycloneDX key state.
    pub state: &'static str,
    pub until: Option<String>,
}

/// The keys that a cluster uses.
#[derive(Debug)]
pub struct CryptoInventory {
    pub keys: Vec<KeyUse>,
    trust_domain: String,
}

impl CryptoInventory {
    pub async fn read(channel: &Channel) -> Result<Self, Failure> {
        let facts = ClusterFacts::read(channel).await?;
        let cluster = facts.cluster_wide.ok_or_else(|| {
            let what = "listing the cluster's keys requires a cluster-wide role";
            Failure::new("MM-3011", Exit::Denied, what).with_next_step(
                "ask an operator with the role `auditor`, or run the command on a server",
            )
        })?;
        let mut audit = AuditClient::new(channel.clone());
        let log = send_request("read the log", audit.get_log_info(GetLogInfoRequest {})).await?;
        Ok(Self {
            keys: keys_in_use(&cluster, &log.origin, &log.vkey),
            trust_domain: cluster.status.trust_domain,
        })
    }

    pub fn to_cyclonedx(&self, now: Timestamp) -> Value {
        to_cyclonedx(&self.keys, &self.trust_domain, now)
    }
}

fn signing(is_hybrid: bool) -> Vec<&'static str> {
    let mut algorithms = vec!["ECDSA-P256-SHA256"];
    algorithms.extend(is_hybrid.then_some("ML-DSA-65"));
    algorithms
}

fn key(name: &str, id: String, purpose: &str, algorithms: Vec<&'static str>) -> KeyUse {
    KeyUse {
        name: name.to_owned(),
        id,
        purpose: purpose.to_owned(),
        algorithms,
        kind: "private-key",
        state: "active",
        until: None,
    }
}

fn secret(name: &str, id: String, purpose: &str, algorithms: Vec<&'static str>) -> KeyUse {
    KeyUse {
        kind: "secret-key",
        ..key(name, id, purpose, algorithms)
    }
}

fn keys_in_use(cluster: &ClusterWideFacts, log: &str, vkey: &str) -> Vec<KeyUse> {
    let status = &cluster.status;
    let settings = status.settings.clone().unwrap_or_default();
    let is_hybrid = settings.pq() == PqMode::Hybrid;
    let in_use = cluster.authorities.iter().filter_map(authority);
    let mut keys: Vec<KeyUse> = in_use.collect();
    let pin = hex::encode(&status.trust_domain_key_pin);
    let data_key = format!("version {}", status.data_key_version);
    keys.extend([
        key(
            "trust-domain key",
            pin,
            "signs server certificates and statements to agents",
            signing(true),
        ),
        key(
            "log key",
            key_id(vkey),
            &format!("signs checkpoints of {log}"),
            vec!["Ed25519", "SHA-256"],
        ),
        secret(
            "data key",
            data_key,
            "encrypts the authorities' keys",
            vec!["AES-256-GCM"],
        ),
    ]);
    for member in &status.members {
        let id = format!("server/{}", member.node_id);
        keys.extend([
            key(
                "peer key",
                id.clone(),
                &format!("authenticates {} to other servers", member.name),
                signing(false),
            ),
            key(
                "vault key",
                id.clone(),
                "unwraps the data key",
                vec!["X25519", "ML-KEM-768", "HKDF-SHA256"],
            ),
            // Argon2id is used only for passphrase-derived keys, and only the server knows whether that applies.
            secret(
                "key-encryption key",
                id,
                "encrypts the server's own keys; derived with Argon2id if a passphrase is used",
                vec!["AES-256-GCM", "HKDF-SHA256", "Argon2id"],
            ),
        ]);
    }
    keys.push(key(
        "SVID keys",
        "one for each SVID".to_owned(),
        "authenticate workloads, agents and operators",
        signing(is_hybrid),
    ));
    let exchange = vec![
        "X25519",
        "ML-KEM-768",
        "AES-256-GCM",
        "SHA-256",
        "ECDSA-P256-SHA256",
    ];
    keys.push(KeyUse {
        kind: "protocol",
        ..key(
            "TLS",
            "1.3".to_owned(),
            "protects all network connections",
            exchange,
        )
    });
    keys
}

/// Extracts the key ID from a C2SP verifier key.
fn key_id(vkey: &str) -> String {
    vkey.split('+').nth(1).unwrap_or_default().to_owned()
}

fn authority(authority: &Authority) -> Option<KeyUse> {
    let state = match authority.state() {
        AuthorityState::Prepared | AuthorityState::Published => "pre-activation",
        AuthorityState::Active if !authority.tainted => "active",
        AuthorityState::Active | AuthorityState::Old if authority.tainted => "compromised",
        AuthorityState::Old => "deactivated",
        _ => return None,
    };
    let purpose = match authority.kind() {
        AuthorityKind::X509 => "signs X.509-SVIDs",
        AuthorityKind::Jwt => "signs JWT-SVIDs",
        _ => "signs",
    };
    Some(KeyUse {
        name: "authority".to_owned(),
        id: authority.id.clone(),
        purpose: purpose.to_owned(),
        algorithms: signing(authority.hybrid),
        kind: "private-key",
        state,
        until: Some(Timestamp::from_unix_millis(authority.not_after_ms).to_string()),
    })
}

fn algorithm_ref(name: &str) -> String {
    format!("algorithm/{name}")
}

/// Renders the inventory as CycloneDX 1.6.
fn to_cyclonedx(keys: &[KeyUse], trust_domain: &str, now: Timestamp) -> Value {
    let used: BTreeSet<&str> = keys
        .iter()
        .flat_map(|key| key.algorithms.iter().copied())
        .collect();
    let algorithms = ALGORITHMS.iter().filter(|one| used.contains(one.name));
    let algorithms = algorithms.map(|one| {
        json!({
            "type": "cryptographic-asset",
            "bom-ref": algorithm_ref(one.name),
            "name": one.name,
            "cryptoProperties": {
                "assetType": "algorithm",
                "algorithmProperties": {
                    "primitive": one.primitive,
                    "executionEnvironment": "software-plain-ram",
                    "cryptoFunctions": one.functions,
                    "classicalSecurityLevel": one.classical,
                    "nistQuantumSecurityLevel": one.quantum,
                },
            },
        })
    });
    let assets = keys.iter().map(|key| {
        json!({
            "type": "cryptographic-asset",
            "bom-ref": key.reference(),
            "name": key.name,
            "description": key.purpose,
            "cryptoProperties": key.properties(),
        })
    });
    let dependencies = keys.iter().map(|key| {
        let used: Vec<String> = key
            .algorithms
            .iter()
            .map(|one| algorithm_ref(one))
            .collect();
        json!({"ref": key.reference(), "dependsOn": used})
    });
    json!({
        "$schema": "http://cyclonedx.org/schema/bom-1.6.schema.json",
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {
            "timestamp": now.to_string(),
            "component": {
                "type": "application",
                "bom-ref": "cluster",
                "name": format!("Mintmark cluster of {trust_domain}"),
                "version": env!("CARGO_PKG_VERSION"),
            },
        },
        "components": algorithms.chain(assets).collect::<Vec<_>>(),
        "dependencies": dependencies.collect::<Vec<_>>(),
    })
}

impl KeyUse {
    fn reference(&self) -> String {
        format!("{}/{}", self.name, self.id)
    }

    fn properties(&self) -> Value {
        if self.kind == "protocol" {
            return json!({
                "assetType": "protocol",
                "protocolProperties": {"type": "tls", "version": self.id},
            });
        }
        let mut material = json!({"type": self.kind, "id": self.id, "state": self.state});
        if let (Some(fields), [first, ..]) = (material.as_object_mut(), self.algorithms.as_slice())
        {
            fields.insert("algorithmRef".to_owned(), algorithm_ref(first).into());
            if let Some(until) = &self.until {
                fields.insert("expirationDate".to_owned(), until.clone().into());
            }
        }
        json!({
            "assetType": "related-crypto-material",
            "relatedCryptoMaterialProperties": material,
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

    use mintmark_proto::mintmark::cluster::v1::Member;

    use super::*;

    #[test]
    fn every_reference_leads_to_a_component_and_names_are_unique() {
        let mut cluster = ClusterWideFacts::default();
        cluster.status.members = vec![
            Member::default(),
            Member {
                node_id: 2,
                ..Member::default()
            },
        ];
        let states = [AuthorityState::Active, AuthorityState::Revoked];
        cluster.authorities = states
            .into_iter()
            .enumerate()
            .map(|(number, state)| Authority {
                id: format!("a{number}"),
                state: state.into(),
                hybrid: true,
                ..Authority::default()
            })
            .collect();
        let keys = keys_in_use(
            &cluster,
            "example.org/audit/1",
            "example.org/audit/1+1234abcd+AW9k",
        );
        let log = keys.iter().find(|key| key.name == "log key").unwrap();
        assert_eq!(log.id, "1234abcd");
        assert_eq!(keys.iter().filter(|key| key.name == "authority").count(), 1);
        let bom = to_cyclonedx(&keys, "example.org", Timestamp::from_unix_secs(0));
        let components = bom["components"].as_array().unwrap();
        let names: BTreeSet<&str> = components
            .iter()
            .map(|one| one["bom-ref"].as_str().unwrap())
            .collect();
        assert_eq!(names.len(), components.len());
        for dependency in bom["dependencies"].as_array().unwrap() {
            let used = dependency["dependsOn"].as_array().unwrap();
            assert!(!used.is_empty());
            for one in used.iter().chain([&dependency["ref"]]) {
                assert!(names.contains(one.as_str().unwrap()), "{one}");
            }
        }
    }
}
