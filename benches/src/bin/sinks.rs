//! How many leaves of the audit log a second each kind of sink takes.
//!
//!     cargo run --release -p benches --bin sinks
//!
//! The receivers run in this process and only read, so the figures are about the sinks.

#![allow(
    clippy::print_stdout,
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::cast_precision_loss,
    reason = "a measuring tool"
)]

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use benches::sample_log;
use benches::table::print_row;
use mintmark_audit::sink::endpoint::WebEndpoint;
use mintmark_audit::sink::file::FileSink;
use mintmark_audit::sink::http::{BodyFormat, HttpReceiver};
use mintmark_audit::sink::otlp::OtlpReceiver;
use mintmark_audit::sink::remote::{RecordReceiver, RemoteSink};
use mintmark_audit::sink::syslog::SyslogReceiver;
use mintmark_audit::sink::view::SinkRecordFormatter;
use mintmark_audit::sink::{AuditSink, BATCH_LEAVES_MAX, SinkLeaf, SinkMetrics};
use mintmark_events::document::LeafDocument;
use mintmark_runtime::host::Host;
use mintmark_runtime::network::{Address, BoxStream};
use mintmark_runtime::tls;
use rustls::ServerConfig;
use rustls_pki_types::PrivatePkcs8KeyDer;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const LOG: &str = "example.org/audit/1";
const BATCHES: u64 = 200;
const LIMIT: Duration = Duration::from_secs(10);
const ANSWER: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";

#[tokio::main]
async fn main() {
    let directory = tempfile::tempdir().unwrap();
    let host = Host::os();
    let ca = directory.path().join("ca.pem");
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    std::fs::write(&ca, made.cert.pem()).unwrap();
    let key = PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
    let config = ServerConfig::builder_with_provider(mintmark_identity::tls::crypto_provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![made.cert.der().clone()], key.into());
    let config = Arc::new(config.unwrap());
    let (syslog, web) = (
        listen(&host, &config, false).await,
        listen(&host, &config, true).await,
    );
    let endpoint = WebEndpoint {
        address: format!("https://localhost:{}/", web.port())
            .parse()
            .unwrap(),
        ca: Some(ca.clone()),
        headers_file: None,
    };
    let receivers: [(&str, Box<dyn RecordReceiver>); 3] = [
        (
            "syslog",
            Box::new(SyslogReceiver {
                host: host.clone(),
                address: syslog,
                tls_server_name: "localhost".try_into().unwrap(),
                ca_file: ca,
                client_svid: None,
                sender_hostname: "ca1".to_owned(),
            }),
        ),
        (
            "HTTP, JSON lines",
            Box::new(HttpReceiver {
                host: host.clone(),
                endpoint: endpoint.clone(),
                format: BodyFormat::JsonLines,
                hmac_key_file: None,
            }),
        ),
        (
            "OTLP",
            Box::new(OtlpReceiver {
                host: host.clone(),
                endpoint,
            }),
        ),
    ];
    println!("| Sink | Leaves per second | Of the file |\n|--|--|--|");
    let path = directory.path().join("audit.jsonl");
    let file = FileSink::new(
        Arc::clone(&host.disk),
        &path,
        SinkRecordFormatter::default(),
    );
    let of_file = measure(Box::new(file)).await;
    print_row("file", &format!("{of_file:.0} | 100 %"));
    for (name, receiver) in receivers {
        let sink = remote(&host, directory.path(), name, receiver);
        let figure = measure(Box::new(sink)).await;
        let ratio = figure / of_file * 100.0;
        print_row(name, &format!("{figure:.0} | {ratio:.0} %"));
    }
}

fn remote(host: &Host, data: &Path, name: &str, receiver: Box<dyn RecordReceiver>) -> RemoteSink {
    let refused = SinkMetrics::default().placeholder_counter(name);
    let disk = Arc::clone(&host.disk);
    let (view, clock) = (SinkRecordFormatter::default(), Arc::clone(&host.clock));
    RemoteSink::new(name.to_owned(), receiver, view, disk, data, clock, refused)
}

async fn measure(mut sink: Box<dyn AuditSink>) -> f64 {
    sink.resume(LOG).await.unwrap();
    let batches: Vec<_> = (0..BATCHES)
        .map(|batch| (batch * BATCH_LEAVES_MAX..).take(BATCH_LEAVES_MAX as usize))
        .map(|indices| indices.map(leaf).collect())
        .collect();
    let begun = Instant::now();
    for batch in batches {
        sink.deliver(batch).await.unwrap();
    }
    (BATCHES * BATCH_LEAVES_MAX) as f64 / begun.elapsed().as_secs_f64()
}

/// A leaf as most are: a certificate was issued.
fn leaf(index: u64) -> SinkLeaf {
    let document = LeafDocument::decode(index, &sample_log::sample_leaf(index)).unwrap();
    SinkLeaf { index, document }
}

/// Accepts connections and reads what comes; `answers` to requests of HTTP.
async fn listen(host: &Host, config: &Arc<ServerConfig>, answers: bool) -> Address {
    let any = Address::parse("127.0.0.1:0").unwrap();
    let mut listener = host.network.listen(&any).await.unwrap();
    let port = Address::parse(&listener.local_address()).unwrap().port();
    let config = Arc::clone(config);
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            tokio::spawn(serve(stream, Arc::clone(&config), answers));
        }
    });
    Address::new("localhost", port).unwrap()
}

async fn serve(stream: BoxStream, config: Arc<ServerConfig>, answers: bool) {
    let mut stream = tls::accept(stream, config, LIMIT).await.unwrap().stream;
    let mut heard = Vec::new();
    if !answers {
        stream.read_to_end(&mut heard).await.unwrap();
        return;
    }
    let mut wanted = None;
    while wanted.is_none_or(|wanted| heard.len() < wanted) {
        stream.read_buf(&mut heard).await.unwrap();
        wanted = wanted.or_else(|| length(&heard));
    }
    stream.write_all(ANSWER).await.unwrap();
    let _ = stream.shutdown().await;
}

/// The length of a request, once its head is there.
fn length(heard: &[u8]) -> Option<usize> {
    let head = heard.windows(4).position(|four| four == b"\r\n\r\n")?;
    let text = std::str::from_utf8(heard.get(..head)?).ok()?;
    let mut lines = text.lines();
    let body = lines.find_map(|line| line.strip_prefix("content-length: "))?;
    Some(head + 4 + body.parse::<usize>().ok()?)
}
