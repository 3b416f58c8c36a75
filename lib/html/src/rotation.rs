//! The lifetimes of the cluster's authorities, and their next rotation.
//!
//! Each kind of authority has its own time axis, because JWT keys may be valid for months while X.509 authorities are
//! valid for a day. Future times are lower bounds, since activation also waits for agents and federation partners.

use maud::{Markup, html};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::rotation::{activation_allowed_at, successor_preparation_time};
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, AuthorityState};
use mintmark_records::authority::{
    authority_kind_name, authority_validity, import_due_at, is_private_key_needed,
};

use crate::chart::percent;
use crate::components::{Tone, badge};
use crate::relative_time::format_relative_time;
use crate::table::{Cell, Table};

const KINDS: [(AuthorityKind, &str); 3] = [
    (AuthorityKind::X509, "X.509"),
    (AuthorityKind::Jwt, "JWT"),
    (AuthorityKind::Wit, "WIT"),
];
/// The CSS class and the name of each phase of an authority's lifetime.
const PHASES: [(&str, &str); 3] = [
    ("standby", "Published"),
    ("signing", "Signing"),
    ("trusted", "Verification only"),
];

#[must_use]
pub fn rotation_timeline(authorities: &[Authority], now: Timestamp) -> Markup {
    let mut current: Vec<_> = authorities
        .iter()
        .filter(|one| is_private_key_needed(one))
        .collect();
    current.sort_by_key(|one| one.not_before_ms);
    html! {
        @if current.is_empty() {
            p.none { "No authority is active yet." }
        } @else {
            div.timeline {
                @for (kind, name) in KINDS {
                    @let group = current.iter().copied().filter(|one| one.kind() == kind).collect::<Vec<_>>();
                    @if !group.is_empty() { (render_kind(name, &group, now)) }
                }
                ul.legend {
                    @for (class, name) in PHASES { li class=(class) { (name) } }
                    li.now { "Now" }
                }
            }
        }
    }
}

fn render_kind(name: &str, group: &[&Authority], now: Timestamp) -> Markup {
    let lives: Vec<_> = group
        .iter()
        .map(|one| phase_boundaries(one, group, now))
        .collect();
    let start = lives.iter().map(|life| life[0]).fold(now, Timestamp::min);
    let end = lives.iter().map(|life| life[3]).fold(now, Timestamp::max);
    let share =
        |from, to: Timestamp| percent(to.since(from).as_secs_f64(), end.since(start).as_secs_f64());
    html! {
        div {
            div.between { h3 { (name) } span { (next_step(group, now)) } }
            @for (authority, life) in group.iter().zip(&lives) {
                @let (state, tone) = state_of(authority, now);
                div.between.authority { code title=(authority.id) { (short_name(authority)) } (badge(state, tone)) }
                svg role="img" aria-label={ "Expires " (format_relative_time(life[3], now)) } {
                    @for ((class, phase), span) in PHASES.iter().zip(life.windows(2)) {
                        rect class=(class) x=(share(start, span[0])) width=(share(span[0], span[1])) y="4" height="10" {
                            title { (phase) ": " (span[0].floor_to_second()) " to " (span[1].floor_to_second()) }
                        }
                    }
                    line x1=(share(start, now)) x2=(share(start, now)) y1="0" y2="18" {}
                }
            }
            div.between { small { "Created " (format_relative_time(start, now)) } small { "Expires " (format_relative_time(end, now)) } }
        }
    }
}

/// Returns the times at which an authority is prepared, starts signing, stops signing and expires.
fn phase_boundaries(authority: &Authority, group: &[&Authority], now: Timestamp) -> [Timestamp; 4] {
    let at = Timestamp::from_unix_millis;
    let validity = authority_validity(authority);
    let handover = |one: &Authority| match one.offline {
        true => import_due_at(one).max(now),
        false => activation_allowed_at(authority_validity(one)).max(now),
    };
    let activated = at(authority.activated_at_ms);
    let (from, until) = match authority.state() {
        AuthorityState::Active => (activated, handover(authority)),
        AuthorityState::Old => {
            let activations = group.iter().map(|one| at(one.activated_at_ms));
            let replaced = activations.filter(|other| *other > activated).min();
            (
                activated,
                replaced
                    .filter(|_| authority.activated_at_ms != 0)
                    .unwrap_or(activated),
            )
        }
        // These never sign.
        _ if authority.foreign || authority.tainted => (activated, activated),
        _ => (active(group).map_or(now, handover), handover(authority)),
    };
    let start = at(authority.prepared_at_ms)
        .max(validity.not_before)
        .min(validity.not_after);
    let from = from.clamp(start, validity.not_after);
    [
        start,
        from,
        until.clamp(from, validity.not_after),
        validity.not_after,
    ]
}

