//! Keys in a SoftHSM token, through the real helper.

use std::sync::Arc;

use chaos_tests::counterparts::{Counterpart, SoftHsm, isolated};
use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::free_address::free_address;
use mintmark_key_services::testing::{signing_conformance, wrapping_conformance};
use mintmark_key_services::{ErrorKind, KeyService, SignatureAlgorithm, Wrapped};

use crate::key_services::{assert_fails, block_on};

fn with_token(test: impl AsyncFnOnce(&SoftHsm)) {
    isolated(&[Counterpart::SoftHsm, Counterpart::Pkcs11Helper], || {
        let token = SoftHsm::create();
        token.generate("kek", "AES:32");
        block_on(test(&token));
    });
}

/// The helper is not next to the test's executable.
fn open_table(table: &str) -> Arc<dyn KeyService> {
    let helper = Counterpart::Pkcs11Helper.program();
    crate::key_services::open(&format!("{table}program = {helper:?}"))
}

fn open(token: &SoftHsm, key: &str) -> Arc<dyn KeyService> {
    open_table(&token.key_table(key))
}

fn set_can_sign(token: &SoftHsm, can_sign: bool) {
    let script = crate::key_services::write("set_can_sign.py", include_str!("set_can_sign.py"));
    let (module, pin, value) = (SoftHsm::MODULE, SoftHsm::PIN, u8::from(can_sign));
    token.run(&format!("python3 {script:?} {module} {pin} {value}"));
}

#[test]
fn keys_conform_and_the_token_is_unchanged() {
    with_token(async |token| {
        token.run("softhsm2-util --init-token --free --label other --pin 1234 --so-pin 1234");
        let keys = [
            ("p256", "EC:prime256v1", SignatureAlgorithm::EcdsaP256Sha256),
            ("p384", "EC:secp384r1", SignatureAlgorithm::EcdsaP384Sha384),
            ("rsa", "rsa:3072", SignatureAlgorithm::RsaPkcs1Sha256),
        ];
        for (label, key_type, _) in keys {
            token.generate(label, key_type);
        }
        let objects = || token.run("p11 --list-objects | sort");
        let before = objects();
        wrapping_conformance(&*open(token, "kek")).await;
        for (label, _, algorithm) in keys {
            signing_conformance(&*open(token, label), algorithm).await;
        }
        assert_eq!(objects(), before);
    });
}

#[test]
fn each_failure_has_its_own_error() {
    with_token(async |token| {
        token.generate("root", "EC:prime256v1");
        let (kek, root) = (open(token, "kek"), open(token, "root"));
        let wrapped = kek.wrap(b"secret", b"server").await.unwrap();
        let public = root.public_key().await.unwrap();
        assert_fails(
            root.wrap(b"secret", b"server").await,
            ErrorKind::WrongKeyType,
        );
        assert_fails(kek.public_key().await, ErrorKind::WrongKeyType);

        for (right, wrong, kind, named) in [
            ("\"kek\"", "\"kex\"", ErrorKind::KeyNotFound, "kex"),
            (
                "\"mintmark\"",
                "\"mint\"",
                ErrorKind::Unavailable,
                "[\"mintmark\"]",
            ),
            (
                "libsofthsm2",
                "libsofthsm3",
                ErrorKind::Misconfigured,
                "No such file or directory. Correct",
            ),
            (
                "softhsm2.conf",
                "absent.conf",
                ErrorKind::Unavailable,
                "`environment`",
            ),
        ] {
            let key = open_table(&token.key_table("kek").replace(right, wrong));
            let error = assert_fails(key.wrap(b"secret", b"server").await, kind);
            assert!(error.contains(named), "{error}");
        }

        set_can_sign(token, false);
        assert_fails(root.public_key().await, ErrorKind::KeyDisabled);
        assert_fails(root.sign(&public, b"message").await, ErrorKind::KeyDisabled);
        set_can_sign(token, true);
        root.sign(&public, b"message").await.unwrap();

        token.run(
            "p11 --delete-object --type secrkey --label kek
            for half in privkey pubkey; do p11 --delete-object --type $half --label root; done",
        );
        token.generate("kek", "AES:32");
        token.generate("root", "EC:prime256v1");
        assert_fails(kek.unwrap(&wrapped, b"server").await, ErrorKind::KeyChanged);
        assert_fails(root.sign(&public, b"message").await, ErrorKind::KeyChanged);

        token.generate("root", "EC:prime256v1");
        assert_fails(root.public_key().await, ErrorKind::Misconfigured);
    });
}

#[test]
fn a_wrong_pin_reaches_the_token_once() {
    with_token(async |token| {
        let wrap = async || open(token, "kek").wrap(b"secret", b"server").await;
        token.write_pin("000000");
        let error = assert_fails(wrap().await, ErrorKind::WrongCredentials);
        assert!(token.has_failed_login());

        // A successful login resets the token's count, so another attempt would show.
        token.run("p11 --list-objects");
        for _ in 0..5 {
            assert_fails(wrap().await, ErrorKind::WrongCredentials);
        }
        assert!(!token.has_failed_login());

        // The advice for a PIN that has since become correct.
        token.run("p11 --change-pin --new-pin 000000");
        assert_fails(wrap().await, ErrorKind::WrongCredentials);
        let record = error
            .split_once("delete ")
            .unwrap()
            .1
            .split_once(')')
            .unwrap()
            .0;
        std::fs::remove_file(record).unwrap();
        wrap().await.unwrap();
    });
}

