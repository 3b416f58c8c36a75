//! Clusters whose root key is in a key service. OpenSSL verifies their SVIDs.

use chaos_tests::counterparts::{Counterpart, isolated};
use chaos_tests::real_processes::restore_drill::assert_bans_and_root_survive_a_restore;

use crate::unseal::backend::{Backend, with_backend};
use crate::unseal::site::{MINT, Site, eventually};

pub const CREATE_ROOT: &str = "mintmark server root-certificate --config $CONFIG";
const ROTATE: &str = "mintmark authority rotate --kind x509";

pub fn root_tables(site: &Site, backend: &Backend, key: &str) -> String {
    let certificate = site.path(&format!("{key}.pem"));
    let table = backend.table(site, "upstream.key_service.signing_key", key);
    format!("[upstream.key_service]\ncertificate = {certificate:?}\n{table}")
}

/// Waits until a new SVID leads to the root in this file.
pub fn wait_for_root(site: &Site, name: &str, root: &str) {
    let verify = format!(
        "openssl verify -x509_strict -CAfile {root} -untrusted svid/svid.pem svid/svid.pem"
    );
    site.wait_until_success(name, &format!("{MINT}; {verify}"));
}

/// A self-signed cluster moves under an ECDSA root, and from there under an RSA root. It is then restored, with its
/// key-encryption key in the same service.
fn move_between_roots(site: &mut Site, backend: &Backend) {
    site.configure("a", "");
    site.start("a");
    site.wait_until_issuing("a");
    site.refuses("a", CREATE_ROOT, &["MM-3811", "no `upstream.key_service`"]);
    for key in ["ecdsa", "rsa"] {
        site.configure("a", &root_tables(site, backend, key));
        site.run("a", CREATE_ROOT);
        site.refuses("a", CREATE_ROOT, &["MM-3811", "exists"]);
        site.run("a", "mintmark config check $CONFIG");
        site.restart("a");
        wait_for_root(site, "a", &format!("{key}.pem"));
        site.wait_until_cleared("a", "upstream");
    }
    let tables = root_tables(site, backend, "rsa") + &backend.kek_tables(site, &["kek1"]);
    site.configure("a", &tables);
    site.run("a", "mintmark cluster migrate-kek --to key-services");
    let root = site.path("rsa.pem").display().to_string();
    assert_bans_and_root_survive_a_restore(site, &root);
}

#[test]
fn roots_in_openbao_sign_the_authorities() {
    with_backend(Counterpart::OpenBao, move_between_roots);
}

#[test]
fn roots_in_vault_sign_the_authorities() {
    with_backend(Counterpart::Vault, move_between_roots);
}

#[test]
fn roots_in_softhsm_sign_the_authorities() {
    with_backend(Counterpart::SoftHsm, move_between_roots);
}

#[test]
fn roots_in_aws_kms_sign_the_authorities() {
    with_backend(Counterpart::Moto, move_between_roots);
}

#[test]
fn a_corporate_ca_certifies_a_key_in_softhsm_and_a_restore_keeps_that_root() {
    with_backend(Counterpart::SoftHsm, |site, backend| {
        let tables = root_tables(site, backend, "rsa") + &backend.kek_tables(site, &["kek1"]);
        site.configure("a", &tables);
        site.run("a", &format!("{CREATE_ROOT} --csr rsa.csr"));
        site.run(
            "a",
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout corp.key -subj /CN=corp \
               -days 30 -addext keyUsage=critical,keyCertSign -out corp.pem
             openssl x509 -req -in rsa.csr -CA corp.pem -CAkey corp.key -copy_extensions copy -days 20 -out rsa.pem
             cat corp.pem >>rsa.pem",
        );
        site.start("a");
        wait_for_root(site, "a", "corp.pem");
        let restore = site.back_up("a");
        site.kill("a");

        site.configure("b", &tables);
        site.run("b", &restore);
        site.start("b");
        site.wait_until_issuing("b");
        site.run("b", &format!("{ROTATE} --wait"));
        wait_for_root(site, "b", "corp.pem");
    });
}

