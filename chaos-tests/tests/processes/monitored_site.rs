//! The files of a stopped server and agent, and an operator's view of them once a test has started them.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

use std::path::PathBuf;
use std::process::{Command, Output};

use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::cluster::WAIT_MAX;
use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::free_address::free_address;
use chaos_tests::real_processes::setup_folder::SetupFolder;
use chaos_tests::real_processes::wait::wait_until;
use serde_json::Value;

use super::daemons::get;
use super::metrics::faults;

pub struct MonitoredSite {
    pub folder: SetupFolder,
    pub server_http: String,
    pub agent_http: String,
}

impl MonitoredSite {
    pub fn create() -> Self {
        let folder = SetupFolder::create();
        let dev = DevCluster::start_in(folder.path(), &[]);
        let site = Self {
            server_http: dev.endpoints().servers.remove(0).http,
            agent_http: free_address().to_string(),
            folder,
        };
        dev.stop();
        site.configure("agent", &format!("probes_address = '{}'", site.agent_http));
        site
    }

    pub fn config(&self, daemon: &str) -> PathBuf {
        self.folder.path().join(format!("config/{daemon}.toml"))
    }

    /// Appends `settings`, in which `DIR` is the site's directory, and removes the used join token.
    pub fn configure(&self, daemon: &str, settings: &str) {
        let before = std::fs::read_to_string(self.config(daemon)).unwrap();
        let kept = Vec::from_iter(before.lines().filter(|line| !line.starts_with("join_")));
        let added = settings.replace("DIR", self.folder.path().to_str().unwrap());
        std::fs::write(self.config(daemon), kept.join("\n") + "\n" + &added).unwrap();
    }

    pub fn write(&self, name: &str, content: &str) {
        std::fs::write(self.folder.path().join(name), content).unwrap();
    }

    /// Names the sockets, because the CLI refuses the directory of a development cluster that `dev` is not running.
    pub fn run(&self, arguments: &[&str]) -> Output {
        let workload_api = format!("unix://{}", self.folder.folder("public/api.sock"));
        Command::new(mintmark_binary())
            .args(arguments)
            .args(["-o", "json"])
            .env("SPIFFE_ENDPOINT_SOCKET", workload_api)
            .env(
                "MINTMARK_SERVER_SOCKET",
                self.folder.folder("admin/server-1.sock"),
            )
            .output()
            .unwrap()
    }

    pub fn succeed(&self, arguments: &[&str]) {
        let output = self.run(arguments);
        assert!(output.status.success(), "{output:?}");
    }

    /// Returns the texts of the warnings with this ID that `doctor` shows on the server.
    pub fn warnings(&self, id: &str) -> String {
        let config = self.config("server-1");
        let output = self.run(&["doctor", "--config", config.to_str().unwrap()]);
        let all: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
        let found = all
            .iter()
            .filter(|one| one["id"] == id && one["severity"] == "warning");
        found.map(|one| one["what"].as_str().unwrap()).collect()
    }

    pub fn wait_for_warnings(&self, id: &str, texts: &[&str]) {
        wait_until(&format!("{id} names {texts:?}"), WAIT_MAX, || {
            let found = self.warnings(id);
            texts.iter().all(|text| found.contains(text)).then_some(())
        });
    }
}

/// Returns a daemon's metrics, which must be well formed and documented.
pub fn scrape(address: &str) -> String {
    let (_, body) = wait_until("metrics are served", WAIT_MAX, || get(address, "/metrics"));
    assert_eq!(faults(&body), [""; 0]);
    body
}
