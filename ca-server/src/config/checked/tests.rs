//! Configurations that can be run, and every way in which one cannot.
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests"
)]

use super::*;

fn raw() -> RawConfig {
    let mut raw = RawConfig {
        trust_domain: "example.org".to_owned(),
        data_dir: "/var/lib/mintmark/data".into(),
        ..RawConfig::default()
    };
    raw.listen.api = Some("127.0.0.1:8081".to_owned());
    raw.listen.peer = Some("127.0.0.1:8082".to_owned());
    raw
}

fn no_environment(_: &str) -> Option<String> {
    None
}

fn keys_of(raw: &RawConfig) -> Vec<&'static str> {
    let errors = raw.check(&no_environment).unwrap_err();
    errors.0.into_iter().map(|fault| fault.key).collect()
}

#[test]
fn defaults_put_keys_and_socket_where_they_belong() {
    let config = raw().check(&no_environment).unwrap();
    assert_eq!(config.keys_dir, Path::new("/var/lib/mintmark/keys"));
    let socket = Path::new("/var/lib/mintmark/data/private/admin.sock");
    assert_eq!(config.listen.admin_socket, socket);
    let file = Path::new("/var/lib/mintmark/keys/kek");
    assert!(matches!(config.kek, KekSource::File(path) if path == file));
    assert!(config.join.is_none() && config.pq.is_none());
}

#[test]
fn documents_for_services_outside_need_an_address_and_both_files_or_none() {
    let mut raw = raw();
    assert_eq!(raw.check(&no_environment).unwrap().openid, None);
    raw.openid.certificate = Some("/tls/web.pem".into());
    assert_eq!(keys_of(&raw), ["openid"]);
    raw.openid.key = Some("/tls/web.key".into());
    assert_eq!(keys_of(&raw), ["openid.listen"]);
    raw.openid.listen = Some("0.0.0.0:443".to_owned());
    let checked = raw.check(&no_environment).unwrap().openid.unwrap();
    assert!(checked.certificate.is_some());
}

#[test]
fn every_fault_is_reported_together() {
    let mut raw = raw();
    raw.trust_domain = "Example.Org".to_owned();
    raw.keys_dir = Some("/var/lib/mintmark/data/keys".into());
    raw.listen.http = Some("nowhere".to_owned());
    raw.settings.pq = Some("maybe".to_owned());
    raw.ttl.ca = Some("soon".to_owned());
    raw.log.format = Some("xml".to_owned());
    raw.join = Some(RawJoin::default());
    raw.name = Some("a b".to_owned());
    let expected = [
        "trust_domain",
        "keys_dir",
        "listen.http",
        "ttl.ca",
        "join.address",
        "join",
        "join.pin",
        "name",
        "settings.pq",
        "log.format",
    ];
    assert_eq!(keys_of(&raw), expected);
}

#[test]
fn lifetimes_that_do_not_fit_are_refused_with_the_sum() {
    let mut raw = raw();
    raw.ttl.ca = Some("1h".to_owned());
    raw.ttl.x509_svid = Some("30m".to_owned());
    let errors = raw.check(&no_environment).unwrap_err();
    assert_eq!(errors.0[0].key, "ttl");
    assert!(errors.0[0].problem.contains("× 6"), "{errors}");
}

#[test]
fn a_wildcard_needs_an_address_to_advertise() {
    let mut raw = raw();
    raw.listen.api = None;
    raw.listen.peer = Some("[::]:8082".to_owned());
    assert_eq!(
        keys_of(&raw),
        ["listen.advertise_api", "listen.advertise_peer"]
    );
    raw.listen.advertise_api = Some("a.example.org:8081".to_owned());
    raw.listen.advertise_peer = Some("a.example.org:8082".to_owned());
    assert!(raw.check(&no_environment).is_ok());
}

#[test]
fn one_kek_source_is_taken_and_two_are_refused() {
    let mut raw = raw();
    raw.kek.passphrase_env = Some("MINTMARK_PASSPHRASE".to_owned());
    let environment =
        |name: &str| (name == "MINTMARK_PASSPHRASE").then(|| "correct horse".to_owned());
    match raw.check(&environment).unwrap().kek {
        KekSource::Passphrase {
            source: PassphraseSource::InMemory(Some(value)),
            ..
        } => {
            assert_eq!(value.expose(), b"correct horse");
        }
        other => panic!("{other:?}"),
    }
    raw.kek.file = Some("/etc/kek".into());
    assert_eq!(keys_of(&raw), ["kek"]);
}

#[test]
fn credentials_come_from_the_service_manager() {
    let mut raw = raw();
    raw.kek.credential = Some("mintmark-kek".to_owned());
    let environment =
        |name: &str| (name == "CREDENTIALS_DIRECTORY").then(|| "/run/cred".to_owned());
    let config = raw.check(&environment).unwrap();
    let path = Path::new("/run/cred/mintmark-kek");
    assert!(matches!(config.kek, KekSource::SystemdCredential(at) if at == path));
    raw.kek.credential = Some("../etc/shadow".to_owned());
    assert_eq!(keys_of(&raw), ["kek"]);
}

#[test]
fn scopes_without_the_one_of_openid_connect_are_refused() {
    let mut raw = raw();
    let scopes = |names: &[&str]| Some(names.iter().map(|name| (*name).to_owned()).collect());
    raw.sign_in.scopes = scopes(&["openid", "groups"]);
    raw.sign_in.callback_port = Some(8400);
    let config = raw.check(&no_environment).unwrap();
    assert_eq!(config.sign_in.callback_port, 8400);
    raw.sign_in.callback_port = Some(0);
    for wrong in [&["groups"][..], &["openid", "a b"], &["openid", ""]] {
        raw.sign_in.scopes = scopes(wrong);
        assert_eq!(keys_of(&raw), ["sign_in.scopes", "sign_in.callback_port"]);
    }
}

#[test]
fn key_services_need_plain_names_and_distinct_keys() {
    let with = |tables: &[(&str, &str)]| {
        let mut raw = raw();
        for (name, key) in tables {
            let table = serde_json::json!({
                "service": "vault", "address": "https://127.0.0.1:1", "key": key, "token_file": "/token"
            });
            let table = serde_json::from_value(table).unwrap();
            raw.kek.services.insert((*name).to_owned(), table);
        }
        raw
    };
    let valid = with(&[("a", "one"), ("b", "two")]).check(&no_environment);
    assert_eq!(valid.unwrap().kek_services.len(), 2);
    assert_eq!(keys_of(&with(&[("a b", "one")])), ["kek.services"]);
    let twice = with(&[("a", "one"), ("b", "one")]);
    assert_eq!(keys_of(&twice), ["kek.services"]);
    let names = ["0", "1", "2", "3", "4", "5", "6", "7", "8"];
    let too_many = with(&names.map(|name| (name, name)));
    assert_eq!(keys_of(&too_many), ["kek.services"]);
}
