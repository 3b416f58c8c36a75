//! Authentication to Vault and OpenBao, and of them.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use axum::Json;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use chaos_tests::counterparts::{Counterpart, Vault, isolated};
use chaos_tests::real_processes::free_address::free_address;
use chaos_tests::real_processes::wait::wait_until;
use mintmark_key_services::{CredentialLifetime, ErrorKind};
use serde_json::{Value, json};

use crate::key_services::{
    GUIDE, assert_fails, block_on, open, open_transit, scratch, token_file, write, write_policy,
};

with_both_products!(
    approle_survives_revocation_and_is_not_locked_by_a_wrong_secret,
    a_service_account_logs_in,
    a_periodic_token_is_renewed,
    each_limit_of_a_token_is_found,
    the_expiry_and_revocation_of_a_secret_id_are_found,
);

fn create_key(vault: &Vault) {
    write_policy(vault, GUIDE, "mintmark-kek");
    vault.run("vault secrets enable transit; vault write -f transit/keys/mintmark-kek");
}

async fn approle_survives_revocation_and_is_not_locked_by_a_wrong_secret(vault: &Vault) {
    create_key(vault);
    let secret = vault.run(
        "vault auth enable approle >&2
        vault write auth/approle/role/mintmark role_id=mintmark token_policies=mintmark-kek token_ttl=10m >&2
        vault write -f -field=secret_id auth/approle/role/mintmark/secret-id",
    );
    let file = write("secret-id", "mistyped");
    let approle = format!("approle = {{ role_id = 'mintmark', secret_id_file = {file:?} }}");
    let key = open_transit(vault, "mintmark-kek", &approle);
    // Five failed logins would lock the role.
    for _ in 0..10 {
        assert_fails(
            key.wrap(b"secret", b"server").await,
            ErrorKind::WrongCredentials,
        );
    }
    write("secret-id", &secret);
    let wrapped = key.wrap(b"secret", b"server").await.unwrap();
    vault.run("vault lease revoke -sync -prefix auth/approle/login");
    key.unwrap(&wrapped, b"server").await.unwrap();
}

/// The server is real, and the Kubernetes API that it queries is not.
async fn a_service_account_logs_in(vault: &Vault) {
    create_key(vault);
    let user = json!({ "username": "system:serviceaccount:mintmark:server", "uid": "1" });
    let review = move |Json(request): Json<Value>| async move {
        let status = json!({ "authenticated": true, "user": user, "audiences": request["spec"]["audiences"] });
        Json(json!({ "status": status }))
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let api = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(review)).into_future());
    let unused_ca = rcgen::generate_simple_self_signed([]).unwrap().cert.pem();
    vault.run(&format!(
        "vault auth enable kubernetes
        echo '{unused_ca}' |
          vault write auth/kubernetes/config kubernetes_host=http://{api} disable_local_ca_jwt=true kubernetes_ca_cert=-
        vault write auth/kubernetes/role/mintmark token_policies=mintmark-kek \
          bound_service_account_names=server bound_service_account_namespaces=mintmark"
    ));
    let now = crate::key_services::context().host.clock.now().unix_secs();
    let write_token = |account: &str| {
        let claims = json!({
            "sub": format!("system:serviceaccount:mintmark:{account}"),
            "iat": now,
            "exp": now + 600,
            "kubernetes.io": { "namespace": "mintmark", "serviceaccount": { "name": account, "uid": "1" } },
        });
        let parts = [r#"{"alg":"RS256"}"#, &claims.to_string(), "signature"];
        write(
            "jwt",
            &parts.map(|part| URL_SAFE_NO_PAD.encode(part)).join("."),
        )
    };
    let file = write_token("other");
    let login = format!("kubernetes = {{ role = 'mintmark', token_file = {file:?} }}");
    let key = open_transit(vault, "mintmark-kek", &login);
    assert_fails(
        key.wrap(b"secret", b"server").await,
        ErrorKind::WrongCredentials,
    );
    write_token("server");
    key.wrap(b"secret", b"server").await.unwrap();
}

async fn a_periodic_token_is_renewed(vault: &Vault) {
    create_key(vault);
    let token =
        vault.run("vault token create -orphan -period=72h -policy=mintmark-kek -field=token");
    let key = open_transit(vault, "mintmark-kek", &token_file(&token));
    let is_renewed = || {
        vault
            .run(&format!("vault token lookup {token}"))
            .contains("last_renewal")
    };
    assert!(!is_renewed());
    let lifetime = key.keep_alive().await.unwrap();
    assert!(is_renewed());
    // The reported TTL may be a few seconds short of the period.
    let minutes = lifetime.renew_in.unwrap().as_secs().div_ceil(60);
    assert_eq!((minutes, lifetime.expiry), (24 * 60, None));
    assert_fails(
        key.check_sign_permission().await,
        ErrorKind::PermissionDenied,
    );
    vault.run(&format!("vault token revoke {token}"));
    assert_fails(key.keep_alive().await, ErrorKind::WrongCredentials);
}

