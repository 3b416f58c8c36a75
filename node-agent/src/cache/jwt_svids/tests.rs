#![allow(clippy::unwrap_used, reason = "tests")]

use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use mintmark_identity::spiffe_id::SpiffeId;

use super::*;
use crate::{
    cache::state::AgentDenial,
    issuer::{IssuedChain, X509Request},
    testing::{at_second, entry, state},
};

mod renewals;

/// Issues tokens `t1`, `t2`, … from second 100 to 200, when it is let to.
#[derive(Debug)]
struct Fake {
    calls: AtomicUsize,
    let_through: Semaphore,
    fail: Mutex<Option<IssueError>>,
}

impl Fake {
    fn new() -> Arc<Self> {
        let let_through = Semaphore::new(1_000);
        Arc::new(Self {
            calls: AtomicUsize::new(0),
            let_through,
            fail: Mutex::new(None),
        })
    }

    fn issuer(self: &Arc<Self>) -> Arc<dyn SvidIssuer> {
        Arc::<Self>::clone(self)
    }

    fn fail(&self, error: Option<IssueError>) {
        *self.fail.lock() = error;
    }

    fn calls(&self) -> usize {
        self.calls.load(Ordering::SeqCst)
    }
}

#[async_trait]
impl SvidIssuer for Fake {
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
        _urgency: Urgency,
    ) -> Result<IssuedToken, IssueError> {
        self.let_through.acquire().await.unwrap().forget();
        let number = self.calls.fetch_add(1, Ordering::SeqCst) + 1;
        if let Some(error) = self.fail.lock().clone() {
            return Err(error);
        }
        Ok(IssuedToken {
            token: format!("t{number}"),
            authority_id: "kid".to_owned(),
            issuer: String::new(),
            issued_at: at_second(100),
            expires_at: at_second(200),
        })
    }
}

fn cache_of(limit: usize) -> JwtSvidCache {
    JwtSvidCache::new(limit, AgentCache::new(state(Vec::new())), Tasks::new())
}

fn held() -> CachedEntry {
    let state = state(vec![entry("a", "/a", &["unix:uid:1"])]);
    state.entries.iter().next().unwrap().clone()
}

fn audience(values: &[&str]) -> Audience {
    Audience::new(values.iter().copied()).unwrap()
}

async fn get(
    tokens: &JwtSvidCache,
    fake: &Arc<Fake>,
    values: &[&str],
    now: i64,
) -> Result<String, IssueError> {
    let got = tokens
        .get(&fake.issuer(), &held(), &audience(values), move || {
            at_second(now)
        })
        .await;
    got.map(|token| token.token)
}

#[tokio::test]
async fn a_token_is_kept_per_audience_until_half_of_its_life_is_over() {
    let (tokens, fake) = (cache_of(10), Fake::new());
    for (values, now, expected) in [
        (&["x"][..], 100, "t1"),
        (&["x"], 149, "t1"),
        (&["x", "y"], 149, "t2"),
        (&["y", "x"], 149, "t3"),
        (&["x"], 150, "t4"),
    ] {
        assert_eq!(
            get(&tokens, &fake, values, now).await.unwrap(),
            expected,
            "{values:?} at {now}"
        );
    }
}

#[tokio::test]
async fn a_cached_token_is_served_during_an_outage_but_not_after_a_denial() {
    let (tokens, fake) = (cache_of(10), Fake::new());
    get(&tokens, &fake, &["x"], 100).await.unwrap();
    fake.fail(Some(IssueError::no_answer()));
    assert_eq!(get(&tokens, &fake, &["x"], 199).await.unwrap(), "t1");
    assert!(
        get(&tokens, &fake, &["x"], 200).await.is_err(),
        "it expired"
    );
    let (tokens, fake) = (cache_of(10), Fake::new());
    get(&tokens, &fake, &["x"], 100).await.unwrap();
    let denied = IssueError {
        code: tonic::Code::PermissionDenied,
        message: String::new(),
    };
    fake.fail(Some(denied.clone()));
    assert_eq!(get(&tokens, &fake, &["x"], 160).await.unwrap_err(), denied);
}

