//! Steady renewal: each agent gets one more entry with a short TTL, and renews its SVID on its own schedule.

use std::time::Duration;

use anyhow::Result;
use mintmark_proto::spire::types::Entry;

use crate::TRUST_DOMAIN;
use crate::admin::entry;
use crate::fleet::agents::Fleet;
use crate::fleet::report::{Report, Row};
use crate::fleet::settings::Scenario;
use crate::fleet::usage::Sample;

/// Agents renew after this fraction of the TTL on average.
pub const RENEWAL_FRACTION: f64 = 0.44;
/// The entries are created in this many steps over one renewal period, so that renewals arrive evenly.
const STEPS: usize = 100;

/// Gives the first `agents` agents an entry with this TTL in seconds, and returns the IDs of the entries.
pub async fn start_renewals(fleet: &Fleet, agents: usize, ttl: u16) -> Result<Vec<String>> {
    let admin = fleet.cluster.admin();
    let short_lived = |agent_id: &str| Entry {
        x509_svid_ttl: ttl.into(),
        ..entry(
            &format!("spiffe://{TRUST_DOMAIN}/short"),
            agent_id,
            "unix:uid:71000",
        )
    };
    let entries: Vec<Entry> = fleet
        .agents
        .iter()
        .take(agents)
        .map(|one| short_lived(&one.id))
        .collect();
    let steps = entries.chunks(entries.len().div_ceil(STEPS).max(1));
    let period = f64::from(ttl) * RENEWAL_FRACTION;
    let step = Duration::from_secs_f64(period / steps.len().max(1) as f64);
    let (mut ticks, mut ids) = (tokio::time::interval(step), Vec::new());
    for entries in steps {
        ticks.tick().await;
        ids.extend(admin.create_entries(entries).await?);
    }
    Ok(ids)
}

pub async fn run(fleet: &Fleet, report: &mut Report) -> Result<()> {
    let (admin, ttl) = (fleet.cluster.admin(), fleet.settings.renewal_ttl_seconds);
    let ids = start_renewals(fleet, fleet.agents.len(), ttl).await?;
    let period = f64::from(ttl) * RENEWAL_FRACTION;
    fleet.background.take();
    let start = Sample::take(&fleet.cluster).await;
    tokio::time::sleep(fleet.settings.span()).await;
    let (renewals, usage) = (
        fleet.background.take(),
        start.until_now(&fleet.cluster).await,
    );
    let count = renewals.successes() as f64;
    let row = Row::new(Scenario::Renewal)
        .count("agents", fleet.agents.len())
        .with("expected_per_second", fleet.agents.len() as f64 / period)
        .with("renewals_per_second", count / usage.seconds())
        .with(
            "server_cpu_ms_per_renewal",
            usage.cpu_seconds() * 1e3 / count,
        );
    report.add(row.latencies("renewal", &renewals).usage(&usage));
    admin.delete_entries(&ids).await?;
    fleet.settle().await;
    Ok(())
}
