//! The properties of the fuzz targets of a server over their seeds, and over damaged seeds.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests"
)]

#[path = "../../../fuzz/src/duration.rs"]
mod duration;
#[path = "../../../fuzz/src/istio.rs"]
mod istio;
#[path = "../../../fuzz/src/node.rs"]
mod node;
#[path = "../../../fuzz/src/raft.rs"]
mod properties;
#[path = "../../../fuzz/src/seeds.rs"]
mod seeds;
#[path = "../../../fuzz/src/template.rs"]
mod template;

use proptest::prelude::*;

use self::seeds::{damaged, seeds};

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn damaged_commands_keep_their_property(bytes in damaged("raft_command")) {
        properties::raft_command(&bytes);
    }

    #[test]
    fn damaged_snapshots_keep_their_property(bytes in damaged("state_snapshot")) {
        properties::state_snapshot(&bytes);
    }

    #[test]
    fn damaged_peer_messages_keep_their_property(bytes in damaged("peer_message")) {
        properties::peer_message(&bytes);
    }

    #[test]
    fn damaged_evidence_of_nodes_keeps_its_property(bytes in damaged("node_evidence")) {
        node::node_evidence(&bytes);
    }

    #[test]
    fn damaged_certificates_of_nodes_keep_their_property(bytes in damaged("node_certificate")) {
        node::node_certificate(&bytes);
    }

    #[test]
    fn damaged_templates_keep_their_property(bytes in damaged("go_template")) {
        template::go_template(&bytes);
    }

    #[test]
    fn damaged_durations_keep_their_property(bytes in damaged("go_duration")) {
        duration::go_duration(&bytes);
    }

    #[test]
    fn damaged_istio_requests_keep_their_property(bytes in damaged("istio_request")) {
        istio::istio_request(&bytes);
    }
}

/// A property that must hold for every input.
type Property = fn(&[u8]);

#[test]
fn every_seed_keeps_its_property() {
    let targets: [(&str, Property); 8] = [
        ("raft_command", properties::raft_command),
        ("state_snapshot", properties::state_snapshot),
        ("peer_message", properties::peer_message),
        ("node_evidence", node::node_evidence),
        ("node_certificate", node::node_certificate),
        ("go_template", template::go_template),
        ("go_duration", duration::go_duration),
        ("istio_request", istio::istio_request),
    ];
    for (target, property) in targets {
        for seed in seeds(target) {
            property(&seed);
        }
    }
}