#[tokio::test(start_paused = true)]
async fn a_server_that_does_not_answer_costs_a_bounded_wait() {
    let (tokens, fake) = (cache_of(10), Fake::new());
    get(&tokens, &fake, &["x"], 100).await.unwrap();
    fake.let_through.forget_permits(usize::MAX);
    let begun = tokio::time::Instant::now();
    assert_eq!(get(&tokens, &fake, &["x"], 160).await.unwrap(), "t1");
    assert_eq!(begun.elapsed(), REFRESH_TIMEOUT);
    assert!(get(&tokens, &fake, &["other"], 160).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn one_caller_waits_for_a_silent_server_and_the_others_have_the_older_token_at_once() {
    let (tokens, fake) = (cache_of(10), Fake::new());
    get(&tokens, &fake, &["x"], 100).await.unwrap();
    fake.let_through.forget_permits(usize::MAX);
    let first = get(&tokens, &fake, &["x"], 160);
    let others = async {
        tokio::task::yield_now().await;
        let begun = tokio::time::Instant::now();
        for _ in 0..3 {
            assert_eq!(get(&tokens, &fake, &["x"], 161).await.unwrap(), "t1");
        }
        assert_eq!(begun.elapsed(), Duration::ZERO);
    };
    let (first, ()) = tokio::join!(first, others);
    assert_eq!(first.unwrap(), "t1");
    let begun = tokio::time::Instant::now();
    assert_eq!(get(&tokens, &fake, &["x"], 166).await.unwrap(), "t1");
    assert_eq!(begun.elapsed(), Duration::ZERO, "nor soon after it failed");
    assert_eq!(get(&tokens, &fake, &["x"], 171).await.unwrap(), "t1");
    assert_eq!(begun.elapsed(), REFRESH_TIMEOUT, "later it is tried again");
}

#[tokio::test]
async fn callers_who_want_the_same_cause_one_request() {
    let (tokens, fake) = (cache_of(10), Fake::new());
    fake.let_through.forget_permits(usize::MAX);
    let ask = || get(&tokens, &fake, &["x"], 100);
    let let_go = async {
        tokio::task::yield_now().await;
        fake.let_through.add_permits(1_000);
    };
    let (one, two, three, ()) = tokio::join!(ask(), ask(), ask(), let_go);
    assert_eq!(
        [one.unwrap(), two.unwrap(), three.unwrap()],
        ["t1", "t1", "t1"]
    );
    assert_eq!(fake.calls(), 1);
    assert!(
        tokens.with(|inner| inner.fetching.is_empty()),
        "nothing is left of the turn"
    );
}

#[tokio::test]
async fn the_cache_is_bounded_and_the_least_used_goes_first() {
    let (tokens, fake) = (cache_of(2), Fake::new());
    get(&tokens, &fake, &["a"], 100).await.unwrap();
    get(&tokens, &fake, &["b"], 100).await.unwrap();
    get(&tokens, &fake, &["a"], 100).await.unwrap();
    get(&tokens, &fake, &["c"], 100).await.unwrap();
    assert_eq!(tokens.len(), 2);
    assert_eq!(get(&tokens, &fake, &["a"], 100).await.unwrap(), "t1");
    assert_eq!(get(&tokens, &fake, &["b"], 100).await.unwrap(), "t4");
}

#[tokio::test]
async fn tokens_go_with_their_entry_authority_issuer_time_and_agent() {
    let fake = Fake::new();
    let filled = async || {
        let tokens = cache_of(10);
        get(&tokens, &fake, &["x"], 100).await.unwrap();
        tokens
    };
    let state = state(vec![entry("a", "/a", &["unix:uid:1"])]);
    let tokens = filled().await;
    tokens.remove_invalid(&state, at_second(199));
    assert_eq!(tokens.len(), 1);
    tokens.remove_invalid(&state, at_second(200));
    assert!(tokens.is_empty());

    let mut tainted_authorities = state.clone();
    tainted_authorities.tainted_authorities = Arc::new([("kid".to_owned(), at_second(1))].into());
    let mut without = state.clone();
    without.remove_entry(&held().entry.id);
    let mut denied = state.clone();
    denied.denial = Some(AgentDenial::Evicted);
    let mut renamed = state.clone();
    renamed.defaults.jwt_issuer = Some("https://id.example.org".to_owned());
    for changed in [tainted_authorities, without, denied, renamed] {
        let tokens = filled().await;
        tokens.remove_invalid(&changed, at_second(110));
        assert!(tokens.is_empty());
    }
}

#[tokio::test]
async fn a_workload_with_many_audiences_evicts_only_its_own_tokens() {
    let (tokens, fake) = (cache_of(3), Fake::new());
    get(&tokens, &fake, &["a"], 100).await.unwrap();
    let busy = CachedEntry {
        entry: Arc::new(entry("busy", "/busy", &["unix:uid:1"])),
        ..held()
    };
    for number in 0..5 {
        let audience = Audience::new(vec![format!("service-{number}")]).unwrap();
        tokens
            .get(&fake.issuer(), &busy, &audience, || at_second(100))
            .await
            .unwrap();
    }
    assert_eq!(get(&tokens, &fake, &["a"], 100).await.unwrap(), "t1");
}
