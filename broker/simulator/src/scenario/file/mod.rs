//! Parses scenario files in TOML, and reports every error with its line and column.
//!
//! The top level of a scenario describes the initial cluster, and each `[[then]]` a later step.
//! Amounts, times and role properties use the command line's syntax and parsers.

mod claims;
mod expectations;
mod node;

use std::collections::{BTreeMap, BTreeSet};

use mete_client::calendar::{self, Clock};
use mete_client::quota::{Change, file as roles_file, warnings};
use mete_common::suggest::did_you_mean;
use mete_common::text_file::{DeTable, Mistakes, Parser, Value, in_order, named, plain};
use mete_common::values;
use mete_model::quota::Charge;
use mete_model::{ClaimId, RolePath, Span};
use mete_proto::convert::write_role_change;

use super::expectation::Expectation;
use super::{DEFAULT_START, Moment, Scenario, ScenarioAction};

/// The only supported schema.
const SCHEMA: &str = "mete.scenario/v1";

/// The maximum length of a scenario.
const MAX_DURATION: Span = Span::days(7);

/// How long a scenario runs after its last step if `until` is not set.
const DEFAULT_SETTLE_TIME: Span = Span::minutes(2);

/// Keys of the top level and of a `[[then]]` step.
const MOMENT: [&str; 18] = [
    "schema", "about", "start", "until", "then", "at", "nodes", "roles", "root", "calendar",
    "claims", "finish", "withdraw", "stop", "lose", "return", "remove", "expect",
];

/// A parsed scenario file.
#[derive(Debug, Default)]
pub struct File {
    /// The description.
    pub about: String,
    /// The cluster and its history.
    pub scenario: Scenario,
    /// What must hold after each moment.
    pub wanted: Vec<Vec<Expectation>>,
}

/// Reads a file.
///
/// # Errors
/// All errors, each with its line and column.
pub fn read(text: &str) -> Result<File, Vec<String>> {
    let mut reader = Reader::of(text);
    let document = reader.mistakes.document();
    reader.whole(&document);
    reader.mistakes.into_result(reader.file)
}

/// Warnings about the roles' amounts, given the kinds that the scenario has at any time.
#[must_use]
pub fn suspect_amounts(scenario: &Scenario) -> Vec<String> {
    let (mut known, mut changes) = (warnings::Kinds::new(), Vec::new());
    for action in scenario.moments.iter().flat_map(|moment| &moment.actions) {
        if let ScenarioAction::Join { inventory, .. } = action {
            let total = Charge::of(&inventory.total);
            known.extend(total.iter().map(|(kind, _)| kind.to_string()));
        } else if let ScenarioAction::Roles { roles, root, .. } = action {
            known.extend(root.counted.keys().map(ToString::to_string));
            changes.extend(
                roles
                    .iter()
                    .map(|(path, patch)| write_role_change(path, patch.as_ref())),
            );
        }
    }
    warnings::of_changes(&changes, Some(&known))
}

/// A parser that collects errors and continues.
struct Reader<'a> {
    mistakes: Mistakes<'a>,
    file: File,
    until: Option<(usize, Span)>,
    /// The roles that exist at the current step.
    roles: BTreeSet<RolePath>,
    /// The node names of each group.
    nodes: BTreeMap<String, Vec<String>>,
    claims: BTreeSet<ClaimId>,
    /// Of all nodes so far.
    totals: node::Totals,
}

impl<'a> Reader<'a> {
    fn of(text: &'a str) -> Self {
        Self {
            mistakes: Mistakes::new(text),
            file: File::default(),
            until: None,
            roles: BTreeSet::new(),
            nodes: BTreeMap::new(),
            claims: BTreeSet::new(),
            totals: node::Totals::default(),
        }
    }
}

impl<'a> Parser<'a> for Reader<'a> {
    fn mistakes(&mut self) -> &mut Mistakes<'a> {
        &mut self.mistakes
    }
}

