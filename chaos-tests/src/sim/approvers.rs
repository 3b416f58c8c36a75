//! People who ask for critical actions and roles, approve them, and are suspended, at random, in runs with people.
//!
//! Their requests do not affect agents or workloads. They are assumed to be authenticated: their
//! commands reach the log through any running server, as the API would send them.
//!
//! The invariant is in `crate::invariant::critical_actions_are_approved`.

use std::time::Duration;

use mintmark_consensus::Consensus;
use mintmark_governance::approval::sign_approval;
use mintmark_identity::key_manager::{KeyAlgorithm, SigningKey, spki_sha256};
use mintmark_proto::mintmark::approval::v1::action_request::State as RequestState;
use mintmark_proto::mintmark::approval::v1::{ActionRequest, ApprovalRule};
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    Actor, ApproveAction, ChangeApprovalRule, DenyAction, OpenRequest, PutOperator,
};
use mintmark_proto::mintmark::state::v1::{Operator, Role};
use mintmark_state::testing::{
    grant, id_from_byte, local_actor, put_grant, selectors, set_suspended, unidentified_actor,
};
use mintmark_state::{State, encode_action};
use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use rand::{Rng as _, SeedableRng as _};

use super::plan::RunParameters;
use super::server::TRUST_DOMAIN;
use super::world::SharedWorld;

/// The bytes that their ids consist of.
pub const APPROVERS: [u8; 4] = [0xa1, 0xa2, 0xa3, 0xa4];
/// The only approver who is not an admin. She approves the requests of others, and can request only
/// a temporary role.
pub const SECURITY_OFFICER: u8 = 0xa4;
/// The grant that makes the others admins.
pub const ADMINS_GRANT: u8 = 0xaf;
/// The grant that gives her the role `security`.
pub const SECURITY_GRANT: u8 = 0xae;
const ADMINS_GROUP: &str = "oidc:group:approvers";
const SECURITY_GROUP: &str = "oidc:group:security";
/// Between two actions of one server's people.
const GAP_MS: std::ops::Range<u64> = 100..600;
/// How much they do in one life of a server: the run has to come to rest.
const ACTIONS_MAX: u32 = 120;
/// The duration of a requested role.
const ROLE_MS: i64 = 3_600_000;

/// The SPIFFE ID of one of them.
pub fn approver_id(who: u8) -> String {
    format!(
        "spiffe://{TRUST_DOMAIN}/mintmark/operator/{}",
        id_from_byte(who)
    )
}

/// Whether an audit event records an action executed through a request, rather than the request
/// itself.
pub fn is_approved_action(leaf: &Leaf) -> bool {
    let approval = leaf.approval.as_ref();
    leaf.decision == "accepted"
        && !leaf.action.starts_with("request.")
        && approval.is_some_and(|change| !change.request.is_empty())
}

/// Their keys, for the whole run.
pub fn make_keys() -> Vec<(u8, SigningKey)> {
    let key = || SigningKey::generate(KeyAlgorithm::EcP256).expect("a key can be made");
    APPROVERS.map(|who| (who, key())).into()
}

/// Acts through this server for as long as it runs. Never returns.
pub async fn act_at_random(
    world: SharedWorld,
    name: String,
    consensus: Consensus,
    shape: RunParameters,
) {
    let number: u64 = name.bytes().map(u64::from).sum();
    let life = world.time.elapsed().as_secs();
    let mut draws = SmallRng::seed_from_u64(shape.seed ^ number << 32 ^ life);
    let actions = if shape.people == 0 { 0 } else { ACTIONS_MAX };
    for _ in 0..actions {
        tokio::time::sleep(Duration::from_millis(draws.gen_range(GAP_MS))).await;
        if shape.history.is_some() && consensus.read(|state| state.approval_rule().is_some()) {
            world
                .wait_for(|inner| inner.are_approvers_busy.then_some(()))
                .await;
        }
        let is_governed = |state: &State| state.governance_enabled_at().is_some();
        if consensus.read(is_governed) {
            let (actor, body) = next_command(&world, &consensus, &mut draws);
            // The outcome is read from the audit log.
            let _ = consensus.propose(body, actor, None).await;
        }
    }
    std::future::pending().await
}

