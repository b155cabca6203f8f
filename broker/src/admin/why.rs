//! Answers `mete why`: the dominant reason with its numbers, then the other reasons by layer.
//!
//! The leader answers from the allocator's last decisions ([`crate::leader::offers::reasons`]) and the
//! state. Decisions are stored as codes and numbers and rendered on request. An answer always has
//! at least one reason.

pub(super) mod claim;
mod constraints;
mod fair_share;
mod others;
mod overhead;
mod ownership;
pub(super) mod preemption;
mod quota;
pub(crate) mod report;
mod task;

use mete_allocator::{Bound, Short};
use mete_client::Caller;
use mete_common::shell::quote;
use mete_model::{Code, Timestamp};
use mete_proto::convert::{At, whole};
use mete_proto::explain::v1 as wire;
use mete_state::State;

use super::reason_text::{amount, detail_of, reason_message};
use super::what_if::WhatIf;
use super::{Feed, ReadError, find, list};
use crate::handle::Handle;

/// Longest name that is looked up.
const MAX_NAME_LEN: usize = 600;

/// Explains one object.
///
/// # Errors
/// `INVALID`, `NOT_FOUND`, `AMBIGUOUS`; `NOT_LEADER` with a redirect.
pub async fn explain(
    handle: &Handle,
    feed: &Feed,
    what_if: &WhatIf,
    caller: &Caller,
    request: wire::ExplainRequest,
) -> Result<wire::ExplainResponse, ReadError> {
    let subject = read(&request)?;
    // Only the leader has the reasons, so redirect first.
    list::read_barrier(handle).await?;
    let name = request.name.as_str();
    match subject {
        wire::Subject::Job => claim::job(handle, what_if, name, request.nodes).await,
        wire::Subject::Claim => {
            let (framework, id) = find::claim(&handle.state(), name)?;
            claim::one(handle, what_if, framework, id, request.nodes).await
        }
        wire::Subject::Task => {
            let (framework, run) = find::task(&handle.state(), name)?;
            task::run(handle, caller, framework, &run).await
        }
        wire::Subject::Framework => {
            let id = find::framework(&handle.state(), name)?;
            others::framework(handle, id).await
        }
        wire::Subject::Role => {
            let path = find::role(&handle.state(), name)?;
            others::role(handle, path).await
        }
        wire::Subject::Node => {
            let id = find::node(&handle.state(), name)?;
            others::node(handle, feed, id).await
        }
        wire::Subject::Unspecified => Err(ReadError::field("subject", "must be given")),
    }
}

fn read(request: &wire::ExplainRequest) -> Result<wire::Subject, ReadError> {
    let read = whole(|faults| {
        let subject =
            wire::Subject::try_from(request.subject).unwrap_or(wire::Subject::Unspecified);
        if subject == wire::Subject::Unspecified {
            let fault = format_args!("{} is not a subject: expected 1 to 6", request.subject);
            faults.add(At::root("subject"), fault);
        }
        if request.name.is_empty() || request.name.len() > MAX_NAME_LEN {
            let fault = format_args!("must be 1 to {MAX_NAME_LEN} bytes");
            faults.add(At::root("name"), fault);
        }
        Some(subject)
    });
    Ok(read?)
}

/// The current time. The state's clock advances only with commands, so it lags in an idle cluster.
async fn present(handle: &Handle) -> Result<Timestamp, ReadError> {
    let seen = handle.read(|master| master.now().at).await?;
    Ok(seen.max(handle.state().clock()))
}

fn reason(code: &str, layer: &str, detail: impl Into<String>) -> wire::Reason {
    wire::Reason {
        code: code.to_owned(),
        layer: layer.to_owned(),
        detail: detail.into(),
        amounts: Vec::new(),
        since_ms: 0,
        cap: None,
    }
}

/// The reason of a claim that a cap holds back, and what would help.
fn of_cap(excess: &mete_model::policy::CapExcess) -> (wire::Reason, Vec<wire::Help>) {
    let reason = wire::Reason {
        cap: Some(mete_proto::convert::policy::write_cap_usage(excess)),
        ..reason(
            Code::Capped.as_str(),
            layer(Code::Capped),
            excess.to_string(),
        )
    };
    if excess.cap.key != mete_model::policy::Key::Budget {
        return (reason, cap_helps());
    }
    let helps = vec![
        help(
            "change",
            "give it a time limit that fits",
            "mete batch set JOB --time 1h",
        ),
        help(
            "wait",
            "it can start when the budget renews or is raised, or other work ends early",
            "mete policy budgets",
        ),
    ];
    (reason, helps)
}

fn cap_helps() -> Vec<wire::Help> {
    vec![
        help(
            "wait",
            "it can start when other work under this cap ends",
            "mete policy shares",
        ),
        help(
            "change",
            "choose another partition or QOS",
            "mete policy show",
        ),
    ]
}

fn help(audience: &str, text: impl Into<String>, command: impl Into<String>) -> wire::Help {
    wire::Help {
        who: audience.to_owned(),
        text: text.into(),
        command: command.into(),
    }
}

