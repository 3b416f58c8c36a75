#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    reason = "tests"
)]

use mintmark_identity::{entry::RegistrationEntry, validity::Validity};
use proptest::prelude::*;

use super::*;
use crate::{
    cache::renewal_urgency::TaintSchedule,
    cache::state::{AgentDenial, ServerPosition, ServerUpdate},
    testing::{at_second, cached_svid, entry, put_svid, state},
};

/// Summarizes a plan: `issue a`, `renew a AuthorityTainted`, `drop a Expired`.
fn says(plan: &RotationPlan) -> Vec<String> {
    let say = |action: &RotationAction| match action {
        RotationAction::Issue { entry } => format!("issue {entry}"),
        RotationAction::Renew { entry, why } | RotationAction::RenewInBackground { entry, why } => {
            format!("renew {entry} {why:?}")
        }
        RotationAction::Drop { entry, why } => format!("drop {entry} {why:?}"),
        RotationAction::NotifyStreams => "notify".to_owned(),
    };
    plan.actions.iter().map(say).collect()
}

#[derive(Debug)]
struct Scene {
    state: AgentState,
    requested_entries: BTreeSet<EntryId>,
    progress: IssuanceProgress,
    limit: usize,
}

impl Scene {
    fn new(state: AgentState) -> Self {
        Self {
            state,
            requested_entries: BTreeSet::new(),
            progress: IssuanceProgress::default(),
            limit: 100,
        }
    }

    /// A planner that has seen nothing yet.
    fn planner(&self) -> RotationPlanner {
        let mut planner = RotationPlanner::new(self.limit);
        for id in &self.requested_entries {
            planner.note_use(id.clone(), true);
        }
        planner
    }

    fn plan(&self, now: Timestamp) -> RotationPlan {
        self.plan_with(&mut self.planner(), now)
    }

    fn plan_with(&self, planner: &mut RotationPlanner, now: Timestamp) -> RotationPlan {
        planner.plan(&RotationPlanInputs {
            state: &Arc::new(self.state.clone()),
            progress: &self.progress,
            requests_max: usize::MAX,
            background_max: usize::MAX,
            now,
        })
    }

    /// Applies the parts of the plan that take effect immediately.
    fn perform(&mut self, plan: &RotationPlan, now: Timestamp) {
        for (entry, until) in &plan.uses {
            self.state.set_in_use_until(entry, *until);
        }
        for action in &plan.actions {
            match action {
                RotationAction::Drop { entry, .. } => {
                    self.state.drop_svid(entry);
                }
                RotationAction::NotifyStreams => self.state.entry_expiry_notified_until = now,
                RotationAction::Issue { entry }
                | RotationAction::Renew { entry, .. }
                | RotationAction::RenewInBackground { entry, .. } => {
                    self.progress.in_flight.insert(entry.clone());
                }
            }
        }
    }

    fn wanting(mut self, ids: &[&str]) -> Self {
        self.requested_entries = ids.iter().map(|id| EntryId::parse(*id).unwrap()).collect();
        self
    }
}

fn one(id: &str) -> RegistrationEntry {
    entry(id, &format!("/{id}"), &["unix:uid:1"])
}

/// One entry `a` with an SVID from second 100 to 1100, due at 500.
fn with_svid() -> Scene {
    let mut state = state(vec![one("a")]);
    put_svid(&mut state, cached_svid(&one("a"), 100, 500, 1_100));
    Scene::new(state)
}

#[test]
fn an_svid_is_left_alone_until_it_is_due_renewed_then_and_dropped_at_its_end() {
    let scene = with_svid();
    for (now, said, wake) in [
        (101, vec![], Some(at_second(500))),
        (499, vec![], Some(at_second(500))),
        // The renewal becomes urgent in the last quarter.
        (500, vec!["renew a Due"], Some(at_second(852))),
        (1_100, vec!["renew a Due"], Some(at_second(1_100))),
        (1_101, vec!["drop a Expired", "issue a"], None),
    ] {
        let plan = scene.plan(at_second(now));
        assert_eq!(says(&plan), said, "at {now}");
        let wake_after = plan.wake_at.map(Timestamp::floor_to_second);
        assert_eq!(wake_after, wake, "at {now}");
    }
}

