//! Tests the identity store with a power cut at every operation.
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

use mintmark_identity::key_manager::KeyAlgorithm::{EcP256, MlDsa65};
use mintmark_identity::svid::x509::structure::PublicKeyParts;
use mintmark_runtime::testing::disk::{FaultCoverage, SimDisk};
use rcgen::{CertificateParams, KeyPair, KeyUsagePurpose, SanType};

use super::*;
use crate::testing::{at_second, test_trust_domain};

const AGENT: &str = "spiffe://example.org/spire/agent/join_token/t";

fn open(disk: &SimDisk) -> Result<IdentityStore, IdentityStoreError> {
    let (data, keys) = (Path::new("/agent/data"), Path::new("/agent/keys"));
    IdentityStore::open(Arc::new(disk.clone()), test_trust_domain(), data, keys)
}

impl rcgen::PublicKeyData for KeyWithCsr {
    fn der_bytes(&self) -> &[u8] {
        PublicKeyParts::parse(&self.spki).unwrap().key
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        match KeyAlgorithm::from_spki(&self.spki) {
            Some(MlDsa65) => &rcgen::PKCS_ML_DSA_65,
            _ => &rcgen::PKCS_ECDSA_P256_SHA256,
        }
    }
}

/// Simulates an issued SVID for `key`. `draw` distinguishes SVIDs.
fn issued(key: &KeyWithCsr, draw: u64) -> StoredIdentity {
    let mut params = CertificateParams::default();
    params.subject_alt_names = vec![SanType::URI(AGENT.try_into().unwrap())];
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    let issuer = rcgen::Issuer::new(CertificateParams::default(), KeyPair::generate().unwrap());
    let der = params.signed_by(key, &issuer).unwrap().der().clone();
    let secret = SecretBytes::new(key.pkcs8.to_vec());
    StoredIdentity {
        chain: vec![der.to_vec()],
        svid: Arc::new(X509Svid::new(vec![der], secret).unwrap()),
        renew_at: at_second(1_000),
        jitter_seed: draw,
        evidence_fingerprint: "join_token".to_owned(),
    }
}

fn note() -> DenialRecord {
    DenialRecord {
        banned: true,
        agent_id: AGENT.to_owned(),
        evidence: "join_token".to_owned(),
    }
}

#[derive(Debug, Default, Clone)]
struct AcknowledgedWrites {
    /// The `draw` values of the last saved SVID and of the SVID being saved.
    kept: Option<u64>,
    keeping: Option<u64>,
    /// The last key sent to a server.
    told: Option<Vec<u8>>,
    forgetting: bool,
    forgotten: bool,
}

/// Attests, renews with an ML-DSA key and then a classical one, and is denied.
fn live(disk: &SimDisk, said: &mut AcknowledgedWrites) -> Result<(), IdentityStoreError> {
    let store = open(disk)?;
    for (draw, algorithm) in [(1, EcP256), (2, MlDsa65), (3, EcP256)] {
        let key = store.next_key(algorithm, None)?;
        said.told = Some(key.pkcs8.to_vec());
        said.keeping = Some(draw);
        store.save(&issued(&key, draw))?;
        said.kept = Some(draw);
    }
    said.forgetting = true;
    store.delete(Some(&note()))?;
    said.forgotten = true;
    Ok(())
}

fn check(disk: &SimDisk, said: &AcknowledgedWrites, context: &str) {
    let store = open(disk).unwrap();
    let own = store.load().unwrap_or_else(|e| panic!("{context}: {e:?}"));
    let found = own.as_ref().map(|own| own.jitter_seed);
    if said.forgotten {
        assert_eq!(found, None, "{context}");
    }
    if said.forgetting {
        let denied = store.load_denial().unwrap();
        assert!(
            found == said.kept || denied == Some(note()),
            "{context}: {found:?}, {denied:?}"
        );
    } else {
        assert!(
            found == said.kept || found == said.keeping,
            "{context}: {found:?} of {said:?}"
        );
        // Any key that a server may have seen is still available.
        let known = store.current_and_next_keys().unwrap();
        let told = said.told.as_ref();
        assert!(
            told.is_none_or(|told| known.iter().any(|key| key.expose() == told.as_slice())),
            "{context}"
        );
    }
    // The agent can continue, with the same key if a response may have been lost.
    let key = store.next_key(EcP256, None).unwrap();
    store.save(&issued(&key, 9)).unwrap();
    assert_eq!(
        open(disk).unwrap().load().unwrap().unwrap().jitter_seed,
        9,
        "{context}"
    );
    assert_eq!(store.load_denial().unwrap(), None, "{context}");
}

#[test]
fn a_crash_at_any_operation_leaves_the_old_identity_or_the_new_one_whole() {
    let whole = SimDisk::new(1);
    live(&whole, &mut AcknowledgedWrites::default()).unwrap();
    let all = whole.operations().total();
    let mut covered = FaultCoverage::default();
    for operation in 0..all {
        for seed in 0..4 {
            let context = format!("seed {seed}, crash at {operation} of {all}");
            let disk = SimDisk::new(seed * 1000 + operation);
            disk.cut_power_at_operation(operation);
            let mut said = AcknowledgedWrites::default();
            let _ = live(&disk, &mut said);
            let disk = disk.restart();
            // Loading may complete an interrupted write, so cut power again during it.
            disk.cut_power_at_operation(disk.operations().total() + seed * 2);
            let _ = open(&disk).and_then(|store| store.load());
            disk.cut_power();
            covered.crashes_in_operation += disk.coverage().crashes_in_operation;
            covered.temporaries_left += disk.coverage().temporaries_left;
            covered.names_lost += disk.coverage().names_lost;
            check(&disk.restart(), &said, &context);
        }
    }
    println!("{covered:?}");
    assert!(covered.crashes_in_operation > 300, "{covered:?}");
    assert!(
        covered.temporaries_left > 10 && covered.names_lost > 10,
        "{covered:?}"
    );
}

#[test]
fn a_requested_key_survives_a_change_of_algorithm() {
    let store = open(&SimDisk::new(1)).unwrap();
    let requested = store.next_key(MlDsa65, None).unwrap();
    let classical = store.next_key(EcP256, None).unwrap();
    store.save(&issued(&classical, 1)).unwrap();
    let keys = store.current_and_next_keys().unwrap();
    assert_eq!(
        Vec::from_iter(keys.iter().map(SecretBytes::expose)),
        [&classical.pkcs8[..], &requested.pkcs8[..]]
    );
    store.delete(None).unwrap();
    assert!(store.current_and_next_keys().unwrap().is_empty());
}
