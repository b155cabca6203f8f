//! What the operator of a role may change in the policy: who is in its subtree, and how the subtree
//! divides what it has. Nothing may give the subtree more. A key that is not named here is closed.

use super::{Key, Policy, PolicyChange, Scope, ScopeKind, Value};

/// Bounds of which all must hold, so that a lower table cannot lift a higher one's.
const BOUNDS: [Key; 7] = [
    Key::MaxTime,
    Key::MaxJob,
    Key::MaxPerNode,
    Key::Cap,
    Key::CapPerUser,
    Key::Budget,
    Key::DenyUsers,
];
/// Texts, defaults that a job could state itself, and the order within a role.
const FREE: [Key; 7] = [
    Key::Description,
    Key::Organization,
    Key::DefaultPartition,
    Key::DefaultQos,
    Key::DefaultTime,
    Key::Priority,
    Key::Weight,
];
/// Keys that a delegated operator may change only below the root of their subtree.
const FROM_ABOVE: [Key; 3] = [Key::Account, Key::BudgetPeriod, Key::BudgetSince];

const CLOSED: &str = "only an operator of the whole cluster may";
const OWN: &str = "only an operator above the role may, unless it tightens a limit";

type Operates<'a> = &'a dyn Fn(&str) -> bool;

fn require(holds: bool, fault: &'static str) -> Result<(), &'static str> {
    holds.then_some(()).ok_or(fault)
}

fn tightens(change: &PolicyChange) -> bool {
    match (&change.old, &change.new) {
        (None, _) => true,
        (Some(Value::Time(old)), Some(Value::Time(new))) => new <= old,
        (Some(Value::Names(old)), Some(Value::Names(new))) => new.is_superset(old),
        (Some(Value::Limits(old)), Some(Value::Limits(new))) => old
            .iter()
            .all(|(measure, old)| new.get(measure).is_some_and(|new| new <= old)),
        _ => false,
    }
}

/// Whether a table is one that the operator hands on, and not the one that was handed to them.
fn is_below(scope: &Scope, role: &str, operates: Operates<'_>) -> bool {
    scope.kind == ScopeKind::RoleUser || role.rsplit_once('/').is_some_and(|it| operates(it.0))
}

impl Scope {
    /// Whether a delegated operator may set a rule of this table aside for one job. That is so if they
    /// could loosen it in the policy, or if it binds only users.
    #[must_use]
    pub fn may_waive(&self, key: Key, operates: Operates<'_>) -> bool {
        self.role().is_some_and(|role| {
            let is_bound = [
                Key::MaxTime,
                Key::DenyUsers,
                Key::AllowQos,
                Key::AllowPartitions,
            ];
            operates(role)
                && (matches!(key, Key::AllowUsers | Key::UsersExtendTime)
                    || is_bound.contains(&key) && is_below(self, role, operates))
        })
    }
}

impl Policy {
    /// Checks one of the changes from this policy to `new`, by a delegated operator.
    /// `operates` says whether a role is in one of their subtrees.
    ///
    /// # Errors
    /// Why it is not theirs to make.
    pub fn check_delegated(
        &self,
        new: &Self,
        change: &PolicyChange,
        operates: Operates<'_>,
    ) -> Result<(), &'static str> {
        let scope = &change.scope;
        if scope.kind == ScopeKind::User && matches!(change.key, None | Some(Key::DefaultRole)) {
            return self.check_default_role(new, &scope.name, operates);
        }
        let role = scope.role().ok_or(CLOSED)?;
        require(operates(role), "it is not an operator of that role")?;
        let is_below = is_below(scope, role, operates);
        match change.key {
            // Each key of the table is a change of its own.
            None => Ok(()),
            Some(key) if FREE.contains(&key) => Ok(()),
            Some(key) if BOUNDS.contains(&key) => require(is_below || tightens(change), OWN),
            Some(key) if FROM_ABOVE.contains(&key) => require(is_below, OWN),
            Some(Key::Members | Key::AllowUsers) => {
                let has_list = |it: &Scope| {
                    self.tables
                        .get(it)
                        .is_some_and(|it| it.has(Key::AllowUsers) || it.has(Key::AllowGroups))
                };
                let binding = scope.lineage().into_iter().find(has_list);
                require(
                    binding.is_none_or(|it| operates(&it.name)),
                    "a role above its own says who may use this one",
                )
            }
            Some(key @ (Key::AllowQos | Key::AllowPartitions)) => {
                let Some(Value::Names(names)) = &change.new else {
                    return require(is_below, OWN);
                };
                let is_held = names
                    .iter()
                    .all(|it| self.can_hand_on(scope, key, it, operates));
                require(is_held, "that is more than the role or the user is allowed")
            }
            Some(_) => Err(CLOSED),
        }
    }

    /// The most specific list replaces the others, so it may have only what the table has now or an
    /// operated role above it has. A user's own list precedes those of the roles.
    fn can_hand_on(&self, scope: &Scope, key: Key, name: &str, operates: Operates<'_>) -> bool {
        let allows = |it: &Scope| {
            self.list_in_force(it, key)
                .is_none_or(|it| it.contains(name))
        };
        match self
            .get(ScopeKind::User, &scope.user)
            .and_then(|it| it.names(key))
        {
            Some(own) => own.contains(name) || allows(scope),
            None => scope
                .lineage()
                .iter()
                .any(|it| it.role().is_some_and(operates) && allows(it)),
        }
    }

    /// A default role follows the user's membership, but is never taken from somebody else's role.
    fn check_default_role(
        &self,
        new: &Self,
        user: &str,
        operates: Operates<'_>,
    ) -> Result<(), &'static str> {
        let [before, after] =
            [self, new].map(|it| it.get(ScopeKind::User, user)?.name(Key::DefaultRole));
        let is_theirs = match before {
            Some(role) => operates(role),
            None => !self.has_default_role(user) && after.is_some_and(operates),
        };
        require(
            is_theirs && after.is_none_or(|role| new.roles_of(user).any(|it| it == role)),
            CLOSED,
        )
    }
}
