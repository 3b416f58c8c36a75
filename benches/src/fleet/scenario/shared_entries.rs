//! Entries that all agents share through a node alias, as in Kubernetes, and that no workload uses.

use std::ops::Range;
use std::path::Path;

use anyhow::Result;

use super::idle;
use crate::TRUST_DOMAIN;
use crate::admin::{Admin, entry};
use crate::cluster::Cluster;
use crate::fleet::agents::{ALL_NODES, Fleet, OWN_ENTRIES};
use crate::fleet::report::{Report, Row};
use crate::fleet::settings::{Scenario, Settings};
use crate::fleet::usage::Sample;
use crate::node_ca::ALL_NODES_SELECTOR;

pub async fn run(binary: &Path, settings: &Settings, report: &mut Report) -> Result<()> {
    let cluster = Cluster::start(binary, settings.servers.into()).await?;
    create_alias(cluster.admin()).await?;
    let mut fleet = Fleet::new(cluster, settings).await;
    fleet.enrol(settings.agents[0]).await?;
    fleet.warm_up().await;
    let (mut existing, mut prefetched) = (0, None);
    for &count in &settings.shared_entries {
        let start = Sample::take(&fleet.cluster).await;
        create(fleet.cluster.admin(), existing..count).await?;
        existing = existing.max(count);
        let delivered = fleet.wait_for_each(move |view| view.entries >= OWN_ENTRIES + count);
        let delivered = delivered.await;
        let row = Row::new(Scenario::SharedEntries).count("entries", count);
        let (row, _) = idle::measure(&fleet, row).await;
        let issued = start
            .until_now(&fleet.cluster)
            .await
            .increase("svids_issued_total");
        prefetched = issued.map(|issued| issued + prefetched.unwrap_or(0.0));
        let row = row.with("svids_without_workloads", prefetched);
        report.add(row.latencies("delivery", &delivered));
    }
    Ok(())
}

pub async fn create_alias(admin: &Admin) -> Result<()> {
    let server = format!("spiffe://{TRUST_DOMAIN}/spire/server");
    let alias = [entry(ALL_NODES, &server, ALL_NODES_SELECTOR)];
    admin.create_entries(&alias).await.map(drop)
}

pub async fn create(admin: &Admin, numbers: Range<usize>) -> Result<Vec<String>> {
    let shared = |number| {
        let id = format!("spiffe://{TRUST_DOMAIN}/shared/{number}");
        entry(&id, ALL_NODES, &format!("k8s:sa:shared-{number}"))
    };
    let entries: Vec<_> = numbers.map(shared).collect();
    admin.create_entries(&entries).await
}
