//! The abstract models, explored to the end: what the protocols promise holds in every reachable
//! state, and each check finds the counter-example when its protocol is broken.

#![allow(clippy::panic, clippy::print_stderr, reason = "tests")]

mod model;

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::hash::Hash;

use self::model::authority::{self, AuthorityLifecycleModel};
use self::model::issuance::{self, CommitThenSignModel};
use self::model::join_token::{self, TokenRaceModel};
use stateright::{Checker, HasDiscoveries, Model};

/// Visits every state; nothing may be wrong with any, and everything that must be possible is.
/// Returns how many states there are.
fn explore<M>(name: &str, model: M) -> usize
where
    M: Model + Send + Sync + 'static,
    M::State: Debug + Hash + PartialEq + Clone + Send + Sync + 'static,
    M::Action: Debug + PartialEq + Clone + Send + Sync + 'static,
{
    let checker = model.checker().spawn_bfs().join();
    assert!(checker.is_done());
    checker.assert_properties();
    let states = checker.unique_state_count();
    eprintln!(
        "{name}: {states} states, {} transitions, depth {}",
        checker.state_count(),
        checker.max_depth()
    );
    states
}

/// A way to break this property, not much longer than the shortest. Returns how many states were visited before it was found.
fn counter_example<M>(name: &'static str, model: M) -> usize
where
    M: Model + Send + Sync + 'static,
    M::State: Debug + Hash + PartialEq + Clone + Send + Sync + 'static,
    M::Action: Debug + PartialEq + Clone + Send + Sync + 'static,
{
    let found = HasDiscoveries::AllOf(BTreeSet::from([name]));
    let checker = model.checker().finish_when(found).spawn_bfs().join();
    let path = checker.discovery(name);
    let Some(path) = path else {
        panic!(
            "nothing breaks \"{name}\" in {} states",
            checker.unique_state_count()
        );
    };
    let steps = path.into_actions();
    eprintln!("\"{name}\" breaks after {steps:?}");
    checker.unique_state_count()
}

mod authorities {
    use super::authority::{ModelBounds, ProtocolBug};
    use super::*;

    /// From the tick at which activation is allowed, over that at which it is forced, to one after the
    /// end of the first authority.
    const WHOLE_ROTATION: ModelBounds = ModelBounds {
        from: 9,
        until: 13,
        authorities: 2,
        faults: 0,
        settling: true,
    };

    fn life(bounds: ModelBounds, broken: Option<ProtocolBug>) -> AuthorityLifecycleModel {
        AuthorityLifecycleModel {
            bounds,
            bug: broken,
        }
    }

    #[test]
    fn in_every_state_of_a_rotation_authorities_keep_their_promises() {
        let states = explore("authority", life(WHOLE_ROTATION, None));
        assert!(states > 100_000, "{states} states are not what was meant");
    }

    #[test]
    fn in_every_state_after_a_loss_a_taint_or_an_override_they_are_safe() {
        let bounds = ModelBounds {
            until: 11,
            faults: 1,
            settling: false,
            ..WHOLE_ROTATION
        };
        let states = explore("authority with a fault", life(bounds, None));
        assert!(states > 100_000, "{states} states are not what was meant");
    }

    #[test]
    fn from_every_state_after_a_fault_near_the_end_they_recover() {
        let bounds = ModelBounds {
            from: 11,
            faults: 1,
            ..WHOLE_ROTATION
        };
        let states = explore("authority with a fault near its end", life(bounds, None));
        assert!(states > 100_000, "{states} states are not what was meant");
    }

    #[test]
    fn each_promise_breaks_when_its_rule_is_left_out() {
        let bounds = ModelBounds {
            faults: 1,
            ..WHOLE_ROTATION
        };
        for (broken, property) in [
            (
                ProtocolBug::ActivateUnacknowledged,
                authority::ACTIVE_IS_ACKNOWLEDGED,
            ),
            (
                ProtocolBug::LeafNamesNobody,
                authority::ACTIVE_IS_ACKNOWLEDGED,
            ),
            (
                ProtocolBug::OlderBundleTaken,
                authority::ACTIVE_IS_ACKNOWLEDGED,
            ),
            (
                ProtocolBug::RetireAtOnce,
                authority::BUNDLE_KEEPS_LIVE_AUTHORITIES,
            ),
            (
                ProtocolBug::UseForgotten,
                authority::BUNDLE_KEEPS_LIVE_AUTHORITIES,
            ),
            (ProtocolBug::PublishAgain, authority::STATES_ONLY_ADVANCE),
            (ProtocolBug::TwoActive, authority::STATES_ONLY_ADVANCE),
            (ProtocolBug::TaintedSigns, authority::NO_TAINTED_SIGNATURE),
            (ProtocolBug::NoDeadline, authority::NOBODY_WAITS_FOR_EVER),
            (
                ProtocolBug::AcknowledgementsLost,
                authority::ROTATION_COMPLETES,
            ),
        ] {
            let states = counter_example(property, life(bounds, Some(broken)));
            eprintln!("{broken:?}: found in {states} states");
        }
    }
}

mod issuances {
    use super::issuance::{ModelBounds, ProtocolBug};
    use super::*;

    const BOUNDS: ModelBounds = ModelBounds {
        log: 3,
        requests: 2,
        crashes: 1,
        elections: 1,
    };

    fn protocol(broken: Option<ProtocolBug>) -> CommitThenSignModel {
        CommitThenSignModel {
            bounds: BOUNDS,
            bug: broken,
        }
    }

    #[test]
    fn in_every_state_what_is_released_was_committed_and_not_denied() {
        let states = explore("commit then sign", protocol(None));
        assert!(states > 10_000, "{states} states are not what was meant");
    }

    #[test]
    fn each_promise_breaks_when_its_step_is_left_out() {
        for (broken, property) in [
            (
                ProtocolBug::SignBeforeCommit,
                issuance::RELEASED_IS_COMMITTED,
            ),
            (ProtocolBug::SignOnAppend, issuance::RELEASED_IS_COMMITTED),
            (ProtocolBug::MintOnReplay, issuance::COMMITTED_SIGNS_ONCE),
            (ProtocolBug::CommittedIsKept, issuance::COMMITTED_SIGNS_ONCE),
            (ProtocolBug::CheckThenAct, issuance::NO_ACCEPTANCE_AFTER_BAN),
            (ProtocolBug::NoSecondLook, issuance::NO_SIGNATURE_AFTER_BAN),
            (ProtocolBug::SerialNotCompared, issuance::SERIAL_UNIQUE),
        ] {
            let states = counter_example(property, protocol(Some(broken)));
            eprintln!("{broken:?}: found in {states} states");
        }
    }
}

mod tokens {
    use super::join_token::{ModelBounds, ProtocolBug};
    use super::*;

    const BOUNDS: ModelBounds = ModelBounds {
        log: 3,
        requests: 2,
        elections: 1,
    };

    fn race(broken: Option<ProtocolBug>) -> TokenRaceModel {
        TokenRaceModel {
            bounds: BOUNDS,
            bug: broken,
        }
    }

    #[test]
    fn in_every_state_one_key_wins_and_is_not_stranded() {
        let states = explore("join token", race(None));
        assert!(states > 10_000, "{states} states are not what was meant");
    }

    #[test]
    fn each_promise_breaks_when_its_rule_is_left_out() {
        for (broken, property) in [
            (ProtocolBug::ForgetToConsume, join_token::ONLY_ONE_KEY_WINS),
            (ProtocolBug::CheckAtEdge, join_token::ONLY_ONE_KEY_WINS),
            (ProtocolBug::ConsumeOnce, join_token::WINNER_IS_NOT_DENIED),
            (
                ProtocolBug::ConsumeOnce,
                join_token::LOST_REPLY_IS_RETRYABLE,
            ),
            (ProtocolBug::NoExpiry, join_token::EXPIRED_TOKEN_IS_REFUSED),
            (
                ProtocolBug::TimeGoesBack,
                join_token::EXPIRED_TOKEN_IS_REFUSED,
            ),
        ] {
            let states = counter_example(property, race(Some(broken)));
            eprintln!("{broken:?}: found in {states} states");
        }
    }
}
