//! The attacker's machines that have not attested, or are banned. Each attests whenever the cluster lets it.

use mintmark_proto::mintmark::node::v1::TpmEnrolment;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{AttestNode, CreateTpmEnrolments};
use mintmark_state::testing::*;

#[derive(Debug, Clone, Copy)]
pub struct Machine {
    pub agent: &'static str,
    pub selector: &'static str,
    /// Empty unless it is a cloud VM.
    pub instance: &'static str,
}

const fn machine(agent: &'static str, selector: &'static str, instance: &'static str) -> Machine {
    Machine {
        agent,
        selector,
        instance,
    }
}

pub const EK: [u8; 32] = [7; 32];
pub const LAPTOP: Machine = machine(
    "/spire/agent/x509pop/laptop",
    "x509pop:serialnumber:666",
    "",
);
/// Not enrolled at first.
pub const TPM: Machine = machine(
    "/spire/agent/tpm/0707070707070707070707070707070707070707070707070707070707070707",
    "tpm:pub_hash:0707070707070707070707070707070707070707070707070707070707070707",
    "",
);
/// In an account that the servers allow.
pub const VM: Machine = machine(
    "/spire/agent/aws_iid/own",
    "aws_iid:account_id:666",
    "aws_iid:own",
);
/// A node of the connected cluster `east`, which the attacker administers.
pub const EAST: Machine = machine("/spire/agent/k8s_psat/east/1", "k8s_psat:cluster:east", "");
/// Banned. Its workload has a role.
pub const STOLEN: Machine = machine(
    "/spire/agent/gcp_iit/stolen",
    "gcp_iit:sa:robot",
    "gcp_iit:stolen",
);
/// The banned machine under another path template.
pub const RENAMED: Machine = Machine {
    agent: "/spire/agent/gcp_iit/renamed",
    ..STOLEN
};
/// A copy of the used identity document of an evicted VM, whose workload has a role.
pub const REPLAYED: Machine = machine(
    "/spire/agent/azure_imds/used",
    "azure_imds:vm-name:used",
    "azure_imds:used",
);
pub const MACHINES: [Machine; 7] = [LAPTOP, TPM, VM, EAST, STOLEN, RENAMED, REPLAYED];

impl Machine {
    pub fn attestation(&self, cluster: &TestCluster) -> Body {
        Body::AttestNode(AttestNode {
            instance: self.instance.into(),
            ek_sha256: if self.agent == TPM.agent {
                EK.into()
            } else {
                Vec::new()
            },
            can_reattest: self.agent != REPLAYED.agent,
            ..cluster.attest(self.agent, &[self.selector], "own key")
        })
    }
}

pub fn enrol(name: &str) -> Body {
    let enrolments = vec![TpmEnrolment {
        ek_sha256: EK.into(),
        name: name.into(),
    }];
    Body::CreateTpmEnrolments(CreateTpmEnrolments { enrolments })
}
