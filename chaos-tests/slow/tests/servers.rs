//! nginx, HAProxy and PostgreSQL with the configurations of `docs/guides/certificate-files.md`: their certificates are
//! replaced several times while clients connect without a pause, and no connection fails. `audit` has those that take the
//! audit log, and `requests` a chat that hears of requests.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

mod audit;
mod load;
mod requests;
pub(crate) mod site;

use std::path::Path;
use std::process::Command;

use chaos_tests::real_processes::envoy::Envoy;
use load::Client;
use site::{Site, block_of, configure_nginx, guide, installed, port, spawn};

#[test]
fn nginx_takes_new_certificates_without_refusing_a_connection() {
    let nginx = installed("nginx", "nginx");
    let site = Site::new();
    let port = port();
    let directory = site.path("nginx");
    let config = configure_nginx(&directory, &site.text("server"), &port);
    let reload = format!("{} -s reload -c {}", nginx.display(), config.display());
    let _export = site.export("server", "web", &["--on-renew", &reload]);
    let mut command = Command::new(&nginx);
    command.arg("-c").arg(&config);
    let _nginx = spawn(&mut command, &directory.join("log"));
    let client = Client::new(&site, &port);
    client.sees_rotations();
    client.sees_connection_limits("download");
    site.delete("web");
    client.sees_a_placeholder();
}

#[test]
fn haproxy_takes_new_certificates_without_refusing_a_connection() {
    let haproxy = installed("haproxy", "haproxy");
    let site = Site::new();
    let port = port();
    let directory = site.path("haproxy");
    std::fs::create_dir_all(&directory).unwrap();
    let frontend = guide(
        "frontend web",
        &[
            ("/etc/haproxy/tls", &site.text("server")),
            (":8443", &format!("127.0.0.1:{port}")),
        ],
    );
    let config = directory.join("haproxy.cfg");
    let defaults =
        "defaults\n    timeout client 60s\n    timeout connect 10s\n    timeout server 10s\n";
    let global = guide("global", &[("5m", "5s")]);
    std::fs::write(&config, format!("{global}{defaults}{frontend}\n")).unwrap();
    let pid_file = directory.join("pid");
    let signal = [
        "--combined",
        "--signal",
        "USR2",
        "--pid-file",
        pid_file.to_str().unwrap(),
    ];
    let _export = site.export("server", "web", &signal);
    let mut command = Command::new(&haproxy);
    command
        .arg("-W")
        .arg("-f")
        .arg(&config)
        .arg("-p")
        .arg(&pid_file);
    let _haproxy = spawn(&mut command, &directory.join("log"));
    let client = Client::new(&site, &port);
    client.sees_rotations();
    client.sees_connection_limits("stream");
    site.delete("web");
    client.sees_a_placeholder();
}

#[test]
fn envoy_resumes_no_session_and_limits_the_age_of_connections() {
    let (envoy, site, port) = (Envoy::install(), Site::new(), port());
    let config = block_of(
        "envoy",
        "node: {id: proxy",
        &[
            (
                "/path/from/mintmark/dev/public/api.sock",
                &site.workload_socket(),
            ),
            ("port_value: 8443", &format!("port_value: {port}")),
            ("duration: 300s", "duration: 3s"),
        ],
    );
    let mut command = Command::new(envoy);
    command.args([
        "--disable-hot-restart",
        "--concurrency",
        "1",
        "--config-yaml",
        &config,
    ]);
    let _envoy = spawn(&mut command, &site.path("log"));
    let client = Client::new(&site, &port);
    client.sees_connection_limits("requests");
    client.sees_connection_limits("stream");
}

#[test]
fn postgresql_takes_new_certificates_and_logs_clients_in_by_theirs() {
    let initdb = installed("/usr/lib/postgresql/*/bin/initdb", "postgresql");
    let binaries = initdb.parent().unwrap();
    let site = Site::new();
    let port = port();
    let data = site.path("postgres");
    let home = site.path("").display().to_string();
    // It refuses to run as root.
    let as_postgres = |program: &Path, arguments: &[&str]| {
        let mut command = Command::new("runuser");
        command.args(["-u", "postgres", "--"]).arg(program);
        command.args(arguments).current_dir(&home);
        command
    };
    std::fs::create_dir_all(&data).unwrap();
    let owned = Command::new("chown").arg("postgres").arg(&data).status();
    assert!(owned.unwrap().success());
    let folder = data.to_str().unwrap();
    let made = as_postgres(&initdb, &["-D", folder, "-A", "trust", "--no-sync"]);
    let made = { made }.output().unwrap();
    assert!(
        made.status.success(),
        "{}",
        String::from_utf8_lossy(&made.stderr)
    );
    let tls = site.text("server");
    let settings = guide("ssl = on", &[("/etc/mintmark/tls/postgresql", &tls)]);
    let local = format!(
        "{settings}\nport = {port}\nlisten_addresses = '127.0.0.1'\nunix_socket_directories = '{folder}'\n"
    );
    std::fs::write(data.join("postgresql.conf"), local).unwrap();
    let hosts = format!("local all all trust\n{}\n", guide("hostssl", &[]));
    std::fs::write(data.join("pg_hba.conf"), hosts).unwrap();
    std::fs::write(data.join("pg_ident.conf"), guide("svid client", &[])).unwrap();
    let pid_file = data.join("postmaster.pid");
    let signal = [
        "--owner",
        "postgres",
        "--signal",
        "HUP",
        "--pid-file",
        pid_file.to_str().unwrap(),
    ];
    let _export = site.export("server", "web", &signal);
    let mut server = as_postgres(&binaries.join("postgres"), &["-D", folder]);
    let _server = spawn(&mut server, &site.path("log"));
    let create = [
        "-h",
        folder,
        "-p",
        &port,
        "-d",
        "postgres",
        "-qc",
        "create role app login",
    ];
    chaos_tests::real_processes::wait::wait_until("postgres answers", load::PATIENCE, || {
        let mut psql = as_postgres(&binaries.join("psql"), &create);
        psql.output().unwrap().status.success().then_some(())
    });
    Client::new(&site, &port).logs_in_while_certificates_rotate();
    let terminate = guide("SELECT pg_terminate_backend", &[]);
    let mut psql = as_postgres(
        &binaries.join("psql"),
        &["-h", folder, "-p", &port, "-c", &terminate],
    );
    assert!(psql.output().unwrap().status.success());
}
