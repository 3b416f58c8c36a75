//! Partners that run SPIRE, this release and an older release follow our authorities through our own operations.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use chaos_tests::real_processes::cluster::DaemonCluster;
use chaos_tests::real_processes::release::{RELEASE_0_3, RELEASE_0_4};
use chaos_tests::real_processes::spire::SpireServer;
use chaos_tests::real_processes::{binary, wait};
use mintmark_identity::bundle::BundleCertificate;
use mintmark_identity::pem;

const OURS: &str = "ours.test";
/// Longer than the wait for partners after a restore.
const PATIENCE: Duration = Duration::from_secs(240);

/// Runs a command that must succeed, and returns its standard output and error.
fn run(program: &Path, cluster: &DaemonCluster, arguments: &[&str]) -> (String, String) {
    let mut command = Command::new(program);
    command
        .args(arguments)
        .env("MINTMARK_DIR", cluster.directory());
    let output = command.output().unwrap();
    let [printed, notes] =
        [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
    assert!(output.status.success(), "{arguments:?}: {notes}");
    (printed, notes)
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

struct Partners {
    spire: SpireServer,
    mintmark: Vec<(PathBuf, DaemonCluster)>,
}

impl Partners {
    fn invited_by(ours: &DaemonCluster, older: &Path) -> Self {
        let folder = ours.directory().join("spire");
        std::fs::create_dir(&folder).unwrap();
        let spire = SpireServer::start(&folder, "spire.test");
        let socket = ours.directory().join("admin/server-1.sock");
        let invite = ["federation", "invite", "--server-socket", text(&socket)];
        let (invitation, _) = run(binary::mintmark_binary(), ours, &invite);
        let words: Vec<&str> = invitation.split_whitespace().collect();
        let programs = [binary::mintmark_binary().as_path(), older];
        let mintmark = programs.into_iter().map(|program| {
            let mut partner = DaemonCluster::create(program, &["--trust-domain", "partner.test"]);
            partner.start("server-1");
            partner.run_json_until_success(None, &words[1..]);
            (program.to_owned(), partner)
        });
        let mintmark = mintmark.collect();

        let bundle = folder.join("ours.json");
        let (document, _) = run(
            binary::mintmark_binary(),
            ours,
            &["bundle", "show", "--format", "spiffe"],
        );
        std::fs::write(&bundle, document).unwrap();
        let create = format!(
            "federation create -trustDomain {OURS} -bundleEndpointURL {} -bundleEndpointProfile https_spiffe \
             -endpointSpiffeID spiffe://{OURS}/spire/server -trustDomainBundlePath {} -trustDomainBundleFormat spiffe",
            words[5],
            text(&bundle)
        );
        let _ = spire.succeed(&create.split(' ').collect::<Vec<_>>());
        let partners = Self { spire, mintmark };
        partners.refresh();
        partners
    }

    fn refresh(&self) {
        let _ = self.spire.succeed(&["federation", "refresh", "-id", OURS]);
        for (program, partner) in &self.mintmark {
            run(program, partner, &["federation", "refresh", OURS]);
        }
    }

    /// Returns true for each partner that trusts this authority.
    fn trust(&self, authority: &str) -> Vec<bool> {
        let of_spire = self
            .spire
            .succeed(&["bundle", "list", "-id", &format!("spiffe://{OURS}")]);
        let show = ["bundle", "show", "--trust-domain", OURS];
        let of_mintmark = self
            .mintmark
            .iter()
            .map(|(program, partner)| run(program, partner, &show).0);
        let contains = |bundle: String| {
            let certificates = pem::parse_certificates(bundle.as_bytes()).unwrap();
            let mut anchors = certificates
                .iter()
                .map(|der| BundleCertificate::parse(der).unwrap());
            anchors.any(|anchor| anchor.id() == authority)
        };
        std::iter::once(of_spire)
            .chain(of_mintmark)
            .map(contains)
            .collect()
    }

    /// Checks that all partners have the successor of `old` when it becomes active, and later drop `old`, by polling alone.
    fn follow(&self, ours: &DaemonCluster, old: &str) -> String {
        let new = wait::wait_until("another authority is active", PATIENCE, || {
            active_authority(ours).filter(|id| id != old)
        });
        let trusts = self.trust(&new);
        assert!(!trusts.contains(&false), "{trusts:?}");
        wait::wait_until("partners drop the old authority", PATIENCE, || {
            std::thread::sleep(Duration::from_secs(1));
            (!self.trust(old).contains(&true)).then_some(())
        });
        self.refresh();
        new
    }
}

fn active_authority(ours: &DaemonCluster) -> Option<String> {
    std::thread::sleep(Duration::from_millis(300));
    let listed = ours.run_json_on(Some("server-1"), &["authority", "list"])?;
    let mut authorities = listed.as_array()?.iter();
    let active = authorities.find(|one| one["kind"] == "x509" && one["state"] == "active");
    Some(active?["id"].as_str()?.to_owned())
}

#[test]
fn partners_without_ml_dsa_follow_a_post_quantum_cluster() {
    let program = binary::mintmark_binary();
    let arguments = [
        "--trust-domain",
        OURS,
        "--x509-ttl",
        "20s",
        "--ca-ttl",
        "300s",
    ];
    let mut ours = DaemonCluster::create(program, &arguments);
    ours.start("server-1");
    ours.start("agent");
    let first = wait::wait_until("an authority is active", PATIENCE, || {
        active_authority(&ours)
    });
    let partners = Partners::invited_by(&ours, RELEASE_0_4.binary());
    let rotate = ["authority", "rotate", "--kind", "x509"];
    run(program, &ours, &["cluster", "settings", "--pq", "full"]);
    run(program, &ours, &rotate);
    let second = partners.follow(&ours, &first);
    let (bundle, _) = run(
        program,
        &ours,
        &["bundle", "show", "--format", "spiffe", "--post-quantum"],
    );
    assert!(bundle.contains("\"AKP\""), "{bundle}");
    run(program, &ours, &rotate);
    partners.follow(&ours, &second);
}

#[test]
fn partners_follow_a_rotation_a_removal_and_a_restore_without_a_new_invitation() {
    let program = binary::mintmark_binary();
    let arguments = [
        "--trust-domain",
        OURS,
        "--servers",
        "3",
        "--x509-ttl",
        "20s",
        "--ca-ttl",
        "300s",
    ];
    let mut ours = DaemonCluster::create(program, &arguments);
    for server in ["server-1", "server-2", "server-3"] {
        ours.start(server);
    }
    let first = wait::wait_until("an authority is active", PATIENCE, || {
        active_authority(&ours)
    });
    let partners = Partners::invited_by(&ours, RELEASE_0_3.binary());
    let names_partners = |(_, notes): (String, String)| {
        assert!(notes.contains("clients at 127.0.0.1"), "{notes}");
    };

    names_partners(run(
        program,
        &ours,
        &["authority", "rotate", "--kind", "x509"],
    ));
    let second = partners.follow(&ours, &first);

    names_partners(run(program, &ours, &["cluster", "remove", "3"]));
    let third = partners.follow(&ours, &second);

    let file = |name: &str| ours.directory().join(name);
    let (key, backup, audit) = (
        file("backup.key"),
        file("cluster.backup"),
        file("audit.jsonl"),
    );
    let config = file("config/server-1.toml");
    let (recipient, _) = run(
        program,
        &ours,
        &["backup", "keygen", text(&key), "-o", "name"],
    );
    run(
        program,
        &ours,
        &[
            "backup",
            "create",
            text(&backup),
            "--recipient",
            recipient.trim(),
        ],
    );
    let (events, _) = run(
        program,
        &ours,
        &["audit", "tail", "--from", "0", "-o", "json"],
    );
    std::fs::write(&audit, events).unwrap();
    ours.kill_all();
    ours.delete_data("server-1");
    let restore = ["backup", "restore", text(&backup), "--identity", text(&key)];
    let restore = [
        &restore[..],
        &["--config", text(&config), "--audit", text(&audit)],
    ]
    .concat();
    names_partners(run(program, &ours, &restore));
    ours.start("server-1");
    partners.follow(&ours, &third);
}
