//! The description that every replicated command must have, and the list of all commands.
//!
//! Each command message implements [`ReplicatedCommand`] alongside the code that applies it. The traits and [`Rules`]
//! have no defaults, so a command that omits a guard does not compile. `docs/extending.md` explains how to add a
//! command.

use mintmark_governance::permitted_scopes::ScopedRoles;
use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::actor::Kind;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{Actor, Command, CommandResult, Refusal};

use crate::State;
use crate::core::after_restore::AfterRestore;
use crate::core::apply_context::ApplyContext;
use crate::core::format::{
    FORMAT_FIRST, FORMAT_GRANTS, FORMAT_GUARDS, FORMAT_KUBERNETES_CLUSTERS, FORMAT_NEWEST,
    FORMAT_RELEASE_0_3,
};
use crate::core::refusals::{CommandRefusal, Decision};

/// The command version that this build writes and understands.
pub const COMMAND_VERSION: u32 = 1;

/// A message that can be the body of a command in the log.
pub(crate) trait ReplicatedCommand {
    /// Changes the state and appends the audit events. A refusal must leave the state unchanged.
    const APPLY: Apply<Self>;

    /// Returns the guards that apply before [`Self::APPLY`]. They may depend on the command's fields.
    fn rules(&self) -> Rules<'_>;

    /// Builds the audit event that identifies the command when it is rejected as a whole or is the subject of an
    /// approval request.
    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf;
}

/// The function that applies a command of type `C`.
pub(crate) type Apply<C> = fn(&mut State, &mut ApplyContext<'_>, &C) -> Decision<CommandResult>;

/// The guards of a command.
pub(crate) struct Rules<'a> {
    /// The first format in which all servers support the command and every field that it sets. An older server would
    /// halt on an unknown command and diverge on an unknown field.
    pub(crate) min_format: u32,
    /// Who may send the command, in addition to the admin socket and operators with the `permission`.
    pub(crate) senders: Vec<Sender<'a>>,
    /// The permission that an operator needs to send the command.
    pub(crate) permission: Needs,
    /// Whether approvals and the site policy can apply.
    pub(crate) review: Review<'a>,
    /// How a restore handles the loss of this command.
    pub(crate) after_restore: AfterRestore,
}

/// An actor that may send a command regardless of roles.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sender<'a> {
    /// A job on a member of the cluster.
    Server,
    /// The server that initializes the cluster. Membership is not required, because the cluster has no members yet.
    FoundingServer,
    /// An SVID with an unexpired `admin` entry.
    Admin,
    /// An `Admin`, but only before [`FORMAT_RELEASE_0_3`]. No API ever exposed these commands to admins.
    FormerlyAdmin,
    /// Any agent. The command's rule must authorize each item.
    AnyAgent,
    /// The agent with this SPIFFE ID.
    Agent(&'a str),
    /// The operator with this ID, even without a role.
    Operator(&'a str),
    /// A caller without an SVID. The command itself carries the proof.
    Unauthenticated,
}

/// The permission that an operator needs to send a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Needs {
    /// No role allows the command.
    NoRole,
    /// Requires the permission in at least one scope. The command's rule checks the scope of each object.
    InAnyScope(Permission),
    /// The permission for the whole trust domain.
    Everywhere(Permission),
}

impl Needs {
    /// Checks that the roles allow this kind of command, before any per-object checks.
    pub(crate) fn check(self, roles: &ScopedRoles) -> Decision<()> {
        let is_allowed = match self {
            Self::NoRole => {
                return Err(CommandRefusal::new(
                    Refusal::OutOfRole,
                    "no role permits this action",
                ));
            }
            Self::InAnyScope(permission) => !roles.scopes_for(permission).is_nowhere(),
            Self::Everywhere(permission) => roles.scopes_for(permission).is_everywhere(),
        };
        if is_allowed {
            return Ok(());
        }
        let detail = "the caller has no role that permits this action";
        Err(CommandRefusal::new(Refusal::OutOfRole, detail))
    }
}

/// Whether approvals and the site policy can apply to a command.
pub(crate) enum Review<'a> {
    /// The command is exempt from both, because it revokes a single party's access, grants nothing, or is not sent by
    /// operators.
    Exempt,
    /// Approvals and the site policy can apply, as specified by the command's [`ReviewedCommand`] implementation.
    Required(&'a dyn DynReviewedCommand),
}

/// A command that may require approval or be denied by the site policy.
pub(crate) trait ReviewedCommand: Sized {
    /// When the command grants privileges or has a destructive effect on the whole trust domain.
    const CRITICAL: When<Self>;

    /// When the site policy is evaluated for the command. A policy must not be able to block a revocation.
    const GOVERNED_BY_POLICY: When<Self>;

    /// When the command may skip approval in an emergency because it limits damage or keeps the service
    /// running. It must not export the cluster's keys or change privileges for more than a day.
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp>;

    /// Encodes the objects that approvers rely on. A pending request is voided if these bytes change. Their hash is
    /// stored, so changing the encoding requires a new format.
    fn affected_objects(&self, state: &State) -> Decision<Vec<u8>>;

