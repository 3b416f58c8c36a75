//! Setup instructions for each supported relying party.
//!
//! The instructions contain no secrets, and trust exactly one identity and one audience.

use clap::ValueEnum;
use mintmark_cli_common::oidc::role_name;
use mintmark_identity::spiffe_id::SpiffeId;

/// A service that can trust JWT-SVIDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RelyingParty {
    /// Amazon Web Services: an IAM role.
    Aws,
    /// Google Cloud: workload identity federation.
    Gcp,
    /// Microsoft Entra ID: a federated credential.
    Azure,
    /// OpenBao or Vault.
    Openbao,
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
    pub const ALL: [Self; 8] = [
        Self::Aws,
        Self::Gcp,
        Self::Azure,
        Self::Openbao,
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

    /// Renders the setup instructions.
    pub fn instructions(self, params: &OidcTrustParams<'_>) -> String {
        let template = match self {
            Self::Aws => AWS,
            Self::Gcp => GCP,
            Self::Azure => AZURE,
            Self::Openbao => OPENBAO,
            Self::Keycloak => KEYCLOAK,
            Self::Kubernetes => KUBERNETES,
            Self::Openai => OPENAI,
            Self::Anthropic => ANTHROPIC,
        };
        let provider = params.issuer.split_once("://").map_or("", |(_, rest)| rest);
        let name = role_name(params.subject);
        let domain = params.subject.trust_domain().as_str();
        let realm = params.audience.rsplit('/').next().unwrap_or_default();
        template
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

const AZURE: &str = r#"# For the app registration or managed identity with this ID. New credentials count after a few minutes.
az ad app federated-credential create --id "$APPLICATION_ID" --parameters '{
  "name": "{name}",
  "issuer": "{issuer}",
  "subject": "{subject}",
  "audiences": ["{audience}"]
}'
# The workload keeps a token in a file, which every Azure SDK reads:
#   mintmark jwt fetch --audience {audience} --write /run/{name}/token --watch
#   AZURE_FEDERATED_TOKEN_FILE=/run/{name}/token AZURE_CLIENT_ID=… AZURE_TENANT_ID=…
"#;

const OPENBAO: &str = r#"# Once: trust the issuer. With Vault, write `vault` for `bao`.
bao auth enable -path=spiffe jwt
bao write auth/spiffe/config oidc_discovery_url={issuer} bound_issuer={issuer}
# The role, for this identity alone.
bao write auth/spiffe/role/{name} role_type=jwt user_claim=sub \
    bound_subject={subject} bound_audiences={audience} token_policies=default
# The workload logs in: bao write auth/spiffe/login role={name} jwt=@/run/{name}/token
#   mintmark jwt fetch --audience {audience} --write /run/{name}/token --watch
"#;

const KEYCLOAK: &str = r#"# Once for each realm: trust the domain. Keycloak needs the features `spiffe` and `client-auth-federated`, and the
# address where the servers show the trust bundle: see docs/guides/federation.md.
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
