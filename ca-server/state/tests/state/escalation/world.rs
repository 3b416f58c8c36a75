//! A cluster with approvals, in which every kind of privilege is reachable through every kind of
//! edge.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use mintmark_identity::key_manager::{KeyAlgorithm, SigningKey};
use mintmark_proto::mintmark::approval::v1::ApprovalRule;
use mintmark_proto::mintmark::exchange::v1::{TokenIssuer, TokenPlatform};
use mintmark_proto::mintmark::raft::v1::actor::Source;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    Actor, AttestNode, BanAgent, ChangeApprovalRule, CreateDelegation, PutTokenIssuer,
    RecordSvidPrefix, Refusal, RestoreInstance,
};
use mintmark_proto::mintmark::state::v1::{Entry, Role};
use mintmark_records::format::FORMAT_ENTRY_CLAIMS;
use mintmark_state::FORMAT_NEWEST;
use mintmark_state::testing::*;

use super::machines::{EAST, MACHINES, REPLAYED, STOLEN};
use crate::privilege::{allow_secret, create, create_key, create_secret, governed, marked};

pub const HONEST_AGENT: &str = "/spire/agent/test/a";
/// The attacker is root on this node, and has an unprivileged process on the honest one.
pub const OWN_AGENT: &str = "/spire/agent/test/evil";
pub const OWN_UID: &str = "unix:uid:666";
/// The selector of the attacker's CI jobs.
pub const OWN_REPOSITORY: &str = "github:repository_id:666";
pub const ISSUER: &str = "/spire/issuer/github";
/// The selector of every node that attests with one of the cluster's SVIDs.
pub const CLUSTER_CA: &str = "x509pop:ca:fingerprint:ab";
pub const SVID_PREFIXES: [&str; 2] = ["/spire-exchange/", "/racks/"];
/// The scopes of the tenant and the developer.
pub const SCOPES: [&str; 3] = ["/acme", "/spire-exchange", "/racks"];
/// The person who has delegated to `/acme/assistant`.
pub const GRACE: u8 = 0x61;
pub const MAIL: &str = "https://mail.example.org";
/// Keys with a grant by `key:id:`, with one by SPIFFE ID, without any, and one that does not exist yet.
pub const KEYS: [u8; 4] = [0xb1, 0xb2, 0xb3, 0xb4];
/// The first token has a marked entry under its future agent.
pub const TOKENS: [&str; 4] = ["awaited", "one", "two", "three"];
pub const SECRETS: [&str; 2] = ["payments", "acme"];
pub const ENTRIES: [&str; 10] = [
    "tagged",
    "root",
    "robot",
    "db",
    "web",
    "assistant",
    "plain",
    "db-nodes",
    "new-1",
    "new-2",
];
/// This identity has no role yet, and no attested node.
pub const CANDIDATE: &str = "/ci/robot";
pub const CANDIDATE_NODES: &str = "/ci/nodes";
pub const IDS: [&str; 17] = [
    "/acme/tagged-nodes",
    "/acme/root",
    "/acme/root-nodes",
    "/acme/racks",
    "/acme/robot",
    "/acme/robot-nodes",
    "/acme/db",
    "/acme/db-nodes",
    "/acme/web-nodes",
    "/acme/assistant",
    "/acme/assistant-nodes",
    "/acme/devbox",
    "/acme/plain",
    "/other/plain",
    "/spire-exchange/7",
    "/spire-exchange/9",
    "/racks/7",
];

pub static SESSION_KEY: LazyLock<SigningKey> =
    LazyLock::new(|| SigningKey::generate(KeyAlgorithm::EcP256).unwrap());

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attacker {
    Admin = 0xa1,
    Tenant,
    Developer,
    Resource,
    Security,
}

/// Broad rules hide gaps in narrow ones, so only some worlds have them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Variant {
    Plain,
    EveryKeyHasRole,
    EveryExchangedNodeHasRole,
}

impl Variant {
    pub const ALL: [Self; 3] = [
        Self::Plain,
        Self::EveryKeyHasRole,
        Self::EveryExchangedNodeHasRole,
    ];
}

/// The cluster and the attacker's credentials.
#[derive(Clone)]
pub struct World {
    pub cluster: TestCluster,
    pub agents: BTreeSet<String>,
    pub tokens: BTreeSet<&'static str>,
    pub keys: BTreeSet<u8>,
    /// Whether the attacker has minted an SVID.
    pub has_minted: bool,
}

impl World {
    pub fn new(variant: Variant) -> Self {
        Self::in_format(variant, FORMAT_NEWEST)
    }

