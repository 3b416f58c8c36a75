//! Servers under test, as real processes on loopback: a Mintmark cluster, or one SPIRE server.
//!
//! The configuration names only addresses, paths and the CA of node certificates. Everything else has its default.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use chaos_tests::real_processes::free_address::free_address;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::admin::{Admin, SpireApiServer};
use crate::control_group::ControlGroup;
use crate::daemon::Daemon;
use crate::delay_proxy::{self, Link};
use crate::metrics::{self, Metrics};
use crate::node_ca::{AGENT_PATH_TEMPLATE, NodeCa};
use crate::wait::wait_for;
use crate::{TRUST_DOMAIN, spire};

const START_LIMIT: Duration = Duration::from_secs(60);

pub struct Server {
    pub daemon: Daemon,
    pub endpoints: SpireApiServer,
    pub admin: Admin,
    /// `None` for SPIRE.
    http: Option<SocketAddr>,
}

impl Server {
    /// Empty if the server is down or has no such endpoint.
    pub async fn metrics(&self) -> Metrics {
        match self.http {
            Some(address) => Metrics::scrape(address).await.unwrap_or_default(),
            None => Metrics::default(),
        }
    }

    pub async fn wait_until_issuing(&self) -> Result<()> {
        let limit = Duration::from_secs(5);
        let minted = || async {
            // The admin socket can issue before the API has its certificate.
            if let Some(http) = self.http {
                metrics::get(http, "/ready").await.ok()?;
            }
            self.admin.mint_jwt(TRUST_DOMAIN, limit).await.ok()
        };
        let issuing = wait_for("a server to issue", START_LIMIT, minted).await;
        issuing.with_context(|| self.daemon.log_tail())
    }
}

pub struct Cluster {
    // Fields are dropped in order: the processes end before their directory and control groups are removed.
    pub servers: Vec<Server>,
    pub binary: PathBuf,
    pub node_ca: NodeCa,
    /// If set, servers that are added later are reached by their peers through a proxy with these conditions.
    pub link: Option<watch::Sender<Link>>,
    /// TOML tables for servers that are added later. `{dir}` stands for a server's directory.
    pub extra_config: String,
    /// Whether each Mintmark server that is added later runs in its own control group.
    pub uses_control_groups: bool,
    control_groups: Vec<ControlGroup>,
    proxies: JoinSet<()>,
    directory: TempDir,
}

impl Cluster {
    /// A cluster without servers yet.
    pub fn new(binary: &Path) -> Result<Self> {
        let (directory, node_ca) = (tempfile::tempdir()?, NodeCa::generate()?);
        std::fs::write(directory.path().join("nodes.pem"), node_ca.pem())?;
        Ok(Self {
            servers: Vec::new(),
            binary: binary.to_owned(),
            node_ca,
            link: None,
            extra_config: String::new(),
            uses_control_groups: false,
            control_groups: Vec::new(),
            proxies: JoinSet::new(),
            directory,
        })
    }

    pub async fn start(binary: &Path, voters: usize) -> Result<Self> {
        let mut cluster = Self::new(binary)?;
        cluster.add_voters(voters).await?;
        Ok(cluster)
    }

    pub fn is_spire(&self) -> bool {
        spire::is_spire(&self.binary)
    }

    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub fn admin(&self) -> &Admin {
        &self.servers[0].admin
    }

    pub fn endpoints(&self) -> Vec<SpireApiServer> {
        let servers = self.servers.iter();
        servers.map(|server| server.endpoints.clone()).collect()
    }

    /// Adds servers one at a time, and waits until they issue and vote.
    pub async fn add_voters(&mut self, count: usize) -> Result<()> {
        for _ in 0..count {
            self.add_server(&[]).await?;
        }
        if self.servers.len() > 1 {
            let all_vote = || async {
                let members = self.admin().status().await.ok()?.members;
                let voters = members.iter().filter(|member| member.voter).count();
                (voters == self.servers.len()).then_some(())
            };
            wait_for("all servers to vote", START_LIMIT, all_vote).await?;
        }
        Ok(())
    }

