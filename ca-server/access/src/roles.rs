//! The table of actions, one per RPC, and the roles that may perform them.
//!
//! For SPIRE's methods, the table matches SPIRE's default policy, so that SPIRE agents, the SPIRE CLI and API clients
//! behave as expected. Operators are authorized based on the action's permission, which `mintmark_governance::role`
//! maps to operator roles. An action without a permission cannot be granted by any operator role.

use mintmark_governance::role::{self, Permission};
use mintmark_runtime::metrics::svids::SvidKind;

/// A built-in role, determined by how the caller authenticated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CallerRole {
    /// Connected to the admin socket.
    Local,
    /// Holds an X.509-SVID whose entry is marked `admin`.
    Admin,
    /// An attested agent with its current SVID.
    Agent,
    /// Any caller, authenticated or not.
    Anyone,
}

const ADMINS: &[CallerRole] = &[CallerRole::Local, CallerRole::Admin];
const ADMINS_AND_AGENTS: &[CallerRole] = &[CallerRole::Local, CallerRole::Admin, CallerRole::Agent];
const LOCAL: &[CallerRole] = &[CallerRole::Local];
const AGENTS: &[CallerRole] = &[CallerRole::Agent];
const ANYONE: &[CallerRole] = &[CallerRole::Anyone];
/// No built-in role; only operators with a granted role qualify.
const NOBODY: &[CallerRole] = &[];

