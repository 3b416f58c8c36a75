//! The PKI engine as the upstream CA.

use std::time::Duration;

use chaos_tests::counterparts::Vault;
use mintmark_identity::svid::x509::CaCertificate;
use mintmark_identity::validity::Validity;
use mintmark_signer::authority::upstream::conformance::{check_upstream, signing_request};
use mintmark_signer::authority::upstream::{
    SignedIntermediate, UpstreamAuthority as _, UpstreamCause, UpstreamError,
};
use mintmark_upstreams::vault::{RawSettings, VaultPki};

use crate::key_services::{context, scratch, token_file, write, write_policy};

const GUIDE: &str = include_str!("../../../../docs/guides/upstream-ca.md");
const TRUST_DOMAIN: &str = "example.org";
const DAY: Duration = Duration::from_hours(24);

with_both_products!(
    issuers_conform_with_the_policy_of_the_guide,
    each_failure_has_its_own_error
);

fn open(vault: &Vault, settings: &str) -> VaultPki {
    let (address, roots) = (vault.url(), scratch("roots.pem"));
    let table = format!("address = '{address}'\nroots = {roots:?}\n{settings}");
    let raw: RawSettings = toml::from_str(&table).unwrap();
    let settings = raw.check(&mut |key, problem| panic!("{key}: {problem}"));
    settings.unwrap().open(&context()).unwrap()
}

/// Generates a root, makes it the mount's default issuer, and returns it.
fn generate_root(vault: &Vault, mount: &str, options: &str) -> String {
    vault.run(&format!(
        "id=$(vault write -field=issuer_id {mount}/root/generate/internal common_name=Root ttl=720h {options})
        vault write {mount}/config/issuers default=$id >&2
        vault read -field=certificate {mount}/issuer/$id"
    ))
}

async fn sign(upstream: &VaultPki) -> Result<SignedIntermediate, UpstreamError> {
    let validity = Validity::issued_at(context().host.clock.now(), DAY);
    upstream
        .sign(&signing_request(TRUST_DOMAIN, validity))
        .await
}

async fn issuers_conform_with_the_policy_of_the_guide(vault: &Vault) {
    write_policy(vault, GUIDE, "mintmark-upstream");
    vault.run("vault secrets enable pki; vault secrets enable -path=offline pki");
    let token =
        vault.run("vault token create -no-default-policy -policy=mintmark-upstream -field=token");
    let upstream = open(vault, &token_file(&token));
    let conforms =
        async || check_upstream(&upstream, TRUST_DOMAIN, context().host.clock.now()).await;
    for options in ["key_type=ec key_bits=384", "key_type=rsa key_bits=3072"] {
        write("roots.pem", &generate_root(vault, "pki", options));
        conforms().await;
    }

    let certificate = CaCertificate::parse(&sign(&upstream).await.unwrap().certificate).unwrap();
    assert_eq!(
        certificate.trust_domain().unwrap().to_string(),
        TRUST_DOMAIN
    );
    let issued = vault.run("vault list pki/certs");
    upstream.check().await.unwrap();
    assert_eq!(vault.run("vault list pki/certs"), issued);

    // An intermediate whose root is not in the mount.
    write("roots.pem", &generate_root(vault, "offline", "key_type=ec"));
    vault.run(
        "vault delete pki/root
        vault write -field=csr pki/intermediate/generate/internal common_name=Issuing key_type=ec |
          vault write -field=certificate offline/root/sign-intermediate csr=- common_name=Issuing ttl=360h |
          vault write pki/intermediate/set-signed certificate=-",
    );
    conforms().await;
}

async fn each_failure_has_its_own_error(vault: &Vault) {
    vault.run("vault secrets enable pki");
    write(
        "roots.pem",
        &generate_root(vault, "pki", "key_type=ec issuer_name=first"),
    );
    let token = token_file(Vault::ROOT_TOKEN);
    let upstream = open(vault, &token);
    let assert_fails = async |upstream: &VaultPki, cause| {
        for error in [upstream.check().await.err(), sign(upstream).await.err()] {
            let error = error.unwrap();
            assert_eq!(error.cause, cause, "{error}");
        }
    };
    for typo in ["issuer = 'frist'", "mount = 'pik'"] {
        assert_fails(
            &open(vault, &format!("{token}{typo}")),
            UpstreamCause::NotFound,
        )
        .await;
    }

    token_file("mistyped");
    assert_fails(&upstream, UpstreamCause::Credentials).await;
    token_file(&vault.run(
        r#"echo 'path "pki/*" { capabilities = ["read"] }' | vault policy write reader - >&2
        vault token create -policy=reader -field=token"#,
    ));
    assert_fails(&upstream, UpstreamCause::Denied).await;
    token_file(Vault::ROOT_TOKEN);

    vault.run("vault patch pki/issuer/first usage=read-only");
    assert_fails(&upstream, UpstreamCause::KeyDisabled).await;
    vault.run("vault patch pki/issuer/first usage=read-only,issuing-certificates");
    sign(&upstream).await.unwrap();

    // The default moves to a new root of the same name.
    let second = generate_root(vault, "pki", "key_type=ec max_path_length=0");
    let issued = vault.run("vault list pki/certs");
    assert_fails(&upstream, UpstreamCause::KeyChanged).await;
    assert_eq!(vault.run("vault list pki/certs"), issued);
    sign(&open(vault, &format!("{token}issuer = 'first'")))
        .await
        .unwrap();

    write("roots.pem", &second);
    assert_fails(&upstream, UpstreamCause::Configuration).await;
    vault.run("vault operator seal");
    assert_fails(&upstream, UpstreamCause::Unavailable).await;
}
