//! Keys in the transit engine.

use std::time::Duration;

use chaos_tests::counterparts::{Counterpart, Vault, isolated};
use mintmark_key_services::testing::{signing_conformance, wrapping_conformance};
use mintmark_key_services::{ErrorKind, SignatureAlgorithm};

use crate::key_services::{GUIDE, assert_fails, block_on, open_transit, token_file, write_policy};

with_both_products!(
    keys_conform_with_the_policies_of_the_guide,
    each_failure_has_its_own_error
);

async fn keys_conform_with_the_policies_of_the_guide(vault: &Vault) {
    write_policy(vault, GUIDE, "mintmark-kek");
    write_policy(vault, GUIDE, "mintmark-root");
    let token = token_file(&vault.run(
        "vault secrets enable transit >&2
        vault write -f transit/keys/mintmark-kek >&2
        vault token create -no-default-policy -policy=mintmark-kek -policy=mintmark-root -field=token",
    ));
    wrapping_conformance(&*open_transit(vault, "mintmark-kek", &token)).await;
    for (key_type, algorithm) in [
        ("ecdsa-p256", SignatureAlgorithm::EcdsaP256Sha256),
        ("ecdsa-p384", SignatureAlgorithm::EcdsaP384Sha384),
        ("rsa-3072", SignatureAlgorithm::RsaPkcs1Sha256),
    ] {
        vault.run(&format!(
            "vault write transit/keys/mintmark-root type={key_type}"
        ));
        signing_conformance(&*open_transit(vault, "mintmark-root", &token), algorithm).await;
        delete(vault, "mintmark-root");
    }
}

fn delete(vault: &Vault, key: &str) {
    vault.run(&format!(
        "vault write transit/keys/{key}/config deletion_allowed=true; vault delete transit/keys/{key}"
    ));
}

async fn each_failure_has_its_own_error(vault: &Vault) {
    vault.run(
        "vault secrets enable transit
        vault write -f transit/keys/kek
        vault write transit/keys/root type=ecdsa-p256
        vault write transit/keys/edwards type=ed25519",
    );
    let token = token_file(Vault::ROOT_TOKEN);
    let open = |key| open_transit(vault, key, &token);
    let (kek, root) = (open("kek"), open("root"));
    let wrapped = kek.wrap(b"secret", b"server").await.unwrap();
    let public = root.public_key().await.unwrap();

    // This token may create keys.
    assert_fails(
        open("kex").wrap(b"secret", b"server").await,
        ErrorKind::KeyNotFound,
    );
    assert_fails(
        open("kex").unwrap(&wrapped, b"server").await,
        ErrorKind::KeyNotFound,
    );
    assert!(!vault.run("vault list transit/keys").contains("kex"));
    assert_fails(
        root.wrap(b"secret", b"server").await,
        ErrorKind::WrongKeyType,
    );
    assert_fails(kek.public_key().await, ErrorKind::WrongKeyType);
    assert_fails(open("edwards").public_key().await, ErrorKind::WrongKeyType);

    token_file("mistyped");
    assert_fails(
        kek.unwrap(&wrapped, b"server").await,
        ErrorKind::WrongCredentials,
    );
    token_file(&vault.run("vault token create -policy=default -field=token"));
    assert_fails(
        kek.unwrap(&wrapped, b"server").await,
        ErrorKind::PermissionDenied,
    );
    token_file(Vault::ROOT_TOKEN);

    vault.run("vault operator seal");
    assert_fails(
        kek.unwrap(&wrapped, b"server").await,
        ErrorKind::Unavailable,
    );
    vault.run(&format!("vault operator unseal {}", vault.unseal_key()));

    // After a rotation, the previous versions keep working until they are retired.
    vault.run("for key in kek root; do vault write -f transit/keys/$key/rotate; done");
    let pinned = open_transit(vault, "root", &format!("{token}key_version = 1"));
    assert_ne!(root.public_key().await.unwrap().spki, public.spki);
    assert_eq!(pinned.public_key().await.unwrap(), public);
    let set_minimum = |version: u32| {
        vault.run(&format!(
            "for key in kek root; do
               vault write transit/keys/$key/config min_decryption_version={version} min_encryption_version={version}
             done"
        ))
    };
    set_minimum(2);
    assert_fails(
        kek.unwrap(&wrapped, b"server").await,
        ErrorKind::KeyDisabled,
    );
    assert_fails(pinned.public_key().await, ErrorKind::KeyDisabled);
    assert_fails(root.sign(&public, b"message").await, ErrorKind::KeyDisabled);
    set_minimum(1);
    assert_eq!(
        kek.unwrap(&wrapped, b"server").await.unwrap().expose(),
        b"secret"
    );
    root.sign(&public, b"message").await.unwrap();

    // Creation times have a resolution of one second.
    tokio::time::sleep(Duration::from_secs(1)).await;
    delete(vault, "kek");
    delete(vault, "root");
    vault.run("vault write -f transit/keys/kek; vault write transit/keys/root type=ecdsa-p256");
    assert_fails(kek.unwrap(&wrapped, b"server").await, ErrorKind::KeyChanged);
    assert_fails(root.sign(&public, b"message").await, ErrorKind::KeyChanged);
}

/// Vault has the first two only in its paid edition, and lacks the third.
#[test]
fn openbao_has_ml_dsa_namespaces_and_soft_deletion() {
    isolated(&[Counterpart::OpenBao], || {
        let bao = Vault::start(Counterpart::OpenBao);
        bao.run(
            "bao namespace create team
            bao secrets enable -namespace=team -path=pq/transit transit
            bao write -namespace=team pq/transit/keys/root type=mldsa-65",
        );
        let settings = token_file(Vault::ROOT_TOKEN) + "mount = 'pq/transit'\n";
        let key = open_transit(&bao, "root", &format!("{settings}namespace = 'team'"));
        block_on(async {
            signing_conformance(&*key, SignatureAlgorithm::MlDsa65).await;
            let outside = open_transit(&bao, "root", &settings);
            assert_fails(outside.public_key().await, ErrorKind::KeyNotFound);

            let public = key.public_key().await.unwrap();
            bao.run("bao delete -namespace=team pq/transit/keys/root/soft-delete");
            assert_fails(key.public_key().await, ErrorKind::KeyDisabled);
            assert_fails(key.sign(&public, b"message").await, ErrorKind::KeyDisabled);
        });
    });
}
