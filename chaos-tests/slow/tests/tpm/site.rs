//! One server and one agent, and the commands that an operator runs against them.

use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::cluster::DaemonCluster;
use chaos_tests::real_processes::wait::wait_until;
use serde_json::Value;

use crate::tpm::swtpm::Swtpm;

/// Far more than anything here takes, also on a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// Runs `mintmark` with the words of `line`.
pub fn mintmark(directory: &Path, line: &str) -> Output {
    let mut command = Command::new(mintmark_binary());
    command.args(line.split_whitespace()).current_dir(directory);
    command.env("MINTMARK_DIR", directory).output().unwrap()
}

pub fn stdout(output: &Output) -> String {
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

#[track_caller]
pub fn assert_fails(output: &Output, parts: &[&str]) {
    let text = [&output.stdout[..], &output.stderr[..]].concat();
    let text = String::from_utf8_lossy(&text);
    assert!(!output.status.success(), "{text}");
    for part in parts {
        assert!(text.contains(part), "{part}: {text}");
    }
}

pub struct Site(pub DaemonCluster);

impl Site {
    /// Starts the server with these additions to its configuration.
    pub fn start(server_tables: &str) -> Self {
        let mut cluster = DaemonCluster::create(mintmark_binary(), &["--trust-domain", "a.test"]);
        cluster.edit_config("server-1", |text| format!("{text}\n{server_tables}\n"));
        cluster.start("server-1");
        cluster.run_json_until_success(None, &["cluster", "status"]);
        Self(cluster)
    }

    pub fn run(&self, line: &str) -> Output {
        mintmark(self.0.directory(), line)
    }

    pub fn json(&self, line: &str) -> Value {
        serde_json::from_str(&stdout(&self.run(&format!("{line} -o json")))).unwrap()
    }

    /// Starts the agent with an empty disk, no token, and this `[attestation.tpm]` section.
    pub fn start_fresh_agent(&mut self, tpm: &Swtpm, keys: &str) {
        if self.0.exit_status("agent").is_none() && self.0.is_running("agent") {
            self.0.kill("agent");
        }
        tpm.flush_handles();
        let device = tpm.socket();
        self.0.delete_data("agent");
        std::fs::write(self.0.directory().join("log/agent.log"), "").unwrap();
        self.0.edit_config("agent", |text| {
            let lines = text.lines().take_while(|line| *line != "[attestation.tpm]");
            let lines = lines.filter(|line| !line.starts_with("join_token"));
            let common = lines.collect::<Vec<_>>().join("\n");
            format!("{common}\n[attestation.tpm]\ndevice = {device:?}\n{keys}\n")
        });
        self.0.start("agent");
    }

    pub fn wait_for_log(&self, text: &str) {
        wait_until(text, PATIENCE, || {
            self.0.log_of("agent").contains(text).then_some(())
        });
    }

    /// Waits until this process receives an SVID with this path, or no longer does.
    pub fn wait_until_served(&self, path: &str, expected: bool) {
        let id = format!("\"spiffe://a.test{path}\"");
        wait_until(&format!("{id} served: {expected}"), PATIENCE, || {
            let output = self.run("x509 fetch -o json");
            (String::from_utf8_lossy(&output.stdout).contains(&id) == expected).then_some(())
        });
    }
}
