//! `mintmark ui`, and a browser that only fetches.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};

use super::status_page::{PageResponse, send_request};

/// A page that runs; it ends with the value.
#[derive(Debug)]
pub struct UiPage {
    child: Child,
    /// The login URL that the command printed.
    pub url: String,
    /// `HOST:PORT`.
    pub host: String,
    folder: String,
    cookie: String,
}

impl UiPage {
    /// Starts `mintmark ui`, and goes in as a browser does.
    ///
    /// # Panics
    /// If it does not start, or the login fails.
    pub fn open(mut command: Command) -> Self {
        command.args(["--no-browser", "-o", "json"]);
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut lines = lines.map_while(Result::ok);
        let line = lines
            .find(|line| line.contains("http"))
            .expect("it prints its address");
        let url = line.split('"').nth(3).unwrap().to_owned();
        let (host, path) = url
            .strip_prefix("http://")
            .unwrap()
            .split_once('/')
            .unwrap();
        let request = format!("GET /{path} HTTP/1.1\r\nHost: {host}\r\n");
        let entered = send_request(host, &request).unwrap();
        assert_eq!(entered.code, 303, "{entered:?}");
        Self {
            child,
            host: host.to_owned(),
            folder: entered.location,
            cookie: entered.cookie.split(';').next().unwrap().to_owned(),
            url,
        }
    }

    /// A page, as the browser gets it that was let in.
    pub fn fetch(&self, page: &str) -> PageResponse {
        self.request("GET", &self.host, page, &self.cookie)
    }

    /// The same with another method, `Host` or cookie.
    ///
    /// # Panics
    /// If there is no response.
    pub fn request(&self, method: &str, host: &str, page: &str, cookie: &str) -> PageResponse {
        let head = format!(
            "{method} {}{page} HTTP/1.1\r\nHost: {host}\r\nCookie: {cookie}\r\n",
            self.folder
        );
        send_request(&self.host, &head).unwrap()
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// The session cookie.
    pub fn cookie(&self) -> &str {
        &self.cookie
    }
}

impl Drop for UiPage {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
