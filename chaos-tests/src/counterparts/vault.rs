//! A Vault or OpenBao server in development mode, or a pair of them with Raft storage.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use super::{Counterpart, Service};
use crate::real_processes::free_address::free_address;
use crate::real_processes::wait::wait_until;

/// An unsealed server, which stops on drop.
#[derive(Debug)]
pub struct Vault {
    service: Service,
    program: PathBuf,
    address: String,
}

impl Vault {
    /// The token that may do everything in this server.
    pub const ROOT_TOKEN: &str = "root";

    /// Starts [`Counterpart::Vault`] or [`Counterpart::OpenBao`].
    pub fn start(product: Counterpart) -> Self {
        Self::start_with(product, &[])
    }

    /// Starts a development server with further flags.
    pub fn start_with(product: Counterpart, flags: &[&str]) -> Self {
        let program = product.program();
        let address = free_address().to_string();
        let mut command = Command::new(&program);
        command
            .args(["server", "-dev", "-dev-no-store-token"])
            .args(flags);
        command.arg(format!("-dev-root-token-id={}", Self::ROOT_TOKEN));
        command.arg(format!("-dev-listen-address={address}"));
        let service = Service::start(&mut command);
        let mut server = Self {
            service,
            program,
            address,
        };
        wait_until("the server is unsealed", Duration::from_secs(120), || {
            server.service.assert_running();
            server.service.log().contains("Root Token:").then_some(())
        });
        server
    }

    /// Starts an active server and its standby, which store their data under `directory`.
    pub fn start_pair(product: Counterpart, directory: &Path) -> [Self; 2] {
        let [active, standby] = ["a", "b"].map(|name| Self::start_sealed(product, directory, name));
        let init = active.run("vault operator init -key-shares=1 -key-threshold=1 -format=json");
        let init: serde_json::Value = serde_json::from_str(&init).unwrap();
        let unseal = format!("vault operator unseal {}", init["unseal_keys_hex"][0]);
        active.run(&unseal);
        active.run_until_success(&format!(
            "VAULT_TOKEN={}; vault token create -id={}",
            init["root_token"],
            Self::ROOT_TOKEN
        ));
        standby.run(&format!(
            "vault operator raft join {}; {unseal}",
            active.url()
        ));
        standby.run_until_success(&format!("vault status | grep {}", active.url()));
        [active, standby]
    }

    fn start_sealed(product: Counterpart, directory: &Path, name: &str) -> Self {
        let (address, peer) = (free_address().to_string(), free_address());
        let (data, config) = (directory.join(name), directory.join(format!("{name}.json")));
        let settings = serde_json::json!({
            "storage": { "raft": { "path": data, "node_id": name } },
            "listener": { "tcp": { "address": address, "cluster_address": peer, "tls_disable": true } },
            "api_addr": format!("http://{address}"),
            "cluster_addr": format!("https://{peer}"),
            "disable_mlock": true,
        });
        std::fs::create_dir_all(data).unwrap();
        std::fs::write(&config, settings.to_string()).unwrap();
        let program = product.program();
        let service = Service::start(
            Command::new(&program)
                .args(["server", "-config"])
                .arg(config),
        );
        let server = Self {
            service,
            program,
            address,
        };
        server.run_until_success("vault status | grep Sealed");
        server
    }

    fn run_until_success(&self, script: &str) {
        wait_until(script, Duration::from_secs(120), || {
            self.try_run(script).status.success().then_some(())
        });
    }

    /// Returns `HOST:PORT`.
    pub fn address(&self) -> &str {
        &self.address
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub fn pid(&self) -> u32 {
        self.service.child.id()
    }

    /// Returns the key that unseals the server after `vault operator seal`.
    pub fn unseal_key(&self) -> String {
        let log = self.service.log();
        let key = log.lines().find_map(|line| line.split_once("Unseal Key: "));
        key.expect("the server prints it").1.trim().to_owned()
    }

    /// Runs a shell script with the root token. Both `vault` and `bao` name this server's CLI.
    pub fn try_run(&self, script: &str) -> Output {
        let aliases = r#"vault() { "$CLI" "$@"; }; bao() { "$CLI" "$@"; }"#;
        Command::new("sh")
            .args(["-ec", &format!("{aliases}\n{script}")])
            .env("CLI", &self.program)
            .env("VAULT_ADDR", self.url())
            .env("VAULT_TOKEN", Self::ROOT_TOKEN)
            .output()
            .unwrap()
    }

    /// Runs a script that must succeed, and returns its trimmed output.
    pub fn run(&self, script: &str) -> String {
        let output = self.try_run(script);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{script}\n{errors}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }
}
