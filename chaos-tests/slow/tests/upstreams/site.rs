//! A cluster, and the commands with which an operator manages its upstream.

use std::time::Duration;

use chaos_tests::counterparts::Vault;
use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::cluster::DaemonCluster;
use chaos_tests::real_processes::machine::Machine;
use chaos_tests::real_processes::status_page::send_request;
use chaos_tests::real_processes::wait::wait_until;
use serde_json::Value;

/// Longer than the longest backoff after an outage, on a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(240);
pub const SERVERS: [&str; 3] = ["server-1", "server-2", "server-3"];
pub const P256: &str = "EC -pkeyopt ec_paramgen_curve:P-256";
pub const RSA_4096: &str = "RSA -pkeyopt rsa_keygen_bits:4096";
const MARKER: &str = "\n# upstream\n";

pub struct Site {
    pub cluster: DaemonCluster,
    pub shell: Machine,
}

impl Site {
    /// Creates a self-signed cluster with the arguments of `mintmark dev`. No daemon runs yet.
    pub fn new(arguments: &[&str]) -> Self {
        Self::of(DaemonCluster::create(mintmark_binary(), arguments))
    }

    pub fn of(cluster: DaemonCluster) -> Self {
        let shell = Machine::at(cluster.directory());
        Self { cluster, shell }
    }

    pub fn path(&self, file: &str) -> String {
        self.cluster.directory().join(file).display().to_string()
    }

    /// Creates `NAME.pem` and `NAME.key` with OpenSSL, which does not backdate.
    pub fn root(&self, name: &str, algorithm: &str, more: &str) {
        self.shell.runs(&format!(
            "openssl genpkey -algorithm {algorithm} -out {name}.key && chmod 600 {name}.key && \
             openssl req -x509 -key {name}.key -subj /CN={name} -days 3650 -out {name}.pem \
             -addext keyUsage=critical,keyCertSign,cRLSign {more}"
        ));
    }

    pub fn disk_table(&self, name: &str) -> String {
        let path = self.path(name);
        format!("[upstream.disk]\ncertificate = '{path}.pem'\nkey = '{path}.key'\n")
    }

    pub fn offline_table(&self, name: &str) -> String {
        format!("[upstream.offline]\nroots = '{}.pem'\n", self.path(name))
    }

    /// Creates an RSA root in the PKI engine, pins it as `bao.pem`, and returns the table.
    pub fn vault_table(&self, vault: &Vault) -> String {
        let (roots, token) = (self.path("bao.pem"), self.path("bao.token"));
        vault.run(&format!(
            "bao secrets enable -max-lease-ttl=8760h pki
             bao write -field=certificate pki/root/generate/internal common_name=bao key_type=rsa ttl=8760h >{roots}
             umask 077; echo {} >{token}",
            Vault::ROOT_TOKEN
        ));
        let address = vault.url();
        format!(
            "[upstream.vault]\naddress = '{address}'\ntoken_file = '{token}'\nroots = '{roots}'\n"
        )
    }

    /// Replaces a server's `upstream` table, from its next start on.
    pub fn configure(&self, server: &str, table: &str) {
        self.cluster.edit_config(server, |text| {
            format!("{}{MARKER}{table}", text.split(MARKER).next().unwrap())
        });
    }

    pub fn restart(&mut self, server: &str) {
        self.cluster.stop(server);
        self.start(server);
    }

    pub fn start(&mut self, server: &str) {
        self.cluster.start(server);
        self.cluster.wait_until_issuing(Some(server));
    }

    /// Signs the pending CSR as the guide does, into `FILE`.
    pub fn ceremony(&self, root: &str, file: &str) {
        self.shell.runs(&format!(
            "mintmark authority csr >mintmark.csr && openssl x509 -req -in mintmark.csr -copy_extensions copy \
             -CA {root}.pem -CAkey {root}.key -days 365 -out {file}"
        ));
    }

    pub fn authorities(&self) -> Vec<Value> {
        let all = self
            .cluster
            .run_json_until_success(None, &["authority", "list"]);
        let all = all.as_array().unwrap().iter();
        all.filter(|one| one["kind"] == "x509").cloned().collect()
    }

    pub fn active(&self) -> String {
        let mut all = self.authorities().into_iter();
        let active = all.find(|one| one["state"] == "active").unwrap();
        active["id"].as_str().unwrap().to_owned()
    }

    /// Imports a certificate, and waits until it signs. Returns its ID.
    pub fn import(&self, arguments: &str) -> String {
        let line = format!("mintmark authority import {arguments} -o json");
        let imported: Value = serde_json::from_str(&self.shell.runs(&line)).unwrap();
        wait_until("the import is active", PATIENCE, || {
            Some(self.active()).filter(|id| imported["id"] == *id)
        })
    }

    /// Waits until a shell line succeeds.
    pub fn eventually(&self, line: &str) {
        wait_until(line, PATIENCE, || {
            std::thread::sleep(Duration::from_millis(500));
            let output = self.shell.shell(line).output().unwrap();
            output.status.success().then_some(())
        });
    }

    /// Waits until OpenSSL verifies the workload's SVID with the root `NAME.pem` alone.
    pub fn wait_for_root(&self, name: &str) {
        self.eventually(&format!(
            "mintmark x509 fetch --write tls && \
             openssl verify -CAfile {name}.pem -untrusted tls/svid.0.pem tls/svid.0.pem"
        ));
    }

    /// Returns the problems that the servers report about the upstream, as seen from a server's admin socket.
    pub fn findings(&self) -> Vec<Value> {
        let line = "mintmark doctor -o json --server-socket admin/server-1.sock";
        let output = self.shell.shell(line).output().unwrap();
        let all: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let all = all.into_iter();
        all.filter(|one| one["id"] == "upstream" && one["severity"] != "ok")
            .collect()
    }

    pub fn wait_for_finding(&self, text: &str) -> Value {
        wait_until(text, PATIENCE, || {
            std::thread::sleep(Duration::from_millis(500));
            let mut all = self.findings().into_iter();
            all.find(|one| one["what"].as_str().unwrap().contains(text))
        })
    }

    pub fn wait_for_no_finding(&self) {
        wait_until("no problem is reported", PATIENCE, || {
            std::thread::sleep(Duration::from_millis(500));
            self.findings().is_empty().then_some(())
        });
    }

    pub fn metric(&self, server: &str, name: &str) -> i64 {
        let mut servers = self.cluster.endpoints().servers.iter();
        let address = &servers.find(|one| one.name == server).unwrap().http;
        let head = format!("GET /metrics HTTP/1.0\r\nHost: {address}\r\n");
        let body = send_request(address, &head).unwrap().body;
        let value = body.lines().find_map(|line| line.strip_prefix(name));
        value.unwrap().trim().parse().unwrap()
    }
}
