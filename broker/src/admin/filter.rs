//! Filters for lists and watches. Every field that is set must match; a list field matches any of
//! its values.

mod kinds;

use std::collections::BTreeMap;

use mete_model::task::SUSPENDED;
use mete_model::{AgentId, TaskPhase};
use mete_proto::admin::v1::{self as wire, object::Object as Row};
use mete_proto::convert::text::LONGEST_KEY;
use mete_proto::convert::{At, Faults, read_labels};
use mete_state::{Run, State};

use super::rows::framework_name;

/// Maximum number of states in a filter.
const MAX_STATES: usize = 32;

/// A checked filter.
#[derive(Clone, Debug, Default)]
pub struct Filter {
    /// The filter with its states normalized; page tokens are bound to it.
    pub wire: wire::Filter,
    /// Parts of the filter that match nothing.
    pub warnings: Vec<String>,
}

/// Whether a row matches a filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Match {
    /// The row matches.
    Yes,
    /// The row does not match, but only in a field that can change.
    NotNow,
    /// The row differs in a field that never changes.
    Never,
}

impl Filter {
    /// Checks a filter for objects of these kinds; empty = all that can be watched.
    pub fn read(
        filter: Option<wire::Filter>,
        of: &[wire::Kind],
        faults: &mut Faults,
    ) -> Option<Self> {
        let mut filter = filter.unwrap_or_default();
        let at = At::root("filter");
        let texts = [
            ("name", &filter.name),
            ("role", &filter.role),
            ("framework", &filter.framework),
            ("node", &filter.node),
        ];
        for (name, text) in texts {
            // "framework-id/task#attempt" is the longest name there is.
            if text.len() > 2 * LONGEST_KEY {
                faults.add(
                    at.field(name),
                    format_args!("is longer than {}", 2 * LONGEST_KEY),
                );
            }
        }
        if filter.states.len() > MAX_STATES {
            let fault = format_args!("more than {MAX_STATES} states");
            faults.add(at.field("states"), fault);
            return None;
        }
        let warnings = kinds::check(&mut filter, of, faults);
        let labels = read_labels(filter.labels.clone(), at.field("labels"), faults)?;
        Some(Self {
            wire: wire::Filter { labels, ..filter },
            warnings,
        })
    }

    /// A warning if the name is only a prefix of one of these matching rows.
    #[must_use]
    pub fn prefix_warning(&self, rows: &[wire::Object]) -> Option<String> {
        let name = &self.wire.name;
        let mut rows = rows.iter().filter_map(|it| it.object.as_ref());
        (!name.is_empty() && rows.any(|row| !Facets::of(row).is_named(name))).then(|| {
            format!("filter.name: '{name}' matches longer names; set filter.exact to exclude them")
        })
    }

    /// Whether the filter matches every row.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.wire == wire::Filter::default()
    }

    /// A cheap test that rejects a run before its row is built.
    #[must_use]
    pub fn rules_out(&self, state: &State, run: &Run) -> bool {
        let filter = &self.wire;
        let name = || framework_name(state, run.framework);
        let framework = &filter.framework;
        if !framework.is_empty() && run.framework.to_string() != *framework && name() != *framework
        {
            return true;
        }
        if !filter.role.is_empty() && !is_within(run.role.as_str(), &filter.role) {
            return true;
        }
        if !filter.states.is_empty()
            && !filter
                .states
                .iter()
                .any(|state_name| state_name == run.phase.word() || state_name == run.shown_phase())
        {
            return true;
        }
        if !filter.node.is_empty()
            && filter.node.parse().ok() != Some(run.agent)
            && state
                .agent(run.agent)
                .is_some_and(|it| it.node_name != filter.node)
        {
            return true;
        }
        if !filter.name.is_empty() && !filter.name.contains('/') {
            let short = filter.name.split('#').next().unwrap_or_default();
            return !run.id.task.as_str().starts_with(short);
        }
        false
    }

    /// The agent, if only the live runs of one agent can match.
    pub(super) fn only_live_on(&self, state: &State) -> Option<AgentId> {
        let (node, states) = (&self.wire.node, &self.wire.states);
        let mut ended = TaskPhase::ALL.into_iter().filter(|it| it.is_terminal());
        if states.is_empty() || ended.any(|phase| states.iter().any(|it| it == phase.word())) {
            return None;
        }
        let by_id = node.parse().ok().and_then(|id| state.agent(id));
        Some(by_id.or_else(|| state.agent_of_node(node))?.id)
    }

    /// Matches a row against the filter.
    #[must_use]
    pub fn on(&self, object: &wire::Object) -> Match {
        let Some(row) = &object.object else {
            return Match::Never;
        };
        let filter = &self.wire;
        let facets = Facets::of(row);
        let name_matches = if filter.exact {
            facets.is_named(&filter.name)
        } else {
            filter.name.is_empty() || facets.names.iter().any(|it| it.starts_with(&filter.name))
        };
        let placed = is_one_of(&filter.framework, &facets.framework)
            && is_one_of(&filter.node, &facets.node);
        if !name_matches || !placed {
            return Match::Never;
        }
        let in_role = filter.role.is_empty()
            || facets
                .roles
                .iter()
                .any(|role| is_within(role, &filter.role));
        let in_state = filter.states.is_empty()
            || filter.states.iter().any(|state_name| {
                state_name == facets.state || state_name == SUSPENDED && is_suspended(row)
            });
        let labelled = filter
            .labels
            .iter()
            .all(|(key, value)| facets.labels.and_then(|labels| labels.get(key)) == Some(value));
        if in_role && in_state && labelled {
            Match::Yes
        } else {
            Match::NotNow
        }
    }
}

