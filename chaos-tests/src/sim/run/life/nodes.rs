//! Nodes that come and go, and the entries of their workloads.

use std::collections::BTreeMap;
use std::time::Duration;

use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::state::v1::PqMode;
use rand::Rng as _;
use rand::seq::SliceRandom as _;

use super::Checked;
use crate::sim::agent::UID_BASE;
use crate::sim::operator::OperatorOrder;
use crate::sim::run::{Simulation, agent_names};
use crate::sim::server::TRUST_DOMAIN;

/// The machine that each new node uses. The others last as long as the cluster.
pub(super) const PASSING_NODE: &str = "agent-3";

impl Simulation<'_> {
    pub(super) fn ban_and_replace_node(&mut self) -> Checked {
        self.world.lock().banned.insert(PASSING_NODE.to_owned());
        let agent = self.world.lock().agent_ids[PASSING_NODE].clone();
        self.run_order(OperatorOrder::Ban { agent })?;
        // The ban must reach the consumers meanwhile.
        self.run_for(Duration::from_secs(2))?;
        self.stop_token_callers()?;
        self.check_and_forget_calls()?;
        self.replace_node()
    }

    pub(super) fn replace_node(&mut self) -> Checked {
        self.wipe(PASSING_NODE);
        if !self.world.lock().banned.remove(PASSING_NODE) {
            self.life.last_departure = Some(self.world.time.now());
        }
        let name = self.life.draws.r#gen::<u32>();
        self.give_token(
            PASSING_NODE,
            &format!("mintmark token create --spiffe-id spiffe://{TRUST_DOMAIN}/node/{name}"),
        )
    }

    /// Restarts a node's agent with the token that this command prints.
    pub(super) fn give_token(&mut self, node: &str, command: &str) -> Checked {
        self.power_off(node);
        let token = self.succeed(&format!("{command} -o json"))?.field("token");
        {
            let mut world = self.world.lock();
            let id = format!("spiffe://{TRUST_DOMAIN}/spire/agent/join_token/{token}");
            world.agent_ids.insert(node.to_owned(), id);
            world.agent_tokens.insert(node.to_owned(), token);
            world.agent_pins.remove(node);
            world.truth.nodes.remove(node);
        }
        self.life
            .served_at
            .insert(node.to_owned(), self.world.time.now());
        self.apply_entries()?;
        self.reboot(node);
        Ok(())
    }

    /// Like `mintmark entry apply`, registers the workloads of the current nodes, and no others.
    pub(super) fn apply_entries(&mut self) -> Checked {
        let agents = self.world.lock().agent_ids.clone();
        let stored = |id: &str| {
            self.read_state(|state| {
                state
                    .id_as_stored_in_entries(&SpiffeId::parse(id).unwrap())
                    .to_string()
            })
        };
        let parents: BTreeMap<&String, String> =
            agents.iter().map(|(node, id)| (node, stored(id))).collect();
        let entries: Vec<[String; 3]> = self.read_state(|state| {
            let entries = state.entries().filter(|one| {
                ["/agent-", "/extra/"]
                    .iter()
                    .any(|start| one.spiffe_id.path().starts_with(start))
            });
            entries
                .map(|one| {
                    [
                        one.id.to_string(),
                        one.parent_id.to_string(),
                        one.spiffe_id.path().to_owned(),
                    ]
                })
                .collect()
        });
        for [id, parent, _] in &entries {
            if !parents.values().any(|agent| agent == parent) {
                self.succeed(&format!("mintmark entry delete {id}"))?;
            }
        }
        let mut has_created = false;
        for (node, user) in self.users() {
            let (parent, path) = (agents[&node].clone(), format!("/{node}/user-{user}"));
            if !entries
                .iter()
                .any(|[_, one, other]| (one, other) == (&parents[&node], &path))
            {
                let (key, uid) = (format!("{node}/{user}"), UID_BASE + user);
                self.run_order(OperatorOrder::CreateEntry {
                    key,
                    parent,
                    path,
                    uid,
                })?;
                has_created = true;
            }
        }
        if has_created && self.plan.shape.post_quantum {
            self.run_order(OperatorOrder::Migrate(PqMode::Full))?;
        }
        Ok(())
    }

    /// The clock is corrected while the agent runs, as NTP would do.
    pub(super) fn boot_node_with_clock(&mut self, error_ms: i64) -> Checked {
        self.begin_outage()?;
        let node = agent_names(&self.plan.shape)
            .choose(&mut self.life.draws)
            .unwrap()
            .clone();
        let clock = self.world.machine(&node).clock().clone();
        clock.set_skew(if self.life.draws.r#gen() {
            error_ms
        } else {
            -error_ms
        });
        self.reboot(&node);
        self.run_for(Duration::from_secs(10))?;
        clock.set_skew(0);
        Ok(())
    }
}
