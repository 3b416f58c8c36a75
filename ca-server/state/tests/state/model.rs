//! Random histories: replicas agree, snapshots do not change behaviour, and the safety invariants
//! hold.
//!
//! A history is a list of small actions over a few agents, entries, tokens and
//! authorities. An observer outside of the state follows commands and results
//! and keeps its own books.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::activate_authority::Ground;
use mintmark_proto::mintmark::raft::v1::actor::Kind;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::intent::Subject;
use mintmark_proto::mintmark::raft::v1::{
    AdmitServer, AttestNode, BanAgent, ChangeSettings, Command, ControlReplacement, CreateEntries,
    CreateJoinToken, DeleteEntries, DropDataKeys, EnableGovernance, EvictAgent, ForgetServer,
    Intent, PrepareAuthority, PruneExpired, RaiseFormat, RecordResume, Refusal, RemoveServer,
    ReplaceAuthorities, ReplaceDataKey, ResealVaultRecords, RetireAuthority, RevokeAuthority,
    SignCheckpoint, TaintAuthority, UpdateEntries, WrapDataKey, update_entries::Update,
};
use mintmark_proto::mintmark::state::v1::{
    AuthorityKind, AuthorityState, Checkpoint, Entry, Grant, JoinToken, Role, Selector, Snapshot,
    WrappedDataKey,
};
use mintmark_state::testing::*;
use mintmark_state::{
    ApplyOutcome, Event, FORMAT_NEWEST, RESEALED_RECORDS_MAX, State, missing_acknowledgements,
};
use mintmark_tlog::{Frontier, leaf_hash};
use proptest::prelude::*;
use prost::Message as _;

/// One step of a history. Numbers pick from small sets.
#[derive(Debug, Clone)]
enum Action {
    Sleep(u8),
    Create {
        entry: u8,
        parent: u8,
        path: u8,
        expires: bool,
    },
    Update {
        entry: u8,
        path: u8,
        stale: bool,
    },
    Delete {
        entry: u8,
    },
    Token {
        token: u8,
        alias: bool,
    },
    AttestByToken {
        token: u8,
        key: u8,
    },
    Attest {
        agent: u8,
        key: u8,
        rack: u8,
    },
    Resume {
        agent: u8,
        key: u8,
        new_key: u8,
    },
    Ban {
        agent: u8,
    },
    Evict {
        agent: u8,
    },
    Issue(Vec<(u8, u8, u8)>),
    Renew {
        agent: u8,
        presented: u8,
        key: u8,
    },
    Prepare {
        kind: u8,
    },
    Publish {
        authority: u8,
    },
    Prove {
        authority: u8,
        node: u8,
    },
    Activate {
        authority: u8,
        ground: u8,
    },
    Retire {
        authority: u8,
    },
    Taint {
        authority: u8,
    },
    Revoke {
        authority: u8,
    },
    Acknowledge {
        agent: u8,
        behind: u8,
        streams: bool,
    },
    Admit {
        name: u8,
    },
    Remove {
        node: u8,
    },
    Forget {
        node: u8,
    },
    Replace {
        kind: u8,
        keep_old: bool,
    },
    Control {
        order: u8,
    },
    Rekey {
        step: u8,
    },
    Settings {
        short: bool,
    },
    Checkpoint {
        honest: bool,
    },
    Prune,
    SignIn {
        operator: u8,
        group: u8,
    },
    Grant {
        grant: u8,
        group: u8,
        role: u8,
        scope: u8,
        ends: bool,
    },
    EndGrant {
        grant: u8,
    },
    Suspend {
        operator: u8,
        suspended: bool,
    },
    /// Performs the action as an operator instead of locally on a server.
    As {
        operator: u8,
        act: Box<Action>,
    },
    /// The last command again, as it was, under its idempotency key.
    Repeat,
}

/// Generates operator actions, both authorized and unauthorized.
fn act() -> impl Strategy<Value = Action> {
    let n = || 0u8..4;
    prop_oneof![
        4 => (n(), 4u8..7, n(), any::<bool>())
            .prop_map(|(entry, parent, path, expires)| Action::Create { entry, parent, path, expires }),
        3 => (n(), n()).prop_map(|(entry, path)| Action::Update { entry, path, stale: false }),
        2 => n().prop_map(|entry| Action::Delete { entry }),
        1 => (0u8..3, any::<bool>()).prop_map(|(token, alias)| Action::Token { token, alias }),
        1 => n().prop_map(|agent| Action::Ban { agent }),
        1 => grants(),
        1 => n().prop_map(|grant| Action::EndGrant { grant }),
        1 => (n(), any::<bool>())
            .prop_map(|(operator, suspended)| Action::Suspend { operator, suspended }),
    ]
}

fn grants() -> impl Strategy<Value = Action> {
    (1u8..5, 0u8..3, 1u8..6, 0u8..3, any::<bool>()).prop_map(|(grant, group, role, scope, ends)| {
        Action::Grant {
            grant,
            group,
            role,
            scope,
            ends,
        }
    })
}

