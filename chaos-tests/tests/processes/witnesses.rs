//! Witnesses of the audit log: servers, witnesses and verifiers as processes.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

use std::path::PathBuf;
use std::time::Duration;

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::wait;
use chaos_tests::real_processes::witness::WitnessProcess;
use serde_json::Value;

const PATIENCE: Duration = Duration::from_secs(90);

struct Site {
    dev: DevCluster,
    folder: tempfile::TempDir,
    log: String,
}

impl Site {
    fn new(servers: &str) -> Self {
        let dev = DevCluster::start(&["--servers", servers]);
        let verified = wait::wait_until("a checkpoint is signed", PATIENCE, || {
            let verified = dev.run(&["audit", "verify", "-o", "json"]);
            let status = verified.status.success();
            status.then(|| serde_json::from_slice::<Value>(&verified.stdout).unwrap())
        });
        Self {
            log: verified["vkey"].as_str().unwrap().to_owned(),
            folder: tempfile::tempdir().unwrap(),
            dev,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn witness(&self, name: &str, listen: &str) -> WitnessProcess {
        WitnessProcess::start(&self.path(name), &self.log, listen)
    }

    /// Writes a policy for which these witnesses and one that never answers are asked.
    fn policy(&self, witnesses: &[(&str, &WitnessProcess)], quorum: &str) -> String {
        let mut text = format!("log {}\n", self.log);
        for (name, witness) in witnesses {
            text.push_str(&witness.policy_line(name));
        }
        text.push_str(quorum);
        let path = self.path("policy");
        std::fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    }

    fn standing(&self) -> Value {
        self.dev.json(&["cluster", "witnesses"])
    }

    /// Where each server shows the log.
    fn urls(&self) -> Vec<String> {
        let name = self.log.split('+').next().unwrap();
        let last = name.rsplit('/').next().unwrap();
        let servers = self.dev.endpoints().servers;
        servers
            .iter()
            .map(|server| format!("http://{}/audit/{last}", server.http))
            .collect()
    }

    fn create(&self, name: &str) -> std::process::Output {
        let endpoints = self.dev.endpoints();
        let id = format!("spiffe://{}/{name}", endpoints.trust_domain);
        let parent = endpoints.node_alias();
        let create = ["entry", "create", "--parent-id", &parent];
        let whom = ["--spiffe-id", &id, "--selector", "unix:uid:4242"];
        self.dev.run(&[&create[..], &whom].concat())
    }
}

#[test]
fn every_server_shows_what_a_quorum_cosigned_and_anybody_can_demand_it() {
    let site = Site::new("3");
    let (one, two) = (
        site.witness("one", "127.0.0.1:0"),
        site.witness("two", "127.0.0.1:0"),
    );
    let away = site.witness("away", "127.0.0.1:0");
    let of = [("one", &one), ("two", &two), ("away", &away)];
    let policy = site.policy(&of, "group g 2 one two away\nquorum g\n");
    drop(away);
    site.dev
        .json(&["cluster", "witnesses", "--policy", &policy]);
    let standing = wait::wait_until("a quorum cosigns", PATIENCE, || {
        let standing = site.standing();
        let has_quorum = standing["quorum_at"].is_string();
        (has_quorum && standing["witnesses"][2]["problem"] != "").then_some(standing)
    });
    assert_eq!(standing["mode"], "observe");
    assert_eq!(standing["log_vkey"], site.log.as_str());
    let problem = standing["witnesses"][2]["problem"].as_str().unwrap();
    assert!(problem.contains("does not answer"), "{problem}");
    for url in site.urls() {
        wait::wait_until("each server shows it", PATIENCE, || {
            let verified = site
                .dev
                .run(&["audit", "verify", &url, "--policy", &policy]);
            verified.status.success().then_some(())
        });
    }

    let svid = site.path("tls");
    let svid = svid.to_str().unwrap();
    let id = format!("spiffe://{}/partner", site.dev.endpoints().trust_domain);
    site.dev
        .json(&["x509", "mint", "--spiffe-id", &id, "--write", svid]);
    let proof = site.path("svid.tlog-proof");
    let proof = proof.to_str().unwrap();
    let proved = site
        .dev
        .run(&["audit", "prove", &format!("{svid}/svid.pem")]);
    assert!(proved.status.success(), "{proved:?}");
    std::fs::write(proof, &proved.stdout).unwrap();
    let verified = site
        .dev
        .json(&["audit", "verify", proof, "--policy", &policy]);
    assert_eq!(verified["witnesses"].as_array().unwrap().len(), 2);
    let all = std::fs::read_to_string(&policy).unwrap();
    std::fs::write(&policy, all.replace("g 2 ", "g 3 ")).unwrap();
    let refused = site
        .dev
        .run(&["audit", "verify", proof, "--policy", &policy]);
    assert_eq!(refused.status.code(), Some(8));
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(said.contains("no cosignature from away"), "{said}");
    assert!(said.contains("MM-3566"), "{said}");
}

#[test]
fn a_strict_cluster_gives_nobody_new_an_identity_until_its_witness_is_back() {
    let site = Site::new("1");
    let witness = site.witness("one", "127.0.0.1:0");
    let listen = witness.listen.clone();
    let policy = site.policy(&[("one", &witness)], "quorum one\n");
    let set = |arguments: &[&str]| {
        let set = site
            .dev
            .run(&[&["cluster", "witnesses"], arguments].concat());
        let said = String::from_utf8_lossy(&set.stderr).into_owned();
        (set.status.code(), said)
    };
    let (code, said) = set(&["--policy", &policy, "--mode", "strict"]);
    assert_eq!(code, Some(6), "{said}");
    assert_eq!(set(&["--policy", &policy, "--limit", "10s"]).0, Some(0));
    wait::wait_until("it can be strict", PATIENCE, || {
        (set(&["--mode", "strict"]).0 == Some(0)).then_some(())
    });
    assert!(site.create("before").status.success());
    drop(witness);
    let mut made = 0;
    let said = wait::wait_until("new entries are refused", PATIENCE, || {
        made += 1;
        let created = site.create(&format!("e{made}"));
        let said = String::from_utf8_lossy(&created.stderr).into_owned();
        (!created.status.success()).then_some(said)
    });
    assert!(said.contains("MM-1330"), "{said}");
    assert!(said.contains("mintmark cluster witnesses"), "{said}");
    let doctor = site.dev.run(&["doctor", "-o", "json"]);
    let found = String::from_utf8_lossy(&doctor.stdout).into_owned();
    assert!(found.contains("too few witnesses"), "{found}");
    assert!(site.dev.run(&["x509", "fetch"]).status.success());

    let _back = site.witness("one", &listen);
    wait::wait_until("entries can be made again", PATIENCE, || {
        site.create("after").status.success().then_some(())
    });
}
