//! Invariants of the command descriptions.

use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{Actor, OpenRequest, RaiseFormat, Refusal};
use mintmark_state::testing::{TestCluster, local_actor, server_actor};
use mintmark_state::{
    FORMAT_FIRST, FORMAT_GUARDS, FORMAT_NEWEST, FORMAT_RELEASE_0_3, command_name, encode_action,
    every_command, min_format,
};

fn request_for(action: Body) -> Body {
    Body::OpenRequest(OpenRequest {
        action: encode_action(action),
        ..OpenRequest::default()
    })
}

#[test]
fn a_request_needs_the_format_of_its_action() {
    for body in every_command() {
        let (name, own) = (command_name(&body), min_format(&local_actor(), &body));
        assert!((FORMAT_FIRST..=FORMAT_NEWEST).contains(&own), "{name}");
        let requested = min_format(&local_actor(), &request_for(body));
        assert_eq!(requested, own.max(FORMAT_RELEASE_0_3), "{name}");
    }
}

#[test]
fn new_fields_of_the_actor_need_their_format() {
    let body = Body::PruneExpired(Default::default());
    let format = |change: fn(&mut Actor)| {
        let mut actor = local_actor();
        change(&mut actor);
        min_format(&actor, &body)
    };
    assert_eq!(format(|_| {}), FORMAT_FIRST);
    assert_eq!(
        format(|actor| actor.policy_revision = 1),
        FORMAT_RELEASE_0_3
    );
    assert_eq!(
        format(|actor| actor.allowed_action = vec![1]),
        FORMAT_GUARDS
    );
    assert_eq!(format(|actor| actor.source = 1), FORMAT_GUARDS);
    assert_eq!(format(|actor| actor.allow_roles = true), FORMAT_GUARDS);
}

#[test]
fn apply_refuses_new_commands_in_an_older_format() {
    let mut cluster = TestCluster::new();
    let format = FORMAT_GUARDS - 1;
    cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
    let mut commands = every_command();
    commands.retain(|body| min_format(&local_actor(), body) > format);
    assert!(!commands.is_empty());
    for body in commands {
        cluster.refuse(local_actor(), body, Refusal::Format);
    }
}
