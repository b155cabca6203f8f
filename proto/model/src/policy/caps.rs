//! Caps: limits on what several jobs hold together.

use std::cmp::Ordering;
use std::fmt;

use super::scope::compare;
use super::{JobRules, Key, Limits, Measure, Scope, ScopeKind, Violation};

/// One counter of usage: a table's cap, for one user or role if it counts them separately.
#[derive(Clone, Debug, Eq, Hash)]
#[expect(
    clippy::derived_hash_with_manual_eq,
    reason = "it compares the same fields, only faster"
)]
pub struct Cap {
    /// The table.
    pub scope: Scope,
    /// One of the three keys for caps. With [`Key::Preemptible`], it counts a role's work that
    /// cannot be preempted.
    pub key: Key,
    /// The user or role; empty for a total.
    pub holder: String,
}

impl Ord for Cap {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.scope.cmp(&other.scope))
            .then(self.key.cmp(&other.key))
            .then_with(|| compare(&self.holder, &other.holder))
    }
}

impl PartialOrd for Cap {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Cap {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Cap {
    /// The counter of a role's work that cannot be preempted.
    #[must_use]
    pub fn non_preemptible(role: &str) -> Self {
        Self {
            scope: Scope::new(ScopeKind::Role, role),
            key: Key::Preemptible,
            holder: String::new(),
        }
    }
}

/// The measures that a partition's `state` caps at zero; `None` if it is not a state.
pub(super) fn stopped_by(state: &str) -> Option<&'static [Measure]> {
    match state {
        "up" => Some(&[]),
        "down" => Some(&[Measure::Jobs]),
        "drain" => Some(&[Measure::Queued]),
        "inactive" => Some(&[Measure::Jobs, Measure::Queued]),
        _ => None,
    }
}

/// A request that does not fit under a cap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CapExcess {
    /// The cap.
    pub cap: Cap,
    /// What is short.
    pub measure: Measure,
    /// The cap's amount.
    pub limit: u64,
    /// What other work holds.
    pub used: u64,
    /// What the request needs.
    pub wanted: u64,
}

impl fmt::Display for CapExcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Cap { scope, key, holder } = &self.cap;
        let [limit, used, wanted] =
            [self.limit, self.used, self.wanted].map(|it| self.measure.amount(it));
        let table = scope.describe();
        if *key == Key::Budget {
            write!(f, "{table} has a budget of {limit} ({scope}.budget)")?;
            return match self.wanted {
                u64::MAX => f.write_str(", so the job needs a time limit"),
                _ => write!(
                    f,
                    "; {used} is spent or set aside for running work, and the job needs {wanted}"
                ),
            };
        }
        if *key == Key::Preemptible {
            return write!(
                f,
                "jobs that cannot be preempted use only their role's guarantee and what no role \
                 owns, which leaves {limit} for {table}; it has {used}, and the job needs {wanted}"
            );
        }
        if *key == Key::State {
            let verb = if self.measure == Measure::Queued {
                "accepts"
            } else {
                "starts"
            };
            return write!(
                f,
                "{table} {verb} no jobs until it is up again ({scope}.state)"
            );
        }
        let (each, who) = if *key == Key::CapPerUser {
            (" per user", format!("{holder} has {used}"))
        } else if *key == Key::CapPerRole {
            (" per role", format!("role '{holder}' has {used}"))
        } else {
            ("", format!("it has {used}"))
        };
        write!(
            f,
            "{table} is capped at {limit}{each} ({scope}.{}); ",
            key.name()
        )?;
        if self.wanted > self.limit {
            write!(f, "the job alone needs {wanted}")
        } else if self.used.saturating_add(self.wanted) <= self.limit {
            write!(f, "{who}, and the rest is kept for an earlier job")
        } else {
            write!(f, "{who}, and the job needs {wanted}")
        }
    }
}

impl From<CapExcess> for Violation {
    fn from(excess: CapExcess) -> Self {
        Self {
            detail: excess.to_string(),
            scope: excess.cap.scope,
            key: excess.cap.key,
            measure: Some(excess.measure),
        }
    }
}

impl JobRules<'_> {
    /// The caps that count the job, each with the limits that bind it. Those of a QOS come first,
    /// as in Slurm's waiting reasons.
    #[must_use]
    pub fn caps(&self) -> Vec<(Cap, Limits)> {
        let mut caps = Vec::new();
        for (scope, rules) in &self.tables {
            // The state is a cap of its own, so that no QOS overrides it.
            if let Some(stopped @ [_, ..]) = rules.name(Key::State).and_then(stopped_by) {
                let cap = Cap {
                    scope: (*scope).clone(),
                    key: Key::State,
                    holder: String::new(),
                };
                caps.push((cap, stopped.iter().map(|it| (it.clone(), 0)).collect()));
            }
            let holders = [
                (Key::Cap, Some("")),
                (Key::CapPerRole, Some(self.role.as_str())),
                (Key::CapPerUser, Some(self.user).filter(|it| !it.is_empty())),
            ];
            for (key, holder) in holders {
                if let Some(holder) = holder.filter(|_| rules.has(key)) {
                    let cap = Cap {
                        scope: (*scope).clone(),
                        key,
                        holder: holder.to_owned(),
                    };
                    let limits = self.limits((scope, rules), key);
                    caps.push((cap, limits.map(|(what, it)| (what.clone(), it)).collect()));
                }
            }
        }
        caps.sort_by_key(|(cap, _)| !matches!(cap.scope.kind, ScopeKind::Qos));
        caps
    }
}
