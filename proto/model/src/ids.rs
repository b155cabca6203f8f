//! Newtypes for ids and names, with their validation and text forms.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::text::{BadText, is_printable, is_word};

macro_rules! uuid_ids {
    ($($(#[$doc:meta])* $name:ident $what:literal;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub Uuid);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({})", stringify!($name), self.0)
            }
        }

        impl FromStr for $name {
            type Err = BadText;

            fn from_str(text: &str) -> Result<Self, BadText> {
                Uuid::try_parse(text)
                    .map(Self)
                    .map_err(|_| BadText::new($what, text, "a UUID"))
            }
        }
    )*};
}

uuid_ids! {
    /// An agent's permanent id, assigned by the leader at its first admission.
    AgentId "agent id";
    /// A framework's id, assigned by the leader for a principal and name.
    FrameworkId "framework id";
    /// A cluster of masters; messages with another one are refused.
    ClusterId "cluster id";
    /// Identifies an agent before it has an id. Generated at its first start and kept in its state
    /// directory.
    NodeKey "node key";
}

macro_rules! text_ids {
    ($($(#[$doc:meta])* $name:ident $what:literal $check:expr, $rule:literal;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
        #[serde(transparent)]
        pub struct $name(Arc<str>);

        impl $name {
            /// Validates the id.
            ///
            /// # Errors
            /// [`BadText`] with the rule that the text breaks.
            pub fn new(text: &str) -> Result<Self, BadText> {
                let check: fn(&str) -> bool = $check;
                if check(text) {
                    Ok(Self(Arc::from(text)))
                } else {
                    Err(BadText::new($what, text, $rule))
                }
            }

            /// The text.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, f)
            }
        }

        impl FromStr for $name {
            type Err = BadText;

            fn from_str(text: &str) -> Result<Self, BadText> {
                Self::new(text)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = String::deserialize(deserializer)?;
                Self::new(&text).map_err(serde::de::Error::custom)
            }
        }
    )*};
}

pub(crate) use text_ids;

text_ids! {
    /// A role's path in the tree, such as `ml/vision`.
    RolePath "role path" is_role_path,
        "1 to 8 segments joined by '/', each 1 to 63 of letters, digits, '-', '_' and '.'";
    /// A framework's name for one of its claims.
    ClaimId "claim id" |text| is_printable(text, 253),
        "1 to 253 bytes without white space or control characters";
    /// A framework's name for one of its tasks.
    TaskId "task id" |text| is_printable(text, 253) && !text.contains('#'),
        "1 to 253 bytes without white space, control characters or '#'";
}

fn is_role_path(text: &str) -> bool {
    let segments = text.split('/').count();
    segments <= 8 && text.split('/').all(|segment| is_word(segment, 63))
}

impl RolePath {
    /// The role and its ancestors, from the top: `a`, `a/b`, `a/b/c`.
    pub fn with_ancestors(&self) -> impl Iterator<Item = &str> {
        let text = self.as_str();
        text.match_indices('/')
            .map(|(at, _)| &text[..at])
            .chain(std::iter::once(text))
    }

    /// Whether this role is `other` or lies below it.
    #[must_use]
    pub fn is_within(&self, other: &Self) -> bool {
        let rest = self.as_str().strip_prefix(other.as_str());
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }
}

/// One launch of a task, unique within its framework. Written `task#attempt`.
///
/// The masters refuse a second use while the run is live or remembered. They remember the last
/// 200,000 ended runs of the cluster for 14 days.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RunId {
    /// The task.
    pub task: TaskId,
    /// Counts from 1.
    pub attempt: u32,
}

impl RunId {
    /// Makes a run id.
    #[must_use]
    pub fn new(task: TaskId, attempt: u32) -> Self {
        Self { task, attempt }
    }
}

impl fmt::Display for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.task, self.attempt)
    }
}

impl fmt::Debug for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl FromStr for RunId {
    type Err = BadText;

    fn from_str(text: &str) -> Result<Self, BadText> {
        let rule = "TASK#ATTEMPT, where ATTEMPT is at least 1";
        let bad = || BadText::new("run", text, rule);
        let (task, attempt) = text.rsplit_once('#').ok_or_else(bad)?;
        let attempt: u32 = attempt.parse().map_err(|_| bad())?;
        if attempt == 0 {
            return Err(bad());
        }
        Ok(Self {
            task: TaskId::new(task)?,
            attempt,
        })
    }
}

/// A grant's id, assigned in sequence by the state machine.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct GrantId(pub u64);

impl fmt::Display for GrantId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "g-{}", self.0)
    }
}

/// An offer of one leader's term. Written `o-term-number`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct OfferId {
    /// The term of the leader that made the offer. The offer is invalid in later terms.
    pub term: u64,
    /// Counts from 1 in each term.
    pub number: u64,
}

impl fmt::Display for OfferId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "o-{}-{}", self.term, self.number)
    }
}

impl fmt::Debug for OfferId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl FromStr for OfferId {
    type Err = BadText;

    fn from_str(text: &str) -> Result<Self, BadText> {
        let bad = || BadText::new("offer id", text, "o-TERM-NUMBER");
        let (term, number) = text
            .strip_prefix("o-")
            .and_then(|rest| rest.split_once('-'))
            .ok_or_else(bad)?;
        Ok(Self {
            term: term.parse().map_err(|_| bad())?,
            number: number.parse().map_err(|_| bad())?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ancestors_are_listed_top_down() {
        let role = RolePath::new("ml/vision/train").expect("a good path");
        let is_within = |other: &str| role.is_within(&RolePath::new(other).expect("a path"));
        assert!(
            ["ml", "ml/vision", "ml/vision/train"]
                .into_iter()
                .all(is_within)
        );
        assert!(
            !["ml/vis", "m", "vision", "ml/vision/train/a"]
                .into_iter()
                .any(is_within)
        );
        let list: Vec<&str> = role.with_ancestors().collect();
        assert_eq!(list, ["ml", "ml/vision", "ml/vision/train"]);
    }

    #[test]
    fn invalid_role_path_names_the_rule() {
        for bad in ["", "/", "a//b", "a/", "a b", "ä"] {
            let error = RolePath::new(bad).expect_err("must be refused");
            assert!(error.to_string().contains("segments"), "{error}");
        }
    }

    #[test]
    fn run_and_offer_ids_round_trip() {
        let run: RunId = "train-41/7#3".parse().expect("a run");
        assert_eq!((run.task.as_str(), run.attempt), ("train-41/7", 3));
        assert_eq!(run.to_string(), "train-41/7#3");
        let offer: OfferId = "o-4-17".parse().expect("an offer");
        assert_eq!(offer.to_string(), "o-4-17");
        assert!("x#0".parse::<RunId>().is_err());
    }
}