fn next_command(world: &SharedWorld, consensus: &Consensus, draws: &mut SmallRng) -> (Actor, Body) {
    let inner = world.lock();
    let (who, key) = inner.approver_keys.choose(draws).expect("there are people");
    let actor = Actor::operator(approver_id(*who), Some(&spki_sha256(key.spki_der())));
    consensus.read(|state| {
        if state.approval_rule().is_none() {
            return (local_actor(), next_setup_command(state));
        }
        let requests = state.action_requests();
        let open = requests.filter(|one| one.state() == RequestState::Open);
        let open: Vec<&ActionRequest> = open.collect();
        let any = *APPROVERS.choose(draws).expect("there are people");
        match (draws.gen_range(0..20), open.choose(draws)) {
            (0..=7, Some(request)) => {
                let signature = sign_approval(key, &state.action_sha256(request));
                let approve = ApproveAction {
                    id: request.id.clone(),
                    public_key: key.spki_der().to_vec(),
                    signature: signature.expect("the key signs"),
                    assertion: None,
                };
                (actor, Body::ApproveAction(approve))
            }
            (8, Some(request)) => {
                let id = request.id.clone();
                (actor, Body::DenyAction(DenyAction { id }))
            }
            (9, _) => (actor, set_suspended(any, true)),
            (10..=11, _) => (local_actor(), set_suspended(any, false)),
            (12..=13, _) => {
                let now_ms = state.last_command_time().unix_millis();
                (unidentified_actor(), sign_in(*who, key, now_ms))
            }
            // This action is not allowed without approval.
            (14, _) => (actor, critical_action(any, state, draws)),
            _ => {
                let action = critical_action(*who, state, draws);
                (actor, open_request(action, draws))
            }
        }
    })
}

/// All approvers get a role before approvals are enabled.
fn next_setup_command(state: &State) -> Body {
    let grants = [
        grant(ADMINS_GRANT, &[ADMINS_GROUP], Role::Admin, "/"),
        grant(SECURITY_GRANT, &[SECURITY_GROUP], Role::Security, "/"),
    ];
    let mut grants = grants.into_iter();
    let missing = grants.find(|one| state.grant(&one.id.parse().unwrap()).is_none());
    missing.map_or_else(|| change_rule(1), put_grant)
}

/// Builds the sign-in command for a session with this key.
pub fn sign_in(who: u8, key: &SigningKey, now_ms: i64) -> Body {
    let group = match who {
        SECURITY_OFFICER => SECURITY_GROUP,
        _ => ADMINS_GROUP,
    };
    let operator = Some(Operator {
        id: id_from_byte(who),
        selectors: selectors(&[group, &format!("oidc:sub:{who}")]),
        suspended: false,
        signed_in_at_ms: now_ms,
        session_until_ms: now_ms + 12 * ROLE_MS,
        key_sha256: spki_sha256(key.spki_der()).to_vec(),
    });
    Body::PutOperator(PutOperator { operator })
}

fn critical_action(who: u8, state: &State, draws: &mut SmallRng) -> Body {
    match draws.gen_range(0..6) {
        0 => change_rule(draws.gen_range(1..=2)),
        1..=2 => set_suspended(*APPROVERS.choose(draws).expect("there are people"), false),
        _ => {
            let own = format!("spiffe:id:{}", approver_id(who));
            let role = match who {
                SECURITY_OFFICER => [Role::Admin, Role::Auditor],
                _ => [Role::Security, Role::Auditor],
            };
            let role = *role.choose(draws).expect("there are roles");
            let id: [u8; 16] = draws.r#gen();
            let mut grant = grant(0, &[&own], role, "/");
            grant.id = hex::encode(id);
            grant.until_ms = state.last_command_time().unix_millis() + ROLE_MS;
            put_grant(grant)
        }
    }
}

fn open_request(action: Body, draws: &mut SmallRng) -> Body {
    let id: [u8; 16] = draws.r#gen();
    Body::OpenRequest(OpenRequest {
        id: hex::encode(id),
        action: encode_action(action),
        reason: String::new(),
        emergency: false,
    })
}

fn change_rule(approvals: u32) -> Body {
    let rule = Some(ApprovalRule {
        approvals,
        ..ApprovalRule::default()
    });
    Body::ChangeApprovalRule(ChangeApprovalRule {
        rule,
        ..ChangeApprovalRule::default()
    })
}
