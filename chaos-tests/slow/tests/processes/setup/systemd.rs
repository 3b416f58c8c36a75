//! A machine that systemd runs: `mintmark init` installs and starts the units.
//!
//! The machine is a test namespace, with private copies of the directories that are written. A
//! script replaces `systemctl`, and runs the unit's command.

use std::path::Path;
use std::process::{Command, Stdio};

use chaos_tests::real_processes::binary;
use chaos_tests::real_processes::operator::{code, complaint};

/// Creates the machine in `$1` with the binary `$2`, and sets up a server and an agent.
const MACHINE: &str = r#"
set -e
cd "$1"
mkdir -p etc/systemd/system lib run/systemd/system bin
cp /etc/passwd /etc/group etc/
cp "$2" bin/mintmark
cat >bin/systemctl <<'END'
#!/bin/sh
echo "$*" >>/run/asked
[ "$1" != is-failed ] || exit 1
[ "$1" = start ] || exit 0
run=$(sed -n 's/^ExecStart=//p' "/etc/systemd/system/$3")
CREDENTIALS_DIRECTORY=/etc/credstore $run >"/run/$3.log" 2>&1 </dev/null &
echo $! >>/run/started
END
chmod +x bin/systemctl
mount --bind etc /etc
mount --bind lib /var/lib
mount --bind run /run
mount --bind bin /usr/local/bin
trap 'kill $(cat /run/started); wait' EXIT
PATH=/usr/local/bin:$PATH
mintmark init --trust-domain machine.test --address "$3" --peer-address "$4" -o json >/run/server.json
$(mintmark token create -o json | sed -n 's/.*"command": "\(.*\)",/\1/p')
mintmark doctor -o json
"#;

/// The restore that root runs on that machine after all servers are lost, when nothing supplies the
/// key.
const RESTORE: &str = r#"
mintmark backup keygen /run/key
mintmark backup create /run/cluster.age --recipient "$(grep -o -m 1 'age1.*' /run/key)"
pin=$(mintmark cluster status -o json | sed -n 's/.*"trust_domain_key_pin": "\(.*\)",/\1/p')
server=$(head -n 1 /run/started)
kill "$server"
tail --pid="$server" -f /dev/null
sed -i 1d /run/started
rm -r /var/lib/mintmark/data /var/lib/mintmark/keys
mintmark backup restore /run/cluster.age --key-file /run/key --pin "$pin" --config /etc/mintmark/server.toml \
  --accept-lost-denials
systemctl start --no-block mintmark-server.service
until mintmark cluster status; do :; done
mv /etc/credstore/mintmark-kek /run/kek
refuses() {
  if mintmark cluster recover --config /etc/mintmark/server.toml --accept-lost-denials 2>/run/said; then exit 1; fi
  grep "$1" /run/said
}
refuses MM-3650
head -c 32 /dev/urandom >/etc/credstore/mintmark-kek
refuses MM-3651
mv /run/kek /etc/credstore/mintmark-kek
"#;

#[test]
fn where_systemd_runs_it_starts_the_units_and_hands_over_the_key() {
    let unshare = |command: &mut Command| {
        let output = command.stdin(Stdio::null()).output();
        output.unwrap()
    };
    let namespace = ["--user", "--map-root-user", "--mount"];
    let allowed = unshare(Command::new("unshare").args(namespace).arg("true"));
    assert!(
        allowed.status.success(),
        "run this test on a machine that allows user namespaces: {allowed:?}"
    );
    let folder = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
    let addresses =
        [(); 2].map(|()| chaos_tests::real_processes::free_address::free_address().to_string());
    let output = unshare(
        Command::new("unshare")
            .args(namespace)
            .args(["sh", "-c", &format!("{MACHINE}{RESTORE}"), "sh"])
            .arg(folder.path())
            .arg(binary::mintmark_binary())
            .args(addresses),
    );
    assert_eq!(code(&output), 0, "{}", complaint(&output));
    let read = |path: &str| std::fs::read_to_string(folder.path().join(path)).unwrap();
    for unit in ["mintmark-server.service", "mintmark-agent.service"] {
        let asked = read("run/asked");
        assert!(
            asked.contains(&format!("enable --quiet {unit}\n")),
            "{asked}"
        );
        let shipped = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/systemd");
        let shipped = std::fs::read_to_string(shipped.join(unit)).unwrap();
        assert_eq!(read(&format!("etc/systemd/system/{unit}")), shipped);
    }
    assert_eq!(read("etc/credstore/mintmark-kek").len(), 64);
    assert!(!folder.path().join("lib/mintmark/keys/kek").exists());
    let report: serde_json::Value = serde_json::from_str(&read("run/server.json")).unwrap();
    let missing = report["not_yet_safe"].as_array().unwrap();
    assert!(missing.iter().all(|one| one["id"] != "kek"), "{report}");
}
