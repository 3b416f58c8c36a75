//! Agents and operators follow `--pq full` in both directions, and only the last step locks any of them out.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::disallowed_methods,
    reason = "tests"
)]

mod last_step;

use std::path::PathBuf;
use std::process::Command;

use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::cluster::{DaemonCluster, WAIT_MAX, current_uid};
use chaos_tests::real_processes::operator::{complaint, mintmark, words};
use chaos_tests::real_processes::release::RELEASE_0_4;
use chaos_tests::real_processes::remote_user::RemoteUser;
use chaos_tests::real_processes::wait::wait_until;
use mintmark_identity::key_manager::{KeyAlgorithm, SigningKey};
use mintmark_identity::pem::parse_certificates;
use mintmark_identity::svid::x509::Certificate;
use serde_json::Value;

fn start(pq: &str, svid_ttl: &str) -> (DaemonCluster, String) {
    let arguments = ["--pq", pq, "--x509-ttl", svid_ttl, "--ca-ttl", "24h"];
    let mut cluster = DaemonCluster::create(mintmark_binary(), &arguments);
    cluster.start("server-1");
    cluster.start("agent");
    let agent = cluster.agents().pop_first().unwrap();
    (cluster, agent)
}

fn run(cluster: &DaemonCluster, line: &str) -> Value {
    cluster.run_json_until_success(None, &words(line))
}

fn active_authority(cluster: &DaemonCluster) -> Option<Value> {
    let all = run(cluster, "authority list");
    let mut all = all.as_array().unwrap().iter();
    let active = all.find(|one| one["kind"] == "x509" && one["state"] == "active");
    active.map(|one| one["id"].clone())
}

/// Changes the setting, and waits until the matching authority is active.
fn set_mode(cluster: &DaemonCluster, pq: &str) {
    let before = active_authority(cluster).unwrap();
    run(cluster, &format!("cluster settings --pq {pq}"));
    wait_until("the next authority is active", WAIT_MAX, || {
        active_authority(cluster).filter(|id| *id != before)
    });
}

fn wait_for_agent(cluster: &DaemonCluster, agent: &str, post_quantum: bool) {
    wait_until(
        &format!("post_quantum is {post_quantum} for {agent}"),
        WAIT_MAX,
        || {
            let shown = cluster.run_json(&["agent", "show", agent])?;
            (shown["connected"] == true && shown["post_quantum"] == post_quantum).then_some(())
        },
    );
}

fn classical_agents_finding(cluster: &DaemonCluster) -> bool {
    let report = Command::new(mintmark_binary())
        .args(["doctor", "-o", "json"])
        .env("MINTMARK_DIR", cluster.directory())
        .output()
        .unwrap();
    assert!(!report.stdout.is_empty(), "{}", complaint(&report));
    String::from_utf8_lossy(&report.stdout).contains("classical-agents")
}

/// An operator with a context and an API key.
struct Operator {
    user: RemoteUser,
    key_file: PathBuf,
}

impl Operator {
    fn create(cluster: &DaemonCluster) -> Self {
        let user = RemoteUser::create();
        let key_file = user.home().join("api.key");
        run(cluster, "governance enable --who oidc:group:admins");
        let key = run(
            cluster,
            &format!("key create deploy --ttl 1d --write {}", key_file.display()),
        );
        run(
            cluster,
            &format!(
                "grant create --role admin --who {}",
                key["selector"].as_str().unwrap()
            ),
        );
        let invitation = run(cluster, "context invite --name prod");
        user.json(&words(invitation["command"].as_str().unwrap())[1..]);
        Self { user, key_file }
    }

    fn login_arguments(&self) -> [&str; 3] {
        ["login", "--api-key-file", self.key_file.to_str().unwrap()]
    }

    /// Signs in, and returns true if the session has an ML-DSA key.
    fn signs_in_with_ml_dsa(&self) -> bool {
        self.user.json(&self.login_arguments());
        self.assert_served();
        let file = self.user.home().join("mintmark/contexts/prod/session.json");
        let session: Value = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
        let chain =
            parse_certificates(session["certificate"].as_str().unwrap().as_bytes()).unwrap();
        let spki = Certificate::parse(&chain[0]).unwrap().parts.tbs.spki;
        KeyAlgorithm::from_spki(spki) == Some(KeyAlgorithm::MlDsa65)
    }