#[test]
fn what_is_under_way_is_not_asked_for_again() {
    let mut scene = with_svid();
    scene
        .progress
        .in_flight
        .insert(EntryId::parse("a").unwrap());
    assert_eq!(says(&scene.plan(at_second(600))), Vec::<String>::new());
}

/// An attempt to renew the SVID of entry `a` that failed.
fn failed_renewal(scene: &Scene, noted: i64, next: i64) -> FailedIssuance {
    let id = EntryId::parse("a").unwrap();
    FailedIssuance {
        failures: 1,
        is_renewal: true,
        failed_at: at_second(noted),
        retry_at: at_second(next),
        problem: String::new(),
        is_temporary: true,
        arrival_number: scene.state.entries.get(&id).unwrap().arrival_number,
    }
}

#[test]
fn a_failed_attempt_bars_the_next_until_its_time_and_only_for_the_same_arrival() {
    let mut scene = with_svid();
    let id = EntryId::parse("a").unwrap();
    let attempt = failed_renewal(&scene, 600, 700);
    scene.progress.attempts.insert(id.clone(), attempt.clone());
    assert_eq!(says(&scene.plan(at_second(699))), Vec::<String>::new());
    assert_eq!(scene.plan(at_second(699)).wake_at, Some(at_second(700)));
    assert_eq!(says(&scene.plan(at_second(700))), ["renew a Due"]);
    let other = FailedIssuance {
        arrival_number: attempt.arrival_number + 1,
        ..attempt
    };
    scene.progress.attempts.insert(id, other);
    assert_eq!(says(&scene.plan(at_second(600))), ["renew a Due"]);
}

#[test]
fn a_renewal_that_failed_bars_nothing_once_the_svid_is_gone() {
    let mut scene = with_svid();
    let id = EntryId::parse("a").unwrap();
    let mut attempt = failed_renewal(&scene, 600, 700);
    scene.progress.attempts.insert(id.clone(), attempt.clone());
    scene.state.drop_svid(&id);
    assert_eq!(says(&scene.plan(at_second(601))), ["issue a"]);
    attempt.is_renewal = false;
    scene.progress.attempts.insert(id, attempt);
    assert_eq!(says(&scene.plan(at_second(601))), Vec::<String>::new());
}

#[test]
fn an_attempt_that_failed_by_a_clock_that_was_ahead_bars_nothing_when_it_is_right() {
    let mut scene = with_svid();
    let id = EntryId::parse("a").unwrap();
    let attempt = failed_renewal(&scene, 4_200, 4_201);
    scene.progress.attempts.insert(id, attempt);
    assert_eq!(says(&scene.plan(at_second(600))), ["renew a Due"]);
}

#[test]
fn what_was_heard_by_a_clock_that_was_ahead_is_overdue_when_it_is_right() {
    let mut scene = with_svid();
    scene.state.tainted_authorities = Arc::new([("authority".to_owned(), at_second(4_200))].into());
    assert_eq!(
        says(&scene.plan(at_second(600))),
        ["renew a AuthorityTainted"]
    );
    let mut scene = with_svid();
    let mut changed = one("a");
    changed.revision = 1;
    changed.dns_names = vec!["a.test".to_owned()];
    let update = ServerUpdate {
        position: ServerPosition { epoch: 1, index: 2 },
        entries: vec![changed],
        ..ServerUpdate::default()
    };
    scene.state.apply(update, at_second(4_200)).unwrap();
    assert_eq!(says(&scene.plan(at_second(300))), ["renew a EntryChanged"]);
}

