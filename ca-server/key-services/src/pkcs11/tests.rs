//! The protection of the PIN, with a script as the helper. `chaos-tests/slow/tests/key_services` uses SoftHSM.
#![allow(clippy::unwrap_used, reason = "tests")]

use mintmark_identity::key_manager::{KeyAlgorithm, SigningKey};
use mintmark_identity::svid::x509::structure::PublicKeyParts;
use mintmark_pkcs11::KeyAttributes;
use mintmark_runtime::Host;
use mintmark_runtime::child::run_with_input;
use mintmark_runtime::environment::Environment;
use serde_json::Value;

use super::*;

/// Logs each request and its own surroundings, and behaves according to the PIN.
const HELPER: &str = r#"#!/bin/sh
read -r request
echo "$request" >>"$DIRECTORY/requests"
{ echo "$@"; export -p; } >"$DIRECTORY/surroundings"
case $request in
  *'"pin":"right-pin"'*) echo 'mintmark-pkcs11: {"login":"Accepted","result":{"Ok":{"Bytes":[1]}}}' ;;
  *'"pin":"crash-pin"'*) exit 1 ;;
  *) echo 'mintmark-pkcs11: {"login":"Rejected","result":{"Err":["WrongCredentials","no"]}}' ;;
esac
"#;

struct Site {
    directory: tempfile::TempDir,
    context: KeyContext,
    config: Pkcs11Config,
}

impl Site {
    async fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (path, program) = (directory.path(), directory.path().join("helper"));
        // Written by a child: a file that this process had open while another test forked could not be executed.
        let script = r#"cat >"$0"; chmod +x "$0""#;
        let (shell, arguments) = (
            Path::new("/bin/sh"),
            ["-c", script, program.to_str().unwrap()],
        );
        run_with_input(shell, &arguments, HELPER.as_bytes(), TIMEOUT)
            .await
            .unwrap();
        Self {
            context: KeyContext {
                host: Host::os(),
                environment: Environment::default(),
                state_dir: path.join("keys"),
            },
            config: Pkcs11Config {
                module: "/module.so".into(),
                token: "token".into(),
                key: "key".into(),
                pin_file: path.join("pin"),
                program: Some(program),
                environment: [("DIRECTORY".into(), path.display().to_string())].into(),
            },
            directory,
        }
    }

    fn write_pin(&self, pin: &str, mode: u32) {
        let disk = &self.context.host.disk;
        disk.write_atomic(&self.config.pin_file, pin.as_bytes(), mode)
            .unwrap();
    }

    /// Uses a new client, as a restarted server or `doctor` would.
    async fn call(&self) -> Result<(), ErrorKind> {
        let key = self.config.open(&self.context).unwrap();
        let output = key.call(Operation::PublicKey).await;
        output.map(drop).map_err(|error| error.kind)
    }

    fn read(&self, name: &str) -> String {
        let content = self
            .context
            .host
            .disk
            .read(&self.directory.path().join(name));
        String::from_utf8(content.unwrap_or_default()).unwrap()
    }

    fn requests(&self, field: &str) -> Vec<Value> {
        let parse = |line| serde_json::from_str::<Value>(line).unwrap()[field].take();
        self.read("requests").lines().map(parse).collect()
    }
}

#[tokio::test]
async fn each_wrong_pin_is_presented_once_across_restarts_and_concurrent_calls() {
    let site = Site::new().await;
    let rejected = Err(ErrorKind::WrongCredentials);
    for pin in ["wrong-1", "wrong-2", "wrong-1\r\n"] {
        site.write_pin(pin, 0o600);
        assert_eq!(tokio::join!(site.call(), site.call()), (rejected, rejected));
    }
    site.write_pin("\u{feff}right-pin\n", 0o600);
    assert_eq!(site.call().await, Ok(()));
    assert_eq!(site.requests("pin"), ["wrong-1", "wrong-2", "right-pin"]);

    let surroundings = site.read("surroundings");
    assert!(surroundings.starts_with(SERVE_ARGUMENT) && !surroundings.contains("right-pin"));
    for name in site
        .context
        .host
        .disk
        .list(&site.context.state_dir)
        .unwrap()
    {
        assert_eq!(site.read(&format!("keys/{name}")), "", "{name}");
    }
}

#[tokio::test]
async fn the_helper_learns_of_an_interrupted_login() {
    let site = Site::new().await;
    site.write_pin("crash-pin", 0o600);
    assert_eq!(site.call().await, Err(ErrorKind::Unavailable));
    site.write_pin("right-pin", 0o600);
    assert_eq!((site.call().await, site.call().await), (Ok(()), Ok(())));
    assert_eq!(site.requests("is_after_interruption"), [false, true, false]);
}

#[tokio::test]
async fn no_pin_is_presented_if_it_is_unusable_or_the_attempt_cannot_be_recorded() {
    let mut site = Site::new().await;
    assert_eq!(site.call().await, Err(ErrorKind::WrongCredentials));
    site.write_pin("\n", 0o600);
    assert_eq!(site.call().await, Err(ErrorKind::WrongCredentials));
    site.write_pin("right-pin", 0o644);
    assert_eq!(site.call().await, Err(ErrorKind::Misconfigured));
    site.write_pin("right-pin", 0o600);
    site.context.state_dir = site.config.pin_file.join("keys");
    assert_eq!(site.call().await, Err(ErrorKind::Misconfigured));
    assert_eq!(site.read("requests"), "");
}

#[tokio::test]
async fn a_missing_helper_is_named_and_is_not_an_attempt() {
    let mut site = Site::new().await;
    site.write_pin("right-pin", 0o600);
    let helper = site.config.program.replace("/no/mintmark-pkcs11".into());
    assert_eq!(site.call().await, Err(ErrorKind::Misconfigured));
    site.config.program = helper;
    assert_eq!(site.call().await, Ok(()));
    assert_eq!(site.requests("is_after_interruption"), [false]);
}

#[test]
fn public_keys_are_rebuilt_from_their_attributes() {
    let raw = |key: &SigningKey| PublicKeyParts::parse(key.spki_der()).unwrap().key.to_vec();
    let key = SigningKey::generate(KeyAlgorithm::EcP256).unwrap();
    for point in [raw(&key), [vec![0x04, 65], raw(&key)].concat()] {
        let parameters = b"\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07".to_vec();
        let spki = spki_of(&KeyAttributes::Ec { parameters, point });
        assert_eq!(spki.unwrap(), key.spki_der());
    }
    let key = SigningKey::generate(KeyAlgorithm::MlDsa65).unwrap();
    let spki = spki_of(&KeyAttributes::MlDsa { value: raw(&key) });
    assert_eq!(spki.unwrap(), key.spki_der());
    let value = vec![0; 1312];
    assert_eq!(spki_of(&KeyAttributes::MlDsa { value }), None);
}