fn action() -> impl Strategy<Value = Action> {
    let n = || 0u8..4;
    prop_oneof![
        2 => (n(), 0u8..3).prop_map(|(operator, group)| Action::SignIn { operator, group }),
        2 => grants(),
        1 => (1u8..5).prop_map(|grant| Action::EndGrant { grant }),
        1 => (n(), any::<bool>())
            .prop_map(|(operator, suspended)| Action::Suspend { operator, suspended }),
        4 => (n(), act())
            .prop_map(|(operator, act)| Action::As { operator, act: Box::new(act) }),
        4 => (0u8..60).prop_map(Action::Sleep),
        3 => (n(), 0u8..6, n(), any::<bool>())
            .prop_map(|(entry, parent, path, expires)| Action::Create { entry, parent, path, expires }),
        2 => (n(), n(), any::<bool>())
            .prop_map(|(entry, path, stale)| Action::Update { entry, path, stale }),
        1 => n().prop_map(|entry| Action::Delete { entry }),
        1 => (0u8..3, any::<bool>()).prop_map(|(token, alias)| Action::Token { token, alias }),
        2 => (0u8..3, 0u8..2).prop_map(|(token, key)| Action::AttestByToken { token, key }),
        2 => (n(), 0u8..3, 0u8..2)
            .prop_map(|(agent, key, rack)| Action::Attest { agent, key, rack }),
        1 => (n(), 0u8..3, 0u8..3)
            .prop_map(|(agent, key, new_key)| Action::Resume { agent, key, new_key }),
        1 => n().prop_map(|agent| Action::Ban { agent }),
        1 => n().prop_map(|agent| Action::Evict { agent }),
        6 => prop::collection::vec((n(), n(), 0u8..16), 1..5).prop_map(Action::Issue),
        3 => (n(), 0u8..4, 0u8..3)
            .prop_map(|(agent, presented, key)| Action::Renew { agent, presented, key }),
        2 => (1u8..4).prop_map(|kind| Action::Prepare { kind }),
        2 => (0u8..8).prop_map(|authority| Action::Publish { authority }),
        2 => (0u8..8, 1u8..4).prop_map(|(authority, node)| Action::Prove { authority, node }),
        3 => (0u8..8, 0u8..5)
            .prop_map(|(authority, ground)| Action::Activate { authority, ground }),
        2 => (0u8..8).prop_map(|authority| Action::Retire { authority }),
        2 => (0u8..8).prop_map(|authority| Action::Taint { authority }),
        2 => (0u8..8).prop_map(|authority| Action::Revoke { authority }),
        3 => (n(), 0u8..3, any::<bool>())
            .prop_map(|(agent, behind, streams)| Action::Acknowledge { agent, behind, streams }),
        1 => n().prop_map(|name| Action::Admit { name }),
        1 => (1u8..5).prop_map(|node| Action::Remove { node }),
        1 => (1u8..5).prop_map(|node| Action::Forget { node }),
        2 => (1u8..3, any::<bool>())
            .prop_map(|(kind, keep_old)| Action::Replace { kind, keep_old }),
        1 => (1u8..4).prop_map(|order| Action::Control { order }),
        3 => (0u8..4).prop_map(|step| Action::Rekey { step }),
        1 => any::<bool>().prop_map(|short| Action::Settings { short }),
        1 => any::<bool>().prop_map(|honest| Action::Checkpoint { honest }),
        1 => Just(Action::Prune),
        1 => Just(Action::Repeat),
    ]
}

fn agent(n: u8) -> String {
    if n < 3 {
        format!("/spire/agent/test/{n}")
    } else {
        token_agent("t0")
    }
}

/// Turns actions into commands, by looking at the state as a server would.
struct World {
    cluster: TestCluster,
    prepared: usize,
    last: Option<Command>,
}

impl World {
    fn new() -> Self {
        let mut cluster = TestCluster::new();
        cluster.start_authority("x0", AuthorityKind::X509, 0);
        cluster.start_authority("j0", AuthorityKind::Jwt, 1);
        let format = FORMAT_NEWEST;
        cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
        let first = Some(grant(0, &["group:0"], Role::Admin, "/"));
        cluster.accept(
            local_actor(),
            Body::EnableGovernance(EnableGovernance { first }),
        );
        Self {
            cluster,
            prepared: 2,
            last: None,
        }
    }

    fn command(&mut self, action: &Action, serial: u64) -> Option<Command> {
        if let Action::Repeat = action {
            return self.last.clone();
        }
        let (operator, action) = match action {
            Action::As { operator, act } => (Some(*operator), &**act),
            action => (None, action),
        };
        let body = self.body(action)?;
        let actor = match &body {
            Body::AttestNode(_) | Body::RecordResume(_) | Body::PutOperator(_) => {
                unidentified_actor()
            }
            Body::CreateEntries(_) | Body::DeleteEntries(_) => local_actor(),
            Body::PutGrant(_) | Body::EndGrant(_) | Body::SetOperatorState(_) => local_actor(),
            Body::ActivateAuthority(body) if body.ground() == Ground::Operator => local_actor(),
            _ => server_actor(1),
        };
        let actor = operator.map_or(actor, operator_actor);
        let mut command = self.cluster.command(actor, body);
        command.idempotency_key = [[3; 8], serial.to_be_bytes()].concat();
        self.last = Some(command.clone());
        Some(command)
    }

    fn body(&mut self, action: &Action) -> Option<Body> {
        if let Action::Sleep(minutes) = action {
            self.cluster.sleep(i64::from(*minutes) * MINUTE + 1);
            return None;
        }
        self.entry_body(action)
            .or_else(|| self.agent_body(action))
            .or_else(|| self.issue_body(action))
            .or_else(|| self.authority_body(action))
            .or_else(|| self.cluster_body(action))
            .or_else(|| self.operator_body(action))
    }

