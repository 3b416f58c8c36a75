//! The `WhoAmI` RPC.

use mintmark_access::{Caller, CallerIdentity, CallerRole};
use mintmark_governance::permitted_scopes::ScopedRoles;
use mintmark_proto::mintmark::signin::v1 as wire;
use mintmark_signer::OperatorNames;

use crate::request::RequestGuard;

/// Describes the caller's identity and roles.
pub fn describe_caller(
    guard: &RequestGuard,
    names: &OperatorNames,
    caller: &Caller,
) -> wire::WhoAmIResponse {
    let (id, scoped_roles) = match caller.identity() {
        CallerIdentity::Local => {
            return wire::WhoAmIResponse {
                caller: "local".to_owned(),
                roles: vec!["everything, by the private socket".to_owned()],
                ..wire::WhoAmIResponse::default()
            };
        }
        CallerIdentity::Anonymous
        | CallerIdentity::ExpiredSvid(_)
        | CallerIdentity::ClassicalSvid { .. }
        | CallerIdentity::UntrustedSvid(_) => {
            return wire::WhoAmIResponse::default();
        }
        CallerIdentity::Svid {
            id, scoped_roles, ..
        } => (id, scoped_roles),
    };
    let is_marked = caller.roles().contains(&CallerRole::Admin);
    let scoped_roles = scoped_roles.iter().flatten().flat_map(ScopedRoles::iter);
    let roles = scoped_roles.map(|power| {
        if power.scope.is_whole_trust_domain() {
            power.role.to_string()
        } else {
            format!("{} {}", power.role, power.scope)
        }
    });
    let mut answer = guard.consensus.read(|state| {
        let operator = id.operator().and_then(|id| state.operator(&id));
        wire::WhoAmIResponse {
            caller: id.to_string(),
            roles: roles.collect(),
            selectors: operator.map_or_else(Vec::new, |one| {
                one.selectors.iter().map(ToString::to_string).collect()
            }),
            session_until_ms: operator.map_or(0, |one| one.session_until.unix_millis()),
            name: String::new(),
        }
    });
    if is_marked {
        let mark = "everything but what stays local, by an entry marked admin";
        answer.roles.insert(0, mark.to_owned());
    }
    if let Some(operator) = id.operator() {
        answer.name = names.get(&operator).unwrap_or_default();
    }
    answer
}