fn active<'a>(group: &[&'a Authority]) -> Option<&'a Authority> {
    group
        .iter()
        .copied()
        .find(|one| one.state() == AuthorityState::Active)
}

fn next_step(group: &[&Authority], now: Timestamp) -> String {
    let Some(active) = active(group) else {
        return "No active authority".to_owned();
    };
    let validity = authority_validity(active);
    let has_successor = group
        .iter()
        .any(|one| matches!(state_of(one, now).0, "prepared" | "published"));
    let (step, at) = match (has_successor, active.offline) {
        (true, _) => ("Rotation", activation_allowed_at(validity)),
        (false, true) => ("Import from the offline CA", import_due_at(active)),
        (false, false) => ("Successor", successor_preparation_time(validity)),
    };
    match at > now {
        true => format!("{step} due {}", format_relative_time(at, now)),
        false => format!("{step} due now"),
    }
}

fn state_of(authority: &Authority, now: Timestamp) -> (&'static str, Tone) {
    match authority.state() {
        AuthorityState::Revoked => ("revoked", Tone::Bad),
        AuthorityState::Retired => ("retired", Tone::Neutral),
        _ if authority.tainted => ("tainted", Tone::Bad),
        _ if authority.foreign => ("foreign", Tone::Neutral),
        AuthorityState::Active if authority_validity(authority).not_after <= now => {
            ("expired", Tone::Bad)
        }
        AuthorityState::Active => ("active", Tone::Good),
        AuthorityState::Old => ("old", Tone::Neutral),
        AuthorityState::Published => ("published", Tone::Neutral),
        _ => ("prepared", Tone::Neutral),
    }
}

fn short_name(authority: &Authority) -> String {
    format!(
        "{} {:.16}",
        authority_kind_name(authority.kind()),
        authority.id
    )
}

/// Lists authorities with their full IDs.
#[must_use]
pub fn authority_table(authorities: &[Authority], now: Timestamp) -> Table {
    let row = |authority: &Authority| {
        let (state, tone) = state_of(authority, now);
        vec![
            Cell::code(&authority.id),
            authority_kind_name(authority.kind()).into(),
            Cell::badge(state, tone),
            Cell::optional_time(authority.activated_at_ms),
            Cell::optional_time(authority.not_after_ms),
        ]
    };
    Table {
        heading: "Authorities",
        columns: vec!["ID", "Kind", "State", "Activated", "Expires"],
        rows: authorities.iter().map(row).collect(),
        empty_message: "No authority is active yet.",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: i64 = 3_600_000;

    fn authority(state: AuthorityState, prepared: i64, activated: i64) -> Authority {
        Authority {
            kind: AuthorityKind::X509.into(),
            state: state.into(),
            not_before_ms: prepared * HOUR_MS,
            not_after_ms: (prepared + 24) * HOUR_MS,
            prepared_at_ms: prepared * HOUR_MS,
            activated_at_ms: activated * HOUR_MS,
            ..Authority::default()
        }
    }

    #[test]
    fn each_authority_signs_until_its_successor_takes_over() {
        let old = authority(AuthorityState::Old, 1, 1);
        let active = authority(AuthorityState::Active, 13, 19);
        let next = authority(AuthorityState::Published, 25, 0);
        let group = [&old, &active, &next];
        let now = Timestamp::from_unix_millis(26 * HOUR_MS);
        let hours = |one| phase_boundaries(one, &group, now).map(|at| at.unix_millis() / HOUR_MS);
        assert_eq!(
            group.map(hours),
            [[1, 1, 19, 25], [13, 19, 31, 37], [25, 31, 43, 49]]
        );
        assert!(next_step(&group, now).starts_with("Rotation due in 5 h"));
        assert_eq!(next_step(&[&old], now), "No active authority");
    }

    #[test]
    fn an_offline_authority_is_not_shown_as_rotating_automatically() {
        let offline = Authority {
            offline: true,
            ..authority(AuthorityState::Active, 1, 1)
        };
        let timeline = rotation_timeline(&[offline], Timestamp::from_unix_millis(2 * HOUR_MS));
        assert!(
            timeline.0.contains("Import from the offline CA due in"),
            "{}",
            timeline.0
        );
    }
}
