//! Checks whether a server is short of CPU, is overloaded, or has hit a limit within the last minute.

use mintmark_proto::mintmark::cluster::v1::{Member, Status, Trouble};

use crate::finding::{Finding, Severity};

const CONNECTION_LIMIT: &str = "connection-limit";
const CONNECTION_OVERLOAD: &str = "connection-overload";

const RAISE_LIMIT: &str = "if the clients are legitimate, raise the reported setting in the server's configuration (and \
     the open-file limit, LimitNOFILE= in systemd, if that is reported too), then restart one \
     server at a time";

/// Returns the finding for a reported problem, if the problem concerns a limit.
pub fn finding(trouble: &Trouble) -> Option<Finding> {
    let what = trouble.what.as_str();
    let limit = || Finding::new("limits", Severity::Warning, what).fix(RAISE_LIMIT);
    match trouble.id.as_str() {
        CONNECTION_LIMIT => Some(limit().with_reason("rejected agents get no SVIDs from this server")),
        "rate-limit" => Some(limit().with_reason("callers are rate-limited and must wait")),
        "overload" | CONNECTION_OVERLOAD => Some(
            Finding::new("overload", Severity::Warning, what)
                .with_reason("agents retry, and expiring SVIDs are renewed first; the load from a mass enrolment or a CA rotation is temporary")
                .fix("wait, and do not restart the server: its agents would all reconnect. If the load \
                     persists, add a server or more CPU"),
        ),
        "cpu-headroom" => Some(
            Finding::new("cpu-headroom", Severity::Warning, what)
                .with_reason("a CA rotation, a restart or the loss of a server needs as much CPU again as the steady state")
                .fix("unless a rotation or a mass enrolment is running, raise the server's CPU limit or add cores; see \
                     `mintmark help runbooks/overload`"),
        ),
        _ => None,
    }
}

/// Overrides a healthy agent finding while a server is refusing connections, because agents that have never been able
/// to connect are not counted as missing.
pub fn qualify_agents_finding(status: &Status, agents: Finding) -> Finding {
    let is_refusing = |member: &&Member| {
        let mut troubles = member.health.iter().flat_map(|health| &health.troubles);
        !member.silent
            && troubles
                .any(|one| [CONNECTION_LIMIT, CONNECTION_OVERLOAD].contains(&one.id.as_str()))
    };
    match status.members.iter().find(is_refusing) {
        Some(member) if agents.severity == Severity::Ok || status.streaming_agents == 0 => {
            let what = format!(
                "agents may be unable to connect: {} is refusing connections",
                member.name
            );
            Finding::new("agents", Severity::Warning, what)
                .with_reason("agents that have never connected are not counted")
                .fix("see the `limits` or `overload` finding")
        }
        _ => agents,
    }
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::cluster::v1::Health;

    use super::*;

    #[test]
    fn agents_are_not_called_connected_while_a_listener_refuses_connections() {
        for (id, found, agents) in [
            (CONNECTION_LIMIT, Some("limits"), Severity::Warning),
            (CONNECTION_OVERLOAD, Some("overload"), Severity::Warning),
            ("rate-limit", Some("limits"), Severity::Ok),
            ("overload", Some("overload"), Severity::Ok),
            ("cpu-headroom", Some("cpu-headroom"), Severity::Ok),
            ("backup", None, Severity::Ok),
        ] {
            let trouble = Trouble {
                id: id.to_owned(),
                what: String::new(),
            };
            assert_eq!(finding(&trouble).map(|finding| finding.id), found);
            let health = Some(Health {
                troubles: vec![trouble],
                ..Health::default()
            });
            let status = Status {
                members: vec![Member {
                    health,
                    ..Member::default()
                }],
                ..Status::default()
            };
            let connected = Finding::ok("agents", "all agents are connected (1)");
            let qualified = qualify_agents_finding(&status, connected);
            assert_eq!(qualified.severity, agents, "{id}");
        }
    }
}
