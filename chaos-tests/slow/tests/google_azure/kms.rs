//! A server whose key-encryption key and root key are in Cloud KMS or Key Vault.

use std::path::PathBuf;
use std::process::Command;

use chaos_tests::counterparts::isolated;
use chaos_tests::real_processes::restore_drill::{self, assert_bans_and_root_survive_a_restore};
use mintmark_key_services::azure::fake::{self as key_vault, FakeKeyVault};
use mintmark_key_services::gcp::fake::{self as cloud_kms, FakeCloudKms};
use mintmark_runtime::host::Host;

use crate::google_azure::site::{Cloud, MINT, Site};

const LOG: &str = "ca/restarted.log";

impl restore_drill::RestorableServer for Site {
    fn shell(&self, line: &str) -> Command {
        Site::shell(self, "ca", line)
    }

    fn config(&self) -> PathBuf {
        self.path("ca/server.toml")
    }

    fn stop(&mut self) {
        Site::stop(self, "ca");
    }

    fn start(&mut self) {
        self.restart_server();
    }
}

/// Moves both keys of a running cluster into the service, restarts with a disabled key and with wrong credentials, and
/// restores a backup.
fn unseal_and_sign(site: &mut Site, [wrapping, signing]: [String; 2], set_disabled: impl Fn(bool)) {
    site.edit_config(|text| {
        format!(
            "{text}\n[kek.services.cloud]\n{wrapping}\n[upstream.key_service]\ncertificate = {:?}\n[upstream.key_service.signing_key]\n{signing}\n",
            site.path("ca/root.pem")
        )
    });
    site.on_server("mintmark server root-certificate --config server.toml");
    site.restart_server();
    site.wait_until_success(&format!(
        "{MINT} && openssl verify -CAfile root.pem -untrusted svid/svid.pem svid/svid.pem"
    ));
    site.on_server("mintmark cluster migrate-kek --to key-services");

    set_disabled(true);
    site.restart_server();
    site.wait_for_text(LOG, "MM-1464");
    assert!(!site.succeeds("ca", MINT));
    set_disabled(false);
    site.wait_until_success(MINT);

    site.write("wrong.json", &site.google.service_account_key(1));
    site.extra_environment = vec![
        (
            "GOOGLE_APPLICATION_CREDENTIALS",
            site.path("wrong.json").display().to_string(),
        ),
        ("AZURE_CLIENT_SECRET", "wrong".to_owned()),
    ];
    site.restart_server();
    site.wait_for_text(LOG, "MM-1461");
    site.extra_environment.clear();
    site.restart_server();
    site.wait_until_success(MINT);

    let root = site.path("ca/root.pem").display().to_string();
    assert_bans_and_root_survive_a_restore(site, &root);
}

#[test]
fn cloud_kms_unseals_a_server_and_holds_its_root() {
    isolated(&[], || {
        let mut site = Site::start(Cloud::Google);
        let kms = site
            .runtime
            .block_on(FakeCloudKms::start(&Host::os(), &site.google));
        let (keys, endpoint) = (cloud_kms::KEYS, &kms.server.url);
        let tables = ["aes", "p384/cryptoKeyVersions/1"].map(|key| {
            format!("service = 'gcp_kms'\nkey = '{keys}/{key}'\nendpoint = '{endpoint}'")
        });
        unseal_and_sign(&mut site, tables, |is_disabled| {
            kms.faults().failure = is_disabled.then_some(cloud_kms::DISABLED);
        });
    });
}

#[test]
fn key_vault_unseals_a_server_and_holds_its_root() {
    isolated(&[], || {
        let mut site = Site::start(Cloud::Azure);
        let vault = site.runtime.block_on(FakeKeyVault::start(&Host::os()));
        let url = &vault.server.url;
        let tables = ["rsa", "p256"]
            .map(|key| format!("service = 'azure_key_vault'\nkey = '{url}/keys/{key}'"));
        unseal_and_sign(&mut site, tables, |is_disabled| {
            vault.state().failure = is_disabled.then_some(key_vault::DISABLED);
        });
    });
}