#[test]
fn only_a_new_authority_needs_the_service_and_a_rotated_key_is_refused() {
    with_backend(Counterpart::OpenBao, |site, backend| {
        let tables = root_tables(site, backend, "ecdsa");
        site.configure("a", &tables);
        site.run("a", CREATE_ROOT);
        site.start("a");
        wait_for_root(site, "a", "ecdsa.pem");

        backend.set_outage(true);
        site.restart("a");
        wait_for_root(site, "a", "ecdsa.pem");
        site.run("a", ROTATE);
        let series = "mintmark_upstream_failing_since_timestamp_seconds{cause=\"unavailable\"";
        site.wait_for_metric("a", series);
        assert!(
            site.findings("a", "upstream")
                .iter()
                .any(|one| one["severity"] != "ok")
        );
        site.run("a", MINT);
        backend.set_outage(false);
        site.wait_until_success(
            "a",
            "mintmark authority list | grep -q 'x509.*\\(old\\|revoked\\|tainted\\)'",
        );
        site.wait_until_cleared("a", "upstream");

        backend
            .vault()
            .run("vault write -f transit/keys/ecdsa/rotate");
        site.wait_for_finding("a", "upstream", "critical", "MM-1465");
        site.configure("a", &format!("{tables}key_version = 1\n"));
        site.restart("a");
        site.wait_until_issuing("a");
        site.run("a", &format!("{ROTATE} --wait"));
        wait_for_root(site, "a", "ecdsa.pem");
    });
}

#[test]
fn a_root_with_an_ml_dsa_key_in_openbao_issues_hybrid_svids() {
    with_backend(Counterpart::OpenBao, |site, backend| {
        backend
            .vault()
            .run("bao write transit/keys/second type=mldsa-65");
        let second = backend.table(site, "upstream.key_service.ml_dsa_key", "second");
        let tables = root_tables(site, backend, "ecdsa");
        site.configure("a", &format!("[settings]\npq = 'hybrid'\n{tables}{second}"));
        site.run("a", CREATE_ROOT);
        site.start("a");
        wait_for_root(site, "a", "ecdsa.pem");
        site.run(
            "a",
            "mintmark x509 verify svid/svid.pem --bundle svid/bundle.pem --require-hybrid",
        );
    });
}

#[test]
fn release_0_3_runs_again_after_a_move_under_a_key_service() {
    isolated(&[Counterpart::OpenBao, Counterpart::Release03], || {
        let (mut site, old) = (Site::new(), Counterpart::Release03.program());
        let backend = Backend::start(Counterpart::OpenBao, &mut site);
        site.configure("a", "");
        site.start_binary("a", &old);
        site.wait_until_issuing("a");
        site.configure("a", &root_tables(&site, &backend, "ecdsa"));
        site.run("a", CREATE_ROOT);
        site.restart("a");
        wait_for_root(&site, "a", "ecdsa.pem");

        site.kill("a");
        site.configure("a", "[upstream]\nnone = true\n");
        site.start_binary("a", &old);
        site.wait_until_issuing("a");
    });
}

#[test]
fn a_follower_obtains_the_new_authority_if_the_leader_is_sealed() {
    with_backend(Counterpart::OpenBao, |site, backend| {
        let tables = root_tables(site, backend, "ecdsa");
        site.configure("a", &tables);
        site.run("a", CREATE_ROOT);
        site.start("a");
        wait_for_root(site, "a", "ecdsa.pem");
        site.join("b", "a", &tables);
        site.join("c", "a", &tables);
        site.run("a", "mv a/keys/kek kek");
        site.restart("a");
        let leads = |site: &Site, name: &str| {
            let line = "mintmark cluster status -o json | grep -q '^  \"role\": \"leader'";
            site.try_run(name, line).status.success()
        };
        eventually("the sealed server leads", || {
            let mut names = ["a", "b", "c"].into_iter();
            let leader = names.find(|name| leads(site, name))?;
            if leader != "a" {
                site.kill(leader);
                eventually("another server leads", || {
                    ["a", "b", "c"].into_iter().find(|name| leads(site, name))
                });
                site.start(leader);
                site.wait_until_issuing(leader);
            }
            (leader == "a").then_some(())
        });
        site.refuses("a", MINT, &["MM-1303"]);

        site.run("b", ROTATE);
        site.wait_until_success("b", "mintmark authority list | grep -q 'x509.*published'");
        site.run("a", "mv kek a/keys/kek");
        site.run("b", "mintmark authority rotate --status --wait");
        wait_for_root(site, "a", "ecdsa.pem");
    });
}
