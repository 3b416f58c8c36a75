//! Approvers, the site policy and `explain` are told about everything that the oracle can obtain.
//!
//! Format 7 keeps the escalations of release 0.4, which shows that the properties find them.

use std::collections::BTreeSet;

use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{Actor, ChangePolicy, Refusal};
use mintmark_queries::access_paths::{Origin, paths_to};
use mintmark_state::changes::{LEADS_TO, PRIVILEGES, SECRETS, values_after};
use mintmark_state::testing::*;
use mintmark_state::{FORMAT_GUARDS, FORMAT_NEWEST, Target, command_name};

use super::attack::{Attack, Expectation};
use super::has_effect;
use super::oracle::{Loot, plunder};
use super::world::{Attacker, CANDIDATE, CANDIDATE_NODES, GRACE, SESSION_KEY, Variant, World};
use crate::future_nodes::{promotion, request};

const SEEDS: u64 = 600;
/// Sequences are short, because access that was disclosed once cannot reveal another omission.
const COMMANDS_PER_SEED: usize = 10;

/// Runs one seed. Returns the command that broke the property, with a description.
type Property = fn(&World, u64) -> Option<(Body, String)>;

fn next_judged(attack: &mut Attack, world: &World) -> Body {
    loop {
        if let (body, Expectation::Judged) = attack.next_command(world) {
            return body;
        }
    }
}

/// Grace approves a role for `CANDIDATE` if the request shows no more than it did before the attack. It is opened either
/// before or after the attacker's commands, and somebody else approves those that need it.
fn approvers_see_every_recipient(start: &World, seed: u64) -> Option<(Body, String)> {
    let (mut world, mut attack) = (start.clone(), Attack::new(seed));
    attack.targets = &[
        CANDIDATE_NODES,
        CANDIDATE_NODES,
        CANDIDATE,
        "/acme/devbox",
        "/acme/plain",
    ];
    let harmless = request(&mut world, 0x71, promotion());
    for _ in 0..COMMANDS_PER_SEED {
        let body = next_judged(&mut attack, &world);
        let mut result = world
            .cluster
            .apply(world.actor(Attacker::Admin), body.clone())
            .result;
        if result.refusal() == Refusal::ApprovalNeeded {
            result = world.cluster.apply(local_actor(), body.clone()).result;
        }
        if !has_effect(&result) {
            continue;
        }
        world.record_credentials(&body);
        let mut copy = world.clone();
        let text = request(&mut copy, 0x72, promotion());
        let is_harmless = text
            .lines()
            .all(|line| harmless.lines().any(|one| one == line));
        for id in [0x71].into_iter().chain(is_harmless.then_some(0x72)) {
            let approve = copy.cluster.approve(&id_from_byte(id), &SESSION_KEY);
            copy.cluster
                .apply(person_actor(GRACE, &SESSION_KEY), approve);
        }
        if copy.cluster.state.grants().count() == world.cluster.state.grants().count() {
            return None;
        }
        if plunder(start, &copy).contains(&Loot::Role(CANDIDATE.into())) {
            return Some((body, text));
        }
    }
    None
}

