//! Lists the keys in use with their algorithms, and renders them as a CycloneDX inventory (CBOM).
//!
//! The algorithm of each CA and JWT key is read from its public key. The output contains no secrets, and nothing from
//! which a secret can be derived.

mod algorithm;
mod migration;

use std::collections::BTreeMap;

use mintmark_client::BoxFuture;
use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::x509::subject::format_distinguished_name;
use mintmark_identity::svid::x509::{CaCertificate, Certificate};
use mintmark_proto::code;
use mintmark_proto::mintmark::audit::v1::GetLogInfoRequest;
use mintmark_proto::mintmark::audit::v1::audit_client::AuditClient;
use mintmark_proto::mintmark::cluster::v1::Member;
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, AuthorityState};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tonic::transport::Channel;

use self::algorithm::*;
use self::migration::{ChannelStatus, SvidHolders, assess, has_ml_dsa_root};
use super::assessment::DEVELOPMENT_WARNING;
use super::facts::{ClusterFacts, ClusterWideFacts};

/// Caveats printed with the inventory, about keys and algorithms that the servers do not report.
const LIMITS: [&str; 4] = [
    "A post-quantum entry also depends on the servers, on its agents and their attestation, and on its workloads' key exchange. Only the last backup is assessed.",
    "Argon2id and scrypt are used only where a passphrase protects a key. Key services do not report their wrapping algorithm.",
    "TLS lists the algorithms that Mintmark components negotiate with each other. Other clients can also negotiate AES-128-GCM, ChaCha20-Poly1305 and classical key exchange. Outbound connections use TLS 1.2 if a process lists the host in MINTMARK_TLS12_HOSTS.",
    "Not listed: keys in CSRs from other clients, and the keys of federation partners, identity providers, witnesses and node attestors.",
];

/// A key or protocol that uses algorithms.
#[derive(Debug)]
pub struct KeyUse {
    pub name: String,
    /// A public identifier, never the key itself.
    pub id: String,
    pub purpose: String,
    algorithms: Vec<Algorithm>,
    /// CycloneDX type: public-key, private-key, secret-key, key, or protocol for TLS.
    kind: &'static str,
    /// CycloneDX key state.
    pub state: &'static str,
    pub until: Option<String>,
    /// Whether the private key may be outside Mintmark, for example in an HSM.
    is_external: bool,
}

/// The keys that a cluster uses.
#[derive(Debug)]
pub struct CryptoInventory {
    pub keys: Vec<KeyUse>,
    pub channels: Vec<ChannelStatus>,
    /// Caveats that readers of the inventory need to be aware of.
    pub notes: Vec<&'static str>,
    trust_domain: String,
}

impl CryptoInventory {
    pub fn read(channel: &Channel) -> BoxFuture<'_, Result<Self, Failure>> {
        Box::pin(async move {
            let facts = ClusterFacts::read(channel).await?;
            let cluster = facts.cluster_wide.ok_or_else(|| {
                let what = "listing the cluster's keys requires a cluster-wide role";
                Failure::new(code::RPC_DENIED, what).with_next_step(
                    "ask an operator with the role `auditor`, or run the command on a server",
                )
            })?;
            let mut audit = AuditClient::new(channel.clone());
            let log =
                send_request("read the log", audit.get_log_info(GetLogInfoRequest {})).await?;
            let holders = SvidHolders::read(channel).await?;
            let development = cluster.settings().development;
            let development = development.then_some(DEVELOPMENT_WARNING);
            Ok(Self {
                notes: development.into_iter().chain(LIMITS).collect(),
                keys: keys_in_use(&cluster, &holders, &log.origin, &log.vkey),
                channels: assess(&cluster, &holders),
                trust_domain: cluster.status.trust_domain,
            })
        })
    }

    pub fn to_cyclonedx(&self, now: Timestamp) -> Value {
        to_cyclonedx(
            &self.keys,
            &self.channels,
            &self.notes,
            &self.trust_domain,
            now,
        )
    }
}

