//! Sends every command, and every field of every command, while a server of an older release runs.
//!
//! The table comes from the protobuf descriptors, so it includes each new command and field automatically. The older
//! server is the oracle: it stops at a command that it does not know, and it drops a field that it does not know, which
//! changes the request hash in its audit log. Actors and intents are not hashed, so the compiler checks their fields.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use ca_server::app::{DRAIN_GRACE, RunningServer, Server, load_file};
use chaos_tests::real_processes::cluster::{DaemonCluster, WAIT_MAX};
use chaos_tests::real_processes::{release, wait};
use mintmark_consensus::ProposeError;
use mintmark_proto::descriptors;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{Actor, Command, EnableGovernance, Refusal};
use mintmark_proto::mintmark::state::v1::Role;
use mintmark_runtime::Host;
use mintmark_state::testing::{grant, local_actor};
use mintmark_state::{command_name, every_command};
use prost::Message as _;
use prost::encoding::{WireType, bytes, encode_key, encode_varint};
use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, FileDescriptorSet};
use tokio::runtime::Runtime;

const NEW: &str = "server-1";
const OLD: &str = "server-2";

/// Protobuf messages by their full name.
pub(super) struct Schema(BTreeMap<String, DescriptorProto>);

impl Schema {
    pub(super) fn load() -> Self {
        let mut schema = Self(BTreeMap::new());
        for file in FileDescriptorSet::decode(descriptors::MINTMARK)
            .unwrap()
            .file
        {
            schema.add(&format!(".{}", file.package()), &file.message_type);
        }
        schema
    }

    fn add(&mut self, scope: &str, messages: &[DescriptorProto]) {
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add(&name, &message.nested_type);
            self.0.insert(name, message.clone());
        }
    }

    /// Encodes the message once for each of its fields, nested ones included, with only that field set.
    pub(super) fn single_fields(&self, message: &str) -> Vec<(String, Vec<u8>)> {
        let mut all = Vec::new();
        for field in &self.0[message].field {
            let (name, tag) = (field.name(), u32::try_from(field.number()).unwrap());
            let delimited = |content: Vec<u8>| {
                let mut encoded = Vec::new();
                bytes::encode(tag, &content, &mut encoded);
                encoded
            };
            match field.r#type() {
                Type::Message => {
                    all.push((name.to_owned(), delimited(Vec::new())));
                    for (path, content) in self.single_fields(field.type_name()) {
                        all.push((format!("{name}.{path}"), delimited(content)));
                    }
                }
                Type::String | Type::Bytes => all.push((name.to_owned(), delimited(b"x".into()))),
                _ => {
                    let mut encoded = Vec::new();
                    encode_key(tag, WireType::Varint, &mut encoded);
                    encode_varint(1, &mut encoded);
                    all.push((name.to_owned(), encoded));
                }
            }
        }
        all
    }

    /// Returns the variants of each command, by the command's name.
    pub(super) fn commands(&self) -> BTreeMap<&'static str, Vec<(String, Body)>> {
        let mut commands = BTreeMap::<_, Vec<_>>::new();
        for (path, encoded) in self.single_fields(".mintmark.raft.v1.Command") {
            if let Some(body) = Command::decode(&*encoded).unwrap().body {
                commands
                    .entry(command_name(&body))
                    .or_default()
                    .push((path, body));
            }
        }
        commands
    }
}

/// A cluster of two servers. The new one runs in this process, so that the test can propose arbitrary commands.
struct MixedCluster {
    daemons: DaemonCluster,
    server: RunningServer,
    runtime: Runtime,
}

impl MixedCluster {
    fn start(old: &Path) -> Self {
        let mut daemons = DaemonCluster::create(old, &["--servers", "2"]);
        daemons.start(OLD);
        let (runtime, host) = (Runtime::new().unwrap(), Host::os());
        let file = daemons.directory().join(format!("config/{NEW}.toml"));
        let config = load_file(&host, &file).unwrap();
        let server = runtime
            .block_on(Box::pin(Server::start(host, config)))
            .unwrap();
        daemons.wait_until_issuing(Some(NEW));
        Self {
            daemons,
            server,
            runtime,
        }
    }

    /// Returns the result of `apply()`, or `None` if the command was kept out of the log.
    fn propose(&self, path: &str, actor: &Actor, body: &Body) -> Option<Refusal> {
        let consensus = self.server.consensus();
        let proposed = consensus.propose(body.clone(), actor.clone(), None);
        match self.runtime.block_on(proposed) {
            Ok(applied) => Some(applied.result.refusal()),
            Err(ProposeError::Format(_)) => None,
            Err(error) => panic!("at {path}: {error}\n{}", self.daemons.log_of(OLD)),
        }
    }