impl Reader<'_> {
    fn whole(&mut self, document: &DeTable<'_>) {
        self.moment(document, true);
        for (key, value) in document {
            if key.get_ref() == "then" {
                let Some(moments) = value.get_ref().as_array() else {
                    self.reject(value, "'then' must be a list of steps: [[then]]");
                    continue;
                };
                for moment in moments {
                    match moment.get_ref().as_table() {
                        Some(table) => self.moment(table, false),
                        None => self.reject(moment, "each step must be a table: [[then]]"),
                    }
                }
            }
        }
        let last = self.file.scenario.moments.last();
        let last = last.map_or(Span::ZERO, |moment| moment.at);
        let until = match self.until {
            Some((at, until)) if until < last => {
                let fault = format!("until is {until}, but the last step is at {last}");
                self.mistakes.record(at, fault);
                until
            }
            Some((_, until)) => until,
            None => Span(last.0.saturating_add(DEFAULT_SETTLE_TIME.0)),
        };
        self.file.scenario.until = until;
    }

    fn moment(&mut self, table: &DeTable<'_>, is_first: bool) {
        let mut at = Span::ZERO;
        let mut actions = StepActions::default();
        let mut wanted = Vec::new();
        let mut has_time = is_first;
        // Nodes and roles first, since a claim may precede the role that it names.
        self.keys(table, &[], |reader, key, value| {
            match key {
                "nodes" => node::read_all(reader, value, &mut actions.nodes)?,
                "roles" => reader.roles(value, &mut actions.roles)?,
                _ => {}
            }
            Ok(true)
        });
        self.keys(table, &MOMENT, |reader, key, value| {
            match (key, is_first) {
                ("nodes" | "roles", _) | ("then", true) => {}
                ("schema", true) => schema(value)?,
                ("about", true) => reader.file.about = plain(value.get_ref())?,
                ("until", true) => reader.until = Some((value.span().start, time(value)?)),
                ("start", true) => reader.file.scenario.start = Some(date(value)?),
                ("calendar", _) => {
                    roles_file::calendar(&mut reader.mistakes, value, &mut actions.roles)?
                }
                ("at", false) => {
                    has_time = true;
                    at = time(value)?;
                    reader.in_time(at)?;
                }
                ("root", _) => roles_file::root(value, &mut actions.roles)?,
                ("claims", _) => claims::read_all(reader, value, &mut actions.claims)?,
                ("finish", _) => reader.finish(value, &mut actions.others)?,
                ("withdraw", _) => {
                    let claims = reader.known_claims(value)?;
                    actions
                        .others
                        .extend(claims.into_iter().map(ScenarioAction::Withdraw));
                }
                ("stop", _) => {
                    let claims = reader.known_claims(value)?;
                    actions
                        .others
                        .extend(claims.into_iter().map(ScenarioAction::Stop));
                }
                ("lose", _) => actions.for_nodes(reader.known_nodes(value)?, ScenarioAction::Lose),
                ("return", _) => {
                    actions.for_nodes(reader.known_nodes(value)?, ScenarioAction::Return)
                }
                ("remove", _) => {
                    actions.for_nodes(reader.known_nodes(value)?, ScenarioAction::Remove)
                }
                ("expect", _) => expectations::read_all(reader, value, &mut wanted)?,
                _ => return Ok(false),
            }
            Ok(true)
        });
        if !has_time && let Some((_, first)) = in_order(table).first() {
            self.reject(
                first,
                "this step has no time; add one, such as at = \"10s\"",
            );
        }
        let clock = Clock::utc(self.file.scenario.start.unwrap_or(DEFAULT_START).after(at));
        let actions = actions.in_order(&clock).unwrap_or_else(|fault| {
            self.mistakes
                .record(table.get("calendar").map_or(0, |it| it.span().start), fault);
            Vec::new()
        });
        self.file.scenario.moments.push(Moment { at, actions });
        self.file.wanted.push(wanted);
    }

    fn in_time(&self, at: Span) -> Result<(), String> {
        let before = self.file.scenario.moments.last().map(|moment| moment.at);
        let before = before.filter(|before| at < *before);
        before.map_or(Ok(()), |before| {
            Err(format!(
                "{at} is before the previous step at {before}; put the steps in order"
            ))
        })
    }

    fn roles(&mut self, value: &Value<'_>, change: &mut Change) -> Result<(), String> {
        roles_file::roles(&mut self.mistakes, value, change)?;
        for (path, role) in &change.roles {
            if role.is_some() {
                self.roles.insert(path.clone());
            } else {
                self.roles.remove(path);
            }
        }
        Ok(())
    }

    fn finish(
        &mut self,
        value: &Value<'_>,
        actions: &mut Vec<ScenarioAction>,
    ) -> Result<(), String> {
        let table = named(value, "finish")?;
        for (name, value) in in_order(table) {
            let claim = self.known_claim(name)?;
            let tasks = values::some(&plain(value.get_ref())?)?;
            actions.push(ScenarioAction::Finish(claim, tasks));
        }
        Ok(())
    }

    /// Registers a group of nodes.
    fn new_nodes(&mut self, name: &str, nodes: Vec<String>) -> Result<(), String> {
        if self.nodes.contains_key(name) {
            return Err(format!("nodes named '{name}' already exist"));
        }
        self.nodes.insert(name.to_owned(), nodes);
        Ok(())
    }

    /// Registers a claim.
    fn new_claim(&mut self, claim: &ClaimId) {
        self.claims.insert(claim.clone());
    }

    /// Resolves a claim that was defined earlier.
    fn known_claim(&self, name: &str) -> Result<ClaimId, String> {
        let claim = ClaimId::new(name).map_err(|bad| bad.to_string())?;
        if self.claims.contains(&claim) {
            return Ok(claim);
        }
        let known = self.claims.iter().map(ClaimId::as_str);
        Err(unknown("claim", name, &known.collect::<Vec<_>>()))
    }

    /// Resolves a role that the file defines.
    fn known_role(&self, name: &str) -> Result<RolePath, String> {
        let role = RolePath::new(name).map_err(|bad| bad.to_string())?;
        if self.roles.contains(&role) {
            return Ok(role);
        }
        let known = self.roles.iter().map(RolePath::as_str);
        Err(unknown("role", name, &known.collect::<Vec<_>>()))
    }

    fn known_claims(&self, value: &Value<'_>) -> Result<Vec<ClaimId>, String> {
        let names = names(value)?.into_iter();
        names.map(|name| self.known_claim(&name)).collect()
    }

    /// Resolves node names and group names.
    fn known_nodes(&self, value: &Value<'_>) -> Result<Vec<String>, String> {
        let mut nodes = Vec::new();
        for name in names(value)? {
            if let Some(all) = self.nodes.get(&name) {
                nodes.extend(all.iter().cloned());
            } else if self.nodes.values().flatten().any(|node| *node == name) {
                nodes.push(name);
            } else {
                let known: Vec<&str> = self.nodes.keys().map(String::as_str).collect();
                return Err(unknown("node", &name, &known));
            }
        }
        Ok(nodes)
    }
}

