//! The property of the certificate requests of Istio proxies.

use mintmark_istio::ProxyRequest;
use mintmark_proto::istio::auth::IstioCertificateRequest;
use prost::Message as _;

/// An accepted request has a token, a cluster name within the limit and a CSR, and an error is one short line. The
/// input is the `authorization` and `clusterid` headers, one per line, followed by the message.
pub fn istio_request(data: &[u8]) {
    let mut parts = data.splitn(3, |byte| *byte == b'\n');
    let mut line = || std::str::from_utf8(parts.next()?).ok();
    let (authorization, cluster) = (line(), line());
    let Ok(message) = IstioCertificateRequest::decode(parts.next().unwrap_or_default()) else {
        return;
    };
    let header = |name: &'static str| match name {
        "authorization" => authorization,
        "clusterid" => cluster,
        _ => None,
    };
    match ProxyRequest::parse(header, &message) {
        Ok(request) => {
            assert!(authorization.unwrap().trim_end().starts_with("Bearer "));
            assert!(cluster.unwrap().len() <= 253);
            assert!(message.csr.contains("CERTIFICATE REQUEST"));
            assert!(request.csr.len() < message.csr.len());
        }
        Err(error) => {
            let text = error.to_string();
            assert!(text.len() <= 200 && !text.contains(char::is_control));
        }
    }
}
