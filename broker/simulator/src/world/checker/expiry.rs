//! Checks that a framework is removed for its failover timeout only after it has been disconnected
//! for that whole time.

use std::collections::BTreeMap;

use mete_broker::machine::AppliedCommand;
use mete_model::{FrameworkId, Span, Timestamp};
use mete_state::{Command, Verdict};

/// The framework and incarnation that this command removed for its failover timeout, if any.
pub(crate) fn expired(done: &AppliedCommand) -> Option<(FrameworkId, u64)> {
    let outcome = done.result.as_ref().ok()?;
    match (&done.command, &outcome.verdict) {
        (
            Command::ExpireFramework {
                framework,
                incarnation,
            },
            Verdict::TornDown(_),
        ) => Some((*framework, *incarnation)),
        _ => None,
    }
}

#[derive(Debug, Default)]
struct FrameworkRecord {
    timeout: Option<Span>,
    incarnation: u64,
    away: Option<Timestamp>,
}

/// Tracks each framework's disconnection independently, from the command history.
#[derive(Debug, Default)]
pub(crate) struct Expiries {
    frameworks: BTreeMap<FrameworkId, FrameworkRecord>,
}

impl Expiries {
    /// Processes the next command and returns a violation, if any.
    pub(crate) fn follow(&mut self, done: &AppliedCommand) -> Option<String> {
        let outcome = done.result.as_ref().ok()?;
        match (&done.command, &outcome.verdict) {
            (
                Command::Subscribe(subscribe),
                Verdict::Subscribed {
                    framework,
                    incarnation,
                    ..
                },
            ) => {
                let facts = FrameworkRecord {
                    timeout: subscribe.settings.failover_timeout,
                    incarnation: *incarnation,
                    away: None,
                };
                self.frameworks.insert(*framework, facts);
            }
            (
                Command::Disconnect {
                    framework,
                    incarnation,
                },
                _,
            ) => {
                let facts = self.frameworks.entry(*framework).or_default();
                if facts.incarnation == *incarnation {
                    facts.away.get_or_insert(done.at);
                }
            }
            _ => {}
        }
        let (framework, _) = expired(done)?;
        let facts = self.frameworks.remove(&framework).unwrap_or_default();
        let end = facts.timeout.zip(facts.away);
        let end = end.map(|(timeout, away)| away.after(timeout));
        let in_time = end.is_some_and(|end| end <= done.at);
        (!in_time).then(|| {
            format!(
                "index {} expires framework {framework} too early, at {}; the log shows {facts:?}",
                done.revision, done.at.0
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mete_state::Outcome;
    use mete_state::command::{FrameworkSettings, Subscribe};

    fn done(revision: u64, at: u64, command: Command, verdict: Verdict) -> AppliedCommand {
        let outcome = Outcome {
            verdict,
            ..Outcome::default()
        };
        AppliedCommand {
            revision,
            at: Timestamp(at),
            command,
            result: Ok(outcome),
        }
    }

    #[test]
    fn one_that_is_back_or_not_away_for_long_enough_must_not_end() {
        let framework = FrameworkId(uuid::Uuid::from_u128(1));
        let subscribed = |at| {
            let subscribe = Subscribe {
                framework,
                principal: String::new(),
                name: String::new(),
                incarnation: 1,
                settings: FrameworkSettings {
                    failover_timeout: Some(Span(100)),
                    ..FrameworkSettings::default()
                },
            };
            let verdict = Verdict::Subscribed {
                framework,
                incarnation: 1,
                known: true,
            };
            done(1, at, Command::Subscribe(subscribe), verdict)
        };
        let left = |at| {
            let command = Command::Disconnect {
                framework,
                incarnation: 1,
            };
            done(2, at, command, Verdict::Done)
        };
        let ended = |at| {
            let command = Command::ExpireFramework {
                framework,
                incarnation: 1,
            };
            done(3, at, command, Verdict::TornDown(Vec::new()))
        };
        let found = |history: &[AppliedCommand]| {
            let mut expiries = Expiries::default();
            history.iter().find_map(|done| expiries.follow(done))
        };
        assert_eq!(found(&[subscribed(0), left(10), ended(110)]), None);
        assert!(found(&[subscribed(0), left(10), ended(109)]).is_some());
        assert!(found(&[subscribed(0), left(10), subscribed(50), ended(500)]).is_some());
        assert!(found(&[subscribed(0), ended(500)]).is_some());
    }
}
