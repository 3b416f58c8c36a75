//! Setup instructions for each supported relying party.
//!
//! The instructions contain no secrets, and configure the service to trust exactly one identity and one audience.

use clap::ValueEnum;
use mintmark_cli_common::oidc::{GOOGLE_SUBJECT_BYTES_MAX, role_name};
use mintmark_identity::spiffe_id::SpiffeId;
use sha2::{Digest as _, Sha256};

/// Maximum length of the name of an IAM role.
const AWS_ROLE_NAME_MAX: usize = 64;
/// Minimum and maximum length of the name of a federated credential.
const AZURE_NAME_MIN: usize = 3;
const AZURE_NAME_MAX: usize = 120;
/// Maximum length of a file name or a Keycloak client ID, with room for an extension.
const OTHER_NAME_MAX: usize = 250;
/// Number of hexadecimal hash digits used to keep sanitized names unique.
const HASH_DIGITS: usize = 8;

/// A service that can trust JWT-SVIDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RelyingParty {
    /// Amazon Web Services: an IAM role.
    Aws,
    /// Google Cloud: workload identity federation.
    Gcp,
    /// Microsoft Entra ID: a federated credential of an app registration or managed identity.
    Azure,
    /// OpenBao: a JWT auth role.
    Openbao,
    /// HashiCorp Vault: a JWT auth role.
    Vault,
    /// Keycloak: a client without a secret.
    Keycloak,
    /// A Kubernetes API server.
    Kubernetes,
    /// OpenAI: workload identity.
    Openai,
    /// Anthropic: workload identity federation.
    Anthropic,
}

/// The token claims that a service must trust.
#[derive(Debug, Clone, Copy)]
pub struct OidcTrustParams<'a> {
    pub issuer: &'a str,
    pub subject: &'a SpiffeId,
    pub audience: &'a str,
}

impl RelyingParty {
    #[cfg(test)]
    pub const ALL: [Self; 9] = [
        Self::Aws,
        Self::Gcp,
        Self::Azure,
        Self::Openbao,
        Self::Vault,
        Self::Keycloak,
        Self::Kubernetes,
        Self::Openai,
        Self::Anthropic,
    ];

