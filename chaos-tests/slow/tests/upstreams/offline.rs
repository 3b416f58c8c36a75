//! Signing ceremonies with OpenSSL as the offline CA.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::time::Duration;

use chaos_tests::counterparts::isolated;
use chaos_tests::real_processes::remote_user::{RemoteUser, log_in};
use mintmark_runtime::host::Host;
use mintmark_runtime::http::web::WebClient;
use mintmark_runtime::testing::{CLIENT_ID, FakeIdentityProvider};
use serde_json::json;
use tokio::runtime::Runtime;

use crate::upstreams::site::{P256, RSA_4096, SERVERS, Site};

/// Starts a server and an agent. The root allows exactly one CA under it.
fn start(algorithm: &str) -> Site {
    let mut site = Site::new(&["--x509-ttl", "20s"]);
    let path_length = "-config /dev/null -addext basicConstraints=critical,CA:TRUE,pathlen:1";
    site.root("root", algorithm, path_length);
    site.configure("server-1", &site.offline_table("root"));
    site.start("server-1");
    site.cluster.start("agent");
    site
}

#[test]
fn certificates_are_imported_one_after_another_and_mistakes_are_explained() {
    isolated(&[], || {
        let site = start(RSA_4096);
        let (shell, advice) = (&site.shell, site.wait_for_finding("self-signed"));
        assert!(advice["fix"].to_string().contains("mintmark authority csr"));
        let csr = shell.runs("mintmark authority csr");
        assert_eq!(shell.runs("mintmark authority csr"), csr);

        site.root("other", P256, "");
        site.ceremony("other", "unpinned.pem");
        shell.runs(
            "printf 'keyUsage=digitalSignature' >leaf.ext && \
             openssl x509 -req -in mintmark.csr -CA root.pem -CAkey root.key -extfile leaf.ext -out leaf.pem",
        );
        for (file, problem) in [
            ("unpinned.pem other.pem", "pinned root"),
            ("leaf.pem", "CA:TRUE"),
            ("root.pem", "pending CSR"),
        ] {
            let refused = shell.fails(&format!("mintmark authority import {file}"));
            assert!(
                refused.contains("MM-1492") && refused.contains(problem),
                "{refused}"
            );
        }

        site.ceremony("root", "first.pem");
        shell.runs("openssl x509 -in first.pem -noout -text | grep pathlen:0");
        let first = site.import("first.pem");
        site.wait_for_root("root");
        site.wait_for_no_finding();
        let refused = shell.fails("mintmark authority prepare x509");
        assert!(refused.contains("MM-1491"), "{refused}");

        // A rotation waits for the next import, and then revokes the first one.
        shell.runs("mintmark authority rotate --kind x509");
        site.wait_for_finding("requires a new X.509 key");
        site.ceremony("root", "second.pem");
        shell.runs("openssl x509 -in second.pem -outform der -out second.der");
        assert_ne!(site.import("second.der"), first);
        shell.runs("mintmark authority rotate --status --wait");
        site.wait_for_no_finding();
        shell.fails("mintmark authority import first.pem");
        let log = shell.runs("mintmark audit tail --from 0 -o json");
        for action in ["\"authority.request\"", "\"authority.import\""] {
            assert!(log.contains(action), "{action}");
        }
        site.restore_under("root", true);
    });
}

impl Site {
    fn back_up(&self) -> String {
        let key = self.path("key.txt");
        let made = self.cluster.run_json(&["backup", "keygen", &key]).unwrap();
        let (file, recipient) = (
            self.path("cluster.age"),
            made["recipient"].as_str().unwrap(),
        );
        let create = ["backup", "create", &file, "--recipient", recipient];
        let made = self.cluster.run_json(&create).unwrap();
        made["trust_domain_key_pin"].as_str().unwrap().to_owned()
    }

    fn restore(&mut self, pin: &str) {
        self.shell
            .runs("mintmark audit tail --from 0 -o json >audit.jsonl");
        self.cluster.kill("server-1");
        self.cluster.delete_data("server-1");
        self.shell.runs(&format!(
            "mintmark backup restore cluster.age --key-file key.txt --config config/server-1.toml \
             --audit audit.jsonl --pin {pin}"
        ));
        self.start("server-1");
    }
}

#[test]
fn a_restore_brings_back_the_pending_key_so_that_no_ceremony_is_needed() {
    isolated(&[], || {
        let mut site = start(P256);
        site.ceremony("root", "signed.pem");
        let pin = site.back_up();
        let imported = site.import("signed.pem");
        site.wait_for_root("root");
        site.restore(&pin);
        // The agent brings back the certificate, but not its key.
        site.eventually(&format!("mintmark authority list | grep {imported}"));
        let refused = site.shell.fails("mintmark authority import signed.pem");
        assert!(refused.contains("--allow-exposed-key"), "{refused}");
        assert_eq!(site.import("signed.pem --allow-exposed-key"), imported);
        site.cluster.wait_until_issuing(None);
        site.wait_for_root("root");
        site.wait_for_no_finding();
    });
}

