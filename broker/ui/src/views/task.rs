//! One task of any framework, or one pod: its state, log and settings.

use maud::{Markup, html};
use mete_cli::output::display;
use mete_cli::{explain, tasks};
use mete_model::Code;

use super::{explanation, job_log};
use crate::query::{Query, link};
use crate::reader::{Loaded, Missing, Reader};
use crate::widgets::{badge, date, empty, facts, link_to, or_missing, section};

/// A pod has a task only once it is placed.
pub(super) async fn render_pod(reader: &Reader<'_>, query: &Query) -> Loaded<Markup> {
    match render(reader, query).await {
        Err(Missing::Failed(error)) if error.is(Code::NotFound) => {
            let answer = reader.why(explain::Kind::Pod, query.get("name"), 0).await?;
            Ok(section(
                "why",
                "Why it has no task",
                explanation::reasons(&answer),
            ))
        }
        view => view,
    }
}

pub(super) async fn render(reader: &Reader<'_>, query: &Query) -> Loaded<Markup> {
    let task = reader.task(query.get("name")).await?;
    let id = format!("{}/{}", task.framework_id, tasks::run_name(&task));
    let why = reader.why(explain::Kind::Task, &id, 0).await;
    let log = match task.pod.split_once('/') {
        Some((namespace, pod)) => {
            html! { p { "Read it with " code { "kubectl logs -n " (namespace) " " (pod) } } }
        }
        None if task.node_address.is_empty() => empty("There is no log: its node is simulated."),
        None => job_log::pane(
            &id,
            &link("log", [("task", &*id)]),
            "",
            job_log::tail(&format!("task logs {}", tasks::label(&task))),
        ),
    };
    let details = [
        ("user", task.user.clone()),
        ("role", task.role.clone()),
        ("quota", tasks::ownership(&task)),
        ("pod", task.pod.clone()),
        ("claim", task.claim.clone()),
        (
            "command",
            shlex::try_join(task.command.iter().map(String::as_str)).unwrap_or_default(),
        ),
        ("granted", display::amounts(&task.resources)),
        ("launched", date(task.launched_ms)),
        ("ended", date(task.ended_ms)),
        ("elapsed", display::elapsed(task.running_ms, task.ended_ms)),
        (
            "limit",
            if task.time_limit_ms > 0 {
                display::span(task.time_limit_ms)
            } else {
                String::new()
            },
        ),
        ("exit", display::exit(&task.exit)),
        ("reason", task.reason.clone()),
        ("message", task.message.clone()),
        ("labels", display::labels(&task.labels)),
    ];
    Ok(html! {
        p #summary.summary {
            (badge(&tasks::phase(&task)))
            @if !task.pod.is_empty() { " pod " (task.pod) }
            " on " (link_to("node", &task.node)) ", launched by " (link_to("framework", &task.framework))
        }
        (section("output", "Log", log))
        div.columns {
            (section("details", "Details", facts(details)))
            (section("why", "State", or_missing(why.map(|it| explanation::reasons(&it)))))
        }
    })
}
