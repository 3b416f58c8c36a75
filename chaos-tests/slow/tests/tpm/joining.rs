//! An agent joins with swtpm: enrolment, lost disks, manufacturers' CAs, bans, approvals and restores.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use chaos_tests::counterparts::{Counterpart, isolated};
use chaos_tests::real_processes::cluster::current_uid;
use chaos_tests::real_processes::remote_user::{RemoteUser, log_in};
use chaos_tests::real_processes::status_page::send_request;
use chaos_tests::real_processes::wait::wait_until;
use mintmark_runtime::host::Host;
use mintmark_runtime::testing::{CLIENT_ID, FakeIdentityProvider};
use serde_json::json;

use crate::tpm::site::{PATIENCE, Site, assert_fails, stdout};
use crate::tpm::swtpm::Swtpm;

const NOT_ENROLLED: &str = "MM-1411";

/// Starts a server on which this process gets the identity `/db` from any TPM that is enrolled with the name `db`.
fn site(keys: &str) -> Site {
    let site = Site::start(&format!("[attestation.tpm]\n{keys}"));
    site.json("cluster finish-upgrade");
    site.json("entry create --parent-id spiffe://a.test/spire/server --spiffe-id spiffe://a.test/node/db --selector tpm:name:db");
    site.json(&format!(
        "entry create --parent-id spiffe://a.test/node/db --spiffe-id spiffe://a.test/db --selector unix:uid:{}",
        current_uid()
    ));
    site
}

fn join(site: &mut Site, tpm: &Swtpm, key_type: &str) -> String {
    let hash = tpm.hash(key_type);
    site.json(&format!("tpm create {hash} --name db"));
    site.start_fresh_agent(tpm, &format!("key_type = {key_type:?}"));
    site.wait_until_served("/db", true);
    hash
}

fn agent_id(hash: &str) -> String {
    format!("spiffe://a.test/spire/agent/tpm/{hash}")
}

#[test]
fn a_node_joins_once_enrolled_and_again_after_losing_its_disk() {
    isolated(&[Counterpart::Swtpm], || {
        let (mut site, tpm) = (site(""), Swtpm::without_certificates());
        assert_fails(&site.run("tpm create db"), &["MM-3801", "mintmark tpm ek"]);
        for key_type in ["rsa-2048", "ec-p256", "ec-p384"] {
            let (hash, keys) = (tpm.hash(key_type), format!("key_type = {key_type:?}"));
            site.start_fresh_agent(&tpm, &keys);
            site.wait_for_log(&format!("mintmark tpm create {hash}"));
            let created = site.json(&format!("tpm create {hash} --name db"));
            assert_eq!(created[0]["agent_id"], agent_id(&hash));
            site.wait_until_served("/db", true);
            assert_eq!(site.json(&format!("tpm show {hash}"))["state"], "joined");
            let show = format!("agent show {}", agent_id(&hash));
            let first = site.json(&show);
            let selectors = first["selectors"].as_array().unwrap();
            assert!(selectors.contains(&json!(format!("tpm:pub_hash:{hash}"))));
            tpm.assert_clean();

            site.start_fresh_agent(&tpm, &keys);
            site.wait_until_served("/db", true);
            assert_ne!(site.json(&show)["serial"], first["serial"]);
            tpm.assert_clean();
        }
        assert_fails(&site.run("tpm delete db"), &["matches 3 IDs"]);
    });
}

#[test]
fn a_running_agent_attests_again_after_its_tpm_was_unavailable_and_reset() {
    isolated(&[Counterpart::Swtpm], || {
        let (mut site, mut tpm) = (site(""), Swtpm::without_certificates());
        let hash = tpm.hash("ec-p384");
        tpm.shell("tpm2_changeauth -c e secret; umask 77; echo secret >password");
        site.json(&format!("tpm create {hash} --name db"));
        let password = tpm.file("password");
        let keys = format!("key_type = 'ec-p384'\nendorsement_password_file = {password:?}");
        site.start_fresh_agent(&tpm, &keys);
        site.wait_until_served("/db", true);
        tpm.power_off();
        assert_fails(&site.run("doctor"), &["cannot be opened"]);
        site.json(&format!("agent evict {}", agent_id(&hash)));
        site.wait_for_log("cannot be opened");
        tpm.power_on();
        wait_until("the node joins again", PATIENCE, || {
            (site.json("tpm show db")["state"] == "joined").then_some(())
        });
        site.wait_until_served("/db", true);
        tpm.assert_clean();
    });
}

