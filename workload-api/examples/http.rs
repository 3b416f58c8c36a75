//! HTTP between two mutually authenticated workloads: `web` serves with axum, and `orders` calls it
//! with reqwest.
//!
//! Both workloads run from this executable, so they select their identities by hint. Start
//! `mintmark dev --trust-domain demo.test` and paste the line that it prints. Then run the following for both `web` and
//! `orders`:
//!
//! ```sh
//! mintmark entry create --parent-id spiffe://demo.test/node/dev --spiffe-id spiffe://demo.test/web \
//!     --selector unix:uid:$(id -u) --hint web
//! cargo run -p mintmark-workload-api --example http -- web 127.0.0.1:8443
//! ```
#![allow(clippy::print_stdout, reason = "an example")]

use axum::Router;
use axum::routing::get;
use mintmark_workload_api::{AllowedPeers, PeerId, X509Source};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // Logs rejected peers, and the reason if the agent provides no SVID.
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .init();
    let mut words = std::env::args().skip(1);
    let (Some(role), Some(address)) = (words.next(), words.next()) else {
        anyhow::bail!("usage: http web|orders ADDRESS");
    };
    let source = X509Source::from_env().await?.with_hint(&role).await?;
    if role == "web" {
        serve(source, address).await
    } else {
        ask(source, address).await
    }
}

async fn ask(source: X509Source, address: String) -> anyhow::Result<()> {
    let web = AllowedPeers::only("spiffe://demo.test/web".parse()?);
    let client = source.mutual_tls(web).http_client()?;
    let answer = client.get(format!("https://{address}/")).send().await?;
    print!("{}", answer.text().await?);
    Ok(())
}

async fn serve(source: X509Source, address: String) -> anyhow::Result<()> {
    let orders = AllowedPeers::only("spiffe://demo.test/orders".parse()?);
    let server = source.mutual_tls(orders).bind(address).await?;
    server.serve(Router::new().route("/", get(hello))).await;
    Ok(())
}

async fn hello(PeerId(client): PeerId) -> String {
    format!("hello, {client}\n")
}
