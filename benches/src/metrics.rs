//! Reads a server's `/metrics` and probes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Values by metric name, summed over labels, and also by `name{labels}`.
#[derive(Debug, Clone, Default)]
pub struct Metrics(BTreeMap<String, f64>);

impl Metrics {
    pub async fn scrape(address: SocketAddr) -> Result<Self> {
        Ok(Self::parse(&get(address, "/metrics").await?))
    }

    fn parse(text: &str) -> Self {
        let mut values = BTreeMap::new();
        for line in text.lines().filter(|line| line.starts_with("mintmark_")) {
            let name = line.split(['{', ' ']).next().unwrap_or_default();
            if let Some(Ok(value)) = line.rsplit(' ').next().map(str::parse::<f64>) {
                *values.entry(name.to_owned()).or_default() += value;
                if let Some(end) = line.rfind('}') {
                    values.insert(line[..=end].to_owned(), value);
                }
            }
        }
        Self(values)
    }

    /// The first metric whose name ends with `suffix`, or `None` if the server exports none.
    pub fn get(&self, suffix: &str) -> Option<f64> {
        let found = self.0.iter().find(|(name, _)| name.ends_with(suffix));
        found.map(|(_, value)| *value)
    }
}

/// Returns the response to a GET request, including its header. Fails unless the status is 200.
pub async fn get(address: SocketAddr, path: &str) -> Result<String> {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        let request = format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut text = String::new();
        stream.read_to_string(&mut text).await?;
        anyhow::Ok(text)
    };
    let text = tokio::time::timeout(Duration::from_secs(5), exchange).await??;
    ensure!(text.split(' ').nth(1) == Some("200"), "{path}: {text}");
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_summed_and_a_missing_metric_is_not_zero() {
        let metrics = Metrics::parse(
            "# HELP mintmark_b_total 7\nmintmark_a_total{kind=\"x y\"} 2\nmintmark_a_total{kind=\"z\"} 3\n",
        );
        assert_eq!(metrics.get("a_total"), Some(5.0));
        assert_eq!(metrics.get("a_total{kind=\"z\"}"), Some(3.0));
        assert_eq!(metrics.get("b_total"), None);
    }
}
