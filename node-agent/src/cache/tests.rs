//! The cost of a change, counted as entries visited and streams woken.

#![allow(clippy::unwrap_used, reason = "tests")]

use mintmark_identity::{entry::RegistrationEntry, selector::Selector};
use prost::Message as _;

use super::{
    record::CacheFrame,
    rotation_plan::{RotationAction, RotationPlanInputs, RotationPlanner},
    state::{AgentDenial, ServerPosition, ServerUpdate},
    *,
};
use crate::testing::{at_second, cached_svid, entry, put_svid, state, test_trust_domain};

/// All entries share their smallest selector, as those of one namespace do.
fn pod(number: usize) -> RegistrationEntry {
    let (id, account) = (format!("e{number}"), format!("k8s:sa:{number}"));
    entry(&id, &format!("/{id}"), &["k8s:ns:default", &account])
}

fn apply(cache: &AgentCache, entries: Vec<RegistrationEntry>, removed_entries: Vec<EntryId>) {
    let update = ServerUpdate {
        position: ServerPosition { epoch: 1, index: 2 },
        entries,
        removed_entries,
        ..ServerUpdate::default()
    };
    let applied = cache.try_update(|state| state.apply(update, at_second(101)));
    applied.unwrap();
}

#[test]
fn one_new_entry_among_many_is_all_that_planner_lookup_and_cache_file_visit() {
    let cache = AgentCache::new(state((0..20_000).map(pod).collect()));
    let (mut planner, progress) = (RotationPlanner::new(1_000), IssuanceProgress::default());
    let plan = |planner: &mut RotationPlanner, requests_max| {
        planner.plan(&RotationPlanInputs {
            state: &cache.current(),
            progress: &progress,
            background_max: usize::MAX,
            requests_max,
            now: at_second(101),
        })
    };
    assert_eq!(plan(&mut planner, 0).evaluated.len(), 20_000);
    assert_eq!(plan(&mut planner, 0).evaluated.len(), 0);

    let (before, new) = (cache.current(), pod(99_999));
    apply(&cache, vec![new.clone()], Vec::new());
    let after = cache.current();
    let logged = after.logged_changes(&before).unwrap();
    assert_eq!(logged.count(), 1, "no comparison of all entries is needed");
    assert!(after.entries.candidates(&new.selectors).len() <= 2);
    assert_eq!(after.identities(&new.selectors, at_second(101)).len(), 1);
    assert!(CacheFrame::diff(&before, &after).unwrap().encoded_len() < 300);

    planner.note_use(new.id.clone(), true);
    let planned = plan(&mut planner, 1);
    assert_eq!(planned.actions, [RotationAction::Issue { entry: new.id }]);
    assert_eq!(planned.evaluated.len(), 2, "it and the one it displaces");
}

#[test]
fn a_reader_that_fell_behind_the_change_log_still_finds_every_change() {
    let cache = AgentCache::new(state((0..10).map(pod).collect()));
    let before = cache.current();
    apply(&cache, vec![pod(10)], vec![pod(0).id]);
    for from in 0..100 {
        cache.update(|state| put_svid(state, cached_svid(&pod(1), from, 500, 1_100)));
    }
    let after = cache.current();
    assert!(after.logged_changes(&before).is_none());
    let expected = [0, 1, 10].map(|number| pod(number).id);
    assert_eq!(after.changed_entries(&before), expected.into());
}

#[test]
fn only_the_streams_that_a_change_affects_are_woken() {
    let mut expiring = pod(2);
    expiring.expires_at = Some(at_second(300));
    let cache = AgentCache::new(state(vec![pod(0), pod(1), expiring]));
    let subscribe = |number| cache.subscribe(pod(number).selectors);
    let mut streams: Vec<_> = (0..100).map(subscribe).collect();
    let mut woken = || {
        let mut woken = Vec::new();
        for (number, stream) in streams.iter_mut().enumerate() {
            woken.extend(stream.has_changed().then_some(number));
            stream.read(pod(number).selectors);
        }
        woken
    };
    apply(&cache, vec![pod(7), pod(500)], vec![pod(0).id]);
    assert_eq!(woken(), [0, 7]);
    cache.update(|state| put_svid(state, cached_svid(&pod(1), 100, 500, 1_100)));
    assert_eq!(woken(), [1]);
    cache.update(|state| state.set_in_use_until(&pod(1).id, at_second(900)));
    assert_eq!(woken(), [0_usize; 0]);
    let mut moved = pod(1);
    moved.selectors = pod(9).selectors;
    apply(&cache, vec![moved], Vec::new());
    assert_eq!(woken(), [1, 9]);
    cache.mark_entry_expiries_notified(at_second(300));
    assert_eq!(woken(), [2]);
    cache.update(|state| state.deny(AgentDenial::Banned));
    assert_eq!(woken().len(), 100);
}

#[test]
fn a_stream_whose_process_changed_follows_its_new_selectors() {
    let cache = AgentCache::new(state(Vec::new()));
    let mut stream = cache.subscribe([Selector::parse("unix:uid:1").unwrap()].into());
    stream.read(pod(1).selectors);
    apply(
        &cache,
        vec![entry("old", "/old", &["unix:uid:1"])],
        Vec::new(),
    );
    assert!(!stream.has_changed());
    apply(&cache, vec![pod(1)], Vec::new());
    assert!(stream.has_changed());
}

#[test]
fn a_large_snapshot_is_split_into_frames_and_keeps_sharing_and_use() {
    let mut written = state((0..1_200).map(pod).collect());
    written.put_entry(pod(3), Some(true), at_second(100));
    written.set_in_use_until(&pod(3).id, at_second(4_000));
    put_svid(&mut written, cached_svid(&pod(3), 100, 500, 1_100));
    let empty = AgentState::new(test_trust_domain());
    let frames: Vec<_> = CacheFrame::snapshot(&empty, &written).collect();
    assert_eq!(frames.len(), 3);
    let mut read = empty.clone();
    for frame in frames {
        assert_eq!(read.position, None, "only the last frame completes it");
        CacheFrame::replay(&frame.encode_to_vec(), &mut read, at_second(150)).unwrap();
    }
    assert_eq!((read.entries.len(), read.svids.len()), (1_200, 1));
    let held = read.entries.get(&pod(3).id).unwrap();
    assert!(held.is_shared && read.position.is_some());
    assert_eq!(held.in_use_until, Some(at_second(4_000)));
}

#[test]
fn an_svid_with_a_former_subject_stays_until_its_renewal_unless_the_entry_moves() {
    let old = RegistrationEntry {
        subject: "O=Example".parse().unwrap(),
        ..pod(1)
    };
    let mut state = state(vec![old.clone()]);
    put_svid(&mut state, cached_svid(&old, 100, 200, 300));
    let cache = AgentCache::new(state);
    apply(&cache, vec![pod(1)], vec![old.id.clone()]);
    assert!(cache.current().svids.get(&old.id).is_some());
    let moved = RegistrationEntry {
        selectors: pod(2).selectors,
        ..pod(1)
    };
    apply(&cache, vec![moved], Vec::new());
    assert!(cache.current().svids.get(&old.id).is_none());
}
