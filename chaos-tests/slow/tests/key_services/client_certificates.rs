//! Mutual TLS with Vault and OpenBao, and their `cert` auth method.

use std::process::Command;

use chaos_tests::counterparts::{Counterpart, Vault, isolated};
use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::free_address::free_address;
use mintmark_key_services::testing::wrapping_conformance;
use serde_json::json;

use crate::key_services::{GUIDE, block_on, open, scratch, token_file, write, write_policy};

const CERTIFICATES: &str = r#"
new="openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
$new -x509 -subj /CN=ca -days 100 -keyout ca.key -out ca.pem
$new -x509 -subj /CN=foreign -keyout foreign.key -out foreign.pem
issue() {
  $new -subj /CN=$1 -keyout $1.key $3 | openssl x509 -req -CA ca.pem -CAkey ca.key -copy_extensions copy -days $2 -out $1.pem
}
issue vault 10 "-addext subjectAltName=IP:$IP"
issue client 10 "-addext extendedKeyUsage=clientAuth"
issue plain 10
issue expired 0
cat client.key client.pem >both.pem
"#;

/// Returns the server, and the address of its listener that requires a client certificate.
pub fn start(product: Counterpart) -> (Vault, String) {
    let address = free_address();
    let mut shell = Command::new("sh");
    shell.env("IP", address.ip().to_string());
    let output = shell
        .args(["-ec", CERTIFICATES])
        .current_dir(scratch(""))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let config = json!({ "listener": { "tcp": {
        "address": address,
        "cluster_address": free_address(),
        "tls_cert_file": scratch("vault.pem"),
        "tls_key_file": scratch("vault.key"),
        "tls_client_ca_file": scratch("ca.pem"),
        "tls_require_and_verify_client_cert": true,
    }}});
    let config = write("listener.json", &config.to_string());
    let vault = Vault::start_with(product, &["-config", config.to_str().unwrap()]);
    write_policy(&vault, GUIDE, "mintmark-kek");
    vault.run(&format!(
        "vault secrets enable transit; vault write -f transit/keys/mintmark-kek; vault auth enable cert
        vault write auth/cert/certs/mintmark certificate=@{:?} allowed_common_names=client token_policies=mintmark-kek",
        scratch("ca.pem")
    ));
    (vault, address.to_string())
}

async fn check(product: Counterpart) {
    let (_vault, address) = start(product);
    let table = format!(
        "service = 'vault'\naddress = 'https://{address}'\nkey = 'mintmark-kek'\nca_file = {:?}\n",
        scratch("ca.pem")
    );
    let key = |chain: &str, key: &str, login: &str| {
        let (chain, key) = (scratch(chain), scratch(key));
        open(&format!(
            "{table}client_cert_file = {chain:?}\nclient_key_file = {key:?}\n{login}"
        ))
    };
    let (token, role) = (
        token_file(Vault::ROOT_TOKEN),
        "cert = { role = 'mintmark' }",
    );
    for key in [
        key("plain.pem", "plain.key", &token),
        key("client.pem", "client.key", role),
        key("both.pem", "both.pem", "cert = {}"),
    ] {
        wrapping_conformance(&*key).await;
        let expiry = key.keep_alive().await.unwrap().expiry.unwrap();
        let now = crate::key_services::context().host.clock.now();
        assert_eq!(expiry.warn_from.since(now).as_secs().div_ceil(86_400), 9);
    }
    for (key, named) in [
        (open(&format!("{table}{token}")), "`client_cert_file`"),
        (
            key("foreign.pem", "foreign.key", role),
            "`client_cert_file`",
        ),
        (key("plain.pem", "plain.key", role), "auth/cert/login"),
        (key("expired.pem", "expired.key", role), "expired at"),
        (key("client.pem", "plain.key", role), "is not the key of"),
        (key("client.key", "client.pem", role), "no PEM certificate"),
    ] {
        let error = key.keep_alive().await.unwrap_err().to_string();
        assert!(error.contains(named), "{error}");
    }
    let config = format!(
        "trust_domain = 'example.org'\ndata_dir = {:?}\nlisten.api = '127.0.0.1:1'\nlisten.peer = '127.0.0.1:2'\n\
         [kek.services.a]\n{table}{role}\nclient_cert_file = {:?}\nclient_key_file = {:?}",
        scratch("data"),
        scratch("client.pem"),
        scratch("plain.key")
    );
    let mut check = Command::new(mintmark_binary());
    check
        .args(["config", "check"])
        .arg(write("server.toml", &config));
    let output = format!("{:?}", check.output().unwrap());
    assert!(output.contains("is not the key of"), "{output}");
}

#[test]
fn vault_accepts_a_client_certificate() {
    isolated(&[Counterpart::Vault], || {
        block_on(check(Counterpart::Vault))
    });
}

#[test]
fn openbao_accepts_a_client_certificate() {
    isolated(&[Counterpart::OpenBao], || {
        block_on(check(Counterpart::OpenBao))
    });
}
