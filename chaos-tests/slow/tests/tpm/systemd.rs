//! `systemd` selectors: with a real systemd, and with a real bus and a fake systemd for its faults.

use std::future::poll_fn;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::pin::Pin;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use chaos_tests::counterparts::{Counterpart, isolated};
use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::cluster::{DaemonEnvironment, current_uid};
use chaos_tests::real_processes::dev::send_signal;
use chaos_tests::real_processes::fault::require;
use chaos_tests::real_processes::fault::tools::{Tool, install_missing};
use chaos_tests::real_processes::wait::wait_until;
use zbus::export::futures_core::Stream as _;
use zbus::{Connection, Message, MessageStream, ObjectPath, Variant};

use crate::tpm::site::{PATIENCE, Site, assert_fails, stdout};

/// Podman does not start without its network backend, which Debian's package only recommends.
const NETAVARK: Tool = Tool {
    file: "podman/netavark",
    package: "netavark",
};

/// Installs a program from the Debian package of the same name.
fn install(package: &'static str) -> Result<(), String> {
    let file = package;
    install_missing(&[Tool { file, package }])
}

/// A bus on which every process but PID 1 belongs to `web.service`.
struct FakeSystemd {
    bus: Child,
    calls: Arc<AtomicUsize>,
    _runtime: tokio::runtime::Runtime,
}

impl FakeSystemd {
    fn start(socket: &Path) -> Self {
        let (address, config) = (
            format!("unix:path={}", socket.display()),
            socket.with_extension("xml"),
        );
        let policy = r#"<allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/>"#;
        let text = format!(
            r#"<busconfig><listen>{address}</listen><policy context="default">{policy}</policy></busconfig>"#
        );
        std::fs::write(&config, text).unwrap();
        let mut bus = Command::new("dbus-daemon");
        bus.arg("--config-file").arg(config).stderr(Stdio::null());
        let bus = bus.spawn().unwrap();
        wait_until("the bus listens", PATIENCE, || {
            UnixStream::connect(socket).ok()
        });
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let builder = zbus::connection::Builder::address(address.as_str());
        let connecting = builder.name("org.freedesktop.systemd1").build();
        let connection = runtime.block_on(connecting).unwrap();
        let calls = Arc::<AtomicUsize>::default();
        let (counter, mut messages) = (Arc::clone(&calls), MessageStream::from(&connection));
        runtime.spawn(async move {
            while let Some(Ok(call)) = poll_fn(|cx| Pin::new(&mut messages).poll_next(cx)).await {
                counter.fetch_add(1, SeqCst);
                let _ = respond(&connection, &call).await;
            }
        });
        Self {
            bus,
            calls,
            _runtime: runtime,
        }
    }
}

async fn respond(connection: &Connection, call: &Message) -> zbus::Result<()> {
    let (header, body) = (call.header(), call.body());
    match header.member().map(|member| member.as_str()) {
        Some("GetUnitByPID") if body.deserialize::<u32>()? == 1 => {
            let error = "org.freedesktop.systemd1.NoUnitForPID";
            connection.reply_error(&header, error, &"no unit").await
        }
        Some("GetUnitByPID") => {
            let unit = ObjectPath::try_from("/org/freedesktop/systemd1/unit/web_2eservice")?;
            connection.reply(&header, &unit).await
        }
        Some("Get") => {
            let value = match body.deserialize::<(&str, &str)>()? {
                (_, "Id") => "web.service",
                _ => "/etc/systemd/system/web.service",
            };
            connection.reply(&header, &Variant::from(value)).await
        }
        _ => Ok(()),
    }
}

impl Drop for FakeSystemd {
    fn drop(&mut self) {
        let _ = self.bus.kill();
        let _ = self.bus.wait();
    }
}

#[test]
fn the_agent_outlasts_a_missing_frozen_or_restarted_bus() {
    install("dbus-daemon").unwrap();
    isolated(&[], || {
        let mut site = Site::start("");
        let created = site.run(
            "entry create --parent-id spiffe://a.test/node/dev --spiffe-id spiffe://a.test/web --selector systemd:id:web.service",
        );
        assert!(
            created.status.success()
                && !String::from_utf8_lossy(&created.stderr).contains("warning")
        );
        let explain = format!("explain --pid {} -o json", std::process::id());
        site.0.start("agent");
        site.wait_until_served("/user/root", true);
        let text = stdout(&site.run(&explain));
        assert!(text.contains("no workload.systemd section"), "{text}");

        let socket = site.0.directory().join("bus");
        site.0.stop("agent");
        let section = format!("\n[workload.systemd]\nsocket = {socket:?}\n");
        site.0.edit_config("agent", |text| text + &section);
        site.0.start("agent");
        wait_until("the agent names the cause", PATIENCE, || {
            let text = site.run("x509 fetch").stderr;
            String::from_utf8_lossy(&text)
                .contains("bus is unavailable")
                .then_some(())
        });
        assert_fails(&site.run("doctor"), &["bus is unavailable"]);

        let has_unit = |site: &Site| stdout(&site.run("x509 fetch")).contains("a.test/web");
        for _restart in 0..2 {
            let systemd = FakeSystemd::start(&socket);
            assert!(has_unit(&site), "the first request reconnects");
            let calls = systemd.calls.load(SeqCst);
            std::thread::sleep(Duration::from_secs(2));
            assert_eq!(systemd.calls.load(SeqCst), calls, "idle");
        }
        let systemd = FakeSystemd::start(&socket);
        let outside = stdout(&site.run("explain --pid 1 -o json"));
        assert!(!outside.contains("systemd:fragment_path") && !outside.contains("unavailable"));
        send_signal(systemd.bus.id(), "STOP");
        assert_fails(&site.run("x509 fetch"), &["MM-2004", "no response within"]);
        assert!(stdout(&site.run(&explain)).contains("no response within"));
        send_signal(systemd.bus.id(), "CONT");
        assert!(has_unit(&site));

        // As in a container that has the host's bus, but not its PIDs.
        site.0.stop("agent");
        let wrapper = ["unshare", "--pid", "--kill-child", "--mount-proc"];
        let container = DaemonEnvironment {
            wrapper: wrapper.map(str::to_owned).into(),
            ..DaemonEnvironment::default()
        };
        site.0.set_environment("agent", container);
        site.0.start("agent");
        wait_until("the agent explains", PATIENCE, || {
            let text = site.run("explain --pid 1 -o json").stdout;
            let text = String::from_utf8_lossy(&text);
            text.contains("a different PID namespace").then_some(())
        });
    });
}

#[test]
fn a_real_systemd_identifies_services_on_a_node_that_joined_with_its_tpm() {
    let tools = match current_uid() {
        0 => ["podman", "runc", "dbus-daemon"]
            .into_iter()
            .try_for_each(install)
            .and_then(|()| install_missing(&[NETAVARK])),
        _ => Err("a container with systemd needs root".to_owned()),
    };
    require(tools);
    Counterpart::Swtpm.program();
    let folder = tempfile::tempdir().unwrap();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/test/tpm-node.sh");
    let mut command = Command::new("unshare");
    command.args(["--net", "--mount", script]);
    let output = command.arg(folder.path()).arg(mintmark_binary()).output();
    let output = output.unwrap();
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{log}");
}