/// The fields of a row that a filter compares.
struct Facets<'a> {
    names: Vec<String>,
    /// The names end in `#attempt`.
    is_run: bool,
    framework: Vec<&'a str>,
    node: Vec<&'a str>,
    roles: Vec<&'a str>,
    state: &'a str,
    labels: Option<&'a BTreeMap<String, String>>,
}

impl<'a> Facets<'a> {
    fn is_named(&self, requested: &str) -> bool {
        let is_task = |name: &str| name.rsplit_once('#').is_some_and(|it| it.0 == requested);
        self.names
            .iter()
            .any(|name| name == requested || self.is_run && is_task(name))
    }

    fn of(row: &'a Row) -> Self {
        let none = Self {
            names: Vec::new(),
            is_run: false,
            framework: Vec::new(),
            node: Vec::new(),
            roles: Vec::new(),
            state: "",
            labels: None,
        };
        match row {
            Row::Node(node) => Self {
                names: vec![node.name.clone(), node.agent_id.clone()],
                node: vec![&node.name, &node.agent_id],
                state: &node.state,
                labels: Some(&node.labels),
                ..none
            },
            Row::Framework(framework) => Self {
                names: vec![framework.name.clone(), framework.id.clone()],
                framework: vec![&framework.name, &framework.id],
                roles: framework.roles.iter().map(String::as_str).collect(),
                state: &framework.state,
                labels: Some(&framework.labels),
                ..none
            },
            Row::Role(role) => Self {
                names: vec![role.path.clone()],
                roles: vec![&role.path],
                ..none
            },
            Row::Claim(claim) => Self::of_claim(claim, none),
            Row::Task(task) => Self::of_task(task),
            Row::Ticket(ticket) => Self {
                names: vec![ticket.id.clone()],
                framework: vec![&ticket.framework, &ticket.framework_id],
                node: ticket
                    .places
                    .iter()
                    .map(|placement| placement.node.as_str())
                    .collect(),
                roles: vec![&ticket.role],
                state: &ticket.phase,
                ..none
            },
            Row::Offer(offer) => Self {
                names: vec![offer.id.clone()],
                framework: vec![&offer.framework, &offer.framework_id],
                node: vec![&offer.node, &offer.agent_id],
                roles: vec![&offer.role],
                state: &offer.state,
                ..none
            },
        }
    }

    fn of_claim(row: &'a wire::ClaimRow, none: Self) -> Self {
        let status = row.status.as_ref();
        let Some(claim) = status.and_then(|status| status.claim.as_ref()) else {
            return none;
        };
        let launched = status.map_or(0, |status| status.launched);
        Self {
            names: vec![
                claim.id.clone(),
                format!("{}/{}", row.framework, claim.id),
                format!("{}/{}", row.framework_id, claim.id),
            ],
            framework: vec![&row.framework, &row.framework_id],
            roles: vec![&claim.role],
            state: if claim.count > launched {
                "waiting"
            } else {
                "served"
            },
            labels: Some(&claim.labels),
            ..none
        }
    }

