//! Clients that connect without a pause, with certificates that rotate as well.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use chaos_tests::real_processes::wait;

use crate::servers::site::{Running, Site};

/// Far more than a start or a rotation takes.
pub const PATIENCE: Duration = Duration::from_secs(90);
/// Certificates that have to be seen: the first, and two that took its place.
const CERTIFICATES: usize = 3;
/// Answers that have to come meanwhile.
const ANSWERS: usize = 200;

/// Connects until it is told to stop. Prints a line for each answer: the certificate's serial number, or what failed.
const SCRIPT: &str = r"
import http.client, os, ssl, sys, time
port = int(sys.argv[1])
while True:
    try:
        # Python opens the file once for the certificate and once for the key.
        tls = os.path.realpath(sys.argv[2] + '/.current')
        context = ssl.create_default_context(cafile=tls + '/bundle.pem')
        context.load_cert_chain(tls + '/combined.pem')
        server = http.client.HTTPSConnection('localhost', port, context=context, timeout=10)
        server.connect()
        serial = server.sock.getpeercert()['serialNumber']
        server.request('GET', '/')
        answer = server.getresponse()
        body = answer.read().decode().strip()
        print('ok' if body == 'hello' else f'{answer.status} {body}', serial, flush=True)
        server.close()
    except Exception as error:
        print('failed', repr(error), flush=True)
    time.sleep(0.005)
";

/// A client with an identity of its own.
pub struct Client {
    port: String,
    tls: PathBuf,
    log: PathBuf,
    _export: Running,
}

impl Client {
    /// Exports the client's certificate.
    pub fn new(site: &Site, port: &str) -> Self {
        Self {
            port: port.to_owned(),
            tls: site.path("client"),
            log: site.path("answers"),
            _export: site.export("client", "client", &["--combined"]),
        }
    }

    /// Sends requests until several certificates were seen. After the first answer, every request has to succeed.
    pub fn sees_rotations(&self) {
        let mut command = Command::new("python3");
        command.args(["-c", SCRIPT, &self.port]).arg(&self.tls);
        let _clients = [
            crate::servers::site::spawn(&mut command, &self.log.with_extension("1")),
            crate::servers::site::spawn(&mut command, &self.log.with_extension("2")),
        ];
        let answers = |extension| {
            let text = std::fs::read_to_string(self.log.with_extension(extension)).unwrap();
            let whole = text.rsplit_once('\n').map_or("", |(whole, _)| whole);
            let lines = whole.lines().map(str::to_owned);
            // It may start before the server does.
            let since = lines.skip_while(|line| line.starts_with("failed ConnectionRefused"));
            since.collect::<Vec<String>>()
        };
        wait::wait_until("certificates rotate", PATIENCE, || {
            let all = [answers("1"), answers("2")].concat();
            let failed = all.iter().find(|line| !line.starts_with("ok "));
            assert!(failed.is_none(), "after {} answers: {failed:?}", all.len());
            let serials: BTreeSet<&String> = all.iter().collect();
            (serials.len() >= CERTIFICATES && all.len() >= ANSWERS).then_some(())
        });
    }

    /// Checks that the server resumes no session, and closes a connection with `requests`, a `stream` or a `download`.
    pub fn sees_connection_limits(&self, traffic: &str) {
        let address = format!("127.0.0.1:{}", self.port);
        wait::wait_until("the server listens", PATIENCE, || {
            std::net::TcpStream::connect(&address).ok()
        });
        let output = Command::new("python3")
            .args(["-c", include_str!("connection_limits.py"), &address])
            .arg(&self.tls)
            .arg(traffic)
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
    }

    /// Waits until the server no longer presents its SVID.
    pub fn sees_a_placeholder(&self) {
        let address = format!("127.0.0.1:{}", self.port);
        wait::wait_until("the server loads the placeholder", PATIENCE, || {
            let shown = Command::new("openssl")
                .args(["s_client", "-connect", &address])
                .output()
                .unwrap();
            String::from_utf8_lossy(&shown.stdout)
                .contains("withdrawn.invalid")
                .then_some(())
        });
    }

    /// Logs in to PostgreSQL until it has shown several certificates.
    pub fn logs_in_while_certificates_rotate(&self) {
        let file = |name: &str| self.tls.join(name).display().to_string();
        let target = format!(
            "host=localhost port={} dbname=postgres user=app sslmode=verify-full sslcert={} sslkey={} sslrootcert={}",
            self.port,
            file("svid.pem"),
            file("svid.key"),
            file("bundle.pem")
        );
        let ask = "select current_user, client_dn from pg_stat_ssl where pid = pg_backend_pid()";
        let start = Instant::now();
        let mut serials = BTreeSet::new();
        while serials.len() < CERTIFICATES {
            assert!(start.elapsed() < PATIENCE, "{serials:?}");
            let output = Command::new("psql")
                .args([&target, "-Atc", ask])
                .output()
                .unwrap();
            let answer = String::from_utf8_lossy(&output.stdout);
            let complaint = String::from_utf8_lossy(&output.stderr);
            assert!(answer.starts_with("app|"), "{answer}{complaint}");
            let shown = Command::new("sh")
                .arg("-c")
                .arg(format!(
                    "openssl s_client -starttls postgres -connect 127.0.0.1:{} </dev/null 2>/dev/null | openssl x509 -noout -serial",
                    self.port
                ))
                .output()
                .unwrap();
            let serial = String::from_utf8(shown.stdout).unwrap();
            if serial.starts_with("serial=") {
                serials.insert(serial);
            }
        }
    }
}
