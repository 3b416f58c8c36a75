//! Changes each field of each action that can be requested, and checks that approvers and auditors can tell.
//!
//! The fields come from the protobuf descriptors, so a new command or field is tested without being listed here.

use std::collections::BTreeMap;

use mintmark_proto::descriptors::MINTMARK;
use mintmark_proto::mintmark::raft::v1::Command;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_state::testing::{TestCluster, operator_actor};
use mintmark_state::{describe_action, encode_action};
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};

/// Fields that cannot affect the outcome, by the end of their path.
const WITHOUT_EFFECT: &[&str] = &[
    // `apply()` assigns these itself.
    "entries.revision",
    "entry.revision",
    ".created_at_seconds",
    "grant.created_at_ms",
    "settings.revision",
    // A stale revision can only make the command fail.
    ".expected_revision",
    // This proves possession of the key, which is shown.
    "authenticator.assertion",
    // `apply()` stores none of these for another server's authority.
    "authorities.state",
    "authorities.tainted",
    "authorities.hybrid",
    "authorities.post_quantum_certificate",
    "authorities.vault_record",
    "authorities.prepared_at_ms",
    "authorities.published_at_ms",
    "authorities.activated_at_ms",
    "authorities.published_sequence",
    "authorities.last_svid_not_after_ms",
    "authorities.cold_start",
    "authorities.proven_by",
    "authorities.upstream_chain",
    "authorities.tainted_sequence",
    "authorities.tainted_at_ms",
    "authorities.taint_spread_seconds",
    "authorities.last_pod_svid_not_after_ms",
    "authorities.foreign",
    "authorities.offline",
    "authorities.proxy_svid_ttl_seconds",
];

/// Fields that a command's changes omit, by the end of their path.
const NOT_IN_CHANGES: &[&str] = &[
    // Conditions can only make the command fail.
    "put_federation.condition",
    "put_token_issuer.replace",
    // The audit event has these elsewhere.
    "control_replacement.order",
    "mint.spki_sha256",
    "mint.audience_sha256",
    // The grant must exist, which `changes` in the state's tests covers.
    "confirm_grant.id",
    "confirm_grant.review_by_ms",
];

struct Schema(BTreeMap<String, DescriptorProto>);

impl Schema {
    fn load() -> Self {
        let mut messages = BTreeMap::new();
        for file in FileDescriptorSet::decode(MINTMARK).unwrap().file {
            let scope = format!(".{}", file.package());
            let top = file.message_type.into_iter();
            let mut pending: Vec<_> = top.map(|one| (scope.clone(), one)).collect();
            while let Some((scope, message)) = pending.pop() {
                let name = format!("{scope}.{}", message.name());
                let nested = message.nested_type.iter();
                pending.extend(nested.map(|one| (name.clone(), one.clone())));
                messages.insert(name, message);
            }
        }
        Self(messages)
    }

    fn fields(&self, message: &str) -> &[FieldDescriptorProto] {
        &self.0[message].field
    }

