//! The errors that the framework returns to its clients.

use std::collections::HashMap;

use mete_sdk::Code;
use mete_sdk::model::policy::{Scope, ScopeKind, Violation};
use tonic::Status;
use tonic_types::{ErrorDetails, StatusExt as _};

/// A rejected request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Refused {
    pub code: Code,
    /// Lower-case sentence.
    pub detail: String,
    /// The field at fault, for `INVALID`.
    pub field: &'static str,
    /// For `POLICY`, the rule, so that clients need not read `detail`.
    pub facts: Vec<(&'static str, String)>,
}

impl Refused {
    pub(crate) fn new(code: Code, detail: impl Into<String>) -> Self {
        Self {
            code,
            detail: detail.into(),
            field: "",
            facts: Vec::new(),
        }
    }

    pub(crate) fn field(field: &'static str, detail: impl Into<String>) -> Self {
        Self {
            field,
            ..Self::new(Code::Invalid, detail)
        }
    }

    /// A refusal by a rule of the site policy.
    pub(crate) fn policy(scope: &Scope, rule: &str, detail: impl Into<String>) -> Self {
        let table = match scope.kind {
            ScopeKind::Cluster => "cluster",
            ScopeKind::Partition => "partition",
            ScopeKind::Qos => "qos",
            ScopeKind::Role => "role",
            ScopeKind::User => "user",
            ScopeKind::RoleUser => "role_user",
        };
        // An unknown name may have any length, but must fit in headers.
        let name = format!("{:.512}", scope.name);
        Self {
            facts: vec![
                ("table", table.to_owned()),
                ("name", name),
                ("rule", rule.to_owned()),
            ],
            ..Self::new(Code::Policy, detail)
        }
    }

    pub(crate) fn facts(&self) -> impl Iterator<Item = (String, String)> {
        self.facts
            .iter()
            .map(|(name, value)| ((*name).to_owned(), value.clone()))
    }

    pub(crate) fn error_info(&self) -> ErrorDetails {
        ErrorDetails::with_error_info(self.code.as_str(), "mete", HashMap::from_iter(self.facts()))
    }
}

impl From<Violation> for Refused {
    fn from(violation: Violation) -> Self {
        let mut refused = Self::policy(&violation.scope, violation.key.name(), violation.detail);
        refused
            .facts
            .extend(violation.measure.map(|it| ("measure", it.to_string())));
        refused
    }
}

pub(crate) fn stopping() -> Status {
    let detail = "the batch framework is stopping; try again";
    let details = Refused::new(Code::FrameworkAway, detail).error_info();
    Status::with_error_details(tonic::Code::Unavailable, detail, details)
}
