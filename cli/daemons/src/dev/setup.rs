//! Starts a development cluster: the first server bootstraps it, the others join, the agent attests with a join token,
//! and the current user is registered.
//!
//! Every step is idempotent, so a second start in the same directory resumes where the first one stopped.

use std::time::Duration;

use mintmark_cli_common::context::Context;
use mintmark_cli_common::spiffe_id::spiffe_id_to_wire;
use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_identity::entry::DEVELOPMENT_USER_ENTRY_ID;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::code;
use mintmark_proto::header::VOTERS_MAX;
use mintmark_proto::mintmark::agentadmin::v1 as agent_admin;
use mintmark_proto::mintmark::agentadmin::v1::agent_admin_client::AgentAdminClient;
use mintmark_proto::mintmark::cluster::v1 as cluster;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::spire::agent::agent_client::AgentClient;
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_proto::spire::{agent as agent_api, entry as entry_api, types};
use mintmark_runtime::grpc::{ChannelOptions, DialTarget, create_channel};
use mintmark_state::AGENT_ID_SELECTOR;
use mintmark_workload_api::client::Client;
use mintmark_workload_api::endpoint::Endpoint;
use mintmark_workload_api::error::ClientError;
use tokio::time::Instant;
use tonic::transport::Channel;

use super::args::DevArgs;
use super::bundle_file::BundleFile;
use super::children::DaemonProcess;
use super::config::{self, JoinConfig};
use super::requested_cluster::cluster_options;
use super::running::{DevWorkload, RunningDaemons};
use crate::dev_cluster::layout::{
    AGENT_NAME, DevClusterSpec, DevDirectory, DevServerSpec, LOGS_DIRECTORY, unusable,
};

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Time within which a cluster is expected to elect a leader when all its servers are running.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// TTL of the join tokens, which are used immediately.
const TOKEN_TTL_SECONDS: u32 = 600;

/// Starts the cluster and returns once an SVID can be fetched.
pub async fn start_cluster(
    args: &DevArgs,
    layout: &DevDirectory,
    plan: &DevClusterSpec,
    running: &mut RunningDaemons,
    context: &Context,
) -> Result<DevWorkload, Failure> {
    let up = StartedCluster {
        args,
        layout,
        plan,
        context,
    };
    up.directories()?;
    let found = up.servers(running).await?;
    let ready = up.register(&found).await?;
    up.agent(&found, &ready, running).await?;
    up.write_bundle().await?;
    up.first_svid(&found, &ready, running).await?;
    Ok(ready)
}

struct StartedCluster<'a> {
    args: &'a DevArgs,
    layout: &'a DevDirectory,
    plan: &'a DevClusterSpec,
    context: &'a Context,
}

/// An entry with one selector, given as its type and value.
struct NewEntry<'a> {
    id: String,
    spiffe_id: &'a str,
    parent_id: &'a str,
    selector: (&'static str, String),
}

/// A cluster that has a leader.
struct LeadingServer<'a> {
    status: cluster::Status,
    /// The server that reported the leader. Others may not be listening yet.
    by: &'a DevServerSpec,
}