    fn assert_served(&self) {
        assert!(self.user.json(&["agent", "list"]).is_array());
    }

    fn run_release_0_4(&self, arguments: &[&str]) {
        let old = RELEASE_0_4.binary();
        let current = self.user.command(&[]);
        let variables = current
            .get_envs()
            .filter_map(|(name, value)| Some((name, value?)));
        let output = Command::new(old)
            .env_clear()
            .envs(variables)
            .args(arguments)
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", complaint(&output));
    }
}

#[test]
fn connected_agents_and_contexts_follow_the_setting() {
    let (mut cluster, agent) = start("off", "1h");
    let operator = Operator::create(&cluster);
    assert!(!operator.signs_in_with_ml_dsa());
    for (pq, post_quantum) in [("full", true), ("hybrid", false), ("full", true)] {
        set_mode(&cluster, pq);
        wait_for_agent(&cluster, &agent, post_quantum);
        // The session and the cached bundle date from the previous setting.
        operator.assert_served();
        assert_eq!(operator.signs_in_with_ml_dsa(), post_quantum);
    }
    let second = cluster.start_new_agent("agent-2");
    wait_for_agent(&cluster, &second, true);
    run(&cluster, "authority rotate --kind x509");
    wait_until("the rotation finishes", WAIT_MAX, || {
        (run(&cluster, "authority rotate --status")["state"] == "finished").then_some(())
    });
    wait_for_agent(&cluster, &agent, true);
    assert!(operator.signs_in_with_ml_dsa());
}

#[test]
fn an_agent_that_was_offline_until_its_svid_expired_resumes_in_the_new_mode() {
    let (mut cluster, agent) = start("full", "10s");
    wait_for_agent(&cluster, &agent, true);
    for (pq, post_quantum) in [("off", false), ("full", true)] {
        cluster.kill("agent");
        // The activation waits until the agent's SVID has expired.
        set_mode(&cluster, pq);
        cluster.start("agent");
        wait_for_agent(&cluster, &agent, post_quantum);
    }
}

#[test]
fn agents_and_contexts_return_after_a_restore_to_the_previous_mode() {
    for (before, after) in [("off", "full"), ("full", "off")] {
        let (mut cluster, agent) = start(before, "1h");
        wait_for_agent(&cluster, &agent, before == "full");
        let operator = Operator::create(&cluster);
        let at = cluster.directory().display().to_string();
        let key = run(&cluster, &format!("backup keygen {at}/key"));
        let recipient = key["recipient"].as_str().unwrap();
        run(
            &cluster,
            &format!("backup create {at}/backup --recipient {recipient}"),
        );
        // Without a copy of the audit log, a restore revokes all API keys.
        let log = mintmark(cluster.directory(), &words("audit tail --from 0"));
        std::fs::write(format!("{at}/early.jsonl"), log.stdout).unwrap();
        set_mode(&cluster, after);
        wait_for_agent(&cluster, &agent, after == "full");
        assert_eq!(operator.signs_in_with_ml_dsa(), after == "full");

        cluster.kill("server-1");
        cluster.delete_data("server-1");
        run(
            &cluster,
            &format!(
                "backup restore {at}/backup --key-file {at}/key --audit {at}/early.jsonl --config {at}/config/server-1.toml"
            ),
        );
        cluster.start("server-1");
        wait_until("the agent replaces its key", WAIT_MAX, || {
            let key = std::fs::read(format!("{at}/keys/agent/agent.key")).unwrap();
            let is_ml_dsa =
                SigningKey::from_any_pkcs8(&key).unwrap().algorithm() == KeyAlgorithm::MlDsa65;
            (is_ml_dsa == (before == "full")).then_some(())
        });
        wait_for_agent(&cluster, &agent, before == "full");
        assert_eq!(operator.signs_in_with_ml_dsa(), before == "full");
    }
}