/// The layer that a waiting reason belongs to.
fn layer(code: Code) -> &'static str {
    const FRAMEWORK: [Code; 9] = [
        Code::GangBelowMinimum,
        Code::FrameworkAway,
        Code::Declined,
        Code::Throttled,
        Code::Held,
        Code::QueueHeld,
        Code::StartsFailing,
        Code::BeginTime,
        Code::Dependency,
    ];
    const ROLE: [Code; 5] = [
        Code::Capped,
        Code::Order,
        Code::QuotaLimit,
        Code::FairWait,
        Code::QuotaBorrowExhausted,
    ];
    const OFFER: [Code; 2] = [Code::Offered, Code::NotDecided];
    if FRAMEWORK.contains(&code) {
        "framework"
    } else if OFFER.contains(&code) {
        "offer"
    } else if ROLE.contains(&code) {
        "role"
    } else if code == Code::NoAgents {
        "node"
    } else {
        "placement"
    }
}

/// Advice for a request that no node can hold.
fn smaller_request_help(short: &Short) -> String {
    if short.kind == "nodes" {
        return "compare its constraints with the labels, taints and devices in mete node show"
            .to_owned();
    }
    if short.kind == "tasks" || short.kind == "sets" {
        return "use a smaller gang, or relax its constraints".to_owned();
    }
    if let Some(level) = short.kind.strip_prefix("topology/") {
        return format!("make the alignment a preference with --align '{level}?'");
    }
    if short.have == 0 && matches!(&*short.kind, "cpu" | "mem") {
        return format!("no node has {} to spare for it", short.kind);
    }
    if short.have == 0 {
        let none = short.kind.strip_prefix("dev/").unwrap_or(&short.kind);
        let discovered = none.to_lowercase().replace('.', "-");
        if none.starts_with("gpu/") && none.contains(char::is_numeric) && discovered != none {
            return format!(
                "no node has {none}; discovered GPUs have classes such as {discovered}"
            );
        }
        return format!("change the request: no node has {none}");
    }
    let max = amount(&short.kind, short.have);
    format!("ask for at most {max} per task")
}

fn amounts(short: &Short) -> Vec<wire::Amount> {
    if mete_model::calendar::LABELS
        .iter()
        .any(|it| short.kind.contains(it.0))
    {
        return Vec::new();
    }
    vec![wire::Amount {
        kind: short.kind.clone(),
        want: short.want,
        have: short.have,
        short_by: short.want.saturating_sub(short.have),
    }]
}

/// Advice for a `no_reclaim` claim that would have to borrow.
fn no_reclaim_helps(state: &State, role: &str, bound: Option<&Bound>) -> Vec<wire::Help> {
    let wait = "waiting helps only if its role's own guarantee or nodes can cover it";
    let mut advice = vec![
        help(
            "change",
            "submit it without no_reclaim, so that it may borrow",
            "",
        ),
        help("wait", wait, format!("mete quota show {role}")),
    ];
    let plan = bound.and_then(|bound| quota::raise_guarantee(state, role, bound));
    advice.extend(plan.map(|plan| help("admin", "see what a higher guarantee would do", plan)));
    advice
}

/// Advice for a claim that the quota holds back.
fn quota_helps(
    state: &State,
    code: Code,
    role: &str,
    (short, bound): (Option<&Short>, Option<&Bound>),
) -> Option<Vec<wire::Help>> {
    let counted = short.and_then(|short| Some((short.kind.strip_prefix("count/")?, short.want)));
    if let Some((name, want)) = counted {
        let more = format!("mete quota set / --count {name}={want}");
        let holders = format!("mete quota tree --resource count/{name}");
        let is_never = code == Code::Infeasible;
        return Some(vec![if is_never {
            help(
                "admin",
                "raise the cluster's count if more are available",
                more,
            )
        } else {
            help(
                "wait",
                "running tasks release the resource when they end",
                holders,
            )
        }]);
    }
    let (wait, setting, plan) = if code == Code::QuotaLimit {
        let plan = bound.and_then(|bound| quota::raise_limit(state, bound));
        let wait = "running tasks of the role free quota when they end";
        let can_fit = bound.is_none_or(|bound| bound.want <= bound.most);
        let smaller = help(
            "change",
            "ask for less: the request alone exceeds the limit",
            "",
        );
        let wait = if can_fit {
            help("wait", wait, "mete quota tree")
        } else {
            smaller
        };
        (wait, "limit", plan)
    } else if code == Code::FairWait || code == Code::QuotaBorrowExhausted {
        let plan = bound.and_then(|bound| quota::raise_guarantee(state, role, bound));
        let wait = if fair_share::applies(state, role) {
            "other tasks end, or are preempted for fair share"
        } else {
            "other tasks end"
        };
        (help("wait", wait, "mete quota tree"), "guarantee", plan)
    } else {
        return None;
    };
    let raise = plan.map(|plan| {
        help(
            "admin",
            format!("see what a higher {setting} would do"),
            plan,
        )
    });
    Some([wait].into_iter().chain(raise).collect())
}