fn signing(native: Algorithm, is_hybrid: bool) -> Vec<Algorithm> {
    let mut algorithms = vec![native];
    algorithms.extend(is_hybrid.then_some(ML_DSA_65));
    algorithms
}

fn key(name: &str, id: String, purpose: &str, algorithms: Vec<Algorithm>) -> KeyUse {
    KeyUse {
        name: name.to_owned(),
        id,
        purpose: purpose.to_owned(),
        algorithms,
        kind: "private-key",
        state: "active",
        until: None,
        is_external: false,
    }
}

fn secret(name: &str, id: String, purpose: &str, algorithms: Vec<Algorithm>) -> KeyUse {
    KeyUse {
        kind: "secret-key",
        ..key(name, id, purpose, algorithms)
    }
}

fn keys_in_use(
    cluster: &ClusterWideFacts,
    holders: &SvidHolders,
    log: &str,
    vkey: &str,
) -> Vec<KeyUse> {
    let status = &cluster.status;
    let authorities = cluster.authorities.iter();
    let authorities = authorities.chain(&cluster.imported_authorities);
    let mut keys: Vec<KeyUse> = authorities.filter_map(authority).collect();
    keys.extend(cluster.authorities.iter().filter_map(ml_dsa_root));
    keys.extend(upstream_keys(&cluster.authorities));
    keys.extend([
        key(
            "trust-domain key",
            hex::encode(&status.trust_domain_key_pin),
            "signs server certificates and statements to agents",
            signing(ECDSA_P256, true),
        ),
        key(
            "log key",
            key_id(vkey),
            &format!("signs checkpoints of {log}"),
            vec![ED25519, SHA_256],
        ),
        secret(
            "data key",
            format!("version {}", status.data_key_version),
            "encrypts signing keys and secrets at rest",
            vec![AES_256_GCM],
        ),
    ]);
    keys.extend(status.members.iter().flat_map(server_keys));
    keys.extend([
        key(
            "SVID keys",
            "one for each SVID".to_owned(),
            "authenticate workloads, agents and operators",
            holders
                .key_types(cluster)
                .into_iter()
                .map(Algorithm::of_key_type)
                .collect(),
        ),
        secret(
            "cache keys",
            "one for each agent".to_owned(),
            "encrypt the agents' caches on disk",
            vec![AES_256_GCM, HKDF_SHA256],
        ),
    ]);
    if status.backed_up_at_ms != 0 {
        let mut algorithms = Vec::from_iter(status.backup_post_quantum().then_some(ML_KEM_768));
        algorithms.extend([X25519, CHACHA20_POLY1305, HKDF_SHA256, HMAC_SHA256, SCRYPT]);
        keys.push(key(
            "backup keys",
            "one for each recipient".to_owned(),
            "decrypt backups in the age format; protected with scrypt if a passphrase is used",
            algorithms,
        ));
    }
    let mut tls = vec![X25519, ML_KEM_768, AES_256_GCM, SHA_384, ECDSA_P256];
    tls.extend(has_ml_dsa_root(cluster).then_some(ML_DSA_65));
    keys.push(KeyUse {
        kind: "protocol",
        ..key(
            "TLS",
            "1.3".to_owned(),
            "protects network connections between Mintmark components",
            tls,
        )
    });
    keys
}

