//! A pod with one container: a real process in a cgroup that is named as the kubelet would name it.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use mintmark_workload_api::{client::Client, endpoint::Endpoint};
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::process::ChildStdout;

use crate::TRUST_DOMAIN;

/// Number of cgroup levels that a pod creates.
const CGROUP_DEPTH: usize = 4;

pub(super) fn uid(index: usize) -> String {
    format!("{index:08x}-aaaa-4bbb-8ccc-dddddddddddd")
}

pub(super) fn spiffe_id(index: usize) -> String {
    format!("spiffe://{TRUST_DOMAIN}/ns/shop/sa/web-{index}")
}

pub(super) struct Pod {
    pub index: usize,
    pub container_id: String,
    cgroup: PathBuf,
    process: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Pod {
    /// Starts the process, which waits for [`Self::fetch_svid`], so that loading the program is not measured.
    pub async fn create(index: usize, socket: &Path) -> Result<Self> {
        let container_id = hex::encode(rand::random::<[u8; 32]>());
        let (owner, uid) = (std::process::id(), uid(index));
        let cgroup = cgroup_root()?.join(format!("bench-{owner}/kubepods/pod{uid}/{container_id}"));
        std::fs::create_dir_all(&cgroup).context("cannot create a cgroup: run as root")?;
        let mut process = Command::new(std::env::current_exe()?)
            .arg("--workload")
            .arg(socket)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let output = BufReader::new(ChildStdout::from_std(process.stdout.take().unwrap())?).lines();
        let mut pod = Self {
            index,
            container_id,
            cgroup,
            process,
            output,
        };
        std::fs::write(
            pod.cgroup.join("cgroup.procs"),
            pod.process.id().to_string(),
        )?;
        pod.expect_line("ready").await?;
        Ok(pod)
    }

    pub async fn fetch_svid(&mut self) -> Result<()> {
        std::io::Write::write_all(self.process.stdin.as_mut().unwrap(), b"\n")?;
        self.expect_line(&spiffe_id(self.index)).await
    }

    async fn expect_line(&mut self, expected: &str) -> Result<()> {
        let line = self.output.next_line().await?;
        ensure!(
            line.as_deref() == Some(expected),
            "a pod printed {line:?} instead of {expected}"
        );
        Ok(())
    }
}

impl Drop for Pod {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        // Only the last pod can remove the shared levels.
        for cgroup in self.cgroup.ancestors().take(CGROUP_DEPTH) {
            let _ = std::fs::remove_dir(cgroup);
        }
    }
}

fn cgroup_root() -> Result<PathBuf> {
    let mounts = std::fs::read_to_string("/proc/mounts")?;
    let mount = mounts
        .lines()
        .find(|line| line.split(' ').nth(2) == Some("cgroup2"));
    let path = mount.and_then(|line| line.split(' ').nth(1));
    path.map(PathBuf::from).context("cgroup2 is not mounted")
}

/// The pod's program. It does not retry, and keeps its stream open until its input closes.
pub async fn run_workload(socket: &Path) -> Result<()> {
    let endpoint: Endpoint = format!("unix://{}", socket.display()).parse()?;
    println!("ready");
    std::io::stdin().read_exact(&mut [0])?;
    let mut client = Client::connect(&endpoint).await?;
    let mut stream = client.watch_x509().await?;
    println!("{}", stream.next().await?.identities[0].spiffe_id);
    std::io::stdin().read_to_end(&mut Vec::new())?;
    Ok(())
}