    /// Lists the edits to a field and to those inside it. A path that ends in `+` repeats the field.
    fn edits(&self, field: &FieldDescriptorProto, parent: &str) -> Vec<String> {
        let path = format!("{parent}.{}", field.name());
        if WITHOUT_EFFECT.iter().any(|end| path.ends_with(end)) {
            return Vec::new();
        }
        let mut edits = match field.r#type() {
            Type::Message => {
                let inner = self.fields(field.type_name()).iter();
                inner.flat_map(|one| self.edits(one, &path)).collect()
            }
            _ => vec![path.clone()],
        };
        edits.extend((field.label() == Label::Repeated).then(|| format!("{path}+")));
        edits
    }

    /// Encodes a field with everything inside it set, and with one edit.
    fn encode(&self, field: &FieldDescriptorProto, parent: &str, edit: &str) -> Vec<u8> {
        let path = format!("{parent}.{}", field.name());
        let mut bytes = self.encode_once(field, &path, edit);
        if edit == format!("{path}+") {
            let other = match field.r#type() {
                Type::Message => self.edits(field, parent).remove(0),
                _ => path.clone(),
            };
            bytes.extend(self.encode_once(field, &path, &other));
        }
        bytes
    }

    fn encode_once(&self, field: &FieldDescriptorProto, path: &str, edit: &str) -> Vec<u8> {
        let (number, is_edited) = (field.number().try_into().unwrap(), path == edit);
        let content = match field.r#type() {
            Type::Message => {
                let inner = self.fields(field.type_name()).iter();
                inner.flat_map(|one| self.encode(one, path, edit)).collect()
            }
            Type::String | Type::Bytes => sample_text(path, is_edited).into_bytes(),
            kind => {
                let value = match kind {
                    // Lifting a suspension and allowing access are what needs approval.
                    Type::Bool => u64::from(is_edited != path.ends_with(".allow")),
                    Type::Int64 | Type::Uint64 => 86_400 << u8::from(is_edited),
                    _ => 1 + u64::from(is_edited),
                };
                let mut bytes = Vec::new();
                encode_key(number, WireType::Varint, &mut bytes);
                encode_varint(value, &mut bytes);
                return bytes;
            }
        };
        delimited(number, &content)
    }
}

fn delimited(number: u32, content: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_key(number, WireType::LengthDelimited, &mut bytes);
    encode_varint(content.len() as u64, &mut bytes);
    bytes.extend(content);
    bytes
}

fn sample_text(path: &str, is_edited: bool) -> String {
    let letter = if is_edited { "b" } else { "a" };
    match path.rsplit('.').next().unwrap() {
        "id" => letter.repeat(32),
        "scope" => format!("/{letter}"),
        _ => letter.to_owned(),
    }
}

/// Calls `check` with each requestable action, the path of an edit, and the edited action.
fn for_each_edit(mut check: impl FnMut(&Body, &str, &Body)) {
    let schema = Schema::load();
    let mut roots = Vec::new();
    for field in schema.fields(".mintmark.raft.v1.Command") {
        match field.name() {
            _ if field.oneof_index.is_none() => {}
            "allow_once" => {
                let actions = schema.fields(field.type_name()).iter();
                roots.extend(actions.map(|action| (Some(field.number()), action)));
            }
            _ => roots.push((None, field)),
        }
    }
    let mut requestable = 0;
    for (outer, field) in roots {
        let build = |edit: &str| {
            let mut bytes = schema.encode(field, "", edit);
            if let Some(number) = outer {
                bytes = delimited(number.try_into().unwrap(), &bytes);
            }
            Command::decode(&*bytes).unwrap().body.unwrap()
        };
        let original = build("");
        if text(&original).is_some() {
            requestable += 1;
            for edit in schema.edits(field, "") {
                check(&original, &edit, &build(&edit));
            }
        }
    }
    assert!(requestable >= 28, "only {requestable} actions have a text");
}

fn text(action: &Body) -> Option<Vec<String>> {
    describe_action(&encode_action(action.clone()))
}

#[test]
fn every_field_of_every_action_changes_the_text_for_approvers() {
    let mut hidden = Vec::new();
    for_each_edit(|original, edit, edited| {
        assert_ne!(original, edited, "{edit}");
        let is_withdrawal = edit.ends_with(".suspended") || edit.ends_with(".allow");
        assert!(text(edited).is_some() || is_withdrawal, "{edit}");
        if text(original) == text(edited) {
            hidden.push(edit.to_owned());
        }
    });
    assert_eq!(hidden, [""; 0]);
}

#[test]
fn every_field_of_every_action_changes_what_policies_and_auditors_get() {
    let cluster = TestCluster::with_governance();
    let changes = |action: &Body| cluster.state.changes_of(&operator_actor(1), action);
    let mut hidden = Vec::new();
    for_each_edit(|original, edit, edited| {
        let is_exempt = NOT_IN_CHANGES.iter().any(|end| edit.ends_with(end));
        if !is_exempt && changes(original) == changes(edited) {
            hidden.push(edit.to_owned());
        }
    });
    assert_eq!(hidden, [""; 0]);
}