fn server_keys(server: &Member) -> Vec<KeyUse> {
    let id = format!("server/{}", server.node_id);
    let kek = server
        .health
        .as_ref()
        .and_then(|health| health.kek.as_ref());
    let copies = kek.map_or(&[][..], |kek| kek.copies.as_slice());
    // A server does not report whether its local key comes from a file or a passphrase.
    let (purpose, algorithms) = match copies {
        [] => (
            "encrypts the server's own keys; derived with Argon2id if a passphrase is used",
            vec![AES_256_GCM, HKDF_SHA256, ARGON2ID],
        ),
        _ => (
            "encrypts the server's own keys; wrapped by key services",
            vec![AES_256_GCM, HKDF_SHA256],
        ),
    };
    let mut keys = vec![
        key(
            "peer key",
            id.clone(),
            &format!("authenticates {} to other servers", server.name),
            vec![match &server.peer_key {
                Some(key) if key.post_quantum => ML_DSA_65,
                _ => ECDSA_P256,
            }],
        ),
        key(
            "vault key",
            id.clone(),
            "unwraps the data key",
            vec![X25519, ML_KEM_768, HKDF_SHA256],
        ),
        secret("key-encryption key", id.clone(), purpose, algorithms),
    ];
    keys.extend(copies.iter().map(|copy| KeyUse {
        kind: "key",
        is_external: true,
        ..key(
            "key service",
            format!("{id}/{}", copy.service),
            "wraps the server's key-encryption key",
            vec![UNKNOWN],
        )
    }));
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
        AuthorityKind::Wit | AuthorityKind::Unspecified => "signs tokens",
    };
    let certificate = Certificate::parse(&authority.certificate).ok();
    let spki = certificate.map_or(authority.public_key_spki.as_slice(), |one| {
        one.parts.tbs.spki
    });
    let (name, kind, scheme) = if authority.foreign {
        ("imported authority", "public-key", Scheme::Unknown)
    } else {
        ("authority", "private-key", Scheme::Default)
    };
    let algorithms = signing(Algorithm::of_key(spki, scheme), authority.hybrid);
    Some(KeyUse {
        kind,
        state,
        until: Some(Timestamp::from_unix_millis(authority.not_after_ms).to_string()),
        is_external: authority.foreign,
        ..key(name, authority.id.clone(), purpose, algorithms)
    })
}

fn ml_dsa_root(owner: &Authority) -> Option<KeyUse> {
    let classical = authority(owner).filter(|_| !owner.post_quantum_certificate.is_empty())?;
    Some(KeyUse {
        name: "ML-DSA root".to_owned(),
        purpose: "signs the authority's ML-DSA X.509-SVIDs".to_owned(),
        algorithms: vec![ML_DSA_65],
        ..classical
    })
}

/// Lists each distinct key in the upstream chains, along with the signature algorithms it has used.
fn upstream_keys(authorities: &[Authority]) -> Vec<KeyUse> {
    let mut keys: Vec<KeyUse> = Vec::new();
    for own in authorities {
        let state = match own.state() {
            AuthorityState::Prepared | AuthorityState::Published => "pre-activation",
            AuthorityState::Active => "active",
            AuthorityState::Old => "deactivated",
            _ => continue,
        };
        let signed = [&own.certificate].into_iter().chain(&own.upstream_chain);
        for (issuer, signed) in own.upstream_chain.iter().zip(signed) {
            let found = upstream_key(issuer, signed, state);
            let Some(known) = keys.iter_mut().find(|known| known.id == found.id) else {
                keys.push(found);
                continue;
            };
            if state == "active" {
                (known.state, known.until) = (state, found.until);
            }
            let mut added = found.algorithms;
            added.retain(|one| !known.algorithms.contains(one));
            known.algorithms.extend(added);
        }
    }
    keys
}

fn upstream_key(issuer_der: &[u8], signed_der: &[u8], state: &'static str) -> KeyUse {
    let issuer = Certificate::parse(issuer_der).ok();
    let signed = Certificate::parse(signed_der).ok();
    let spki = issuer.as_ref().map_or(issuer_der, |one| one.parts.tbs.spki);
    let scheme = signed.map_or(Scheme::Unknown, |one| {
        Scheme::Identifier(one.parts.signature_algorithm)
    });
    let is_hybrid = CaCertificate::parse(issuer_der).is_ok_and(|one| one.is_hybrid());
    let subject = issuer.as_ref().map(|one| one.parts.tbs.subject);
    let subject = subject.map(format_distinguished_name).unwrap_or_default();
    KeyUse {
        kind: "public-key",
        state,
        until: issuer.map(|one| one.content.validity.not_after.to_string()),
        is_external: true,
        ..key(
            "upstream CA",
            hex::encode(Sha256::digest(spki)),
            &format!("signs CA certificates as {subject}"),
            signing(Algorithm::of_key(spki, scheme), is_hybrid),
        )
    }
}

