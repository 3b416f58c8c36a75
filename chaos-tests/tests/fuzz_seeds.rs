//! The properties of the fuzz targets for clouds, TPMs, key services, upstreams and proxies, over seeds and damaged seeds.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests"
)]

#[path = "../../fuzz/src/aws.rs"]
mod aws;
#[path = "../../fuzz/src/cloud_clients.rs"]
mod cloud_clients;
#[path = "../../fuzz/src/clouds.rs"]
mod clouds;
#[path = "../../fuzz/src/key_services.rs"]
mod key_services;
#[path = "../../fuzz/src/proxy.rs"]
mod proxy;
#[path = "../../fuzz/src/scripted.rs"]
mod scripted;
#[path = "../../fuzz/src/seeds.rs"]
mod seeds;
#[path = "../../fuzz/src/tpm.rs"]
mod tpm;
#[path = "../../fuzz/src/upstream_chain.rs"]
mod upstream_chain;
#[path = "../../fuzz/src/vault_file.rs"]
mod vault_file;

use mintmark_runtime::testing::sample_or_exhaustive;
use proptest::prelude::*;

fn replay(target: &str, property: fn(&[u8])) {
    for seed in seeds::seeds(target) {
        property(&seed);
    }
    let config = ProptestConfig::with_cases(sample_or_exhaustive(1_000, 20_000));
    proptest!(config, |(bytes in seeds::damaged(target))| property(&bytes));
}

/// Replays a target that makes requests, which is slower. Counting the accepted seeds shows that the requests succeed.
fn replay_requests(target: &str, property: fn(&[u8]) -> bool, accepted: usize) {
    let seeds = seeds::seeds(target);
    assert_eq!(seeds.iter().filter(|seed| property(seed)).count(), accepted);
    let config = ProptestConfig::with_cases(sample_or_exhaustive(200, 20_000));
    proptest!(config, |(bytes in seeds::damaged(target))| {
        property(&bytes);
    });
}

#[test]
fn aws_responses_keep_their_property() {
    replay("aws_responses", aws::aws_responses);
}

#[test]
fn pkcs7_messages_keep_their_property() {
    replay("pkcs7", clouds::pkcs7);
}

#[test]
fn cloud_evidence_keeps_its_property() {
    replay("cloud_evidence", clouds::cloud_evidence);
}

#[test]
fn tpm_messages_keep_their_property() {
    replay("tpm_messages", tpm::tpm_messages);
}

#[test]
fn key_service_responses_keep_their_property() {
    replay("key_service_responses", key_services::key_service_responses);
}

#[test]
fn upstream_chains_keep_their_property() {
    replay("upstream_chain", upstream_chain::upstream_chain);
}

#[test]
fn vault_files_keep_their_property() {
    replay("vault_file", vault_file::vault_file);
}

#[test]
fn cloud_key_responses_keep_their_property() {
    replay_requests("cloud_key_responses", cloud_clients::cloud_key_responses, 5);
}

#[test]
fn cloud_credentials_keep_their_property() {
    replay_requests("cloud_credentials", cloud_clients::cloud_credentials, 4);
}

#[test]
fn proxy_settings_keep_their_property() {
    replay("proxy_settings", proxy::proxy_settings);
}

#[test]
fn proxy_responses_keep_their_property() {
    replay_requests("proxy_response", proxy::proxy_response, 2);
    for (length, is_accepted) in [
        (proxy::RESPONSE_HEAD_MAX, true),
        (proxy::RESPONSE_HEAD_MAX + 1, false),
    ] {
        let head = format!("{:1$}\r\n\r\n", "HTTP/1.1 200 OK", length - 4);
        assert_eq!(proxy::proxy_response(head.as_bytes()), is_accepted);
    }
}
