//! Client of a server's admin socket. All calls but `status` and `cluster` also work with SPIRE.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use chaos_tests::real_processes::dev::Endpoints;
use mintmark_identity::bundle::{Bundle, BundleSet};
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::{GetStatusRequest, Status};
use mintmark_proto::spire::agent::agent_client::AgentClient;
use mintmark_proto::spire::agent::{BanAgentRequest, CreateJoinTokenRequest};
use mintmark_proto::spire::bundle::GetBundleRequest;
use mintmark_proto::spire::bundle::bundle_client::BundleClient;
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_proto::spire::entry::{BatchCreateEntryRequest, BatchDeleteEntryRequest};
use mintmark_proto::spire::svid::MintJwtsvidRequest;
use mintmark_proto::spire::svid::svid_client::SvidClient;
use mintmark_proto::spire::types;
use mintmark_runtime::grpc::{ChannelOptions, DialTarget, create_channel};
use mintmark_runtime::host::Host;
use tonic::transport::Channel;

/// Entries in one request.
const CHUNK: usize = 500;

/// The endpoints of a server that implements SPIRE's API.
#[derive(Debug, Clone)]
pub struct SpireApiServer {
    pub trust_domain: String,
    pub admin_socket: PathBuf,
    /// Where agents connect, as `host:port`.
    pub api: String,
}

impl From<&Endpoints> for SpireApiServer {
    fn from(endpoints: &Endpoints) -> Self {
        let server = &endpoints.servers[0];
        Self {
            trust_domain: endpoints.trust_domain.clone(),
            admin_socket: server.admin_socket.clone(),
            api: server.api.clone(),
        }
    }
}

/// Splits a SPIFFE ID, which must have a path, into its wire form.
pub fn wire_id(id: &str) -> Option<types::Spiffeid> {
    let (trust_domain, path) = id.strip_prefix("spiffe://")?.split_once('/')?;
    Some(types::Spiffeid {
        trust_domain: trust_domain.to_owned(),
        path: format!("/{path}"),
    })
}

/// A registration entry with one selector, given as `type:value`.
pub fn entry(spiffe_id: &str, parent_id: &str, selector: &str) -> types::Entry {
    let (kind, value) = selector.split_once(':').unwrap();
    types::Entry {
        spiffe_id: wire_id(spiffe_id),
        parent_id: wire_id(parent_id),
        selectors: vec![types::Selector {
            r#type: kind.to_owned(),
            value: value.to_owned(),
        }],
        ..Default::default()
    }
}

pub fn entry_client(socket: &Path) -> EntryClient<Channel> {
    EntryClient::new(Admin::new(socket).channel)
}

/// Clones share one connection, which is re-established after a server restart.
#[derive(Debug, Clone)]
pub struct Admin {
    channel: Channel,
}

impl Admin {
    pub fn new(socket: &Path) -> Self {
        let target = DialTarget::Unix(socket.to_owned());
        let channel = create_channel(Host::os().network, target, ChannelOptions::default());
        Self { channel }
    }

    /// Creates entries in batches, and returns their IDs in order.
    pub async fn create_entries(&self, entries: &[types::Entry]) -> Result<Vec<String>> {
        let mut client = EntryClient::new(self.channel.clone());
        let mut ids = Vec::new();
        for chunk in entries.chunks(CHUNK) {
            let request = BatchCreateEntryRequest {
                entries: chunk.to_vec(),
                output_mask: Some(types::EntryMask::default()),
            };
            let response = client.batch_create_entry(request).await?;
            for result in response.into_inner().results {
                check(result.status)?;
                ids.push(result.entry.context("no entry in the response")?.id);
            }
        }
        Ok(ids)
    }

    pub async fn delete_entries(&self, ids: &[String]) -> Result<()> {
        let mut client = EntryClient::new(self.channel.clone());
        for chunk in ids.chunks(CHUNK) {
            let ids = chunk.to_vec();
            let response = client.batch_delete_entry(BatchDeleteEntryRequest { ids });
            for result in response.await?.into_inner().results {
                check(result.status)?;
            }
        }
        Ok(())
    }

    /// Creates a join token. `node_name` becomes an alias of the agent that uses it.
    pub async fn create_join_token(&self, node_name: Option<&str>) -> Result<String> {
        let request = CreateJoinTokenRequest {
            ttl: 3600,
            agent_id: node_name.and_then(wire_id),
            ..Default::default()
        };
        let mut client = AgentClient::new(self.channel.clone());
        Ok(client.create_join_token(request).await?.into_inner().value)
    }

    pub async fn ban_agent(&self, id: &str) -> Result<()> {
        let mut client = AgentClient::new(self.channel.clone());
        client
            .ban_agent(BanAgentRequest { id: wire_id(id) })
            .await?;
        Ok(())
    }

    pub async fn bundles(&self) -> Result<Arc<BundleSet>> {
        let mut client = BundleClient::new(self.channel.clone());
        let bundle = client.get_bundle(GetBundleRequest::default()).await?;
        let mut bundles = BundleSet::default();
        bundles.insert(Bundle::try_from(bundle.get_ref())?);
        Ok(Arc::new(bundles))
    }

    /// Mints a JWT-SVID, which takes one commit.
    pub async fn mint_jwt(&self, trust_domain: &str, limit: Duration) -> Result<()> {
        let request = MintJwtsvidRequest {
            id: wire_id(&format!("spiffe://{trust_domain}/minted")),
            audience: vec!["bench".to_owned()],
            ttl: 0,
        };
        let mut client = SvidClient::new(self.channel.clone());
        tokio::time::timeout(limit, client.mint_jwtsvid(request)).await??;
        Ok(())
    }

    pub fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel.clone())
    }

    pub async fn status(&self) -> Result<Status> {
        let response = self.cluster().get_status(GetStatusRequest::default()).await;
        Ok(response?.into_inner())
    }
}

fn check(status: Option<types::Status>) -> Result<()> {
    let status = status.unwrap_or_default();
    ensure!(status.code == 0, "{}", status.message);
    Ok(())
}

/// The ID of the agent that attests with this join token.
pub fn join_token_agent_id(trust_domain: &str, token: &str) -> String {
    format!("spiffe://{trust_domain}/spire/agent/join_token/{token}")
}
