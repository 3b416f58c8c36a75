//! Describes EC2 instances and their instance profiles.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use roxmltree::Node;

use super::{AwsClient, Region, Service, xml};
use crate::CloudError;

/// EC2 may return pages with few or no results.
const PAGES_MAX: usize = 20;
/// Batch size, chosen so that an error listing every instance still fits in a [`CloudError`].
const IDS_PER_LOOKUP: usize = 10;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Instance {
    pub id: String,
    /// The owner's account.
    pub account: String,
    /// Such as `running` or `terminated`.
    pub state: String,
    pub tags: Vec<(String, String)>,
    /// The ID and name of each group.
    pub security_groups: Vec<(String, String)>,
    pub profile_arn: Option<String>,
    /// The difference between the attachment times of the root volume and the primary network interface. Zero for an
    /// instance store, and `None` if either is not attached.
    pub root_attachment_gap: Option<Duration>,
}

impl AwsClient {
    /// Describes up to 200 instances. Unknown ones are omitted.
    ///
    /// # Errors
    /// If a call fails, or the list is incomplete.
    pub async fn describe_instances(
        &self,
        region: &Region,
        ids: &[&str],
    ) -> Result<Vec<Instance>, CloudError> {
        let names = numbered("Filter.1.Value", ids);
        let mut instances = Vec::new();
        let mut next_token: Option<String> = None;
        for _ in 0..PAGES_MAX {
            let mut parameters = vec![("Filter.1.Name", "instance-id")];
            parameters.extend(names.iter().map(String::as_str).zip(ids.iter().copied()));
            parameters.extend(next_token.as_deref().map(|token| ("NextToken", token)));
            let page = self.query(Service::Ec2, region, "DescribeInstances", &parameters);
            let (page, token) = parse_instances(&page.await?)?;
            instances.extend(page);
            next_token = token;
            if next_token.is_none() {
                return Ok(instances);
            }
        }
        Err(xml::invalid("EC2", "too many pages"))
    }

    /// Returns the instances that EC2 explicitly reports as nonexistent in the caller's account.
    ///
    /// # Errors
    /// If a call fails for another reason.
    pub async fn nonexistent_instances<'a>(
        &self,
        region: &Region,
        ids: &[&'a str],
    ) -> Result<Vec<&'a str>, CloudError> {
        let mut nonexistent = Vec::new();
        for ids in ids.chunks(IDS_PER_LOOKUP) {
            let names = numbered("InstanceId", ids);
            let parameters = names.iter().map(String::as_str).zip(ids.iter().copied());
            let parameters: Vec<_> = parameters.collect();
            let response = self.query(Service::Ec2, region, "DescribeInstances", &parameters);
            match response.await {
                Err(CloudError::Rejected { code, message, .. })
                    if code == "InvalidInstanceID.NotFound" =>
                {
                    let words = message.split(|one: char| one != '-' && !one.is_alphanumeric());
                    let words: Vec<&str> = words.collect();
                    nonexistent.extend(ids.iter().filter(|id| words.contains(id)));
                }
                other => drop(other?),
            }
        }
        Ok(nonexistent)
    }

    /// Returns the ARNs of the roles in an instance profile, or none if the profile has been deleted.
    ///
    /// # Errors
    /// If the call fails.
    pub async fn instance_profile_roles(
        &self,
        region: &Region,
        name: &str,
    ) -> Result<Vec<String>, CloudError> {
        let parameters = [("InstanceProfileName", name)];
        let response = self.query(Service::Iam, region, "GetInstanceProfile", &parameters);
        match response.await {
            Err(CloudError::Rejected { code, .. }) if code == "NoSuchEntity" => Ok(Vec::new()),
            response => parse_profile_roles(&response?),
        }
    }
}

fn numbered(prefix: &str, values: &[&str]) -> Vec<String> {
    (1..=values.len())
        .map(|n| format!("{prefix}.{n}"))
        .collect()
}

/// Returns a page of instances, and the token for the next page.
pub(super) fn parse_instances(body: &[u8]) -> Result<(Vec<Instance>, Option<String>), CloudError> {
    let document = xml::parse("EC2", body)?;
    let root = xml::find(document.root(), &["DescribeInstancesResponse"]);
    let root = root.ok_or_else(|| xml::invalid("EC2", "missing `DescribeInstancesResponse`"))?;
    let mut instances = Vec::new();
    for reservation in xml::list(root, &["reservationSet"]) {
        for node in xml::list(reservation, &["instancesSet"]) {
            let incomplete = || xml::invalid("EC2", "an instance has no ID, owner or state");
            instances.push(instance(reservation, node).ok_or_else(incomplete)?);
        }
    }
    let next_token = xml::text(root, &["nextToken"]).map(str::to_owned);
    Ok((instances, next_token))
}

fn instance(reservation: Node<'_, '_>, node: Node<'_, '_>) -> Option<Instance> {
    let pairs = |list: &str, first: &str, second: &str| {
        let items = xml::list(node, &[list]).into_iter().map(|item| {
            let field = |name| xml::text(item, &[name]).unwrap_or_default().to_owned();
            (field(first), field(second))
        });
        items.collect()
    };
    Some(Instance {
        id: xml::text(node, &["instanceId"])?.to_owned(),
        account: xml::text(reservation, &["ownerId"])?.to_owned(),
        state: xml::text(node, &["instanceState", "name"])?.to_owned(),
        tags: pairs("tagSet", "key", "value"),
        security_groups: pairs("groupSet", "groupId", "groupName"),
        profile_arn: xml::text(node, &["iamInstanceProfile", "arn"]).map(str::to_owned),
        root_attachment_gap: root_attachment_gap(node),
    })
}

fn root_attachment_gap(instance: Node<'_, '_>) -> Option<Duration> {
    if xml::text(instance, &["rootDeviceType"]) == Some("instance-store") {
        return Some(Duration::ZERO);
    }
    let attached_at = |list: &str, key: &[&str], wanted: &str, attachment: &str| {
        let mut items = xml::list(instance, &[list]).into_iter();
        let item = items.find(|item| xml::text(*item, key) == Some(wanted))?;
        xml::text(item, &[attachment, "attachTime"])?
            .parse::<Timestamp>()
            .ok()
    };
    let root = xml::text(instance, &["rootDeviceName"])?;
    let volume = attached_at("blockDeviceMapping", &["deviceName"], root, "ebs")?;
    let index = ["attachment", "deviceIndex"];
    let interface = attached_at("networkInterfaceSet", &index, "0", "attachment")?;
    Some(volume.max(interface).since(volume.min(interface)))
}

pub(super) fn parse_profile_roles(body: &[u8]) -> Result<Vec<String>, CloudError> {
    let document = xml::parse("IAM", body)?;
    let path = ["GetInstanceProfileResult", "InstanceProfile"];
    let profile = xml::find(document.root_element(), &path);
    let profile = profile.ok_or_else(|| xml::invalid("IAM", "missing `InstanceProfile`"))?;
    let roles = xml::list(profile, &["Roles"]).into_iter();
    let arns = roles.filter_map(|role| xml::text(role, &["Arn"]));
    Ok(arns.map(str::to_owned).collect())
}