macro_rules! actions {
    (@act) => { None };
    (@act $act:ident) => { Some(Permission::$act) };
    ($($(#[$doc:meta])* $variant:ident = $name:literal, $roles:ident $(, $act:ident)?;)*) => {
        /// An operation that a caller can request.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Action { $($(#[$doc])* $variant,)* }

        impl Action {
            /// All actions, in table order.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Returns the name used in logs and errors.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// Returns the built-in roles that may perform the action.
            #[must_use]
            pub const fn roles(self) -> &'static [CallerRole] {
                match self { $(Self::$variant => $roles,)* }
            }

            /// Returns the permission that an operator needs, or `None` if no operator role allows the action.
            #[must_use]
            pub const fn permission(self) -> Option<Permission> {
                match self { $(Self::$variant => actions!(@act $($act)?),)* }
            }
        }
    };
}

actions! {
    /// Count agents.
    CountAgents = "agent.CountAgents", ADMINS, Read;
    /// List agents.
    ListAgents = "agent.ListAgents", ADMINS, Read;
    /// Show an agent.
    GetAgent = "agent.GetAgent", ADMINS, Read;
    /// Evict an agent.
    DeleteAgent = "agent.DeleteAgent", ADMINS, RevokeAccess;
    /// Ban an agent.
    BanAgent = "agent.BanAgent", ADMINS, RevokeAccess;
    /// Attest a node.
    AttestAgent = "agent.AttestAgent", ANYONE;
    /// Renew an agent's SVID.
    RenewAgent = "agent.RenewAgent", AGENTS;
    /// Create a join token.
    CreateJoinToken = "agent.CreateJoinToken", ADMINS, Register;
    /// Report an agent's status.
    PostStatus = "agent.PostStatus", AGENTS;
    /// Count entries.
    CountEntries = "entry.CountEntries", ADMINS, Read;
    /// List entries.
    ListEntries = "entry.ListEntries", ADMINS, Read;
    /// Show an entry.
    GetEntry = "entry.GetEntry", ADMINS, Read;
    /// Create entries.
    BatchCreateEntry = "entry.BatchCreateEntry", ADMINS, RegisterTemporarily;
    /// Update entries.
    BatchUpdateEntry = "entry.BatchUpdateEntry", ADMINS, Register;
    /// Delete entries.
    BatchDeleteEntry = "entry.BatchDeleteEntry", ADMINS, Unregister;
    /// Read the entries that the calling agent may serve.
    GetAuthorizedEntries = "entry.GetAuthorizedEntries", AGENTS;
    /// Read the calling agent's entries incrementally.
    SyncAuthorizedEntries = "entry.SyncAuthorizedEntries", AGENTS;
    /// Read the trust bundle.
    GetBundle = "bundle.GetBundle", ANYONE;
    /// Count bundles, or list federated bundles.
    CountBundles = "bundle.CountBundles", ADMINS, ReadClusterWide;
    /// Add foreign authorities to the trust bundle.
    AppendBundle = "bundle.AppendBundle", ADMINS, GrantPrivileges;
    /// Create federated bundles.
    BatchCreateFederatedBundle = "bundle.BatchCreateFederatedBundle", ADMINS, GrantPrivileges;
    /// Update federated bundles.
    BatchUpdateFederatedBundle = "bundle.BatchUpdateFederatedBundle", ADMINS, GrantPrivileges;
    /// Create or update federated bundles.
    BatchSetFederatedBundle = "bundle.BatchSetFederatedBundle", ADMINS, GrantPrivileges;
    /// Delete federated bundles.
    BatchDeleteFederatedBundle = "bundle.BatchDeleteFederatedBundle", ADMINS, RevokeAccess;
    /// Read a federated bundle.
    GetFederatedBundle = "bundle.GetFederatedBundle", ADMINS_AND_AGENTS, ReadClusterWide;
    /// Mint an X.509-SVID without an entry.
    MintX509Svid = "svid.MintX509SVID", ADMINS, GrantPrivileges;
    /// Mint a JWT-SVID without an entry.
    MintJwtSvid = "svid.MintJWTSVID", ADMINS, GrantPrivileges;
    /// Issue X.509-SVIDs for entries.
    BatchNewX509Svid = "svid.BatchNewX509SVID", AGENTS;
    /// Issue a JWT-SVID for an entry.
    NewJwtSvid = "svid.NewJWTSVID", AGENTS;
    /// List federation relationships.
    ListFederationRelationships = "trustdomain.ListFederationRelationships", ADMINS, ReadClusterWide;
    /// Show a federation relationship.
    GetFederationRelationship = "trustdomain.GetFederationRelationship", ADMINS, ReadClusterWide;
    /// Create federation relationships.
    BatchCreateFederationRelationship = "trustdomain.BatchCreateFederationRelationship", ADMINS, GrantPrivileges;
    /// Update federation relationships.
    BatchUpdateFederationRelationship = "trustdomain.BatchUpdateFederationRelationship", ADMINS, GrantPrivileges;
    /// Delete federation relationships.
    BatchDeleteFederationRelationship = "trustdomain.BatchDeleteFederationRelationship", ADMINS, RevokeAccess;
    /// Fetch the bundle of another trust domain now.
    RefreshBundle = "trustdomain.RefreshBundle", ADMINS, GrantPrivileges;
    /// Show the JWT authorities in SPIRE's format.
    GetJwtAuthorityState = "localauthority.GetJWTAuthorityState", ADMINS, ReadClusterWide;
    /// Prepare a JWT authority.
    PrepareJwtAuthority = "localauthority.PrepareJWTAuthority", LOCAL;
    /// Activate a JWT authority.
    ActivateJwtAuthority = "localauthority.ActivateJWTAuthority", LOCAL;
    /// Taint an old JWT authority.
    TaintJwtAuthority = "localauthority.TaintJWTAuthority", LOCAL;
    /// Revoke an old JWT authority.
    RevokeJwtAuthority = "localauthority.RevokeJWTAuthority", LOCAL;
    /// Show the X.509 authorities in SPIRE's format.
    GetX509AuthorityState = "localauthority.GetX509AuthorityState", ADMINS, ReadClusterWide;
    /// Prepare an X.509 authority.
    PrepareX509Authority = "localauthority.PrepareX509Authority", LOCAL;
    /// Activate an X.509 authority.
    ActivateX509Authority = "localauthority.ActivateX509Authority", LOCAL;
    /// Taint an old X.509 authority.
    TaintX509Authority = "localauthority.TaintX509Authority", LOCAL;
    /// Taint the old authorities under an upstream CA.
    TaintX509UpstreamAuthority = "localauthority.TaintX509UpstreamAuthority", LOCAL;
    /// Revoke an old X.509 authority.
    RevokeX509Authority = "localauthority.RevokeX509Authority", LOCAL;
    /// Revoke the old authorities under an upstream CA.
    RevokeX509UpstreamAuthority = "localauthority.RevokeX509UpstreamAuthority", LOCAL;
    /// Show a server's log level.
    GetLogger = "logger.GetLogger", LOCAL;
    /// Set the log level.
    SetLogLevel = "logger.SetLogLevel", LOCAL;
    /// Reset the log level to its initial value.
    ResetLogLevel = "logger.ResetLogLevel", LOCAL;
    /// Show a server's debug statistics.
    GetDebugInfo = "debug.GetInfo", LOCAL;
    /// Get an invitation to federate with this trust domain.
    GetInvitation = "mintmark.federation.GetInvitation", ADMINS, ReadClusterWide;
    /// List the federated trust domains.
    ListFederatedDomains = "mintmark.federation.ListDomains", ADMINS, ReadClusterWide;
    /// Remove a federated trust domain.
    RemoveFederatedDomain = "mintmark.federation.RemoveDomain", ADMINS, RevokeAccess;
    /// Fetch a statement signed by the trust-domain key.
    GetStatement = "mintmark.agent.GetStatement", ANYONE;
    /// Get a nonce for resuming.
    GetResumeNonce = "mintmark.agent.GetResumeNonce", ANYONE;
    /// Resume as an agent with the last accepted key.
    Resume = "mintmark.agent.Resume", ANYONE;
    /// Stream updates to the calling agent.
    Sync = "mintmark.agent.Sync", AGENTS;
    /// Issue X.509-SVIDs for entries, or renew the agent's own.
    IssueX509 = "mintmark.agent.IssueX509", AGENTS;
    /// Issue a JWT-SVID for an entry.
    IssueJwt = "mintmark.agent.IssueJwt", AGENTS;
    /// Prove that an SVID issued to the calling agent is in the audit log.
    ProveIssuance = "mintmark.agent.ProveIssuance", AGENTS;
    /// Read the audit log's identity and size.
    GetLogInfo = "mintmark.audit.GetLogInfo", ADMINS, Read;
    /// Follow the audit log.
    TailAudit = "mintmark.audit.Tail", ADMINS, Read;
    /// Search the audit log.
    SearchAudit = "mintmark.audit.Search", ADMINS, Read;
    /// Read the latest checkpoint.
    GetCheckpoint = "mintmark.audit.GetCheckpoint", ANYONE;
    /// Prove that a leaf is in the log.
    GetInclusionProof = "mintmark.audit.GetInclusionProof", ANYONE;
    /// Read a tile of the audit log, including its events.
    GetTile = "mintmark.audit.GetTile", ADMINS, ReadClusterWide;
    /// Join the cluster with a server token.
    JoinCluster = "mintmark.cluster.Join", ANYONE;
    /// Create a server token. A server that joins with it has access to every key.
    CreateServerToken = "mintmark.cluster.CreateServerToken", LOCAL;
    /// List join tokens, without their secrets.
    ListJoinTokens = "mintmark.cluster.ListJoinTokens", ADMINS, Read;
    /// Revoke an unused join token.
    RevokeJoinToken = "mintmark.cluster.RevokeJoinToken", ADMINS, Unregister;
    /// Remove a server from the cluster.
    RemoveServer = "mintmark.cluster.RemoveServer", LOCAL;
    /// Raise the cluster format after an upgrade.
    FinishUpgrade = "mintmark.cluster.FinishUpgrade", LOCAL;
    /// Reseal every server's vault under key services or a local key.
    MigrateKek = "mintmark.cluster.MigrateKek", LOCAL;
    /// Back up the cluster, including its keys.
    CreateBackup = "mintmark.cluster.CreateBackup", LOCAL;
    /// Record that a backup was stored.
    ConfirmBackup = "mintmark.cluster.ConfirmBackup", LOCAL;
    /// Resume service after a restore.
    ConfirmRestore = "mintmark.cluster.ConfirmRestore", LOCAL;
    /// Show what confirming a restore would do.
    PreviewRestore = "mintmark.cluster.PreviewRestore", ADMINS, GrantPrivileges;
    /// Change the cluster-wide settings.
    ChangeSettings = "mintmark.cluster.ChangeSettings", LOCAL;
    /// Change the witnesses that cosign the audit log.
    ChangeWitnesses = "mintmark.cluster.ChangeWitnesses", LOCAL;
    /// Show the cluster's status.
    GetClusterStatus = "mintmark.cluster.GetStatus", ADMINS, ReadClusterWide;
    /// List authorities.
    ListAuthorities = "mintmark.cluster.ListAuthorities", ADMINS, ReadClusterWide;
    /// Prepare an authority.
    PrepareAuthority = "mintmark.cluster.PrepareAuthority", LOCAL;
    /// Taint an authority.
    TaintAuthority = "mintmark.cluster.TaintAuthority", LOCAL;
    /// Revoke an authority.
    RevokeAuthority = "mintmark.cluster.RevokeAuthority", LOCAL;
    /// Replace authorities and every SVID that they signed.
    ReplaceAuthorities = "mintmark.cluster.ReplaceAuthorities", LOCAL;
    /// Pause, resume or abort a replacement.
    ControlReplacement = "mintmark.cluster.ControlReplacement", LOCAL;
    /// Map agents to their nodes.
    LocateAgents = "mintmark.cluster.LocateAgents", ADMINS, Read;
    /// Explain which entries match.
    ExplainEntries = "mintmark.cluster.ExplainEntries", ADMINS, Read;
    /// Validate changes to entries without applying them.
    CheckEntries = "mintmark.cluster.CheckEntries", ADMINS, Read;
    /// Show who can obtain an identity or a secret.
    ExplainAccess = "mintmark.cluster.ExplainAccess", ADMINS, Read;
    /// Search entries by keyword.
    FindEntries = "mintmark.cluster.FindEntries", ADMINS, Read;
    /// Search agents by keyword and connection state.
    FindAgents = "mintmark.cluster.FindAgents", ADMINS, Read;
    /// Count issued SVIDs over time.
    CountIssuances = "mintmark.cluster.CountIssuances", ADMINS, Read;
    /// List upcoming expirations.
    ListExpiring = "mintmark.cluster.ListExpiring", ADMINS, Read;
    /// List the callers with classical keys.
    ListClassicalCallers = "mintmark.cluster.ListClassicalCallers", ADMINS, ReadClusterWide;
    /// Record the hash of a report in the audit log.
    RecordReport = "mintmark.compliance.RecordReport", ADMINS, Read;
    /// Confirm a grant until its next review.
    ConfirmGrant = "mintmark.compliance.ConfirmGrant", ADMINS, GrantPrivileges;
    /// Open an incident.
    OpenIncident = "mintmark.compliance.OpenIncident", ADMINS, RevokeAccess;
    /// Update or close an incident.
    ChangeIncident = "mintmark.compliance.ChangeIncident", ADMINS, RevokeAccess;
    /// List incidents.
    ListIncidents = "mintmark.compliance.ListIncidents", ADMINS, ReadClusterWide;
    /// Enable role-based access for operators.
    EnableGovernance = "mintmark.governance.Enable", LOCAL;
    /// Show the governance status.
    GetGovernance = "mintmark.governance.GetStatus", ADMINS, ReadClusterWide;
    /// Create or update a grant.
    PutGrant = "mintmark.governance.PutGrant", ADMINS, GrantPrivileges;
    /// List grants.
    ListGrants = "mintmark.governance.ListGrants", ADMINS, ReadClusterWide;
    /// End a grant.
    EndGrant = "mintmark.governance.EndGrant", ADMINS, RevokeAccess;
    /// List operators.
    ListOperators = "mintmark.governance.ListOperators", ADMINS, ReadClusterWide;
    /// Suspend an operator.
    SuspendOperator = "mintmark.governance.SuspendOperator", ADMINS, RevokeAccess;
    /// Lift an operator's suspension.
    ResumeOperator = "mintmark.governance.ResumeOperator", ADMINS, GrantPrivileges;
    /// Show the approval rule for critical actions.
    GetApprovalRule = "mintmark.approval.GetRule", ADMINS, Read;
    /// Change the approval rule.
    ChangeApprovalRule = "mintmark.approval.ChangeRule", LOCAL, GrantPrivileges;
    /// List approval requests.
    ListRequests = "mintmark.approval.ListRequests", ADMINS, Read;
    /// Find out why approval requests cannot succeed.
    CheckRequests = "mintmark.approval.CheckRequests", ADMINS, Read;
    /// Show an approval request.
    GetRequest = "mintmark.approval.GetRequest", ADMINS, Read;
    /// Approve another operator's request.
    ApproveRequest = "mintmark.approval.Approve", NOBODY, Approve;
    /// Deny a request, or withdraw one's own.
    DenyRequest = "mintmark.approval.Deny", ADMINS, Read;
    /// Request a temporary role.
    Elevate = "mintmark.approval.Elevate", NOBODY, Read;
    /// Register an authenticator for approvals.
    AddAuthenticator = "mintmark.approval.AddAuthenticator", NOBODY, Approve;
    /// List authenticators.
    ListAuthenticators = "mintmark.approval.ListAuthenticators", ADMINS, Read;
    /// Withdraw an authenticator.
    WithdrawAuthenticator = "mintmark.approval.WithdrawAuthenticator", ADMINS, Read;
    /// Show the site policy.
    GetPolicy = "mintmark.approval.GetPolicy", ADMINS, ReadClusterWide;
    /// Change the site policy.
    ChangePolicy = "mintmark.approval.ChangePolicy", LOCAL, GrantPrivileges;
    /// Get a nonce for signing in.
    GetSignInNonce = "mintmark.signin.GetNonce", ANYONE;
    /// Sign in with an ID token.
    SignInByToken = "mintmark.signin.SignInByToken", ANYONE;
    /// Sign in with an API key.
    SignInByKey = "mintmark.signin.SignInByKey", ANYONE;
    /// Renew a session's SVID.
    RenewSession = "mintmark.signin.Renew", ANYONE;
    /// End one's own session.
    SignOut = "mintmark.signin.SignOut", ANYONE;
    /// Show the caller's identity and roles.
    WhoAmI = "mintmark.signin.WhoAmI", ANYONE;
    /// List the names of operators.
    ListNames = "mintmark.signin.ListNames", ADMINS, ReadClusterWide;
    /// Erase the name of an operator.
    EraseName = "mintmark.signin.EraseName", ADMINS, GrantPrivileges;
    /// Exchange an external token for an SVID.
    ExchangeToken = "mintmark.exchange.ExchangeToken", ANYONE;
    /// Add or update a token issuer.
    PutIssuer = "mintmark.exchange.PutIssuer", ADMINS, GrantPrivileges;
    /// Remove a token issuer.
    RemoveIssuer = "mintmark.exchange.RemoveIssuer", ADMINS, RevokeAccess;
    /// List token issuers.
    ListIssuers = "mintmark.exchange.ListIssuers", ADMINS, Read;
    /// Let a workload act on the caller's behalf.
    CreateDelegation = "mintmark.exchange.CreateDelegation", NOBODY, RegisterTemporarily;
    /// List the caller's delegations.
    ListDelegations = "mintmark.exchange.ListDelegations", NOBODY, Read;
    /// End one of the caller's delegations.
    EndDelegation = "mintmark.exchange.EndDelegation", NOBODY, Read;
    /// Store a secret for workloads.
    CreateSecret = "mintmark.secrets.CreateSecret", ADMINS, Register;
    /// Update a secret's value or metadata.
    UpdateSecret = "mintmark.secrets.UpdateSecret", ADMINS, Register;
    /// Delete a secret.
    DeleteSecret = "mintmark.secrets.DeleteSecret", ADMINS, Unregister;
    /// List secrets, without their values.
    ListSecrets = "mintmark.secrets.ListSecrets", ADMINS, Read;
    /// Grant an entry's workloads access to a secret.
    AllowEntry = "mintmark.secrets.AllowEntry", ADMINS, Register;
    /// Revoke an entry's access to a secret.
    WithdrawEntry = "mintmark.secrets.WithdrawEntry", ADMINS, Unregister;
    /// Read the value of a secret.
    ReadSecret = "mintmark.secrets.ReadSecret", LOCAL;
    /// Get the value of a secret for a workload.
    FetchSecret = "mintmark.secrets.FetchSecret", AGENTS;
    /// Create an API key.
    CreateKey = "mintmark.signin.CreateKey", ADMINS, GrantPrivileges;
    /// List API keys.
    ListKeys = "mintmark.signin.ListKeys", ADMINS, ReadClusterWide;
    /// Rotate an API key's secret.
    RotateKey = "mintmark.signin.RotateKey", ADMINS, GrantPrivileges;
    /// Revoke an API key.
    RevokeKey = "mintmark.signin.RevokeKey", ADMINS, RevokeAccess;
    /// Enrol TPMs.
    CreateTpmEnrolments = "mintmark.node.CreateTpmEnrolments", ADMINS, GrantPrivileges;
    /// Show the enrolment of a TPM.
    GetTpmEnrolment = "mintmark.node.GetTpmEnrolment", ADMINS, ReadClusterWide;
    /// List the enrolled TPMs.
    ListTpmEnrolments = "mintmark.node.ListTpmEnrolments", ADMINS, ReadClusterWide;
    /// Delete the enrolment of a TPM, and evict its agent.
    DeleteTpmEnrolment = "mintmark.node.DeleteTpmEnrolment", ADMINS, RevokeAccess;
    /// Allow a cloud VM to attest once more with its identity document.
    ReadmitInstance = "mintmark.node.ReadmitInstance", ADMINS, GrantPrivileges;
    /// Connect a Kubernetes cluster, or change its assignment.
    ConnectKubernetesCluster = "mintmark.kubernetes.ConnectCluster", ADMINS, GrantPrivileges;
    /// List the connected Kubernetes clusters.
    ListKubernetesClusters = "mintmark.kubernetes.ListClusters", ADMINS, ReadClusterWide;
    /// Delete a connected Kubernetes cluster.
    DeleteKubernetesCluster = "mintmark.kubernetes.DeleteCluster", ADMINS, RevokeAccess;
    /// Create the CSR that an offline CA signs.
    CreateAuthorityCsr = "mintmark.offlineca.CreateCsr", LOCAL;
    /// Import the certificate chain that an offline CA has signed.
    ImportAuthority = "mintmark.offlineca.ImportChain", LOCAL;
}

impl Action {
    /// Returns the kind of SVID that the action issues, if any.
    #[must_use]
    pub fn svid_kind(self) -> Option<SvidKind> {
        match self {
            Self::RenewAgent | Self::MintX509Svid | Self::BatchNewX509Svid | Self::IssueX509 => {
                Some(SvidKind::X509)
            }
            Self::MintJwtSvid | Self::NewJwtSvid | Self::IssueJwt => Some(SvidKind::Jwt),
            _ => None,
        }
    }

    /// Returns true if an admin can perform the action remotely after approval. `apply()` accepts the resulting command
    /// only once it is approved.
    #[must_use]
    pub fn can_run_by_approval(self) -> bool {
        matches!(
            self,
            Self::CreateServerToken
                | Self::RemoveServer
                | Self::FinishUpgrade
                | Self::MigrateKek
                | Self::ImportAuthority
                | Self::CreateBackup
                | Self::ConfirmBackup
                | Self::ConfirmRestore
                | Self::ChangeSettings
                | Self::ChangeWitnesses
                | Self::PrepareAuthority
                | Self::TaintAuthority
                | Self::RevokeAuthority
                | Self::ReplaceAuthorities
                | Self::ControlReplacement
                | Self::PrepareJwtAuthority
                | Self::TaintJwtAuthority
                | Self::RevokeJwtAuthority
                | Self::PrepareX509Authority
                | Self::TaintX509Authority
                | Self::RevokeX509Authority
        )
    }

    /// Describes the operator roles that allow the action, for error messages.
    #[must_use]
    pub fn allowed_operator_roles(self) -> String {
        let may = |role: &role::OperatorRole| self.permission().is_some_and(|act| role.allows(act));
        let names: Vec<_> = role::OperatorRole::ALL.into_iter().filter(may).collect();
        match names.as_slice() {
            [] => "none".to_owned(),
            [only] => only.to_string(),
            [others @ .., last] => {
                let others: Vec<_> = others.iter().map(|role| role.name()).collect();
                format!("{} or {last}", others.join(", "))
            }
        }
    }

    /// Describes the callers that may perform the action, for error messages.
    #[must_use]
    pub fn allowed_callers(self) -> &'static str {
        match self.roles() {
            [CallerRole::Local] => "the server's admin socket",
            [CallerRole::Agent] => "attested agents with their current SVID",
            [CallerRole::Anyone] => "anyone",
            [] => "operators with a role",
            _ => "the server's admin socket, or an X.509-SVID whose entry is marked admin",
        }
    }
}