    fn operator_body(&self, action: &Action) -> Option<Body> {
        Some(match *action {
            Action::SignIn { operator, group } => {
                self.cluster.sign_in(operator, &[&format!("group:{group}")])
            }
            Action::Grant {
                grant: byte,
                group,
                role,
                scope,
                ends,
            } => {
                let role = Role::try_from(i32::from(role)).unwrap();
                let scope = match role {
                    Role::Tenant | Role::Developer => ["/w0", "/w1", "/"][usize::from(scope)],
                    _ => "/",
                };
                let grant = grant(byte, &[&format!("group:{group}")], role, scope);
                let until_ms = if ends { self.cluster.now + HOUR } else { 0 };
                put_grant(Grant { until_ms, ..grant })
            }
            Action::EndGrant { grant } => end_grant(grant),
            Action::Suspend {
                operator,
                suspended,
            } => set_suspended(operator, suspended),
            _ => return None,
        })
    }

    fn entry_body(&self, action: &Action) -> Option<Body> {
        let expires_at_seconds = self.cluster.now / 1000 + 1800;
        Some(match *action {
            Action::Create {
                entry: n,
                parent,
                path,
                expires,
            } => {
                let parent = match parent {
                    0..=3 => agent(parent),
                    4 => "/spire/server".to_owned(),
                    5 => "/w0".to_owned(),
                    _ => "/w1".to_owned(),
                };
                let with = if parent == "/spire/server" {
                    "rack:1"
                } else {
                    "a:1"
                };
                let mut made = entry(&format!("e{n}"), &parent, &format!("/w{path}"), &[with]);
                if expires {
                    made.expires_at_seconds = expires_at_seconds;
                }
                Body::CreateEntries(CreateEntries {
                    entries: vec![made],
                })
            }
            Action::Update {
                entry: n,
                path,
                stale,
            } => {
                let known = self.cluster.state.entry(&format!("e{n}").parse().unwrap());
                let mut wire = known.map_or_else(Entry::default, Entry::from);
                let expected_revision = wire.revision + u64::from(stale);
                wire.spiffe_id = spiffe_id_text(&format!("/w{path}"));
                let updates = vec![Update {
                    entry: Some(wire),
                    expected_revision,
                }];
                Body::UpdateEntries(UpdateEntries { updates })
            }
            Action::Delete { entry: n } => Body::DeleteEntries(DeleteEntries {
                ids: vec![format!("e{n}")],
            }),
            _ => return None,
        })
    }

    fn agent_body(&self, action: &Action) -> Option<Body> {
        Some(match *action {
            Action::Token { token, alias } => {
                let token = JoinToken {
                    token_sha256: sha256_of_text(&format!("t{token}")),
                    expires_at_ms: self.cluster.now + HOUR,
                    alias_spiffe_id: if alias {
                        spiffe_id_text("/alias")
                    } else {
                        String::new()
                    },
                    ..JoinToken::default()
                };
                Body::CreateJoinToken(CreateJoinToken {
                    token: Some(token),
                    alias_entry: None,
                })
            }
            Action::AttestByToken { token, key } => {
                let path = token_agent(&format!("t{token}"));
                let body = self.cluster.attest(&path, &[], &format!("k{key}"));
                let join_token_sha256 = sha256_of_text(&format!("t{token}"));
                Body::AttestNode(AttestNode {
                    join_token_sha256,
                    can_reattest: false,
                    ..body
                })
            }
            Action::Attest {
                agent: n,
                key,
                rack,
            } => {
                let rack = format!("rack:{rack}");
                let path = format!("/spire/agent/test/{}", n % 3);
                let body = self.cluster.attest(&path, &[&rack], &format!("k{key}"));
                Body::AttestNode(body)
            }
            Action::Resume {
                agent: n,
                key,
                new_key,
            } => Body::RecordResume(RecordResume {
                agent_id: spiffe_id_text(&agent(n)),
                key_spki_sha256: sha256_of_text(&format!("k{key}")),
                new_key_spki_sha256: sha256_of_text(&format!("k{new_key}")),
            }),
            Action::Ban { agent: n } => Body::BanAgent(BanAgent {
                agent_id: spiffe_id_text(&agent(n)),
            }),
            Action::Evict { agent: n } => Body::EvictAgent(EvictAgent {
                agent_id: spiffe_id_text(&agent(n)),
            }),
            Action::Acknowledge {
                agent: n,
                behind,
                streams,
            } => {
                let sequence = self.cluster.state.bundle_sequence() - u64::from(behind);
                acknowledge_bundle_streaming(&agent(n), sequence, streams)
            }
            _ => return None,
        })
    }

    fn issue_body(&mut self, action: &Action) -> Option<Body> {
        match action {
            Action::Issue(items) => {
                let intents = items
                    .iter()
                    .filter_map(|item| self.entry_intent(*item))
                    .collect();
                Some(issue_batch(intents))
            }
            Action::Renew {
                agent: n,
                presented,
                key,
            } => {
                let path = agent(*n);
                let node = self
                    .cluster
                    .state
                    .agent_record(&test_spiffe_id(&path))
                    .cloned();
                let node = node.unwrap_or_default();
                let presented = match presented {
                    0 => Vec::new(),
                    1 => node.current_serial,
                    2 => node.pending_serial,
                    _ => vec![9; 16],
                };
                let intent = self
                    .cluster
                    .agent_intent(&path, &presented, &format!("k{key}"));
                Some(issue_batch(vec![
                    self.under_active(intent, AuthorityKind::X509),
                ]))
            }
            _ => None,
        }
    }

