//! `mintmark config check` says what the daemon would say, of files as people save them.

use std::path::Path;
use std::process::{Command, Output, Stdio};

use chaos_tests::real_processes::binary;
use chaos_tests::real_processes::operator::{code, complaint};

use super::refused;

fn mintmark(arguments: &[&str], file: &Path) -> Output {
    Command::new(binary::mintmark_binary())
        .args(arguments)
        .arg(file)
        .stdin(Stdio::null())
        .output()
        .unwrap()
}

const SERVER: &str = "trust_domain = \"check.test\"\r\ndata_dir = \"/var/lib/check/data\"\r\n\
    [listen]\r\nadvertise_api = \"ca1.check.test:8081\"\r\nadvertise_peer = \"ca1.check.test:8082\"\r\n";

#[test]
fn a_wrong_file_is_refused_with_the_words_of_the_daemon() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("some.toml");
    let agent = "trust_domain = \"check.test\"\nsocket_path = \"/s\"\nkeys_dir = \"/k\"\n";
    for (role, text, says) in [
        (
            "server",
            "trust_domain = \"\"\nlisten.api = \"nowhere\"\n",
            "listen.api",
        ),
        (
            "server",
            "trust_domian = \"a.test\"\n[listen]\n",
            "did you mean",
        ),
        (
            "server",
            "trust_domian = \"a.test\"\n[listen]\napy = \"127.0.0.1:1\"\n",
            "some.toml:3: unknown key \"listen.apy\", did you mean \"api\"?",
        ),
        ("server", "listen = [\n", "some.toml"),
        (
            "server",
            &*format!("log.level = \"lots\"\n{SERVER}"),
            "lots",
        ),
        ("agent", agent, "server_addresses"),
    ] {
        std::fs::write(&file, text).unwrap();
        let checked = mintmark(&["config", "check"], &file);
        refused(&checked, 2, &[says]);
        let started = mintmark(&[role, "run", "--config"], &file);
        assert_eq!(complaint(&checked), complaint(&started), "{text}");
    }
    std::fs::write(&file, "trust_domain = \"check.test\"\n").unwrap();
    refused(
        &mintmark(&["config", "check"], &file),
        2,
        &["MM-3521", "--kind"],
    );
    let as_agent = mintmark(&["config", "check", "--kind", "agent"], &file);
    refused(&as_agent, 2, &["MM-2020"]);
}

#[test]
fn a_file_of_exports_is_known_by_its_keys() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("exports.toml");
    let tls = folder.path().join("tls");
    std::fs::write(&file, format!("[[export]]\ndir = {tls:?}\n")).unwrap();
    let checked = mintmark(&["config", "check"], &file);
    assert_eq!(code(&checked), 0, "{}", complaint(&checked));
    let said = String::from_utf8(checked.stdout).unwrap();
    let is_kind = |line: &str| line.starts_with("kind") && line.ends_with("export");
    assert!(said.lines().any(is_kind), "{said}");
}

#[test]
fn a_file_is_read_however_it_was_saved_and_warnings_are_not_errors() {
    let folder = tempfile::tempdir().unwrap();
    let utf16 = |text: &str| -> Vec<u8> {
        let units = std::iter::once(0xfeff).chain(text.encode_utf16());
        units.flat_map(u16::to_le_bytes).collect()
    };
    let yaml = "trust_domain: check.test\ndata_dir: /var/lib/check/data\nlisten:\n  api: 127.0.0.1:1\n  peer: 127.0.0.1:2\n";
    for (name, content) in [
        ("a.toml", SERVER.into()),
        ("b.TOML", format!("\u{feff}{SERVER}").into_bytes()),
        ("c.toml", utf16(SERVER)),
        ("d.YML", yaml.into()),
    ] {
        let file = folder.path().join(name);
        std::fs::write(&file, content).unwrap();
        let checked = mintmark(&["config", "check"], &file);
        let said = complaint(&checked);
        assert_eq!(code(&checked), 0, "{name}: {said}");
        assert!(
            said.contains("is stored next to the data"),
            "{name}: {said}"
        );
    }
}

