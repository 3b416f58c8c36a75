//! A development cluster with two identities, and the programs that use them.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use chaos_tests::real_processes::dev::{DevCluster, send_signal};
use chaos_tests::real_processes::wait;

use crate::servers::load::PATIENCE;

/// A cluster, and a directory for files that other users may pass.
pub struct Site {
    dev: DevCluster,
    directory: tempfile::TempDir,
}

/// A process that ends with the value.
pub struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        send_signal(self.0.id(), "TERM");
        let _ = self.0.wait();
    }
}

impl Site {
    /// Starts a cluster whose certificates live for seconds, and registers a server and a client.
    pub fn new() -> Self {
        use std::os::unix::fs::PermissionsExt as _;
        let dev = DevCluster::start(&["--x509-ttl", "20s"]);
        let directory = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
        let everybody = std::fs::Permissions::from_mode(0o755);
        std::fs::set_permissions(directory.path(), everybody).unwrap();
        let site = Self { dev, directory };
        for (name, dns) in [("web", "localhost"), ("client", "client.example.org")] {
            site.dev.register(name, &["--dns-name", dns]);
        }
        site
    }

    fn id(&self, name: &str) -> String {
        format!("spiffe://{}/{name}", self.dev.endpoints().trust_domain)
    }

    pub fn workload_socket(&self) -> String {
        self.dev.endpoints().workload_socket.replace("unix://", "")
    }

    /// Deletes the entry of an identity.
    pub fn delete(&self, name: &str) {
        self.dev.json(&["entry", "delete", &self.id(name)]);
    }

    /// A path in the directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// The same as text.
    pub fn text(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }

    /// Keeps the files of an identity current, and waits for the first.
    pub fn export(&self, folder: &str, identity: &str, more: &[&str]) -> Running {
        let directory = self.path(folder);
        let mut command = self
            .dev
            .command(&["export", "--spiffe-id", &self.id(identity)]);
        command.arg("--dir").arg(&directory).args(more);
        let running = spawn(&mut command, &self.path(&format!("{folder}.log")));
        wait::wait_until("the files are there", PATIENCE, || {
            directory.join("svid.key").exists().then_some(())
        });
        running
    }
}

/// Starts a program that writes to a log.
pub fn spawn(command: &mut Command, log: &Path) -> Running {
    let log = std::fs::File::create(log).unwrap();
    let child = command
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap());
    Running(child.stderr(log).spawn().unwrap())
}

/// A port that is free now.
pub fn port() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap().port().to_string()
}

/// Finds a program of a Debian package.
pub fn installed(pattern: &str, package: &str) -> PathBuf {
    let script = format!(
        "PATH=$PATH:/usr/sbin; command -v $(ls {pattern} 2>/dev/null || echo {pattern}) | tail -1"
    );
    let output = Command::new("sh").args(["-c", &script]).output().unwrap();
    let path = String::from_utf8(output.stdout).unwrap();
    assert!(
        !path.trim().is_empty(),
        "this test needs the Debian package {package}"
    );
    path.trim().into()
}

/// Writes the guide's nginx configuration for the exported files in `tls`, and returns its path.
pub fn configure_nginx(directory: &Path, tls: &str, port: &str) -> PathBuf {
    std::fs::create_dir_all(directory).unwrap();
    let server = guide("server {", &[("/etc/nginx/tls", tls), ("8443", port)]);
    let shutdown = guide("worker_shutdown_timeout", &[("5m", "5s")]);
    let here = directory.display();
    let config = directory.join("nginx.conf");
    let text = format!(
        "{shutdown}daemon off; pid {here}/pid; error_log {here}/error.log;\nevents {{}}\nhttp {{\naccess_log off; limit_rate 0$arg_rate;\n\
         client_body_temp_path {here}/a; proxy_temp_path {here}/b; fastcgi_temp_path {here}/c;\n\
         uwsgi_temp_path {here}/d; scgi_temp_path {here}/e;\n{server}\n}}\n"
    );
    std::fs::write(&config, text).unwrap();
    config
}

/// The block of the guide for certificate files that begins with these words, with other places in it.
pub fn guide(start: &str, instead: &[(&str, &str)]) -> String {
    block_of("certificate-files", start, instead)
}

/// The same of any guide.
pub fn block_of(guide: &str, start: &str, instead: &[(&str, &str)]) -> String {
    let guides = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/guides");
    let text = std::fs::read_to_string(guides.join(format!("{guide}.md"))).unwrap();
    let lines = text
        .lines()
        .skip_while(|line| !line.trim_start().starts_with(start));
    let block = lines.take_while(|line| line.is_empty() || line.starts_with("    "));
    let block: Vec<&str> = block.collect();
    assert!(
        !block.is_empty(),
        "the guide has no block that begins with {start}"
    );
    let mut block = block.join("\n") + "\n";
    for (old, new) in instead {
        assert!(block.contains(old), "{old} is not in: {block}");
        block = block.replace(old, new);
    }
    block
}
