//! Servers that need their Vault credentials rarely.

use std::time::Duration;

use chaos_tests::counterparts::{Counterpart, Vault};

use crate::unseal::backend::with_backend;
use crate::unseal::root::CREATE_ROOT;
use crate::unseal::site::{Site, write_secret};

const PERIOD: Duration = Duration::from_secs(30);

fn create_policy(vault: &Vault) {
    vault.run(r#"echo 'path "transit/*" { capabilities = ["read", "update"] }' | vault policy write transit -"#);
}

/// Writes a token file, and returns its setting.
fn token(site: &Site, vault: &Vault, file: &str, flags: &str) -> String {
    let token = vault.run(&format!(
        "vault token create -orphan -policy=transit -field=token {flags}"
    ));
    write_secret(&site.path(file), &token);
    format!("token_file = {:?}", site.path(file))
}

fn tables(site: &Site, vault: &Vault, kek_login: &str, root_login: &str) -> String {
    let service = format!("service = 'vault'\naddress = '{}'", vault.url());
    format!(
        "[kek.services.main]\n{service}\nkey = 'kek1'\n{kek_login}\n[upstream.key_service]\ncertificate = {:?}\n\
         [upstream.key_service.signing_key]\n{service}\nkey = 'ecdsa'\n{root_login}\n",
        site.path("root.pem")
    )
}

fn start_first(site: &mut Site, tables: &str) {
    site.configure("a", tables);
    site.run("a", CREATE_ROOT);
    site.start("a");
    site.wait_until_issuing("a");
}

#[test]
fn a_follower_keeps_its_tokens_alive_and_the_leader_reports_their_problems() {
    with_backend(Counterpart::OpenBao, |site, backend| {
        let vault = backend.vault();
        create_policy(vault);
        let login = token(site, vault, "a.token", "-period=1h");
        start_first(site, &tables(site, vault, &login, &login));
        let period = format!("-period={}s", PERIOD.as_secs());
        let [kek, root] = ["kek.token", "root.token"].map(|file| token(site, vault, file, &period));
        let follower = tables(site, vault, &kek, &root);
        site.join("b", "a", &follower);
        // `doctor` would renew the tokens.
        std::thread::sleep(PERIOD + Duration::from_secs(2));
        let found = site.wait_for_finding("a", "upstream", "ok", "after a restart");
        assert_eq!(found["about"], "b");
        assert!(site.findings("a", "credentials").is_empty());

        for file in ["kek.token", "root.token"] {
            token(site, vault, file, "-period=1h -explicit-max-ttl=48h");
            site.wait_for_finding(
                "a",
                "credentials",
                "warning",
                &format!("{file} is valid until"),
            );
            token(site, vault, file, "-period=1h");
            assert!(site.findings("a", "credentials").is_empty());
        }

        site.configure("b", &follower.replace("'ecdsa'", "'mistyped'"));
        site.wait_for_finding(
            "a",
            "upstream",
            "warning",
            "edited `upstream` table: MM-1463",
        );
        site.configure("b", follower.split("[upstream").next().unwrap());
        site.wait_for_finding("a", "upstream", "warning", "no longer has");
        site.configure("b", &follower);
        site.wait_until_cleared("a", "upstream");
        vault.run(&format!(
            "vault token revoke $(cat {:?})",
            site.path("root.token")
        ));
        site.wait_for_finding("a", "upstream", "warning", "MM-1461");
    });
}

#[test]
fn a_login_that_would_fail_after_a_restart_is_reported_and_an_operator_can_retry_it() {
    with_backend(Counterpart::Vault, |site, backend| {
        let vault = backend.vault();
        create_policy(vault);
        let secret = vault.run(
            "vault auth enable approle >&2
            vault write auth/approle/role/ca role_id=ca token_policies=transit >&2
            vault write -f -field=secret_id auth/approle/role/ca/secret-id",
        );
        write_secret(&site.path("secret-id"), &secret);
        let login = format!(
            "approle = {{ role_id = 'ca', secret_id_file = {:?} }}",
            site.path("secret-id")
        );
        start_first(site, &tables(site, vault, &login, &login));

        vault.run("vault write auth/approle/role/ca/role-id role_id=mistyped");
        site.wait_for_finding("a", "unseal", "critical", "MM-1461");
        vault.run(
            "vault write auth/approle/role/ca/role-id role_id=ca; vault lease revoke -sync -prefix auth/approle/login",
        );
        let found = site.findings("a", "upstream");
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(
            found[0]
                .to_string()
                .contains("MM-1470: next automatic login"),
            "{found:?}"
        );
        site.run("a", "mintmark authority prepare x509");
        site.wait_until_cleared("a", "upstream");
        site.run("a", "mintmark cluster migrate-kek --to key-services");
        site.wait_until_cleared("a", "unseal");
        site.wait_until_cleared("a", "credentials");

        // `doctor` does not repeat the rejected login of an edited table, which would move the end of the pause.
        write_secret(&site.path("wrong-id"), "wrong");
        let wrong = login.replace("secret-id", "wrong-id");
        site.configure("a", &tables(site, vault, &wrong, &wrong));
        let check = || {
            let found = ["unseal", "upstream"].map(|id| site.findings("a", id));
            let pauses = found.iter().flatten().map(|one| one["what"].to_string());
            Vec::from_iter(pauses.filter(|what| what.contains("next automatic login")))
        };
        let first = check();
        assert_eq!(first.len(), 2, "{first:?}");
        std::thread::sleep(Duration::from_secs(1));
        assert_eq!(check(), first);
    });
}
