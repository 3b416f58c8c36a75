//! Properties of proxy URLs, host lists such as `NO_PROXY`, and responses to `CONNECT`.

use std::sync::Arc;
use std::time::Duration;

use mintmark_runtime::environment::Environment;
use mintmark_runtime::http::outbound::{OutboundSettings, TLS12_HOSTS_VARIABLE};
use mintmark_runtime::http::web::{Retries, WebClient};
use mintmark_runtime::network::Address;
use mintmark_runtime::testing::disk::SimDisk;
use mintmark_runtime::tls::web::{CertificateChecks, WebTrust, web_client_config};

use super::scripted::{self, SERVER};

/// The limit on the head of a response to `CONNECT`.
pub const RESPONSE_HEAD_MAX: usize = 16 * 1024;

fn settings(name: &str, value: &str) -> OutboundSettings {
    OutboundSettings::from_environment(&Environment::from_iter([(name, value)]))
}

/// An error never quotes a proxy URL, any password is accepted, and the entries of a host list are independent.
pub fn proxy_settings(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let disk = SimDisk::new(1);
    let problems = |url: &str| settings("HTTPS_PROXY", url).problems(&disk);
    let fixed_texts = [Vec::new(), problems("ftp://proxy"), problems("a b")];
    assert!(fixed_texts.contains(&problems(&text)));
    assert!(problems(&format!("http://user:{text}@proxy.test")).is_empty());

    // This variable has the same parser as `NO_PROXY`, and its matches can be observed without a request.
    let hosts = ["a.example.org", "example.org", "10.1.2.3", "fd00::1"];
    let matches = |list: &str| {
        let settings = settings(TLS12_HOSTS_VARIABLE, list);
        hosts.map(|host| settings.allows_tls12(&Address::new(host, 443).unwrap()))
    };
    let entries: Vec<_> = text.split(',').map(matches).collect();
    let union: [bool; 4] = std::array::from_fn(|host| entries.iter().any(|entry| entry[host]));
    let whole = matches(&text);
    assert_eq!(whole, union);
    assert!(whole[0] || !whole[1], "a domain matches its subdomains");
}

/// The client uses a tunnel only after a complete 2xx response within the size limit. Returns true if it did.
pub fn proxy_response(data: &[u8]) -> bool {
    let (outcome, requests) = scripted::run(&[data], async |mut host| {
        host.outbound = Arc::new(settings("HTTPS_PROXY", SERVER));
        // No handshake can complete, so no roots are needed.
        let trust = WebTrust {
            checks: CertificateChecks::None,
            ..WebTrust::default()
        };
        let tls = web_client_config(Arc::clone(&host.clock), trust).unwrap();
        let web = WebClient {
            host,
            timeout: Duration::from_secs(60),
            response_bytes_max: 1024,
        };
        let request = web.get_request(&"https://a.test/".parse().unwrap());
        let request = request.unwrap().tls_config(Arc::new(tls));
        request.retries(Retries::NONE).send().await
    });
    assert!(outcome.is_err());
    let [sent] = requests.as_slice() else {
        panic!("the client connected {} times", requests.len());
    };
    assert!(sent.starts_with(b"CONNECT a.test:443 "));
    let head_end = sent.windows(4).position(|four| four == b"\r\n\r\n");
    let is_tunneled = sent.len() > head_end.unwrap() + 4;
    if is_tunneled {
        let head = String::from_utf8_lossy(&data[..data.len().min(RESPONSE_HEAD_MAX)]);
        let status = head.split_ascii_whitespace().nth(1).unwrap();
        assert!(head.starts_with("HTTP/1.") && status.starts_with('2'));
        assert!(head.contains("\n\r\n") || head.contains("\n\n"));
    }
    is_tunneled
}
