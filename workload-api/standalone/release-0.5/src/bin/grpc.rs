//! gRPC between two mutually authenticated workloads, with tonic: `web` serves health checks, and
//! `orders` calls it.
//!
//! Both workloads run from this executable, so they select their identities by hint. Start
//! `mintmark dev --trust-domain demo.test` and paste the line that it prints. Then run the following for both `web` and
//! `orders`:
//!
//! ```sh
//! mintmark entry create --parent-id spiffe://demo.test/node/dev --spiffe-id spiffe://demo.test/web \
//!     --selector unix:uid:$(id -u) --hint web
//! cargo run -p mintmark-workload-api --example grpc -- web 127.0.0.1:8443
//! ```
#![allow(clippy::print_stdout, reason = "an example")]

use hyper_util::rt::TokioIo;
use mintmark_workload_api::{AllowedPeers, SpiffeId, X509Source};
use tonic::transport::{Endpoint, Server};
use tonic::{Request, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::HealthService;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // Logs rejected peers, and the reason if the agent provides no SVID.
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .init();
    let mut words = std::env::args().skip(1);
    let (Some(role), Some(address)) = (words.next(), words.next()) else {
        anyhow::bail!("usage: grpc web|orders ADDRESS");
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
    let tls = source.mutual_tls(web).protocols(["h2"]);
    // Called for each new connection.
    let connector = tower::service_fn(move |_| {
        let (tls, address) = (tls.clone(), address.clone());
        async move { tls.connect(address).await.map(TokioIo::new) }
    });
    let channel = Endpoint::from_static("http://web")
        .connect_with_connector(connector)
        .await?;
    let answer = HealthClient::new(channel)
        .check(HealthCheckRequest::default())
        .await?;
    println!("web is {:?}", answer.into_inner().status());
    Ok(())
}

async fn serve(source: X509Source, address: String) -> anyhow::Result<()> {
    let orders = AllowedPeers::only("spiffe://demo.test/orders".parse()?);
    let clients = source
        .mutual_tls(orders)
        .protocols(["h2"])
        .listen(address)
        .await?;
    let health = HealthService::from_health_reporter(tonic_health::server::HealthReporter::new());
    let service = HealthServer::with_interceptor(health, log_client);
    Server::builder()
        .add_service(service)
        .serve_with_incoming(clients)
        .await?;
    Ok(())
}

/// Each request carries the client's identity.
fn log_client(request: Request<()>) -> Result<Request<()>, Status> {
    if let Some(client) = request.extensions().get::<SpiffeId>() {
        println!("{client} asks");
    }
    Ok(request)
}