#[test]
fn streams_look_again_when_the_clock_was_set_back() {
    let mut scene = with_svid();
    scene.state.entry_expiry_notified_until = at_second(4_200);
    assert_eq!(says(&scene.plan(at_second(300))), ["notify"]);
    scene.state.entry_expiry_notified_until = at_second(300);
    assert_eq!(says(&scene.plan(at_second(300))), Vec::<String>::new());
}

#[test]
fn a_tainted_authority_makes_its_svids_due_spread_by_their_draw() {
    let mut scene = with_svid();
    scene.state.tainted_authorities = Arc::new([("other".to_owned(), at_second(200))].into());
    assert_eq!(says(&scene.plan(at_second(300))), Vec::<String>::new());
    scene.state.tainted_authorities = Arc::new([("authority".to_owned(), at_second(200))].into());
    // The draw is half of all, so half of the spread has to pass.
    assert_eq!(says(&scene.plan(at_second(204))), Vec::<String>::new());
    assert_eq!(
        says(&scene.plan(at_second(206))),
        ["renew a AuthorityTainted"]
    );
    assert_eq!(
        says(&scene.plan(at_second(600))),
        ["renew a AuthorityTainted"]
    );
}

#[test]
fn servers_say_over_how_long_a_large_fleet_replaces_its_svids() {
    let mut scene = with_svid();
    scene.state.tainted_authorities = Arc::new([("authority".to_owned(), at_second(200))].into());
    let spread = TaintSchedule::spread_over(Duration::from_secs(100));
    scene.state.taint_schedules = Arc::new([("authority".to_owned(), spread)].into());
    assert_eq!(says(&scene.plan(at_second(249))), Vec::<String>::new());
    assert_eq!(
        says(&scene.plan(at_second(251))),
        ["renew a AuthorityTainted"]
    );
    assert!(!scene.state.is_free_of_tainted_svids());
    put_svid(&mut scene.state, cached_svid(&one("a"), 251, 600, 1_300));
    scene.state.tainted_authorities = Arc::new([("before".to_owned(), at_second(200))].into());
    assert!(scene.state.is_free_of_tainted_svids());
}

#[test]
fn an_svid_that_nobody_uses_does_not_outlast_the_taint_of_its_authority() {
    let mut unused = one("a");
    unused.disable_x509_svid_prefetch = true;
    let mut state = state(vec![unused.clone()]);
    put_svid(&mut state, cached_svid(&unused, 100, 500, 1_100));
    let mut scene = Scene::new(state);
    assert_eq!(says(&scene.plan(at_second(300))), Vec::<String>::new());
    scene.state.tainted_authorities = Arc::new([("authority".to_owned(), at_second(200))].into());
    assert_eq!(says(&scene.plan(at_second(300))), ["drop a Unused"]);
}

#[test]
fn a_changed_entry_is_renewed_at_once_if_its_certificate_changes_and_else_not() {
    type Change = fn(&mut RegistrationEntry);
    let changes: [(Change, bool); 5] = [
        (|entry| entry.dns_names = vec!["a.test".to_owned()], true),
        (
            |entry| entry.x509_svid_ttl = Some(Duration::from_secs(60)),
            true,
        ),
        (|entry| entry.hint = "h".to_owned(), false),
        (
            |entry| entry.jwt_svid_ttl = Some(Duration::from_secs(60)),
            false,
        ),
        (
            |entry| entry.federates_with = [crate::testing::test_trust_domain()].into(),
            false,
        ),
    ];
    for (number, (change, renews)) in changes.into_iter().enumerate() {
        let mut scene = with_svid();
        let mut changed = one("a");
        changed.revision = 1;
        change(&mut changed);
        let position = ServerPosition { epoch: 1, index: 2 };
        let update = ServerUpdate {
            position,
            entries: vec![changed],
            ..ServerUpdate::default()
        };
        scene.state.apply(update, at_second(150)).unwrap();
        let expected: &[&str] = if renews {
            &["renew a EntryChanged"]
        } else {
            &[]
        };
        assert_eq!(
            says(&scene.plan(at_second(151))),
            expected,
            "change {number}"
        );
    }
}

