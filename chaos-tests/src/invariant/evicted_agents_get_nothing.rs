//! After the leaf of an eviction nothing is accepted for that agent, unless it attests again; and no agent that comes back
//! has issuing held.

use std::collections::BTreeMap;

use super::{Invariant, InvariantInput};

pub struct EvictedAgentsGetNothing;

impl Invariant for EvictedAgentsGetNothing {
    fn name(&self) -> &'static str {
        "evicted agents get nothing and stop nobody"
    }

    fn at_end(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        let mut evicted: BTreeMap<String, u64> = BTreeMap::new();
        let mut expected_holds = input.world.oracle.reverted_disks;
        let accepted = input.world.oracle.longest_log();
        for leaf in accepted.filter(|leaf| leaf.decision == "accepted") {
            let agent = match &leaf.issuance {
                Some(issuance) if issuance.basis != "agent" => &issuance.agent,
                _ => &leaf.subject,
            };
            match leaf.action.as_str() {
                "agent.evict" => {
                    evicted.insert(agent.clone(), leaf.index);
                }
                "agent.attest" => {
                    evicted.remove(agent);
                }
                "cluster.hold" if expected_holds > 0 => expected_holds -= 1,
                "cluster.hold" => {
                    return Err(format!("leaf {} holds issuing for {agent}", leaf.index));
                }
                action => {
                    if let Some(eviction) = evicted.get(agent) {
                        let index = leaf.index;
                        return Err(format!(
                            "leaf {index} is {action} for an agent that leaf {eviction} evicted"
                        ));
                    }
                }
            }
        }
        Ok(())
    }
}
