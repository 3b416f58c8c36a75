//! Runs a client against a scripted server, for parsers that are reachable only through a request. The network and the
//! disk are in memory, so a URL or a path in the input cannot reach the real machine.

use mintmark_identity::clock::Timestamp;
use mintmark_runtime::Host;
use mintmark_runtime::testing::MemoryHost;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// The URL of the scripted server.
pub const SERVER: &str = "http://127.0.0.1:8080";

/// Sends one of `responses` on each connection, and then repeats the last. Returns the client's result, and the bytes
/// that it sent on each connection.
pub fn run<T>(responses: &[&[u8]], client: impl AsyncFnOnce(Host) -> T) -> (T, Vec<Vec<u8>>) {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_time().build().unwrap().block_on(async {
        let host = MemoryHost::new(Timestamp::from_unix_secs(1_790_000_000), 1).host();
        let address = SERVER.trim_start_matches("http://").parse().unwrap();
        let mut listener = host.network.listen(&address).await.unwrap();
        let (finish, mut finished) = tokio::sync::oneshot::channel::<()>();
        let client = async {
            let result = Box::pin(client(host)).await;
            drop(finish);
            result
        };
        let server = async {
            let mut requests = Vec::new();
            loop {
                let (mut stream, _) = tokio::select! {
                    biased;
                    accepted = listener.accept() => accepted.unwrap(),
                    _ = &mut finished => return requests,
                };
                let response = responses[requests.len().min(responses.len() - 1)];
                let mut request = Vec::new();
                // HTTP clients reject a response that precedes the request, and may disconnect at any point.
                let _ = stream.read_buf(&mut request).await;
                let _ = stream.write_all(response).await;
                let _ = stream.shutdown().await;
                let _ = stream.read_to_end(&mut request).await;
                requests.push(request);
            }
        };
        tokio::join!(client, server)
    })
}
