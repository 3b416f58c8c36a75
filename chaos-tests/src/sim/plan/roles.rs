//! People with roles, and who gives and takes those: in every fourth run.
//!
//! These roles do not affect the run's agents and workloads, so all other invariants still apply.
//!
//! The invariants are in `crate::invariant`.

use std::collections::BTreeMap;
use std::time::Duration;

use mintmark_proto::mintmark::state::v1::Role;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use rand::{Rng, SeedableRng};

use super::{OperatorAction, RunParameters};
use crate::sim::remote_operator::{PERSON_PREFIX, RoleTrial, temporary_workload_name};
use crate::sim::role_changes::RoleChange;

/// A stream of its own, so that the other draws of a seed stay as they are.
const STREAM: u64 = 0x7013;
/// Role scopes. `/team-10` is not within `/team-1`, despite the common string prefix.
const TEAMS: [&str; 3] = ["/team-1", "/team-10", "/team-2"];
/// Between two deeds.
const GAP_MS: std::ops::Range<u64> = 100..900;

fn draws(seed: u64) -> SmallRng {
    SmallRng::seed_from_u64(seed ^ STREAM << 48)
}

/// The number of remote operators, which is zero in most runs.
pub fn people_count(seed: u64) -> u32 {
    if draws(seed).gen_ratio(1, 4) { 2 } else { 0 }
}

/// The name of an operator's machine.
pub fn person_machine(number: u32) -> String {
    format!("{PERSON_PREFIX}{number}")
}

/// Plans the operators' actions, and the changes to their roles.
pub fn role_actions(shape: &RunParameters) -> Vec<(Duration, u32, OperatorAction)> {
    let mut planned_actions = Vec::new();
    if shape.people == 0 {
        return planned_actions;
    }
    let mut draws = draws(shape.seed.rotate_left(8));
    let mut grants = 0..;
    let mut workloads: Vec<(&'static str, String)> = Vec::new();
    // The scope of each operator's most recent grant.
    let mut last: BTreeMap<String, &'static str> = BTreeMap::new();
    let mut at = Duration::ZERO;
    while at < shape.chaos {
        let who = person_machine(draws.gen_range(1..=shape.people));
        let any = *TEAMS.choose(&mut draws).expect("there are teams");
        let own = last.get(&who).copied().filter(|_| draws.gen_ratio(2, 3));
        let team = own.unwrap_or(any);
        let kind = draws.gen_range(0..100);
        let ruling = match kind {
            // An operator without a role cannot even sign in.
            _ if grants.start < shape.people => {
                let to = person_machine(grants.start + 1);
                let number = grants.next().unwrap_or_default();
                Some(granted(number, to, Role::Tenant, team))
            }
            0..=9 => {
                let roles = [Role::Tenant, Role::Developer, Role::Auditor];
                let role = *roles.choose(&mut draws).expect("there are roles");
                let number = grants.next().unwrap_or_default();
                Some(granted(number, who.clone(), role, team))
            }
            10..=15 => Some(RoleChange::End {
                number: draws.gen_range(0..grants.start),
            }),
            16..=18 => Some(RoleChange::Suspend { who: who.clone() }),
            19..=25 => Some(RoleChange::Resume { who: who.clone() }),
            _ => None,
        };
        if let Some(RoleChange::Grant { to, scope, .. }) = &ruling {
            last.insert(to.clone(), scope);
        }
        let action = ruling.map_or_else(
            || OperatorAction::Try {
                who,
                trial: trial(shape, team, &mut workloads, &mut draws),
            },
            OperatorAction::Rule,
        );
        planned_actions.push((at, draws.gen_range(1..=shape.servers), action));
        at += Duration::from_millis(draws.gen_range(GAP_MS));
    }
    planned_actions
}

fn granted(number: u32, to: String, role: Role, team: &'static str) -> RoleChange {
    RoleChange::Grant {
        number,
        to,
        role,
        scope: if role == Role::Auditor { "/" } else { team },
    }
}

fn trial(
    shape: &RunParameters,
    team: &'static str,
    workloads: &mut Vec<(&'static str, String)>,
    draws: &mut SmallRng,
) -> RoleTrial {
    match draws.gen_range(0..100) {
        0..=44 => {
            let name = format!("{:04}", workloads.len());
            let is_brief = draws.gen_ratio(1, 3);
            let name = if is_brief {
                temporary_workload_name(&name)
            } else {
                name
            };
            workloads.push((team, name.clone()));
            RoleTrial::Register { team, name }
        }
        45..=59 if !workloads.is_empty() => {
            let (team, name) = workloads.choose(draws).cloned().unwrap_or_default();
            RoleTrial::Unregister { team, name }
        }
        60..=64 => RoleTrial::Ban {
            agent: format!("agent-{}", draws.gen_range(1..=shape.agents)),
        },
        _ => RoleTrial::List {
            is_fresh: draws.gen_ratio(2, 3),
        },
    }
}
