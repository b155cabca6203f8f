//! The documents of `sacctmgr --json`. mete numbers no associations or QOS, so their ids are 0.

use mete_model::policy::Measure::{Jobs, Nodes, Queued};
use mete_model::policy::{Key, Measure, Rules};
use serde_json::Value;

use super::{Line, Listing, priority};
use crate::status::cluster;
use crate::status::json::{EMPTY, TRES, limit, number, object};
use crate::status::rules::{self, tres_unit};

/// The body for a listing's lines, of which an account or a user has one for each association.
pub(super) fn body(listing: &Listing<'_>, lines: &[Line]) -> Value {
    let each = |item: fn(&Line) -> Value| Value::from_iter(lines.iter().map(item));
    let grouped = |is_same: fn(&Line, &Line) -> bool, item: fn(&Line) -> Value| {
        let groups = lines.chunk_by(is_same).filter_map(|group| {
            let (first, shown) = (group.first()?, group.iter());
            let shown = shown.filter(|_| listing.with_associations);
            let coordinator = |name: &String| object! { "name": name.as_str(), "direct": true };
            Some(object! {
                ..item(first),
                "associations": Value::from_iter(shown.map(short_association)),
                "coordinators": Value::from_iter(first.coordinators.iter().map(coordinator)),
            })
        });
        Value::from_iter(groups)
    };
    match listing.entity {
        "account" => object! { "accounts": grouped(|a, b| a.name == b.name, account) },
        "user" => object! { "users": grouped(|a, b| a.user == b.user, user) },
        "qos" => object! { "qos": each(qos) },
        "cluster" => object! { "clusters": each(own_cluster) },
        _ => object! { "associations": each(association) },
    }
}

pub(super) fn resource((id, kind, name): (u32, &str, &str), count: u64) -> Value {
    object! { "type": kind, "name": name, "id": id, "count": count }
}

/// A resource by its name in a list of TRES, such as `gres/gpu`.
fn named_resource(full: &str, count: u64) -> Value {
    let (kind, name) = full.split_once('/').unwrap_or((full, ""));
    let known = TRES.iter().find(|it| (it.1, it.2) == (kind, name));
    resource((known.map_or(0, |it| it.0), kind, name), count)
}

fn resources(rules: &Rules, key: Key) -> Value {
    let limits = rules.limits(key).into_iter().flatten();
    let amounts = limits.filter_map(|(measure, &amount)| match measure {
        Measure::Resource(kind) => {
            let (name, unit) = tres_unit(kind);
            Some(named_resource(&name, amount / unit))
        }
        Nodes => Some(named_resource("node", amount)),
        Jobs | Queued | Measure::Pods | Measure::Billing => None,
    });
    amounts.collect()
}

fn budget(rules: &Rules) -> Value {
    let minutes = rules.time(Key::Budget).map(|it| it.0 / 60_000);
    Value::from_iter(minutes.map(|it| named_resource("billing", it)))
}

fn count(rules: &Rules, key: Key, measure: &Measure) -> Value {
    limit(rules::limit(rules, key, measure))
}

fn max_minutes(rules: &Rules) -> Value {
    limit(rules.time(Key::MaxTime).map(|it| it.0.div_ceil(60_000)))
}

fn short_association(line: &Line) -> Value {
    object! {
        "account": line.name.as_str(), "cluster": cluster::name(), "partition": "",
        "user": line.user.as_str(), "id": 0,
    }
}

fn account(line: &Line) -> Value {
    let text = |key| line.rules.name(key).unwrap_or(&line.name);
    object! {
        "name": line.name.as_str(), "description": text(Key::Description),
        "organization": text(Key::Organization), "flags": EMPTY,
    }
}

fn user(line: &Line) -> Value {
    object! {
        "name": line.user.as_str(), "default.account": line.default_account.as_str(), "default.qos": 0,
        "administrator_level": ["None"], "flags": ["NONE"], "wckeys": EMPTY;
        "" => "default.wckey old_name",
    }
}

