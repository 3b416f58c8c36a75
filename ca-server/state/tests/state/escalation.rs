//! No single party reaches more than the threat model allows, whatever commands it sends.
//!
//! An attacker sends a seeded random sequence of commands. After each accepted one, the `oracle`
//! uses all of the attacker's credentials on a copy of the cluster. The oracle never consults the
//! privilege model, so it detects gaps in that model. `review` uses it to check what approvers and
//! policies are told.

mod attack;
pub mod machines;
mod oracle;
mod review;
pub mod world;

use std::collections::BTreeSet;

use mintmark_proto::mintmark::raft::v1::{CommandResult, Refusal};
use mintmark_state::testing::*;
use mintmark_state::{Holder, Privilege, State, Target, command_name};

use self::attack::{Attack, Expectation};
use self::oracle::Loot;
use self::world::{Attacker, IDS, Variant, World};

const SEEDS: u64 = 120;
const COMMANDS_PER_SEED: usize = 70;

/// From this seed on, a quick run stops as soon as it has the coverage that its test demands.
fn may_stop_at(seed: u64) -> bool {
    seed >= crate::sample_or_exhaustive(12, SEEDS)
}

/// The documented reach of each attacker.
fn is_allowed(attacker: Attacker, loot: &Loot) -> bool {
    let is_in = |path: &str, scope: &&str| path.starts_with(&format!("{scope}/"));
    match (loot, attacker) {
        (Loot::Identity(_), Attacker::Admin | Attacker::Resource)
        | (Loot::Secret(..), Attacker::Admin) => true,
        (Loot::Identity(path), Attacker::Security) => path == "/acme/plain",
        (Loot::Identity(path), _) => world::SCOPES.iter().any(|scope| is_in(path, scope)),
        (Loot::Secret(_, scope), Attacker::Tenant) => world::SCOPES.contains(&scope.as_str()),
        _ => false,
    }
}

fn has_effect(result: &CommandResult) -> bool {
    let mut items = result.items.iter();
    result.refusal() == Refusal::Unspecified
        && (result.items.is_empty() || items.any(|item| item.refusal() == Refusal::Unspecified))
}

/// Each command in `names` must be accepted at least once: a test in which all are refused would prove nothing.
fn attack_as(attacker: Attacker, names: &str) {
    let worlds = Variant::ALL.map(World::new);
    let mut accepted = BTreeSet::new();
    for (seed, start) in (0..SEEDS).zip(worlds.iter().cycle()) {
        if may_stop_at(seed) && names.split(' ').all(|name| accepted.contains(name)) {
            break;
        }
        let (mut world, mut attack) = (start.clone(), Attack::new(seed));
        // Approvals would stop most attempts before the checks of scopes see them.
        if matches!(attacker, Attacker::Tenant | Attacker::Developer) && seed % 4 != 0 {
            world.disable_approvals();
        }
        let actor = world.actor(attacker);
        for step in 0..COMMANDS_PER_SEED {
            world.cluster.sleep(1_000);
            let (body, expectation) = attack.next_command(&world);
            let result = world.cluster.apply(actor.clone(), body.clone()).result;
            let place = format!("{attacker:?}, seed {seed}, step {step}: {body:?}");
            if expectation == Expectation::Unauthorized {
                use Refusal::{ApprovalNeeded, NotAuthorized, OutOfRole};
                let refusal = result.refusal();
                let is_stopped = matches!(refusal, ApprovalNeeded | NotAuthorized | OutOfRole);
                assert!(is_stopped, "{refusal:?} by {place}");
            }
            if !has_effect(&result) {
                continue;
            }
            accepted.insert(command_name(&body));
            world.record_credentials(&body);
            if attack.chance(4) {
                world.join_with_tokens();
            }
            if attack.chance(12) {
                world.boot_machines();
            }
            for loot in oracle::plunder(start, &world) {
                assert!(is_allowed(attacker, &loot), "{loot:?} by {place}");
            }
        }
    }
    for name in names.split(' ') {
        assert!(accepted.contains(name), "{name} is not in {accepted:?}");
    }
}

