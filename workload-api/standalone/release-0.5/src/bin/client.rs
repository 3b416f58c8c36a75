//! client.rs: connects to a server and verifies its SPIFFE ID.
#![allow(clippy::print_stdout, reason = "an example")]

use anyhow::Context;
use mintmark_workload_api::{AllowedPeers, X509Source};
use tokio::io::AsyncReadExt;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // Logs rejected peers, and the reason if the agent provides no SVID.
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .init();
    let address = std::env::args().nth(1).context("usage: orders ADDRESS")?;
    let web = AllowedPeers::only("spiffe://demo.test/web".parse()?);
    let source = X509Source::from_env().await?;
    let mut server = source.mutual_tls(web).connect(address).await?;
    let mut greeting = String::new();
    server.read_to_string(&mut greeting).await?;
    print!("{greeting}");
    Ok(())
}
