//! Renders the allocator's waiting reasons, a code and some numbers, as sentences.

use mete_allocator::{Bound, Short};
use mete_model::{Bytes, Code, MilliCpu};

use crate::leader::offers::reasons::Record;

/// An amount in the units of its kind.
pub(super) fn amount(kind: &str, value: u64) -> String {
    match kind {
        "cpu" => format!("{} cpu", MilliCpu(value)),
        "mem" => format!("{} memory", Bytes(value)),
        "disk" => format!("{} disk", Bytes(value)),
        "cores" => format!("{value} exclusive cores"),
        "ports" if value == 1 => "1 port".to_owned(),
        port if port.starts_with("port/") => {
            format!(
                "{}{}",
                if value == 0 { "no " } else { "" },
                port.replace('/', " ")
            )
        }
        other => {
            let name = other
                .split_once('/')
                .filter(|(of, _)| matches!(*of, "dev" | "count"));
            format!("{value} {}", name.map_or(other, |(_, name)| name))
        }
    }
}

/// Describes a node that lacks the topology for a required alignment.
pub(super) fn unknown_topology(short: &Short) -> Option<String> {
    let level = short.kind.strip_prefix("topology/")?;
    Some(format!("its {level} topology is unknown"))
}

/// `1 task`, `3 tasks`.
pub(super) fn tasks(count: usize) -> String {
    format!("{count} {}", if count == 1 { "task" } else { "tasks" })
}

/// The message of a decision, with its numbers.
#[must_use]
pub(super) fn detail_of(record: &Record) -> String {
    if let Some(excess) = &record.cap {
        return excess.to_string();
    }
    let of_quota = [Code::QuotaLimit, Code::FairWait, Code::QuotaBorrowExhausted];
    let bound = record.bound.as_ref();
    if let Some(bound) = bound.filter(|_| of_quota.contains(&record.reason)) {
        return quota_text(record.reason, bound);
    }
    let behind = record.behind.as_ref().map(|(_, claim)| claim.to_string());
    reason_message(record.reason, record.short.as_ref(), behind.as_deref())
}

/// The message for a shortage of gang members, nodes, topology or counted resources.
fn placement_text(code: Code, short: &Short) -> Option<String> {
    let (want, have) = (short.want, short.have);
    let never = code == Code::Infeasible;
    if let Some((_, name)) = mete_model::calendar::read_label(&short.kind) {
        return Some(if code == Code::Maintenance {
            format!("it would overlap maintenance {name} on the nodes that it needs")
        } else if want > 0 {
            format!("its booking {name} has not begun")
        } else {
            format!("it would be in the way of booking {name}")
        });
    }
    if let Some(unknown) = unknown_topology(short) {
        return Some(format!("cannot be aligned on the closest node: {unknown}"));
    }
    match short.kind.as_str() {
        "switches" => Some(format!(
            "it would span {have} switches, and waits for a placement within {want}"
        )),
        "sets" => Some(format!(
            "{want} sets of its super-gang must start together, but only {have} are declared and fit"
        )),
        "tasks" if code == Code::GangBelowMinimum => Some(format!(
            "{want} tasks must start together to reach its minimum, but it asks for only {have}"
        )),
        "tasks" if code == Code::NoAgents => Some(format!(
            "{want} tasks must start together, but only {have} would fit on the ready nodes"
        )),
        "tasks" if never => Some(format!(
            "{want} tasks must start together, but only {have} would fit on an idle cluster"
        )),
        "tasks" if want < 2 => Some("no node that it may use has room for another task".to_owned()),
        "tasks" => Some(format!(
            "{want} tasks must start together, but only {have} fit in the free capacity"
        )),
        "nodes" if never => Some("no node that it may use is large enough".to_owned()),
        "nodes" => Some("only nodes that it may not use have free capacity".to_owned()),
        port if port.starts_with("port/") => {
            let port = amount(port, 1);
            Some(if never {
                format!(
                    "needs {port}, which no suitable node offers: it is not in the agents' node.ports, or another program listens on it"
                )
            } else {
                format!("needs {port}, which is not free on any node that has room")
            })
        }
        "ports" if !never => Some(format!(
            "one task wants {}; the best node with room has {have} free",
            amount("ports", want)
        )),
        counted if counted.starts_with("count/") => {
            let want = amount(counted, want);
            Some(if never {
                format!("needs {want} at once, and the whole cluster has {have}")
            } else {
                format!("needs {want} at once; {have} are free in the cluster")
            })
        }
        _ => None,
    }
}

/// The message of a claim that the quota holds back.
pub(super) fn quota_text(code: Code, bound: &Bound) -> String {
    let amount = |amount| bound.kind.amount(amount);
    let (used, want, max) = (amount(bound.held), amount(bound.want), amount(bound.most));
    let which = if code == Code::QuotaLimit {
        "its limit"
    } else if code == Code::FairWait {
        "its guarantee"
    } else {
        "its target"
    };
    let role = &bound.role;
    if code == Code::FairWait && bound.held.saturating_add(bound.want) <= bound.most {
        return format!(
            "role '{role}' holds {used} of the {max} that it is entitled to; other roles still \
             use the rest"
        );
    }
    format!("role '{role}' has {used}; {want} more would exceed {which} of {max}")
}

