//! Parses a scenario's `[claims.NAME]` tables: each claim and the behaviour of its tasks.

use std::collections::BTreeMap;
use std::str::FromStr;

use mete_common::text_file::{DeTable, Parser, Value, boolean, in_order, named, plain};
use mete_common::values::{self, DeviceCount};
use mete_model::device::ClassPath;
use mete_model::text::BadText;
use mete_model::{
    Claim, ClaimId, ClaimTerms, Counts, DeviceWant, PreemptionCost, RolePath, Shape, Span,
};
use mete_proto::convert::text::read_name;
use mete_proto::convert::{At, whole};

use super::node::devices;
use super::{Reader, texts, time};
use crate::scenario::{ScenarioAction, Work};

const KEYS: [&str; 25] = [
    "role",
    "count",
    "cpus",
    "pinned",
    "memory",
    "disk",
    "gpus",
    "devices",
    "licences",
    "priority",
    "min",
    "band",
    "no_reclaim",
    "reserve_after",
    "stop_time",
    "expected_runtime",
    "time_limit",
    "runs",
    "stops",
    "hands_back",
    "cost",
    "constraint",
    "tolerate",
    "together",
    "spread",
];

/// Reads `[claims.NAME]` tables.
///
/// # Errors
/// The value is not a table.
pub(super) fn read_all(
    reader: &mut Reader<'_>,
    value: &Value<'_>,
    actions: &mut Vec<ScenarioAction>,
) -> Result<(), String> {
    for (name, value) in in_order(named(value, "claims")?) {
        let id = match ClaimId::new(name) {
            Ok(id) => id,
            Err(bad) => {
                reader.reject(value, bad);
                continue;
            }
        };
        let Some(table) = value.get_ref().as_table() else {
            reader.reject(value, format!("a claim must be a table: [claims.{name}]"));
            continue;
        };
        match read(reader, table, id.clone()) {
            Ok(work) => actions.push(ScenarioAction::Claim(Box::new(work))),
            Err(fault) => reader.reject(value, format!("claim '{name}' {fault}")),
        }
        reader.new_claim(&id);
    }
    Ok(())
}

/// The fields of a claim as parsed, before validation.
#[derive(Debug, Default)]
struct ClaimFields {
    role: Option<RolePath>,
    count: Option<u32>,
    shape: Shape,
    pinned: bool,
    devices: Vec<DeviceCount>,
    priority: i32,
    terms: ClaimTerms,
    expected_runtime: Option<Span>,
    time_limit: Option<Span>,
    runs: Span,
    stops: Span,
    hands_back: Option<Span>,
    cost: Option<PreemptionCost>,
}

fn read(reader: &mut Reader<'_>, table: &DeTable<'_>, id: ClaimId) -> Result<Work, String> {
    let mut fields = ClaimFields::default();
    let mut has_role = false;
    reader.keys(table, &KEYS, |reader, key, value| {
        let text = || plain(value.get_ref());
        match key {
            "role" => {
                has_role = true;
                fields.role = Some(reader.known_role(&text()?)?);
            }
            "count" => fields.count = Some(values::some(&text()?)?),
            "cpus" => fields.shape.cpu = values::some_cpus(&text()?)?,
            "pinned" => fields.pinned = boolean(value)?,
            "memory" => fields.shape.memory = values::bytes(&text()?)?,
            "disk" => fields.shape.disk = values::bytes(&text()?)?,
            "gpus" => fields.devices.push(values::gpus(&text()?)?),
            "devices" => fields.devices.extend(devices(value)?),
            "licences" => fields.shape.counted = licences(value)?,
            "priority" => fields.priority = priority(value)?,
            "min" => fields.terms.min = values::some(&text()?)?,
            "band" => fields.terms.band = values::band(&text()?)?,
            "no_reclaim" => fields.terms.no_reclaim = boolean(value)?,
            "reserve_after" => fields.terms.reserve_after = Some(time(value)?),
            "stop_time" => fields.terms.stop_time = Some(time(value)?),
            "expected_runtime" => fields.expected_runtime = Some(time(value)?),
            "time_limit" => fields.time_limit = Some(time(value)?),
            "runs" => fields.runs = time(value)?,
            "stops" => fields.stops = time(value)?,
            "hands_back" => fields.hands_back = Some(time(value)?),
            "cost" => fields.cost = Some(cost(reader, value)?),
            "constraint" => {
                for test in texts(value)? {
                    let added = fields.terms.constraints.add(&test);
                    added.map_err(|bad| bad.to_string())?;
                }
            }
            "tolerate" => fields.terms.constraints.tolerates = parse_all(value)?,
            "together" => fields.terms.constraints.together = parse_all(value)?,
            "spread" => fields.terms.constraints.spread = Some(parse(&text()?)?),
            _ => return Ok(false),
        }
        Ok(true)
    });
    if !has_role {
        return Err("has no role; set 'role' to the role that pays for its tasks".to_owned());
    }
    fields.work(id)
}