#[test]
fn a_restore_keeps_an_imported_authority_but_not_one_that_was_tainted_since() {
    isolated(&[], || {
        let mut site = start(P256);
        site.ceremony("root", "first.pem");
        let first = site.import("first.pem");
        site.ceremony("root", "second.pem");
        let pin = site.back_up();
        let second = site.import("second.pem");
        site.shell
            .runs(&format!("mintmark authority taint {second}"));
        site.restore(&pin);
        assert_eq!(site.active(), first);
        site.wait_for_finding("requires a new X.509 key");
        let import = "mintmark authority import second.pem --allow-exposed-key";
        let refused = site.shell.fails(import);
        assert!(refused.contains("tainted or revoked"), "{refused}");
        site.shell.runs("mintmark authority csr --new-key");
        site.ceremony("root", "third.pem");
        site.import("third.pem");
        site.wait_for_no_finding();
    });
}

/// Follows redirects, as a browser does during sign-in.
async fn browse(mut address: String) {
    let web = WebClient {
        host: Host::os(),
        timeout: Duration::from_secs(20),
        response_bytes_max: 1 << 20,
    };
    loop {
        let response = web.get(&address.parse().unwrap()).await.unwrap();
        let Some(next) = response.headers().get("location") else {
            return;
        };
        next.to_str().unwrap().clone_into(&mut address);
    }
}

#[test]
fn a_remote_import_waits_for_an_approver_who_sees_the_root() {
    isolated(&[], || {
        let (site, runtime) = (start(P256), Runtime::new().unwrap());
        let provider = runtime.block_on(FakeIdentityProvider::start(&Host::os(), "127.0.0.1:0"));
        site.shell.runs(&format!(
            "mintmark governance enable --who oidc:group:admins && \
             mintmark cluster settings --oidc-issuer {} --oidc-client-id {CLIENT_ID}",
            provider.issuer
        ));
        let invite = ["context", "invite", "--name", "prod"];
        let invitation = site.cluster.run_json(&invite).unwrap();
        let line = invitation["command"].as_str().unwrap();
        let [grace, ada] = ["grace", "ada"].map(|name| {
            let user = RemoteUser::create();
            user.json(&line.split(' ').skip(1).collect::<Vec<_>>());
            provider.behaviour().claims =
                json!({ "sub": name, "name": name, "groups": ["admins"] });
            let output = log_in(&user, &[], |address| runtime.block_on(browse(address)));
            assert!(output.status.success(), "{output:?}");
            user
        });
        site.ceremony("root", "signed.pem");
        let (file, before) = (site.path("signed.pem"), site.active());
        let import = ["authority", "import", &file];
        grace.run_refused(&import, 4, &["MM-1350"]);
        grace.json(&["governance", "approvals", "--require", "1"]);
        grace.run_refused(&["authority", "csr", "--new-key"], 4, &["MM-1350"]);

        let mut waiting = grace.command(&import);
        let waiting = waiting.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut waiting = waiting.spawn().unwrap();
        let mut notes = BufReader::new(waiting.stderr.take().unwrap()).lines();
        let request = notes.by_ref().map_while(Result::ok).find_map(|line| {
            let (_, id) = line.trim().split_once("mintmark request approve ")?;
            Some(id.to_owned())
        });
        let root = site
            .shell
            .runs("openssl x509 -in root.pem -outform der | sha256sum");
        let shown = ada.json(&["request", "list"])[0]["action"].to_string();
        assert!(
            shown.contains(&format!("root = sha256:{}", &root[..64])),
            "{shown}"
        );
        assert_eq!(site.active(), before);

        let approve = ["request", "approve", &request.unwrap(), "--yes"];
        assert_eq!(ada.json(&approve)["state"], "done");
        let notes: Vec<_> = notes.map_while(Result::ok).collect();
        assert!(waiting.wait().unwrap().success(), "{notes:?}");
        site.wait_for_root("root");
    });
}

#[test]
fn removing_a_server_asks_for_a_new_import_and_the_authority_signs_until_then() {
    isolated(&[], || {
        let mut site = Site::new(&["--servers", "3"]);
        site.root("root", P256, "");
        for server in SERVERS {
            site.configure(server, &site.offline_table("root"));
            site.cluster.start(server);
        }
        for server in SERVERS {
            site.cluster.wait_until_issuing(Some(server));
        }
        site.ceremony("root", "first.pem");
        let first = site.import("first.pem");
        site.ceremony("root", "early.pem");

        let status = ["cluster", "status"];
        let status = site
            .cluster
            .run_json_until_success(Some("server-3"), &status);
        let remove = format!("mintmark cluster remove {}", status["node_id"]);
        let printed = site.shell.runs(&remove);
        assert!(printed.contains("import a successor"), "{printed}");
        let advice = site.wait_for_finding("a server removal");
        assert!(advice["fix"].to_string().contains("mintmark authority csr"));
        site.cluster.wait_until_issuing(Some("server-1"));
        assert_eq!(site.active(), first);

        // The removed server had this key too.
        let refused = site.shell.fails("mintmark authority import early.pem");
        assert!(refused.contains("--new-key"), "{refused}");
        site.shell.runs("mintmark authority csr --new-key");
        site.ceremony("root", "second.pem");
        assert_ne!(site.import("second.pem"), first);
        site.wait_for_no_finding();
    });
}
