use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::*;

const TTL: Duration = Duration::from_secs(300);

/// Issues tokens on the paused clock, and parks background requests.
#[derive(Debug)]
struct Server {
    started: Instant,
    parks_for: Duration,
    requests: Mutex<Vec<(Urgency, Duration)>>,
    issued: AtomicUsize,
}

impl Server {
    fn now(&self) -> Timestamp {
        at_second(1_800_000_000).saturating_add(self.started.elapsed())
    }
}

#[async_trait]
impl SvidIssuer for Server {
    async fn issue_x509(
        &self,
        _items: Vec<X509Request>,
    ) -> Result<Vec<Result<IssuedChain, IssueError>>, IssueError> {
        Err(IssueError::no_answer())
    }

    async fn issue_jwt(
        &self,
        _held: &CachedEntry,
        _audience: &Audience,
        _person: Option<&SpiffeId>,
        urgency: Urgency,
    ) -> Result<IssuedToken, IssueError> {
        self.requests.lock().push((urgency, self.started.elapsed()));
        if urgency == Urgency::Background {
            sleep(self.parks_for).await;
        }
        Ok(IssuedToken {
            token: self.issued.fetch_add(1, Ordering::SeqCst).to_string(),
            authority_id: "kid".to_owned(),
            issuer: String::new(),
            issued_at: self.now().floor_to_second(),
            expires_at: self.now().floor_to_second().saturating_add(TTL),
        })
    }
}

struct Node {
    tokens: JwtSvidCache,
    server: Arc<Server>,
    entry: CachedEntry,
}

impl Node {
    fn new(seed: u64, parks_for: Duration) -> Self {
        let mut state = state(vec![entry("a", "/a", &["unix:uid:1"])]);
        state.node_jitter_seed = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Self {
            tokens: JwtSvidCache::new(100, AgentCache::new(state), Tasks::new()),
            server: Arc::new(Server {
                started: Instant::now(),
                parks_for,
                requests: Mutex::default(),
                issued: AtomicUsize::new(0),
            }),
            entry: held(),
        }
    }

    /// Fetches `count` times, and returns the number of distinct tokens.
    async fn poll(&self, name: &str, interval_seconds: u64, count: u64) -> usize {
        let issuer: Arc<dyn SvidIssuer> = Arc::<Server>::clone(&self.server);
        let audience = audience(&[name]);
        let mut received = std::collections::BTreeSet::new();
        for _ in 0..count {
            let server = Arc::clone(&self.server);
            let fetch = self
                .tokens
                .get(&issuer, &self.entry, &audience, move || server.now());
            let token = fetch.await.unwrap();
            assert!(self.server.now() < half_life(&token));
            received.insert(token.token);
            sleep(Duration::from_secs(interval_seconds)).await;
        }
        received.len()
    }

    fn requests(&self, urgency: Urgency) -> Vec<Duration> {
        let requests = self.server.requests.lock();
        let matching = requests.iter().filter(|(one, _)| *one == urgency);
        matching.map(|(_, at)| *at).collect()
    }

    fn issued(&self) -> usize {
        self.server.issued.load(Ordering::SeqCst)
    }
}

#[tokio::test(start_paused = true)]
async fn a_steady_caller_stops_waiting_and_leaves_at_most_one_token_unused() {
    for interval in 5..=180 {
        let node = Node::new(interval, Duration::from_millis(2_300));
        let used = node.poll("x", interval, 6_000 / interval).await;
        sleep(10 * TTL).await;
        let awaited = node.requests(Urgency::Normal);
        assert!(
            awaited.iter().all(|at| *at < TTL),
            "every {interval} s: {awaited:?}"
        );
        assert!(node.issued() <= used + 1, "every {interval} s");
        // Fetching on demand would issue up to 40.
        assert!(node.issued() <= 45, "every {interval} s");
        assert!(node.tokens.tasks.running_names().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_token_that_is_fetched_once_briefly_or_rarely_is_not_renewed() {
    for (interval, count) in [(1, 1), (0, 100), (1, 55), (181, 20), (290, 20), (900, 20)] {
        let node = Node::new(interval, Duration::ZERO);
        node.poll("x", interval, count).await;
        sleep(TTL).await;
        assert!(
            node.requests(Urgency::Background).is_empty(),
            "every {interval} s"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_token_with_a_jti_is_never_issued_ahead() {
    let mut node = Node::new(1, Duration::ZERO);
    Arc::make_mut(&mut node.entry.entry).jwt_svid_include_jti = true;
    assert_eq!(node.poll("x", 5, 100).await, 100);
    assert_eq!(node.issued(), 100);
}

#[tokio::test(start_paused = true)]
async fn the_renewals_of_a_node_converge_and_those_of_different_nodes_do_not() {
    let mut times = std::collections::BTreeSet::new();
    for seed in 0..8 {
        let node = &Node::new(seed, Duration::from_millis(700));
        join_all((0..4).map(|number| async move {
            sleep(Duration::from_millis(37_123 * number)).await;
            node.poll(&format!("service-{number}"), 10, 150).await
        }))
        .await;
        let mut late = node.requests(Urgency::Background);
        late.retain(|at| (1_200..1_341).contains(&at.as_secs()));
        assert_eq!(late, [late[0]; 4]);
        times.insert(late[0]);
    }
    assert_eq!(times.len(), 8);
}

#[tokio::test(start_paused = true)]
async fn parked_renewals_are_bounded_and_yield_to_waiting_callers() {
    let node = &Node::new(1, Duration::from_secs(100));
    let poll_all = |count| {
        join_all((0..40).map(move |number| async move {
            node.poll(&format!("service-{number}"), 7, count).await
        }))
    };
    poll_all(21).await;
    assert_eq!(
        node.requests(Urgency::Background).len(),
        CONCURRENT_RENEWALS_MAX
    );
    poll_all(19).await;
    assert_eq!(node.server.started.elapsed(), Duration::from_secs(280));
    assert_eq!(node.issued(), 80, "the parked requests were cancelled");
}

#[tokio::test(start_paused = true)]
async fn a_withdrawal_stops_a_renewal_that_is_scheduled_or_parked() {
    let withdrawals: [fn(&mut AgentState); 4] = [
        |state| {
            state.remove_entry(&held().entry.id);
        },
        |state| state.denial = Some(AgentDenial::Evicted),
        |state| state.tainted_authorities = Arc::new([("kid".to_owned(), at_second(1))].into()),
        |state| state.defaults.jwt_issuer = Some("https://id.example.org".to_owned()),
    ];
    for withdraw in withdrawals {
        for is_parked in [false, true] {
            let node = Node::new(1, Duration::from_secs(60));
            node.poll("x", 5, if is_parked { 29 } else { 22 }).await;
            let cache = &node.tokens.agent_cache;
            cache.update(withdraw);
            if is_parked {
                node.tokens
                    .remove_invalid(&cache.current(), node.server.now());
            }
            sleep(TTL).await;
            assert_eq!(
                node.requests(Urgency::Background).len(),
                usize::from(is_parked)
            );
            assert_eq!(node.issued(), 1);
        }
    }
}
