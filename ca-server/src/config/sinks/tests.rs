#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use std::path::Path;

use mintmark_runtime::config::{ConfigFormat, parse};

use crate::config::{Config, ConfigErrors, RawConfig};

fn check(sinks: &str) -> Result<Config, ConfigErrors> {
    let text = format!(
        "trust_domain = \"example.org\"\ndata_dir = \"/data\"\n\
         listen.api = \"127.0.0.1:1\"\nlisten.peer = \"127.0.0.1:2\"\n{sinks}"
    );
    let raw: RawConfig = parse(&text, ConfigFormat::Toml, Path::new("server.toml")).unwrap();
    raw.check(&|_| None)
}

#[test]
fn every_kind_of_sink_has_a_name_without_secrets() {
    let config = check(
        r#"
        [[audit.file]]
        path = "/var/log/audit.jsonl"
        [[audit.syslog]]
        address = "siem:6514"
        ca = "/siem.pem"
        actions = ["entry.*", "x509.issue"]
        [[audit.http]]
        url = "https://siem:9428/insert/jsonline?token=x"
        ca = "/siem.pem"
        except_actions = ["x509.issue"]
        [[audit.otlp]]
        url = "http://localhost:4318/v1/logs"
        hide_spiffe_ids = true
        "#,
    )
    .unwrap();
    let names: Vec<_> = config.sinks.iter().map(|sink| sink.target.name()).collect();
    let expected = [
        "file:/var/log/audit.jsonl",
        "syslog:siem:6514",
        "http:https://siem:9428/insert/jsonline",
        "otlp:http://localhost:4318/v1/logs",
    ];
    assert_eq!(names, expected);
    assert_eq!(config.sinks[1].actions.only.len(), 2);
    assert!(config.sinks[3].hides_spiffe_ids);
}

#[test]
fn what_cannot_be_sent_safely_or_would_be_lost_is_refused() {
    for (sinks, keys) in [
        ("[[audit.file]]", vec!["audit.file.path"]),
        (
            "[[audit.file]]\npath = '/a'\n[[audit.file]]\npath = '/a'",
            vec!["audit.file.path"],
        ),
        (
            "[[audit.syslog]]\naddress = 'siem'\ncertificate = 'mine'",
            vec![
                "audit.syslog.ca",
                "audit.syslog.certificate",
                "audit.syslog.address",
            ],
        ),
        (
            "[[audit.syslog]]\naddress = 'siem:1'\nca = '/a'\nname = 'a b'",
            vec!["audit.syslog.name"],
        ),
        (
            "[[audit.http]]\nurl = 'http://siem/in'",
            vec!["audit.http.url"],
        ),
        (
            "[[audit.http]]\nurl = 'https://siem/in'",
            vec!["audit.http.ca"],
        ),
        (
            "[[audit.http]]\nurl = 'http://localhost/in'\nformat = 'xml'",
            vec!["audit.http.format"],
        ),
        (
            "[[audit.otlp]]\nurl = 'http://localhost/in'\nactions = ['Entry']\nexcept_actions = ['*']",
            vec!["audit.otlp.actions", "audit.otlp.except_actions"],
        ),
    ] {
        let found: Vec<_> = match check(sinks) {
            Ok(_) => Vec::new(),
            Err(errors) => errors.0.into_iter().map(|fault| fault.key).collect(),
        };
        assert_eq!(found, keys, "{sinks}");
    }
}
