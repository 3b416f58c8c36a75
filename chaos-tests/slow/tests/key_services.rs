//! The key service backends and the PKI upstream against real Vault, OpenBao and SoftHSM.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::large_futures,
    reason = "tests"
)]

/// Runs async functions of a `&Vault` against both products.
macro_rules! with_both_products {
    ($($test:ident),* $(,)?) => {$(
        mod $test {
            use chaos_tests::counterparts::{Counterpart, Vault, isolated};

            fn run(product: Counterpart) {
                isolated(&[product], || crate::key_services::block_on(super::$test(&Vault::start(product))));
            }

            #[test]
            fn vault() {
                run(Counterpart::Vault);
            }

            #[test]
            fn openbao() {
                run(Counterpart::OpenBao);
            }
        }
    )*};
}

mod client_certificates;
mod logins;
mod pkcs11;
mod pki;
mod run;
mod transit;

use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use chaos_tests::counterparts::Vault;
use mintmark_key_services::{ErrorKind, KeyConfig, KeyContext, KeyService, KeyServiceError};
use mintmark_runtime::Host;
use mintmark_runtime::environment::Environment;

const GUIDE: &str = include_str!("../../../docs/guides/key-services.md");

fn block_on(test: impl Future<Output = ()>) {
    tokio::runtime::Runtime::new().unwrap().block_on(test);
}

/// Returns a path in the home directory, which each isolated test has for itself.
fn scratch(name: &str) -> PathBuf {
    Path::new(&std::env::var_os("HOME").unwrap()).join(name)
}

fn write(name: &str, content: &str) -> PathBuf {
    std::fs::write(scratch(name), content).unwrap();
    scratch(name)
}

fn context() -> KeyContext {
    KeyContext {
        host: Host::os(),
        environment: Environment::default(),
        state_dir: scratch("keys"),
    }
}

fn open(table: &str) -> Arc<dyn KeyService> {
    let config: KeyConfig = toml::from_str(table).unwrap();
    config.open(&context()).unwrap()
}

/// Opens a transit key with further settings.
fn open_transit(vault: &Vault, key: &str, settings: &str) -> Arc<dyn KeyService> {
    let address = vault.url();
    open(&format!(
        "service = 'vault'\naddress = '{address}'\nkey = '{key}'\n{settings}"
    ))
}

/// Writes the token file, and returns its setting.
fn token_file(token: &str) -> String {
    format!("token_file = {:?}\n", write("token", token))
}

/// Runs the command with which a guide writes a policy.
fn write_policy(vault: &Vault, guide: &str, name: &str) {
    let start = guide.find(&format!("vault policy write {name} ")).unwrap();
    let (command, _) = guide[start..].split_once("\nEOF").unwrap();
    vault.run(&format!("{command}\nEOF"));
}

#[track_caller]
fn assert_fails<T: Debug>(result: Result<T, KeyServiceError>, kind: ErrorKind) -> String {
    let error = result.unwrap_err();
    assert_eq!(error.kind, kind, "{error}");
    error.to_string()
}
