//! Actions, and who may perform each.
//!
//! Always: the table is SPIRE's default policy for SPIRE's methods, so that its agents, command line
//! and API clients find what they expect; an action is one RPC. What operators may do besides follows from the kind
//! of act that an action is; one without a kind is for no operator.
//!
//! Not here: which role of an operator allows which kind of act (`mintmark_identity::role`).

use mintmark_identity::role::{self, Permission};
use mintmark_runtime::metrics::svids::SvidKind;

/// What a caller is, as far as policy is concerned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CallerRole {
    /// Connected to the private Unix socket.
    Local,
    /// Holds an X.509-SVID whose entry is marked `admin`.
    Admin,
    /// An attested agent with its current SVID.
    Agent,
    /// Whoever can connect.
    Anyone,
}

const ADMINS: &[CallerRole] = &[CallerRole::Local, CallerRole::Admin];
const ADMINS_AND_AGENTS: &[CallerRole] = &[CallerRole::Local, CallerRole::Admin, CallerRole::Agent];
const LOCAL: &[CallerRole] = &[CallerRole::Local];
const AGENTS: &[CallerRole] = &[CallerRole::Agent];
const ANYONE: &[CallerRole] = &[CallerRole::Anyone];
/// Only operators, by their roles.
const NOBODY: &[CallerRole] = &[];