    /// Returns a before-and-after diff of each affected object, labelled with the action and subject of its audit
    /// event. The diff is passed to the site policy, approvers and the audit log. It is stored, so changing the result
    /// requires a new format.
    fn changes(&self, state: &State, actor: &Actor) -> Vec<Change>;
}

/// The condition under which a command of type `C` has a property.
pub(crate) enum When<C, Input = State> {
    Always,
    Never,
    If(fn(&C, &Input) -> bool),
}

impl<C, Input> When<C, Input> {
    fn holds(&self, command: &C, input: &Input) -> bool {
        match self {
            Self::Always => true,
            Self::Never => false,
            Self::If(condition) => condition(command, input),
        }
    }
}

/// A [`ReviewedCommand`] of any type. A trait with constants cannot be used as a trait object.
pub(crate) trait DynReviewedCommand {
    fn is_critical(&self, state: &State) -> bool;
    fn is_governed_by_policy(&self, state: &State) -> bool;
    fn is_allowed_in_emergency(&self, now: Timestamp) -> bool;
    fn affected_objects(&self, state: &State) -> Decision<Vec<u8>>;
    fn changes(&self, state: &State, actor: &Actor) -> Vec<Change>;
}

impl<C: ReviewedCommand> DynReviewedCommand for C {
    fn is_critical(&self, state: &State) -> bool {
        C::CRITICAL.holds(self, state)
    }

    fn is_governed_by_policy(&self, state: &State) -> bool {
        C::GOVERNED_BY_POLICY.holds(self, state)
    }

    fn is_allowed_in_emergency(&self, now: Timestamp) -> bool {
        C::ALLOWED_IN_EMERGENCY.holds(self, &now)
    }

    fn affected_objects(&self, state: &State) -> Decision<Vec<u8>> {
        ReviewedCommand::affected_objects(self, state)
    }

    fn changes(&self, state: &State, actor: &Actor) -> Vec<Change> {
        ReviewedCommand::changes(self, state, actor)
    }
}

fn apply<C: ReplicatedCommand>(
    state: &mut State,
    context: &mut ApplyContext<'_>,
    command: &C,
) -> Decision<CommandResult> {
    C::APPLY(state, context, command)
}

macro_rules! commands {
    ($($name:ident,)*) => {
        impl ReplicatedCommand for Body {
            const APPLY: Apply<Self> = |state, context, body| match body {
                $(Self::$name(command) => apply(state, context, command),)*
            };

            fn rules(&self) -> Rules<'_> {
                match self {
                    $(Self::$name(command) => command.rules(),)*
                }
            }

            fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
                match self {
                    $(Self::$name(command) => command.audit_event(context),)*
                }
            }
        }

        /// Returns the name of a command's message.
        #[must_use]
        pub const fn command_name(body: &Body) -> &'static str {
            match body {
                $(Body::$name(_) => stringify!($name),)*
            }
        }

        /// Returns one command of each kind, with no fields set.
        #[must_use]
        pub fn every_command() -> Vec<Body> {
            vec![$(Body::$name(Default::default()),)*]
        }
    };
}

// One group for each module that describes commands.
commands! {
    AttestNode, RecordResume, BanAgent, EvictAgent, AcknowledgeBundle,
    CreateApiKey, RotateApiKey, RevokeApiKey,
    ChangeApprovalRule, OpenRequest, ApproveAction, DenyAction, AllowOnce, AddAuthenticator,
    WithdrawAuthenticator, ChangePolicy,
    PrepareAuthority, ProveAuthority, PublishAuthority, ActivateAuthority, RetireAuthority,
    TaintAuthority, RevokeAuthority,
    SignCheckpoint,
    RecordAuditArchive, ReleaseAuditEvents,
    ReplaceDataKey, ResealVaultRecords, DropDataKeys,
    CreateDelegation, EndDelegation,
    RecordDenial,
    RecordFindings, WithholdAccess,
    CreateEntries, UpdateEntries, DeleteEntries,
    BeginEpoch, HoldIssuing, AdoptAgent, NoteBackup,
    PutFederation, RemoveFederation, RecordBundleFetch, RecordBundlePoll,
    AppendAuthorities,
    RaiseFormat,
    PutGrant, EndGrant, ConfirmGrant, EnableGovernance,
    OpenIncident, ChangeIncident,
    IssueBatch,
    CreateJoinToken, RevokeJoinToken,
    ReadmitInstance, RestoreInstance, PruneAgents, ReplaceKubernetesNode,
    CreateTpmEnrolments, DeleteTpmEnrolment,
    MigrateKek,
    ConnectKubernetesCluster, DeleteKubernetesCluster,
    RequestAuthority, ImportAuthority,
    AdoptAuthorities,
    PutOperator, SetOperatorState,
    PruneExpired,
    ReplaceAuthorities, ControlReplacement,
    RecordReport,
    CreateSecret, UpdateSecret, DeleteSecret, ChangeSecretAccess, ReleaseSecret,
    AdmitServer, RemoveServer, ForgetServer, RecordSvidPrefix,
    EndSession, EraseOperatorName, RecordSocketUse,
    InitializeCluster, ChangeSettings,
    PutTokenIssuer, RemoveTokenIssuer, ExchangeToken,
    ReplaceTrustDomainKey, ConfirmTrustDomainKey,
    RenewPeerKey, RetirePeerKey,
    WrapDataKey, PutVaultRecord,
    ChangeWitnesses, RecordCosignatures,
}