    /// Returns the name used on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Aws => "aws",
            Self::Gcp => "gcp",
            Self::Azure => "azure",
            Self::Openbao => "openbao",
            Self::Vault => "vault",
            Self::Keycloak => "keycloak",
            Self::Kubernetes => "kubernetes",
            Self::Openai => "openai",
            Self::Anthropic => "anthropic",
        }
    }

    pub const fn default_audience(self) -> Option<&'static str> {
        match self {
            Self::Aws => Some("sts.amazonaws.com"),
            Self::Azure => Some("api://AzureADTokenExchange"),
            Self::Keycloak => None,
            service => Some(service.name()),
        }
    }

    /// Returns true if the service fetches keys from the issuer over the internet.
    pub const fn fetches_jwks(self) -> bool {
        matches!(
            self,
            Self::Aws | Self::Gcp | Self::Azure | Self::Openai | Self::Anthropic
        )
    }

    /// Returns true if the service accepts only RS256.
    pub const fn needs_rs256(self) -> bool {
        matches!(self, Self::Azure)
    }

    /// Returns the service's documented length limits, if any, for the issuer, subject and audience, in bytes.
    pub const fn claim_bytes_max(self) -> [Option<usize>; 3] {
        match self {
            Self::Aws => [Some(255); 3],
            Self::Gcp => [None, Some(GOOGLE_SUBJECT_BYTES_MAX), Some(256)],
            Self::Azure => [Some(600); 3],
            _ => [None; 3],
        }
    }

    /// Returns the name of the role, credential or client. If the service would reject the default name, the name is
    /// sanitized and a hash of the SPIFFE ID is added to avoid collisions with similar IDs.
    pub fn object_name(self, subject: &SpiffeId) -> String {
        let name = role_name(subject);
        let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
        let (length_max, is_well_formed) = match self {
            Self::Aws => (AWS_ROLE_NAME_MAX, true),
            Self::Azure => {
                let starts_well = name.starts_with(|c: char| c.is_ascii_alphanumeric());
                (
                    AZURE_NAME_MAX,
                    starts_well && name.len() >= AZURE_NAME_MIN && !name.contains('.'),
                )
            }
            Self::Openbao | Self::Vault => (
                usize::MAX,
                name.starts_with(is_word) && name.ends_with(is_word),
            ),
            _ => (OTHER_NAME_MAX, true),
        };
        if is_well_formed && (1..=length_max).contains(&name.len()) && !name.starts_with('-') {
            return name;
        }
        let mut stem = name.trim_start_matches(['-', '_', '.']).replace('.', "-");
        stem.truncate(length_max.saturating_sub(HASH_DIGITS).saturating_sub(1));
        let mut hash = hex::encode(Sha256::digest(subject.as_str()));
        hash.truncate(HASH_DIGITS);
        match stem.is_empty() {
            true => hash,
            false => format!("{stem}-{hash}"),
        }
    }

    /// Renders the setup instructions.
    pub fn instructions(self, params: &OidcTrustParams<'_>) -> String {
        let template = match self {
            Self::Aws => AWS,
            Self::Gcp => GCP,
            Self::Azure => AZURE,
            Self::Openbao | Self::Vault => VAULT,
            Self::Keycloak => KEYCLOAK,
            Self::Kubernetes => KUBERNETES,
            Self::Openai => OPENAI,
            Self::Anthropic => ANTHROPIC,
        };
        let provider = params.issuer.split_once("://").map_or("", |(_, rest)| rest);
        let name = self.object_name(params.subject);
        let command = if self == Self::Vault { "vault" } else { "bao" };
        let domain = params.subject.trust_domain().as_str();
        let realm_url = params.audience.trim_end_matches('/');
        let realm = realm_url.rsplit('/').next().unwrap_or_default();
        template
            .replace("{command}", command)
            .replace("{issuer}", params.issuer)
            .replace("{provider}", provider)
            .replace("{subject}", params.subject.as_str())
            .replace("{audience}", params.audience)
            .replace("{name}", &name)
            .replace("{domain}", domain)
            .replace("{realm}", realm)
    }
}

const AWS: &str = r#"# Once for each AWS account: trust the issuer.
aws iam create-open-id-connect-provider --url {issuer} --client-id-list {audience}
# The role, for this identity alone. Attach policies to it afterwards.
account=$(aws sts get-caller-identity --query Account --output text)
aws iam create-role --role-name {name} --assume-role-policy-document '{
  "Version": "2012-10-17",
  "Statement": [{
    "Effect": "Allow",
    "Principal": { "Federated": "arn:aws:iam::'"$account"':oidc-provider/{provider}" },
    "Action": "sts:AssumeRoleWithWebIdentity",
    "Condition": { "StringEquals": {
      "{provider}:sub": "{subject}",
      "{provider}:aud": "{audience}"
    } }
  }]
}'
# The workload keeps a token in a file, which every AWS SDK reads:
#   mintmark jwt fetch --audience {audience} --write /run/{name}/token --watch
#   AWS_ROLE_ARN=arn:aws:iam::ACCOUNT:role/{name} AWS_WEB_IDENTITY_TOKEN_FILE=/run/{name}/token
"#;

const GCP: &str = r#"# Once for each project: trust the issuer.
gcloud iam workload-identity-pools create spiffe --location=global
gcloud iam workload-identity-pools providers create-oidc spiffe --location=global \
    --workload-identity-pool=spiffe --issuer-uri={issuer} --allowed-audiences={audience} \
    --attribute-mapping=google.subject=assertion.sub
# Let this identity alone act as a service account.
number=$(gcloud projects describe "$(gcloud config get-value project)" --format='value(projectNumber)')
pool=projects/$number/locations/global/workloadIdentityPools/spiffe
gcloud iam service-accounts add-iam-policy-binding "$SERVICE_ACCOUNT" --role=roles/iam.workloadIdentityUser \
    --member="principal://iam.googleapis.com/$pool/subject/{subject}"
