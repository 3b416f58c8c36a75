//! Runs kubectl.

use std::path::PathBuf;
use std::process::Stdio;

use clap::Args;
use mintmark_client::failure::Failure;
use mintmark_proto::code;
use serde::de::DeserializeOwned;
use tokio::process::Command;

/// Flags passed through to kubectl.
#[derive(Debug, Clone, Default, Args)]
pub struct Kubectl {
    /// Name of the kubeconfig context to use.
    #[arg(long, global = true, value_name = "NAME", help_heading = "Cluster")]
    context: Option<String>,
    /// Path to the kubeconfig file.
    #[arg(long, global = true, value_name = "FILE", help_heading = "Cluster")]
    kubeconfig: Option<PathBuf>,
}

impl Kubectl {
    /// Builds a kubectl command with only the connection flags. The process is killed on drop.
    pub fn command(&self) -> Command {
        let mut command = Command::new("kubectl");
        if let Some(context) = &self.context {
            command.arg("--context").arg(context);
        }
        if let Some(file) = &self.kubeconfig {
            command.arg("--kubeconfig").arg(file);
        }
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Runs `kubectl get` and parses its JSON output.
    pub async fn get<T: DeserializeOwned>(&self, arguments: &[&str]) -> Result<T, Failure> {
        let failed = |why: String| {
            let what = "kubectl failed to query the cluster";
            Failure::new(code::KUBECTL_FAILED, what).with_reason(why)
        };
        let mut command = self.command();
        command.arg("get").args(arguments).args(["-o", "json"]);
        let output = command.output().await;
        let output = output.map_err(|error| failed(format!("kubectl: {error}")))?;
        if !output.status.success() {
            let said = String::from_utf8_lossy(&output.stderr);
            return Err(failed(said.trim().to_owned()));
        }
        serde_json::from_slice(&output.stdout).map_err(|error| failed(error.to_string()))
    }
}
