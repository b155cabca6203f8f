//! Describes elements that run on unreachable nodes.

use std::collections::BTreeSet;

use mete_common::shell::quote;
use mete_model::Code;
use mete_proto::batch::v1::{Element, JobState};
use mete_proto::explain::v1::{ExplainResponse, Help};

use crate::jobs::reasons;
use crate::output::display;

const MAX_NAMED_NODES: usize = 5;

fn is_unreachable(element: &&Element) -> bool {
    element.state() == JobState::Running && element.reason == Code::NodeUnreachable.as_str()
}

/// The unreachable nodes of elements that have only one node.
fn nodes(elements: &[Element]) -> Vec<&str> {
    let affected = elements
        .iter()
        .filter(|it| is_unreachable(it) && it.nodes.len() <= 1);
    let nodes: BTreeSet<&str> = affected.map(|element| element.node.as_str()).collect();
    nodes.into_iter().collect()
}

/// What is known about the elements on unreachable nodes, if there are any.
#[must_use]
pub fn summary(elements: &[Element]) -> Option<String> {
    let nodes = nodes(elements);
    let subject = match nodes.as_slice() {
        // The framework knows which of an element's nodes it is.
        [] => {
            return elements
                .iter()
                .find(is_unreachable)
                .map(|it| it.message.clone());
        }
        [node] => format!("node {node} is"),
        few if few.len() <= MAX_NAMED_NODES => format!("nodes {} are", few.join(", ")),
        many => format!("{} nodes are", many.len()),
    };
    Some(format!(
        "{subject} unreachable: it is unknown whether the job still runs there"
    ))
}

/// Like [`summary`], but also says when the time limit has passed.
#[must_use]
pub fn summary_with_limit(elements: &[Element], limit_ms: u64) -> Option<String> {
    let summary = summary(elements)?;
    let now = display::now().0;
    let is_late = |it: &Element| it.started_ms != 0 && now.saturating_sub(it.started_ms) > limit_ms;
    if limit_ms == 0 || !elements.iter().filter(is_unreachable).all(is_late) {
        return Some(summary);
    }
    Some(format!(
        "{summary}; its time limit has passed, so it has probably ended"
    ))
}

/// Puts unreachable nodes first in a job's explanation.
pub fn explain(answer: &mut ExplainResponse, elements: &[Element], limit_ms: u64) {
    let Some(detail) = summary_with_limit(elements, limit_ms) else {
        return;
    };
    let reason = reasons::reason(Code::NodeUnreachable.as_str(), "node", detail);
    answer.reasons.insert(0, reason);
    let named = nodes(elements).into_iter().take(MAX_NAMED_NODES);
    answer.helps.extend(named.map(|node| Help {
        who: "admin".to_owned(),
        text: "if the machine is down for good, remove it to free the job".to_owned(),
        command: format!("mete node rm {}", quote(&node)),
    }));
}
