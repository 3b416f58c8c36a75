//! A server that is configured as in the guides, and VMs that each have a directory and a metadata service.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use chaos_tests::counterparts::assert_isolated;
use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::free_address::free_address;
use chaos_tests::real_processes::guide::indented_lines;
use chaos_tests::real_processes::machine::Machine;
use chaos_tests::real_processes::setup_folder::SetupFolder;
use chaos_tests::real_processes::wait::wait_until;
use mintmark_cloud::azure::testing::{FakeAzure, SUBSCRIPTION, TENANT, vm_id};
use mintmark_cloud::gcp::testing::FakeGoogle;
use mintmark_cloud::testing::FakeServer;
use mintmark_runtime::host::Host;
use serde_json::Value;
use tokio::runtime::Runtime;

pub const PATIENCE: Duration = Duration::from_secs(180);
pub const MINT: &str = "mintmark x509 mint --spiffe-id spiffe://example.org/probe --write svid";

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Cloud {
    Google,
    Azure,
}

impl Cloud {
    /// Returns the indented lines in a section of this cloud's guide.
    pub fn guide(self, heading: &str) -> Vec<String> {
        let name = format!("docs/guides/cloud-vms-{self:?}.md").to_lowercase();
        indented_lines(&name, heading)
    }
}

pub struct Vm {
    pub name: String,
    pub agent_id: String,
    pub metadata: FakeServer,
}

pub struct Site {
    pub cloud: Cloud,
    pub folder: SetupFolder,
    pub google: FakeGoogle,
    pub azure: FakeAzure,
    pub api_address: String,
    /// Replaces the server's credentials.
    pub extra_environment: Vec<(&'static str, String)>,
    pub runtime: Runtime,
}

impl Site {
    /// Starts a server that has credentials for both clouds, and no attestor.
    pub fn start(cloud: Cloud) -> Self {
        assert_isolated();
        let (runtime, host) = (Runtime::new().unwrap(), Host::os());
        let site = Self {
            cloud,
            folder: SetupFolder::create(),
            google: runtime.block_on(FakeGoogle::start(&host)),
            azure: runtime.block_on(FakeAzure::start(&host)),
            api_address: free_address().to_string(),
            extra_environment: Vec::new(),
            runtime,
        };
        site.write("google.json", &site.google.service_account_key(0));
        site.write("azure.pem", &site.azure.pki.root_pem);
        let (api, peer) = (&site.api_address, free_address());
        site.on_server(&format!(
            "mintmark init --trust-domain example.org --dir . --address {api} --peer-address {peer}"
        ));
        site
    }

    /// Starts a server with the guide's attestor table, pointed at the fakes.
    pub fn with_attestor(cloud: Cloud) -> Self {
        let site = Self::start(cloud);
        let (google, azure) = (site.google.url(), site.azure.url());
        let (heading, endpoints) = match cloud {
            Cloud::Google => (
                "Allow your projects",
                format!("issuer = {google:?}\ncompute_endpoint = {google:?}"),
            ),
            Cloud::Azure => (
                "Allow your subscriptions",
                format!(
                    "resource_manager_endpoint = {azure:?}\nca_bundle_paths = [{:?}]",
                    site.path("azure.pem")
                ),
            ),
        };
        let mut table = cloud.guide(heading);
        table.insert(1, endpoints);
        site.reconfigure(|text| format!("{text}\n{}\n", table.join("\n")));
        site
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub fn write(&self, name: &str, text: &str) {
        std::fs::write(self.path(name), text).unwrap();
    }

    pub fn directory(&self, machine: &str) -> PathBuf {
        std::fs::create_dir_all(self.path(machine)).unwrap();
        self.path(machine)
    }

    fn environment(&self) -> Vec<(&'static str, String)> {
        let key = self.path("google.json").display().to_string();
        let google = [("GOOGLE_APPLICATION_CREDENTIALS", key)];
        [
            &google[..],
            &self.azure.environment(),
            &self.extra_environment,
        ]
        .concat()
    }

    pub fn edit_config(&self, edit: impl FnOnce(String) -> String) {
        let text = std::fs::read_to_string(self.path("ca/server.toml")).unwrap();
        self.write("ca/server.toml", &edit(text));
    }

    pub fn reconfigure(&self, edit: impl FnOnce(String) -> String) {
        self.edit_config(edit);
        self.restart_server();
        self.wait_until_success(MINT);
    }

    pub fn restart_server(&self) {
        self.stop("ca");
        let log = std::fs::File::create(self.path("ca/restarted.log")).unwrap();
        let mut server = Command::new(mintmark_binary());
        server
            .args(["server", "run", "--config"])
            .arg(self.path("ca/server.toml"));
        server
            .envs(self.environment())
            .stderr(log.try_clone().unwrap())
            .stdout(log);
        #[expect(clippy::zombie_processes, reason = "the folder ends its daemons")]
        server.spawn().unwrap();
    }

    pub fn shell(&self, machine: &str, line: &str) -> Command {
        let mut shell = Machine::at(&self.directory(machine)).shell(line);
        if machine == "ca" {
            shell.envs(self.environment());
        }
        shell.stdout(Stdio::piped()).stderr(Stdio::piped());
        shell
    }

    pub fn run(&self, machine: &str, line: &str) -> String {
        let output = self.shell(machine, line).output().unwrap();
        assert!(
            output.status.success(),
            "{line}: {output:?}\n{}",
            self.read(&format!("{machine}/agent/log"))
        );
        String::from_utf8(output.stdout).unwrap()
    }

    pub fn on_server(&self, line: &str) -> String {
        self.run("ca", line)
    }

    pub fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.on_server(&format!("{line} -o json"))).unwrap()
    }