# The file that Google's libraries read (GOOGLE_APPLICATION_CREDENTIALS). It holds no secret.
gcloud iam workload-identity-pools create-cred-config "$pool/providers/spiffe" --output-file={name}.json \
    --service-account="$SERVICE_ACCOUNT" --credential-source-file=/run/{name}/token
# The workload: mintmark jwt fetch --audience {audience} --write /run/{name}/token --watch
"#;

const AZURE: &str = r#"# Set IDENTITY_NAME and RESOURCE_GROUP for a user-assigned managed identity, or APPLICATION_ID for an app registration.
# Each can have 20 federated credentials. A new one takes a few minutes to become active.
if [ -n "${IDENTITY_NAME-}" ]; then
  az identity federated-credential create --identity-name "$IDENTITY_NAME" --resource-group "$RESOURCE_GROUP" \
      --name {name} --issuer {issuer} --subject {subject} --audiences {audience}
else
  az ad app federated-credential create --id "$APPLICATION_ID" --parameters '{
    "name": "{name}",
    "issuer": "{issuer}",
    "subject": "{subject}",
    "audiences": ["{audience}"]
  }'
fi
# The workload keeps a token in a file, which every Azure SDK reads:
#   mintmark jwt fetch --audience {audience} --write /run/{name}/token --watch
#   AZURE_FEDERATED_TOKEN_FILE=/run/{name}/token AZURE_CLIENT_ID=… AZURE_TENANT_ID=…
"#;

const VAULT: &str = r#"# Once: trust the issuer.
{command} auth enable -path=spiffe jwt
{command} write auth/spiffe/config oidc_discovery_url={issuer} bound_issuer={issuer}
# The role, for this identity alone.
{command} write auth/spiffe/role/{name} role_type=jwt user_claim=sub \
    bound_subject={subject} bound_audiences={audience} token_policies=default
# The workload logs in: {command} write auth/spiffe/login role={name} jwt=@/run/{name}/token
#   mintmark jwt fetch --audience {audience} --write /run/{name}/token --watch
"#;

const KEYCLOAK: &str = r#"# Once for each realm: trust the domain. Keycloak needs the features `spiffe` and `client-auth-federated`, and the
# address where the servers show the trust bundle: see `mintmark help guides/federation`.
kcadm.sh create identity-provider/instances -r {realm} -s alias=spiffe -s providerId=spiffe -s enabled=true \
    -s config.trustDomain=spiffe://{domain} -s config.bundleEndpoint="$BUNDLE_ENDPOINT"
# The client, for this identity alone.
kcadm.sh create clients -r {realm} -s clientId={name} -s serviceAccountsEnabled=true -s standardFlowEnabled=false \
    -s clientAuthenticatorType=federated-jwt -s 'attributes."jwt.credential.issuer"=spiffe' \
    -s 'attributes."jwt.credential.sub"={subject}'
# The workload: mintmark jwt fetch --audience {audience}
"#;

const KUBERNETES: &str = r#"# For `kube-apiserver --authentication-config=FILE`. Before Kubernetes 1.34, write v1beta1.
apiVersion: apiserver.config.k8s.io/v1
kind: AuthenticationConfiguration
jwt:
- issuer:
    url: {issuer}
    audiences: ["{audience}"]
  claimMappings:
    username: { claim: sub, prefix: "" }
# The user is called like the identity. Give it rights:
#   kubectl create clusterrolebinding {name} --clusterrole=view --user={subject}
# The workload: kubectl --token="$(mintmark jwt fetch --audience {audience} -o json | jq -r .[0].token)" get pods
"#;

const OPENAI: &str = r#"# In the settings of the organisation, add an identity provider for workloads, and map it to a service account:
#   issuer    {issuer}
#   audience  {audience}
#   subject   {subject}
# The workload: mintmark jwt fetch --audience {audience} --write /run/{name}/token --watch
"#;

const ANTHROPIC: &str = r#"# In the settings of the organisation, add an issuer, and a federation rule for this identity alone:
#   issuer    {issuer}  (keys by discovery)
#   audience  {audience}
#   subject   {subject}  (exact)
# The workload: mintmark jwt fetch --audience {audience} --write /run/{name}/token --watch
"#;
