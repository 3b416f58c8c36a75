//! Determines the progress of a cluster upgrade.
//!
//! An upgrade is in progress as long as any server supports a newer format than the cluster currently uses.

use mintmark_proto::mintmark::cluster::v1::Status;

/// The state of an upgrade.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UpgradeProgress {
    /// All servers run the same release, and the cluster uses that release's format.
    Finished,
    /// The cluster can switch to this format.
    ReadyForFormatVersion(u32),
    /// These servers run an older release or have not reported their version.
    WaitingForServers(Vec<String>),
}

impl UpgradeProgress {
    pub fn from_status(status: &Status) -> Self {
        let said = status.members.iter().map(|member| member.understood_format);
        // Older servers do not report each member's supported format.
        let newest = said.max().unwrap_or(0).max(status.understood_format);
        if newest <= status.format {
            return Self::Finished;
        }
        if status.understood_format >= newest {
            return Self::ReadyForFormatVersion(newest);
        }
        let old = status.members.iter();
        let old = old.filter(|member| member.understood_format < newest);
        Self::WaitingForServers(old.map(|member| member.name.clone()).collect())
    }
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::cluster::v1::Member;

    use super::*;

    #[test]
    fn an_upgrade_is_under_way_from_the_first_new_server_until_the_format_is_raised() {
        let upgrade = |format, members: &[u32]| {
            let member = |(node_id, understood_format): (u64, &u32)| Member {
                name: format!("ca{node_id}"),
                understood_format: *understood_format,
                ..Member::default()
            };
            UpgradeProgress::from_status(&Status {
                format,
                understood_format: members.iter().copied().min().unwrap_or(0),
                members: (1..).zip(members).map(member).collect(),
                ..Status::default()
            })
        };
        let waiting = |name: &str| UpgradeProgress::WaitingForServers(vec![name.to_owned()]);
        assert_eq!(upgrade(4, &[4, 4, 4]), UpgradeProgress::Finished);
        assert_eq!(upgrade(4, &[5, 5, 4]), waiting("ca3"));
        assert_eq!(upgrade(4, &[5, 0, 5]), waiting("ca2"), "it is down");
        assert_eq!(
            upgrade(4, &[5, 5, 5]),
            UpgradeProgress::ReadyForFormatVersion(5)
        );
        assert_eq!(upgrade(5, &[5, 5, 5]), UpgradeProgress::Finished);
        assert_eq!(
            upgrade(5, &[5, 0, 5]),
            UpgradeProgress::Finished,
            "only down"
        );
    }
}