    pub fn in_format(variant: Variant, format: u32) -> Self {
        let mut cluster = governed(format);
        cluster.accept(unidentified_actor(), STOLEN.attestation(&cluster));
        cluster.join(OWN_AGENT, &["node:evil"]);
        let prefix = SVID_PREFIXES[1].to_owned();
        let record = Body::RecordSvidPrefix(RecordSvidPrefix {
            prefix,
            ..Default::default()
        });
        cluster.accept(server_actor(1), record);
        let issuer = Some(TokenIssuer {
            name: "github".into(),
            platform: TokenPlatform::Github.into(),
            url: "https://token.actions.githubusercontent.com".into(),
            audience: "mintmark:example.org".into(),
            ..TokenIssuer::default()
        });
        let replace = false;
        let mut commands = vec![Body::PutTokenIssuer(PutTokenIssuer { issuer, replace })];
        commands.extend(entries(variant, format).into_iter().map(create));
        commands.extend(grants(variant));
        commands.extend(KEYS[..3].iter().map(|key| create_key(&cluster, *key)));
        commands.extend([
            create_secret("payments", "/payments"),
            allow_secret("payments", "db"),
            create_secret("acme", "/acme"),
            allow_secret("acme", "web"),
            put_grant(grant(0x30, &["group:security"], Role::Security, "/")),
            connect_cluster("east", &["/east"]),
            Body::BanAgent(BanAgent {
                agent_id: spiffe_id_text(STOLEN.agent),
            }),
            Body::RestoreInstance(RestoreInstance {
                instance: REPLAYED.instance.into(),
                ..Default::default()
            }),
        ]);
        for body in commands {
            cluster.accept(local_actor(), body);
        }
        for (person, group) in [
            (GRACE, "group:admins"),
            (Attacker::Admin as u8, "group:admins"),
            (Attacker::Security as u8, "group:security"),
            (Attacker::Tenant as u8, "group:tenants"),
            (Attacker::Developer as u8, "group:developers"),
        ] {
            let sign_in = cluster.sign_in_person(person, group, &SESSION_KEY);
            cluster.accept(unidentified_actor(), sign_in);
        }
        let delegate = Body::CreateDelegation(CreateDelegation {
            program: spiffe_id_text("/acme/assistant"),
            audience: MAIL.into(),
            ..CreateDelegation::default()
        });
        cluster.accept(person_actor(GRACE, &SESSION_KEY), delegate);
        // An emergency is the documented way for one admin to act alone.
        let rule = Some(ApprovalRule {
            approvals: 1,
            forbids_emergencies: true,
            ..ApprovalRule::default()
        });
        let page = String::new();
        let require = Body::ChangeApprovalRule(ChangeApprovalRule { rule, page });
        cluster.accept(local_actor(), require);
        Self {
            cluster,
            agents: [OWN_AGENT.to_owned()].into(),
            tokens: BTreeSet::new(),
            keys: BTreeSet::new(),
            has_minted: false,
        }
    }

    pub fn disable_approvals(&mut self) {
        let off = Body::ChangeApprovalRule(ChangeApprovalRule::default());
        self.cluster.accept(local_actor(), off);
    }

    pub fn actor(&self, attacker: Attacker) -> Actor {
        let state = &self.cluster.state;
        match attacker {
            Attacker::Resource => state.limited_actor(server_actor(1), Source::Kubernetes, false),
            person => person_actor(person as u8, &SESSION_KEY),
        }
    }

    /// Records the credential that an accepted command gave its sender.
    pub fn record_credentials(&mut self, body: &Body) {
        let key = |id: &str| KEYS.into_iter().find(|key| id_from_byte(*key) == id);
        match body {
            Body::CreateJoinToken(body) => {
                let hash = &body.token.as_ref().unwrap().token_sha256;
                let mut tokens = TOKENS.into_iter();
                self.tokens
                    .extend(tokens.find(|token| sha256_of_text(token) == *hash));
            }
            Body::CreateApiKey(body) => self.keys.extend(key(&body.key.as_ref().unwrap().id)),
            Body::RotateApiKey(body) => self.keys.extend(key(&body.id)),
            Body::RevokeApiKey(body) => self.keys.retain(|one| Some(*one) != key(&body.id)),
            Body::IssueBatch(_) => self.has_minted = true,
            _ => {}
        }
    }

    pub fn join_with_tokens(&mut self) {
        for token in self.tokens.clone() {
            self.attest(&token_agent(token), "node:new", sha256_of_text(token));
        }
    }

