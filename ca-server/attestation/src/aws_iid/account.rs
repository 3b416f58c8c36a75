//! Queries EC2 and IAM about the instances of one allowed account.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mintmark_cloud::aws::ec2::Instance;
use mintmark_cloud::aws::{Arn, AwsClient, Region};
use mintmark_cloud::{CloudError, CredentialCache};
use mintmark_identity::clock::Clock;
use parking_lot::Mutex;

/// Cached profiles are refreshed five minutes before this TTL expires. Profiles are cached because IAM has much lower
/// rate limits than EC2, and a fleet uses only a few profiles.
const PROFILE_TTL: Duration = Duration::from_secs(6 * 60);
const PROFILES_MAX: usize = 1024;

#[derive(Debug)]
pub(super) struct Account {
    id: String,
    client: AwsClient,
    clock: Arc<dyn Clock>,
    /// The roles of each instance profile, by its ARN.
    profiles: Mutex<BTreeMap<String, Arc<CredentialCache<Vec<String>>>>>,
}

impl Account {
    pub(super) fn new(id: &str, client: AwsClient, clock: Arc<dyn Clock>) -> Self {
        Self {
            id: id.to_owned(),
            client,
            clock,
            profiles: Mutex::default(),
        }
    }

    pub(super) async fn describe(
        &self,
        region: &Region,
        id: &str,
    ) -> Result<Option<Instance>, CloudError> {
        let instances = self.client.describe_instances(region, &[id]).await?;
        let mut instances = instances.into_iter();
        Ok(instances.find(|one| one.id == id && one.account == self.id))
    }

    pub(super) async fn roles(
        &self,
        region: &Region,
        profile_arn: &str,
    ) -> Result<Vec<String>, CloudError> {
        let cache = {
            let mut profiles = self.profiles.lock();
            if profiles.len() >= PROFILES_MAX {
                profiles.clear();
            }
            Arc::clone(profiles.entry(profile_arn.to_owned()).or_default())
        };
        let name = Arn::parse(profile_arn).map_or("", |arn| arn.name());
        let fetch = async {
            let roles = self.client.instance_profile_roles(region, name).await?;
            Ok((roles, self.clock.now().saturating_add(PROFILE_TTL)))
        };
        cache.get(&*self.clock, fetch).await
    }

    /// Returns the instances that EC2 lists as terminated or no longer lists at all. EC2 stops listing an instance an
    /// hour after termination.
    pub(super) async fn terminated(
        &self,
        region: &Region,
        ids: &[&str],
    ) -> Result<Vec<String>, CloudError> {
        let listed = self.client.describe_instances(region, ids).await?;
        let mut unlisted = ids.to_vec();
        unlisted.retain(|id| listed.iter().all(|one| one.id != *id));
        let mut terminated = Vec::new();
        if !unlisted.is_empty() {
            // Verify the account first, because all of these instances would appear not to exist if the credentials
            // belonged to another account.
            self.check_identity(region).await?;
            let forgotten = self.client.nonexistent_instances(region, &unlisted).await?;
            terminated.extend(forgotten.into_iter().map(str::to_owned));
        }
        let listed = listed.into_iter().filter(|one| one.state == "terminated");
        terminated.extend(listed.map(|one| one.id));
        Ok(terminated)
    }

    /// Makes the API calls required for attestation, using a nonexistent instance and profile.
    pub(super) async fn check_access(
        &self,
        region: &Region,
        needs_roles: bool,
    ) -> Result<(), CloudError> {
        self.check_identity(region).await?;
        self.describe(region, "i-00000000000000000").await?;
        if needs_roles {
            let name = "mintmark-doctor";
            self.client.instance_profile_roles(region, name).await?;
        }
        Ok(())
    }

    async fn check_identity(&self, region: &Region) -> Result<(), CloudError> {
        let arn = self.client.caller_arn(region).await?;
        if Arn::parse(&arn).is_some_and(|arn| arn.account == self.id) {
            return Ok(());
        }
        Err(CloudError::Credentials(format!(
            "this server is {arn}, which cannot see the instances of account {}: set attestation.aws_iid.assume_role",
            self.id
        )))
    }
}