    /// An intent for an entry that exists, with one thing wrong now and then.
    fn entry_intent(&mut self, (n, agent_n, wrong): (u8, u8, u8)) -> Option<Intent> {
        let name = format!("e{n}");
        self.cluster.state.entry(&name.parse().unwrap())?;
        let intent = self.cluster.entry_intent(&agent(agent_n), &name);
        let mut intent = self.under_active(intent, AuthorityKind::X509);
        match wrong {
            0 => intent.spiffe_id = spiffe_id_text("/other"),
            1 => intent.not_before_ms -= 20_000,
            2 => intent.not_after_ms += 2 * HOUR,
            3 => intent.serial = vec![0x42; 16],
            4 => intent.authority_id = "x1".into(),
            5 => {
                if let Some(Subject::Entry(subject)) = &mut intent.subject {
                    subject.revision += 1;
                }
            }
            _ => {}
        }
        Some(intent)
    }

    fn under_active(&self, intent: Intent, kind: AuthorityKind) -> Intent {
        let active = self.cluster.state.active_authority(kind);
        let ttl = self.cluster.state.settings().unwrap().x509_svid_ttl_seconds as i64 * 1000;
        Intent {
            authority_id: active.map_or_else(|| "x0".to_owned(), |active| active.id.clone()),
            not_after_ms: intent.not_before_ms + 10_000 + ttl,
            ..intent
        }
    }

    fn nth_authority(&self, n: u8) -> String {
        let all: Vec<_> = self
            .cluster
            .state
            .all_authorities()
            .map(|a| a.id.clone())
            .collect();
        all.get(usize::from(n))
            .cloned()
            .unwrap_or_else(|| "none".to_owned())
    }

    fn authority_body(&mut self, action: &Action) -> Option<Body> {
        Some(match *action {
            Action::Prepare { kind } => {
                let kind = AuthorityKind::try_from(i32::from(kind)).unwrap();
                let n = self.prepared;
                self.prepared += 1;
                let mut body = self.cluster.prepare(&format!("{n:02}"), kind, n);
                let ttl = self.cluster.state.settings().unwrap().ca_ttl_seconds as i64 * 1000;
                if let Body::PrepareAuthority(PrepareAuthority {
                    authority: Some(a), ..
                }) = &mut body
                {
                    a.not_after_ms = self.cluster.now + ttl;
                }
                body
            }
            Action::Publish { authority } => publish_authority(&self.nth_authority(authority)),
            Action::Prove { authority, node } => {
                prove_authority(&self.nth_authority(authority), u64::from(node))
            }
            Action::Activate { authority, ground } => {
                let ground = Ground::try_from(i32::from(ground)).unwrap();
                activate(&self.nth_authority(authority), ground)
            }
            Action::Retire { authority } => Body::RetireAuthority(RetireAuthority {
                authority_id: self.nth_authority(authority),
            }),
            Action::Taint { authority } => Body::TaintAuthority(TaintAuthority {
                authority_id: self.nth_authority(authority),
                spread_seconds: 0,
            }),
            Action::Revoke { authority } => Body::RevokeAuthority(RevokeAuthority {
                authority_id: self.nth_authority(authority),
            }),
            _ => return None,
        })
    }

    /// Steps of the data key in any order, as if several servers took them at once.
    fn data_key_body(&self, step: u8) -> Body {
        let state = &self.cluster.state;
        let version = state.data_key_version();
        let wrap = |node_id, version| WrappedDataKey {
            node_id,
            version,
            wrapped: vec![7; 40],
        };
        match step {
            0 => Body::WrapDataKey(WrapDataKey {
                key: Some(wrap(1, version.max(1))),
            }),
            1 => {
                let members = state
                    .servers_with_vault_access()
                    .map(|server| server.node_id);
                let keys = members.map(|node| wrap(node, version + 1)).collect();
                Body::ReplaceDataKey(ReplaceDataKey { keys })
            }
            2 => {
                let old = state.vault_records().map(|old| record(&old.name, version));
                let records = old.take(RESEALED_RECORDS_MAX).collect();
                Body::ResealVaultRecords(ResealVaultRecords { records })
            }
            _ => Body::DropDataKeys(DropDataKeys {
                before_version: version,
            }),
        }
    }

    fn cluster_body(&self, action: &Action) -> Option<Body> {
        Some(match *action {
            Action::Admit { name } => {
                let server = Some(server(0, &format!("server {name}")));
                Body::AdmitServer(AdmitServer {
                    server,
                    ..AdmitServer::default()
                })
            }
            // The first server stays: it proposes.
            Action::Remove { node } => Body::RemoveServer(RemoveServer {
                node_id: u64::from(node) + 1,
                ..RemoveServer::default()
            }),
            Action::Forget { node } => Body::ForgetServer(ForgetServer {
                node_id: u64::from(node) + 1,
            }),
            Action::Replace { kind, keep_old } => Body::ReplaceAuthorities(ReplaceAuthorities {
                kinds: vec![i32::from(kind)],
                keep_old,
                deadline_seconds: 0,
            }),
            Action::Control { order } => Body::ControlReplacement(ControlReplacement {
                order: i32::from(order),
            }),
            Action::Rekey { step } => self.data_key_body(step),
            Action::Settings { short } => {
                let mut settings = settings();
                if short {
                    settings.ca_ttl_seconds = 7200;
                    settings.x509_svid_ttl_seconds = 600;
                    settings.agent_svid_ttl_seconds = 600;
                }
                let settings = Some(settings);
                Body::ChangeSettings(ChangeSettings {
                    settings,
                    expected_revision: 0,
                })
            }
            Action::Checkpoint { honest } => {
                let size = self.cluster.state.audit_size();
                let root = if honest {
                    self.cluster.state.audit_root()
                } else {
                    [1; 32]
                };
                let tree = mintmark_tlog::Checkpoint {
                    origin: LOG_ORIGIN.into(),
                    size,
                    root,
                };
                let note = log_signer().sign(&tree.to_text()).unwrap().to_string();
                let checkpoint = Checkpoint {
                    size,
                    root: root.to_vec(),
                    note,
                    signed_at_ms: 0,
                };
                Body::SignCheckpoint(SignCheckpoint {
                    checkpoint: Some(checkpoint),
                })
            }
            Action::Prune => Body::PruneExpired(PruneExpired {}),
            _ => return None,
        })
    }
}

