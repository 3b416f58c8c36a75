//! The hosts of the run, and the servers and agents on them.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use chaos_tests::real_processes::addressed_cluster::{self, PlannedServer};
use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::cluster::{DaemonCluster, WAIT_MAX};
use chaos_tests::real_processes::fault::network::NamespaceNetwork;
use chaos_tests::real_processes::wait::wait_until;
use serde_json::Value;

use super::sandbox::Programs;

pub type HostName = &'static str;

pub const VOTERS: [HostName; 3] = ["server-1", "server-2", "server-3"];
pub const NON_VOTER: HostName = "server-4";
pub const SERVERS: [HostName; 4] = [VOTERS[0], VOTERS[1], VOTERS[2], NON_VOTER];
pub const NODES: [HostName; 10] = [
    "agent-a", "agent-b", "agent-c", "agent-d", "agent-e", "agent-f", "agent-g", "agent-h",
    "agent-i", "agent-j",
];
/// The nodes that run Envoy and nginx in addition to go-spiffe.
pub const PROXY_NODES: [HostName; 3] = [NODES[0], NODES[1], NODES[2]];

pub const SVID_TTL: Duration = Duration::from_secs(34);
/// The shortest lifetime that `SVID_TTL` allows. The CA rotates twice per lifetime, or 35 times an hour.
const CA_TTL: Duration = SVID_TTL.saturating_mul(6);
/// The documented outage that cached SVIDs outlast.
pub const MARGIN: Duration = Duration::from_secs(SVID_TTL.as_secs() / 2);
/// The client that the guide's nginx configuration authorizes.
pub const DNS_NAME: &str = "client.example.org";

pub fn all_hosts() -> Vec<HostName> {
    [&SERVERS[..], &NODES].concat()
}

pub struct Site {
    pub cluster: DaemonCluster,
    pub network: NamespaceNetwork,
    pub programs: Programs,
}

impl Site {
    /// Starts every daemon with the old release. Their logs are stored in `output`.
    pub fn start(programs: Programs, output: &Path) -> Self {
        let network = NamespaceNetwork::create(&all_hosts()).unwrap();
        let servers = SERVERS.map(|name| PlannedServer {
            name: name.to_owned(),
            address: network.address(name),
        });
        let mut cluster = addressed_cluster::create_directory(programs.old_release, &servers);
        let logs = cluster.directory().join("log");
        std::fs::remove_dir(&logs).unwrap();
        std::os::unix::fs::symlink(output, logs).unwrap();
        for host in all_hosts() {
            let mut environment = network.environment(host);
            let runtime = format!("/run/{host}");
            std::fs::create_dir(&runtime).unwrap();
            environment
                .environment
                .insert("XDG_RUNTIME_DIR".to_owned(), runtime);
            cluster.set_environment(host, environment);
        }
        let sections = format!(
            "[ttl]\nca = \"{CA_TTL:?}\"\nx509_svid = \"{SVID_TTL:?}\"\njwt_svid = \"{SVID_TTL:?}\"\n\
             [raft]\nsnapshot_entries = 200"
        );
        let [voters @ .., non_voter] = &servers;
        for voter in voters {
            addressed_cluster::configure_server(&cluster, voter, &voters[0], &sections, &[]);
            addressed_cluster::join_server(&mut cluster, &voter.name);
        }
        addressed_cluster::configure_server(
            &cluster,
            non_voter,
            &voters[0],
            &sections,
            &["--non-voter"],
        );
        cluster.start(NON_VOTER);
        cluster.wait_until_issuing(Some(NON_VOTER));
        addressed_cluster::configure_agent(&cluster);
        let mut site = Self {
            cluster,
            network,
            programs,
        };
        for node in NODES {
            site.enrol(node);
            site.register(node);
        }
        site
    }

    pub fn trust_domain_id(&self) -> String {
        format!("spiffe://{}", self.cluster.endpoints().trust_domain)
    }

    pub fn workload_id(&self) -> &str {
        &self.cluster.endpoints().workload_spiffe_id
    }

    fn node_alias(&self, node: HostName) -> String {
        format!("{}/node/{node}", self.trust_domain_id())
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.cluster.directory().join(name)
    }

    /// Starts an agent with a new join token.
    pub fn enrol(&mut self, node: HostName) {
        self.cluster.prepare_agent_as(node, &self.node_alias(node));
        self.cluster.start(node);
    }

    /// Creates the entry for a node's workloads. Its ID is the name of the node.
    pub fn register(&self, node: HostName) {
        let (id, parent) = (self.workload_id(), self.node_alias(node));
        self.administer(&format!(
            "entry create --entry-id {node} --spiffe-id {id} --parent-id {parent} --selector unix:uid:0 --dns-name {DNS_NAME}"
        ));
    }

    /// Runs a command on any server until it succeeds.
    pub fn administer(&self, line: &str) -> Value {
        self.administer_on(None, line)
    }

    pub fn administer_on(&self, server: Option<HostName>, line: &str) -> Value {
        self.cluster
            .run_json_until_success(server, &Vec::from_iter(line.split(' ')))
    }

    /// Builds a command that runs on `host`, and uses the agent there.
    pub fn command(&self, host: HostName, program: &Path) -> Command {
        let mut command = self.network.environment(host).around(program);
        let socket = format!("unix://{}", self.cluster.socket(host).display());
        command
            .env("SPIFFE_ENDPOINT_SOCKET", socket)
            .stdin(Stdio::null());
        command
    }

    /// Builds a command of the tested CLI that runs on a server's host.
    pub fn cli(&self, server: HostName) -> Command {
        let mut command = self.network.environment(server).around(mintmark_binary());
        command
            .arg("--server-socket")
            .arg(self.cluster.admin_socket(server))
            .stdin(Stdio::null());
        command
    }

    /// Tests issuance itself, so that the result is independent of any health report.
    pub fn can_issue(&self, server: HostName) -> bool {
        let mut mint = self.cli(server);
        mint.args(["x509", "mint", "--spiffe-id", self.workload_id()]);
        mint.output().unwrap().status.success()
    }

    pub fn wait_until_issuing(&self, server: HostName) {
        wait_until(&format!("{server} issues"), WAIT_MAX, || {
            std::thread::sleep(Duration::from_millis(200));
            self.can_issue(server).then_some(())
        });
    }

    pub fn leader(&self) -> HostName {
        let leader = self.cluster.wait_for_leader(&VOTERS);
        VOTERS.into_iter().find(|name| *name == leader).unwrap()
    }

    /// Returns the server from which a node receives its updates.
    pub fn server_of(&self, node: HostName) -> HostName {
        let log = self.cluster.log_of(node);
        let line = log
            .lines()
            .rfind(|line| line.contains("receiving updates"))
            .unwrap();
        let is_named =
            |server: &HostName| line.contains(&format!("{}:", self.network.address(server)));
        SERVERS.into_iter().find(is_named).unwrap()
    }

    /// Drops the packets between `host` and all other servers. Its other links keep working.
    pub fn cut_off(&self, host: HostName) {
        self.network.separate(&SERVERS.map(|server| (host, server)));
    }

    pub fn upgrade(&mut self, host: HostName) {
        self.cluster.stop(host);
        self.cluster.set_daemon_binary(host, mintmark_binary());
        self.cluster.start(host);
        if SERVERS.contains(&host) {
            self.wait_until_issuing(host);
        }
    }
}
