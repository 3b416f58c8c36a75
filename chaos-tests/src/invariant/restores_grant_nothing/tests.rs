//! Random histories with the changes that simulated operators rarely or never make.

use mintmark_identity::bundle::{Bundle, BundleCertificate};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::approval::v1::ApprovalRule;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::update_entries::Update;
use mintmark_proto::mintmark::raft::v1::{
    AttestNode, BanAgent, ChangeApprovalRule, ChangePolicy, ChangeSecretAccess, CreateEntries,
    CreateSecret, DeleteEntries, DeleteSecret, EnableGovernance, EvictAgent, PutFederation,
    RaiseFormat, RecordBundleFetch, UpdateEntries,
};
use mintmark_proto::mintmark::secrets::v1::Secret;
use mintmark_proto::mintmark::state::v1::{BundleEndpoint, Entry, Role};
use mintmark_state::FORMAT_NEWEST;
use mintmark_state::testing::*;
use proptest::prelude::*;

use super::{access, check_restores};

/// The kind of command, and the bits that choose its object and its fields.
type Choice = (u8, u16);

fn bit(bits: u16, n: u8) -> bool {
    bits >> n & 1 == 1
}

fn agent_path(is_second: bool) -> &'static str {
    ["/spire/agent/x509pop/a", "/spire/agent/x509pop/b"][usize::from(is_second)]
}

fn some_entry(bits: u16, format: u32) -> Entry {
    let id = ["a", "b"][usize::from(bit(bits, 0))];
    let selector = ["unix:uid:1", "unix:uid:2"][usize::from(bit(bits, 1))];
    let parent = agent_path(bit(bits, 2) && bit(bits, 3));
    let optional = |n: u8, values: [&str; 2]| {
        if format == FORMAT_NEWEST && bit(bits, n) {
            values[usize::from(bit(bits, n + 1))].to_owned()
        } else {
            String::new()
        }
    };
    Entry {
        jwt_claims: optional(7, [r#"{"a":1,"b":1}"#, r#"{"a":1,"b":2}"#]),
        subject: optional(9, ["O=a", "O=a,OU=b"]),
        admin: bit(bits, 4),
        dns_names: Vec::from_iter(bit(bits, 5).then(|| "a.example.org".to_owned())),
        x509_svid_ttl_seconds: if bit(bits, 6) { 600 } else { 0 },
        ..entry(id, parent, &format!("/{id}"), &[selector])
    }
}

fn federation(cluster: &TestCluster, bits: u16) -> Body {
    let domain = TrustDomain::parse("partner.test").unwrap();
    let keys = (2..5).filter(|n| bit(bits, *n));
    let parse = |n: u8| BundleCertificate::parse(&key_material(n.into()).certificate).unwrap();
    let bundle = Bundle {
        x509: keys.map(parse).collect(),
        sequence: Some(cluster.index),
        ..Bundle::empty(domain.clone())
    };
    match cluster.state.federated_domain(&domain) {
        Some(known) => Body::RecordBundleFetch(RecordBundleFetch {
            trust_domain: domain.to_string(),
            revision: cluster.state.federation_revision(known),
            bundle: bundle.to_document(),
            ..RecordBundleFetch::default()
        }),
        None => Body::PutFederation(PutFederation {
            trust_domain: domain.to_string(),
            endpoint: Some(BundleEndpoint {
                url: "https://partner.test/".to_owned(),
                spiffe_id: "spiffe://partner.test/spire/server".to_owned(),
            }),
            bundle: bundle.to_document(),
            ..PutFederation::default()
        }),
    }
}

fn command(cluster: &TestCluster, (kind, bits): Choice) -> Body {
    let (agent, entry) = (
        agent_path(bit(bits, 0)),
        some_entry(bits, cluster.state.format_version()),
    );
    let (agent_id, name) = (spiffe_id_text(agent), "db".to_owned());
    match kind {
        0 => Body::AttestNode(AttestNode {
            can_reattest: true,
            ..cluster.attest(agent, &["node:b"], "key")
        }),
        1 => Body::BanAgent(BanAgent { agent_id }),
        2 => Body::EvictAgent(EvictAgent { agent_id }),
        3 | 4 => Body::CreateEntries(CreateEntries {
            entries: vec![entry],
        }),
        5 | 6 => Body::UpdateEntries(UpdateEntries {
            updates: vec![Update {
                entry: Some(entry),
                expected_revision: 0,
            }],
        }),
        7 => Body::DeleteEntries(DeleteEntries {
            ids: vec![entry.id],
        }),
        8 if bits % 4 == 0 => Body::DeleteSecret(DeleteSecret { name }),
        8 => Body::CreateSecret(CreateSecret {
            secret: Some(Secret {
                name,
                scope: "/".to_owned(),
                ..Secret::default()
            }),
            value: Some(record("secret/db/1", 1)),
        }),
        9 => Body::ChangeSecretAccess(ChangeSecretAccess {
            name,
            entry_id: entry.id,
            allow: bit(bits, 1) || bit(bits, 2),
        }),
        10 if bits % 4 == 0 => end_grant(1),
        10 => {
            let who = ["group:a", "group:b"][usize::from(bit(bits, 2))];
            let scope = ["/acme", "/acme/web"][usize::from(bit(bits, 3))];
            put_grant(grant(1, &[who], Role::Tenant, scope))
        }
        11 => federation(cluster, bits),
        12 => Body::ChangeApprovalRule(ChangeApprovalRule {
            rule: bit(bits, 0).then_some(ApprovalRule {
                approvals: 1 + u32::from(bit(bits, 1)),
                forbids_emergencies: bit(bits, 2),
                ..ApprovalRule::default()
            }),
            page: String::new(),
        }),
        _ => Body::ChangePolicy(ChangePolicy {
            text: "package mintmark\n".repeat(usize::from(bits % 3)),
        }),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn no_restore_of_a_random_history_grants_anything(
        format in prop::sample::select(vec![4, 5, FORMAT_NEWEST]),
        choices in prop::collection::vec((0..14_u8, any::<u16>()), 60),
    ) {
        let mut cluster = TestCluster::with_authorities();
        cluster.accept(local_actor(), Body::RaiseFormat(RaiseFormat { format }));
        let first = Some(grant(0, &["group:admins"], Role::Admin, "/"));
        cluster.accept(local_actor(), Body::EnableGovernance(EnableGovernance { first }));
        let mut states = Vec::new();
        for some in choices.chunks(10) {
            for choice in some {
                let body = command(&cluster, *choice);
                cluster.apply(local_actor(), body);
            }
            states.push(cluster.state.clone());
        }
        prop_assert_eq!(check_restores(&states, &cluster.leaves), Ok(()));
    }
}

#[test]
fn a_backup_without_the_replay_is_noticed() {
    let changes: [&[Choice]; 7] = [
        &[(0, 0), (1, 0)],
        &[(5, 0b1100)],
        &[(7, 0)],
        &[(9, 0)],
        &[(10, 0)],
        &[(11, 0b1_0000)],
        &[(12, 1)],
    ];
    let mut old = TestCluster::with_governance();
    for choice in [(3, 0), (8, 1), (9, 0b10), (10, 1), (11, 0b100)] {
        let body = command(&old, choice);
        old.accept(local_actor(), body);
    }
    assert_eq!(access::check_nothing_gained(&old.state, &old.state), Ok(()));
    for choices in changes {
        let mut now = old.clone();
        for choice in choices {
            let body = command(&now, *choice);
            now.accept(local_actor(), body);
        }
        let checked = access::check_nothing_gained(&old.state, &now.state);
        assert!(checked.is_err(), "{choices:?}");
    }
}
