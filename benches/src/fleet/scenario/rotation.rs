//! Emergency rotation of the X.509 CA, until every agent has replaced its SVIDs and the old CA is revoked.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mintmark_proto::mintmark::cluster::v1::ReplaceAuthoritiesRequest;
use mintmark_proto::mintmark::state::v1::AuthorityKind;

use crate::fleet::agents::Fleet;
use crate::fleet::report::{Report, Row};
use crate::fleet::settings::Scenario;
use crate::fleet::usage::Sample;

pub async fn run(fleet: &Fleet, report: &mut Report) -> Result<()> {
    measure(fleet, Row::new(Scenario::Rotation), report).await
}

/// Reports the cost in `row`, even if the rotation does not finish.
pub async fn measure(fleet: &Fleet, row: Row, report: &mut Report) -> Result<()> {
    let admin = fleet.cluster.admin();
    let (start, started) = (Sample::take(&fleet.cluster).await, Instant::now());
    let request = ReplaceAuthoritiesRequest {
        kinds: vec![AuthorityKind::X509.into()],
        keep_old: false,
        deadline_seconds: 0,
    };
    admin.cluster().replace_authorities(request).await?;
    let mut rotation_seconds = None;
    while rotation_seconds.is_none() && started.elapsed() < fleet.settings.patience() {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let replacement = admin
            .status()
            .await
            .ok()
            .and_then(|status| status.replacement);
        if replacement.is_some_and(|replacement| replacement.ended_at_ms != 0) {
            rotation_seconds = Some(started.elapsed().as_secs_f64());
        }
    }
    let usage = start.until_now(&fleet.cluster).await;
    let row = row
        .count("agents", fleet.agents.len())
        .with("rotation_seconds", rotation_seconds)
        .with("svids_issued", usage.increase("svids_issued_total"))
        .with("svids_refused", usage.increase("svids_refused_total"));
    report.add(row.usage(&usage));
    ensure!(rotation_seconds.is_some(), "the rotation did not finish");
    Ok(())
}
