//! Servers whose key-encryption keys are wrapped by key services.

use chaos_tests::counterparts::{Counterpart, isolated};
use serde_json::json;

use crate::unseal::backend::{Backend, with_backend};
use crate::unseal::site::{MINT, Site, write_secret};

const TO_SERVICES: &str = "mintmark cluster migrate-kek --to key-services";
const TO_LOCAL: &str = "mintmark cluster migrate-kek --to local";
const BOTH: [&str; 2] = ["kek1", "kek2"];

/// A server starts with two copies, restarts during an outage, loses one key, and leaves the service.
fn outage_and_loss_of_one_key(site: &mut Site, backend: &Backend) {
    site.configure("a", &backend.kek_tables(site, &BOTH));
    site.run("a", "mintmark config check $CONFIG");
    site.start("a");
    site.wait_until_issuing("a");
    assert!(!site.path("a/keys/kek").exists());

    backend.set_outage(true);
    site.run("a", MINT);
    site.restart("a");
    site.wait_for_finding("a", "key-service", "critical", "MM-146");
    site.wait_for_finding("a", "vault", "critical", "no key service");
    site.refuses("a", MINT, &["MM-1303"]);
    backend.set_outage(false);
    site.wait_until_issuing("a");

    backend.lose_key("kek1");
    site.restart("a");
    site.wait_until_issuing("a");
    site.wait_for_finding("a", "key-service", "warning", "kek1 has been failing");
    let series = "mintmark_kek_copy_failing_since_timestamp_seconds{key_service=\"kek1\"";
    site.wait_for_metric("a", series);

    site.configure("a", &backend.kek_tables(site, &["kek2"]));
    site.wait_for_finding("a", "kek-services", "warning", "kek1");
    site.run("a", TO_SERVICES);
    site.wait_until_cleared("a", "key-service");
    site.wait_until_cleared("a", "kek-services");

    // The last key is lost too, while the server runs.
    backend.lose_key("kek2");
    site.run("a", TO_LOCAL);
    site.configure("a", "");
    site.restart("a");
    site.wait_until_issuing("a");
}

#[test]
fn a_server_survives_an_outage_and_lost_keys_in_openbao() {
    with_backend(Counterpart::OpenBao, outage_and_loss_of_one_key);
}

#[test]
fn a_server_survives_an_outage_and_lost_keys_in_vault() {
    with_backend(Counterpart::Vault, outage_and_loss_of_one_key);
}

#[test]
fn a_server_survives_an_outage_and_lost_keys_in_softhsm() {
    with_backend(Counterpart::SoftHsm, outage_and_loss_of_one_key);
}

#[test]
fn a_server_survives_an_outage_and_lost_keys_in_aws_kms() {
    with_backend(Counterpart::Moto, outage_and_loss_of_one_key);
}

#[test]
fn a_running_cluster_migrates_in_both_directions_with_one_command() {
    with_backend(Counterpart::OpenBao, |site, backend| {
        let tables = backend.kek_tables(site, &BOTH);
        site.configure("a", "");
        site.start("a");
        site.wait_until_issuing("a");
        site.join("b", "a", "");
        site.join("c", "a", &tables);
        assert!(!site.path("c/keys/kek").exists());

        // One server's file has a typo.
        site.configure("a", &tables);
        site.configure("b", &backend.kek_tables(site, &["kek1", "kek3"]));
        let advice = site.wait_for_finding("a", "kek-services", "warning", "no copy");
        let parts = ["MM-3810", "1 of 3", "b: kek.services.kek3: MM-146"];
        site.refuses("a", advice["fix"].as_str().unwrap(), &parts);
        site.wait_for_finding("c", "kek-migration", "warning", "kek3");
        site.wait_for_metric("b", "mintmark_kek_migration_failing");
        site.run("b", MINT);
        site.configure("b", &tables);
        let migrated = site.json("c", TO_SERVICES);
        assert_eq!(migrated["servers"][1]["kek_services"], json!(BOTH));
        site.wait_until_cleared("c", "kek-migration");
        site.wait_until_success(
            "a",
            "mintmark audit list --action cluster.migrate-kek -o json | grep -q kek/key-services",
        );

        // The old key file is still there, and opens nothing. The sealed server replicates, and completes a quorum.
        assert!(site.path("b/keys/kek").exists());
        site.configure("b", "");
        site.wait_for_finding("b", "kek-services", "critical", "does not list");
        let verdicts = site.findings("a", "unseal");
        let verdicts: Vec<_> = verdicts
            .iter()
            .map(|one| [&one["about"], &one["severity"]])
            .collect();
        assert_eq!(
            json!(verdicts),
            json!([["b", "critical"], ["a", "ok"], ["c", "ok"]])
        );
        site.restart("b");
        site.wait_for_finding("a", "key-service", "critical", "put it back");
        site.kill("c");
        site.wait_until_issuing("a");
        site.refuses("b", MINT, &["MM-1303"]);
        site.configure("b", &tables);
        site.restart("b");
        site.wait_until_issuing("b");

        // The stopped server migrates when it returns.
        site.refuses("a", TO_LOCAL, &["1 of 3", "c: it is unreachable"]);
        site.start("c");
        site.wait_until_success("c", "! grep -q copies c/keys/vault.key");
        backend.set_outage(true);
        for name in ["a", "b", "c"] {
            site.restart(name);
            site.wait_until_issuing(name);
        }
    });
}