/// Renders the inventory as CycloneDX 1.6.
fn to_cyclonedx(
    keys: &[KeyUse],
    channels: &[ChannelStatus],
    notes: &[&str],
    trust_domain: &str,
    now: Timestamp,
) -> Value {
    let mut used: BTreeMap<&str, (&Algorithm, bool)> = BTreeMap::new();
    for key in keys {
        for algorithm in &key.algorithms {
            let (_, is_external) = used.entry(&algorithm.name).or_insert((algorithm, false));
            *is_external |= key.is_external;
        }
    }
    let algorithms = used.values();
    let algorithms = algorithms.map(|(one, is_external)| one.to_component(*is_external));
    let notes = notes.iter();
    let notes = notes.map(|note| json!({"name": "mintmark:note", "value": note}));
    let assets = keys.iter().map(|key| {
        json!({
            "type": "cryptographic-asset",
            "bom-ref": key.reference(),
            "name": key.name,
            "description": key.purpose,
            "cryptoProperties": key.properties(),
        })
    });
    let dependencies = keys
        .iter()
        .map(|key| json!({"ref": key.reference(), "dependsOn": key.algorithm_references()}));
    json!({
        "$schema": "http://cyclonedx.org/schema/bom-1.6.schema.json",
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {
            "timestamp": now.to_string(),
            "properties": notes.collect::<Vec<_>>(),
            "component": {
                "type": "application",
                "bom-ref": "cluster",
                "name": format!("Mintmark cluster of {trust_domain}"),
                "version": env!("CARGO_PKG_VERSION"),
            },
        },
        "components": algorithms.chain(assets).collect::<Vec<_>>(),
        "services": channels.iter().map(ChannelStatus::to_service).collect::<Vec<_>>(),
        "dependencies": dependencies.collect::<Vec<_>>(),
    })
}

impl KeyUse {
    pub fn algorithm_names(&self) -> String {
        let names: Vec<&str> = self.algorithms.iter().map(|one| &*one.name).collect();
        names.join(", ")
    }

    fn reference(&self) -> String {
        format!("{}/{}", self.name, self.id)
    }

    fn algorithm_references(&self) -> Vec<String> {
        self.algorithms.iter().map(Algorithm::reference).collect()
    }

