//! Derives the episodes from the seed. Every kind occurs once before any is repeated.

use chaos_tests::real_processes::fault::network::PacketLoss;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;

use super::fault::{Fault, Length, Role};
use super::site::{HostName, NODES, PROXY_NODES, SERVERS};
use super::withdrawal::{Condition, Subject, Withdrawal};

/// Returns an endless sequence, which starts with a ban so that even the shortest run has one.
pub fn episodes(seed: u64) -> impl Iterator<Item = (Withdrawal, Fault)> {
    let rounds = move || (0..).map(move |round: u64| StdRng::seed_from_u64(seed ^ (round << 32)));
    rounds()
        .flat_map(withdrawals)
        .zip(rounds().flat_map(faults))
}

fn withdrawals(mut random: StdRng) -> Vec<Withdrawal> {
    let mut all = Vec::new();
    for subject in [Subject::Agent, Subject::Entry, Subject::Authority] {
        for condition in [
            Condition::ServerCutOff,
            Condition::ServerSilent,
            Condition::Healthy,
        ] {
            let node = *PROXY_NODES.choose(&mut random).unwrap();
            all.push(Withdrawal {
                subject,
                condition,
                node,
            });
        }
    }
    all[1..].shuffle(&mut random);
    all
}

fn faults(mut random: StdRng) -> Vec<Fault> {
    let mut roles = [Role::Leader, Role::Follower, Role::NonVoter];
    roles.shuffle(&mut random);
    let mut pick = |hosts: &[HostName]| *hosts.choose(&mut random).unwrap();
    let mut all = vec![
        // The first server and most agents are never killed, because a restart would hide a leak.
        Fault::KillServer(pick(&SERVERS[1..])),
        Fault::KillAgent(pick(&PROXY_NODES)),
        Fault::FreezeServer(roles[0]),
        Fault::DropPackets(roles[1], PacketLoss::Incoming),
        Fault::DropPackets(roles[2], PacketLoss::Outgoing),
        Fault::LossyLinks,
        Fault::CutLinkToLeader(Role::Follower),
        Fault::CutLinkToLeader(Role::NonVoter),
    ];
    all.extend(roles.map(Fault::CutOffServer));
    for length in [Length::WithinMargin, Length::BeyondMargin] {
        all.extend([
            Fault::LoseQuorum(length),
            Fault::CutOffNode(pick(&NODES[..4]), length),
        ]);
    }
    all.shuffle(&mut random);
    all
}

#[test]
fn the_seed_determines_the_episodes() {
    let plan = |seed| format!("{:?}", Vec::from_iter(episodes(seed).take(40)));
    assert_eq!(plan(1), plan(1));
    assert_ne!(plan(1), plan(2));
}
