//! Servers that accept one AWS account, and the agent of one VM in it.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::cluster::{DaemonCluster, DaemonEnvironment, current_uid};
use chaos_tests::real_processes::machine::commands;
use chaos_tests::real_processes::wait::wait_until;
use mintmark_cloud::aws::testing::{ACCOUNT, FakeAws, REGION};
use mintmark_cloud::pkcs7::testing::self_signed;
use mintmark_cloud::testing::FakeServer;
use mintmark_runtime::Host;
use serde_json::Value;
use tokio::runtime::Runtime;

pub const PATIENCE: Duration = Duration::from_secs(120);
const VM: &str = "i-0123456789abcdef0";
pub const INSTANCE: &str = "aws_iid:123456789012/us-east-1/i-0123456789abcdef0";
pub const AGENT: &str =
    "spiffe://a.test/spire/agent/aws_iid/123456789012/us-east-1/i-0123456789abcdef0";

#[derive(Clone, Copy, PartialEq)]
pub enum Evidence {
    Fresh,
    /// The document alone, as SPIRE's agent sends it.
    Replayable,
}

pub struct Site {
    pub cluster: DaemonCluster,
    pub aws: FakeAws,
    metadata: FakeServer,
    _runtime: Runtime,
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.cluster.log_of("agent"));
        }
    }
}

impl Site {
    /// Creates a cluster with this binary, and starts none of its daemons.
    pub fn create(binary: &Path, servers: usize) -> Self {
        let (runtime, host) = (Runtime::new().unwrap(), Host::os());
        let aws = runtime.block_on(FakeAws::start(&host));
        let metadata = runtime.block_on(aws.launch(ACCOUNT, VM).serve(&host));
        let arguments = [
            "--trust-domain",
            "a.test",
            "--servers",
            &servers.to_string(),
        ];
        let cluster = DaemonCluster::create(binary, &arguments);
        let der = STANDARD.encode(self_signed(0));
        let pem = format!("-----BEGIN CERTIFICATE-----\n{der}\n-----END CERTIFICATE-----\n");
        std::fs::write(cluster.directory().join("aws.pem"), pem).unwrap();
        Self {
            cluster,
            aws,
            metadata,
            _runtime: runtime,
        }
    }

    /// Starts servers that have these further `keys` in `[attestation.aws_iid]`.
    pub fn start(servers: usize, keys: &str) -> Self {
        let mut site = Self::create(mintmark_binary(), servers);
        for number in 1..=servers {
            site.upgrade(&format!("server-{number}"), keys);
        }
        site.create_entries();
        site
    }

    /// Configures a stopped server for AWS, and starts it with the tested binary.
    pub fn upgrade(&mut self, server: &str, keys: &str) {
        let pem = self.cluster.directory().join("aws.pem");
        self.cluster.edit_config(server, |text| {
            format!(
                "{text}\n[attestation.aws_iid]\naccount_ids = [{ACCOUNT:?}]\ncertificates.{REGION} = {pem:?}\n{keys}\n"
            )
        });
        let environment = self.aws.server_environment();
        let names = [
            "AWS_ENDPOINT_URL",
            "AWS_EC2_METADATA_DISABLED",
            "AWS_ACCESS_KEY_ID",
            "AWS_SECRET_ACCESS_KEY",
            "AWS_SESSION_TOKEN",
            "AWS_REGION",
        ];
        let variables =
            names.map(|name| (name.to_owned(), environment.get(name).unwrap().to_owned()));
        let environment = DaemonEnvironment {
            environment: variables.into(),
            ..DaemonEnvironment::default()
        };
        self.cluster.set_environment(server, environment);
        self.cluster.set_daemon_binary(server, mintmark_binary());
        self.cluster.start(server);
    }

    /// Gives this process the identity `/db` on every VM of the account.
    pub fn create_entries(&self) {
        self.cluster
            .run_json_until_success(None, &["entry", "list", "--consistency", "linearizable"]);
        self.json(&format!("entry create --parent-id spiffe://a.test/spire/server --spiffe-id spiffe://a.test/vms --selector aws_iid:account_id:{ACCOUNT}"));
        self.json(&format!("entry create --parent-id spiffe://a.test/vms --spiffe-id spiffe://a.test/db --selector unix:uid:{}", current_uid()));
    }

    pub fn terminate_vm(&self) {
        self.aws.state().instances.get_mut(VM).unwrap().1 = "terminated";
    }

    /// Returns the output of a command, which may fail.
    pub fn run(&self, line: &str) -> String {
        let directory = self.cluster.directory();
        let mut command = Command::new(mintmark_binary());
        command.args(line.split(' ')).current_dir(directory);
        let output = command.env("MINTMARK_DIR", directory).output().unwrap();
        eprint!("{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    pub fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{line} -o json"))).expect(line)
    }

    pub fn count_events(&self, action: &str) -> usize {
        let events = self.run("audit tail --from 0 -o json");
        let events = events
            .lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap());
        let accepted = events.filter(|event| event["decision"] == "accepted");
        accepted.filter(|event| event["action"] == action).count()
    }

    fn end_agent(&mut self) {
        if self.cluster.exit_status("agent").is_none() && self.cluster.is_running("agent") {
            self.cluster.kill("agent");
        }
    }

    /// Starts the agent with an empty disk.
    pub fn start_new_agent(&mut self, evidence: Evidence) {
        self.end_agent();
        self.cluster.delete_data("agent");
        let (url, is_fresh) = (&self.metadata.url, evidence == Evidence::Fresh);
        self.cluster.edit_config("agent", |text| {
            let table = "[attestation.aws_iid]";
            let lines = text.lines().take_while(|line| *line != table);
            let lines: Vec<_> = lines
                .filter(|line| !line.starts_with("join_token"))
                .collect();
            let common = lines.join("\n");
            format!(
                "{common}\n{table}\nec2_metadata_endpoint = {url:?}\nfresh_evidence = {is_fresh}\n"
            )
        });
        self.start_agent();
    }

    pub fn start_agent(&mut self) {
        self.end_agent();
        std::fs::write(self.cluster.directory().join("log/agent.log"), "").unwrap();
        self.cluster.set_daemon_binary("agent", mintmark_binary());
        self.cluster.start("agent");
    }

    pub fn wait_for_agent_exit(&mut self) {
        wait_until("the agent exits", PATIENCE, || {
            self.cluster.exit_status("agent")
        });
    }

    /// Returns the line of the agent's log that contains `text`.
    pub fn wait_for_log(&self, text: &str) -> String {
        wait_until(text, PATIENCE, || {
            let log = self.cluster.log_of("agent");
            log.lines()
                .find(|line| line.contains(text))
                .map(str::to_owned)
        })
    }

    /// Runs the command that the agent logs with this error code.
    pub fn follow_advice(&self, code: &str) {
        let line = self.wait_for_log(code);
        self.json(commands(&line)[0].strip_prefix("mintmark ").unwrap());
    }

    pub fn wait_for_attestations(&self, count: usize) {
        wait_until("the agent attests", PATIENCE, || {
            (self.count_events("agent.attest") >= count).then_some(())
        });
    }

    pub fn wait_until_served(&self, expected: bool) {
        wait_until(&format!("served: {expected}"), PATIENCE, || {
            let is_served = self
                .run("x509 fetch -o json")
                .contains("\"spiffe://a.test/db\"");
            (is_served == expected).then_some(())
        });
    }
}
