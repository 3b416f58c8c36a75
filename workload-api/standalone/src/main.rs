//! An application that uses ring, and every adapter. Each role prints one line once it works.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use axum::Router;
use axum::routing::get;
use mintmark_workload_api::types::hyper_util::rt::TokioIo;
use mintmark_workload_api::types::tower::{Layer as _, service_fn};
use mintmark_workload_api::types::{Usage, VerifiedX509Svid};
use mintmark_workload_api::{
    AllowedPeers, AttachJwtLayer, Audience, JwtSource, MutualTls, PeerId, PeerJwt, RequireJwtLayer,
    X509Source,
};
use tokio::io::AsyncReadExt as _;
use tonic::service::Routes;
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

#[tokio::main]
async fn main() -> Result<()> {
    // This panics if a dependency enables TLS in reqwest. It comes first, because rustls installs a provider below.
    let _ = mintmark_workload_api::types::reqwest::Client::new();
    // This panics if a dependency enables a second provider.
    let _ = rustls::ClientConfig::builder();

    let arguments: Vec<String> = std::env::args().collect();
    let [_, role, hint, address] = &arguments[..] else {
        bail!("usage: standalone serve|call|stream HINT ADDRESS");
    };
    let source = X509Source::from_env().await?.with_hint(hint).await?;
    let own: VerifiedX509Svid = source.verify(source.svid()?.chain(), Usage::Either)?;
    let peers = AllowedPeers::under("spiffe://demo.test".parse()?);
    let tls = source.mutual_tls(peers.clone());
    let (tokens, audience) = (JwtSource::from_env().await?, Audience::new(["web"])?);
    let attach = AttachJwtLayer::new(tokens.clone(), audience.clone()).with_hint(hint);
    match role.as_str() {
        "serve" => serve(tls, RequireJwtLayer::new(tokens, audience, peers), address).await,
        "call" => call(tls, attach, address, own.spiffe_id.as_str()).await,
        "stream" => stream(tls, attach, address.clone()).await,
        _ => bail!("unknown role {role}"),
    }
}

/// Serves HTTP and gRPC on one port, and prints its address.
async fn serve(tls: MutualTls, jwt: RequireJwtLayer, address: &str) -> Result<()> {
    let (_reporter, health) = tonic_health::server::health_reporter();
    let claims = async |PeerJwt(token)| format!("{:?}", token.claims);
    let app = Router::new()
        .route("/", get(async |PeerId(id)| id.to_string()))
        .route("/claims", get(claims))
        // Outlasts the time for which a revoked connection drains.
        .route(
            "/slow",
            get(|| tokio::time::sleep(Duration::from_millis(1500))),
        )
        .merge(Routes::new(health).into_axum_router())
        .layer(jwt);
    let server = tls.bind(address).await?;
    println!("{}", server.local_addr());
    server.serve(app).await;
    Ok(())
}

/// Prints its claims as the server sees them, then sends requests until one fails or standard input ends.
async fn call(tls: MutualTls, jwt: AttachJwtLayer, address: &str, own_id: &str) -> Result<()> {
    let url = format!("https://{address}");
    ensure!(tls.http_client()?.get(&url).send().await?.status() == 401);
    let http = tls.http_client()?.with_jwt(jwt.clone());
    let get = async |path| {
        let response = http.get(format!("{url}{path}")).send().await?;
        anyhow::Ok(response.error_for_status()?.text().await?)
    };
    let mut grpc = HealthClient::new(tls.channel(&url)?.with_jwt(jwt));
    let mut quick_calls = async || {
        ensure!(get("/").await? == own_id);
        Ok(grpc.check(HealthCheckRequest::default()).await?)
    };
    quick_calls().await?;
    println!("{}", get("/claims").await?);
    let mut stdin = tokio::io::stdin();
    tokio::select! {
        _ = stdin.read_u8() => {}
        result = repeat(&mut quick_calls) => result?,
        result = repeat(async || get("/slow").await) => result?,
    }
    quick_calls().await.map(drop)
}

async fn repeat<T>(mut request: impl AsyncFnMut() -> Result<T>) -> Result<()> {
    loop {
        tokio::time::timeout(Duration::from_secs(20), request()).await??;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Holds a gRPC stream until it fails. The connection is not supervised, so only the server can close it.
async fn stream(tls: MutualTls, jwt: AttachJwtLayer, address: String) -> Result<()> {
    let connector = service_fn(move |_| {
        let (tls, address) = (tls.clone().protocols(["h2"]), address.clone());
        async move { tls.connect(address).await.map(TokioIo::new) }
    });
    let channel = Endpoint::from_static("http://web").connect_with_connector_lazy(connector);
    let mut client = HealthClient::new(jwt.assume_encrypted().layer(channel));
    let mut stream = client
        .watch(HealthCheckRequest::default())
        .await?
        .into_inner();
    ensure!(stream.message().await?.is_some());
    println!("open");
    ensure!(stream.message().await.is_err());
    Ok(())
}