/// Returns the part of a command's description that is used by approvals and the site policy, or `None` if the command
/// is exempt.
pub(crate) fn reviewed(body: &Body) -> Option<&dyn DynReviewedCommand> {
    match body.rules().review {
        Review::Exempt => None,
        Review::Required(command) => Some(command),
    }
}

/// Returns true if this build supports the command. A server must halt on an unknown command, because other servers may
/// apply it.
#[must_use]
pub fn is_known_command(command: &Command) -> bool {
    let is_known = match &command.body {
        Some(Body::RaiseFormat(body)) => body.format <= FORMAT_NEWEST,
        body => body.is_some(),
    };
    command.version == COMMAND_VERSION && is_known
}

/// Returns the first format in which this actor's command may be written to the log.
#[must_use]
pub fn min_format(actor: &Actor, body: &Body) -> u32 {
    body.rules().min_format.max(actor_format(actor))
}

/// Returns the earliest format that supports the actor's kind and every field that the actor sets.
fn actor_format(actor: &Actor) -> u32 {
    // Destructure exhaustively, so that adding a field is a compile error until it is assigned a format.
    let Actor {
        kind: _,
        spiffe_id: _,
        node_id: _,
        key_sha256: _,
        approved_request,
        policy_revision,
        policy_approvals,
        allowed_action,
        source,
        allow_roles,
        kubernetes_cluster,
    } = actor;
    if !kubernetes_cluster.is_empty() {
        return FORMAT_KUBERNETES_CLUSTERS;
    }
    if !allowed_action.is_empty() || *source != 0 || *allow_roles {
        return FORMAT_GUARDS;
    }
    if !approved_request.is_empty() || *policy_revision != 0 || *policy_approvals != 0 {
        return FORMAT_RELEASE_0_3;
    }
    match actor.kind() {
        Kind::Operator => FORMAT_GRANTS,
        Kind::Unspecified
        | Kind::Local
        | Kind::Admin
        | Kind::Agent
        | Kind::Server
        | Kind::Nobody => FORMAT_FIRST,
    }
}

/// Returns the permission that an operator needs to send this command.
#[must_use]
pub fn required_permission(body: &Body) -> Needs {
    body.rules().permission
}

/// Returns true if an SVID with an `admin` entry may send this command.
#[must_use]
pub fn accepts_admin_svid(body: &Body) -> bool {
    body.rules().senders.contains(&Sender::Admin)
}

/// Returns how a restore handles this command if the command was lost.
#[must_use]
pub fn after_restore(body: &Body) -> AfterRestore {
    body.rules().after_restore
}

impl State {
    /// Checks that the actor may send this kind of command, and that the cluster's format allows it.
    pub(crate) fn check_rules(&self, context: &ApplyContext<'_>, body: &Body) -> Decision<()> {
        let rules = body.rules();
        // Logs written in earlier formats can contain commands that their format did not support yet. These must be
        // rejected exactly as they originally were, so their rules check the format themselves.
        let min_format = rules.min_format.max(actor_format(context.actor));
        if min_format >= FORMAT_GUARDS {
            self.check_format(min_format)?;
        }
        if self.needs_approval(context.actor, body) {
            return match context.approval {
                Some(_) => Ok(()),
                None => Err(CommandRefusal::approval_needed()),
            };
        }
        let mut senders = rules.senders.iter();
        if senders.any(|sender| self.is_sender(context, *sender)) {
            return Ok(());
        }
        match context.actor.kind() {
            Kind::Local => Ok(()),
            Kind::Operator => rules.permission.check(&context.roles),
            _ => {
                let detail = "the caller is not authorized for this action";
                Err(CommandRefusal::new(Refusal::NotAuthorized, detail))
            }
        }
    }

    fn is_sender(&self, context: &ApplyContext<'_>, sender: Sender<'_>) -> bool {
        let actor = context.actor;
        let is = |kind| actor.kind() == kind;
        let is_admin = || is(Kind::Admin) && self.entries.is_admin(context.now, &actor.spiffe_id);
        match sender {
            Sender::Server => is(Kind::Server) && self.server(actor.node_id).is_some(),
            Sender::FoundingServer => is(Kind::Server),
            Sender::Admin => is_admin(),
            Sender::FormerlyAdmin => self.format_version() < FORMAT_RELEASE_0_3 && is_admin(),
            Sender::AnyAgent => is(Kind::Agent),
            Sender::Agent(id) => is(Kind::Agent) && actor.spiffe_id == id,
            Sender::Operator(id) => {
                let own = SpiffeId::parse(&actor.spiffe_id)
                    .ok()
                    .and_then(|id| id.operator());
                is(Kind::Operator) && own.is_some_and(|own| own.to_string() == id)
            }
            Sender::Unauthenticated => is(Kind::Nobody),
        }
    }
}
