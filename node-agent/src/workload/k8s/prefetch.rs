//! Fetches the pod list before containers call, so that they can be attested during a later outage.
//!
//! A node on which nothing starts or stops sends no requests.

use std::time::Duration;

use futures_util::{StreamExt as _, stream::BoxStream};
use tokio::time::{sleep, timeout};

use super::kubelet::{KubeletClient, PodListOutcome};
use crate::{connection::timing::RETRY_MAX, workload::recent_problem::RecentProblem};

/// Lets the kubelet report a new container's status, and limits the request rate on a busy node.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// The delays between the requests that follow a change. A hook can delay a status, and its end causes no event.
const FOLLOW_UP_SECONDS: [u64; 6] = [10, 20, 40, 80, 160, 320];
/// No caller waits for these retries, and each can cost the API server a token review.
const OUTAGE_RETRY: Duration = Duration::from_secs(30);
/// Takes the place of the affected pod in [`RecentProblem`].
const ALL_PODS: &str = "all pods";

/// Waits for the kubelet's first response. Until then, `doctor` reports the cause.
pub async fn fetch_first_list(kubelet: &KubeletClient, reported: &RecentProblem) {
    while let PodListOutcome::NoAnswer { problem, .. } = kubelet.pods().await {
        reported.record(ALL_PODS, problem.text());
        sleep(RETRY_MAX).await;
    }
    reported.resolve(ALL_PODS);
}

/// Refreshes the list after each change, until `changes` ends.
pub async fn follow_changes(kubelet: &KubeletClient, mut changes: BoxStream<'static, ()>) {
    let mut follow_ups = FOLLOW_UP_SECONDS.into_iter();
    loop {
        let change = match follow_ups.next() {
            Some(seconds) => timeout(Duration::from_secs(seconds), changes.next()).await,
            None => Ok(changes.next().await),
        };
        match change {
            Ok(Some(())) => {
                follow_ups = FOLLOW_UP_SECONDS.into_iter();
                sleep(SETTLE_TIME).await;
            }
            Ok(None) => return,
            Err(_follow_up_is_due) => {}
        }
        while let PodListOutcome::NoAnswer { .. } = kubelet.pods().await {
            // The first list of a restarted kubelet may be incomplete.
            follow_ups = FOLLOW_UP_SECONDS.into_iter();
            sleep(OUTAGE_RETRY).await;
        }
    }
}
