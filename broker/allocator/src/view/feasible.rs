//! Checks whether a shape fits one agent, or any agent of the view when it is empty.

use std::borrow::Cow;
use std::ops::ControlFlow;

use mete_model::{AgentId, ClassPath, Resources, Shape, fit_on};

use super::free::Free;
use super::{View, Want};

/// Whether a task fits an agent whose amounts already cover it. Only some shapes need an exact
/// check.
pub(crate) fn fits(view: &View, want: &Want, agent: AgentId, free: &Resources) -> bool {
    let Want {
        shape,
        terms,
        yields,
    } = want;
    let named = || view.usable(want, agent, Cow::Borrowed(free));
    view.admits(terms, agent)
        && (shape.is_numbers() && !view.has_isolated() && !view.keeps_room_from(*yields)
            || fit_on(shape, &named(), view.topology(agent)).is_ok())
}

/// Whether some agent could run the shape when empty.
pub(crate) fn runs_when_empty(view: &View, want: &Want, need: &Free) -> bool {
    let mut groups = view.groups.iter();
    groups.any(|(classes, group)| {
        let mut found = false;
        if has_classes(classes, &want.shape) {
            group.total.scan(need, |entry| {
                let total = view.agent(entry.agent).map(|agent| &agent.total);
                found = total.is_some_and(|total| fits(view, want, entry.agent, total));
                if found {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            });
        }
        found
    })
}

/// Whether a group's classes hold one for every device that the shape wants.
pub(crate) fn has_classes(classes: &[ClassPath], shape: &Shape) -> bool {
    shape
        .devices
        .iter()
        .all(|want| classes.iter().any(|class| class.is_within(&want.class)))
}
