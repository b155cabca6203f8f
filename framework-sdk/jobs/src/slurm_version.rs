//! The Slurm releases whose behaviour mete can follow.

pub mod variables;

use std::str::FromStr;

use mete_proto::exec::SLURM_VERSION;

use crate::submit::export::Environment;

/// A release series of Slurm, oldest first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum SlurmVersion {
    /// What mete's releases up to 0.2.0 follow.
    #[default]
    V2205,
    /// What a new cluster follows.
    V2511,
}

impl SlurmVersion {
    /// Reads what a batch framework has sent or stored. An older one leaves it empty.
    #[must_use]
    pub fn from_wire(text: &str) -> Self {
        match text {
            "" => Self::V2205,
            // A later series is closest to our newest.
            text => text.parse().unwrap_or(Self::V2511),
        }
    }

    /// That of the job which has these variables.
    #[must_use]
    pub fn of_job(environment: &Environment) -> Self {
        Self::from_wire(environment.get(SLURM_VERSION).map_or("", String::as_str))
    }

    /// The name in settings and messages.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::V2205 => "22.05",
            Self::V2511 => "25.11",
        }
    }

    /// The full number that the commands report.
    #[must_use]
    pub fn release(self) -> &'static str {
        match self {
            Self::V2205 => "22.05.8",
            Self::V2511 => "25.11.0",
        }
    }
}

impl FromStr for SlurmVersion {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut known = [Self::V2205, Self::V2511].into_iter();
        let found = known.find(|it| [it.as_str(), it.release()].contains(&text));
        found.ok_or_else(|| "expected 22.05 or 25.11".to_owned())
    }
}