/// Starts a server with a copy of the credential store, as systemd does.
fn start_with_credentials(site: &mut Site) {
    site.run("a", "rm -rf given; cp -r store given");
    let directory = site.path("given").display().to_string();
    site.environment = vec![("CREDENTIALS_DIRECTORY".to_owned(), directory)];
    site.start("a");
    site.wait_until_issuing("a");
}

#[test]
fn a_credential_replaces_a_key_only_after_a_restart_has_proved_it() {
    with_backend(Counterpart::OpenBao, |site, backend| {
        let local = "[kek]\ncredential = 'kek'\n";
        let both = format!("{local}{}", backend.kek_tables(site, &["kek1"]));
        site.configure("a", &both);
        site.run("a", "mkdir store; head -c 32 /dev/urandom >store/kek");
        start_with_credentials(site);
        site.refuses("a", TO_LOCAL, &["pending", "then restart", "--cancel"]);
        // A restarted container keeps its copy of a Secret.
        site.restart("a");
        site.wait_for_finding("a", "kek-migration", "warning", "delete its pod");
        site.run("a", "grep -q copies a/keys/vault.key");
        site.kill("a");
        start_with_credentials(site);
        site.wait_for_finding("a", "unseal", "info", "if its original is unchanged");
        let repeated = site.json("a", TO_LOCAL).to_string();
        assert!(repeated.contains("keep the current key"), "{repeated}");

        // The server still has a copy of the deleted credential when the key service is lost.
        site.run("a", TO_SERVICES);
        site.run("a", "rm store/kek");
        backend.lose_key("kek1");
        site.refuses("a", TO_LOCAL, &["do not restart", "set `kek.file`"]);
        site.wait_for_finding("a", "unseal", "critical", "set `kek.file`");
        site.configure(
            "a",
            &format!("[kek]\nfile = {:?}\n", site.path("a/keys/new")),
        );
        site.run("a", TO_LOCAL);
        site.wait_for_finding("a", "unseal", "ok", "a/keys/new");
        site.kill("a");
        start_with_credentials(site);

        let outside = site.path("outside");
        let file = format!("[kek]\nfile = {outside:?}\n");
        site.configure("a", &file);
        site.refuses("a", TO_LOCAL, &["pending", "`kek.durable_files`"]);

        // The new file does not survive a reboot.
        std::fs::remove_file(&outside).unwrap();
        site.restart("a");
        site.wait_for_finding("a", "kek-migration", "warning", "restart it if you edit");
        site.configure(
            "a",
            &format!("[kek]\nfile = {:?}\n", site.path("a/keys/new")),
        );
        site.wait_for_finding("a", "vault", "critical", "edited `kek`");
        site.restart("a");
        site.wait_until_issuing("a");
        site.run("a", "mintmark cluster migrate-kek --cancel");

        site.configure("a", &file);
        site.refuses("a", TO_LOCAL, &["pending", "`kek.durable_files`"]);
        site.restart("a");
        site.wait_until_issuing("a");
        site.wait_for_finding("a", "kek-migration", "warning", "`kek.durable_files`");
        site.configure("a", &format!("{file}durable_files = [{outside:?}]\n"));
        site.run("a", TO_LOCAL);
        site.wait_for_finding("a", "unseal", "ok", "outside");

        site.run("a", "sed -i '/^keys_dir/s/keys.$/moved-&/' $CONFIG");
        site.refuses("a", TO_LOCAL, &["now puts `keys_dir`"]);
    });
}

