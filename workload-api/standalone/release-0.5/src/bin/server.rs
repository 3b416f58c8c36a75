//! server.rs: accepts connections only from one SPIFFE ID.
#![allow(clippy::disallowed_methods, reason = "an example")]

use anyhow::Context;
use mintmark_workload_api::{AllowedPeers, X509Source};
use tokio::io::AsyncWriteExt;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // Logs rejected peers, and the reason if the agent provides no SVID.
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .init();
    let address = std::env::args().nth(1).context("usage: web ADDRESS")?;
    let orders = AllowedPeers::only("spiffe://demo.test/orders".parse()?);
    let source = X509Source::from_env().await?;
    let mut clients = source.mutual_tls(orders).listen(address).await?;
    while let Some(mut client) = clients.accept().await {
        tokio::spawn(async move {
            let greeting = format!("hello, {}\n", client.peer());
            client.write_all(greeting.as_bytes()).await?;
            client.shutdown().await
        });
    }
    Ok(())
}
