//! jwt.rs: authenticates HTTP requests with JWT-SVIDs.
#![allow(clippy::print_stdout, reason = "an example")]

use axum::{Router, routing::get};
use mintmark_workload_api::{AllowedPeers, Audience, JwtSource, X509Source};
use mintmark_workload_api::{AttachJwtLayer, PeerJwt, RequireJwtLayer};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let (Some(role), Some(address)) = (arguments.next(), arguments.next()) else {
        anyhow::bail!("usage: jwt web|orders ADDRESS");
    };
    let source = X509Source::from_env().await?.with_hint(&role).await?;
    let (tokens, audience) = (JwtSource::from_env().await?, Audience::new(["web"])?);
    if role == "web" {
        // Any workload may connect, such as a proxy, but the token must belong to `orders`.
        let tls = source.mutual_tls(AllowedPeers::members_of("demo.test".parse()?));
        let orders = AllowedPeers::only("spiffe://demo.test/orders".parse()?);
        let hello = async |PeerJwt(token)| format!("hello, {}", token.spiffe_id);
        let app = Router::new()
            .route("/", get(hello))
            .layer(RequireJwtLayer::new(tokens, audience, orders));
        tls.bind(address).await?.serve(app).await;
    } else {
        let tls = source.mutual_tls(AllowedPeers::only("spiffe://demo.test/web".parse()?));
        let jwt = AttachJwtLayer::new(tokens, audience).with_hint(&role);
        let client = tls.http_client()?.with_jwt(jwt);
        let response = client.get(format!("https://{address}/")).send().await?;
        println!("{}", response.error_for_status()?.text().await?);
    }
    Ok(())
}