#[test]
fn a_slow_tpm_is_not_blamed_on_the_servers() {
    isolated(&[Counterpart::Swtpm], || {
        let (mut site, tpm) = (site(""), Swtpm::without_certificates());
        join(&mut site, &tpm, "rsa-2048");
        site.0.kill("agent");
        site.0.delete_data("agent");
        // swtpm serves one connection at a time.
        let other_client = std::os::unix::net::UnixStream::connect(tpm.socket()).unwrap();
        site.0.start("agent");
        site.wait_for_log("the TPM did not respond");
        drop(other_client);
        site.wait_until_served("/db", true);
        assert!(!site.0.log_of("agent").contains("no server responded"));
    });
}

#[test]
fn a_deletion_ends_access_and_a_ban_outlasts_disk_and_enrolment() {
    isolated(&[Counterpart::Swtpm], || {
        let (mut site, tpm) = (site(""), Swtpm::without_certificates());
        let hash = join(&mut site, &tpm, "rsa-2048");
        assert_eq!(site.json("tpm delete db")["evicted"], agent_id(&hash));
        site.wait_for_log(NOT_ENROLLED);
        site.wait_until_served("/db", false);
        assert_fails(&site.run("tpm show db"), &["MM-3802", "mintmark tpm list"]);
        site.json(&format!("tpm create {hash} --name db"));
        site.wait_until_served("/db", true);

        site.json(&format!("agent ban {}", agent_id(&hash)));
        site.wait_until_served("/db", false);
        site.json(&format!("tpm delete {}", &hash[..12]));
        let created = site.json(&format!("tpm create {hash} --name db"));
        assert_eq!(created[0]["state"], "banned");
        site.start_fresh_agent(&tpm, "");
        site.wait_for_log("banned");
        site.wait_until_served("/db", false);
    });
}

#[test]
fn with_manufacturers_configured_a_node_needs_a_certificate_and_an_enrolment() {
    isolated(&[Counterpart::Swtpm], || {
        let (tpm, other) = (Swtpm::with_certificates(), Swtpm::with_certificates());
        let bundle = tpm.file("manufacturers.pem");
        let mut site = site(&format!("ca_bundle_paths = [{bundle:?}]"));
        assert_fails(&site.run("doctor"), &["manufacturers.pem cannot be used"]);
        site.start_fresh_agent(&tpm, "");
        site.wait_for_log("cannot read attestation.tpm.ca_bundle_paths");
        tpm.shell("cp issuer.pem manufacturers.pem");
        site.wait_for_log(NOT_ENROLLED);
        join(&mut site, &tpm, "rsa-2048");
        join(&mut site, &tpm, "ec-p384");

        site.json(&format!("tpm create {} --name db", tpm.hash("ec-p256")));
        site.start_fresh_agent(&tpm, "key_type = 'ec-p256'");
        site.wait_for_log("no certificate for its ec-p256");

        // Its CAs have the same names as the configured ones.
        site.json(&format!("tpm create {} --name db", other.hash("rsa-2048")));
        site.start_fresh_agent(&other, "");
        site.wait_for_log("not issued by a configured manufacturer CA");

        // As Intel does, store the intermediate in the TPM, split over several indices and padded.
        site.0.kill("agent");
        other.flush_handles();
        other.shell(&format!(
            "(openssl x509 -in issuer.pem -outform der; head -c 100 /dev/zero) | split -b 700 -d -a 1 - part
             for n in 0 1; do
               tpm2_nvdefine 0x1c0010$n -s $(wc -c <part$n) -a 'ownerwrite|ownerread'
               tpm2_nvwrite 0x1c0010$n -C o -i part$n
             done
             cat swtpm-localca-rootca-cert.pem >>{bundle:?}"
        ));
        site.start_fresh_agent(&other, "");
        site.wait_until_served("/db", true);
    });
}

#[test]
fn a_tpm_that_stores_no_certificate_joins_with_a_file() {
    isolated(&[Counterpart::Swtpm], || {
        let tpm = Swtpm::with_certificates();
        tpm.shell("tpm2_nvread 0x1c00002 -o rsa.der; tpm2_nvread 0x1c00016 -o ecc.der; tpm2_nvundefine -C p 0x1c00002");
        let mut site = site(&format!("ca_bundle_paths = [{:?}]", tpm.file("issuer.pem")));
        site.json(&format!("tpm create {} --name db", tpm.hash("rsa-2048")));
        site.start_fresh_agent(&tpm, "");
        site.wait_for_log("set attestation.tpm.ek_certificate_path");

        tpm.shell("echo 'Not Found' >ek.crt");
        let keys = format!("ek_certificate_path = {:?}", tpm.file("ek.crt"));
        site.start_fresh_agent(&tpm, &keys);
        let checked = format!("{:?}", site.run("config check config/agent.toml"));
        assert!(checked.contains("contains no certificate"), "{checked}");
        tpm.shell("cp ecc.der ek.crt");
        assert_fails(&site.run("doctor"), &["not for this TPM's rsa-2048 key"]);
        tpm.shell("cp rsa.der ek.crt");
        site.wait_until_served("/db", true);
    });
}

