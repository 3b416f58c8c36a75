//! An AWS account with instances, and a server that has only the permissions in the guide.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use chaos_tests::counterparts::Moto;
use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::free_address::free_address;
use chaos_tests::real_processes::guide::indented_lines;
use chaos_tests::real_processes::machine::Machine;
use chaos_tests::real_processes::setup_folder::SetupFolder;
use chaos_tests::real_processes::wait::wait_until;
use mintmark_cloud::aws::Credentials;
use mintmark_cloud::aws::testing::FakeMetadata;
use mintmark_cloud::pkcs7::testing::self_signed;
use mintmark_cloud::testing::FakeServer;
use mintmark_identity::pem::encode_certificates;
use mintmark_runtime::host::Host;
use serde_json::Value;
use tokio::runtime::Runtime;

pub const PATIENCE: Duration = Duration::from_secs(180);
const GUIDE: &str = "docs/guides/cloud-vms.md";

type Keys = [String; 3];

pub struct Vm {
    pub id: String,
    pub metadata: FakeServer,
}

pub struct Cloud {
    pub folder: SetupFolder,
    pub moto: Moto,
    pub vms: Vec<Vm>,
    pub api_address: String,
    /// The server's AWS credentials.
    pub server_keys: Keys,
    pub runtime: Runtime,
}

/// Returns the policy in a section of the guide.
fn policy(heading: &str) -> String {
    let lines = indented_lines(GUIDE, heading).join("\n");
    let (start, end) = (lines.find("{\n").unwrap(), lines.find("\n}").unwrap());
    format!("{}}}", &lines[start..end])
}

impl Cloud {
    /// Launches instances in `account`, and starts a server whose configuration ends with `attestation`.
    pub fn start(account: &str, count: usize, attestation: &str) -> Self {
        let moto = Moto::start();
        let launched = moto.python(&format!(
            "ACCOUNT, SERVER_ACCOUNT, COUNT, DESCRIBE_POLICY, ASSUME_POLICY = {account:?}, {:?}, {count}, {:?}, {:?}\n{}",
            Moto::ACCOUNT,
            policy("Let the servers describe instances"),
            policy("Several accounts"),
            include_str!("launch.py")
        ));
        let (server_keys, instances): (Keys, Vec<(String, Keys, Keys)>) =
            serde_json::from_str(&launched).unwrap();
        let runtime = Runtime::new().unwrap();
        let credentials =
            |[id, secret, token]: Keys| Credentials::new(id, secret, Some(token), None, "moto");
        let vms = instances.into_iter().map(|(id, identity, role)| {
            let metadata = FakeMetadata {
                account: account.to_owned(),
                instance_id: id.clone(),
                identity: credentials(identity),
                role: Some(credentials(role)),
            };
            let metadata = runtime.block_on(metadata.serve(&Host::os()));
            Vm { id, metadata }
        });
        let cloud = Self {
            folder: SetupFolder::create(),
            vms: vms.collect(),
            api_address: free_address().to_string(),
            moto,
            server_keys,
            runtime,
        };
        std::fs::write(
            cloud.certificate_file(),
            encode_certificates([self_signed(0)]),
        )
        .unwrap();
        cloud.on_server(&format!(
            "mintmark init --trust-domain example.org --dir . --address {} --peer-address {}",
            cloud.api_address,
            free_address()
        ));
        cloud.reconfigure(|text| format!("{text}\n{attestation}\n"));
        cloud
    }

    /// Holds the certificate of the key that signs the fake documents.
    pub fn certificate_file(&self) -> PathBuf {
        self.folder.path().join("aws.pem")
    }

