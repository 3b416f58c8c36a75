//! The updater with a fake agent and real files.
#![allow(clippy::disallowed_methods, clippy::unwrap_used, reason = "tests")]

use mintmark_cli_common::output::{Output, OutputFormat};
use mintmark_client::connect::ConnectArgs;
use mintmark_client::workload_api::IdentityChoice;
use mintmark_identity::pem::encode_certificates;
use mintmark_runtime::host::Host;
use mintmark_workload_api::source::Settings;
use mintmark_workload_api::testing::{FakeAgent, FakeTrustDomain};

use super::*;
use crate::file_layout::FileOptions;

const HOUR: Duration = Duration::from_secs(3_600);

struct Export {
    domain: FakeTrustDomain,
    agent: FakeAgent,
    folder: tempfile::TempDir,
}

impl Export {
    fn new() -> Self {
        let domain = FakeTrustDomain::new("example.org");
        Self {
            agent: domain.agent(&["/web", "/other"]),
            domain,
            folder: tempfile::tempdir().unwrap(),
        }
    }

    /// Exports the default identity while `test` runs. `on_renew` runs in the export directory.
    async fn during(&self, on_renew: Option<&str>, test: impl Future<Output = ()>) {
        let command =
            |line: &str| ReloadAction::Command(format!("cd \"$MINTMARK_EXPORT_DIR\" && {line}"));
        self.with_action(on_renew.map(command), test).await;
    }

    async fn with_action(
        &self,
        reload_action: Option<ReloadAction>,
        test: impl Future<Output = ()>,
    ) {
        let context = Context::new(
            Host::os(),
            Output::new(OutputFormat::Table),
            ConnectArgs::default(),
        );
        let target = ExportTarget {
            directory: self.folder.path().to_owned(),
            layout: FileLayout::SingleIdentity {
                choice: IdentityChoice::First,
                file_options: FileOptions::default(),
            },
            reload_action,
        };
        let sources = AgentSources::spawn(Settings::resolve(Some(&self.agent.address())).unwrap());
        let report = |_: &X509Update, _: &[String]| Ok(());
        tokio::select! {
            ended = SvidFileUpdater::new(&target, &report, &context).run(&sources) => panic!("{ended:?}"),
            done = timeout(Duration::from_secs(30), test) => done.unwrap(),
        }
    }

    /// Returns an empty string for a missing file.
    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.folder.path().join(name)).unwrap_or_default()
    }

    async fn changed(&self, name: &str, before: &str) -> String {
        while self.read(name) == before {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        self.read(name)
    }
}

#[tokio::test]
async fn a_revoked_authority_leaves_the_bundle_and_the_svid_stays_until_it_is_replaced() {
    for has_other_svid in [true, false] {
        let (export, new) = (Export::new(), FakeTrustDomain::new("example.org"));
        let test = async {
            let svid = export.changed("svid.pem", "").await;
            let (bundle, api) = (export.read("bundle.pem"), export.agent.api());
            let [web, other] =
                ["web", "other"].map(|name| new.x509_svid(&format!("/{name}"), name, HOUR));
            api.say_x509_bundles(&[&new]);
            if has_other_svid {
                // A real agent does not answer new streams while an SVID is pending.
                std::fs::remove_file(export.agent.address().trim_start_matches("unix://")).unwrap();
                api.say_x509(vec![other.clone()], &[]);
            }
            assert_eq!(
                export.changed("bundle.pem", &bundle).await,
                encode_certificates([new.anchor()])
            );
            assert_eq!(export.read("svid.pem"), svid);
            api.say_x509(vec![web.clone(), other], &[]);
            assert_eq!(
                export.changed("svid.pem", &svid).await,
                encode_certificates([web.x509_svid])
            );
        };
        export.during(None, test).await;
    }
}

#[tokio::test]
async fn an_omitted_svid_keeps_its_place_only_if_it_has_expired() {
    let domain = FakeTrustDomain::new("example.org");
    let both = domain
        .agent(&["/web", "/other"])
        .source()
        .await
        .context()
        .unwrap();
    let one = domain.agent(&["/other"]).source().await.context().unwrap();
    let first =
        |wanted: &WantedIdentities| wanted.update.as_ref().unwrap().identities[0].hint.clone();
    let now = Host::os().clock.now();
    let cause = why_unusable(
        &both.to_update().identities[0],
        now.saturating_add(2 * HOUR),
    );
    let cause = cause.unwrap().to_string();
    assert!(cause.contains("MM-3437") && cause.contains("it expired"));
    for (at, expected) in [(now, "other"), (now.saturating_add(2 * HOUR), "web")] {
        let mut wanted = WantedIdentities::default();
        wanted.set_svids(&both, now);
        wanted.set_svids(&one, at);
        assert_eq!(first(&wanted), expected);
        wanted.confirm_withdrawals(&both.to_update());
        assert_eq!(first(&wanted), expected);
        wanted.set_svids(&one, at);
        wanted.confirm_withdrawals(&one.to_update());
        assert_eq!(first(&wanted), "other");
    }
}

#[tokio::test]
async fn a_withdrawal_does_not_wait_for_a_running_reload_and_causes_another() {
    let export = Export::new();
    let test = async {
        let key = export.changed("loaded", "").await;
        export.agent.withdraw();
        let placeholder = export.changed("svid.key", &key).await;
        assert!(placeholder.contains("PRIVATE KEY"));
        let first_set = format!(".current.1-{}/svid.key", std::process::id());
        assert_eq!(export.read(&first_set), "");
        std::fs::write(export.folder.path().join("go"), "").unwrap();
        assert_eq!(export.changed("loaded", &key).await, placeholder);
    };
    let reload = "cp svid.key new && mv new loaded && until [ -e go ]; do sleep 0.05; done";
    export.during(Some(reload), test).await;
}