/// An independent model, built only from commands, results and audit events.
#[derive(Default)]
struct Observer {
    frontier: Frontier,
    live_serials: BTreeMap<Vec<u8>, i64>,
    denied_agents: BTreeSet<String>,
    deleted_entries: BTreeSet<String>,
    token_keys: BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>,
    authority_states: BTreeMap<String, AuthorityState>,
    node_ids: BTreeSet<u64>,
    checkpoint: u64,
    access_model: AccessModel,
}

/// Who has which role, as an outsider keeps it.
#[derive(Default)]
struct AccessModel {
    grants: BTreeMap<String, Grant>,
    /// Groups that the last sign-in showed, and the end of the session.
    sessions: BTreeMap<String, (Vec<Selector>, i64)>,
    suspended: BTreeSet<String>,
}

impl AccessModel {
    fn note(&mut self, body: &Body) {
        match body {
            Body::PutGrant(body) => {
                let grant = body.grant.clone().unwrap();
                self.grants.insert(grant.id.clone(), grant);
            }
            Body::EndGrant(body) => {
                self.grants.remove(&body.id);
            }
            Body::PutOperator(body) => {
                let operator = body.operator.clone().unwrap();
                let session = (operator.selectors, operator.session_until_ms);
                self.sessions.insert(operator.id, session);
            }
            Body::SetOperatorState(body) if body.suspended => {
                self.suspended.insert(body.id.clone());
            }
            Body::SetOperatorState(body) => {
                self.suspended.remove(&body.id);
            }
            _ => {}
        }
    }

    /// Returns the actor's roles and scopes at `now`.
    fn roles(&self, actor: &str, now: i64) -> Vec<(Role, &str)> {
        let (_, id) = actor.rsplit_once('/').unwrap();
        let session = self.sessions.get(id).filter(|(_, until)| now < *until);
        let Some((shown, _)) = session.filter(|_| !self.suspended.contains(id)) else {
            return Vec::new();
        };
        let has = |grant: &&Grant| {
            let is_live = grant.until_ms == 0 || now < grant.until_ms;
            is_live && grant.who.iter().all(|one| shown.contains(one))
        };
        let grants = self.grants.values().filter(has);
        grants.map(|grant| (grant.role(), &*grant.scope)).collect()
    }
}

/// Whether a SPIFFE ID is within a scope, determined by splitting the string.
fn is_within_scope(scope: &str, id: &str) -> bool {
    let path = id.trim_start_matches("spiffe://example.org/");
    let (first, _) = path.split_once('/').unwrap_or((path, ""));
    scope == "/" || scope.trim_start_matches('/') == first
}

impl Observer {
    fn watch(&mut self, before: &State, command: &Command, applied: &ApplyOutcome, after: &State) {
        let body = command.body.as_ref().unwrap();
        self.check_leaves(body, applied, after);
        if applied.result.replayed {
            assert!(same_content(before, after), "a replay changes nothing");
            return;
        }
        if applied.result.refusal() != Refusal::Unspecified {
            assert!(
                same_content(before, after),
                "a refusal changes nothing: {body:?}"
            );
            assert!(applied.events.is_empty());
        }
        self.check_agents(body, applied);
        self.check_issuance(before, body, applied, after);
        self.check_authorities(before, applied, after);
        self.check_servers(body, applied, after);
        self.check_rights(before, command, applied);
        Self::check_vault(after);
    }

    /// Leaf count = tree size, root = root of the leaves, one leaf for each
    /// decision.
    fn check_leaves(&mut self, body: &Body, applied: &ApplyOutcome, after: &State) {
        assert_eq!(applied.first_leaf_index, self.frontier.size());
        for bytes in &applied.leaves {
            let leaf = Leaf::decode(&**bytes).unwrap();
            assert_eq!(leaf.index, self.frontier.size());
            assert!(bytes.len() <= 1023);
            self.frontier.push(leaf_hash(bytes));
        }
        assert_eq!(after.audit_size(), self.frontier.size());
        assert_eq!(after.audit_root(), self.frontier.root());
        let result = &applied.result;
        let audited = !matches!(
            body,
            Body::AcknowledgeBundle(_) | Body::SignCheckpoint(_) | Body::PruneExpired(_)
        );
        if result.replayed || !audited || result.refusal() == Refusal::Stale {
            return;
        }
        let owed = if result.items.is_empty() {
            1
        } else {
            result
                .items
                .iter()
                .filter(|item| item.refusal() != Refusal::Stale)
                .count()
        };
        assert!(
            applied.leaves.len() >= owed,
            "{} leaves for {body:?}",
            applied.leaves.len()
        );
        for item in result
            .items
            .iter()
            .filter(|item| item.refusal() != Refusal::Stale)
        {
            let offset = (item.leaf_index - applied.first_leaf_index) as usize;
            let leaf = Leaf::decode(&*applied.leaves[offset]).unwrap();
            let accepted = item.refusal() == Refusal::Unspecified;
            assert_eq!(leaf.decision == "accepted", accepted);
        }
    }

