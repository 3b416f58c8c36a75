//! Serves a fake cloud service for tests.
#![allow(
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    reason = "a test cannot continue without its fake"
)]

use axum::Router;
use mintmark_runtime::drain::{DrainTrigger, drain};
use mintmark_runtime::host::Host;
use mintmark_runtime::http::HttpServer;
use mintmark_runtime::task::Tasks;

/// A server on a free loopback port of the host's network. It runs until it is dropped.
#[derive(Debug)]
pub struct FakeServer {
    /// Such as `http://127.0.0.1:9000`.
    pub url: String,
    _running: (Tasks, DrainTrigger),
}

impl FakeServer {
    pub async fn start(host: &Host, router: Router) -> Self {
        let address = "127.0.0.1:0".parse().unwrap();
        let listener = host.network.listen(&address).await.unwrap();
        let url = format!("http://{}", listener.local_address());
        let (tasks, (trigger, watch)) = (Tasks::new(), drain());
        let owner = tasks.clone();
        tasks.spawn("fake cloud", async move {
            HttpServer::new(router).serve(listener, &owner, watch).await;
        });
        Self {
            url,
            _running: (tasks, trigger),
        }
    }
}
