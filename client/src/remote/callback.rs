//! A loopback listener that receives one browser redirect after sign-in.
//!
//! Only a callback with the expected `state` is accepted, and all other requests have no effect. Each connection has
//! size and time limits, and connections do not block each other.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use mintmark_proto::code;
use mintmark_runtime::host::Host;
use mintmark_runtime::network::{Address, BoxStream, Listener};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::openid::ProviderRefusal;
use crate::failure::Failure;

/// Maximum number of bytes read from a request.
const REQUEST_MAX: usize = 16 * 1024;
/// Timeout per connection.
const TIMEOUT: Duration = Duration::from_secs(20);
const PATH: &str = "/callback";

/// A listener waiting for the browser's callback.
pub struct BrowserCallback {
    listener: Box<dyn Listener>,
    state: String,
}

/// A classified HTTP request.
enum Request {
    /// The callback, with an authorization code or the provider's error.
    Answer(Result<String, ProviderRefusal>),
    /// An unrelated request, such as for a favicon.
    Other,
}

impl BrowserCallback {
    /// Listens on `port`, or on any free port if `port` is 0. Only callbacks with a matching `state` are accepted.
    pub async fn listen(port: u16, state: String, host: &Host) -> Result<Self, Failure> {
        let failed = |cause: &dyn std::error::Error| {
            let what = format!("cannot listen for the browser callback on port {port}");
            Failure::new(code::CALLBACK_PORT_IN_USE, what).with_cause(cause)
        };
        let address = Address::new("127.0.0.1", port).map_err(|e| failed(&e))?;
        let listener = host.network.listen(&address).await;
        let listener = listener.map_err(|e| failed(&e))?;
        Ok(Self { listener, state })
    }

    pub fn redirect_uri(&self) -> String {
        format!("http://{}{PATH}", self.listener.local_address())
    }

    /// Waits for the authorization code or the provider's error.
    pub async fn wait_for_code(mut self) -> Result<String, ProviderRefusal> {
        let mut open = FuturesUnordered::new();
        loop {
            let answered = tokio::select! {
                accepted = self.listener.accept() => {
                    if let Ok((stream, _)) = accepted {
                        let state = self.state.clone();
                        open.push(tokio::time::timeout(TIMEOUT, answer(stream, state)));
                    }
                    continue;
                }
                Some(answered) = open.next() => answered,
            };
            if let Ok(Request::Answer(code)) = answered {
                return code;
            }
        }
    }
}

async fn answer(mut stream: BoxStream, state: String) -> Request {
    let mut head = Vec::new();
    while !head.windows(4).any(|end| end == b"\r\n\r\n") && head.len() < REQUEST_MAX {
        match stream.read_buf(&mut head).await {
            Ok(1..) => {}
            _ => return Request::Other,
        }
    }
    let head = String::from_utf8_lossy(&head);
    let request = read(head.lines().next().unwrap_or_default(), &state);
    let (status, text) = match &request {
        Request::Answer(Ok(_)) => (
            "200 OK",
            "You can close this window and return to the terminal.",
        ),
        Request::Answer(Err(_)) => (
            "200 OK",
            "Sign-in failed. See the terminal for details; you can close this window.",
        ),
        Request::Other => ("404 Not Found", "Not found."),
    };
    let page = format!("<!doctype html><meta charset=utf-8><title>Mintmark</title><p>{text}");
    let answer = format!(
        "HTTP/1.1 {status}\r\ncontent-type: text/html; charset=utf-8\r\ncontent-length: {}\r\n\
         content-security-policy: default-src 'none'\r\ncache-control: no-store\r\nreferrer-policy: no-referrer\r\n\
         connection: close\r\n\r\n{page}",
        page.len()
    );
    // The code is valid even if the response cannot be delivered.
    let _ = stream.write_all(answer.as_bytes()).await;
    let _ = stream.shutdown().await;
    request
}

/// Parses the request line.
fn read(line: &str, state: &str) -> Request {
    let mut words = line.split(' ');
    let query = match (words.next(), words.next()) {
        (Some("GET"), Some(target)) => target
            .strip_prefix(PATH)
            .and_then(|rest| rest.strip_prefix('?')),
        _ => None,
    };
    let Some(query) = query else {
        return Request::Other;
    };
    let (mut code, mut error, mut said, mut shown) = (None, None, String::new(), None);
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        match &*name {
            "code" => code = Some(value.into_owned()),
            "error" => error = Some(value.into_owned()),
            "error_description" => said = value.into_owned(),
            "state" => shown = Some(value.into_owned()),
            _ => {}
        }
    }
    if shown.as_deref() != Some(state) {
        return Request::Other;
    }
    match (error, code) {
        (None, Some(code)) => Request::Answer(Ok(code)),
        (error, _) => Request::Answer(Err(ProviderRefusal {
            error: error.unwrap_or_else(|| "no authorization code was returned".to_owned()),
            error_description: said,
        })),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn only_an_answer_with_the_right_state_counts() {
        let code = |line: &str| match read(line, "s 1") {
            Request::Answer(answer) => Some(answer.map_err(|refusal| refusal.to_string())),
            Request::Other => None,
        };
        let good = code("GET /callback?code=a%2Fb&state=s%201 HTTP/1.1");
        assert_eq!(good, Some(Ok("a/b".to_owned())));
        let refused =
            code("GET /callback?error=access_denied&error_description=No+way&state=s+1 HTTP/1.1");
        assert_eq!(refused, Some(Err("access_denied No way".to_owned())));
        for other in [
            "",
            "GET /favicon.ico HTTP/1.1",
            "GET /callback HTTP/1.1",
            "GET /callback?code=a HTTP/1.1",
            "GET /callback?code=a&state=s HTTP/1.1",
            "POST /callback?code=a&state=s%201 HTTP/1.1",
        ] {
            assert_eq!(code(other), None, "{other}");
        }
    }

    #[tokio::test]
    async fn a_port_that_is_taken_is_told() {
        let host = Host::os();
        let first = BrowserCallback::listen(0, String::new(), &host)
            .await
            .unwrap();
        let port = Address::parse(&first.listener.local_address());
        let second = BrowserCallback::listen(port.unwrap().port(), String::new(), &host).await;
        let refused = second.err().unwrap().to_string();
        assert!(refused.contains("MM-3633"), "{refused}");
    }
}