    fn check_agents(&mut self, body: &Body, applied: &ApplyOutcome) {
        for event in &applied.events {
            match event {
                Event::AgentBanned(agent) | Event::AgentRemoved(agent) => {
                    self.denied_agents.insert(agent.to_string());
                }
                Event::EntryRemoved { id, .. } => {
                    self.deleted_entries.insert(id.to_string());
                }
                Event::EntryChanged(id) => {
                    self.deleted_entries.remove(id.as_str());
                }
                _ => {}
            }
        }
        if applied.result.refusal() != Refusal::Unspecified {
            return;
        }
        if let Body::AttestNode(attest) = body {
            assert!(
                applied
                    .result
                    .node
                    .as_ref()
                    .is_some_and(|node| !node.banned),
                "a ban survives attestation"
            );
            self.denied_agents.remove(&attest.agent_id);
            if !attest.join_token_sha256.is_empty() {
                let keys = self
                    .token_keys
                    .entry(attest.join_token_sha256.clone())
                    .or_default();
                keys.insert(attest.csr_spki_sha256.clone());
                assert_eq!(keys.len(), 1, "a token serves one key");
            }
        }
        if let Body::CreateJoinToken(created) = body {
            // An operator who makes the same token again, after it was pruned,
            // makes another token.
            self.token_keys
                .remove(&created.token.as_ref().unwrap().token_sha256);
        }
        if let Body::RecordResume(resume) = body {
            assert!(
                !self.denied_agents.contains(&resume.agent_id),
                "resumed after a denial"
            );
        }
    }

    fn check_issuance(
        &mut self,
        before: &State,
        body: &Body,
        applied: &ApplyOutcome,
        after: &State,
    ) {
        let now = after.last_command_time().unix_millis();
        self.live_serials.retain(|_, not_after| *not_after >= now);
        let Body::IssueBatch(batch) = body else {
            return;
        };
        for (intent, item) in batch.intents.iter().zip(&applied.result.items) {
            if item.refusal() != Refusal::Unspecified {
                continue;
            }
            let old = self
                .live_serials
                .insert(intent.serial.clone(), intent.not_after_ms);
            assert!(old.is_none(), "a live serial was given twice");
            let authority = before.authority(&intent.authority_id).unwrap();
            assert_eq!(authority.state(), AuthorityState::Active);
            assert!(!authority.tainted);
            assert!(intent.not_after_ms <= authority.not_after_ms);
            let agent = match intent.subject.as_ref().unwrap() {
                Subject::Entry(subject) => {
                    assert!(
                        !self.deleted_entries.contains(&subject.id),
                        "after a deletion"
                    );
                    let entry = before.entry(&subject.id.parse().unwrap()).unwrap();
                    assert_eq!(entry.spiffe_id.as_str(), intent.spiffe_id);
                    assert_eq!(entry.revision, subject.revision);
                    let agent = intent.requesting_agent.parse().unwrap();
                    let allowed = before.authorized_entries(&agent, before.last_command_time());
                    assert!(allowed.iter().any(|allowed| allowed.id == entry.id));
                    &intent.requesting_agent
                }
                Subject::Agent(subject) => &subject.agent_id,
                _ => continue,
            };
            assert!(
                !self.denied_agents.contains(agent),
                "after a ban or an eviction"
            );
        }
    }

    fn check_authorities(&mut self, before: &State, applied: &ApplyOutcome, after: &State) {
        use AuthorityState::{Active, Old, Published, Revoked};
        let now = after.last_command_time();
        for kind in [AuthorityKind::X509, AuthorityKind::Jwt, AuthorityKind::Wit] {
            let active = after
                .authorities(kind)
                .filter(|a| a.state() == Active)
                .count();
            assert!(active <= 1, "{active} active authorities");
        }
        let mut keys = BTreeSet::new();
        for authority in after.all_authorities() {
            assert!(
                keys.insert(&authority.public_key_spki),
                "two authorities share a key"
            );
            let state = authority.state();
            let old = self.authority_states.insert(authority.id.clone(), state);
            assert!(
                old.is_none_or(|old| old as i32 <= state as i32),
                "{old:?} to {state:?}"
            );
        }
        // The bundle is determined entirely by the authorities' states.
        let bundle = after.trust_bundle().unwrap();
        let members = after
            .all_authorities()
            .filter(|authority| matches!(authority.state(), Published | Active | Old));
        let members: BTreeSet<&str> = members.map(|authority| authority.id.as_str()).collect();
        assert_eq!(
            bundle.x509.len() + bundle.jwt.len() + bundle.wit.len(),
            members.len()
        );
        let old_bundle = before.trust_bundle().unwrap();
        let changed = bundle.differs_from(&old_bundle);
        let step = u64::from(changed);
        assert_eq!(after.bundle_sequence(), before.bundle_sequence() + step);
        assert_eq!(applied.events.contains(&Event::BundleChanged), changed);
        for authority in before.all_authorities() {
            let was = matches!(authority.state(), Published | Active | Old);
            if was && !members.contains(authority.id.as_str()) {
                let revoked = after.authority(&authority.id).unwrap().state() == Revoked;
                let over = authority.last_svid_not_after_ms < now.unix_millis();
                assert!(revoked || over, "removed while an SVID of it is valid");
            }
            let activated = authority.state() != Active
                && after
                    .authority(&authority.id)
                    .is_some_and(|a| a.state() == Active);
            if activated {
                let leaf = Leaf::decode(&*applied.leaves[0]).unwrap();
                let missing = missing_acknowledgements(before, &authority.id, now);
                let waited = leaf.reason == "acknowledged";
                assert!(!waited || missing.is_empty(), "{missing:?} missing");
                assert!(waited || !leaf.reason.is_empty());
            }
        }
    }

