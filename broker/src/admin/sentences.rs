//! Renders the allocator's waiting reasons, a code and some numbers, as sentences.

use mete_allocator::{Bound, Short};
use mete_model::{Bytes, Code, MilliCpu};

use crate::leader::reasons::Record;

/// An amount in the units of its kind.
pub(super) fn amount(kind: &str, value: u64) -> String {
    match kind {
        "cpu" => format!("{} cpu", MilliCpu(value)),
        "mem" => format!("{} memory", Bytes(value)),
        "disk" => format!("{} disk", Bytes(value)),
        "cores" => format!("{value} exclusive cores"),
        other => {
            let name = other
                .split_once('/')
                .filter(|(of, _)| matches!(*of, "dev" | "count"));
            format!("{value} {}", name.map_or(other, |(_, name)| name))
        }
    }
}

/// `1 task`, `3 tasks`.
pub(super) fn tasks(count: usize) -> String {
    format!("{count} {}", if count == 1 { "task" } else { "tasks" })
}

/// The sentence of a decision, with its numbers.
#[must_use]
pub(super) fn detail_of(record: &Record) -> String {
    let of_quota = [Code::QuotaLimit, Code::FairWait, Code::QuotaBorrowExhausted];
    let bound = record.bound.as_ref();
    if let Some(bound) = bound.filter(|_| of_quota.contains(&record.reason)) {
        return held_back(record.reason, bound);
    }
    let behind = record
        .behind
        .as_ref()
        .map(|(framework, claim)| format!("{framework}/{claim}"));
    sentence(record.reason, record.short.as_ref(), behind.as_deref())
}

/// The sentence for a shortage of gang members, nodes or counted resources.
fn about_places(code: Code, short: &Short) -> Option<String> {
    let (want, have) = (short.want, short.have);
    let never = code == Code::Infeasible;
    match short.kind.as_str() {
        "sets" => Some(format!(
            "{want} sets of its super-gang start together, {have} are declared and find room"
        )),
        "tasks" if never => Some(format!(
            "{want} tasks start together; {have} would find room if nothing else ran"
        )),
        "tasks" if want < 2 => {
            Some("no place that its constraints permit has room for one more".to_owned())
        }
        "tasks" => Some(format!(
            "{want} tasks start together; {have} find room at this moment"
        )),
        "nodes" if never => {
            Some("every node that is large enough is ruled out by a constraint".to_owned())
        }
        "nodes" => Some("what is free is on nodes that a constraint rules out".to_owned()),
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

/// The sentence of a claim that the quota holds back.
pub(super) fn held_back(code: Code, bound: &Bound) -> String {
    let amount = |amount| bound.kind.amount(amount);
    let (held, want, most) = (amount(bound.held), amount(bound.want), amount(bound.most));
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
            "role '{role}' has {held} of {most} that it is due; others still use what is missing"
        );
    }
    format!("role '{role}' has {held}; {want} more would pass {which} of {most}")
}

/// The sentence for a waiting reason.
pub(super) fn sentence(code: Code, short: Option<&Short>, behind: Option<&str>) -> String {
    let want = short.map(|short| amount(&short.kind, short.want));
    let have = short.map(|short| amount(&short.kind, short.have));
    let numbers = want.zip(have);
    if let Some(short) = short
        && let Some(text) = about_places(code, short)
    {
        return text;
    }
    if code == Code::Infeasible {
        return numbers.map_or_else(
            || "no node could run one task of it, even when empty".to_owned(),
            |(want, have)| {
                format!("one task wants {want}; the closest node has {have} even when empty")
            },
        );
    }
    if code == Code::NoShape {
        return numbers.map_or_else(
            || "the sum is free, but no single node has the shape".to_owned(),
            |(want, have)| {
                format!("the sum is free, but not on one node: wants {want}, at most {have} there")
            },
        );
    }
    if code == Code::NoCapacity {
        return numbers.map_or_else(
            || "not enough is free".to_owned(),
            |(want, have)| format!("one task wants {want}; {have} are free in all"),
        );
    }
    if code == Code::Order {
        return behind.map_or_else(
            || "another claim goes first".to_owned(),
            |behind| format!("what is free is for {behind}, which goes first"),
        );
    }
    if code == Code::QuotaLimit {
        return numbers.map_or_else(
            || "it would pass the limit of its role, or of one above it".to_owned(),
            |(want, have)| format!("one task wants {want}; {have} are left under its role's limit"),
        );
    }
    if code == Code::LumpBlocked {
        return numbers.map_or_else(
            || "only more than it gains could be taken from owners".to_owned(),
            |(loss, gain)| {
                format!("owners would lose {loss} of what they are guaranteed, it gains {gain}")
            },
        );
    }
    plain(code)
}

/// The sentence of a reason that needs no numbers.
fn plain(code: Code) -> String {
    let plain = [
        (
            Code::Offered,
            "an offer is out; its framework has not answered yet",
        ),
        (
            Code::FrameworkAway,
            "its framework is disconnected, or the role is suppressed",
        ),
        (
            Code::Declined,
            "everything that fits was declined and stays hidden for a while",
        ),
        (Code::NoAgents, "no agent is ready"),
        (
            Code::NotDecided,
            "not looked at yet; the next round comes within a second",
        ),
        (Code::NothingWaits, "nothing of it waits"),
        (Code::Held, "it waits until its user releases it"),
        (Code::BeginTime, "it may not begin before its time"),
        (Code::Dependency, "other jobs go before it"),
        (
            Code::FairWait,
            "its role has what it owns, and the rest is due to others first",
        ),
        (
            Code::QuotaBorrowExhausted,
            "its role has its target, and nothing more is lent at this moment",
        ),
        (
            Code::Reclaiming,
            "other tasks are being preempted for it: mete ticket list",
        ),
        (
            Code::Earmarked,
            "room is set aside for it, and the next offer carries it",
        ),
        (
            Code::Ending,
            "tasks that are about to end will make room for it",
        ),
        (
            Code::Throttled,
            "as many of it run as its own throttle permits",
        ),
    ];
    plain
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
    fn a_limit_is_named_with_its_role_and_what_is_held() {
        let bound = Bound {
            role: mete_model::RolePath::new("dept/team").expect("a role"),
            kind: mete_model::quota::Kind::Cpu,
            held: 7_500,
            want: 1_000,
            most: 8_000,
        };
        assert_eq!(
            held_back(Code::QuotaLimit, &bound),
            "role 'dept/team' has 7.5 cpu; 1 cpu more would pass its limit of 8 cpu"
        );
    }

    #[test]
    fn a_sentence_carries_its_numbers_in_their_units() {
        let short = |kind: &str, want, have| Short {
            kind: kind.to_owned(),
            want,
            have,
        };
        let text = sentence(
            Code::Infeasible,
            Some(&short("mem", 64 << 30, 32 << 30)),
            None,
        );
        assert!(
            text.contains("64 GiB memory") && text.contains("32 GiB"),
            "{text}"
        );
        let text = sentence(Code::NoCapacity, Some(&short("dev/gpu/a100", 8, 2)), None);
        assert!(
            text.contains("8 gpu/a100") && text.contains("2 gpu/a100"),
            "{text}"
        );
    }
}
