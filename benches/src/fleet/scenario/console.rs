//! Every page of `mintmark ui` in a large cluster.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use chaos_tests::real_processes::ui_page::UiPage;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::shared_entries;
use crate::admin::entry;
use crate::agent_session::{Evidence, attest};
use crate::cluster::Cluster;
use crate::fleet::agents::{Fleet, OWN_ENTRIES};
use crate::fleet::latencies::Latencies;
use crate::fleet::report::{Report, Row};
use crate::fleet::settings::{Scenario, Settings};
use crate::node_network::NodeNetwork;
use crate::{TRUST_DOMAIN, process};

/// How often each page is fetched.
const ROUNDS: u32 = 5;
/// One entry in this many is shared by all agents.
const SHARED_RATIO: usize = 100;
/// The name and path of each page. `ID` stands for the trust domain's ID, and `ENTRY` for a shared entry.
const PAGES: [(&str, &str); 27] = [
    ("overview", ""),
    ("issuance_panel", "panel?name=issuance"),
    ("agent_panel", "panel?name=agents"),
    ("agents", "agents"),
    ("agents_filtered", "agents?text=nowhere"),
    ("agent", "agent?id=ID/spire/agent/x509pop/node-0"),
    ("entries", "identities"),
    ("entries_many_matches", "identities?text=service"),
    ("entries_no_match", "identities?text=nowhere"),
    ("entry", "entry?id=ENTRY"),
    ("identity", "identity?id=ID/node-0/service-0"),
    ("shared_identity", "identity?id=ID/shared/0"),
    ("explain_selector", "why?subject=k8s:sa:shared-0"),
    ("explain_common_selector", "why?subject=unix:uid:0"),
    ("explain_identity", "why?subject=ID/shared/0"),
    ("audit_log", "changes"),
    ("audit_log_by_subject", "changes?about=/shared/0"),
    (
        "audit_log_by_actor",
        "changes?actor=local&since=1h&issued=yes",
    ),
    ("event", "leaf?number=1"),
    ("search_many_matches", "search?q=service"),
    ("search_no_match", "search?q=nowhere"),
    ("expirations", "expiring"),
    ("servers", "servers"),
    ("authorities", "authorities"),
    ("federations", "federations"),
    ("approvals", "approvals"),
    ("health_checks", "doctor"),
];

pub async fn run(binary: &Path, settings: &Settings, report: &mut Report) -> Result<()> {
    let cluster = Cluster::start(binary, settings.servers.into()).await?;
    shared_entries::create_alias(cluster.admin()).await?;
    let mut fleet = Fleet::new(cluster, settings).await;
    let (connected, total) = (settings.agents[0], settings.console_entries);
    fleet.enrol(connected).await?;
    let mut agents = attest_agents(
        &fleet.cluster,
        settings.console_agents.saturating_sub(connected),
    )
    .await?;
    let (admin, shared) = (fleet.cluster.admin(), (total / SHARED_RATIO).max(1));
    let shared_ids = shared_entries::create(admin, 0..shared).await?;
    agents.extend(fleet.agents.iter().map(|agent| agent.id.clone()));
    let numbers = 0..total.saturating_sub(shared + connected * OWN_ENTRIES);
    let entries = numbers.zip(agents.iter().cycle()).map(|(number, parent)| {
        let id = format!(
            "spiffe://{TRUST_DOMAIN}/ns/team-{}/sa/service-{number}",
            number % 100
        );
        entry(&id, parent, &format!("unix:uid:{}", number % 20))
    });
    admin.create_entries(&entries.collect::<Vec<_>>()).await?;
    fleet.settle().await;

    let mut command = Command::new(binary);
    command.arg("ui").arg("--server-socket");
    command.arg(&fleet.cluster.servers[0].endpoints.admin_socket);
    command.arg("--agent-socket");
    command.arg(fleet.cluster.directory().join("no-agent.sock"));
    let console = UiPage::open(command);
    for (name, path) in PAGES {
        let path = path.replace("ID", &format!("spiffe://{TRUST_DOMAIN}"));
        let path = path.replace("ENTRY", &shared_ids[0]);
        report.add(measure(&fleet.cluster, &console, name, &path).await?);
    }
    Ok(())
}

/// Attests agents that never connect again, and returns their IDs.
async fn attest_agents(cluster: &Cluster, count: usize) -> Result<Vec<String>> {
    let bundles = &cluster.admin().bundles().await?;
    let attested = stream::iter(0..count).map(|number| async move {
        let node = cluster
            .node_ca
            .issue(TRUST_DOMAIN, &format!("idle-{number}"))?;
        let (id, evidence) = (node.agent_id.clone(), Evidence::Certificate(Box::new(node)));
        let network = Arc::new(NodeNetwork::with_own_address());
        attest(
            network,
            &cluster.servers[0].endpoints.api,
            bundles,
            &evidence,
        )
        .await?;
        anyhow::Ok(id)
    });
    attested.buffered(32).try_collect().await
}

async fn measure(cluster: &Cluster, console: &UiPage, name: &str, path: &str) -> Result<Row> {
    let cpu = || {
        let servers = cluster.servers.iter().map(|server| server.daemon.pid());
        servers
            .chain([console.pid()])
            .map(process::cpu_time)
            .sum::<Duration>()
    };
    let (mut latencies, mut used) = (Latencies::default(), Duration::ZERO);
    for _ in 0..ROUNDS {
        let (cpu_before, started) = (cpu(), Instant::now());
        let page = console.fetch(path);
        let elapsed = started.elapsed();
        used += cpu().saturating_sub(cpu_before);
        ensure!(page.code == 200, "{path}: {}", page.body);
        latencies.record(Ok(elapsed));
        // The server throttles a caller who searches without a pause.
        tokio::time::sleep((elapsed * 6).min(Duration::from_secs(2))).await;
    }
    Ok(Row::new(Scenario::Console)
        .with(&format!("{name}_p50_ms"), latencies.quantile_ms(0.5))
        .with("max_ms", latencies.quantile_ms(1.0))
        .with("cpu_ms", (used / ROUNDS).as_secs_f64() * 1e3))
}