#[tokio::test]
async fn a_deleted_federation_is_overwritten_before_its_file_is_removed() {
    const NAME: &str = "federated_bundle.partner.test.pem";
    let (export, partner) = (Export::new(), FakeTrustDomain::new("partner.test"));
    let (api, web) = (
        export.agent.api(),
        export.domain.x509_svid("/web", "", HOUR),
    );
    api.say_x509_bundles(&[&export.domain, &partner]);
    api.say_x509(vec![web.clone()], &[&partner]);
    let test = async {
        let trusted = export.changed(NAME, "").await;
        let svid = export.read("svid.pem");
        api.say_x509_bundles(&[&export.domain]);
        api.say_x509(vec![web], &[]);
        let placeholder = export.changed(NAME, &trusted).await;
        assert!(placeholder.contains("CERTIFICATE"));
        assert_eq!(export.changed(NAME, &placeholder).await, "");
        assert_eq!(export.read("svid.pem"), svid);
    };
    export.during(None, test).await;
}

#[tokio::test]
async fn requiring_post_quantum_removes_classical_svids_and_roots_from_the_files() {
    let (export, ml_dsa) = (Export::new(), FakeTrustDomain::post_quantum("example.org"));
    let test = async {
        let before = export.changed("svid.pem", "").await;
        let svid = ml_dsa.x509_svid("/other", "other", HOUR);
        export.agent.api().say_x509_bundles(&[&ml_dsa]);
        export.agent.api().say_x509(vec![svid.clone()], &[]);
        assert_eq!(
            export.changed("svid.pem", &before).await,
            encode_certificates([svid.x509_svid])
        );
        assert_eq!(
            export.read("bundle.pem"),
            encode_certificates([ml_dsa.anchor()])
        );
    };
    export.during(None, test).await;
}

#[tokio::test]
async fn a_restart_reloads_only_if_the_last_reload_failed_or_something_changed() {
    let export = Export::new();
    let path = |name: &str| export.folder.path().join(name);
    let reload = "test -e ready; status=$?; printf x >> count; exit $status";
    let failure = async { drop(export.changed("count", "").await) };
    export.during(Some(reload), failure).await;
    std::fs::write(path("ready"), "").unwrap();
    let restart = async |set: u32, reload: &str| {
        std::fs::write(path("count"), "").unwrap();
        let receipt = path(&format!(".current.{set}-{}/.notified", std::process::id()));
        let settled = async {
            while !receipt.exists() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        export.during(Some(reload), settled).await;
        export.read("count")
    };
    assert_eq!(restart(2, reload).await, "x");
    assert_eq!(restart(3, reload).await, "");
    assert_eq!(restart(4, reload).await, "");
    std::fs::remove_file(path("svid.pem")).unwrap();
    assert_eq!(restart(5, reload).await, "x");
    assert_eq!(restart(6, "printf y >> count").await, "y");
}

#[tokio::test]
async fn a_service_that_starts_with_the_files_of_an_init_container_is_not_signalled() {
    use nix::sys::signal::{Signal, kill};
    use std::os::unix::process::ExitStatusExt as _;
    let export = Export::new();
    let written = async { drop(export.changed("svid.pem", "").await) };
    export.during(None, written).await;
    // Root distrusts a PID file in a subdirectory of /tmp, which TMPDIR may be.
    let pid_file = tempfile::NamedTempFile::new_in("/tmp").unwrap();
    let action = ReloadAction::Signal {
        signal: Signal::SIGKILL,
        pid_file: pid_file.path().to_owned(),
    };
    let test = async {
        let set = format!(".current.2-{}", std::process::id());
        export.changed(&format!("{set}/svid.pem"), "").await;
        // Start times have a resolution of 10 ms.
        tokio::time::sleep(Duration::from_millis(50)).await;
        let mut service = tokio::process::Command::new("sleep")
            .arg("60")
            .spawn()
            .unwrap();
        let pid = nix::unistd::Pid::from_raw(service.id().unwrap().cast_signed());
        std::fs::write(&pid_file, pid.to_string()).unwrap();
        while !export.folder.path().join(&set).join(".notified").exists() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        kill(pid, Signal::SIGTERM).unwrap();
        let status = service.wait().await.unwrap();
        assert_eq!(status.signal(), Some(Signal::SIGTERM as i32));
    };
    export.with_action(Some(action), test).await;
}

#[tokio::test]
async fn a_withdrawal_reaches_a_service_that_ignores_signals_during_a_reload() {
    let export = Export::new();
    let script =
        "load() { trap '' USR2; cp svid.key next; mv next loaded; sleep 1; trap load USR2; }
        trap load USR2; sleep 0.1; echo $$ >$0; echo >ready; while :; do sleep 0.05; done";
    let pid_file = tempfile::NamedTempFile::new_in("/tmp").unwrap();
    let _service = tokio::process::Command::new("sh")
        .args(["-c", script])
        .arg(pid_file.path())
        .current_dir(&export.folder)
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    export.changed("ready", "").await;
    let action = ReloadAction::Signal {
        signal: nix::sys::signal::Signal::SIGUSR2,
        pid_file: pid_file.path().to_owned(),
    };
    let test = async {
        let key = export.changed("loaded", "").await;
        export.agent.withdraw();
        assert!(export.changed("loaded", &key).await.contains("PRIVATE KEY"));
    };
    export.with_action(Some(action), test).await;
}
