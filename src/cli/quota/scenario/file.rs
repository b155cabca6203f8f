//! Parser for scenario files and role files in TOML. It reports every error with its line and
//! column.
//!
//! The top level of a scenario describes the initial cluster, and each `[[then]]` a later step.
//! Amounts, times and role properties use the command line's syntax and parsers.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::{AmountsPatch, Kind};
use mete_model::{ClaimId, RolePath, Span};
use mete_simulator::scenario::expectation::Expectation;
use mete_simulator::scenario::{Moment, Scenario, ScenarioAction};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::{claims, expectations, node};
use crate::cli::quota::change::{Change, RoleChange, Setting};
use crate::text_file::{Mistakes, plain};
use crate::values::{self, QuotaValue};

/// The only schema there is.
const SCHEMA: &str = "mete.scenario/v1";

/// The maximum length of a scenario.
const MAX_DURATION: Span = Span::days(7);

/// How long a scenario runs after its last step if `until` is not set.
const DEFAULT_SETTLE_TIME: Span = Span::minutes(2);

/// Keys of the top level and of a `[[then]]` step.
const MOMENT: [&str; 16] = [
    "schema", "about", "until", "then", "at", "nodes", "roles", "root", "claims", "finish",
    "withdraw", "stop", "lose", "return", "remove", "expect",
];

const ROLE: [&str; 16] = [
    "guarantee",
    "reserve",
    "limit",
    "weight",
    "tier",
    "grace",
    "min_runtime",
    "reclaim",
    "max_band",
    "strict_owner",
    "insist",
    "movable",
    "limit_delay",
    "starve_after",
    "reserve_depth",
    "remove",
];

/// A value with its place in the file.
pub(super) type Value<'a> = Spanned<DeValue<'a>>;

/// A parsed scenario file.
#[derive(Debug, Default)]
pub(super) struct File {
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
pub(super) fn read(text: &str) -> Result<File, Vec<String>> {
    let mut reader = Reader::of(text);
    let document = reader.mistakes.document();
    reader.whole(&document);
    let wrong = reader.mistakes.all_with_columns();
    if wrong.is_empty() {
        Ok(reader.file)
    } else {
        Err(wrong)
    }
}

/// Reads a file that has roles and nothing else.
///
/// # Errors
/// As [`read`].
pub(super) fn read_tree(text: &str) -> Result<Change, Vec<String>> {
    let mut reader = Reader::of(text);
    let document = reader.mistakes.document();
    let mut tree = Change::default();
    reader.keys(
        &document,
        &["about", "roles", "root"],
        |reader, key, value| {
            match key {
                "about" => reader.file.about = plain(value.get_ref())?,
                "roles" => reader.roles(value, &mut tree)?,
                "root" => root(value, &mut tree)?,
                _ => return Ok(false),
            }
            Ok(true)
        },
    );
    let wrong = reader.mistakes.all_with_columns();
    if wrong.is_empty() {
        Ok(tree)
    } else {
        Err(wrong)
    }
}

/// A parser that collects errors and continues.
pub(super) struct Reader<'a> {
    pub(super) mistakes: Mistakes<'a>,
    file: File,
    until: Option<(usize, Span)>,
    /// Names that were met, in the order of time.
    roles: BTreeSet<RolePath>,
    /// By the name in the file: the names of the nodes.
    nodes: BTreeMap<String, Vec<String>>,
    claims: BTreeSet<ClaimId>,
    /// Of all nodes so far.
    pub(super) totals: node::Totals,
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

impl Reader<'_> {
    fn whole(&mut self, document: &DeTable<'_>) {
        self.moment(document, true);
        for (key, value) in document {
            if key.get_ref() == "then" {
                let Some(moments) = value.get_ref().as_array() else {
                    self.say(value, "then must be a list of steps: [[then]]");
                    continue;
                };
                for moment in moments {
                    match moment.get_ref().as_table() {
                        Some(table) => self.moment(table, false),
                        None => self.say(moment, "each step must be a table: [[then]]"),
                    }
                }
            }
        }
        let last = self.file.scenario.moments.last();
        let last = last.map_or(Span::ZERO, |moment| moment.at);
        let until = match self.until {
            Some((at, until)) if until < last => {
                let fault = format!("until is {until}, but the last step is at {last}");
                self.mistakes.say(at, fault);
                until
            }
            Some((_, until)) => until,
            None => Span(last.0.saturating_add(DEFAULT_SETTLE_TIME.0)),
        };
        self.file.scenario.until = until;
    }