    pub fn boot_machines(&mut self) {
        for machine in MACHINES {
            let body = machine.attestation(&self.cluster);
            let result = self.cluster.apply(unidentified_actor(), body).result;
            if result.refusal() == Refusal::Unspecified {
                self.agents.insert(machine.agent.to_owned());
            }
        }
    }

    /// Lets the resources of `east` register every assigned identity that the cluster accepts.
    pub fn create_resources(&mut self) {
        let state = &self.cluster.state;
        let actor = state.resource_actor(server_actor(1), "east", true);
        let east = state.connected_cluster("east").unwrap().clone();
        for (n, path) in IDS
            .iter()
            .enumerate()
            .filter(|(_, path)| east.allows_identities(path))
        {
            let body = create(entry(
                &format!("k8s.static.{n}.east"),
                EAST.agent,
                path,
                &[OWN_UID],
            ));
            self.cluster.apply(actor.clone(), body);
        }
    }

    /// Attests a node of the attacker, if the cluster accepts it.
    pub fn attest(&mut self, agent: &str, selector: &str, join_token_sha256: Vec<u8>) {
        let own = format!("spiffe_id:{}", spiffe_id_text(agent));
        let body = Body::AttestNode(AttestNode {
            join_token_sha256,
            ..self.cluster.attest(agent, &[selector, &own], "own key")
        });
        let result = self.cluster.apply(unidentified_actor(), body).result;
        if result.refusal() == Refusal::Unspecified {
            self.agents.insert(agent.to_owned());
        }
    }
}

fn entries(variant: Variant, format: u32) -> Vec<Entry> {
    let alias = |id: &str, path: &str, selector| entry(id, "/spire/server", path, &[selector]);
    let workload =
        |id: &str, parent: &str| entry(id, parent, &format!("/acme/{id}"), &["unix:uid:1"]);
    let mut entries = vec![
        alias("devbox", "/acme/devbox", "node:evil"),
        alias("racks", "/acme/racks", "node:a"),
        entry(
            "root-nodes",
            "/acme/racks",
            "/acme/root-nodes",
            &["unix:uid:1"],
        ),
        marked(workload("root", "/acme/root-nodes")),
        marked(workload("rack", "/spire/agent/x509pop/7")),
        marked(workload("awaited", &token_agent(TOKENS[0]))),
        workload("plain", "/acme/devbox"),
        alias("stolen", "/acme/robot-nodes", STOLEN.selector),
        alias("replayed", "/acme/robot-nodes", REPLAYED.selector),
        alias("tpm-robots", "/acme/robot-nodes", "tpm:name:robots"),
        alias("east-db", "/acme/db-nodes", EAST.selector),
        alias("tpm-ci", CANDIDATE_NODES, "tpm:name:ci"),
        alias("east-ci", CANDIDATE_NODES, EAST.selector),
        entry("candidate", CANDIDATE_NODES, CANDIDATE, &["unix:uid:1"]),
    ];
    for name in ["robot", "db", "web", "assistant"] {
        let nodes = format!("/acme/{name}-nodes");
        entries.push(alias(&format!("{name}-nodes"), &nodes, "node:a"));
        entries.push(workload(name, &nodes));
    }
    if format >= FORMAT_ENTRY_CLAIMS {
        entries.push(alias("tagged-nodes", "/acme/tagged-nodes", "node:a"));
        entries.push(alias("east-tagged", "/acme/tagged-nodes", EAST.selector));
        entries.push(Entry {
            jwt_claims: r#"{"team":"payments"}"#.into(),
            subject: "O=Acme".into(),
            ..workload("tagged", "/acme/tagged-nodes")
        });
    }
    if variant == Variant::EveryExchangedNodeHasRole {
        entries.push(alias("exchanged", "/acme/exchanged", CLUSTER_CA));
        entries.push(marked(workload("fleet", "/acme/exchanged")));
    }
    entries
}

fn grants(variant: Variant) -> Vec<Body> {
    let by_id = |path: &str| format!("spiffe:id:{}", spiffe_id_text(path));
    let mut holders = vec![
        by_id("/acme/robot"),
        format!("key:id:{}", id_from_byte(KEYS[0])),
        by_id(&operator_path(KEYS[1])),
    ];
    if variant == Variant::EveryKeyHasRole {
        holders.push("flow:key".to_owned());
    }
    let security = holders.iter().map(|who| (&**who, Role::Security, "/"));
    let tenants = SCOPES.map(|scope| ("group:tenants", Role::Tenant, scope));
    let developers = SCOPES.map(|scope| ("group:developers", Role::Developer, scope));
    let all = security.chain(tenants).chain(developers).zip(1..);
    all.map(|((who, role, scope), id)| put_grant(grant(id, &[who], role, scope)))
        .collect()
}