    fn check_audit_logs_agree(&self, sent: &[String]) {
        let roots = wait::wait_until("both servers have the same events", WAIT_MAX, || {
            let status = |name| self.daemons.run_json_on(Some(name), &["cluster", "status"]);
            let (new, old) = (status(NEW)?, status(OLD)?);
            let roots = [&new, &old].map(|one| one["audit_root"].clone());
            (new["audit_size"] == old["audit_size"]).then_some(roots)
        });
        assert_eq!(
            roots[0], roots[1],
            "one of these needs a higher `min_format`: {sent:?}"
        );
    }

    /// Replaces the new server with one of the old release, which must replay the whole log.
    fn roll_back(self) {
        let Self {
            mut daemons,
            server,
            runtime,
        } = self;
        runtime.block_on(Box::pin(server.shutdown(DRAIN_GRACE)));
        drop(runtime);
        daemons.start(NEW);
        daemons.check_guarantees(&[NEW, OLD]);
    }
}

/// Returns the commands and fields that were kept out of the log.
fn send_every_command_and_roll_back(old: &Path) -> BTreeSet<String> {
    let commands = Schema::load().commands();
    assert_eq!(commands.len(), every_command().len());
    let cluster = MixedCluster::start(old);
    let first = Some(grant(0, &["group:admins"], Role::Admin, "/"));
    let enable = Body::EnableGovernance(EnableGovernance { first });
    let enabled = cluster.propose("governance", &local_actor(), &enable);
    assert_eq!(enabled, Some(Refusal::Unspecified));

    let mut kept_out = BTreeSet::new();
    for (name, variants) in commands {
        let mut sent = Vec::new();
        for (path, body) in variants {
            let actor = match (name, path.contains('.')) {
                // Only a founding server sends this, before it has any format or peers.
                ("InitializeCluster", true) => continue,
                // A leader sheds an intent that expired in 1970.
                _ if path == "issue_batch.intents.not_after_ms" => continue,
                // Intents are decided individually, and only for an authorized actor.
                ("IssueBatch", _) | (_, false) => local_actor(),
                // An unauthorized actor cannot remove a server, but its command is still logged and hashed.
                (_, true) => Actor::default(),
            };
            match cluster.propose(&path, &actor, &body) {
                Some(_) => sent.push(path),
                None => drop(kept_out.insert(path)),
            }
        }
        cluster.check_audit_logs_agree(&sent);
    }
    cluster.roll_back();
    kept_out
}

#[test]
fn every_command_is_sent_beside_release_0_6_and_then_rolled_back() {
    let kept_out = send_every_command_and_roll_back(release::RELEASE_0_6.binary());
    let backlog = "acknowledge_bundle.acknowledgements.awaits_capacity";
    assert!(kept_out.contains(backlog), "{kept_out:?}");
}

#[test]
fn every_command_is_sent_beside_release_0_5_and_then_rolled_back() {
    let kept_out = send_every_command_and_roll_back(release::RELEASE_0_5.binary());
    for path in ["record_audit_archive", "release_audit_events"] {
        assert!(!kept_out.contains(path), "{path}: {kept_out:?}");
    }
}

#[test]
fn every_command_is_sent_beside_release_0_4_and_then_rolled_back() {
    let old = release::RELEASE_0_4.binary();
    let kept_out = send_every_command_and_roll_back(old);
    assert!(!kept_out.contains("revoke_join_token"), "{kept_out:?}");
    let deadline = "replace_authorities.deadline_seconds";
    assert!(kept_out.contains(deadline), "{kept_out:?}");
    for path in ["record_audit_archive", "release_audit_events"] {
        assert!(kept_out.contains(path), "{path}: {kept_out:?}");
    }
}

#[test]
fn every_command_is_sent_beside_release_0_3_and_then_rolled_back() {
    let old = release::RELEASE_0_3.binary();
    let kept_out = send_every_command_and_roll_back(old);
    for path in ["revoke_join_token", "create_join_token.token.non_voter"] {
        assert!(kept_out.contains(path), "{path}: {kept_out:?}");
    }
    assert!(!kept_out.contains("change_policy"), "{kept_out:?}");
}

#[test]
fn every_command_is_sent_beside_release_0_2_and_then_rolled_back() {
    let old = release::RELEASE_0_2.binary();
    let kept_out = send_every_command_and_roll_back(old);
    for path in ["change_policy", "put_federation", "issue_batch.intents.pod"] {
        assert!(kept_out.contains(path), "{path}: {kept_out:?}");
    }
}