    pub(super) fn say(&mut self, value: &Value<'_>, what: impl std::fmt::Display) {
        self.mistakes.say(value.span().start, what);
    }

    /// Calls `take` for each key of a table, in file order. `take` returns false for an unknown
    /// key.
    pub(super) fn keys(
        &mut self,
        table: &DeTable<'_>,
        known: &[&str],
        mut take: impl FnMut(&mut Self, &str, &Value<'_>) -> Result<bool, String>,
    ) {
        let mut all: Vec<_> = table.iter().collect();
        all.sort_by_key(|(key, _)| key.span().start);
        for (key, value) in all {
            let (at, key) = (key.span().start, key.get_ref().as_ref());
            match take(self, key, value) {
                Ok(true) => {}
                Ok(false) => self.mistakes.unknown(at, key, known),
                Err(fault) => self.say(value, format!("{key}: {fault}")),
            }
        }
    }

    fn moment(&mut self, table: &DeTable<'_>, is_first: bool) {
        let mut at = Span::ZERO;
        let mut deeds = StepActions::default();
        let mut wanted = Vec::new();
        let mut has_time = is_first;
        // Nodes and roles first, since a claim may precede the role that it names.
        self.keys(table, &[], |reader, key, value| {
            match key {
                "nodes" => node::read_all(reader, value, &mut deeds.nodes)?,
                "roles" => reader.roles(value, &mut deeds.roles)?,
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
                ("at", false) => {
                    has_time = true;
                    at = time(value)?;
                    reader.in_time(at)?;
                }
                ("root", _) => root(value, &mut deeds.roles)?,
                ("claims", _) => claims::read_all(reader, value, &mut deeds.claims)?,
                ("finish", _) => reader.finish(value, &mut deeds.others)?,
                ("withdraw", _) => {
                    let claims = reader.known_claims(value)?;
                    deeds
                        .others
                        .extend(claims.into_iter().map(ScenarioAction::Withdraw));
                }
                ("stop", _) => {
                    let claims = reader.known_claims(value)?;
                    deeds
                        .others
                        .extend(claims.into_iter().map(ScenarioAction::Stop));
                }
                ("lose", _) => deeds.befalls(reader.known_nodes(value)?, ScenarioAction::Lose),
                ("return", _) => deeds.befalls(reader.known_nodes(value)?, ScenarioAction::Return),
                ("remove", _) => deeds.befalls(reader.known_nodes(value)?, ScenarioAction::Remove),
                ("expect", _) => expectations::read_all(reader, value, &mut wanted)?,
                _ => return Ok(false),
            }
            Ok(true)
        });
        if !has_time && let Some((_, first)) = in_order(table).first() {
            self.say(
                first,
                "this step has no time; add one, such as at = \"10s\"",
            );
        }
        let deeds = deeds.in_order();
        self.file.scenario.moments.push(Moment { at, deeds });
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
        for (name, value) in in_order(named(value, "roles")?) {
            let path = match RolePath::new(name) {
                Ok(path) => path,
                Err(bad) => {
                    self.say(value, bad);
                    continue;
                }
            };
            let Some(table) = value.get_ref().as_table() else {
                self.say(value, format!("a role must be a table: [roles.{name}]"));
                continue;
            };
            let patch = self.role(table);
            if patch.is_some() {
                self.roles.insert(path.clone());
            } else {
                self.roles.remove(&path);
            }
            change.roles.insert(path, patch);
        }
        Ok(())
    }

    /// `None` = the role is removed.
    fn role(&mut self, table: &DeTable<'_>) -> Option<RoleChange> {
        let mut role = RoleChange::default();
        let mut removed = false;
        self.keys(table, &ROLE, |_, key, value| {
            let text = || plain(value.get_ref());
            // The master bounds these times, not the length of a scenario.
            let time = || text()?.parse::<Span>().map_err(|bad| bad.to_string());
            let patch = &mut role.patch;
            let number = || {
                text()?
                    .parse()
                    .map_err(|_| "expected a whole number".to_owned())
            };
            match key {
                "guarantee" => entries(value, Setting::Guarantee, &mut role)?,
                "reserve" => entries(value, Setting::Reserve, &mut role)?,
                "limit" => entries(value, Setting::Limit, &mut role)?,
                "weight" => patch.weight_milli = Some(values::weight(&text()?)?),
                "tier" => {
                    let tier = text()?.parse();
                    patch.tier = Some(tier.map_err(|_| "expected a whole number")?);
                }
                "grace" => patch.grace = Some(time()?),
                "min_runtime" => patch.min_runtime = Some(time()?),
                "reclaim" => patch.reclaim = Some(values::reclaim_policy(&text()?)?),
                "max_band" => patch.max_band = Some(values::band(&text()?)?),
                "strict_owner" => patch.strict_owner = Some(yes(value)?),
                "insist" => role.extras.insist = Some(values::insist(&text()?)?),
                "movable" => patch.movable = Some(yes(value)?),
                "limit_delay" => patch.limit_delay = Some(time()?),
                "starve_after" => patch.starve_after = Some(time()?),
                "reserve_depth" => patch.reserve_depth = Some(number()?),
                "remove" => removed = yes(value)?,
                _ => return Ok(false),
            }
            Ok(true)
        });
        (!removed).then_some(role)
    }

    fn finish(&mut self, value: &Value<'_>, deeds: &mut Vec<ScenarioAction>) -> Result<(), String> {
        let table = named(value, "finish")?;
        for (name, value) in in_order(table) {
            let claim = self.known_claim(name)?;
            let tasks = values::some(&plain(value.get_ref())?)?;
            deeds.push(ScenarioAction::Finish(claim, tasks));
        }
        Ok(())
    }

    /// Registers a group of nodes.
    pub(super) fn new_nodes(&mut self, name: &str, nodes: Vec<String>) -> Result<(), String> {
        if self.nodes.contains_key(name) {
            return Err(format!("nodes named '{name}' already exist"));
        }
        self.nodes.insert(name.to_owned(), nodes);
        Ok(())
    }

    /// Notes a claim.
    pub(super) fn new_claim(&mut self, claim: &ClaimId) {
        self.claims.insert(claim.clone());
    }

    /// Resolves a claim that was defined earlier.
    pub(super) fn known_claim(&self, name: &str) -> Result<ClaimId, String> {
        let claim = ClaimId::new(name).map_err(|bad| bad.to_string())?;
        if self.claims.contains(&claim) {
            return Ok(claim);
        }
        let known = self.claims.iter().map(ClaimId::as_str);
        Err(unknown("claim", name, &known.collect::<Vec<_>>()))
    }

    /// Resolves a role that the file defines.
    pub(super) fn known_role(&self, name: &str) -> Result<RolePath, String> {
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

/// What a moment does, by kind.
#[derive(Debug, Default)]
struct StepActions {
    nodes: Vec<ScenarioAction>,
    roles: Change,
    others: Vec<ScenarioAction>,
    claims: Vec<ScenarioAction>,
}

impl StepActions {
    fn befalls(&mut self, nodes: Vec<String>, what: fn(String) -> ScenarioAction) {
        self.others.extend(nodes.into_iter().map(what));
    }

    /// Nodes come first, since guarantees depend on their capacity. Claims come last, so that they
    /// see the step's other changes.
    fn in_order(self) -> Vec<ScenarioAction> {
        let mut deeds = self.nodes;
        if self.roles != Change::default() {
            let (roles, root, extras) = self.roles.into_parts(&BTreeMap::new());
            deeds.push(ScenarioAction::RolesWithExtras {
                roles,
                root,
                extras,
            });
        }
        deeds.extend(self.others);
        deeds.extend(self.claims);
        deeds
    }
}

/// A table's entries in file order.
pub(super) fn in_order<'a, 'b>(table: &'a DeTable<'b>) -> Vec<(&'a str, &'a Value<'b>)> {
    let mut all: Vec<_> = table.iter().collect();
    all.sort_by_key(|(key, _)| key.span().start);
    let all = all.into_iter();
    all.map(|(key, value)| (key.get_ref().as_ref(), value))
        .collect()
}

/// A table of things with names.
pub(super) fn named<'a, 'b>(value: &'a Value<'b>, what: &str) -> Result<&'a DeTable<'b>, String> {
    let table = value.get_ref().as_table();
    table.ok_or_else(|| format!("expected a table: [{what}.NAME]"))
}

fn schema(value: &Value<'_>) -> Result<(), String> {
    match plain(value.get_ref())? {
        text if text == SCHEMA => Ok(()),
        text => Err(format!("unknown schema '{text}'; expected \"{SCHEMA}\"")),
    }
}

fn root(value: &Value<'_>, change: &mut Change) -> Result<(), String> {
    let form = "expected keys such as overcommit = true, insist = true or count = { licence = 10 }";
    let root = &mut change.root;
    for (key, value) in value.get_ref().as_table().ok_or(form)? {
        match key.get_ref().as_ref() {
            "overcommit" => root.overcommit = Some(yes(value)?),
            "insist" => change.root_insist = Some(values::insist(&plain(value.get_ref())?)?),
            "count" => {
                let counts = value.get_ref().as_table().ok_or(form)?;
                for (name, value) in counts {
                    let text = format!("{}={}", name.get_ref(), plain(value.get_ref())?);
                    let (kind, amount) = values::counted(&text)?;
                    root.counted.insert(kind, amount);
                }
            }
            _ => return Err(form.to_owned()),
        }
    }
    Ok(())
}

/// Reads each `KIND = AMOUNT` of a table such as `{ cpu = 8, mem = "16GiB" }`.
fn each_amount<T>(
    value: &Value<'_>,
    read: fn(&str) -> Result<T, String>,
) -> Result<Vec<T>, String> {
    let form = "expected a table of amounts, such as { cpu = 8, mem = \"16GiB\", gpu = 2 }";
    let table = value.get_ref().as_table().ok_or(form)?;
    let amounts = table.iter().map(|(kind, value)| {
        let text = format!("{}={}", kind.get_ref(), plain(value.get_ref())?);
        read(&text).map_err(|fault| format!("{text} is not a valid amount: {fault}"))
    });
    amounts.collect()
}

/// A table of amounts without percentages.
pub(super) fn amounts(value: &Value<'_>) -> Result<AmountsPatch, String> {
    let amounts = each_amount(value, values::quota_amount)?;
    Ok(amounts.into_iter().collect())
}

/// A guarantee, reserve or limit.
fn entries(value: &Value<'_>, setting: Setting, role: &mut RoleChange) -> Result<(), String> {
    let mut seen: BTreeMap<Kind, QuotaValue> = BTreeMap::new();
    for entry in each_amount(value, values::quota_entry)? {
        if entry.value != QuotaValue::Unset
            && *seen.entry(entry.kind.clone()).or_insert(entry.value) != entry.value
        {
            return Err(format!(
                "two spellings of {} have different amounts",
                entry.kind
            ));
        }
        role.set(setting, entry);
    }
    Ok(())
}

/// One text, or a list of them.
pub(super) fn texts(value: &Value<'_>) -> Result<Vec<String>, String> {
    if value.get_ref().is_array() {
        return names(value);
    }
    Ok(vec![plain(value.get_ref())?])
}

/// A length of time.
pub(super) fn time(value: &Value<'_>) -> Result<Span, String> {
    let span: Span = plain(value.get_ref())?
        .parse()
        .map_err(|bad| format!("{bad}"))?;
    if span > MAX_DURATION {
        return Err(format!("{span} exceeds the maximum of {MAX_DURATION}"));
    }
    Ok(span)
}

/// A boolean.
pub(super) fn yes(value: &Value<'_>) -> Result<bool, String> {
    let is = value.get_ref().as_bool();
    is.ok_or_else(|| "expected true or false".to_owned())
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
    let near = crate::output::nearest(name, known);
    let near = near.map_or_else(String::new, |near| format!("; did you mean '{near}'?"));
    let some: Vec<&str> = known.iter().copied().take(10).collect();
    format!(
        "there is no {what} '{name}'{near} (there are {})",
        some.join(", ")
    )
}