#[test]
fn an_ended_entry_loses_its_svid_and_streams_are_told_once() {
    let mut ending = one("a");
    ending.expires_at = Some(at_second(300));
    let mut state = state(vec![ending.clone()]);
    put_svid(&mut state, cached_svid(&ending, 100, 500, 1_100));
    let mut scene = Scene::new(state);
    assert_eq!(scene.plan(at_second(299)).wake_at, Some(at_second(300)));
    assert_eq!(
        says(&scene.plan(at_second(300))),
        ["drop a EntryEnded", "notify"]
    );
    scene.state.entry_expiry_notified_until = at_second(300);
    assert_eq!(says(&scene.plan(at_second(300))), ["drop a EntryEnded"]);
}

#[test]
fn what_somebody_waits_for_comes_before_urgent_renewals_and_those_before_prefetching() {
    let mut state = state(vec![one("a"), one("b"), one("c"), one("d")]);
    put_svid(&mut state, cached_svid(&one("b"), 100, 500, 1_100));
    put_svid(&mut state, cached_svid(&one("c"), 100, 500, 900));
    let scene = Scene::new(state).wanting(&["d"]);
    assert_eq!(
        says(&scene.plan(at_second(880))),
        ["issue d", "renew c Due", "renew b Due", "issue a"]
    );
    assert_eq!(
        says(&scene.plan(at_second(600))),
        ["issue d", "issue a", "renew c Due", "renew b Due"]
    );
}

#[test]
fn the_limit_bounds_prefetching_but_not_what_is_wanted() {
    let entries: Vec<RegistrationEntry> = ["a", "b", "c", "d"].map(one).to_vec();
    let mut scene = Scene::new(state(entries)).wanting(&["c", "d"]);
    scene.limit = 3;
    assert_eq!(
        says(&scene.plan(at_second(101))),
        ["issue c", "issue d", "issue a"]
    );
    scene.limit = 1;
    assert_eq!(says(&scene.plan(at_second(101))), ["issue c", "issue d"]);
}

#[test]
fn above_the_limit_the_idle_svids_that_end_first_go_and_the_others_are_not_renewed() {
    let entries: Vec<RegistrationEntry> = ["a", "b", "c"].map(one).to_vec();
    let mut state = state(entries);
    put_svid(&mut state, cached_svid(&one("a"), 100, 500, 1_300));
    put_svid(&mut state, cached_svid(&one("b"), 100, 500, 1_100));
    put_svid(&mut state, cached_svid(&one("c"), 100, 500, 1_200));
    let mut scene = Scene::new(state).wanting(&["c"]);
    scene.limit = 2;
    assert_eq!(says(&scene.plan(at_second(200))), ["drop b Unused"]);
    scene.limit = 1;
    assert_eq!(
        says(&scene.plan(at_second(200))),
        ["drop b Unused", "drop a Unused"]
    );
}

#[test]
fn without_prefetching_an_svid_stays_for_who_comes_back_until_it_is_due() {
    let mut lazy = one("a");
    lazy.disable_x509_svid_prefetch = true;
    let mut state = state(vec![lazy.clone()]);
    let scene = Scene::new(state.clone());
    assert_eq!(says(&scene.plan(at_second(101))), Vec::<String>::new());
    assert_eq!(
        says(
            &Scene::new(state.clone())
                .wanting(&["a"])
                .plan(at_second(101))
        ),
        ["issue a"]
    );
    put_svid(&mut state, cached_svid(&lazy, 100, 500, 1_100));
    let scene = Scene::new(state.clone());
    assert_eq!(says(&scene.plan(at_second(499))), Vec::<String>::new());
    assert_eq!(scene.plan(at_second(499)).wake_at, Some(at_second(500)));
    assert_eq!(says(&scene.plan(at_second(500))), ["drop a Unused"]);
    assert_eq!(
        says(&Scene::new(state).wanting(&["a"]).plan(at_second(500))),
        ["renew a Due"]
    );
}

