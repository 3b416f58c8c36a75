//! Long-running workloads that are both a server and a client, one for each SPIFFE library.

use std::cell::RefCell;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;

use chaos_tests::real_processes::binary::target_directory;
use chaos_tests::real_processes::dev::send_signal;
use chaos_tests::real_processes::envoy::GREETING;
use chaos_tests::real_processes::guide::Guide;
use chaos_tests::real_processes::spire::build_go_program;
use mintmark_workload_api::source::Settings;
use mintmark_workload_api::{AllowedPeers, MutualTls, X509Source};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{PATIENCE, WORKLOAD, source};

/// `go` downloads this toolchain as a module.
const GO_TOOLCHAIN: &str = "go1.27.3";

pub struct Peer {
    pub name: &'static str,
    address: SocketAddr,
    client: RefCell<Box<dyn FnMut(SocketAddr) -> String>>,
}

impl Peer {
    /// `client` also owns the workload's processes.
    pub fn new(
        name: &'static str,
        address: SocketAddr,
        client: impl FnMut(SocketAddr) -> String + 'static,
    ) -> Self {
        Self {
            name,
            address,
            client: RefCell::new(Box::new(client)),
        }
    }

    /// Makes a new connection, and returns the response or the error.
    pub fn call(&self, server: &Self) -> String {
        self.client.borrow_mut()(server.address)
    }
}

/// A process that is terminated on drop. `SIGKILL` would leave nginx's workers running.
pub struct Process(pub Child);

impl Drop for Process {
    fn drop(&mut self) {
        send_signal(self.0.id(), "TERM");
        let _ = self.0.wait();
    }
}

/// Runs a command that must succeed, and returns its output.
pub fn succeed(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

pub fn go(socket: &str) -> Peer {
    static PROGRAM: LazyLock<PathBuf> = LazyLock::new(|| {
        let program = target_directory().join(format!("post_quantum_peer-{GO_TOOLCHAIN}"));
        let mut build = Command::new("go");
        build
            .args(["build", "-buildvcs=false", "-mod=readonly", "-o"])
            .arg(&program);
        succeed(
            build
                .env("GOTOOLCHAIN", GO_TOOLCHAIN)
                .current_dir(source("go")),
        );
        program
    });
    start_program("go-spiffe 2.11", &mut Command::new(&*PROGRAM), socket)
}

/// The same program, with the libraries of SPIRE 1.15.
pub fn old_go(socket: &str) -> Peer {
    static PROGRAM: LazyLock<PathBuf> = LazyLock::new(|| {
        let program = build_go_program(&source("go/post_quantum_peer.go"));
        let modules = succeed(Command::new("go").args(["version", "-m"]).arg(&program));
        assert!(modules.contains("go-spiffe/v2\tv2.8."), "{modules}");
        program
    });
    start_program("go-spiffe 2.8", &mut Command::new(&*PROGRAM), socket)
}

pub fn java(socket: &str) -> Peer {
    static DIRECTORY: LazyLock<PathBuf> = LazyLock::new(|| {
        let directory = target_directory().join("post_quantum_java");
        std::fs::create_dir_all(&directory).unwrap();
        let files = Guide::read("docs/guides/applications.md").files("Java");
        std::fs::write(directory.join("pom.xml"), &files["pom.xml"]).unwrap();
        let install = [
            "-q",
            "dependency:copy-dependencies",
            "-DoutputDirectory=lib",
        ];
        succeed(Command::new("mvn").args(install).current_dir(&directory));
        directory
    });
    let mut java = Command::new("java");
    java.args(["-XX:TieredStopAtLevel=1", "-cp", "lib/*"])
        .arg(source("Peer.java"));
    start_program("java-spiffe", java.current_dir(&*DIRECTORY), socket)
}

/// Starts a program that prints its address, and then one line for each address that it reads.
fn start_program(name: &'static str, command: &mut Command, socket: &str) -> Peer {
    command.env("SPIFFE_ENDPOINT_SOCKET", socket);
    let mut process = Process(
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap(),
    );
    let mut lines = BufReader::new(process.0.stdout.take().unwrap()).lines();
    let mut read = move || lines.next().unwrap().unwrap();
    Peer::new(name, read().parse().unwrap(), move |address| {
        let Process(child) = &mut process;
        writeln!(child.stdin.as_mut().unwrap(), "{address}").unwrap();
        read()
    })
}

pub fn rust(socket: &str) -> Peer {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut settings = Settings::resolve(Some(socket)).unwrap();
    settings.first_value = Some(PATIENCE);
    let source = runtime.block_on(X509Source::start(settings)).unwrap();
    let tls = source.mutual_tls(AllowedPeers::only(WORKLOAD.parse().unwrap()));
    let mut listener = runtime.block_on(tls.listen("127.0.0.1:0")).unwrap();
    let address = listener.local_addr();
    runtime.spawn(async move {
        let length = GREETING.len();
        let response = format!(
            "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{GREETING}"
        );
        while let Some(mut client) = listener.accept().await {
            let _ = client.read_buf(&mut Vec::with_capacity(4_096)).await;
            let _ = client.write_all(response.as_bytes()).await;
            let _ = client.shutdown().await;
        }
    });
    Peer::new("workload-api", address, move |address| {
        let response = runtime
            .block_on(async { tokio::time::timeout(PATIENCE, Box::pin(get(&tls, address))).await });
        response
            .unwrap()
            .unwrap_or_else(|error| format!("{error:?}"))
    })
}

async fn get(tls: &MutualTls, address: SocketAddr) -> Result<String, Box<dyn std::error::Error>> {
    let mut server = tls.connect(address).await?;
    server
        .write_all(b"GET / HTTP/1.1\r\nHost: peer\r\nConnection: close\r\n\r\n")
        .await?;
    server.flush().await?;
    let mut response = Vec::new();
    // Some servers close the connection without a TLS alert.
    let end = server.read_to_end(&mut response).await;
    Ok(format!("{} {end:?}", String::from_utf8_lossy(&response)))
}
