//! Tests that configuration errors identify the exact problem.
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;

use super::*;
use crate::disk::MODE_PUBLIC;
use crate::network::Address;
use crate::testing::disk::SimDisk;

#[derive(Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
struct Raw {
    trust_domain: String,
    server: Server,
    #[serde(default)]
    peers: Vec<Server>,
    #[serde(default)]
    labels: BTreeMap<String, Server>,
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
struct Server {
    listen: Address,
    #[serde(default)]
    ttl: Option<DurationText>,
}

const TOML: &str = "\
trust_domain = \"example.org\"

[server]
listen = \"127.0.0.1:8081\"
ttl = \"1h30m\"
";

const YAML: &str = "\
trust_domain: example.org

server:
  listen: 127.0.0.1:8081
  ttl: 1h30m
";

fn toml(text: &str) -> Result<Raw, ConfigError> {
    parse(text, ConfigFormat::Toml, Path::new("server.toml"))
}

fn yaml(text: &str) -> Result<Raw, ConfigError> {
    parse(text, ConfigFormat::Yaml, Path::new("server.yaml"))
}

#[test]
fn both_languages_say_the_same() {
    let from_toml = toml(TOML).unwrap();
    assert_eq!(from_toml, yaml(YAML).unwrap());
    let ttl = from_toml.server.ttl.unwrap();
    assert_eq!(ttl.0, Duration::from_secs(5400));
}

#[test]
fn an_unknown_key_is_named_with_its_place_and_the_one_meant() {
    let text = TOML.replace("listen", "lisen");
    let error = toml(&text).unwrap_err();
    assert_eq!(
        error.to_string(),
        "server.toml:4: unknown key \"server.lisen\", did you mean \"listen\"?"
    );
    let text = YAML.replace("listen", "lisen");
    let error = yaml(&text).unwrap_err();
    assert_eq!(
        error.to_string(),
        "server.yaml:4: unknown key \"server.lisen\", did you mean \"listen\"?"
    );
}

#[test]
fn an_unknown_key_like_no_other_lists_what_exists() {
    let text = format!("{TOML}color = 1\n");
    let error = toml(&text).unwrap_err();
    assert_eq!(
        error.to_string(),
        "server.toml:6: unknown key \"server.color\", expected one of listen, ttl"
    );
    let text = format!("color: 1\n{YAML}");
    let error = yaml(&text).unwrap_err();
    assert!(
        matches!(&error, ConfigError::UnknownKeys(keys) if keys[0].key == "color" && keys[0].suggestion.is_none()),
        "{error}"
    );
}

#[test]
fn all_unknown_keys_are_named_in_the_order_of_their_lines() {
    let expected = |file: &str, [first, second, third]: [u8; 3]| {
        format!(
            "{file}:{first}: unknown key \"trust_domian\", did you mean \"trust_domain\"?\n\
             {file}:{second}: unknown key \"server.colour\", expected one of listen, ttl\n\
             {file}:{third}: unknown key \"peers[0].listn\", did you mean \"listen\"?"
        )
    };
    let text =
        format!("trust_domian = \"a\"\n{TOML}colour = [\n  1,\n]\n[[peers]]\nlistn = \"a:1\"\n");
    assert_eq!(
        toml(&text).unwrap_err().to_string(),
        expected("server.toml", [1, 7, 11])
    );
    let text =
        format!("trust_domian: a\n{YAML}  colour:\n  - ttk: 1\n  # red\npeers:\n- listn: a:1\n");
    assert_eq!(
        yaml(&text).unwrap_err().to_string(),
        expected("server.yaml", [1, 7, 11])
    );
}

#[test]
fn what_follows_from_a_misspelt_key_is_not_told() {
    for error in [
        toml("trust_domain = \"a\"\n[sarver]\nlisten = \"a:1\"\n").unwrap_err(),
        yaml("trust_domain: a\nnothing_like_it:\n  listen: a:1\n").unwrap_err(),
        yaml("{trust_domain: a, sarver: {listen: 'a:1'}}\n").unwrap_err(),
    ] {
        let ConfigError::UnknownKeys(keys) = &error else {
            panic!("{error}");
        };
        assert_eq!(keys.len(), 1, "{error}");
    }
}

#[test]
fn keys_inside_lists_and_maps_have_their_path() {
    let text = format!("{TOML}[[peers]]\nlisten = \"a:1\"\n[[peers]]\nlistn = \"a:1\"\n");
    let error = toml(&text).unwrap_err().to_string();
    assert!(
        error.starts_with("server.toml:9: unknown key \"peers[1].listn\""),
        "{error}"
    );
    let text = format!("{TOML}[labels.east]\nlisten = \"a:1\"\nttk = \"1s\"\n");
    let error = toml(&text).unwrap_err().to_string();
    assert!(
        error.starts_with("server.toml:8: unknown key \"labels.east.ttk\""),
        "{error}"
    );
}

#[test]
fn a_bad_value_is_named_with_key_line_and_reason() {
    let error = toml(&TOML.replace("1h30m", "90")).unwrap_err();
    assert_eq!(
        error.to_string(),
        "server.toml:5: server.ttl: a duration needs a unit (d, h, m, s or ms), like 90s"
    );
    // Without quotes it is a number.
    let error = toml(&TOML.replace("\"1h30m\"", "90")).unwrap_err();
    let text = error.to_string();
    assert!(text.starts_with("server.toml:5: server.ttl: "), "{text}");
    assert!(text.contains("a duration with a unit"), "{text}");
    let error = yaml(&YAML.replace("1h30m", "90")).unwrap_err();
    let text = error.to_string();
    assert!(text.starts_with("server.yaml:5: server.ttl: "), "{text}");
    assert!(text.contains("unit"), "{text}");
    assert!(!text.contains('\n'), "{text}");
    let error = toml(&TOML.replace(":8081", "")).unwrap_err();
    let text = error.to_string();
    assert!(
        text.starts_with("server.toml:4: server.listen: the address has no port"),
        "{text}"
    );
}

#[test]
fn a_missing_key_is_named() {
    let error = toml("trust_domain = \"a\"\n[server]\n").unwrap_err();
    let text = error.to_string();
    assert!(text.contains("missing field `listen`"), "{text}");
    assert!(text.starts_with("server.toml:2: server: "), "{text}");
    let error = yaml("server:\n  listen: a:1\n").unwrap_err();
    let text = error.to_string();
    assert!(text.contains("trust_domain"), "{text}");
}

#[test]
fn broken_syntax_is_found_by_line() {
    let error = toml("trust_domain = \"a\"\n[server\n").unwrap_err();
    assert!(error.to_string().starts_with("server.toml:2: "), "{error}");
    let error = toml("a = 1\na = 2\n").unwrap_err();
    assert!(error.to_string().starts_with("server.toml:2: "), "{error}");
    let error = yaml("trust_domain: [a\n").unwrap_err();
    assert!(error.to_string().starts_with("server.yaml:"), "{error}");
    let error = yaml("trust_domain: a\ntrust_domain: b\n").unwrap_err();
    assert!(error.to_string().starts_with("server.yaml:2: "), "{error}");
}

#[test]
fn the_extension_chooses_the_language() {
    let disk = SimDisk::new(1);
    for (name, text) in [
        ("/a.toml", TOML),
        ("/a.conf", TOML),
        ("/a.yaml", YAML),
        ("/a.yml", YAML),
    ] {
        let path = Path::new(name);
        disk.write_atomic(path, text.as_bytes(), MODE_PUBLIC)
            .unwrap();
        let raw: Raw = load(&disk, path).unwrap();
        assert_eq!(raw.trust_domain, "example.org", "{name}");
    }
}

#[test]
fn files_that_are_no_configuration_are_refused() {
    let disk = SimDisk::new(1);
    let path = Path::new("/a.toml");
    let error = load::<Raw>(&disk, path).unwrap_err();
    assert_eq!(
        error.to_string(),
        "cannot read the configuration file /a.toml"
    );
    assert!(std::error::Error::source(&error).is_some());
    disk.write_atomic(path, &[0xff, 0x00], MODE_PUBLIC).unwrap();
    let error = load::<Raw>(&disk, path).unwrap_err();
    assert!(matches!(error, ConfigError::NotText { .. }), "{error}");
    disk.write_atomic(path, &vec![b'\n'; FILE_LEN_MAX + 1], MODE_PUBLIC)
        .unwrap();
    let error = load::<Raw>(&disk, path).unwrap_err();
    assert!(matches!(error, ConfigError::NotText { .. }), "{error}");
}

proptest::proptest! {
    #[test]
    fn any_text_parses_or_fails_cleanly(text in "(?s).{0,60}") {
        let _ = toml(&text);
        let _ = yaml(&text);
    }
}

#[test]
fn old_line_ends_are_read_and_a_space_that_is_none_is_named() {
    assert_eq!(
        toml(&TOML.replace('\n', "\r")).unwrap(),
        toml(TOML).unwrap()
    );
    for (text, read) in [
        (TOML.replace("ttl =", "ttl =\u{a0}"), toml as fn(&str) -> _),
        (YAML.replace("ttl:", "ttl:\u{a0}"), yaml),
    ] {
        let error = read(&text).unwrap_err().to_string();
        assert!(error.contains("no-break space"), "{error}");
    }
}

#[test]
fn an_unknown_key_is_named_in_a_tagged_table() {
    #[derive(Debug, Deserialize)]
    #[serde(tag = "kind")]
    enum Tagged {
        Server(#[allow(dead_code, reason = "only parsed")] Server),
    }
    let text = "[one]\nkind = 'Server'\nlisen = 'a:1'\n";
    let parsed = parse::<BTreeMap<String, Tagged>>(text, ConfigFormat::Toml, Path::new("a.toml"));
    let error = parsed.unwrap_err().to_string();
    assert!(error.contains("unknown key \"one.lisen\""), "{error}");
}

/// The libraries' own deserializers define which files are valid, and what they mean.
#[test]
fn the_tree_reads_every_value_as_its_parser_would() {
    #[derive(Debug, PartialEq, Deserialize)]
    struct File<T> {
        key: T,
    }
    #[derive(Debug, PartialEq, Deserialize)]
    enum Choice {
        Plain,
        Named(String),
        Table { a: u8 },
    }
    fn compare<T: DeserializeOwned + PartialEq + fmt::Debug>(value: &str) {
        let read = |text: &str, format| parse::<File<T>>(text, format, Path::new("a")).ok();
        let kind = std::any::type_name::<T>();
        let text = format!("# é\r\nn: &n 0x10\nm: &m {{a: 1}}\nkey: {value} # c\n");
        let expected = serde_saphyr::from_str(&text).ok();
        assert_eq!(read(&text, ConfigFormat::Yaml), expected, "{kind}: {text}");
        let text = format!("key = {value}\n");
        let expected = toml::from_str(&text).ok();
        assert_eq!(read(&text, ConfigFormat::Toml), expected, "{kind}: {text}");
    }
    let values = "|~|null|'null'|''|true|'true'|no|On|7|'7'|-7|+7|007|0o17|0x1F|1_000|1.50|1e3|300|\
        012345678901|18446744073709551615|text|'a b'|&x 12|*n|*m|{<<: *m, b: 2}|[]|[1, no]|['a']|{}|\
        {1: 2}|{a = 'b'}|'Plain'|{Plain = {}}|{Named: 1}|{Named = 'a'}|{Table: *m}|{Table = {a = 1}}";
    for value in values.split('|') {
        compare::<String>(value);
        compare::<Option<String>>(value);
        compare::<bool>(value);
        compare::<u8>(value);
        compare::<u64>(value);
        compare::<i64>(value);
        compare::<Vec<String>>(value);
        compare::<BTreeMap<String, String>>(value);
        compare::<Choice>(value);
        compare::<serde_json::Value>(value);
    }
    compare::<String>("12e4567");
    compare::<String>("!!str 12");
}

#[test]
fn a_file_with_only_comments_is_an_empty_table() {
    for format in [ConfigFormat::Toml, ConfigFormat::Yaml] {
        let parsed = parse::<BTreeMap<String, u8>>("# nothing\n", format, Path::new("a"));
        assert_eq!(parsed.unwrap(), BTreeMap::new());
    }
}

#[test]
fn a_credential_in_place_of_a_yaml_table_is_not_printed() {
    for text in ["c2VjcmV0", "server: c2VjcmV0", "peers: c2VjcmV0"] {
        let error = yaml(text).unwrap_err().to_string();
        assert!(!error.contains("c2VjcmV0"), "{error}");
    }
}
