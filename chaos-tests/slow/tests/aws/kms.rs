//! The KMS backend. moto cannot sign digests or with ML-DSA, so the backend's own tests cover those.

use std::sync::Arc;

use chaos_tests::counterparts::{Counterpart, Moto, isolated};
use chaos_tests::real_processes::free_address::free_address;
use chaos_tests::real_processes::machine::Machine;
use chaos_tests::real_processes::setup_folder::SetupFolder;
use mintmark_key_services::testing::wrapping_conformance;
use mintmark_key_services::{ErrorKind, KeyConfig, KeyContext, KeyService, SignatureAlgorithm};
use mintmark_runtime::host::Host;
use tokio::runtime::Runtime;

use crate::aws::cloud::succeeded;

fn open(key: &str, environment: Vec<(String, String)>) -> Arc<dyn KeyService> {
    let config: KeyConfig =
        toml::from_str(&format!("service = \"aws_kms\"\nkey = {key:?}")).unwrap();
    let context = KeyContext {
        host: Host::os(),
        environment: environment.into_iter().collect(),
        state_dir: "/nonexistent".into(),
    };
    config.open(&context).unwrap()
}

fn create_key(moto: &Moto, arguments: &str) -> String {
    moto.python(&format!(
        "print(client('kms').create_key({arguments})['KeyMetadata']['Arn'])"
    ))
}

#[test]
fn wrong_credentials_a_disabled_key_and_a_moved_alias_are_told_apart() {
    isolated(&[Counterpart::Moto], || {
        let (moto, runtime) = (Moto::start(), Runtime::new().unwrap());
        let kms = |call: String| moto.python(&format!("client('kms').{call}"));
        let (first, second) = (create_key(&moto, ""), create_key(&moto, ""));
        let key = open("alias/kek", moto.environment());
        assert_eq!(
            runtime.block_on(key.wrap(b"a", b"b")).unwrap_err().kind,
            ErrorKind::KeyNotFound
        );
        kms(format!(
            "create_alias(AliasName='alias/kek', TargetKeyId={first:?})"
        ));
        runtime.block_on(wrapping_conformance(&*key));
        let wrapped = runtime.block_on(key.wrap(&[7; 32], b"server")).unwrap();
        assert_eq!(wrapped.key_id, first);
        let unwrap = |key: &Arc<dyn KeyService>| runtime.block_on(key.unwrap(&wrapped, b"server"));

        let mut wrong = moto.environment();
        wrong.push(("AWS_SECRET_ACCESS_KEY".to_owned(), "wrong".to_owned()));
        assert_eq!(
            unwrap(&open("alias/kek", wrong)).unwrap_err().kind,
            ErrorKind::WrongCredentials
        );

        kms(format!("disable_key(KeyId={first:?})"));
        assert_eq!(unwrap(&key).unwrap_err().kind, ErrorKind::KeyDisabled);
        kms(format!("enable_key(KeyId={first:?})"));
        unwrap(&key).unwrap();

        kms(format!(
            "update_alias(AliasName='alias/kek', TargetKeyId={second:?})"
        ));
        let error = unwrap(&key).unwrap_err();
        assert!(
            error.kind == ErrorKind::KeyChanged && error.detail.contains(&first),
            "{error}"
        );
        assert_eq!(
            unwrap(&open(&first, moto.environment())).unwrap().expose(),
            [7; 32]
        );
    });
}

#[test]
fn each_type_of_key_signs() {
    isolated(&[Counterpart::Moto], || {
        let (moto, runtime) = (Moto::start(), Runtime::new().unwrap());
        for (spec, algorithm) in [
            ("ECC_NIST_P256", SignatureAlgorithm::EcdsaP256Sha256),
            ("ECC_NIST_P384", SignatureAlgorithm::EcdsaP384Sha384),
            ("RSA_2048", SignatureAlgorithm::RsaPkcs1Sha256),
        ] {
            let arn = create_key(&moto, &format!("KeySpec={spec:?}, KeyUsage='SIGN_VERIFY'"));
            let key = open(&arn, moto.environment());
            let public = runtime.block_on(key.public_key()).unwrap();
            assert_eq!(public.algorithm, algorithm);
            runtime
                .block_on(key.sign(&public, b"to be signed"))
                .unwrap();
        }
    });
}

#[test]
fn a_server_moves_its_key_encryption_key_to_kms() {
    isolated(&[Counterpart::Moto], || {
        let (moto, folder) = (Moto::start(), SetupFolder::create());
        let arn = create_key(&moto, "");
        let run = |line: &str| {
            let output = Machine::at(folder.path())
                .shell(line)
                .envs(moto.environment())
                .output();
            succeeded(line, &output.unwrap())
        };
        let (api, peer) = (free_address(), free_address());
        let init = format!(
            "mintmark init --trust-domain example.org --dir . --address {api} --peer-address {peer}"
        );
        run(&init);
        run(&format!(
            "printf '[kek.services.aws]\\nservice = \"aws_kms\"\\nkey = \"{arn}\"\\n' >> server.toml"
        ));
        run("mintmark cluster migrate-kek --to key-services");
        folder.stop();
        run("rm -f server/keys/kek");
        run(&init);
        run("mintmark jwt mint --spiffe-id spiffe://example.org/a --audience a");
    });
}

/// Runs the script in the guide's user data, with a directory in place of `/etc/mintmark` and systemd.
#[test]
fn the_guides_user_data_starts_a_cluster_under_a_root_in_kms() {
    isolated(&[Counterpart::Moto], || {
        let (moto, folder) = (Moto::start(), SetupFolder::create());
        let arn = create_key(&moto, "KeySpec='ECC_NIST_P384', KeyUsage='SIGN_VERIFY'");
        let guide = include_str!("../../../../docs/guides/root-in-hsm.md");
        let (_, script) = guide.split_once("runcmd:\n  - |").unwrap();
        let (script, _) = script.split_once("```").unwrap();
        let (api, peer) = (free_address(), free_address());
        let place = format!("{api} --peer-address {peer} --dir .");
        let start = format!("mintmark init --trust-domain example.org --address {place}");
        let script = script
            .replace("\n    ", "\n")
            .replace("KEY_ARN", &arn)
            .replace("/etc/mintmark", &folder.path().display().to_string())
            .replace("ca1.example.org", &place)
            .replace("systemctl enable --now mintmark-server", &start);
        let script = format!(
            "{script}mintmark x509 mint --spiffe-id spiffe://example.org/test --write test
             openssl verify -CAfile root.pem -untrusted test/svid.pem test/svid.pem"
        );
        let mut shell = Machine::at(folder.path()).shell(&script);
        succeeded(&script, &shell.envs(moto.environment()).output().unwrap());
    });
}