fn shared(ids: &[&str]) -> Scene {
    let mut state = state(Vec::new());
    for id in ids {
        state.put_entry(one(id), Some(true), at_second(100));
    }
    Scene::new(state)
}

#[test]
fn a_shared_entry_is_issued_only_once_a_workload_asks_for_it() {
    let scene = shared(&["a", "b"]);
    let mut planner = scene.planner();
    assert!(
        scene
            .plan_with(&mut planner, at_second(101))
            .actions
            .is_empty()
    );
    assert!(!planner.needs_svids());
    planner.note_use(one("b").id, false);
    assert_eq!(
        says(&scene.plan_with(&mut planner, at_second(101))),
        ["issue b"]
    );
    assert!(planner.needs_svids());
}

#[test]
fn an_identity_stays_in_use_for_its_lifetime_and_polling_rarely_needs_a_write() {
    const DAY: i64 = 86_400;
    let mut scene = shared(&["a"]);
    put_svid(&mut scene.state, cached_svid(&one("a"), 0, DAY / 2, DAY));
    let (mut planner, mut writes) = (scene.planner(), 0);
    for second in 100..1_100 {
        planner.note_use(one("a").id, false);
        let plan = scene.plan_with(&mut planner, at_second(second));
        writes += plan.uses.len();
        scene.perform(&plan, at_second(second));
    }
    assert_eq!(writes, 1);
    assert_eq!(says(&scene.plan(at_second(DAY))), ["renew a Due"]);
    put_svid(
        &mut scene.state,
        cached_svid(&one("a"), DAY, DAY * 3 / 2, 2 * DAY),
    );
    assert_eq!(says(&scene.plan(at_second(DAY * 3 / 2))), ["drop a Unused"]);
}

#[test]
fn an_identity_in_use_takes_the_place_of_a_prefetched_one() {
    let mut scene = shared(&["z"]);
    scene.state.put_entry(one("a"), Some(false), at_second(100));
    scene.limit = 1;
    assert_eq!(says(&scene.plan(at_second(101))), ["issue a"]);
    scene.state.set_in_use_until(&one("z").id, at_second(200));
    assert_eq!(says(&scene.plan(at_second(101))), ["issue z"]);
}

#[test]
fn a_denied_agent_plans_nothing() {
    let mut scene = with_svid();
    scene.state.deny(AgentDenial::Banned);
    assert_eq!(scene.plan(at_second(600)), RotationPlan::default());
}

#[test]
fn a_server_that_comes_back_before_the_expiry_is_asked_before_the_expiry() {
    // Found by killing a server again and again: after some failures the next attempt was at the very
    // end of the SVID, however early the server was back, and the workload was without for a moment.
    for jitter_seed in [0, u64::MAX / 2, u64::MAX] {
        for failures in [1, 6, 20] {
            let next = retry_at(at_second(0), failures, jitter_seed, Some(at_second(40)));
            assert!(next <= at_second(10), "{failures} failures: {next}");
        }
        // The last second is for attempts as close as the first.
        let last = retry_at(at_second(0), 20, jitter_seed, Some(at_second(1))).unix_millis();
        assert!((250..500).contains(&last), "{last}");
    }
}

#[test]
fn retries_grow_are_jittered_and_come_no_later_than_the_expiry() {
    let wait =
        |failures, jitter_seed| retry_at(at_second(0), failures, jitter_seed, None).unix_millis();
    assert_eq!((wait(1, 0), wait(1, u64::MAX)), (250, 499));
    assert_eq!((wait(2, 0), wait(3, 0), wait(4, 0)), (500, 1_000, 2_000));
    assert_eq!((wait(20, 0), wait(u32::MAX, u64::MAX)), (30_000, 59_999));
    let ending = Timestamp::from_unix_millis(100);
    assert_eq!(retry_at(at_second(0), 20, 0, Some(ending)), ending);
    let after = retry_at(at_second(10), 20, 0, Some(at_second(7)));
    assert_eq!(
        after,
        at_second(40),
        "an expiry that is over bounds nothing"
    );
}

