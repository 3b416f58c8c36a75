//! Revoking join tokens.

use mintmark_identity::entry::EntryId;
use mintmark_proto::mintmark::approval::v1::action_request::State as RequestState;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::approval::v1::{AllowOnce, ApprovalRule};
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    AttestNode, ChangeApprovalRule, CreateEntries, CreateJoinToken, OpenRequest, RaiseFormat,
    Refusal, RevokeJoinToken,
};
use mintmark_proto::mintmark::state::v1::{Entry, JoinToken, Role};
use mintmark_state::testing::*;
use mintmark_state::{FORMAT_GUARDS, encode_action, pending_agent_id};

fn create(cluster: &mut TestCluster, text: &str, alias: &str, alias_entry: Option<Entry>) {
    let token = Some(JoinToken {
        token_sha256: sha256_of_text(text),
        expires_at_ms: cluster.now + HOUR,
        alias_spiffe_id: match alias {
            "" => String::new(),
            path => spiffe_id_text(path),
        },
        ..JoinToken::default()
    });
    let body = Body::CreateJoinToken(CreateJoinToken { token, alias_entry });
    cluster.accept(local_actor(), body);
}

fn revoke(text: &str) -> Body {
    let token_sha256 = sha256_of_text(text);
    Body::RevokeJoinToken(RevokeJoinToken { token_sha256 })
}

fn join(cluster: &TestCluster, text: &str) -> Body {
    Body::AttestNode(AttestNode {
        join_token_sha256: sha256_of_text(text),
        ..cluster.attest(&token_agent(text), &[], "key")
    })
}

fn sign_in(cluster: &mut TestCluster, operator: u8, role: Role, scope: &str) {
    let who = format!("group:{operator}");
    let granted = put_grant(grant(operator, &[&who], role, scope));
    cluster.accept(local_actor(), granted);
    let sign_in = cluster.sign_in(operator, &[&who]);
    cluster.accept(unidentified_actor(), sign_in);
}

#[test]
fn a_revoked_token_admits_nobody_and_loses_only_its_own_alias() {
    let mut cluster = TestCluster::with_governance();
    let agent = token_agent("t");
    let own = format!("spiffe_id:{}", spiffe_id_text(&agent));
    let alias = entry("alias", "/spire/server", "/node/a", &[&own]);
    create(&mut cluster, "t", "", Some(alias));
    create(&mut cluster, "other", "/node/b", None);
    cluster.create(entry("web", &agent, "/web", &["unix:uid:1"]));

    let applied = cluster.accept(local_actor(), revoke("t"));
    assert_eq!(leaves(&applied)[0].action, "token.revoke");
    let has = |id| cluster.state.entry(&EntryId::parse(id).unwrap()).is_some();
    assert_eq!((has("alias"), has("web")), (false, true));
    let (revoked, other) = (join(&cluster, "t"), join(&cluster, "other"));
    cluster.refuse(unidentified_actor(), revoked, Refusal::TokenUnknown);
    cluster.accept(unidentified_actor(), other);
    cluster.refuse(local_actor(), revoke("t"), Refusal::NotFound);
}

#[test]
fn revoking_a_used_token_says_how_to_lock_its_agent_out() {
    let mut cluster = TestCluster::with_governance();
    create(&mut cluster, "t", "", None);
    let joining = join(&cluster, "t");
    cluster.accept(unidentified_actor(), joining);
    let refused = cluster.refuse(local_actor(), revoke("t"), Refusal::Conflict);
    let ban = format!("mintmark agent ban {}", spiffe_id_text(&token_agent("t")));
    assert!(refused.detail.contains(&ban), "{}", refused.detail);
}

#[test]
fn a_tenant_revokes_only_tokens_in_its_scope_and_nobody_needs_an_approval() {
    let mut cluster = TestCluster::with_governance();
    sign_in(&mut cluster, 1, Role::Tenant, "/acme");
    sign_in(&mut cluster, 2, Role::Developer, "/acme");
    sign_in(&mut cluster, 3, Role::Security, "/");
    turn_approvals_on(&mut cluster);
    create(&mut cluster, "own", "/acme/node", None);
    cluster.refuse(operator_actor(2), revoke("own"), Refusal::OutOfRole);
    cluster.accept(operator_actor(1), revoke("own"));
    for alias in ["/other/node", "/spire/server", ""] {
        create(&mut cluster, "t", alias, None);
        cluster.refuse(operator_actor(1), revoke("t"), Refusal::NotFound);
        cluster.accept(operator_actor(3), revoke("t"));
    }
}

fn turn_approvals_on(cluster: &mut TestCluster) {
    let rule = Some(ApprovalRule {
        approvals: 1,
        ..ApprovalRule::default()
    });
    let page = String::new();
    let body = Body::ChangeApprovalRule(ChangeApprovalRule { rule, page });
    cluster.accept(local_actor(), body);
}

#[test]
fn a_revocation_voids_the_requests_that_concern_the_token() {
    let mut cluster = TestCluster::with_governance();
    sign_in(&mut cluster, 1, Role::Admin, "/");
    turn_approvals_on(&mut cluster);
    create(&mut cluster, "t", "", None);
    let admin_entry = |token: &str| {
        let agent = pending_agent_id(&test_spiffe_id(&token_agent(token)));
        let entries = vec![Entry {
            admin: true,
            ..entry(token, agent.path(), "/ops", &["unix:uid:0"])
        }];
        Body::CreateEntries(CreateEntries { entries })
    };
    let same_token = Body::AllowOnce(AllowOnce {
        action: Some(Allowed::JoinNode(
            mintmark_proto::mintmark::approval::v1::JoinNode {
                token_sha256: sha256_of_text("t"),
                alias_spiffe_id: spiffe_id_text("/root"),
                ttl_seconds: 60,
            },
        )),
    });
    cluster.create(Entry {
        admin: true,
        ..entry("root", "/spire/agent/test/a", "/root", &["unix:uid:0"])
    });
    let requests = [
        (1, admin_entry("t"), RequestState::Void),
        (2, same_token, RequestState::Void),
        (3, admin_entry("other"), RequestState::Open),
    ];
    for (id, action, _) in requests.clone() {
        let request = OpenRequest {
            id: id_from_byte(id),
            action: encode_action(action),
            ..OpenRequest::default()
        };
        cluster.accept(operator_actor(1), Body::OpenRequest(request));
    }
    cluster.accept(local_actor(), revoke("t"));
    for (id, _, expected) in requests {
        let id = id_from_byte(id).parse().unwrap();
        assert_eq!(cluster.state.action_request(&id).unwrap().state(), expected);
    }
}

#[test]
fn earlier_formats_refuse_a_revocation() {
    let mut cluster = TestCluster::with_authorities();
    let format = FORMAT_GUARDS - 1;
    cluster.accept(local_actor(), Body::RaiseFormat(RaiseFormat { format }));
    create(&mut cluster, "t", "", None);
    let refusal = cluster.apply(local_actor(), revoke("t")).result.refusal();
    assert_eq!(
        (refusal, cluster.state.join_token_count()),
        (Refusal::Format, 1)
    );
}