fn hours_until_warning(lifetime: &CredentialLifetime) -> Option<u64> {
    let now = crate::key_services::context().host.clock.now();
    Some((lifetime.expiry.as_ref()?.warn_from.since(now).as_secs() + 1800) / 3600)
}

async fn each_limit_of_a_token_is_found(vault: &Vault) {
    create_key(vault);
    vault.run("vault write auth/token/roles/periodic token_period=3h");
    // The default maximum TTL is 768 h, and the notice is 168 h.
    for (flags, renewal_hours, warning_hours) in [
        ("-role=periodic", Some(1), None),
        ("-period=1000h", Some(256), None),
        ("-period=3h -explicit-max-ttl=200h", Some(1), Some(32)),
        ("-ttl=3h", Some(1), Some(600)),
        ("", Some(256), Some(600)),
        ("-ttl=300h -renewable=false", Some(100), Some(132)),
        ("-period=3h -use-limit=100", Some(1), Some(0)),
        ("-period=3h -no-default-policy", None, Some(0)),
    ] {
        let token = vault.run(&format!(
            "vault token create -policy=mintmark-kek -field=token {flags}"
        ));
        let key = open_transit(vault, "mintmark-kek", &token_file(&token));
        for _ in 0..2 {
            let lifetime = key.keep_alive().await.unwrap();
            let renewal = lifetime.renew_in.map(|time| (time.as_secs() + 1800) / 3600);
            let found = (renewal, hours_until_warning(&lifetime));
            assert_eq!(
                found,
                (renewal_hours, warning_hours),
                "{flags}: {lifetime:?}"
            );
        }
    }
    let key = open_transit(vault, "mintmark-kek", &token_file(Vault::ROOT_TOKEN));
    assert_eq!(key.keep_alive().await, Ok(CredentialLifetime::default()));
}

async fn the_expiry_and_revocation_of_a_secret_id_are_found(vault: &Vault) {
    create_key(vault);
    let secret = vault.run(
        "vault auth enable approle >&2
        vault write auth/approle/role/mintmark role_id=id token_policies=mintmark-kek,mintmark-expiry secret_id_ttl=100h >&2
        vault write -f -field=secret_id auth/approle/role/mintmark/secret-id",
    );
    let file = write("secret-id", &secret);
    let approle = format!("approle = {{ role_id = 'id', secret_id_file = {file:?} }}");
    let key = open_transit(vault, "mintmark-kek", &approle);
    assert_eq!(hours_until_warning(&key.keep_alive().await.unwrap()), None);
    write_policy(vault, GUIDE, "mintmark-expiry");
    assert_eq!(
        hours_until_warning(&key.keep_alive().await.unwrap()),
        Some(90)
    );
    vault.run(&format!(
        "vault write auth/approle/role/mintmark/secret-id/destroy secret_id={secret}"
    ));
    assert_fails(key.keep_alive().await, ErrorKind::WrongCredentials);
    key.wrap(b"secret", b"server").await.unwrap();
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_private_ca_is_trusted_only_if_it_is_configured() {
    isolated(&[Counterpart::Vault], || {
        let (address, log) = (free_address(), scratch("vault.log"));
        let mut command = Command::new(Counterpart::Vault.program());
        command
            .args([
                "server",
                "-dev-tls",
                "-dev-no-store-token",
                "-dev-root-token-id=root",
            ])
            .arg(format!("-dev-listen-address={address}"))
            .arg(format!("-dev-tls-cert-dir={}", scratch("").display()))
            .stdout(std::fs::File::create(&log).unwrap())
            .stderr(Stdio::null());
        let _server = KillOnDrop(command.spawn().unwrap());
        wait_until("the server is unsealed", Duration::from_secs(120), || {
            let log = std::fs::read_to_string(&log).unwrap();
            log.contains("Root Token:").then_some(())
        });
        let table = format!(
            "service = 'vault'\naddress = 'https://{address}'\nkey = 'absent'\n{}",
            token_file("root")
        );
        block_on(async {
            let error = assert_fails(open(&table).public_key().await, ErrorKind::Misconfigured);
            assert!(error.contains("`ca_file`"), "{error}");
            let trusting = open(&format!("{table}ca_file = {:?}", scratch("vault-ca.pem")));
            assert_fails(trusting.public_key().await, ErrorKind::KeyNotFound);
        });
    });
}
