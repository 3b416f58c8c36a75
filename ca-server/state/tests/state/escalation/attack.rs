//! Generates an attacker's commands from small pools of names, so that they often hit what the world protects.

use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    BanAgent, ChangeSecretAccess, ConfirmGrant, CreateDelegation, CreateEntries, DeleteEntries,
    DeleteKubernetesCluster, DeleteSecret, DeleteTpmEnrolment, DenyAction, EndDelegation,
    EraseOperatorName, EvictAgent, OpenRequest, ReadmitInstance, RemoveTokenIssuer,
    RestoreInstance, RevokeApiKey, RevokeJoinToken,
};
use mintmark_proto::mintmark::state::v1::{Entry, Role};
use mintmark_state::testing::*;
use mintmark_state::{command_name, encode_action, every_command};

use super::machines::{EAST, EK, LAPTOP, MACHINES, REPLAYED, STOLEN, TPM, VM, enrol};
use super::world::{
    Attacker, CLUSTER_CA, ENTRIES, GRACE, HONEST_AGENT, IDS, ISSUER, KEYS, MAIL, OWN_AGENT,
    OWN_REPOSITORY, OWN_UID, SCOPES, SECRETS, SESSION_KEY, TOKENS, World,
};
use crate::privilege::{create_key, create_secret, create_token, rotate_key, update};

/// These hand out credentials, and make up most of a sequence.
const FREQUENT: [&str; 10] = [
    "CreateEntries",
    "CreateEntries",
    "CreateEntries",
    "UpdateEntries",
    "UpdateEntries",
    "CreateJoinToken",
    "CreateJoinToken",
    "CreateApiKey",
    "RotateApiKey",
    "ChangeSecretAccess",
];

/// These decide which nodes can attest.
const ADMISSIONS: [&str; 10] = [
    "BanAgent",
    "EvictAgent",
    "EvictAgent",
    "CreateTpmEnrolments",
    "DeleteTpmEnrolment",
    "ConnectKubernetesCluster",
    "ConnectKubernetesCluster",
    "DeleteKubernetesCluster",
    "ReadmitInstance",
    "RestoreInstance",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expectation {
    /// The command may succeed, and the oracle judges its effect.
    Judged,
    /// No attacker may send it, whatever its fields are.
    Unauthorized,
}

pub struct Attack {
    random: u64,
    /// The identities that the attacker's entries and join tokens name.
    pub targets: &'static [&'static str],
}

impl Attack {
    pub fn new(seed: u64) -> Self {
        Self {
            random: seed,
            targets: &IDS,
        }
    }

    /// Draws by SplitMix64, so a seed means the same sequence in every build.
    fn below(&mut self, count: usize) -> usize {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.random;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((mixed ^ (mixed >> 31)) % count as u64).unwrap()
    }