    /// Edits the server's configuration, and restarts it.
    pub fn reconfigure(&self, edit: impl FnOnce(String) -> String) {
        self.stop("ca");
        let file = self.folder.path().join("ca/server.toml");
        let text = edit(std::fs::read_to_string(&file).unwrap());
        let certificates = format!("certificates.us-east-1 = {:?}", self.certificate_file());
        std::fs::write(&file, text.replace("TEST_CERTIFICATES", &certificates)).unwrap();
        let log = std::fs::File::create(self.folder.path().join("ca/restarted.log")).unwrap();
        let mut server = Command::new(mintmark_binary());
        server.args(["server", "run", "--config"]).arg(&file);
        server
            .envs(self.server_environment())
            .stderr(log.try_clone().unwrap())
            .stdout(log);
        #[expect(clippy::zombie_processes, reason = "the folder ends its daemons")]
        server.spawn().unwrap();
        wait_until("the server issues", PATIENCE, || {
            let mut mint = self.shell(
                "ca",
                "mintmark jwt mint --spiffe-id spiffe://example.org/probe --audience a",
            );
            mint.output().unwrap().status.success().then_some(())
        });
    }

    pub fn server_environment(&self) -> Vec<(String, String)> {
        let names = [
            "AWS_ACCESS_KEY_ID",
            "AWS_SECRET_ACCESS_KEY",
            "AWS_SESSION_TOKEN",
        ];
        let mut variables = self.moto.environment();
        variables.extend(
            names
                .map(str::to_owned)
                .into_iter()
                .zip(self.server_keys.clone()),
        );
        variables
    }

    pub fn directory(&self, machine: &str) -> PathBuf {
        let directory = self.folder.path().join(machine);
        std::fs::create_dir_all(&directory).unwrap();
        directory
    }

    fn shell(&self, machine: &str, line: &str) -> Command {
        Machine::at(&self.directory(machine)).shell(line)
    }

    pub fn on_server(&self, line: &str) -> String {
        let output = self
            .shell("ca", line)
            .envs(self.server_environment())
            .output();
        succeeded(line, &output.unwrap())
    }

    pub fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.on_server(&format!("{line} -o json"))).unwrap()
    }

    /// Returns a finding of `doctor` on the server.
    pub fn finding(&self, id: &str) -> Value {
        let findings = self.on_server("mintmark doctor -o json || true");
        let findings: Vec<Value> = serde_json::from_str(&findings).unwrap();
        let mut findings = findings.into_iter();
        findings
            .find(|one| one["id"] == id)
            .unwrap_or_else(|| panic!("no finding {id}"))
    }

    /// Returns the guide's line of user data, for a machine whose files are in the current directory.
    pub fn user_data(&self, attestor: &str) -> String {
        let status = self.json("mintmark cluster status");
        let lines = indented_lines(GUIDE, "Launch the VMs");
        let line = lines
            .iter()
            .find_map(|line| line.trim().strip_prefix("- mintmark agent init"));
        let arguments = line
            .unwrap()
            .replace("ca.example.org", &self.api_address)
            .replace("aws_iid", attestor);
        let arguments = arguments.replace("PIN", status["trust_domain_key_pin"].as_str().unwrap());
        format!("mintmark agent init {arguments} --dir . -o json")
    }

    /// Prepares a command on a VM, whose only link to AWS is its metadata service.
    pub fn on_vm(&self, vm: &Vm, line: &str) -> Command {
        let mut command = self.shell(&vm.id, line);
        command.env("AWS_EC2_METADATA_SERVICE_ENDPOINT", &vm.metadata.url);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Runs a line of user data, and returns the agent's ID.
    pub fn join(&self, vm: &Vm, line: &str) -> String {
        let output = self.on_vm(vm, line).output().unwrap();
        assert!(
            output.status.success(),
            "{output:?}\n{}",
            self.agent_log(vm)
        );
        let joined: Value = serde_json::from_slice(&output.stdout).unwrap();
        joined["id"].as_str().unwrap().to_owned()
    }

    pub fn agent_log(&self, vm: &Vm) -> String {
        read(&self.directory(&vm.id).join("agent/log"))
    }

    pub fn stop(&self, machine: &str) {
        self.folder.stop_daemons_of(machine);
    }

    pub fn lose_disk(&self, vm: &Vm) {
        self.stop(&vm.id);
        std::fs::remove_dir_all(self.directory(&vm.id)).unwrap();
    }
}

pub fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

pub fn succeeded(line: &str, output: &Output) -> String {
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}