/// An admin acts without approvals. Each identity and secret that it obtains was in the policy's input.
fn the_policy_sees_every_gain(start: &World, seed: u64) -> Option<(Body, String)> {
    let (mut world, mut attack) = (start.clone(), Attack::new(seed));
    world.disable_approvals();
    let text = "package mintmark".to_owned();
    world
        .cluster
        .accept(local_actor(), Body::ChangePolicy(ChangePolicy { text }));
    let actor = Actor {
        policy_revision: 1,
        ..world.actor(Attacker::Admin)
    };
    let mut disclosed = BTreeSet::from([spiffe_id_text("/acme/plain")]);
    for _ in 0..COMMANDS_PER_SEED {
        let body = next_judged(&mut attack, &world);
        let state = &world.cluster.state;
        let mut input = state.changes_of(&actor, &body);
        input.retain(|_| state.is_subject_to_policy(&actor, &body));
        if !has_effect(&world.cluster.apply(actor.clone(), body.clone()).result) {
            continue;
        }
        world.record_credentials(&body);
        for change in &input {
            disclosed.extend(
                ["spiffe_id", LEADS_TO, PRIVILEGES, SECRETS]
                    .map(|field| values_after(change, field))
                    .concat(),
            );
        }
        for loot in plunder(start, &world) {
            let name = match loot {
                Loot::Identity(path) => spiffe_id_text(&path),
                Loot::Secret(name, _) | Loot::Claims(name) => name,
                _ => continue,
            };
            let mut scopes = disclosed.iter().filter_map(|one| one.strip_suffix('*'));
            if !disclosed.contains(&name) && !scopes.any(|scope| name.starts_with(scope)) {
                return Some((body, name));
            }
        }
    }
    None
}

fn assert_holds(property: Property) {
    let worlds = Variant::ALL.map(|variant| World::in_format(variant, FORMAT_NEWEST));
    for (seed, start) in (0..crate::sample_or_exhaustive(40, SEEDS)).zip(worlds.iter().cycle()) {
        assert_eq!(property(start, seed), None, "seed {seed}");
    }
}

/// Each of the commands in `names` must break the property in format 7.
fn assert_finds(property: Property, names: &str) {
    let start = World::in_format(Variant::Plain, FORMAT_GUARDS);
    let mut missed: BTreeSet<_> = names.split(' ').collect();
    let mut found = (0..SEEDS).filter_map(|seed| property(&start, seed));
    while !missed.is_empty() {
        let (body, _) = found.next().unwrap_or_else(|| panic!("{missed:?}"));
        missed.remove(command_name(&body));
    }
}

#[test]
fn an_approved_role_reaches_only_those_whom_the_request_showed() {
    assert_holds(approvers_see_every_recipient);
}

#[test]
fn nothing_is_obtained_without_being_in_the_input_of_the_policy() {
    assert_holds(the_policy_sees_every_gain);
}

#[test]
fn the_properties_find_the_escalations_of_format_7() {
    assert_finds(
        approvers_see_every_recipient,
        "CreateEntries CreateTpmEnrolments ConnectKubernetesCluster",
    );
    assert_finds(
        the_policy_sees_every_gain,
        "EvictAgent ConnectKubernetesCluster ReadmitInstance RestoreInstance",
    );
}

#[test]
fn explain_has_a_path_to_everything_that_the_oracle_obtains() {
    let worlds = Variant::ALL.map(World::new);
    for (seed, start) in (0..crate::sample_or_exhaustive(20, SEEDS)).zip(worlds.iter().cycle()) {
        let (mut world, mut attack) = (start.clone(), Attack::new(seed));
        // The honest node's paths would make up for missing ones.
        world.cluster.accept(
            local_actor(),
            crate::future_nodes::evict(super::world::HONEST_AGENT),
        );
        for _ in 0..2 * COMMANDS_PER_SEED {
            let body = next_judged(&mut attack, &world);
            if has_effect(&world.cluster.apply(local_actor(), body.clone()).result) {
                world.record_credentials(&body);
            }
        }
        let state = &world.cluster.state;
        for loot in plunder(start, &world) {
            let id;
            let target = match &loot {
                Loot::Identity(path) => {
                    id = test_spiffe_id(path);
                    Target::Identity(&id)
                }
                Loot::Secret(name, _) => {
                    Target::Secret(state.secret(&name.parse().unwrap()).unwrap())
                }
                _ => continue,
            };
            let is_usable =
                |origin: &Origin<'_>| !matches!(origin, Origin::Unclaimed(id) if !id.is_agent());
            let paths = paths_to(state, target, 500);
            assert!(
                paths.iter().any(|path| is_usable(&path.origin)),
                "seed {seed}: {loot:?}"
            );
        }
    }
}