#[test]
fn one_admin_gets_no_role_mark_or_delegation_while_approvals_are_on() {
    let names = "CreateEntries UpdateEntries CreateJoinToken CreateApiKey RotateApiKey \
                 ChangeSecretAccess OpenRequest EndGrant";
    attack_as(Attacker::Admin, names);
}

#[test]
fn the_security_role_gets_nothing_by_revoking_access() {
    attack_as(
        Attacker::Security,
        "BanAgent EvictAgent RestoreInstance DeleteKubernetesCluster",
    );
}

#[test]
fn a_tenant_gets_only_the_identities_and_secrets_of_its_scopes() {
    let names = "CreateEntries UpdateEntries CreateJoinToken ChangeSecretAccess";
    attack_as(Attacker::Tenant, names);
}

#[test]
fn a_developer_gets_only_the_identities_of_its_scopes() {
    attack_as(Attacker::Developer, "CreateEntries");
}

#[test]
fn a_resource_gets_only_identities_without_privileges() {
    let names = "CreateEntries UpdateEntries DeleteEntries";
    attack_as(Attacker::Resource, names);
}

/// The admin socket is not restricted, so its commands build arbitrary graphs, and the oracle must notice.
#[test]
fn the_oracle_finds_each_kind_of_loot_and_both_directions_of_the_model_agree() {
    let worlds = Variant::ALL.map(World::new);
    let kinds = [
        "claims",
        "delegation",
        "identity",
        "power",
        "role",
        "secret",
    ];
    let mut found = BTreeSet::new();
    for (seed, start) in (0..SEEDS).zip(worlds.iter().cycle()) {
        if may_stop_at(seed) && found.len() == kinds.len() {
            break;
        }
        let (mut world, mut attack) = (start.clone(), Attack::new(seed));
        for _ in 0..COMMANDS_PER_SEED {
            let (body, expectation) = attack.next_command(&world);
            if expectation == Expectation::Unauthorized {
                continue;
            }
            let result = world.cluster.apply(local_actor(), body.clone()).result;
            if result.refusal() == Refusal::Unspecified {
                world.record_credentials(&body);
            }
        }
        found.extend(oracle::plunder(start, &world).iter().map(Loot::kind));
        assert_directions_agree(&world.cluster.state, seed);
    }
    assert_eq!(found, kinds.into());
}

fn assert_directions_agree(state: &State, seed: u64) {
    let kinds: [fn(&Privilege<'_>) -> bool; 5] = [
        |one| matches!(one, Privilege::Role(_)),
        |one| matches!(one, Privilege::Mark(_)),
        |one| matches!(one, Privilege::Claims(_)),
        |one| matches!(one, Privilege::Secret(_)),
        |one| matches!(one, Privilege::Delegation(_)),
    ];
    let leading_to_roles = state.ids_leading_to_roles();
    let agents = [world::OWN_AGENT, world::HONEST_AGENT];
    for id in IDS.iter().chain(&agents).map(|path| test_spiffe_id(path)) {
        let holder = Holder::Identity(&id);
        for kind in kinds {
            let expected = state.privileges_of(holder).any(|one| kind(&one));
            let found = state.find_privilege(holder, kind);
            assert_eq!(found.is_some(), expected, "seed {seed}: {id}");
        }
        // An upward walk cannot list an exchangeable ID that no entry gives.
        if state.entries_by_spiffe_id(&id).next().is_none() && !id.is_agent() {
            continue;
        }
        let has_role = state.privileges_of(holder).any(|one| one.is_role_or_mark());
        let is_listed = leading_to_roles.contains(&id);
        assert_eq!(is_listed, has_role && !id.is_agent(), "seed {seed}: {id}");
        let below: BTreeSet<_> = state.identities_of(holder).collect();
        for target in IDS.map(test_spiffe_id).iter().filter(|one| **one != id) {
            let mut steps = state.steps_to(Target::Identity(target));
            let is_above = steps.any(|step| step.from == id);
            assert_eq!(
                is_above,
                below.contains(target),
                "seed {seed}: {id} to {target}"
            );
        }
    }
}