impl StartedCluster<'_> {
    fn directories(&self) -> Result<(), Failure> {
        let disk = &*self.context.host.disk;
        // Only the Workload API is accessible to all local users.
        for (name, mode) in [
            ("public", 0o755),
            ("admin", 0o700),
            ("config", 0o700),
            (LOGS_DIRECTORY, 0o700),
            ("data", 0o700),
            ("keys", 0o700),
        ] {
            let path = self.layout.root().join(name);
            disk.create_dir_all(&path, mode)
                .map_err(|e| unusable(&path, &e))?;
        }
        Ok(())
    }

    /// Starts the servers. New servers join through a reachable member.
    async fn servers(&self, running: &mut RunningDaemons) -> Result<LeadingServer<'_>, Failure> {
        let servers = self.plan.servers.iter();
        let (old, new): (Vec<_>, Vec<_>) = servers.partition(|server| self.is_known(server));
        for server in &old {
            self.start_daemon(&server.name, "server", running)?;
        }
        let mut new = new.into_iter();
        if old.is_empty()
            && let Some(first) = new.next()
        {
            self.write_config(&first.name, &self.server_file(first, None)?)?;
            self.start_daemon(&first.name, "server", running)?;
        }
        for server in new {
            // One membership change at a time.
            let members = running.server_count();
            let found = self.leader(running, members).await?;
            self.join(server, found.by, running).await?;
        }
        self.leader(running, self.plan.servers.len()).await
    }

    /// Returns true if the server is currently a member. If a server's first start was interrupted, it joins with a new
    /// token, since the old token may have expired.
    fn is_known(&self, server: &DevServerSpec) -> bool {
        let disk = &*self.context.host.disk;
        let config = self.layout.config_path(&server.name);
        disk.exists(&config).unwrap_or(false)
            && ca_server::app::was_admitted(disk, &self.layout.data_dir(&server.name))
    }

    /// Starts a server that joins through a member.
    async fn join(
        &self,
        server: &DevServerSpec,
        member: &DevServerSpec,
        running: &mut RunningDaemons,
    ) -> Result<(), Failure> {
        let asked = cluster::CreateServerTokenRequest {
            ttl_seconds: u64::from(TOKEN_TTL_SECONDS),
            non_voter: false,
        };
        let token = send_request(
            "create a server token",
            ClusterClient::new(self.admin(member)).create_server_token(asked),
        )
        .await?;
        let token_file = self.write_token(&server.name, &token.token)?;
        let pin = hex::encode(&token.pin);
        let join = JoinConfig {
            address: &member.api,
            token_file: &token_file,
            pin: &pin,
        };
        self.write_config(&server.name, &self.server_file(server, Some(join))?)?;
        self.start_daemon(&server.name, "server", running)
    }

    fn server_file(
        &self,
        server: &DevServerSpec,
        join: Option<JoinConfig<'_>>,
    ) -> Result<String, Failure> {
        config::server_config(
            self.plan
                .shape
                .unwrap_or_else(|| cluster_options(self.args)),
            self.layout,
            &self.plan.trust_domain,
            server,
            join,
        )
    }

    /// Waits until there is a leader that reports the number of voters given by `voters`.
    async fn leader(
        &self,
        running: &mut RunningDaemons,
        voters: usize,
    ) -> Result<LeadingServer<'_>, Failure> {
        let began = Instant::now();
        loop {
            running.check_all_running(self.layout, &*self.context.host.disk)?;
            for server in &self.plan.servers {
                let socket = self.layout.admin_socket(&server.name);
                if self
                    .context
                    .host
                    .network
                    .connect_unix(&socket)
                    .await
                    .is_err()
                {
                    continue;
                }
                let mut client = ClusterClient::new(self.admin(server));
                if let Ok(status) = client.get_status(cluster::GetStatusRequest {}).await {
                    let status = status.into_inner();
                    let counted = status.members.iter().filter(|member| member.voter).count();
                    // In a large cluster, some servers are non-voting replicas.
                    if status.leader != 0 && counted >= voters.min(VOTERS_MAX) {
                        return Ok(LeadingServer { status, by: server });
                    }
                    let others = self.foreign_servers(&status);
                    if status.leader == 0
                        && !others.is_empty()
                        && began.elapsed() > ELECTION_TIMEOUT
                    {
                        running.set_awaited_external_servers(&others);
                    }
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the cluster members that are not started by this command.
    fn foreign_servers(&self, status: &cluster::Status) -> Vec<String> {
        let is_own = |member: &cluster::Member| {
            // A server that moved to another port announces its new address later.
            let mut own = self.plan.servers.iter();
            own.any(|own| own.name == member.name || own.api == member.api_address)
        };
        let others = status.members.iter().filter(|member| !is_own(member));
        others
            .map(|member| format!("{} ({})", member.name, member.api_address))
            .collect()
    }

    /// Registers the current user, unless already registered.
    async fn register(&self, leading_server: &LeadingServer<'_>) -> Result<DevWorkload, Failure> {
        let trust_domain: TrustDomain = self.plan.trust_domain.parse().map_err(|e| {
            Failure::new(code::DEV_PLAN_INVALID, "the plan has no trust domain").with_cause(&e)
        })?;
        let uid = nix::unistd::Uid::current();
        let name = mintmark_runtime::accounts::user_by_id(uid.as_raw())
            .ok()
            .flatten()
            .map(|user| user.name);
        let by_name = name.and_then(|n| SpiffeId::from_segments(&trust_domain, &["user", &n]).ok());
        let id = match by_name {
            Some(id) => id.to_string(),
            None => format!("spiffe://{trust_domain}/user/{uid}"),
        };
        let ready = DevWorkload {
            workload_spiffe_id: id,
            node_alias: format!("spiffe://{trust_domain}/node/dev"),
        };
        let entry = NewEntry {
            id: DEVELOPMENT_USER_ENTRY_ID.to_owned(),
            spiffe_id: &ready.workload_spiffe_id,
            parent_id: &ready.node_alias,
            selector: ("unix", format!("uid:{uid}")),
        };
        self.create("register you", entry, leading_server).await?;
        Ok(ready)
    }

    async fn agent(
        &self,
        leading_server: &LeadingServer<'_>,
        workload: &DevWorkload,
        running: &mut RunningDaemons,
    ) -> Result<(), Failure> {
        let disk = &*self.context.host.disk;
        if !disk
            .exists(&self.layout.config_path(AGENT_NAME))
            .unwrap_or(false)
        {
            let token_file = self.agent_token(leading_server, workload).await?;
            let pin = hex::encode(&leading_server.status.trust_domain_key_pin);
            let text = config::agent_config(
                self.layout,
                &self.plan.trust_domain,
                &self.plan.servers,
                &token_file,
                &pin,
            )?;
            self.write_config(AGENT_NAME, &text)?;
        }
        self.start_daemon(AGENT_NAME, "agent", running)
    }

    /// Creates a join token and writes it to the agent's configured token file.
    async fn agent_token(
        &self,
        leading_server: &LeadingServer<'_>,
        workload: &DevWorkload,
    ) -> Result<std::path::PathBuf, Failure> {
        let asked = agent_api::CreateJoinTokenRequest {
            ttl: i32::try_from(TOKEN_TTL_SECONDS).unwrap_or(i32::MAX),
            agent_id: Some(spiffe_id_to_wire("the node", &workload.node_alias)?),
            ..Default::default()
        };
        let token = send_request(
            "create a join token",
            AgentClient::new(self.admin(leading_server.by)).create_join_token(asked),
        )
        .await?;
        self.write_token(AGENT_NAME, &token.value)
    }

    async fn write_bundle(&self) -> Result<(), Failure> {
        let mut file = BundleFile::new(self.layout, self.plan, &self.context.host);
        while !file.refresh().await? {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until the agent serves an SVID to the current user. If the agent was denied before this start, it is
    /// issued a single new token and joins as a new node.
    async fn first_svid(
        &self,
        leading_server: &LeadingServer<'_>,
        workload: &DevWorkload,
        running: &mut RunningDaemons,
    ) -> Result<(), Failure> {
        let endpoint = Endpoint::Unix(self.layout.workload_socket());
        let (mut renewed, mut is_named) = (false, false);
        loop {
            if !renewed && running.agent_is_denied() {
                renewed = true;
                print_note(
                    "the agent was previously banned or evicted: rejoining with a new token",
                );
                self.agent_token(leading_server, workload).await?;
                self.start_daemon(AGENT_NAME, "agent", running)?;
            }
            running.check_all_running(self.layout, &*self.context.host.disk)?;
            if let Ok(mut client) = Client::connect(&endpoint).await {
                match client.fetch_x509().await {
                    Ok(_) => return Ok(()),
                    Err(ClientError::NoIdentity(_)) if !is_named => {
                        is_named = self.name_node(leading_server, workload).await;
                    }
                    Err(_) => {}
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Recreates the node alias entry in case it was deleted, since its child entries do not yield identities without
    /// it. Returns false if the agent is not ready yet.
    async fn name_node(&self, found: &LeadingServer<'_>, ready: &DevWorkload) -> bool {
        let mut agent = AgentAdminClient::new(self.channel_to(AGENT_NAME));
        let asked = agent.get_status(agent_admin::GetStatusRequest {}).await;
        let Ok(status) = asked.map(tonic::Response::into_inner) else {
            return false;
        };
        let Some((_, token)) = status
            .agent_id
            .rsplit_once('/')
            .filter(|_| status.connected)
        else {
            return false;
        };
        let entry = NewEntry {
            // Use the same ID as the entry that is created for a join token.
            id: format!("join-token-{token}"),
            spiffe_id: &ready.node_alias,
            parent_id: &status.agent_id,
            selector: (AGENT_ID_SELECTOR, status.agent_id.clone()),
        };
        if let Err(failure) = self.create("register the node alias", entry, found).await {
            print_note(&failure.to_string());
        }
        true
    }

    /// Creates an entry unless it already exists.
    async fn create(
        &self,
        operation: &str,
        entry: NewEntry<'_>,
        found: &LeadingServer<'_>,
    ) -> Result<(), Failure> {
        let (kind, value) = entry.selector;
        let entry = types::Entry {
            id: entry.id,
            spiffe_id: Some(spiffe_id_to_wire("spiffe_id", entry.spiffe_id)?),
            parent_id: Some(spiffe_id_to_wire("parent_id", entry.parent_id)?),
            selectors: vec![types::Selector {
                r#type: kind.to_owned(),
                value,
            }],
            ..types::Entry::default()
        };
        let asked = entry_api::BatchCreateEntryRequest {
            entries: vec![entry],
            output_mask: None,
        };
        let made = self
            .retried(operation, || {
                let mut client = EntryClient::new(self.channel_to(&found.by.name));
                let asked = asked.clone();
                async move { client.batch_create_entry(asked).await }
            })
            .await?;
        let status = made.results.into_iter().next().and_then(|one| one.status);
        let status = status.unwrap_or_default();
        match tonic::Code::from(status.code) {
            tonic::Code::Ok | tonic::Code::AlreadyExists => Ok(()),
            code => Err(Failure::from_status(
                operation,
                &tonic::Status::new(code, status.message),
            )),
        }
    }

    /// Retries an idempotent call while the cluster is unavailable.
    async fn retried<T, F>(
        &self,
        operation: &str,
        mut call: impl FnMut() -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        loop {
            match call().await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) if status.code() == tonic::Code::Unavailable => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                Err(status) => return Err(Failure::from_status(operation, &status)),
            }
        }
    }

    fn start_daemon(
        &self,
        name: &str,
        role: &str,
        running: &mut RunningDaemons,
    ) -> Result<(), Failure> {
        let path = self.layout.log_path(name);
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(&path);
        let log = log.map_err(|e| unusable(&path, &e))?;
        running.add(DaemonProcess::start(
            name,
            role,
            &self.layout.config_path(name),
            &log,
        )?);
        Ok(())
    }

    fn write_config(&self, name: &str, text: &str) -> Result<(), Failure> {
        let path = self.layout.config_path(name);
        let disk = &*self.context.host.disk;
        disk.write_atomic(&path, text.as_bytes(), 0o600)
            .map_err(|e| unusable(&path, &e))
    }

    fn write_token(&self, daemon: &str, text: &str) -> Result<std::path::PathBuf, Failure> {
        let path = self.layout.join_token_path(daemon);
        let disk = &*self.context.host.disk;
        disk.write_atomic(&path, text.as_bytes(), 0o600)
            .map_err(|e| unusable(&path, &e))?;
        Ok(path)
    }

    fn admin(&self, server: &DevServerSpec) -> Channel {
        self.channel_to(&server.name)
    }

    /// Opens a channel to a daemon's admin socket.
    fn channel_to(&self, daemon: &str) -> Channel {
        let socket = self.layout.admin_socket(daemon);
        create_channel(
            self.context.host.network.clone(),
            DialTarget::Unix(socket),
            ChannelOptions::default(),
        )
    }
}
