//! The cluster's servers and their health.

use mintmark_proto::issuance::{IssuanceBlocker, blockers_of};
use mintmark_proto::mintmark::cluster::v1::{Member, Status};

use crate::components::{Tile, Tone};
use crate::table::{Cell, Table};
use crate::text::count;

#[must_use]
pub fn server_table(status: &Status) -> Table {
    let row = |member: &Member| {
        let role = match (member.node_id == status.leader, member.voter) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) if member.non_voter => "non-voter",
            (false, false) => "learner",
        };
        let health = member.health.as_ref().filter(|_| !member.silent);
        vec![
            Cell::from(member.name.as_str()).with_note(&member.api_address),
            member.node_id.to_string().into(),
            state_cell(member, status),
            role.into(),
            health
                .map_or_else(String::new, |health| health.agents.to_string())
                .into(),
        ]
    };
    Table {
        heading: "Servers",
        columns: vec!["Name", "ID", "State", "Role", "Agents"],
        rows: status.members.iter().map(row).collect(),
        empty_message: "",
    }
}

fn state_cell(member: &Member, status: &Status) -> Cell {
    match blockers_of(member, status).pop_first() {
        Some(IssuanceBlocker::Unreachable) => Cell::badge("unreachable", Tone::Bad),
        Some(blocker) => Cell::badge("cannot issue", Tone::Bad).with_note(blocker.description()),
        None if member.leaving => Cell::badge("leaving", Tone::Neutral),
        None => Cell::badge("issuing", Tone::Good),
    }
}

/// Summarizes the cluster's health as reported by the responding server.
#[must_use]
pub fn health_tile(status: &Status) -> Tile {
    let members = &status.members;
    let voters = members.iter().filter(|member| member.voter);
    let has_quorum = voters.clone().filter(|member| !member.silent).count() > voters.count() / 2;
    let is_impaired = |member: &Member| !blockers_of(member, status).is_empty();
    let (health, tone) = if !has_quorum && !members.iter().any(|member| member.issuing) {
        ("No quorum", Tone::Bad)
    } else if status.leader == 0 {
        ("No leader", Tone::Bad)
    } else if members.iter().all(is_impaired) {
        ("Cannot issue", Tone::Bad)
    } else if status.sealed || status.differing_members > 0 || members.iter().any(is_impaired) {
        ("Degraded", Tone::Warn)
    } else {
        ("Healthy", Tone::Good)
    };
    let reachable = members.iter().filter(|member| !member.silent).count();
    let detail = format!(
        "{reachable} of {} reachable",
        count(members.len(), "server")
    );
    Tile::new("Cluster", health, detail).with_tone(tone)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_follows_the_number_of_reachable_voters() {
        let health = |unreachable| {
            let member = |node_id| Member {
                node_id,
                voter: true,
                silent: node_id <= unreachable,
                ..Member::default()
            };
            let status = Status {
                leader: 3,
                members: (1..=3).map(member).collect(),
                ..Status::default()
            };
            health_tile(&status).value
        };
        assert_eq!([0, 1, 2].map(health), ["Healthy", "Degraded", "No quorum"]);
    }
}
