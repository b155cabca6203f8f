//! What the sizes of jobs and caps are measured in.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use crate::quota::Kind;
use crate::text::BadText;

/// Amounts by measure, in the units of [`Kind`] or as plain counts.
pub type Limits = BTreeMap<Measure, u64>;

/// Something that a policy can limit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Measure {
    /// Running jobs. Each element of an array is one, and so is a whole gang.
    Jobs,
    /// Jobs that have not ended, whether they wait or run.
    Queued,
    /// Running pods.
    Pods,
    /// A resource.
    Resource(Kind),
    /// The nodes of jobs, or the members of gangs. A cap counts each node once.
    Nodes,
    /// Billed milliseconds, which only budgets count.
    Billing,
}

impl Measure {
    /// Formats an amount: `4 gpu`, `2 running jobs`.
    #[must_use]
    pub fn amount(&self, amount: u64) -> String {
        let noun = match self {
            Self::Resource(kind) => return kind.amount(amount),
            Self::Billing => return super::billed_hours(amount),
            Self::Jobs => "running job",
            Self::Queued => "queued job",
            Self::Pods => "pod",
            Self::Nodes => "node",
        };
        format!("{amount} {noun}{}", if amount == 1 { "" } else { "s" })
    }
}

impl FromStr for Measure {
    type Err = BadText;

    fn from_str(text: &str) -> Result<Self, BadText> {
        Ok(match text {
            "jobs" => Self::Jobs,
            "queued" => Self::Queued,
            "billed_ms" => Self::Billing,
            "pods" => Self::Pods,
            "nodes" => Self::Nodes,
            kind => Self::Resource(kind.parse()?),
        })
    }
}

impl fmt::Display for Measure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Jobs => f.pad("jobs"),
            Self::Queued => f.pad("queued"),
            Self::Billing => f.pad("billed_ms"),
            Self::Pods => f.pad("pods"),
            Self::Nodes => f.pad("nodes"),
            Self::Resource(kind) => kind.fmt(f),
        }
    }
}
