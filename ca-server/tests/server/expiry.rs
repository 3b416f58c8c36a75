//! Expiry warnings that need a clock that a test can advance.

use std::time::Duration;

use mintmark_proto::mintmark::governance::v1::EnableRequest;
use mintmark_proto::mintmark::governance::v1::governance_client::GovernanceClient;
use mintmark_proto::mintmark::signin::v1::sign_in_client::SignInClient;
use mintmark_proto::mintmark::signin::v1::{CreateKeyRequest, RotateKeyRequest};
use mintmark_proto::mintmark::state::v1::Role;
use mintmark_state::testing::grant;

use crate::harness::{Home, admin, eventually, stop};

#[tokio::test(flavor = "multi_thread")]
async fn an_api_key_is_reported_before_it_expires_until_it_is_rotated() {
    let mut home = Home::new();
    let server = home.ready().await;
    let first = Some(grant(1, &["group:admins"], Role::Admin, "/"));
    let mut governance = GovernanceClient::new(admin(&server));
    governance.enable(EnableRequest { first }).await.unwrap();
    let mut client = SignInClient::new(admin(&server));
    let life_seconds = 1_000;
    let creation = CreateKeyRequest {
        label: "tool".to_owned(),
        life_seconds,
    };
    let id = client.create_key(creation).await.unwrap().into_inner().id;
    let is_reported = || {
        let health = server.consensus().member_health().own_health();
        health
            .troubles
            .iter()
            .any(|one| one.id == "expiry" && one.what.contains(&id))
    };
    home.advance(&server, Duration::from_secs(901)).await;
    eventually("the key is reported", || async { is_reported() }).await;
    let rotation = RotateKeyRequest {
        id: id.clone(),
        life_seconds,
        overlap_seconds: 60,
    };
    client.rotate_key(rotation).await.unwrap();
    eventually("the warning ends", || async { !is_reported() }).await;
    stop(server).await;
}