#[test]
fn a_restore_keeps_enrolments_and_repeats_later_deletions_and_bans() {
    isolated(&[Counterpart::Swtpm], || {
        let (mut site, tpm) = (site(""), Swtpm::without_certificates());
        let deleted = join(&mut site, &tpm, "ec-p256");
        let banned = join(&mut site, &tpm, "ec-p384");
        let kept = join(&mut site, &tpm, "rsa-2048");
        let key = site.json("backup keygen key.txt");
        let recipient = key["recipient"].as_str().unwrap();
        site.json(&format!(
            "backup create cluster.age --recipient {recipient}"
        ));
        site.json(&format!("tpm delete {deleted}"));
        site.json(&format!("agent ban {}", agent_id(&banned)));
        site.json(&format!("tpm create {}", "ab".repeat(32)));
        let events = stdout(&site.run("audit tail --from 0 -o json"));
        std::fs::write(site.0.directory().join("events.jsonl"), events + "\n").unwrap();

        site.0.kill("server-1");
        site.0.delete_data("server-1");
        site.json(
            "backup restore cluster.age --identity key.txt --config config/server-1.toml --audit events.jsonl",
        );
        site.0.start("server-1");
        let listed = site.0.run_json_until_success(None, &["tpm", "list"]);
        assert_eq!(listed.as_array().unwrap().len(), 2, "{listed}");
        assert_eq!(site.json(&format!("tpm show {banned}"))["state"], "banned");
        assert_eq!(site.json(&format!("tpm show {kept}"))["state"], "joined");
        site.start_fresh_agent(&tpm, "key_type = 'ec-p256'");
        site.wait_for_log(NOT_ENROLLED);
        site.start_fresh_agent(&tpm, "");
        site.wait_until_served("/db", true);
    });
}

/// Follows the redirects of a sign-in, as a browser would.
fn browse(mut url: String) {
    while let Some((address, page)) = url.trim_start_matches("http://").split_once('/') {
        let head = format!("GET /{page} HTTP/1.1\r\nHost: {address}\r\n");
        url = send_request(address, &head).unwrap().location;
    }
}

fn sign_in(site: &Site, provider: &FakeIdentityProvider, name: &str) -> RemoteUser {
    let user = RemoteUser::create();
    let invitation = site.json("context invite --name prod");
    let words = invitation["command"].as_str().unwrap().split(' ');
    user.json(&words.skip(1).collect::<Vec<_>>());
    provider.behaviour().claims = json!({ "sub": name, "name": name, "groups": ["admins"] });
    stdout(&log_in(&user, &[], browse));
    user
}

#[test]
fn a_file_of_machines_needs_one_approval_and_a_deletion_none() {
    isolated(&[Counterpart::Swtpm], || {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let provider = runtime.block_on(FakeIdentityProvider::start(&Host::os(), "127.0.0.1:0"));
        let (mut site, tpm) = (site(""), Swtpm::without_certificates());
        site.json("governance enable --who oidc:group:admins");
        let issuer = &provider.issuer;
        site.json(&format!(
            "cluster settings --oidc-issuer {issuer} --oidc-client-id {CLIENT_ID}"
        ));
        let [requester, approver] = ["one", "two"].map(|name| sign_in(&site, &provider, name));
        requester.json(&["governance", "approvals", "--require", "1"]);

        let (hash, file) = (tpm.hash("rsa-2048"), tpm.file("machines.txt"));
        let others = (1..500).map(|number| format!("{number:064x},node-{number}\r\n"));
        std::fs::write(&file, format!("{hash} db\r\n{}", String::from_iter(others))).unwrap();
        let mut create = requester.command(&["tpm", "create", "--file", file.to_str().unwrap()]);
        let create = create.stdout(Stdio::null()).stderr(Stdio::piped());
        let mut create = create.spawn().unwrap();
        let mut notes = BufReader::new(create.stderr.take().unwrap()).lines();
        let request = notes.by_ref().map_while(Result::ok).find_map(|line| {
            eprintln!("{line}");
            let (_, id) = line.split_once("mintmark request approve ")?;
            Some(id.trim().to_owned())
        });
        let request = request.unwrap();
        site.start_fresh_agent(&tpm, "");
        site.wait_for_log(NOT_ENROLLED);
        let shown = approver.json(&["request", "show", &request]).to_string();
        assert!(shown.contains(&hash) && shown.contains("node-499"));
        approver.json(&["request", "approve", &request, "--yes"]);
        assert!(create.wait().unwrap().success());
        site.wait_until_served("/db", true);
        assert_eq!(site.json("tpm list").as_array().unwrap().len(), 500);

        requester.json(&["tpm", "delete", "db"]);
        site.wait_until_served("/db", false);
    });
}