#[test]
fn release_0_4_keeps_working_and_its_agent_is_listed_until_it_is_upgraded() {
    let (mut cluster, agent) = start("off", "1h");
    let release = RELEASE_0_4.binary();
    cluster.set_daemon_binary("agent-2", release);
    let old = cluster.start_new_agent("agent-2");
    let operator = Operator::create(&cluster);
    assert!(!classical_agents_finding(&cluster));
    set_mode(&cluster, "full");
    wait_for_agent(&cluster, &agent, true);
    cluster.stop("agent-2");
    cluster.start("agent-2");
    wait_for_agent(&cluster, &old, false);
    run(
        &cluster,
        &format!(
            "x509 fetch --socket unix://{}",
            cluster.socket("agent-2").display()
        ),
    );
    assert!(classical_agents_finding(&cluster));

    // Both releases can use each other's sessions.
    operator.run_release_0_4(&operator.login_arguments());
    operator.run_release_0_4(&["agent", "list"]);
    operator.assert_served();
    assert!(operator.signs_in_with_ml_dsa());
    operator.run_release_0_4(&["agent", "list"]);

    cluster.stop("agent-2");
    cluster.set_daemon_binary("agent-2", mintmark_binary());
    cluster.start("agent-2");
    wait_for_agent(&cluster, &old, true);
    assert!(!classical_agents_finding(&cluster));
}

#[test]
fn an_agent_with_a_broker_socket_reconnects_with_its_classical_key() {
    let (mut cluster, agent) = start("off", "1h");
    cluster.stop("agent");
    let (at, domain) = (
        cluster.directory().display(),
        &cluster.endpoints().trust_domain,
    );
    let broker = format!(
        "[broker]\nsocket_path = '{at}/broker/api.sock'\n[[broker.clients]]\nspiffe_id = 'spiffe://{domain}/proxy'\n\
         workloads = ['/shop']\nreferences = ['process']\n"
    );
    cluster.edit_config("agent", |text| format!("{text}\n{broker}"));
    cluster.start("agent");
    wait_for_agent(&cluster, &agent, false);
    let streams = || cluster.log_of("agent").matches("receiving updates").count();
    let before = streams();
    set_mode(&cluster, "full");
    wait_until("the agent reconnects", WAIT_MAX, || {
        (streams() > before).then_some(())
    });
    wait_for_agent(&cluster, &agent, false);
}

#[test]
fn an_identity_and_a_new_agent_need_only_ml_dsa_roots() {
    let (mut cluster, _) = start("full", "1h");
    let endpoints = cluster.endpoints();
    let (at, domain, parent) = (
        cluster.directory().display().to_string(),
        &endpoints.trust_domain,
        endpoints.node_alias(),
    );
    let (id, uid) = (format!("spiffe://{domain}/admin"), current_uid());
    run(
        &cluster,
        &format!(
            "entry create --spiffe-id {id} --parent-id {parent} --selector unix:uid:{uid} --admin --key-type ml-dsa-65 \
         --require-post-quantum"
        ),
    );
    run(
        &cluster,
        &format!("x509 fetch --spiffe-id {id} --write {at}/admin-svid"),
    );
    let user = RemoteUser::create();
    let flags = format!(
        "--server {} --identity {at}/admin-svid",
        endpoints.servers[0].api
    );
    assert!(user.json(&words(&format!("agent list {flags}"))).is_array());
    user.json(&words(&format!("context add prod {flags}")));
    assert!(user.json(&words("agent list --context prod")).is_array());

    cluster.edit_config("agent", |text| {
        let is_anchor = |line: &str| {
            line.starts_with("trust_bundle_path") || line.starts_with("trust_domain_key")
        };
        let rest = Vec::from_iter(text.lines().filter(|line| !is_anchor(line))).join("\n");
        format!("trust_bundle_path = '{at}/admin-svid/bundle.pem'\n{rest}")
    });
    let second = cluster.start_new_agent("agent-2");
    wait_for_agent(&cluster, &second, true);
}
