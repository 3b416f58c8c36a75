//! Issuance load: attested agents that request X.509-SVIDs over mTLS with pre-made CSRs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mintmark_identity::bundle::BundleSet;
use mintmark_identity::entry::KeyType;
use mintmark_identity::key_manager::SigningKey;
use mintmark_proto::spire::svid::svid_client::SvidClient;
use mintmark_proto::spire::svid::{BatchNewX509svidRequest, NewX509svidParams};
use mintmark_runtime::csr::signing_request;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::admin::{Admin, SpireApiServer, entry, join_token_agent_id};
use crate::agent_session::{Evidence, attest};
use crate::node_network::NodeNetwork;
use crate::wait::wait_for;

/// Enough agents that none reaches its own rate limit while together they saturate a server.
pub const IDENTITIES: usize = 64;
/// A later response is a failure.
pub const DEADLINE: Duration = Duration::from_secs(5);

/// Generates a key and its CSR, as an agent does.
pub fn new_csr(key_type: KeyType) -> Result<Vec<u8>> {
    let key = SigningKey::generate(key_type.algorithm())?;
    Ok(signing_request(&key, None, Vec::new())?)
}

/// An attested agent with one entry, connected to one server.
#[derive(Clone)]
pub struct LoadAgent {
    svids: SvidClient<Channel>,
    params: NewX509svidParams,
}

impl LoadAgent {
    /// Attests with a join token and creates the agent's entry.
    pub async fn attest(
        server: &SpireApiServer,
        bundles: &Arc<BundleSet>,
        key_type: KeyType,
    ) -> Result<Self> {
        let admin = Admin::new(&server.admin_socket);
        let token = admin.create_join_token(None).await?;
        let agent_id = join_token_agent_id(&server.trust_domain, &token);
        let network = Arc::new(NodeNetwork::with_own_address());
        let channel = attest(network, &server.api, bundles, &Evidence::JoinToken(token)).await?;
        let workload = format!("spiffe://{}/bench", server.trust_domain);
        let mut entry = entry(&workload, &agent_id, "unix:uid:4242");
        entry.key_type = key_type.as_field().to_owned();
        let params = NewX509svidParams {
            entry_id: admin.create_entries(&[entry]).await?.remove(0),
            csr: new_csr(key_type)?,
        };
        let svids = SvidClient::new(channel);
        Ok(Self { svids, params })
    }

    /// Returns `count` ready agents, spread evenly over the servers.
    pub async fn attest_many(servers: &[SpireApiServer], count: usize) -> Result<Vec<Self>> {
        Self::attest_many_with(servers, count, KeyType::default()).await
    }

    /// Like [`Self::attest_many`], for entries with this key type.
    pub async fn attest_many_with(
        servers: &[SpireApiServer],
        count: usize,
        key_type: KeyType,
    ) -> Result<Vec<Self>> {
        let bundles = Admin::new(&servers[0].admin_socket).bundles().await?;
        let attesting = stream::iter(0..count)
            .map(|number| Self::attest(&servers[number % servers.len()], &bundles, key_type));
        let agents: Vec<Self> = attesting.buffered(8).try_collect().await?;
        for agent in &agents {
            agent.wait_until_ready().await?;
        }
        Ok(agents)
    }

    /// Waits until the server knows the entry. SPIRE reloads its entries every five seconds.
    pub async fn wait_until_ready(&self) -> Result<()> {
        let issued = || async { self.issue(1).await.ok() };
        wait_for("an agent's first SVID", Duration::from_secs(30), issued).await
    }

    /// Requests `batch` SVIDs. Fails unless all of them are issued.
    pub async fn issue(&self, batch: usize) -> Result<(), Status> {
        let params = vec![self.params.clone(); batch];
        let mut request = tonic::Request::new(BatchNewX509svidRequest { params });
        request.set_timeout(DEADLINE);
        let mut client = self.svids.clone();
        // The header's timeout does not cover the time in the channel's queue.
        let response = tokio::time::timeout(DEADLINE, client.batch_new_x509svid(request)).await;
        let response = response.map_err(|_| Status::deadline_exceeded("no response"))??;
        let mut results = response.into_inner().results.into_iter();
        match results.find(|result| result.svid.is_none()) {
            None => Ok(()),
            Some(refused) => {
                let status = refused.status.unwrap_or_default();
                Err(Status::new(Code::from_i32(status.code), status.message))
            }
        }
    }
}

/// The result of a closed-loop run.
#[derive(Debug, Default)]
pub struct Throughput {
    pub issued: usize,
    pub wall: Duration,
    /// Of successful requests.
    pub latencies: Vec<Duration>,
    pub failures: Vec<Status>,
}

/// Runs `callers` loops for `span`, each sending its next request when the last one returns.
///
/// Each caller takes turns among its share of the agents, so that it measures the server and not an agent's rate limit.
pub async fn measure_issuance(
    agents: &[LoadAgent],
    callers: usize,
    batch: usize,
    span: Duration,
) -> Throughput {
    let started = Instant::now();
    let mut tasks = tokio::task::JoinSet::new();
    for caller in 0..callers {
        let share = agents.iter().skip(caller % agents.len()).step_by(callers);
        let share: Vec<LoadAgent> = share.cloned().collect();
        tasks.spawn(async move {
            let (mut latencies, mut failures) = (Vec::new(), Vec::new());
            for agent in share.iter().cycle() {
                let sent = Instant::now();
                if sent >= started + span {
                    break;
                }
                match agent.issue(batch).await {
                    Ok(()) => latencies.push(sent.elapsed()),
                    Err(status) => {
                        failures.push(status);
                        // A refusal is immediate, so the loop would spin.
                        tokio::time::sleep(Duration::from_millis(10)).await;
                    }
                }
            }
            (latencies, failures)
        });
    }
    let mut total = Throughput::default();
    for (latencies, failures) in tasks.join_all().await {
        total.issued += latencies.len() * batch;
        total.latencies.extend(latencies);
        total.failures.extend(failures);
    }
    total.wall = started.elapsed();
    total
}