    fn properties(&self) -> Value {
        if self.kind == "protocol" {
            return json!({
                "assetType": "protocol",
                "protocolProperties": {
                    "type": "tls",
                    "version": self.id,
                    "cryptoRefArray": self.algorithm_references(),
                },
            });
        }
        let mut material = json!({"type": self.kind, "id": self.id, "state": self.state});
        if let (Some(fields), [first, ..]) = (material.as_object_mut(), self.algorithms.as_slice())
        {
            fields.insert("algorithmRef".to_owned(), first.reference().into());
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

    use std::collections::BTreeSet;

    use base64::Engine as _;
    use mintmark_proto::mintmark::cluster::v1::{Health, KekCopy, KekHealth};
    use mintmark_proto::mintmark::state::v1::PqMode;

    use super::*;

    /// A P-256 CA, signed with SHA-512 by a P-384 intermediate, signed with SHA-384 by an RSA-3072 root.
    fn chain() -> Vec<Vec<u8>> {
        let lines = include_str!("crypto/test_chain.txt").lines();
        let decode = |line| base64::engine::general_purpose::STANDARD.decode(line);
        lines.map(|line| decode(line).unwrap()).collect()
    }

    /// Returns the algorithms of each key with this name.
    fn algorithms(cluster: &ClusterWideFacts, name: &str) -> Vec<String> {
        let keys = keys_in_use(cluster, &SvidHolders::default(), "log", "log+1+A");
        let named = keys.iter().filter(|key| key.name == name);
        named.map(KeyUse::algorithm_names).collect()
    }

    #[test]
    fn algorithms_come_from_the_keys_and_a_shared_upstream_is_listed_once() {
        let chain = chain();
        let x509 = |state: AuthorityState| Authority {
            state: state.into(),
            certificate: chain[0].clone(),
            upstream_chain: chain[1..].to_vec(),
            ..Authority::default()
        };
        let rsa = Authority {
            state: AuthorityState::Active.into(),
            public_key_spki: Certificate::parse(&chain[2])
                .unwrap()
                .parts
                .tbs
                .spki
                .to_vec(),
            ..Authority::default()
        };
        let cluster = ClusterWideFacts {
            imported_authorities: vec![Authority {
                foreign: true,
                ..rsa.clone()
            }],
            authorities: vec![x509(AuthorityState::Old), x509(AuthorityState::Active), rsa],
            ..ClusterWideFacts::default()
        };
        assert_eq!(
            algorithms(&cluster, "authority"),
            [
                "ECDSA-P256-SHA256",
                "ECDSA-P256-SHA256",
                "RSA-3072-PKCS1-SHA256"
            ]
        );
        assert_eq!(algorithms(&cluster, "imported authority"), ["RSA-3072"]);
        assert_eq!(
            algorithms(&cluster, "upstream CA"),
            ["ECDSA-P384-SHA512", "RSA-3072-PKCS1-SHA384"]
        );
        let upstreams = upstream_keys(&cluster.authorities);
        assert!(upstreams.iter().all(|key| key.state == "active"));
    }

    #[test]
    fn svid_keys_include_ml_dsa_only_with_an_ml_dsa_root() {
        let mut cluster = ClusterWideFacts::default();
        cluster.status.settings.get_or_insert_default().pq = PqMode::Hybrid.into();
        cluster.authorities = vec![Authority {
            state: AuthorityState::Active.into(),
            hybrid: true,
            ..Authority::default()
        }];
        assert_eq!(algorithms(&cluster, "SVID keys"), ["ECDSA-P256-SHA256"]);
        assert!(algorithms(&cluster, "ML-DSA root").is_empty());
        cluster.authorities[0].post_quantum_certificate = vec![1];
        assert_eq!(
            algorithms(&cluster, "SVID keys"),
            ["ECDSA-P256-SHA256, ML-DSA-65"]
        );
        assert_eq!(algorithms(&cluster, "ML-DSA root"), ["ML-DSA-65"]);
    }

    #[test]
    fn backups_and_key_services_are_listed_only_if_they_are_used() {
        let mut cluster = ClusterWideFacts::default();
        cluster.status.members = vec![Member::default()];
        assert!(algorithms(&cluster, "backup keys").is_empty());
        assert!(algorithms(&cluster, "key service").is_empty());
        cluster.status.backed_up_at_ms = 1;
        cluster.status.members[0].health = Some(Health {
            kek: Some(KekHealth {
                copies: vec![KekCopy::default()],
                ..KekHealth::default()
            }),
            ..Health::default()
        });
        assert_eq!(
            algorithms(&cluster, "backup keys"),
            ["X25519, ChaCha20-Poly1305, HKDF-SHA256, HMAC-SHA256, scrypt"]
        );
        assert_eq!(algorithms(&cluster, "key service"), ["unknown"]);
        assert_eq!(
            algorithms(&cluster, "key-encryption key"),
            ["AES-256-GCM, HKDF-SHA256"]
        );
    }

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
            &SvidHolders::default(),
            "example.org/audit/1",
            "example.org/audit/1+1234abcd+AW9k",
        );
        let log = keys.iter().find(|key| key.name == "log key").unwrap();
        assert_eq!(log.id, "1234abcd");
        assert_eq!(keys.iter().filter(|key| key.name == "authority").count(), 1);
        let bom = to_cyclonedx(
            &keys,
            &[],
            &LIMITS,
            "example.org",
            Timestamp::from_unix_secs(0),
        );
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