    fn of_task(task: &'a wire::Task) -> Self {
        let run = task.run.clone().unwrap_or_default();
        let id = format!("{}#{}", run.task, run.attempt);
        Self {
            names: vec![
                format!("{}/{id}", task.framework),
                format!("{}/{id}", task.framework_id),
                id,
            ],
            is_run: true,
            framework: vec![&task.framework, &task.framework_id],
            node: vec![&task.node, &task.agent_id],
            roles: vec![&task.role],
            state: phase_name(task.phase),
            labels: Some(&task.labels),
        }
    }
}

/// Such a task also has the phase `running`, so that lists of live tasks include it.
fn is_suspended(row: &Row) -> bool {
    matches!(row, Row::Task(task) if task.ended_ms == 0 && task.suspension.is_some_and(|it| it.since_ms > 0))
}

fn phase_name(phase: i32) -> &'static str {
    mete_model::TaskPhase::ALL
        .into_iter()
        .find(|candidate| i32::from(mete_proto::convert::write_phase(*candidate)) == phase)
        .map_or("", mete_model::TaskPhase::word)
}

fn is_one_of(requested: &str, values: &[&str]) -> bool {
    requested.is_empty() || values.contains(&requested)
}

/// A role, or one below it.
fn is_within(role: &str, requested: &str) -> bool {
    role.strip_prefix(requested)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use mete_proto::types::v1::TaskPhase;

    use super::*;

    fn task() -> wire::Object {
        wire::Object {
            revision: 1,
            object: Some(Row::Task(wire::Task {
                framework_id: "f-1".to_owned(),
                framework: "batch".to_owned(),
                run: Some(mete_proto::types::v1::Run {
                    task: "train-41".to_owned(),
                    attempt: 2,
                }),
                role: "ml/vision".to_owned(),
                node: "n07".to_owned(),
                phase: TaskPhase::Running.into(),
                labels: BTreeMap::from([("job".to_owned(), "train".to_owned())]),
                ..wire::Task::default()
            })),
        }
    }

    #[test]
    fn every_row_state_is_filterable() {
        let filter = |state: &str| {
            let states = vec![state.to_owned()];
            Filter {
                wire: wire::Filter {
                    states,
                    ..wire::Filter::default()
                },
                ..Filter::default()
            }
        };
        for state in ["notified", "earmarked", "draining"] {
            let ticket = Row::Ticket(wire::Ticket {
                phase: state.to_owned(),
                ..wire::Ticket::default()
            });
            let node = Row::Node(wire::Node {
                state: state.to_owned(),
                ..wire::Node::default()
            });
            for object in [ticket, node] {
                let object = wire::Object {
                    revision: 1,
                    object: Some(object),
                };
                assert_eq!(filter(state).on(&object), Match::Yes, "{object:?}");
                assert_eq!(filter("gone").on(&object), Match::NotNow, "{object:?}");
            }
        }
    }

    fn on(change: impl FnOnce(&mut wire::Filter)) -> Match {
        let mut filter = wire::Filter::default();
        change(&mut filter);
        Filter {
            wire: filter,
            ..Filter::default()
        }
        .on(&task())
    }

    #[test]
    fn mismatch_distinguishes_mutable_fields() {
        assert_eq!(on(|_| {}), Match::Yes);
        assert_eq!(
            on(|filter| filter.name = "batch/train".to_owned()),
            Match::Yes
        );
        assert_eq!(on(|filter| filter.name = "rain".to_owned()), Match::Never);
        assert_eq!(on(|filter| filter.role = "ml".to_owned()), Match::Yes);
        assert_eq!(
            on(|filter| filter.role = "ml/vis".to_owned()),
            Match::NotNow
        );
        assert_eq!(on(|filter| filter.node = "n0".to_owned()), Match::Never);
        assert_eq!(on(|filter| filter.framework = "f-1".to_owned()), Match::Yes);
        assert_eq!(
            on(|filter| filter.states = vec!["failed".to_owned()]),
            Match::NotNow
        );
        let states = || vec!["failed".to_owned(), "running".to_owned()];
        assert_eq!(on(|filter| filter.states = states()), Match::Yes);
        let label = |value: &str| BTreeMap::from([("job".to_owned(), value.to_owned())]);
        assert_eq!(on(|filter| filter.labels = label("train")), Match::Yes);
        assert_eq!(on(|filter| filter.labels = label("x")), Match::NotNow);
    }
}