fn parse<T: FromStr<Err = BadText>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|bad: BadText| bad.to_string())
}

fn parse_all<T: FromStr<Err = BadText>>(value: &Value<'_>) -> Result<Vec<T>, String> {
    texts(value)?.iter().map(|text| parse(text)).collect()
}

fn priority(value: &Value<'_>) -> Result<i32, String> {
    let number = plain(value.get_ref())?.parse::<i32>();
    number.map_err(|_| "expected a whole number".to_owned())
}

/// `{ protected = true, priority = 3, group = "g", keeps_work = true }`.
fn cost(reader: &mut Reader<'_>, value: &Value<'_>) -> Result<PreemptionCost, String> {
    let table = value.get_ref().as_table();
    let table = table.ok_or("expected a table, such as { protected = true }")?;
    let mut cost = PreemptionCost::default();
    let keys = [
        "protected",
        "priority",
        "group",
        "keeps_work",
        "checkpoint",
        "suspendable",
    ];
    reader.keys(table, &keys, |_, key, value| {
        match key {
            "protected" => cost.protected = boolean(value)?,
            "priority" => cost.priority = priority(value)?,
            "group" => {
                let (name, max_len) = (plain(value.get_ref())?, PreemptionCost::MAX_GROUP_LEN);
                let name = whole(|faults| read_name(name, max_len, At::root("name"), faults));
                cost.group = Some(name.map_err(|faults| faults.to_string())?);
            }
            "keeps_work" => cost.keeps_work = boolean(value)?,
            "suspendable" => cost.suspendable = boolean(value)?,
            "checkpoint" => {
                cost = cost
                    .clone()
                    .checkpoint(Some(plain(value.get_ref())?.parse()?))
            }
            _ => return Ok(false),
        }
        Ok(true)
    });
    Ok(cost)
}

/// `{ matlab = 2 }`.
fn licences(value: &Value<'_>) -> Result<Counts, String> {
    let table = value.get_ref().as_table();
    let table = table.ok_or("expected a table, such as { matlab = 2 }")?;
    let licences = table.iter().map(|(name, count)| {
        let count = plain(count.get_ref())?;
        values::licence(&format!("{}={count}", name.get_ref()))
    });
    licences.collect()
}

impl ClaimFields {
    fn work(mut self, id: ClaimId) -> Result<Work, String> {
        if self.pinned {
            let cpu = self.shape.cpu.0;
            if cpu == 0 || !cpu.is_multiple_of(1000) {
                return Err(
                    "is pinned, so it needs a whole number of CPUs, such as cpus = 2".to_owned(),
                );
            }
            self.shape.cores = u32::try_from(cpu / 1000).unwrap_or(u32::MAX);
            self.shape.cpu = mete_model::MilliCpu(0);
        }
        for device in &self.devices {
            let (count, milli) = device.count_and_milli();
            let class = ClassPath::new(&device.class)
                .map_err(|bad| format!("has an invalid device class: {bad}"))?;
            self.shape.devices.push(DeviceWant {
                class,
                count,
                milli,
            });
        }
        self.shape.devices.sort();
        if self.shape.is_zero() {
            return Err("asks for nothing: give cpus, memory or gpus".to_owned());
        }
        // An invalid role has already been reported, so this placeholder is never used.
        let role = self.role.or_else(|| RolePath::new("unknown").ok());
        let claim = Claim {
            id,
            role: role.ok_or("has no role")?,
            shape: self.shape,
            count: self.count.unwrap_or(1),
            priority: self.priority,
            labels: BTreeMap::new(),
            expected_runtime: self.expected_runtime,
            terms: self.terms.into(),
        };
        Ok(Work {
            claim,
            runs: self.runs,
            time_limit: self.time_limit,
            stops: self.stops,
            hands_back: self.hands_back,
            cost: self.cost,
        })
    }
}