macro_rules! actions {
    (@act) => { None };
    (@act $act:ident) => { Some(Permission::$act) };
    ($($(#[$doc:meta])* $variant:ident = $name:literal, $roles:ident $(, $act:ident)?;)*) => {
        /// One thing a caller can ask for.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Action { $($(#[$doc])* $variant,)* }

        impl Action {
            /// Every action, in order.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// The name that logs and errors use.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// Roles that may perform the action.
            #[must_use]
            pub const fn roles(self) -> &'static [CallerRole] {
                match self { $(Self::$variant => $roles,)* }
            }

            /// What kind of act it is for operators, if they may do it at all.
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
    /// Make a join token.
    CreateJoinToken = "agent.CreateJoinToken", ADMINS, Register;
    /// Report what an agent serves.
    PostStatus = "agent.PostStatus", AGENTS;
    /// Count entries.
    CountEntries = "entry.CountEntries", ADMINS, Read;
    /// List entries.
    ListEntries = "entry.ListEntries", ADMINS, Read;
    /// Show an entry.
    GetEntry = "entry.GetEntry", ADMINS, Read;
    /// Create entries.
    BatchCreateEntry = "entry.BatchCreateEntry", ADMINS, RegisterTemporarily;
    /// Change entries.
    BatchUpdateEntry = "entry.BatchUpdateEntry", ADMINS, Register;
    /// Delete entries.
    BatchDeleteEntry = "entry.BatchDeleteEntry", ADMINS, Unregister;
    /// Read the entries that the calling agent may serve.
    GetAuthorizedEntries = "entry.GetAuthorizedEntries", AGENTS;
    /// The same, in pages.
    SyncAuthorizedEntries = "entry.SyncAuthorizedEntries", AGENTS;
    /// Read the trust bundle.
    GetBundle = "bundle.GetBundle", ANYONE;
    /// Count bundles, list federated ones.
    CountBundles = "bundle.CountBundles", ADMINS, ReadClusterWide;
    /// Add authorities of others to the trust bundle.
    AppendBundle = "bundle.AppendBundle", ADMINS, GrantPrivileges;
    /// Begin to keep bundles of other trust domains.
    BatchCreateFederatedBundle = "bundle.BatchCreateFederatedBundle", ADMINS, GrantPrivileges;
    /// Change them.
    BatchUpdateFederatedBundle = "bundle.BatchUpdateFederatedBundle", ADMINS, GrantPrivileges;
    /// Either of both.
    BatchSetFederatedBundle = "bundle.BatchSetFederatedBundle", ADMINS, GrantPrivileges;
    /// Delete them.
    BatchDeleteFederatedBundle = "bundle.BatchDeleteFederatedBundle", ADMINS, RevokeAccess;
    /// Read a federated bundle.
    GetFederatedBundle = "bundle.GetFederatedBundle", ADMINS_AND_AGENTS, ReadClusterWide;
    /// Mint an X.509-SVID without an entry.
    MintX509Svid = "svid.MintX509SVID", ADMINS, GrantPrivileges;
    /// Mint a JWT-SVID without an entry.
    MintJwtSvid = "svid.MintJWTSVID", ADMINS, GrantPrivileges;
    /// Issue X.509-SVIDs by entry.
    BatchNewX509Svid = "svid.BatchNewX509SVID", AGENTS;
    /// Issue a JWT-SVID by entry.
    NewJwtSvid = "svid.NewJWTSVID", AGENTS;
    /// List where bundles of other trust domains are fetched.
    ListFederationRelationships = "trustdomain.ListFederationRelationships", ADMINS, ReadClusterWide;
    /// Show where one is fetched.
    GetFederationRelationship = "trustdomain.GetFederationRelationship", ADMINS, ReadClusterWide;
    /// Federate with other trust domains.
    BatchCreateFederationRelationship = "trustdomain.BatchCreateFederationRelationship", ADMINS, GrantPrivileges;
    /// Change where their bundles are fetched.
    BatchUpdateFederationRelationship = "trustdomain.BatchUpdateFederationRelationship", ADMINS, GrantPrivileges;
    /// End federations.
    BatchDeleteFederationRelationship = "trustdomain.BatchDeleteFederationRelationship", ADMINS, RevokeAccess;
    /// Fetch the bundle of another trust domain now.
    RefreshBundle = "trustdomain.RefreshBundle", ADMINS, GrantPrivileges;
    /// Show the JWT authorities as SPIRE sorts them.
    GetJwtAuthorityState = "localauthority.GetJWTAuthorityState", ADMINS, ReadClusterWide;
    /// Prepare a JWT authority.
    PrepareJwtAuthority = "localauthority.PrepareJWTAuthority", LOCAL;
    /// Let it sign.
    ActivateJwtAuthority = "localauthority.ActivateJWTAuthority", LOCAL;
    /// Taint an old JWT authority.
    TaintJwtAuthority = "localauthority.TaintJWTAuthority", LOCAL;
    /// Revoke it.
    RevokeJwtAuthority = "localauthority.RevokeJWTAuthority", LOCAL;
    /// Show the X.509 authorities as SPIRE sorts them.
    GetX509AuthorityState = "localauthority.GetX509AuthorityState", ADMINS, ReadClusterWide;
    /// Prepare an X.509 authority.
    PrepareX509Authority = "localauthority.PrepareX509Authority", LOCAL;
    /// Let it sign.
    ActivateX509Authority = "localauthority.ActivateX509Authority", LOCAL;
    /// Taint an old X.509 authority.
    TaintX509Authority = "localauthority.TaintX509Authority", LOCAL;
    /// Taint the old authorities below an upstream one.
    TaintX509UpstreamAuthority = "localauthority.TaintX509UpstreamAuthority", LOCAL;
    /// Revoke an old X.509 authority.
    RevokeX509Authority = "localauthority.RevokeX509Authority", LOCAL;
    /// Revoke the old authorities below an upstream one.
    RevokeX509UpstreamAuthority = "localauthority.RevokeX509UpstreamAuthority", LOCAL;
    /// Show how much a server logs.
    GetLogger = "logger.GetLogger", LOCAL;
    /// Change how much it logs.
    SetLogLevel = "logger.SetLogLevel", LOCAL;
    /// Let it log as much as at its start.
    ResetLogLevel = "logger.ResetLogLevel", LOCAL;
    /// Show numbers about a server.
    GetDebugInfo = "debug.GetInfo", LOCAL;
    /// Show what others need to federate with this trust domain.
    GetInvitation = "mintmark.federation.GetInvitation", ADMINS, ReadClusterWide;
    /// List the trust domains that this one federates with.
    ListFederatedDomains = "mintmark.federation.ListDomains", ADMINS, ReadClusterWide;
    /// End a federation.
    RemoveFederatedDomain = "mintmark.federation.RemoveDomain", ADMINS, RevokeAccess;
    /// Read a statement of the trust-domain key.
    GetStatement = "mintmark.agent.GetStatement", ANYONE;
    /// Get a nonce for a resume.
    GetResumeNonce = "mintmark.agent.GetResumeNonce", ANYONE;
    /// Come back with the last accepted key.
    Resume = "mintmark.agent.Resume", ANYONE;
    /// Follow what the calling agent may serve.
    Sync = "mintmark.agent.Sync", AGENTS;
    /// Issue X.509-SVIDs by entry, or renew the agent's own.
    IssueX509 = "mintmark.agent.IssueX509", AGENTS;
    /// Issue a JWT-SVID by entry.
    IssueJwt = "mintmark.agent.IssueJwt", AGENTS;
    /// Prove that the log has an SVID which the calling agent got.
    ProveIssuance = "mintmark.agent.ProveIssuance", AGENTS;
    /// Read what identifies the audit log.
    GetLogInfo = "mintmark.audit.GetLogInfo", ADMINS, Read;
    /// Follow the audit log.
    TailAudit = "mintmark.audit.Tail", ADMINS, Read;
    /// Find leaves of the audit log.
    SearchAudit = "mintmark.audit.Search", ADMINS, Read;
    /// Read the latest checkpoint.
    GetCheckpoint = "mintmark.audit.GetCheckpoint", ANYONE;
    /// Prove that a leaf is in the log.
    GetInclusionProof = "mintmark.audit.GetInclusionProof", ANYONE;
    /// Copy the log, with its leaves.
    GetTile = "mintmark.audit.GetTile", ADMINS, ReadClusterWide;
    /// Join the cluster with a server token.
    JoinCluster = "mintmark.cluster.Join", ANYONE;
    /// Make a server token: whoever joins by it has every key.
    CreateServerToken = "mintmark.cluster.CreateServerToken", LOCAL;
    /// Take a server out of the cluster.
    RemoveServer = "mintmark.cluster.RemoveServer", LOCAL;
    /// Begin the format of an upgrade.
    FinishUpgrade = "mintmark.cluster.FinishUpgrade", LOCAL;
    /// Copy the whole cluster with its keys.
    CreateBackup = "mintmark.cluster.CreateBackup", LOCAL;
    /// Go on after a restore.
    ConfirmRestore = "mintmark.cluster.ConfirmRestore", LOCAL;
    /// Change the settings of the whole cluster.
    ChangeSettings = "mintmark.cluster.ChangeSettings", LOCAL;
    /// Change who cosigns the audit log.
    ChangeWitnesses = "mintmark.cluster.ChangeWitnesses", LOCAL;
    /// Show the cluster.
    GetClusterStatus = "mintmark.cluster.GetStatus", ADMINS, ReadClusterWide;
    /// List authorities.
    ListAuthorities = "mintmark.cluster.ListAuthorities", ADMINS, ReadClusterWide;
    /// Prepare an authority.
    PrepareAuthority = "mintmark.cluster.PrepareAuthority", LOCAL;
    /// Taint an authority.
    TaintAuthority = "mintmark.cluster.TaintAuthority", LOCAL;
    /// Revoke an authority.
    RevokeAuthority = "mintmark.cluster.RevokeAuthority", LOCAL;
    /// Replace authorities with everything that they signed.
    ReplaceAuthorities = "mintmark.cluster.ReplaceAuthorities", LOCAL;
    /// Pause, continue or abort that.
    ControlReplacement = "mintmark.cluster.ControlReplacement", LOCAL;
    /// Tell which machines agents are.
    LocateAgents = "mintmark.cluster.LocateAgents", ADMINS, Read;
    /// Explain which entries match.
    ExplainEntries = "mintmark.cluster.ExplainEntries", ADMINS, Read;
    /// Find entries by words.
    FindEntries = "mintmark.cluster.FindEntries", ADMINS, Read;
    /// List what ends next.
    ListExpiring = "mintmark.cluster.ListExpiring", ADMINS, Read;
    /// Put the hash of a report into the audit log.
    RecordReport = "mintmark.compliance.RecordReport", ADMINS, Read;
    /// Confirm a grant until its next review.
    ConfirmGrant = "mintmark.compliance.ConfirmGrant", ADMINS, GrantPrivileges;
    /// Open an incident.
    OpenIncident = "mintmark.compliance.OpenIncident", ADMINS, RevokeAccess;
    /// Add to an incident, or close it.
    ChangeIncident = "mintmark.compliance.ChangeIncident", ADMINS, RevokeAccess;
    /// List incidents.
    ListIncidents = "mintmark.compliance.ListIncidents", ADMINS, ReadClusterWide;
    /// Give operators roles from now on.
    EnableGovernance = "mintmark.governance.Enable", LOCAL;
    /// Show whether operators have roles.
    GetGovernance = "mintmark.governance.GetStatus", ADMINS, ReadClusterWide;
    /// Make or change a grant.
    PutGrant = "mintmark.governance.PutGrant", ADMINS, GrantPrivileges;
    /// List grants.
    ListGrants = "mintmark.governance.ListGrants", ADMINS, ReadClusterWide;
    /// End a grant.
    EndGrant = "mintmark.governance.EndGrant", ADMINS, RevokeAccess;
    /// List operators.
    ListOperators = "mintmark.governance.ListOperators", ADMINS, ReadClusterWide;
    /// Suspend an operator.
    SuspendOperator = "mintmark.governance.SuspendOperator", ADMINS, RevokeAccess;
    /// Let an operator back in.
    ResumeOperator = "mintmark.governance.ResumeOperator", ADMINS, GrantPrivileges;
    /// Show what critical actions need.
    GetApprovalRule = "mintmark.approval.GetRule", ADMINS, Read;
    /// Change it.
    ChangeApprovalRule = "mintmark.approval.ChangeRule", LOCAL, GrantPrivileges;
    /// List requests for critical actions.
    ListRequests = "mintmark.approval.ListRequests", ADMINS, Read;
    /// Show one.
    GetRequest = "mintmark.approval.GetRequest", ADMINS, Read;
    /// Approve what somebody else asked for.
    ApproveRequest = "mintmark.approval.Approve", NOBODY, Approve;
    /// Deny a request, or withdraw one's own.
    DenyRequest = "mintmark.approval.Deny", ADMINS, Read;
    /// Ask for a role that soon ends.
    Elevate = "mintmark.approval.Elevate", NOBODY, Read;
    /// Approve with another authenticator from now on.
    AddAuthenticator = "mintmark.approval.AddAuthenticator", NOBODY, Approve;
    /// List authenticators.
    ListAuthenticators = "mintmark.approval.ListAuthenticators", ADMINS, Read;
    /// Withdraw an authenticator.
    WithdrawAuthenticator = "mintmark.approval.WithdrawAuthenticator", ADMINS, Read;
    /// Show the site's policy.
    GetPolicy = "mintmark.approval.GetPolicy", ADMINS, ReadClusterWide;
    /// Change it.
    ChangePolicy = "mintmark.approval.ChangePolicy", LOCAL, GrantPrivileges;
    /// Begin to sign in.
    GetSignInNonce = "mintmark.signin.GetNonce", ANYONE;
    /// Sign in with the word of the identity provider.
    SignInByToken = "mintmark.signin.SignInByToken", ANYONE;
    /// Sign in with an API key.
    SignInByKey = "mintmark.signin.SignInByKey", ANYONE;
    /// Get the next SVID of a session.
    RenewSession = "mintmark.signin.Renew", ANYONE;
    /// End one's own session.
    SignOut = "mintmark.signin.SignOut", ANYONE;
    /// Read what the caller is and may do.
    WhoAmI = "mintmark.signin.WhoAmI", ANYONE;
    /// List the names of operators.
    ListNames = "mintmark.signin.ListNames", ADMINS, ReadClusterWide;
    /// Forget the name of an operator.
    EraseName = "mintmark.signin.EraseName", ADMINS, GrantPrivileges;
    /// Get an SVID for a token of another issuer.
    ExchangeToken = "mintmark.exchange.ExchangeToken", ANYONE;
    /// Add or change an issuer of tokens.
    PutIssuer = "mintmark.exchange.PutIssuer", ADMINS, GrantPrivileges;
    /// Remove an issuer of tokens.
    RemoveIssuer = "mintmark.exchange.RemoveIssuer", ADMINS, RevokeAccess;
    /// List issuers of tokens.
    ListIssuers = "mintmark.exchange.ListIssuers", ADMINS, Read;
    /// Let a program act for the caller.
    CreateDelegation = "mintmark.exchange.CreateDelegation", NOBODY, RegisterTemporarily;
    /// List the programs that may act for the caller.
    ListDelegations = "mintmark.exchange.ListDelegations", NOBODY, Read;
    /// Let a program no longer act for the caller.
    EndDelegation = "mintmark.exchange.EndDelegation", NOBODY, Read;
    /// Store a secret for workloads.
    CreateSecret = "mintmark.secrets.CreateSecret", ADMINS, Register;
    /// Replace the value of a secret, or what is known of it.
    UpdateSecret = "mintmark.secrets.UpdateSecret", ADMINS, Register;
    /// Delete a secret.
    DeleteSecret = "mintmark.secrets.DeleteSecret", ADMINS, Unregister;
    /// List secrets, without their values.
    ListSecrets = "mintmark.secrets.ListSecrets", ADMINS, Read;
    /// Let the workloads of an entry have a secret.
    AllowEntry = "mintmark.secrets.AllowEntry", ADMINS, Register;
    /// Take that back.
    WithdrawEntry = "mintmark.secrets.WithdrawEntry", ADMINS, Unregister;
    /// Read the value of a secret.
    ReadSecret = "mintmark.secrets.ReadSecret", LOCAL;
    /// Get the value of a secret for a workload.
    FetchSecret = "mintmark.secrets.FetchSecret", AGENTS;
    /// Make an API key.
    CreateKey = "mintmark.signin.CreateKey", ADMINS, GrantPrivileges;
    /// List API keys.
    ListKeys = "mintmark.signin.ListKeys", ADMINS, ReadClusterWide;
    /// Make another secret of an API key.
    RotateKey = "mintmark.signin.RotateKey", ADMINS, GrantPrivileges;
    /// End an API key.
    RevokeKey = "mintmark.signin.RevokeKey", ADMINS, RevokeAccess;
}

impl Action {
    /// What kind of SVID it gives, if it gives any.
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

    /// Whether an admin can do it from afar once others have approved it. Each of these leads to a command that `apply()`
    /// takes only then.
    #[must_use]
    pub fn can_run_by_approval(self) -> bool {
        matches!(
            self,
            Self::CreateServerToken
                | Self::RemoveServer
                | Self::FinishUpgrade
                | Self::CreateBackup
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

    /// The roles of operators that may, in words.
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

    /// Who may, in words.
    #[must_use]
    pub fn allowed_callers(self) -> &'static str {
        match self.roles() {
            [CallerRole::Local] => "the server's private socket",
            [CallerRole::Agent] => "attested agents with their current SVID",
            [CallerRole::Anyone] => "anyone",
            [] => "operators with a role",
            _ => "the server's private socket, or an X.509-SVID whose entry is marked admin",
        }
    }
}