prop_compose! {
    fn scenes()(
        entries in prop::collection::btree_map(0_u8..12, (any::<bool>(), any::<bool>(), prop::option::of(0_i64..400)), 0..12),
        svids in prop::collection::btree_map(0_u8..12, (0_i64..300, 0_i64..300, any::<bool>()), 0..12),
        requested_entries in prop::collection::btree_set(0_u8..12, 0..6),
        in_flight in prop::collection::btree_set(0_u8..12, 0..4),
        failed in prop::collection::btree_map(0_u8..12, 0_i64..400, 0..4),
        limit in 0_usize..14,
        taint in prop::option::of(0_i64..300),
    ) -> Scene {
        let make = |(number, (lazy, store, end)): (&u8, &(bool, bool, Option<i64>))| {
            let mut entry = one(&format!("e{number}"));
            entry.disable_x509_svid_prefetch = *lazy;
            entry.store_svid = *store;
            entry.expires_at = end.map(at_second);
            entry
        };
        let list: Vec<RegistrationEntry> = entries.iter().map(make).collect();
        let mut state = state(list.clone());
        for (number, (renew, more, other)) in svids {
            let id = EntryId::parse(format!("e{number}")).unwrap();
            let Some(entry) = list.iter().find(|entry| entry.id == id) else { continue };
            let mut one = cached_svid(entry, 0, renew, renew + more);
            if other {
                one.authority_id = "other".to_owned();
            }
            one.validity = Validity { not_before: at_second(0), not_after: at_second(renew + more) };
            put_svid(&mut state, one);
        }
        state.tainted_authorities = Arc::new(taint.map(|since| ("authority".to_owned(), at_second(since))).into_iter().collect());
        let id = |number: u8| EntryId::parse(format!("e{number}")).unwrap();
        let arrival_number = |id: &EntryId| state.entries.get(id).map_or(0, |held| held.arrival_number);
        let attempts = failed.into_iter().map(|(number, next)| {
            let id = id(number);
            let arrival_number = arrival_number(&id);
            let attempt = FailedIssuance {
                failures: 1, is_renewal: number % 2 == 0, failed_at: at_second(0), retry_at: at_second(next), problem: String::new(), is_temporary: true, arrival_number,
            };
            (id, attempt)
        }).collect();
        let progress = IssuanceProgress { in_flight: in_flight.into_iter().map(id).collect(), attempts };
        Scene { state, requested_entries: requested_entries.into_iter().map(id).collect(), progress, limit }
    }
}

/// Changes a scene as the server, the workloads or the driver would.
fn disturb(scene: &mut Scene, planner: &mut RotationPlanner, kind: u8, number: u8, now: i64) {
    let entry = one(&format!("e{number}"));
    let id = entry.id.clone();
    match kind {
        0 => scene.state.remove_entry(&id),
        1 | 2 => scene
            .state
            .put_entry(entry, Some(kind == 1), at_second(now)),
        3 => {
            let has_stream = !scene.requested_entries.remove(&id);
            scene
                .requested_entries
                .extend(has_stream.then(|| id.clone()));
            planner.note_use(id, has_stream);
        }
        4 => {
            let since = ("authority".to_owned(), at_second(-i64::from(number)));
            scene.state.tainted_authorities = Arc::new([since].into());
        }
        _ => {
            scene.progress.in_flight.remove(&id);
            if scene.state.entries.get(&id).is_some() {
                put_svid(
                    &mut scene.state,
                    cached_svid(&entry, now, now + 900, now + 2_000),
                );
            }
            planner.reconsider([id]);
        }
    }
}