    /// Adds a server whose join token is created with these flags, and waits until it issues.
    pub async fn add_server(&mut self, token_flags: &[&str]) -> Result<()> {
        let name = format!("server-{}", self.servers.len() + 1);
        let directory = self.directory().join(&name);
        let node_ca = self.directory().join("nodes.pem");
        let (api, http) = (free_address(), (!self.is_spire()).then(free_address));
        let daemon = if let Some(http) = http {
            let peer = free_address();
            let advertised = self.advertised_peer_address(peer).await?;
            let join = self.join_table(token_flags).await?;
            let (dir, node_ca) = (directory.display().to_string(), node_ca.display());
            let extra = self.extra_config.replace("{dir}", &dir);
            let config = format!(
                r#"trust_domain = "{TRUST_DOMAIN}"
name = "{name}"
data_dir = "{dir}/data"
[listen]
api = "{api}"
peer = "{peer}"
advertise_peer = "{advertised}"
http = "{http}"
admin_socket = "{dir}/admin.sock"
[attestation.x509pop]
ca_bundle_paths = ["{node_ca}"]
agent_path_template = "{AGENT_PATH_TEMPLATE}"
{join}
{extra}
"#
            );
            self.start_daemon(&name, &directory, &config)?
        } else {
            ensure!(self.servers.is_empty(), "SPIRE runs as a single server");
            let config = spire::config(&directory, api, &node_ca);
            Daemon::start(&self.binary, &["run", "-config"], &directory, &config)?
        };
        let endpoints = SpireApiServer {
            trust_domain: TRUST_DOMAIN.to_owned(),
            admin_socket: directory.join("admin.sock"),
            api: api.to_string(),
        };
        let server = Server {
            daemon,
            admin: Admin::new(&endpoints.admin_socket),
            endpoints,
            http,
        };
        server.wait_until_issuing().await?;
        self.servers.push(server);
        Ok(())
    }

    fn start_daemon(&mut self, name: &str, directory: &Path, config: &str) -> Result<Daemon> {
        let arguments = ["server", "run", "--config"];
        if !self.uses_control_groups {
            return Daemon::start(&self.binary, &arguments, directory, config);
        }
        // With the highest weight, only its quota slows the server down.
        let group = ControlGroup::create(name, 100)?;
        let shell_arguments = group.shell_arguments();
        self.control_groups.push(group);
        let mut all = Vec::from_iter(shell_arguments.iter().map(String::as_str));
        all.push(self.binary.to_str().context("the path is not UTF-8")?);
        all.extend(arguments);
        Daemon::start(Path::new("sh"), &all, directory, config)
    }

    /// Limits each server that has a control group. `None` removes the limit.
    pub fn set_cpu_quota(&self, cores: Option<f64>) -> Result<()> {
        self.control_groups
            .iter()
            .try_for_each(|group| group.set_quota(cores))
    }

    /// Kills all servers, and then starts them again.
    pub fn restart_all(&mut self) -> Result<()> {
        self.servers
            .iter_mut()
            .for_each(|server| server.daemon.kill());
        self.servers
            .iter_mut()
            .try_for_each(|server| server.daemon.restart())
    }

    async fn advertised_peer_address(&mut self, peer: SocketAddr) -> Result<SocketAddr> {
        let Some(link) = &self.link else {
            return Ok(peer);
        };
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let proxy = delay_proxy::serve(listener, peer, link.subscribe());
        self.proxies.spawn(proxy);
        Ok(address)
    }

    async fn join_table(&self, token_flags: &[&str]) -> Result<String> {
        let Some(first) = self.servers.first() else {
            return Ok(String::new());
        };
        let arguments = [&["token", "server", "-o", "json"], token_flags].concat();
        let created: serde_json::Value = serde_json::from_str(&self.command(&arguments).await?)?;
        let (address, token) = (&first.endpoints.api, &created["token"]);
        let pin = hex::encode(first.admin.status().await?.trust_domain_key_pin);
        Ok(format!(
            "[join]\naddress = \"{address}\"\ntoken = {token}\npin = \"{pin}\""
        ))
    }

    /// Runs the binary as a command against the first server, and returns its output.
    pub async fn command(&self, arguments: &[&str]) -> Result<String> {
        let mut command = tokio::process::Command::new(&self.binary);
        command.args(arguments).kill_on_drop(true);
        if let Some(first) = self.servers.first() {
            command.arg("--server-socket");
            command.arg(&first.endpoints.admin_socket);
        }
        let output = tokio::time::timeout(START_LIMIT, command.output()).await??;
        let problem = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{arguments:?} failed: {problem}");
        Ok(String::from_utf8(output.stdout)?)
    }

    /// The sum of a metric over the servers that export it.
    pub async fn metric(&self, suffix: &str) -> f64 {
        let mut sum = 0.0;
        for server in &self.servers {
            sum += server.metrics().await.get(suffix).unwrap_or(0.0);
        }
        sum
    }

    /// The position of the leader in `servers`.
    pub async fn leader(&self) -> Result<usize> {
        let find = || async {
            for (position, server) in self.servers.iter().enumerate() {
                if server.metrics().await.get("raft_is_leader") == Some(1.0) {
                    return Some(position);
                }
            }
            None
        };
        wait_for("a leader", START_LIMIT, find).await
    }
}