fn association(line: &Line) -> Value {
    let rules = &line.rules;
    let own = (!line.user.is_empty()).then(|| format!("0-{}/", line.user));
    let allowed = rules.names(Key::AllowQos).into_iter().flatten();
    object! {
        ..short_association(line),
        "parent_account": line.parent.as_str(), "is_default": line.name == line.default_account,
        "lineage": format!("/{}/{}", line.role, own.unwrap_or_default()),
        "shares_raw": rules.weight(Key::Weight).unwrap_or(1_000).div_ceil(1_000),
        "priority": priority(rules).map_or(limit(None), number),
        "qos": Value::from_iter(allowed.map(String::as_str)),
        "default.qos": rules.name(Key::DefaultQos).unwrap_or(""),
        "max.jobs.per.count": count(rules, Key::Cap, &Jobs),
        "max.jobs.per.submitted": count(rules, Key::Cap, &Queued),
        "max.jobs.per.wall_clock": max_minutes(rules),
        "max.jobs.active": count(rules, Key::CapPerUser, &Jobs),
        "max.jobs.total": count(rules, Key::CapPerUser, &Queued),
        "max.tres.total": resources(rules, Key::Cap),
        "max.tres.group.minutes": budget(rules),
        "max.tres.per.job": resources(rules, Key::MaxJob),
        "max.tres.per.node": resources(rules, Key::MaxPerNode),
        "comment": "";
        EMPTY => "accounting flags max.tres.group.active max.tres.minutes.total max.tres.minutes.per.job",
        limit(None) => "max.jobs.per.accruing max.jobs.accruing max.per.account.wall_clock min.priority_threshold",
    }
}

fn qos(line: &Line) -> Value {
    let rules = &line.rules;
    let overrides = rules.flag(Key::OverridesPartition) == Some(true);
    let flags = ["DENY_LIMIT"].into_iter();
    let flags = flags.chain(overrides.then_some("OVERRIDE_PARTITION_QOS"));
    let mode = match super::preempt_mode(line) {
        "cluster" | "off" => "DISABLED".to_owned(),
        mode => mode.to_uppercase(),
    };
    let factor = f64::from(rules.weight(Key::BillingFactor).unwrap_or(1_000)) / 1e3;
    object! {
        "name": line.name.as_str(), "id": 0, "flags": Value::from_iter(flags),
        "description": rules.name(Key::Description).unwrap_or(&line.name),
        "priority": number(priority(rules)), "usage_factor": number(factor),
        "preempt.mode": [mode], "limits.grace_time": 0,
        "limits.max.active_jobs.count": count(rules, Key::Cap, &Jobs),
        "limits.max.jobs.count": count(rules, Key::Cap, &Queued),
        "limits.max.jobs.active_jobs.per.account": count(rules, Key::CapPerRole, &Jobs),
        "limits.max.jobs.active_jobs.per.user": count(rules, Key::CapPerUser, &Jobs),
        "limits.max.jobs.per.account": count(rules, Key::CapPerRole, &Queued),
        "limits.max.jobs.per.user": count(rules, Key::CapPerUser, &Queued),
        "limits.max.tres.total": resources(rules, Key::Cap),
        "limits.max.tres.minutes.total": budget(rules),
        "limits.max.tres.per.account": resources(rules, Key::CapPerRole),
        "limits.max.tres.per.job": resources(rules, Key::MaxJob),
        "limits.max.tres.per.node": resources(rules, Key::MaxPerNode),
        "limits.max.tres.per.user": resources(rules, Key::CapPerUser),
        "limits.max.wall_clock.per.job": max_minutes(rules),
        "limits.min.tres.per.job": resources(rules, Key::MinJob);
        EMPTY => "preempt.list limits.max.tres.minutes.per.qos limits.max.tres.minutes.per.job \
            limits.max.tres.minutes.per.account limits.max.tres.minutes.per.user",
        limit(None) => "preempt.exempt_time usage_threshold limits.factor limits.min.priority_threshold \
            limits.max.active_jobs.accruing limits.max.wall_clock.per.qos \
            limits.max.accruing.per.account limits.max.accruing.per.user",
    }
}

fn own_cluster(line: &Line) -> Value {
    let root = Line {
        name: "root".to_owned(),
        ..Line::default()
    };
    object! {
        "name": line.name.as_str(), "rpc_version": super::RPC_VERSION,
        "associations.root": short_association(&root), "controller.port": 0;
        "" => "controller.host nodes",
        EMPTY => "flags tres",
    }
}