proptest! {
    #[test]
    fn a_running_planner_agrees_with_a_new_one(
        mut scene in scenes(),
        steps in prop::collection::vec((0_u8..8, 0_u8..12, prop_oneof![-50_i64..50, 0_i64..2_000]), 1..40),
    ) {
        scene.state.tainted_authorities = Arc::default();
        let (mut planner, mut second) = (scene.planner(), 100);
        for (kind, number, elapsed) in steps {
            second = (second + elapsed).max(0);
            disturb(&mut scene, &mut planner, kind, number, second);
            let now = at_second(second);
            let plan = scene.plan_with(&mut planner, now);
            for (entry, until) in &plan.uses {
                scene.state.set_in_use_until(entry, *until);
            }
            let fresh = scene.plan(now);
            prop_assert_eq!((says(&plan), plan.wake_at), (says(&fresh), fresh.wake_at));
            scene.perform(&plan, now);
        }
    }

    #[test]
    fn whatever_the_scene_the_rules_hold(scene in scenes(), now in 0_i64..400) {
        let now = at_second(now);
        let plan = scene.plan(now);
        prop_assert_eq!(&plan, &scene.plan(now), "the same inputs give the same plan");
        let mut asked = BTreeSet::new();
        let mut dropped = BTreeSet::new();
        for action in &plan.actions {
            match action {
                RotationAction::Issue { entry } => {
                    prop_assert!(asked.insert(entry.clone()), "asked for once");
                    let has = scene.state.svids.contains_key(entry);
                    prop_assert!(!has || dropped.contains(entry), "issued only when there is none");
                }
                RotationAction::Renew { entry, .. } | RotationAction::RenewInBackground { entry, .. } => {
                    prop_assert!(asked.insert(entry.clone()));
                    let svid = scene.state.svids.get(entry).unwrap();
                    prop_assert!(svid.validity.not_after >= now);
                    prop_assert!(!dropped.contains(entry), "what is renewed is kept meanwhile");
                }
                RotationAction::Drop { entry, why } => {
                    prop_assert!(dropped.insert(entry.clone()));
                    let svid = scene.state.svids.get(entry).unwrap();
                    let served = scene.state.entries.get(entry).is_some_and(|held| held.is_served(now));
                    if svid.validity.not_after >= now && served {
                        prop_assert_eq!(*why, DropReason::Unused);
                        prop_assert!(!scene.requested_entries.contains(entry), "nothing valid is taken from a stream");
                    }
                }
                RotationAction::NotifyStreams => {}
            }
        }
        for id in &asked {
            prop_assert!(!scene.progress.in_flight.contains(id));
            prop_assert!(scene.state.entries.get(id).unwrap().is_served(now));
            if let Some(attempt) = scene.progress.attempts.get(id) {
                let svid = scene.state.svids.get(id);
                let is_over = attempt.is_renewal && svid.is_none_or(|svid| svid.validity.not_after < now);
                prop_assert!(attempt.retry_at <= now || is_over);
            }
        }
        let unwanted = asked.iter().filter(|id| !scene.requested_entries.contains(*id)).count();
        prop_assert!(unwanted <= scene.limit);
        if let Some(wake) = plan.wake_at {
            prop_assert!(wake > now, "a plan that must be looked at now has been");
        }
    }

    #[test]
    fn what_was_done_is_not_planned_again_and_nothing_that_time_brings_is_slept_through(
        mut scene in scenes(), now in 0_i64..390,
    ) {
        let now = at_second(now);
        let first = scene.plan(now);
        scene.perform(&first, now);
        let rest = scene.plan(now);
        prop_assert_eq!(says(&rest), Vec::<String>::new());
        let until = rest.wake_at.unwrap_or(at_second(1_000));
        let just_before = until.saturating_sub(Duration::from_millis(1));
        prop_assert_eq!(says(&scene.plan(just_before)), Vec::<String>::new());
    }
}
