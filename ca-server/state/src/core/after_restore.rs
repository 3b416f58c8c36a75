//! How a restore handles commands that are missing from the backup.
//!
//! A restore must not be more permissive than the state that it replaces. Each command declares an [`AfterRestore`], and
//! `mintmark_backup::restore::denials` has one replay rule for each [`Withdrawal`].

/// How a restore handles a command that was applied after the backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AfterRestore {
    /// The command only grants access or records information, so it is safe to lose.
    TakesNothingAway,
    /// Whatever the command revokes or consumes is invalidated by a new epoch anyway (see `begin_epoch`).
    EndsWithEpoch,
    /// The command can revoke access, as described by these audit events.
    Replayed(&'static [Withdrawal]),
}

macro_rules! withdrawals {
    ($($name:ident = $action:literal,)*) => {
        /// An audit event that can revoke access.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Withdrawal {
            $(#[doc = concat!("`", $action, "`")] $name,)*
        }

        impl Withdrawal {
            /// Every withdrawal.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Returns the event's audit action.
            #[must_use]
            pub const fn action(self) -> &'static str {
                match self {
                    $(Self::$name => $action,)*
                }
            }
        }
    };
}

withdrawals! {
    AgentBan = "agent.ban",
    AgentEviction = "agent.evict",
    AgentKeyReplacement = "agent.replace-key",
    InstanceJoin = "instance.join",
    TpmDeletion = "tpm.delete",
    KubernetesAssignment = "kubernetes.connect",
    KubernetesDeletion = "kubernetes.delete",
    EntryDeletion = "entry.delete",
    EntryUpdate = "entry.update",
    AuthorityTaint = "authority.taint",
    AuthorityRevocation = "authority.revoke",
    GrantUpdate = "grant.update",
    GrantEnd = "grant.end",
    OperatorSuspension = "operator.suspend",
    OperatorLockout = "operator.withhold",
    OperatorNameErasure = "operator.erase-name",
    AuthenticatorWithdrawal = "authenticator.withdraw",
    KeyRotation = "key.rotate",
    KeyRevocation = "key.revoke",
    IssuerUpdate = "issuer.update",
    IssuerRemoval = "issuer.remove",
    ServerRemoval = "server.remove",
    ServerCompromise = "server.compromise",
    TrustDomainKeyReplacement = "trust-domain-key.prepare",
    SettingsChange = "settings.change",
    WitnessesChange = "witnesses.change",
    ApprovalRuleChange = "approvals.change",
    PolicyChange = "policy.change",
    FederationUpdate = "federation.update",
    FederationRefresh = "federation.refresh",
    FederationRemoval = "federation.remove",
    SecretRotation = "secret.rotate",
    SecretDeletion = "secret.delete",
    SecretWithdrawal = "secret.withdraw",
}

impl Withdrawal {
    /// Returns the kind of withdrawal that an accepted event with this action may represent.
    #[must_use]
    pub fn of_action(action: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|one| one.action() == action)
    }
}