    pub fn succeeds(&self, machine: &str, line: &str) -> bool {
        self.shell(machine, line).output().unwrap().status.success()
    }

    pub fn wait_until_success(&self, line: &str) {
        wait_until(line, PATIENCE, || self.succeeds("ca", line).then_some(()));
    }

    pub fn read(&self, file: &str) -> String {
        std::fs::read_to_string(self.path(file)).unwrap_or_default()
    }

    pub fn wait_for_text(&self, file: &str, text: &str) {
        wait_until(text, PATIENCE, || {
            self.read(file).contains(text).then_some(())
        });
    }

    /// Returns a finding of `doctor` on the server.
    pub fn finding(&self, id: &str) -> Option<Value> {
        let findings = self.on_server("mintmark doctor -o json || true");
        let findings: Vec<Value> = serde_json::from_str(&findings).unwrap();
        findings.into_iter().find(|one| one["id"] == id)
    }

    /// Creates a VM. On Azure, those with even numbers are in a scale set.
    pub fn launch(&self, number: u32) -> Vm {
        let (metadata, path) = match self.cloud {
            Cloud::Google => (
                self.runtime.block_on(self.google.start_vm(number.into())),
                format!("gcp_iit/shop-prod/{number}"),
            ),
            Cloud::Azure => (
                self.runtime
                    .block_on(self.azure.start_vm(number, number.is_multiple_of(2))),
                format!("azure_imds/{TENANT}/{SUBSCRIPTION}/{}", vm_id(number)),
            ),
        };
        Vm {
            name: format!("vm{number}"),
            agent_id: format!("spiffe://example.org/spire/agent/{path}"),
            metadata,
        }
    }

    /// Returns the guide's line of user data, with this VM's directory and metadata service.
    pub fn user_data(&self, vm: &Vm) -> String {
        let lines = self.cloud.guide("Launch the VMs");
        let line = lines.iter().find_map(|line| line.trim().strip_prefix("- "));
        let status = self.json("mintmark cluster status");
        let line = line.unwrap().replace("ca.example.org", &self.api_address);
        let line = line.replace("PIN", status["trust_domain_key_pin"].as_str().unwrap());
        format!(
            "{line} --attestor-option metadata_endpoint={} --dir . -o json",
            vm.metadata.url
        )
    }

    pub fn join(&self, vm: &Vm) {
        let joined: Value = serde_json::from_str(&self.run(&vm.name, &self.user_data(vm))).unwrap();
        assert_eq!(joined["id"], vm.agent_id);
    }

    /// Starts an agent that does not join, and waits until it logs the reason.
    pub fn fails_to_join(&self, vm: &Vm, reason: &str) {
        assert!(!self.succeeds(&vm.name, &format!("{} --wait 2s", self.user_data(vm))));
        self.wait_for_text(&format!("{}/agent/log", vm.name), reason);
    }

    pub fn stop(&self, machine: &str) {
        self.folder.stop_daemons_of(machine);
    }

    pub fn lose_disk(&self, vm: &Vm) {
        self.stop(&vm.name);
        std::fs::remove_dir_all(self.directory(&vm.name)).unwrap();
    }
}
