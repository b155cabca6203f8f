//! Checks that a framework is removed for its failover timeout only after it has been disconnected
//! for that whole time.

use std::collections::BTreeMap;

use mete_broker::machine::AppliedCommand;
use mete_model::{FrameworkId, Span, Timestamp};
use mete_state::{Command, Verdict};

/// The framework and incarnation that this command removed for its failover timeout, if any.
pub(crate) fn expired(applied: &AppliedCommand) -> Option<(FrameworkId, u64)> {
    let outcome = applied.result.as_ref().ok()?;
    match (&applied.command, &outcome.verdict) {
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
    pub(crate) fn follow(&mut self, applied: &AppliedCommand) -> Option<String> {
        let outcome = applied.result.as_ref().ok()?;
        match (&applied.command, &outcome.verdict) {
            (
                Command::Subscribe(subscribe),
                Verdict::Subscribed {
                    framework,
                    incarnation,
                    ..
                },
            ) => {
                let record = FrameworkRecord {
                    timeout: subscribe.settings.failover_timeout,
                    incarnation: *incarnation,
                    away: None,
                };
                self.frameworks.insert(*framework, record);
            }
            (
                Command::Disconnect {
                    framework,
                    incarnation,
                },
                _,
            ) => {
                let record = self.frameworks.entry(*framework).or_default();
                if record.incarnation == *incarnation {
                    record.away.get_or_insert(applied.at);
                }
            }
            (Command::MoveClock { by, .. }, _) => {
                let times = self
                    .frameworks
                    .values_mut()
                    .filter_map(|it| it.away.as_mut());
                times.for_each(|it| it.0 = it.0.saturating_add_signed(*by));
            }
            _ => {}
        }
        let (framework, _) = expired(applied)?;
        let record = self.frameworks.remove(&framework).unwrap_or_default();
        let end = record.timeout.zip(record.away);
        let end = end.map(|(timeout, away)| away.after(timeout));
        let in_time = end.is_some_and(|end| end <= applied.at);
        (!in_time).then(|| {
            format!(
                "index {} expires framework {framework} too early, at {}; the log shows {record:?}",
                applied.revision, applied.at.0
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mete_state::Outcome;
    use mete_state::command::{FrameworkSettings, Subscribe};

    fn applied(revision: u64, at: u64, command: Command, verdict: Verdict) -> AppliedCommand {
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
    fn detects_early_expiry() {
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
            applied(1, at, Command::Subscribe(subscribe), verdict)
        };
        let left = |at| {
            let command = Command::Disconnect {
                framework,
                incarnation: 1,
            };
            applied(2, at, command, Verdict::Done)
        };
        let ended = |at| {
            let command = Command::ExpireFramework {
                framework,
                incarnation: 1,
            };
            applied(3, at, command, Verdict::TornDown(Vec::new()))
        };
        let violations = |history: &[AppliedCommand]| {
            let mut expiries = Expiries::default();
            history.iter().find_map(|applied| expiries.follow(applied))
        };
        assert_eq!(violations(&[subscribed(0), left(10), ended(110)]), None);
        assert!(violations(&[subscribed(0), left(10), ended(109)]).is_some());
        assert!(violations(&[subscribed(0), left(10), subscribed(50), ended(500)]).is_some());
        assert!(violations(&[subscribed(0), ended(500)]).is_some());
    }
}