    /// Checks that an operator's permissions derive only from their grants.
    fn check_rights(&mut self, before: &State, command: &Command, applied: &ApplyOutcome) {
        let (body, actor) = (command.body.as_ref().unwrap(), command.actor.clone());
        let actor = actor.unwrap_or_default();
        let accepted = applied.result.refusal() == Refusal::Unspecified;
        if actor.kind() == Kind::Operator && accepted {
            let roles = self.access_model.roles(&actor.spiffe_id, command.time_ms);
            let is = |wanted: &[Role]| roles.iter().any(|(role, _)| wanted.contains(role));
            match body {
                Body::CreateEntries(_) | Body::UpdateEntries(_) | Body::DeleteEntries(_) => {
                    let items = applied.result.items.iter();
                    for item in items.filter(|item| item.refusal() == Refusal::Unspecified) {
                        let entry = item.entry.as_ref().unwrap();
                        let old = before.entry(&entry.id.parse().unwrap()).map(Entry::from);
                        for entry in [Some(entry.clone()), old].iter().flatten() {
                            assert!(may_change(&roles, body, entry), "{roles:?}: {body:?}");
                        }
                    }
                }
                Body::CreateJoinToken(body) => {
                    let alias = &body.token.as_ref().unwrap().alias_spiffe_id;
                    let may = |(role, scope): &(Role, &str)| match role {
                        Role::Admin => true,
                        Role::Tenant => !alias.is_empty() && is_within_scope(scope, alias),
                        _ => false,
                    };
                    assert!(roles.iter().any(may), "{roles:?}: {alias}");
                }
                Body::BanAgent(_) | Body::EndGrant(_) => {
                    assert!(is(&[Role::Admin, Role::Security]), "{roles:?}: {body:?}");
                }
                Body::SetOperatorState(body) if body.suspended => {
                    assert!(is(&[Role::Admin, Role::Security]), "{roles:?}: {body:?}");
                }
                _ => assert!(is(&[Role::Admin]), "{roles:?}: {body:?}"),
            }
        }
        if accepted {
            self.access_model.note(body);
        }
    }

    /// While a server has a data key, some server that stays can open every record.
    fn check_vault(after: &State) {
        if after.data_key_version() == 0 {
            return;
        }
        for record in after.vault_records() {
            let mut servers = after.servers();
            let opens = |node| {
                let mut keys = after.wrapped_data_keys(node);
                keys.any(|key| key.version == record.data_key_version)
            };
            assert!(
                servers.any(|server| opens(server.node_id)),
                "nobody can open {}",
                record.name
            );
        }
    }

    fn check_servers(&mut self, body: &Body, applied: &ApplyOutcome, after: &State) {
        assert!(after.server(1).is_some());
        let is_admission = matches!(body, Body::AdmitServer(_));
        let leaf = applied
            .leaves
            .last()
            .map(|bytes| Leaf::decode(&**bytes).unwrap());
        if is_admission && leaf.is_some_and(|leaf| leaf.action == "server.admit") {
            assert!(
                self.node_ids.insert(applied.result.node_id),
                "a node id was used twice"
            );
        }
        if applied.events.contains(&Event::CheckpointSigned) {
            let last = after.latest_checkpoint().unwrap();
            assert!(last.size > self.checkpoint);
            assert_eq!(
                last.root,
                self.frontier.root(),
                "signed at the end of the tree"
            );
            self.checkpoint = last.size;
        }
    }
}

/// Whether any of `roles` authorizes this command on the entry.
fn may_change(roles: &[(Role, &str)], body: &Body, entry: &Entry) -> bool {
    let may = |(role, scope): &(Role, &str)| {
        let inside =
            is_within_scope(scope, &entry.spiffe_id) && is_within_scope(scope, &entry.parent_id);
        match (role, body) {
            (Role::Admin, _) | (Role::Security, Body::DeleteEntries(_)) => true,
            (Role::Tenant, _) => inside,
            (Role::Developer, Body::CreateEntries(_)) => inside && entry.expires_at_seconds > 0,
            _ => false,
        }
    };
    roles.iter().any(may)
}

/// Equal but for traces: position, time, audit tree, remembered results.
fn same_content(a: &State, b: &State) -> bool {
    let strip = |state: &State| {
        let mut snapshot = Snapshot::decode(&*state.encode()).unwrap();
        snapshot.applied_index = 0;
        snapshot.command_time_ms = 0;
        snapshot.downtime = None;
        snapshot.audit_frontier.clear();
        snapshot.recent_roots.clear();
        snapshot.idempotency.clear();
        snapshot
    };
    strip(a) == strip(b)
}