#[test]
fn a_critical_finding_fails_the_check_until_its_fix_is_followed() {
    let folder = tempfile::tempdir().unwrap();
    let (file, token) = (
        folder.path().join("server.toml"),
        folder.path().join("token"),
    );
    let service =
        "[kek.services.bao]\nservice = 'vault'\naddress = 'http://127.0.0.1:1'\nkey = 'kek'";
    std::fs::write(
        &file,
        format!("{SERVER}{service}\ntoken_file = {token:?}\n"),
    )
    .unwrap();
    let checked = mintmark(&["config", "check"], &file);
    assert_eq!(code(&checked), 2);
    for text in [
        "MM-3910",
        "kek.services.bao.token_file",
        "does not exist",
        "as a single line",
    ] {
        assert!(
            complaint(&checked).contains(text),
            "{}",
            complaint(&checked)
        );
    }
    std::fs::write(&token, "s.token\r\n").unwrap();
    let checked = mintmark(&["config", "check"], &file);
    assert_eq!(code(&checked), 0, "{}", complaint(&checked));
}

#[test]
fn files_that_only_a_running_server_opens_are_read() {
    use std::os::unix::fs::PermissionsExt as _;
    let folder = tempfile::tempdir().unwrap();
    let (file, key) = (folder.path().join("server.toml"), folder.path().join("kek"));
    let keys = format!(
        "kek.file = {key:?}\nopenid = {{ listen = '127.0.0.1:1', certificate = '/nonexistent/c', key = '/nonexistent/k' }}\n\
         detections_dir = '/nonexistent/rules'\njoin = {{ address = '127.0.0.1:2', token_file = '/nonexistent/t', pin = '{}' }}\n",
        "6a".repeat(32)
    );
    std::fs::write(&file, keys + SERVER).unwrap();
    for (content, expected) in [("short".to_owned(), 2), ("6a".repeat(32), 0)] {
        std::fs::write(&key, content).unwrap();
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).unwrap();
        let checked = mintmark(&["config", "check"], &file);
        let said = complaint(&checked);
        assert_eq!(code(&checked), expected, "{said}");
        for name in ["/nonexistent/c", "/nonexistent/rules", "/nonexistent/t"] {
            assert!(said.contains(name), "{name}: {said}");
        }
    }
}

#[test]
fn a_sink_filter_that_matches_no_action_is_flagged() {
    let folder = tempfile::tempdir().unwrap();
    let (file, log) = (folder.path().join("server.toml"), folder.path().join("log"));
    for (action, is_flagged) in [("entry.craete", true), ("entry.create", false)] {
        let sink = format!("audit.file = [{{ path = {log:?}, actions = ['{action}'] }}]\n");
        std::fs::write(&file, sink + SERVER).unwrap();
        let checked = mintmark(&["config", "check"], &file);
        let said = complaint(&checked);
        assert_eq!(code(&checked), 0, "{said}");
        assert_eq!(said.contains("`entry.create`"), is_flagged, "{said}");
    }
}

#[test]
fn agent_init_reports_flags_that_an_existing_file_overrides() {
    let folder = tempfile::tempdir().unwrap();
    let init = |flags: &str| {
        let pin = "6a".repeat(32);
        let line =
            format!("agent init --trust-domain check.test --pin {pin} --only-write {flags} --dir");
        mintmark(&Vec::from_iter(line.split(' ')), folder.path())
    };
    let first = "--server 127.0.0.1:1 --attestor tpm --attestor-option device=/nonexistent/a";
    for _ in 0..2 {
        let done = init(first);
        assert_eq!(code(&done), 0, "{}", complaint(&done));
        assert!(!complaint(&done).contains("warning"));
    }
    let corrected = first.replace("/a", "/b");
    refused(
        &init(&corrected),
        6,
        &["MM-3514", "attestation.tpm.device", "/nonexistent/b"],
    );
    assert!(complaint(&init(&first.replace(":1", ":2"))).contains("--server is ignored"));
    std::fs::remove_file(folder.path().join("agent.toml")).unwrap();
    assert_eq!(code(&init(&corrected)), 0);
}
