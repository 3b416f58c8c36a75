//! SeaweedFS as an S3 server that verifies signatures, with one bucket under Object Lock.

use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use serde_json::json;

use super::{Counterpart, Service};
use crate::real_processes::wait::wait_until;

const SECRET_KEY: &str = "test-secret";
/// SeaweedFS puts sockets with fixed names in `/tmp`, so it gets its own. The mount may hide the program's path.
const START: &str = r#"exec 3<"$0"; mount -t tmpfs tmpfs /tmp; cd /tmp; mkdir data; printf %s "$1" >s3.json
TMPDIR=/tmp exec /proc/self/fd/3 server -dir=data -ip=127.0.0.1 -master.peers=none -master.telemetry=false \
    -master.volumeSizeLimitMB=16 -volume.max=64 -s3 -s3.config=s3.json -s3.port.iceberg=0"#;
const RETENTION: &str = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule>\
    <DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>";

#[derive(Debug)]
pub struct SeaweedFs(Service);

impl SeaweedFs {
    /// The port is free, because the test has its own network namespace.
    pub const ENDPOINT: &str = "http://127.0.0.1:8333";
    pub const BUCKET: &str = "audit";

    /// Starts the server with the users `admin`, `writer` and `reader`, and waits until it stores objects.
    pub fn start() -> Self {
        let user = |name: &str, actions: &[&str]| {
            let keys = json!({"accessKey": name, "secretKey": SECRET_KEY});
            json!({"name": name, "credentials": [keys], "actions": actions})
        };
        let users = json!({"identities": [
            user("admin", &["Admin"]),
            user("writer", &["Read", "List", "Write"]),
            user("reader", &["Read", "List"]),
        ]});
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-ec", START]);
        command.arg(Counterpart::SeaweedFs.program());
        let mut server = Self(Service::start(command.arg(users.to_string())));
        for (path, flag, value) in [
            ("", "-H", "x-amz-bucket-object-lock-enabled: true"),
            ("?object-lock=", "-d", RETENTION),
            ("/ready", "-d", "ready"),
        ] {
            wait_until("SeaweedFS starts", Duration::from_secs(120), || {
                server.0.assert_running();
                std::thread::sleep(Duration::from_millis(250));
                let output = signed_request(path, &["-XPUT", flag, value]);
                output.status.success().then_some(())
            });
        }
        server
    }

    pub fn pid(&self) -> u32 {
        self.0.child.id()
    }

    /// The environment variables with a user's credentials.
    pub fn credentials(user: &str) -> [(String, String); 3] {
        [
            ("AWS_ACCESS_KEY_ID", user),
            ("AWS_SECRET_ACCESS_KEY", SECRET_KEY),
            ("AWS_EC2_METADATA_DISABLED", "true"),
        ]
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
    }

    /// Runs curl as `admin`, and returns the body. `path` follows the bucket's name in the URL.
    pub fn request(&self, path: &str, flags: &[&str]) -> Vec<u8> {
        let output = signed_request(path, flags);
        assert!(output.status.success(), "{path}: {output:?}");
        output.stdout
    }

    /// Returns the HTTP status of a GET request without credentials.
    pub fn anonymous_status(&self, path: &str) -> String {
        let flags = ["-o", "/dev/null", "-w", "%{http_code}"];
        String::from_utf8(curl(path).args(flags).output().unwrap().stdout).unwrap()
    }

    /// Lists each key once for every version of its object.
    pub fn versions(&self) -> Vec<String> {
        let listing = String::from_utf8(self.request("?versions=", &[])).unwrap();
        assert!(listing.contains("<IsTruncated>false"), "too many objects");
        let versions = listing.split("<Version>").skip(1);
        let keys = versions.map(|version| version.split_once("<Key>").unwrap().1);
        keys.map(|rest| rest.split_once('<').unwrap().0.to_owned())
            .collect()
    }

    /// Skips an object that has been deleted.
    pub fn download(&self, key: &str, directory: &Path) {
        let output = signed_request(&format!("/{key}"), &[]);
        if String::from_utf8_lossy(&output.stderr).contains("error: 404") {
            return;
        }
        assert!(output.status.success(), "{key}: {output:?}");
        let file = directory.join(key);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, output.stdout).unwrap();
    }
}

fn curl(path: &str) -> Command {
    let url = format!("{}/{}{path}", SeaweedFs::ENDPOINT, SeaweedFs::BUCKET);
    let mut curl = Command::new("curl");
    curl.args(["-sSf", "--max-time", "60", &url]);
    curl
}

fn signed_request(path: &str, flags: &[&str]) -> Output {
    curl(path)
        .args(["--aws-sigv4", "aws:amz:us-east-1:s3"])
        .args(["--user", &format!("admin:{SECRET_KEY}")])
        .args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"])
        .args(["-H", "content-type: application/octet-stream"])
        .args(flags)
        .output()
        .expect("curl is installed")
}