/// Plays a history on one state, watched, and gives back its commands.
fn play(actions: &[Action]) -> (World, Vec<(u64, Command)>, Vec<ApplyOutcome>) {
    let mut world = World::new();
    let mut observer = Observer::default();
    observer.node_ids.insert(1);
    for leaf in &world.cluster.leaves {
        observer.frontier.push(leaf_hash(leaf));
    }
    let first = grant(0, &["group:0"], Role::Admin, "/");
    observer.access_model.grants.insert(first.id.clone(), first);
    let (mut commands, mut outcomes) = (Vec::new(), Vec::new());
    for (serial, action) in actions.iter().enumerate() {
        let Some(command) = world.command(action, serial as u64) else {
            continue;
        };
        let before = world.cluster.state.clone();
        let applied = world.cluster.apply_command(&command);
        observer.watch(&before, &command, &applied, &world.cluster.state);
        commands.push((world.cluster.index, command));
        outcomes.push(applied);
    }
    (world, commands, outcomes)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: crate::sample_or_exhaustive(16, 96), ..ProptestConfig::default() })]

    #[test]
    fn no_history_breaks_an_invariant(actions in prop::collection::vec(action(), 1..120)) {
        play(&actions);
    }

    #[test]
    fn replicas_that_apply_the_same_commands_are_equal(
        actions in prop::collection::vec(action(), 1..80)
    ) {
        let (world, commands, outcomes) = play(&actions);
        let mut replica = World::new().cluster.state;
        for ((index, command), outcome) in commands.iter().zip(&outcomes) {
            // Over the wire, as followers get it.
            let command = Command::decode(&*command.encode_to_vec()).unwrap();
            prop_assert_eq!(&replica.apply(*index, &command), outcome);
        }
        prop_assert!(replica == world.cluster.state);
        prop_assert_eq!(replica.encode(), world.cluster.state.encode());
        prop_assert_eq!(replica.audit_root(), world.cluster.state.audit_root());
    }

    #[test]
    fn a_snapshot_at_any_point_makes_no_difference(
        actions in prop::collection::vec(action(), 1..80), at in any::<prop::sample::Index>()
    ) {
        let (world, commands, outcomes) = play(&actions);
        let at = at.index(commands.len().max(1));
        let mut restored = World::new().cluster.state;
        for (step, ((index, command), outcome)) in commands.iter().zip(&outcomes).enumerate() {
            if step == at {
                let decoded = State::decode(&restored.encode()).unwrap();
                prop_assert!(decoded == restored);
                restored = decoded;
            }
            prop_assert_eq!(&restored.apply(*index, command), outcome);
        }
        prop_assert!(restored == world.cluster.state);
        prop_assert_eq!(restored.encode(), world.cluster.state.encode());
    }

    #[test]
    fn walks_down_and_up_agree_in_any_history(
        actions in prop::collection::vec(action(), 1..80)
    ) {
        let (world, ..) = play(&actions);
        let state = &world.cluster.state;
        let agents: Vec<_> =
            state.agent_records().map(|node| node.agent_id.parse().unwrap()).collect();
        for agent in &agents {
            let down: BTreeSet<_> =
                state.authorized_entries(agent, state.last_command_time()).iter().map(|entry| entry.id.clone()).collect();
            let banned = state.agent_record(agent).unwrap().banned;
            // Whom a change concerns is asked of entries that have expired, too.
            let all_live = state.entries().all(|entry| entry.is_live(state.last_command_time()));
            for entry in state.entries() {
                let up = state.is_authorized(agent, entry, state.last_command_time());
                prop_assert_eq!(down.contains(&entry.id), up);
                if !banned && !entry.parent_id.is_server() {
                    let concerned = state.agents_that_may_serve(&entry.parent_id, &entry.selectors);
                    prop_assert!(concerned.contains(agent) == up || (!all_live && !up));
                }
            }
        }
    }

    #[test]
    fn decoding_damaged_snapshots_never_panics(
        actions in prop::collection::vec(action(), 1..30),
        at in any::<prop::sample::Index>(), flip in 1u8..=255, cut: bool,
    ) {
        let (world, ..) = play(&actions);
        let mut bytes = world.cluster.state.encode();
        let at = at.index(bytes.len());
        if cut { bytes.truncate(at); } else { bytes[at] ^= flip; }
        if let Ok(state) = State::decode(&bytes) {
            let _ = state.encode();
        }
    }
}

/// The random histories prove nothing unless they cover the behaviour under test.
#[test]
fn random_histories_reach_acceptances_of_every_kind() {
    use proptest::strategy::ValueTree as _;
    use proptest::test_runner::{Config, TestRunner};
    let mut runner = TestRunner::new_with_rng(
        Config::default(),
        proptest::test_runner::TestRng::deterministic_rng(
            proptest::test_runner::RngAlgorithm::ChaCha,
        ),
    );
    let actions = [
        "entry.create",
        "entry.update",
        "entry.delete",
        "token.create",
        "agent.attest",
        "agent.resume",
        "agent.ban",
        "agent.evict",
        "x509.issue",
        "authority.prepare",
        "authority.publish",
        "authority.prove",
        "authority.activate",
        "authority.retire",
        "authority.taint",
        "authority.revoke",
        "server.admit",
        "server.remove",
        "replacement.start",
        "vault.rekey",
        "vault.drop",
        "grant.create",
        "grant.update",
        "grant.end",
        "operator.sign-in",
        "operator.suspend",
    ];
    let mut missing = BTreeSet::new();
    for action in actions {
        missing.insert((action.to_owned(), true));
        if !["server.admit", "grant.update"].contains(&action) {
            missing.insert((action.to_owned(), false));
        }
    }
    for _ in 0..80 {
        let strategy = prop::collection::vec(action(), 100..120);
        let (world, ..) = play(&strategy.new_tree(&mut runner).unwrap().current());
        for leaf in world.cluster.decoded_leaves() {
            missing.remove(&(leaf.action, leaf.decision == "accepted"));
        }
        if missing.is_empty() {
            return;
        }
    }
    panic!("no history has {missing:?}");
}
