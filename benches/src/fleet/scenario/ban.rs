//! Time from the request to ban an agent until that agent stops serving.

use std::time::Duration;

use anyhow::Result;

use crate::fleet::agent_view::AgentHandle;
use crate::fleet::agents::Fleet;
use crate::fleet::open_loop::open_loop;
use crate::fleet::report::{Report, Row};
use crate::fleet::settings::Scenario;

const BANS: usize = 20;

pub async fn run(fleet: &mut Fleet, report: &mut Report) -> Result<()> {
    // Extra agents are banned, so that the fleet keeps its size.
    let size = fleet.agents.len();
    fleet.enrol(BANS).await?;
    let (banned, admin) = (fleet.agents.split_off(size), fleet.cluster.admin().clone());
    let ban = move |agent: AgentHandle| {
        let admin = admin.clone();
        async move {
            admin.ban_agent(&agent.id).await?;
            agent.wait_until(|view| view.is_denied).await
        }
    };
    let latencies = open_loop(banned, 10.0, Duration::from_secs(10), ban).await;
    let row = Row::new(Scenario::Ban).count("agents", size);
    report.add(row.latencies("ban", &latencies));
    Ok(())
}
