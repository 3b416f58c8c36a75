//! Lists of hosts in the syntax of `NO_PROXY`.
//!
//! There is no standard syntax, so this accepts the same forms as Go and curl: domain names (which also match
//! subdomains), IP addresses, CIDR ranges and `*`. Items may have a port and are separated by commas or whitespace.

use std::net::IpAddr;

use crate::network::Address;

/// A parsed list.
#[derive(Clone, Debug, Default)]
pub(super) struct HostList {
    entries: Vec<(HostPattern, Option<u16>)>,
    /// Entries that can never match.
    pub(super) invalid: Vec<String>,
}

#[derive(Clone, Debug)]
enum HostPattern {
    Any,
    Domain(String),
    Range(IpAddr, u32),
}

impl HostList {
    pub(super) fn parse(text: &str) -> Self {
        let mut list = Self::default();
        let entries = text.split(|c: char| c == ',' || c.is_whitespace());
        for entry in entries.filter(|entry| !entry.is_empty()) {
            match parse_entry(entry) {
                Some(parsed) => list.entries.push(parsed),
                None => list.invalid.push(entry.to_owned()),
            }
        }
        list
    }

    pub(super) fn contains(&self, address: &Address) -> bool {
        let name = normalized_name(address.host());
        self.entries.iter().any(|(pattern, port)| {
            port.is_none_or(|port| port == address.port()) && pattern.matches(&name)
        })
    }
}

impl HostPattern {
    fn parse(text: &str) -> Option<Self> {
        if text == "*" {
            return Some(Self::Any);
        }
        let (first, prefix) = text.split_once('/').unzip();
        if let Ok(ip) = first.unwrap_or(text).trim_matches(['[', ']']).parse() {
            let width = bits(ip).1;
            let prefix = prefix.map_or(Ok(width), str::parse).ok()?;
            return (prefix <= width).then_some(Self::Range(ip, prefix));
        }
        let name = text.strip_prefix('*').unwrap_or(text);
        let name = normalized_name(name.trim_start_matches('.'));
        Address::new(&name, 0).ok().map(|_| Self::Domain(name))
    }

    fn matches(&self, host: &str) -> bool {
        match (self, host.parse::<IpAddr>()) {
            (Self::Any, _) => true,
            (Self::Domain(domain), Err(_)) => host
                .strip_suffix(domain.as_str())
                .is_some_and(|rest| rest.is_empty() || rest.ends_with('.')),
            (Self::Range(network, prefix), Ok(ip)) => {
                let ((network, width), (ip, ip_width)) = (bits(*network), bits(ip.to_canonical()));
                let differing = (network ^ ip).checked_shr(width.saturating_sub(*prefix));
                width == ip_width && differing.unwrap_or(0) == 0
            }
            _ => false,
        }
    }
}

fn parse_entry(entry: &str) -> Option<(HostPattern, Option<u16>)> {
    if let Some(pattern) = HostPattern::parse(entry) {
        return Some((pattern, None));
    }
    let (host, port) = entry.rsplit_once(':')?;
    Some((HostPattern::parse(host)?, Some(port.parse().ok()?)))
}

/// Returns an address as a number, and its width in bits.
fn bits(address: IpAddr) -> (u128, u32) {
    match address {
        IpAddr::V4(address) => (address.to_bits().into(), 32),
        IpAddr::V6(address) => (address.to_bits(), 128),
    }
}

/// Returns a host name in lower case and without a trailing dot.
pub(super) fn normalized_name(host: &str) -> String {
    host.trim_end_matches('.').to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn entries_match_as_in_other_tools() {
        for (list, address, expected) in [
            ("corp.test", "corp.test:443", true),
            ("corp.test", "a.b.CORP.test.:443", true),
            ("corp.test", "notcorp.test:443", false),
            (".corp.test", "a.corp.test:443", true),
            ("*.corp.test", "a.corp.test:443", true),
            ("a.test b.test,\tc.test,", "b.test:1", true),
            ("corp.test:8200", "corp.test:8200", true),
            ("corp.test:8200", "corp.test:443", false),
            ("a.test, * ", "10.1.2.3:443", true),
            ("10.0.0.0/8", "10.1.2.3:443", true),
            ("10.0.0.0/8", "11.1.2.3:443", false),
            ("10.1.2.3:443", "10.1.2.3:443", true),
            ("2.3", "10.1.2.3:443", false),
            ("0.0.0.0/0", "[fd00::1]:443", false),
            ("::/0", "[fd00::1]:443", true),
            ("fd00::1", "[fd00::1]:443", true),
            ("[fd00::1]:80", "[fd00::1]:443", false),
            ("", "corp.test:443", false),
        ] {
            let found = HostList::parse(list).contains(&address.parse().unwrap());
            assert_eq!(found, expected, "{address} in {list:?}");
        }
    }

    #[test]
    fn entries_that_can_never_match_are_reported() {
        let list = HostList::parse("https://a.test,10.0.0.0/33,10.*,b.test");
        assert_eq!(list.invalid, ["https://a.test", "10.0.0.0/33", "10.*"]);
    }
}
