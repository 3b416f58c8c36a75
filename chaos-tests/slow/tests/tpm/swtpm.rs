//! An emulated TPM on a Unix socket, and tpm2-tools as a second opinion.

use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use chaos_tests::counterparts::assert_isolated;
use chaos_tests::real_processes::wait::wait_until;

use crate::tpm::site::PATIENCE;

/// Creates a CA of its own, and certificates for the RSA and P-384 keys.
const MANUFACTURE: &str = r#"
printf 'statedir = %s\nsigningkey = %s/key.pem\nissuercert = %s/issuer.pem\ncertserial = %s/serial\n' \
  "$PWD" "$PWD" "$PWD" "$PWD" >ca.conf
printf 'create_certs_tool = %s\ncreate_certs_tool_config = %s/ca.conf\ncreate_certs_tool_options = /dev/null\n' \
  "$(command -v swtpm_localca)" "$PWD" >setup.conf
swtpm_setup --tpm2 --tpmstate . --config setup.conf --create-ek-cert"#;

pub const FLUSH_HANDLES: &str = "tpm2_flushcontext -t && tpm2_flushcontext -l";

pub struct Swtpm {
    directory: tempfile::TempDir,
    process: Option<Child>,
}

impl Swtpm {
    pub fn without_certificates() -> Self {
        Self::create("true")
    }

    pub fn with_certificates() -> Self {
        Self::create(MANUFACTURE)
    }

    fn create(setup: &str) -> Self {
        assert_isolated();
        let directory = tempfile::Builder::new().prefix("tpm").tempdir().unwrap();
        let process = None;
        let mut tpm = Self { directory, process };
        tpm.shell(setup);
        tpm.power_on();
        tpm
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub fn socket(&self) -> String {
        self.file("tpm.sock").display().to_string()
    }

    pub fn power_on(&mut self) {
        let socket = self.socket();
        let process = Command::new("swtpm")
            .args(["socket", "--tpm2", "--tpmstate", "dir=."])
            .args(["--flags", "not-need-init,startup-clear"])
            .args(["--server", &format!("type=unixio,path={socket}")])
            .args(["--ctrl", &format!("type=unixio,path={socket}.ctrl")])
            .current_dir(&self.directory)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        self.process = Some(process.unwrap());
        wait_until("swtpm listens", PATIENCE, || {
            UnixStream::connect(&socket).ok()
        });
    }

    pub fn power_off(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// Runs a script in the TPM's directory, in which tpm2-tools use this TPM.
    pub fn shell(&self, script: &str) -> String {
        let output = Command::new("sh")
            .args(["-ec", script])
            .env("TPM2TOOLS_TCTI", format!("swtpm:path={}", self.socket()))
            .current_dir(&self.directory)
            .output()
            .unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    /// Returns the hash of an endorsement key according to tpm2-tools.
    pub fn hash(&self, key_type: &str) -> String {
        let algorithm = match key_type {
            "rsa-2048" => "rsa",
            "ec-p256" => "ecc",
            _ => "ecc384",
        };
        self.shell(&format!(
            "tpm2_createek -G {algorithm} -c ek.ctx -f der -u ek.der; tpm2_flushcontext -t; sha256sum ek.der | cut -c -64"
        ))
    }

    /// Frees the objects and sessions of a client that was killed. On a real machine, the kernel's resource manager does this.
    pub fn flush_handles(&self) {
        self.shell(FLUSH_HANDLES);
    }

    /// Asserts that no object or session is loaded, and that no failed authorization was counted.
    pub fn assert_clean(&self) {
        for kind in ["transient", "loaded-session", "saved-session"] {
            assert_eq!(self.shell(&format!("tpm2_getcap handles-{kind}")), "");
        }
        let properties = self.shell("tpm2_getcap properties-variable");
        assert!(
            properties.contains("LOCKOUT_COUNTER: 0x0\n"),
            "{properties}"
        );
    }
}

impl Drop for Swtpm {
    fn drop(&mut self) {
        self.power_off();
    }
}