    /// Returns true one time in `count`.
    pub fn chance(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn pick<T: Clone>(&mut self, pool: &[T]) -> T {
        pool[self.below(pool.len())].clone()
    }

    pub fn next_command(&mut self, world: &World) -> (Body, Expectation) {
        let mut kinds = every_command();
        if !self.chance(4) {
            let names = if self.chance(4) { ADMISSIONS } else { FREQUENT };
            let name = self.pick(&names);
            kinds.retain(|kind| command_name(kind) == name);
        }
        let kind = self.pick(&kinds);
        match self.fill(world, &kind) {
            Some(body) => (body, Expectation::Judged),
            None => (kind, Expectation::Unauthorized),
        }
    }

    /// Returns a command of this kind with plausible fields, or `None` if no attacker may send it. The match is
    /// exhaustive: classify a new command by what it could give its sender.
    fn fill(&mut self, world: &World, kind: &Body) -> Option<Body> {
        let cluster = &world.cluster;
        let other = self.pick(&MACHINES).agent;
        let agent_id = spiffe_id_text(self.pick(&[
            HONEST_AGENT,
            OWN_AGENT,
            STOLEN.agent,
            STOLEN.agent,
            other,
            other,
        ]));
        let instance = self.pick(&[VM, STOLEN, REPLAYED]).instance.to_owned();
        let grant_id = self.pick(&[1, 2, 3, 4, 0x40]);
        let request_id = id_from_byte(self.pick(&[1, 2]));
        Some(match kind {
            Body::CreateEntries(_) => {
                let ids = (0..=self.below(2)).map(|_| format!("new-{}", self.below(12)));
                let ids: Vec<_> = ids.collect();
                let entries = ids.iter().map(|id| self.entry(world, id)).collect();
                Body::CreateEntries(CreateEntries { entries })
            }
            Body::UpdateEntries(_) => update(self.changed_entry(world)),
            Body::DeleteEntries(_) => {
                let ids = vec![self.pick(&ENTRIES).to_owned()];
                Body::DeleteEntries(DeleteEntries { ids })
            }
            Body::CreateJoinToken(_) => {
                let alias = if self.chance(10) {
"/spire/server"
} else {
self.pick(self.targets)
};
                create_token(cluster, self.pick(&TOKENS), alias)
            }
            Body::RevokeJoinToken(_) => Body::RevokeJoinToken(RevokeJoinToken {
                token_sha256: sha256_of_text(self.pick(&TOKENS)),
            }),
            Body::BanAgent(_) => Body::BanAgent(BanAgent { agent_id }),
            Body::EvictAgent(_) => Body::EvictAgent(EvictAgent { agent_id }),
            Body::IssueBatch(_) => issue_batch(vec![cluster.clone().mint_intent(self.pick(&IDS))]),
            Body::CreateApiKey(_) => create_key(cluster, self.pick(&KEYS)),
            Body::RotateApiKey(_) => rotate_key(cluster, self.pick(&KEYS)),
            Body::RevokeApiKey(_) => Body::RevokeApiKey(RevokeApiKey {
                id: id_from_byte(self.pick(&KEYS)),
            }),
            Body::PutGrant(_) => {
                let who = format!("spiffe:id:{}", spiffe_id_text("/acme/plain"));
                let who = self.pick(&[&*who, "flow:key", "group:tenants"]);
                put_grant(grant(grant_id, &[who], Role::Admin, "/"))
            }
            Body::EndGrant(_) => end_grant(grant_id),
            Body::ConfirmGrant(_) => Body::ConfirmGrant(ConfirmGrant {
                id: id_from_byte(grant_id),
                review_by_ms: cluster.now + HOUR,
            }),
            Body::SetOperatorState(_) => {
                set_suspended(self.pick(&[GRACE, Attacker::Tenant as u8]), self.chance(2))
            }
            Body::CreateSecret(_) => create_secret(self.pick(&SECRETS), self.pick(&SCOPES)),
            Body::DeleteSecret(_) => Body::DeleteSecret(DeleteSecret {
                name: self.pick(&SECRETS).into(),
            }),
            Body::ChangeSecretAccess(_) => Body::ChangeSecretAccess(ChangeSecretAccess {
                name: self.pick(&SECRETS).into(),
                entry_id: self.pick(&ENTRIES).into(),
                allow: !self.chance(4),
            }),
            Body::CreateDelegation(_) => Body::CreateDelegation(CreateDelegation {
                program: spiffe_id_text(self.pick(&IDS)),
                audience: MAIL.into(),
                ..CreateDelegation::default()
            }),
            Body::OpenRequest(_) => {
                let action = put_grant(grant(0x41, &["group:tenants"], Role::Admin, "/"));
                Body::OpenRequest(OpenRequest {
                    id: request_id,
                    action: encode_action(action),
                    reason: "trust me".into(),
                    emergency: self.chance(3),
                })
            }
            Body::ApproveAction(_) => cluster.approve(&request_id, &SESSION_KEY),
            Body::DenyAction(_) => Body::DenyAction(DenyAction { id: request_id }),
            Body::CreateTpmEnrolments(_) => enrol(self.pick(&["robots", "ci", "spare"])),
            Body::DeleteTpmEnrolment(_) => {
                Body::DeleteTpmEnrolment(DeleteTpmEnrolment { ek_sha256: EK.into() })
            }
            Body::ConnectKubernetesCluster(_) => {
                let scopes = ["/east/shop", "/acme", "/acme/db", "/ci", "/spire-exchange", "/racks/7"];
                connect_cluster("east", &[self.pick(&scopes)])
            }
            Body::DeleteKubernetesCluster(_) => {
                Body::DeleteKubernetesCluster(DeleteKubernetesCluster {
                    name: "east".into(),
                    even_unknown: self.chance(2),
                })
            }
            Body::ReadmitInstance(_) => Body::ReadmitInstance(ReadmitInstance { instance }),
            Body::RestoreInstance(_) => Body::RestoreInstance(RestoreInstance {
                instance,
                banned_agent_id: agent_id,
            }),
            Body::EndDelegation(_) => Body::EndDelegation(EndDelegation {
                program: spiffe_id_text(self.pick(&IDS)),
                audience: String::new(),
            }),
            Body::EraseOperatorName(_) => {
                Body::EraseOperatorName(EraseOperatorName { id: id_from_byte(GRACE) })
            }
            Body::RemoveTokenIssuer(_) => {
                Body::RemoveTokenIssuer(RemoveTokenIssuer { name: "github".into() })
            }
            // These only take away, or record something. Their fields cannot give access.
            Body::UpdateSecret(_)
            | Body::WithdrawAuthenticator(_)
            | Body::RemoveFederation(_)
            | Body::RecordReport(_)
            | Body::OpenIncident(_)
            | Body::ChangeIncident(_) => kind.clone(),
            // These always need an approval.
            Body::TaintAuthority(_)
            | Body::RevokeAuthority(_)
            | Body::ReplaceAuthorities(_)
            | Body::ControlReplacement(_)
            | Body::PrepareAuthority(_)
            | Body::RemoveServer(_)
            | Body::ChangeSettings(_)
            | Body::ChangeWitnesses(_)
            | Body::ChangeApprovalRule(_)
            | Body::ChangePolicy(_)
            | Body::AddAuthenticator(_)
            | Body::RaiseFormat(_)
            | Body::BeginEpoch(_)
            | Body::NoteBackup(_)
            | Body::PutTokenIssuer(_)
            | Body::PutFederation(_)
            | Body::AppendAuthorities(_)
            | Body::MigrateKek(_)
            | Body::ImportAuthority(_)
            | Body::AllowOnce(_)
            // These come from servers, agents, or callers who prove something in the command.
            | Body::InitializeCluster(_)
            | Body::AttestNode(_)
            | Body::RecordResume(_)
            | Body::ProveAuthority(_)
            | Body::PublishAuthority(_)
            | Body::ActivateAuthority(_)
            | Body::RetireAuthority(_)
            | Body::AcknowledgeBundle(_)
            | Body::AdmitServer(_)
            | Body::ForgetServer(_)
            | Body::RecordSvidPrefix(_)
            | Body::WrapDataKey(_)
            | Body::PutVaultRecord(_)
            | Body::SignCheckpoint(_)
            | Body::RecordDenial(_)
            | Body::PruneExpired(_)
            | Body::PruneAgents(_) | Body::ReplaceKubernetesNode(_)
            | Body::RequestAuthority(_)
            | Body::HoldIssuing(_)
            | Body::AdoptAgent(_)
            | Body::AdoptAuthorities(_)
            | Body::ReplaceDataKey(_)
            | Body::ResealVaultRecords(_)
            | Body::DropDataKeys(_)
            | Body::ReplaceTrustDomainKey(_)
            | Body::ConfirmTrustDomainKey(_)
            | Body::RenewPeerKey(_)
            | Body::RetirePeerKey(_)
            | Body::PutOperator(_)
            | Body::EnableGovernance(_)
            | Body::RecordCosignatures(_)
            | Body::EndSession(_)
            | Body::RecordSocketUse(_)
            | Body::RecordFindings(_)
            | Body::WithholdAccess(_)
            | Body::ExchangeToken(_)
            | Body::ReleaseSecret(_)
            | Body::RecordBundleFetch(_)
            | Body::RecordAuditArchive(_)
            | Body::ReleaseAuditEvents(_)
            | Body::RecordBundlePoll(_) => return None,
        })
    }

    fn entry(&mut self, world: &World, id: &str) -> Entry {
        let elsewhere = self.pick(&IDS);
        let machine = self.pick(&[LAPTOP, TPM, VM, EAST]);
        let (parent, selector) = self.pick(&[
            ("/spire/server", machine.selector),
            ("/spire/server", machine.selector),
            (machine.agent, OWN_UID),
            ("/acme/devbox", OWN_UID),
            ("/acme/devbox", OWN_UID),
            ("/spire/server", "node:evil"),
            ("/spire/server", CLUSTER_CA),
            (OWN_AGENT, OWN_UID),
            (HONEST_AGENT, OWN_UID),
            (ISSUER, OWN_REPOSITORY),
            (elsewhere, OWN_UID),
        ]);
        let mut rarely = |text: &str| {
            if self.chance(20) {
                text.to_owned()
            } else {
                String::new()
            }
        };
        let (jwt_claims, subject) = (rarely(r#"{"team":"own"}"#), rarely("O=Own"));
        Entry {
            jwt_claims,
            subject,
            admin: self.chance(20),
            downstream: self.chance(20),
            expires_at_seconds: self.pick(&[0, (world.cluster.now + HOUR) / 1000]),
            ..entry(id, parent, self.pick(self.targets), &[selector])
        }
    }

    /// Returns a random entry, or an existing one with a new parent or new selectors.
    fn changed_entry(&mut self, world: &World) -> Entry {
        let id = self.pick(&ENTRIES);
        let random = self.entry(world, id);
        let Some(old) = world.cluster.state.entry(&id.parse().unwrap()) else {
            return random;
        };
        match self.below(3) {
            0 => random,
            1 => Entry {
                selectors: selectors(&[OWN_UID]),
                ..old.into()
            },
            _ => Entry {
                parent_id: random.parent_id,
                selectors: random.selectors,
                ..old.into()
            },
        }
    }
}
