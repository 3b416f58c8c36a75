//! Database users that last as long as one workload: `mintmark run` with OpenBao and PostgreSQL.

use std::io::{BufRead as _, BufReader};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use chaos_tests::real_processes::cluster::DaemonCluster;
use chaos_tests::real_processes::dev::send_signal;
use chaos_tests::real_processes::{binary, free_address, wait};

use crate::clients::openbao::{self, OpenBao};

const PATIENCE: Duration = Duration::from_secs(60);

/// Starts PostgreSQL in a directory, at an address and a port. It refuses to run as root.
const START: &str = r#"
programs=$(dirname "$(ls /usr/lib/postgresql/*/bin/initdb | tail -1)")
as_postgres="setpriv --reuid postgres --regid postgres --clear-groups"
chown postgres "$1"
cd "$1"
$as_postgres "$programs/initdb" -D "$1" -A trust --no-sync
echo 'host all postgres 127.0.0.0/8 trust
host all all 127.0.0.0/8 scram-sha-256' >pg_hba.conf
exec $as_postgres "$programs/postgres" -D "$1" -c listen_addresses="$2" -c port="$3" -c unix_socket_directories=
"#;

/// Configures the database in OpenBao. A user expires after 12 s unless it is renewed.
const SET_UP: &str = r#"
echo 'path "database/creds/app" { capabilities = ["read"] }' | bao policy write app -
bao secrets enable database
bao write database/config/site plugin_name=postgresql-database-plugin allowed_roles=app \
    connection_url='postgresql://postgres@ADDRESS/postgres?sslmode=disable'
bao write database/roles/app db_name=site default_ttl=12s max_ttl=10m \
    creation_statements="create role \"{{name}}\" login password '{{password}}' valid until '{{expiration}}'"
"#;

/// A database that ends with the value.
struct Database {
    child: Child,
    host: String,
    port: String,
    _folder: tempfile::TempDir,
}

impl Drop for Database {
    fn drop(&mut self) {
        send_signal(self.child.id(), "INT");
        let _ = self.child.wait();
    }
}

impl Database {
    fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let address = free_address::free_address();
        let (host, port) = (address.ip().to_string(), address.port().to_string());
        let mut command = Command::new("sh");
        command.args(["-ec", START, "database"]).arg(folder.path());
        let command = command.args([&host, &port]).stdin(Stdio::null());
        let database = Self {
            child: command.spawn().unwrap(),
            host,
            port,
            _folder: folder,
        };
        wait::wait_until("PostgreSQL answers", PATIENCE, || database.count_users());
        database
    }

    /// Lets a command find the database.
    fn show_to<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        command
            .env("PGHOST", &self.host)
            .env("PGPORT", &self.port)
            .env("PGDATABASE", "postgres")
    }

    /// How many users OpenBao has made that exist now.
    fn count_users(&self) -> Option<u32> {
        let count = "select count(*) from pg_roles where rolname like 'v-%'";
        let mut psql = Command::new("psql");
        let psql = self.show_to(&mut psql).env("PGUSER", "postgres");
        let counted = psql.args(["-XtAc", count]).output().unwrap();
        String::from_utf8(counted.stdout).ok()?.trim().parse().ok()
    }

    /// OpenBao removes the users asynchronously after it confirms the token's revocation. Without
    /// renewal, they would expire a little later anyway.
    fn wait_for_no_users(&self) {
        let limit = Duration::from_secs(5);
        wait::wait_until("the users are gone", limit, || {
            (self.count_users()? == 0).then_some(())
        });
    }
}

/// A workload that may have users of a database.
struct DatabaseTest {
    database: Database,
    bao: OpenBao,
    cluster: DaemonCluster,
}

impl DatabaseTest {
    fn new() -> Self {
        let test = Self {
            database: Database::start(),
            bao: OpenBao::start(),
            cluster: openbao::start_issuer(),
        };
        let Database { host, port, .. } = &test.database;
        let address = format!("{host}:{port}");
        test.bao.set_up(&SET_UP.replace("ADDRESS", &address));
        let id = &test.cluster.endpoints().workload_spiffe_id;
        let trust = openbao::instructions(&test.cluster, id);
        // The login also expires after 12 s unless it is renewed, and its users expire with it.
        let policies = ["token_policies=default", "token_policies=app token_ttl=12s"];
        assert!(trust.contains(policies[0]), "{trust}");
        test.bao.set_up(&trust.replace(policies[0], policies[1]));
        // The key that signs now is of the kind that OpenBao knows within seconds.
        wait::wait_until("OpenBao accepts a token", PATIENCE, || {
            let output = test.run("database/creds/app", "true");
            output.status.success().then_some(())
        });
        test
    }

    /// Runs a script that finds the user of the database, and its password at this path.
    fn run(&self, path: &str, script: &str) -> Output {
        self.command(path, script).output().unwrap()
    }

    /// The same, not yet started.
    fn command(&self, path: &str, script: &str) -> Command {
        let password = format!("PGPASSWORD=bao:{path}#password");
        let mut command = Command::new(binary::mintmark_binary());
        let user = "PGUSER=bao:database/creds/app#username";
        command.args(["run", "--secret", user, "--secret", &password]);
        self.database
            .show_to(&mut command)
            .args(["--", "sh", "-ec", script])
            .env("MINTMARK_DIR", self.cluster.directory())
            .env("BAO_ADDR", self.bao.url());
        command
    }
}

#[test]
fn a_user_of_a_database_lives_as_long_as_the_program_that_has_it() {
    let test = DatabaseTest::new();
    let path = "database/creds/app";
    let log_in_again_later = "psql -XtAc 'select current_user'; sleep 15; \
        psql -XtAc \"select count(*) from pg_roles where rolname like 'v-%'\"; exit 3";
    let output = test.run(path, log_in_again_later);
    let printed = String::from_utf8_lossy(&output.stdout);
    let lines: Vec<&str> = printed.lines().collect();
    assert_eq!(output.status.code(), Some(3), "{output:?}");
    assert!(lines[0].starts_with("v-") && lines[1] == "1", "{output:?}");
    test.database.wait_for_no_users();

    let refused = test.run("database/creds/other", "true");
    let said = String::from_utf8_lossy(&refused.stderr);
    assert_eq!(refused.status.code(), Some(4), "{said}");
    assert!(
        said.contains("MM-3752") && said.contains("permission denied"),
        "{said}"
    );
    // The first user is revoked, although there was no second one.
    test.database.wait_for_no_users();
}

#[test]
fn a_signal_to_end_reaches_the_program_and_its_user_is_revoked() {
    let test = DatabaseTest::new();
    test.database.wait_for_no_users();
    // `cat` runs until its input is closed, even if this test fails.
    let script = "psql -XtAc 'select current_user'; exec cat";
    let mut command = test.command("database/creds/app", script);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut running = command.spawn().unwrap();
    let _input = running.stdin.take();
    let mut printed = BufReader::new(running.stdout.take().unwrap());
    let mut user = String::new();
    printed.read_line(&mut user).unwrap();
    assert!(user.starts_with("v-"), "{user}");
    assert_eq!(test.database.count_users(), Some(1));

    send_signal(running.id(), "TERM");
    wait::wait_until("the command ends", PATIENCE, || running.try_wait().unwrap());
    // `mintmark run` ends with the command's signal, but only after it has revoked the user.
    assert_eq!(running.wait().unwrap().signal(), Some(15));
    test.database.wait_for_no_users();
}
