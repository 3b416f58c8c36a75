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
use axum::extract::ConnectInfo;
use axum::extract::connect_info::Connected;
use axum::routing::get;
use axum::serve::{IncomingStream, Listener as AxumListener};
use mintmark_workload_api::{AllowedPeers, Connection, Listener, SpiffeId, X509Source};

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
    let client = reqwest::Client::builder()
        .tls_backend_preconfigured(source.mutual_tls(web).client_config()?)
        .build()?;
    let answer = client.get(format!("https://{address}/")).send().await?;
    print!("{}", answer.text().await?);
    Ok(())
}

async fn serve(source: X509Source, address: String) -> anyhow::Result<()> {
    let orders = AllowedPeers::only("spiffe://demo.test/orders".parse()?);
    let clients = source.mutual_tls(orders).listen(address).await?;
    let app = Router::new().route("/", get(hello));
    let service = app.into_make_service_with_connect_info::<Client>();
    axum::serve(Clients(clients), service).await?;
    Ok(())
}

async fn hello(ConnectInfo(client): ConnectInfo<Client>) -> String {
    format!("hello, {}\n", client.0)
}

/// The authenticated client, for handlers.
#[derive(Clone)]
struct Client(SpiffeId);

impl Connected<IncomingStream<'_, Clients>> for Client {
    fn connect_info(stream: IncomingStream<'_, Clients>) -> Self {
        Self(stream.remote_addr().clone())
    }
}

/// Adapts the listener for axum, using each client's SPIFFE ID as its address.
struct Clients(Listener);

impl AxumListener for Clients {
    type Io = Connection;
    type Addr = SpiffeId;

    async fn accept(&mut self) -> (Connection, SpiffeId) {
        match self.0.accept().await {
            Some(client) => {
                let peer = client.peer().clone();
                (client, peer)
            }
            // The runtime is shutting down.
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> std::io::Result<SpiffeId> {
        Err(std::io::ErrorKind::Unsupported.into())
    }
}