/// A step's actions, by kind.
#[derive(Debug, Default)]
struct StepActions {
    nodes: Vec<ScenarioAction>,
    roles: Change,
    others: Vec<ScenarioAction>,
    claims: Vec<ScenarioAction>,
}

impl StepActions {
    fn for_nodes(&mut self, nodes: Vec<String>, what: fn(String) -> ScenarioAction) {
        self.others.extend(nodes.into_iter().map(what));
    }

    /// Nodes come first, since guarantees depend on their capacity. Claims come last, so that they
    /// see the step's other changes.
    fn in_order(self, clock: &Clock) -> Result<Vec<ScenarioAction>, String> {
        let mut actions = self.nodes;
        if self.roles != Change::default() {
            actions.push(ScenarioAction::change(self.roles, clock)?);
        }
        actions.extend(self.others);
        actions.extend(self.claims);
        Ok(actions)
    }
}

fn schema(value: &Value<'_>) -> Result<(), String> {
    match plain(value.get_ref())? {
        text if text == SCHEMA => Ok(()),
        text => Err(format!("unknown schema '{text}'; expected \"{SCHEMA}\"")),
    }
}

/// One text, or a list of them.
fn texts(value: &Value<'_>) -> Result<Vec<String>, String> {
    if value.get_ref().is_array() {
        return names(value);
    }
    Ok(vec![plain(value.get_ref())?])
}

/// A date and time, in UTC unless it has an offset.
fn date(value: &Value<'_>) -> Result<mete_model::Timestamp, String> {
    let value = value.get_ref();
    let text = value
        .as_datetime()
        .map_or_else(|| plain(value), |it| Ok(it.to_string()))?;
    calendar::moment(&text, &Default::default(), DEFAULT_START, None)
}

/// A length of time.
fn time(value: &Value<'_>) -> Result<Span, String> {
    let span: Span = plain(value.get_ref())?
        .parse()
        .map_err(|bad| format!("{bad}"))?;
    if span > MAX_DURATION {
        return Err(format!("{span} exceeds the maximum of {MAX_DURATION}"));
    }
    Ok(span)
}

fn names(value: &Value<'_>) -> Result<Vec<String>, String> {
    let form = || "expected a list of names, such as [\"first\"]".to_owned();
    let list = value.get_ref().as_array().ok_or_else(form)?;
    let names = list.iter().map(|name| plain(name.get_ref()));
    names.collect()
}

/// The error for an unknown name, with suggestions.
fn unknown(what: &str, name: &str, known: &[&str]) -> String {
    if known.is_empty() {
        return format!("there is no {what} '{name}'; none is defined before this point");
    }
    let near = did_you_mean(name, known);
    let some: Vec<&str> = known.iter().copied().take(10).collect();
    format!(
        "there is no {what} '{name}'{near} (there are {})",
        some.join(", ")
    )
}