/// Advice for a waiting reason.
fn helps(
    state: &State,
    code: Code,
    (short, bound): (Option<&Short>, Option<&Bound>),
    framework: &str,
    role: &str,
) -> Vec<wire::Help> {
    let show = format!("mete framework show {}", quote(&framework));
    let revive = format!("mete framework set {} --revive={role}", quote(&framework));
    let free = || {
        help(
            "wait",
            "running tasks free capacity when they end",
            "mete task list --state running",
        )
    };
    if code == Code::Capped {
        return cap_helps();
    }
    if let Some(helps) = quota_helps(state, code, role, (short, bound)) {
        return helps;
    }
    if short.is_some_and(|short| short.kind.starts_with("port")) {
        let wait = (code != Code::Infeasible).then(free);
        let change = help(
            "change",
            "ask for other or fewer ports",
            "mete node show NODE",
        );
        let admin = help("admin", "add ports to an agent's node.ports", "");
        return wait.into_iter().chain([change, admin]).collect();
    }
    if code == Code::Infeasible {
        let text = short.map_or_else(|| "ask for less per task".to_owned(), smaller_request_help);
        return vec![
            help("change", text, "mete node list"),
            help(
                "admin",
                "add a node that can run it",
                "mete agent start --help",
            ),
        ];
    }
    if code == Code::NoCapacity || code == Code::NoShape {
        return vec![
            free(),
            help(
                "change",
                "a smaller task may fit in the free capacity",
                "mete node list",
            ),
            help("admin", "add nodes", "mete agent start --help"),
        ];
    }
    if code == Code::Order {
        let weight = quota::raise_weight(state, role);
        return vec![
            free(),
            help("change", "raise the claim's priority inside its role", ""),
            help("admin", "give the role more weight", weight),
        ];
    }
    if code == Code::FrameworkAway {
        return vec![
            help(
                "wait",
                "the framework gets offers as soon as it reconnects",
                show,
            ),
            help("admin", "revive the role if it was suppressed", revive),
        ];
    }
    if code == Code::Declined {
        return vec![
            help(
                "wait",
                "offers resume when more capacity is free or the decline expires",
                show,
            ),
            help("admin", "clear the framework's declines", revive),
        ];
    }
    if code == Code::Maintenance || code == Code::Booking {
        return vec![
            help(
                "wait",
                "the calendar shows when each window begins and ends",
                "mete calendar list",
            ),
            help(
                "change",
                "a time limit that ends before a window lets work start until then",
                "",
            ),
        ];
    }
    if code == Code::GangBelowMinimum {
        let text = "ask for more tasks, or lower the gang's minimum";
        return vec![help("change", text, show)];
    }
    if code == Code::NoAgents {
        let has_nodes = state
            .agents()
            .any(|it| it.condition != mete_state::AgentCondition::Gone);
        return vec![if has_nodes {
            help("admin", "see which nodes are not ready", "mete node list")
        } else {
            help("admin", "start an agent", "mete agent start")
        }];
    }
    if code == Code::NothingWaits {
        return Vec::new();
    }
    if code == Code::Reclaiming || code == Code::Earmarked {
        let (latest, shorter) = (
            "the ticket shows the preemption deadline",
            "a shorter grace period for the role speeds up preemption",
        );
        return vec![
            help("wait", latest, "mete ticket list"),
            help("admin", shorter, format!("mete quota show {role}")),
        ];
    }
    if code == Code::LumpBlocked {
        let show = format!("mete quota show {role}");
        return vec![
            help(
                "wait",
                "one of the large tasks has to end first",
                "mete task list",
            ),
            help(
                "admin",
                "turn off the other role's --strict-owner, or give this one a reserve",
                show,
            ),
        ];
    }
    if code == Code::Ending {
        return vec![help(
            "wait",
            "the tasks will end without preemption",
            "mete task list",
        )];
    }
    if layer(code) == "framework" {
        let text = "the job's own settings hold it back";
        return vec![help("wait", text, "mete batch list")];
    }
    vec![help(
        "wait",
        "the framework answers, or the offer expires",
        "mete offer list",
    )]
}

/// Builds the response, which always has a reason.
fn response(
    revision: u64,
    title: String,
    state: &str,
    reasons: Vec<wire::Reason>,
) -> wire::ExplainResponse {
    let reasons = if reasons.is_empty() {
        let detail = "no reason is recorded for it";
        vec![reason(Code::Unknown.as_str(), "admission", detail)]
    } else {
        reasons
    };
    wire::ExplainResponse {
        revision,
        title,
        state: state.to_owned(),
        reasons,
        ..wire::ExplainResponse::default()
    }
}

#[cfg(test)]
mod tests {
    use mete_model::reason::Part;

    use super::*;

    #[test]
    fn every_reason_has_text_and_help() {
        let mut seen = std::collections::BTreeSet::new();
        for code in Code::ALL.iter().filter(|code| code.part() == Part::Waiting) {
            let text = reason_message(*code, None, None);
            assert!(!text.contains(code.as_str()), "{code} has no words: {text}");
            assert!(seen.insert(text), "{code} shares its sentence");
            let helps = helps(&State::default(), *code, (None, None), "batch", "ml");
            assert_eq!(helps.is_empty(), *code == Code::NothingWaits, "{code}");
        }
    }
}
