#![allow(clippy::unwrap_used, reason = "tests")]

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::*;
use crate::api::fixture::TestServer;
use crate::code;
use crate::issuance::IssueError;
use crate::request::error::ApiError;

struct Asked(Intent);

impl PreparedSvid for Asked {
    fn intent(&self) -> &Intent {
        &self.0
    }
}

#[tokio::test(start_paused = true)]
async fn beyond_the_queue_a_server_says_at_once_that_it_is_overloaded() {
    const BEYOND: usize = 100;
    let fixture = TestServer::new().await;
    let tasks = Tasks::new();
    let batcher = IntentBatcher::start(fixture.context.consensus.clone(), 1, &tasks);
    // The worker runs only when this task waits, so that everything is asked for before it looks.
    let calls: Vec<_> = (0..QUEUE_MAX + BEYOND)
        .map(|_| Box::pin(batcher.commit(None, vec![Asked(Intent::default())])))
        .collect();
    let mut overloaded = 0;
    let mut waiting = FuturesUnordered::new();
    for mut call in calls {
        match futures_util::poll!(&mut call) {
            std::task::Poll::Pending => waiting.push(call),
            std::task::Poll::Ready(outcome) => {
                let error = outcome.into_iter().next().unwrap().err().unwrap();
                let error = ApiError::from(IssueError::from(error));
                let told = (code::OVERLOADED, tonic::Code::ResourceExhausted);
                assert_eq!(error.error_and_grpc_codes(), told, "{error}");
                overloaded += 1;
            }
        }
    }
    assert_eq!(overloaded, BEYOND);
    // Whoever got a place is answered.
    let mut answered = 0;
    while let Some(outcome) = waiting.next().await {
        let error = outcome.into_iter().next().unwrap().err().unwrap();
        assert!(matches!(error, CommitError::Refused { .. }), "{error:?}");
        answered += 1;
    }
    assert_eq!(answered, QUEUE_MAX);
}

#[tokio::test(start_paused = true)]
async fn only_callers_of_a_busy_server_wait_for_each_other() {
    let fixture = TestServer::new().await;
    let tasks = Tasks::new();
    let batcher = IntentBatcher::start(fixture.context.consensus.clone(), 1, &tasks);
    // The clock is paused, so it moves only while everybody waits for a timer.
    let time_of_calls = async |callers: usize| {
        let started = Instant::now();
        let calls = (0..callers).map(|_| batcher.commit(None, vec![Asked(Intent::default())]));
        drop(futures_util::future::join_all(calls).await);
        started.elapsed()
    };
    let alone = time_of_calls(1).await;
    assert_eq!(time_of_calls(1).await, alone);

    time_of_calls(BUSY_CALLERS_MIN).await;
    let all_came_again = time_of_calls(BUSY_CALLERS_MIN).await;
    assert_eq!(all_came_again, alone);
    let others_stayed_away = time_of_calls(1).await;
    assert_eq!(others_stayed_away, alone + BATCH_WAIT_MAX);
    assert_eq!(time_of_calls(1).await, alone);

    time_of_calls(BUSY_CALLERS_MIN).await;
    tokio::time::sleep(BATCH_WAIT_MAX).await;
    let after_a_pause = time_of_calls(1).await;
    assert_eq!(after_a_pause, alone);
}

#[tokio::test(start_paused = true)]
async fn callers_that_cannot_share_a_command_wait_only_once() {
    let fixture = TestServer::new().await;
    let tasks = Tasks::new();
    let batcher = IntentBatcher::start(fixture.context.consensus.clone(), 1, &tasks);
    let started = Instant::now();
    let calls = (0..100).map(|caller| {
        let actor = Actor::server(caller % 2 + 1);
        batcher.commit(Some(actor), vec![Asked(Intent::default())])
    });
    drop(futures_util::future::join_all(calls).await);
    assert!(
        started.elapsed() <= BATCH_WAIT_MAX,
        "{:?}",
        started.elapsed()
    );
}