#[test]
fn a_failed_migration_is_reported_as_pending_and_can_be_cancelled() {
    with_backend(Counterpart::OpenBao, |site, backend| {
        let cancel = "mintmark cluster migrate-kek --cancel";
        site.configure("a", &backend.kek_tables(site, &["kek1"]));
        site.start("a");
        site.wait_until_issuing("a");
        backend.set_outage(true);
        site.restart("a");
        site.wait_for_finding("a", "vault", "critical", "no key service");
        site.refuses("a", TO_LOCAL, &["is pending", "is sealed", cancel]);
        site.wait_for_finding("a", "kek-migration", "warning", cancel);
        assert_eq!(
            site.json("a", cancel)["servers"][0]["kek_services"],
            json!(["kek1"])
        );
        backend.set_outage(false);
        site.wait_until_issuing("a");
        site.restart("a");
        site.wait_until_issuing("a");
        site.wait_for_finding("a", "unseal", "ok", "kek.services.kek1");
        assert!(site.findings("a", "kek-migration").is_empty());
        assert!(!site.path("a/keys/kek").exists());
    });
}

#[test]
fn a_rotated_transit_key_still_unseals_and_new_credentials_need_no_restart() {
    with_backend(Counterpart::OpenBao, |site, backend| {
        site.configure("a", &backend.kek_tables(site, &["kek1"]));
        site.start("a");
        site.wait_until_issuing("a");
        site.wait_for_finding("a", "kek-services", "info", "the only copy");
        backend
            .vault()
            .run("vault write -f transit/keys/kek1/rotate");
        let token = std::fs::read_to_string(site.path("credential")).unwrap();
        write_secret(&site.path("credential"), "s.revoked");
        site.restart("a");
        site.wait_for_finding("a", "key-service", "critical", "MM-1461");
        write_secret(&site.path("credential"), &token);
        site.wait_until_issuing("a");

        site.run("a", TO_SERVICES);
        let retire = "vault write transit/keys/kek1/config min_decryption_version=2";
        backend.vault().run(retire);
        site.restart("a");
        site.wait_until_issuing("a");
    });
}

#[test]
fn recovery_needs_one_copy_and_a_restore_needs_none_of_the_old_ones() {
    with_backend(Counterpart::OpenBao, |site, backend| {
        site.configure("a", &backend.kek_tables(site, &["kek1"]));
        backend.set_outage(true);
        let exit = site.refuses("a", "mintmark server run --config $CONFIG", &["MM-1460"]);
        assert_eq!(exit, 69, "systemd must retry");
        backend.set_outage(false);
        site.start("a");
        site.wait_until_issuing("a");
        // The backup remembers a migration to a local key, which must not affect a restored server.
        site.run("a", TO_LOCAL);
        let restore = site.back_up("a");
        site.run("a", TO_SERVICES);
        site.kill("a");

        let recover = "mintmark cluster recover --config $CONFIG --accept-lost-denials";
        backend.set_outage(true);
        site.refuses("a", recover, &["kek.services.kek1", "MM-1460"]);
        backend.set_outage(false);
        site.run("a", recover);
        site.start("a");
        site.wait_until_issuing("a");
        site.kill("a");

        backend.lose_key("kek1");
        site.configure("b", &backend.kek_tables(site, &["kek2"]));
        site.run("b", &restore);
        site.start("b");
        site.wait_until_issuing("b");
        site.wait_for_finding("b", "key-service", "ok", "kek2");
        assert!(!site.path("b/keys/kek").exists());
    });
}

#[test]
fn a_cluster_migrates_only_once_it_can_no_longer_roll_back() {
    isolated(&[Counterpart::OpenBao, Counterpart::Release03], || {
        let (mut site, old) = (Site::new(), Counterpart::Release03.program());
        let backend = Backend::start(Counterpart::OpenBao, &mut site);
        let tables = backend.kek_tables(&site, &BOTH);
        let run_old_release = |site: &mut Site| {
            site.configure("a", "");
            site.start_binary("a", &old);
            site.wait_until_issuing("a");
            site.configure("a", &tables);
            site.restart("a");
            site.wait_until_issuing("a");
        };
        run_old_release(&mut site);
        site.refuses("a", TO_SERVICES, &["MM-1219", "finish-upgrade"]);
        site.refuses("a", "mintmark cluster migrate-kek --cancel", &["MM-1219"]);
        site.kill("a");
        run_old_release(&mut site);
        site.wait_until_success("a", "mintmark cluster finish-upgrade");
        site.run("a", TO_SERVICES);
        site.run("a", "rm a/keys/kek");
        site.restart("a");
        site.wait_until_issuing("a");
    });
}