#[test]
fn a_login_whose_result_was_lost_is_not_repeated_if_it_failed() {
    with_token(async |token| {
        let helper = Counterpart::Pkcs11Helper.program();
        token.run(&format!(
            r#"printf '#!/bin/sh\n{} "$@" >/dev/null\nexit 1\n' >crashing; chmod +x crashing"#,
            helper.display()
        ));
        let program = token.directory().join("crashing");
        let crashing =
            crate::key_services::open(&format!("{}program = {program:?}", token.key_table("kek")));
        let key = open(token, "kek");
        assert_fails(
            crashing.wrap(b"secret", b"server").await,
            ErrorKind::Unavailable,
        );
        key.wrap(b"secret", b"server").await.unwrap();

        token.write_pin("000000");
        assert_fails(
            crashing.wrap(b"secret", b"server").await,
            ErrorKind::Unavailable,
        );
        let error = assert_fails(
            key.wrap(b"secret", b"server").await,
            ErrorKind::WrongCredentials,
        );
        assert!(error.contains("interrupted"), "{error}");
        token.write_pin(SoftHsm::PIN);
        key.wrap(b"secret", b"server").await.unwrap();
    });
}

#[test]
fn restarts_doctor_and_config_check_do_not_repeat_a_wrong_pin() {
    with_token(async |token| {
        let [api, peer, http] = [(); 3].map(|()| free_address());
        let (directory, key) = (token.directory().display(), token.key_table("kek"));
        let config = format!(
            "trust_domain = 'example.org'\nname = 'one'\n\
             data_dir = '{directory}/data'\nkeys_dir = '{directory}/keys'\n\
             [listen]\napi = '{api}'\npeer = '{peer}'\nhttp = '{http}'\nadmin_socket = '{directory}/admin.sock'\n\
             [kek.services.hsm]\n{key}"
        );
        let config = crate::key_services::write("server.toml", &config);
        let mintmark = |arguments: &str| {
            let command = format!(
                "timeout 60 {:?} {arguments} {config:?} 2>&1",
                mintmark_binary()
            );
            String::from_utf8(token.try_run(&command).stdout).unwrap()
        };
        token.write_pin("000000");
        mintmark("config check");
        assert!(!token.has_failed_login());
        let output = mintmark("server run --config");
        assert!(output.contains("PinIncorrect"), "{output}");

        token.run("p11 --list-objects");
        for _ in 0..3 {
            let output = mintmark("server run --config");
            assert!(output.contains("MM-1461"), "{output}");
            mintmark("config check");
            mintmark("doctor --config");
        }
        assert!(!token.has_failed_login());
    });
}

#[test]
fn a_token_may_choose_its_own_iv_but_not_a_constant_one() {
    with_token(async |token| {
        let source = crate::key_services::write("own_iv.c", include_str!("own_iv.c"));
        let (module, inner) = (token.directory().join("own_iv.so"), SoftHsm::MODULE);
        token.run(&format!(
            "cc -shared -fPIC '-DMODULE={inner:?}' -o {module:?} {source:?} -ldl"
        ));
        let with_iv = |mode: &str| {
            let table = token
                .key_table("kek")
                .replace(inner, module.to_str().unwrap());
            open_table(&table.replace("SOFTHSM2_CONF", &format!("IV = '{mode}', SOFTHSM2_CONF")))
        };
        wrapping_conformance(&*with_iv("overwrite")).await;
        wrapping_conformance(&*with_iv("append")).await;
        assert_fails(
            with_iv("literal").wrap(b"secret", b"server").await,
            ErrorKind::WrongKeyType,
        );
    });
}

/// Release 0.4 stores a 12-byte IV, the ciphertext and the tag. These are from test case 14 of the GCM specification.
#[test]
fn a_copy_in_the_format_of_release_0_4_opens() {
    with_token(async |token| {
        token.run("head -c 32 /dev/zero >key; p11 --write-object key --type secrkey --key-type AES:32 --label old --usage-decrypt");
        let ciphertext = 0xcea7_403d_4d60_6b6e_074e_c5d3_baf3_9d18_u128.to_be_bytes();
        let tag = 0xd0d1_c8a7_9999_6bf0_265b_98b5_d48a_b919_u128.to_be_bytes();
        let wrapped = Wrapped {
            key_id: "id=,kcv=dc95c0".to_owned(),
            ciphertext: [&[0; 12][..], &ciphertext, &tag].concat(),
        };
        let secret = open(token, "old").unwrap(&wrapped, b"").await.unwrap();
        assert_eq!(secret.expose(), [0; 16]);
    });
}