/// The message for a waiting reason.
pub(super) fn reason_message(code: Code, short: Option<&Short>, behind: Option<&str>) -> String {
    let want = short.map(|short| amount(&short.kind, short.want));
    let have = short.map(|short| amount(&short.kind, short.have));
    let numbers = want.zip(have);
    if let Some(short) = short
        && let Some(text) = placement_text(code, short)
    {
        return text;
    }
    if code == Code::Infeasible {
        return numbers.map_or_else(
            || "no node is large enough for one of its tasks, even when empty".to_owned(),
            |(want, have)| {
                format!("one task wants {want}; the closest node has {have} even when empty")
            },
        );
    }
    if code == Code::NoShape {
        return numbers.map_or_else(
            // This includes an owner that finds no victims, for which nothing may be free at all.
            || "no single node has room for a task".to_owned(),
            |(want, have)| {
                format!(
                    "enough is free in total, but not on one node: one task wants {want}, and \
                     the best node has {have}"
                )
            },
        );
    }
    if code == Code::NoCapacity {
        return numbers.map_or_else(
            || "the cluster has too little free capacity".to_owned(),
            |(want, have)| format!("it needs {want} at once; the cluster has {have} free"),
        );
    }
    if code == Code::Order {
        return behind.map_or_else(
            || "another claim is ahead in the queue".to_owned(),
            |behind| format!("the free capacity goes to {behind}, which is ahead in the queue"),
        );
    }
    if code == Code::QuotaLimit {
        return numbers.map_or_else(
            || "it would exceed the limit of its role or of a parent role".to_owned(),
            |(want, have)| format!("one task wants {want}; {have} are left under its role's limit"),
        );
    }
    if code == Code::LumpBlocked {
        return "a strict owner's task holds the room, although it only partly fits that role's guarantee"
            .to_owned();
    }
    fixed_text(code)
}

/// The message of a reason that needs no numbers.
fn fixed_text(code: Code) -> String {
    let fixed_text = [
        (
            Code::Offered,
            "its framework has not answered an open offer yet",
        ),
        (
            Code::FrameworkAway,
            "its framework is disconnected, or the role is suppressed",
        ),
        (
            Code::Declined,
            "its framework declined every offer that fits, and the declines have not expired",
        ),
        (
            Code::NoAgents,
            "no node that could run it is ready, or the devices that it needs are unhealthy",
        ),
        (Code::Maintenance, "it would overlap a maintenance window"),
        (Code::Booking, "it waits for a booking to begin or end"),
        (
            Code::NotDecided,
            "the allocator has not evaluated it yet; the next round is within a second",
        ),
        (Code::NothingWaits, "it has no waiting tasks"),
        (Code::Held, "it is held until its user releases it"),
        (Code::QueueHeld, "the queue is held after a restore"),
        (
            Code::StartsFailing,
            "starts that used to work fail on every node",
        ),
        (Code::BeginTime, "its begin time has not come yet"),
        (
            Code::Dependency,
            "it depends on jobs that have not finished",
        ),
        (
            Code::FairWait,
            "other roles hold its role's fair share, which preemption returns only gradually",
        ),
        (
            Code::QuotaBorrowExhausted,
            "its role has reached its target and cannot borrow more at the moment",
        ),
        (
            Code::Reclaiming,
            "other tasks are being preempted for it: mete ticket list",
        ),
        (
            Code::Earmarked,
            "capacity is earmarked for it and comes with the next offer",
        ),
        (
            Code::Ending,
            "tasks that are about to end will free capacity for it",
        ),
        (Code::Capped, "it would exceed a cap of the site policy"),
        (
            Code::Throttled,
            "it already runs as many tasks as its throttle allows",
        ),
    ];
    fixed_text
        .into_iter()
        .find(|(listed, _)| *listed == code)
        .map_or_else(
            || format!("the last decision was {code}"),
            |(_, text)| text.to_owned(),
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_text_names_role_and_usage() {
        let bound = Bound {
            role: mete_model::RolePath::new("dept/team").expect("a role"),
            kind: mete_model::quota::Kind::Cpu,
            held: 7_500,
            want: 1_000,
            most: 8_000,
        };
        assert_eq!(
            quota_text(Code::QuotaLimit, &bound),
            "role 'dept/team' has 7.5 cpu; 1 cpu more would exceed its limit of 8 cpu"
        );
    }

    #[test]
    fn amounts_have_units() {
        let short = |kind: &str, want, have| Short {
            kind: kind.to_owned(),
            want,
            have,
        };
        let text = reason_message(
            Code::Infeasible,
            Some(&short("mem", 64 << 30, 32 << 30)),
            None,
        );
        assert!(
            text.contains("64 GiB memory") && text.contains("32 GiB"),
            "{text}"
        );
        let text = reason_message(Code::NoCapacity, Some(&short("dev/gpu/a100", 8, 2)), None);
        assert!(
            text.contains("8 gpu/a100") && text.contains("2 gpu/a100"),
            "{text}"
        );
    }
}
