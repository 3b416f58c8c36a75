//! Tests that exactly the commands that require a review have a text for approvers.

use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::approval::v1::{MintSvid, NewAuthenticator};
use mintmark_proto::mintmark::exchange::v1::TokenIssuer;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::control_replacement::Order;
use mintmark_proto::mintmark::raft::v1::{Command, PutGrant};
use mintmark_proto::mintmark::state::v1::{Role, Settings};
use prost::Message as _;

use crate::core::command::reviewed;
use crate::{decode_action, describe_action, encode_action, every_command};

#[test]
fn every_critical_command_can_be_explained() {
    let filled = |body: Body| match body {
        Body::ChangeSettings(mut body) => {
            body.settings = Some(Settings::default());
            Body::ChangeSettings(body)
        }
        Body::PutTokenIssuer(mut body) => {
            body.issuer = Some(TokenIssuer::default());
            Body::PutTokenIssuer(body)
        }
        Body::ConnectKubernetesCluster(mut body) => {
            body.cluster = Some(Default::default());
            Body::ConnectKubernetesCluster(body)
        }
        Body::AddAuthenticator(mut body) => {
            body.authenticator = Some(NewAuthenticator::default());
            Body::AddAuthenticator(body)
        }
        Body::ControlReplacement(mut body) => {
            body.order = Order::Abort.into();
            Body::ControlReplacement(body)
        }
        Body::AllowOnce(mut body) => {
            body.action = Some(Allowed::Mint(MintSvid::default()));
            Body::AllowOnce(body)
        }
        Body::PutGrant(_) => Body::PutGrant(PutGrant {
            grant: Some(crate::testing::grant(
                1,
                &["oidc:group:a"],
                Role::Admin,
                "/",
            )),
        }),
        Body::ChangeSecretAccess(mut body) => {
            body.allow = true;
            Body::ChangeSecretAccess(body)
        }
        body => body,
    };
    // These are either part of an `AllowOnce` action, or authorized by another action that has a description.
    let is_part = |body: &Body| {
        matches!(
            body,
            Body::BeginEpoch(_)
                | Body::NoteBackup(_)
                | Body::PrepareAuthority(_)
                | Body::CreateJoinToken(_)
                | Body::CreateApiKey(_)
                | Body::RotateApiKey(_)
                | Body::IssueBatch(_)
                | Body::OpenRequest(_)
        )
    };
    let mut explained = 0;
    for body in every_command()
        .into_iter()
        .filter(|body| !is_part(body))
        .map(filled)
    {
        let is_critical = reviewed(&body).is_some();
        let words = describe_action(&encode_action(body.clone()));
        assert_eq!(words.is_some(), is_critical, "{body:?}");
        explained += usize::from(is_critical);
    }
    assert!(explained > 10, "{explained}");
}

#[test]
fn bytes_that_are_more_than_a_command_have_no_words() {
    let mut command = Command {
        body: decode_action(&encode_action(Body::TaintAuthority(Default::default()))),
        ..Command::default()
    };
    assert!(describe_action(&command.encode_to_vec()).is_some());
    command.time_ms = 1;
    assert!(describe_action(&command.encode_to_vec()).is_none());
    assert!(describe_action(b"nonsense").is_none());
}
