//! `mintmark tpm ek` against swtpm.

use std::process::Output;

use chaos_tests::counterparts::{Counterpart, isolated};

use crate::tpm::site::{assert_fails, mintmark, stdout};
use crate::tpm::swtpm::{FLUSH_HANDLES, Swtpm};

/// `TPM2_StartAuthSession` for an unbound, unsalted policy session with SHA-256.
const START_SESSION: &str =
    "80010000002b0000017640000007400000070010111111111111111111111111111111110000010010000b";

fn ek(tpm: &Swtpm, flags: &str) -> Output {
    let line = format!("tpm ek --device {} {flags}", tpm.socket());
    mintmark(&tpm.file(""), &line)
}

#[test]
fn hashes_and_certificates_equal_those_of_tpm2_tools() {
    isolated(&[Counterpart::Swtpm], || {
        let tpm = Swtpm::with_certificates();
        assert_eq!(stdout(&ek(&tpm, "")), tpm.hash("rsa-2048"));
        for key_type in ["ec-p256", "ec-p384"] {
            let printed = stdout(&ek(&tpm, &format!("--key-type {key_type}")));
            assert_eq!(printed, tpm.hash(key_type));
        }
        let stored = tpm.shell("tpm2_nvread 0x1c00002 | openssl x509 -inform der");
        assert_eq!(stdout(&ek(&tpm, "--certificates")), stored);
        let missing = ek(&tpm, "--certificates --key-type ec-p256");
        assert_fails(&missing, &["no certificate for its ec-p256"]);
        tpm.assert_clean();
    });
}

#[test]
fn an_endorsement_password_is_explained_and_can_be_supplied() {
    isolated(&[Counterpart::Swtpm], || {
        let tpm = Swtpm::without_certificates();
        let hash = tpm.hash("rsa-2048");
        tpm.shell("tpm2_changeauth -c e secret; umask 77; echo secret >right; echo other >wrong");
        assert_fails(
            &ek(&tpm, ""),
            &[
                "MM-3800",
                "none is configured",
                "--endorsement-password-file",
            ],
        );
        let with = |file| ek(&tpm, &format!("--endorsement-password-file {file}"));
        assert_fails(&with("wrong"), &["rejected the endorsement password"]);
        assert_fails(&with("missing"), &["missing cannot be used"]);
        assert_eq!(stdout(&with("right")), hash);
        tpm.assert_clean();
    });
}

#[test]
fn an_unusable_device_is_explained() {
    isolated(&[Counterpart::Swtpm], || {
        let mut tpm = Swtpm::without_certificates();
        let at = |path| mintmark(&tpm.file(""), &format!("tpm ek --device {path}"));
        assert_fails(&at("missing"), &["no TPM found at missing", "firmware"]);
        tpm.shell("echo kept >file");
        assert_fails(&at("file"), &["not a character device"]);
        assert_eq!(tpm.shell("cat file"), "kept");

        // The agent's unit also lacks this capability.
        let binary = chaos_tests::real_processes::binary::mintmark_binary().display();
        let denied = tpm.shell(&format!(
            "chmod 0 tpm.sock; ! setpriv --bounding-set -dac_override {binary} tpm ek --device tpm.sock 2>&1; chmod 600 tpm.sock"
        ));
        assert!(denied.contains("SupplementaryGroups=tss"), "{denied}");

        tpm.shell("for n in 1 2; do tpm2_createprimary -G ecc -c $n.ctx; done");
        // `tpm2_startauthsession` would save its session instead of leaving it loaded.
        std::fs::write(tpm.file("command"), hex::decode(START_SESSION).unwrap()).unwrap();
        tpm.shell("tpm2_send <command >response");
        assert_ne!(tpm.shell("tpm2_getcap handles-loaded-session"), "");
        assert_fails(&ek(&tpm, ""), &["OBJECT_MEMORY", FLUSH_HANDLES]);
        let loaded = tpm.shell("tpm2_getcap handles-transient");
        assert_eq!(loaded.lines().count(), 2, "only the other program's");
        tpm.flush_handles();
        stdout(&ek(&tpm, ""));

        tpm.shell("tpm2_hierarchycontrol -C p ehEnable clear");
        assert_fails(&ek(&tpm, ""), &["enable the endorsement hierarchy"]);
        tpm.power_off();
        assert_fails(&ek(&tpm, ""), &["cannot be opened", "running emulator"]);
        tpm.power_on();
        stdout(&ek(&tpm, ""));
    });
}
