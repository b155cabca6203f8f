//! One node: what is granted beside what is used, its NUMA map and its tasks.

use maud::{Markup, html};
use mete_cli::output::display;
use mete_cli::{explain, nodes, tasks};
use mete_model::quota::Kind;
use mete_model::{Bytes, MilliCpu};
use mete_proto::admin::v1::{self as wire, Filter, Node, Task};
use mete_proto::node::v1::LoadResponse;

use super::resources::{self, amount, share};
use super::{explanation, numa_map};
use crate::query::{Query, link};
use crate::reader::{Loaded, Reader};
use crate::widgets::{badge, bar, facts, or_missing, paged, section, table, text};

const PAGE_SIZE: usize = 100;

pub(super) async fn render(reader: &Reader<'_>, query: &Query) -> Loaded<Markup> {
    let name = query.get("name").to_owned();
    let fetch = |client| async move { Ok((nodes::get(&client, &name).await?.1, 0)) };
    let node = reader.read(query.get("name"), fetch).await?;
    let filter = Filter {
        node: node.name.clone(),
        states: tasks::LIVE.map(str::to_owned).into(),
        ..Filter::default()
    };
    let (tasks, load) = tokio::join!(
        reader.list(wire::Kind::Task, filter, tasks::of, tasks::run_name),
        reader.load(&node.node_address)
    );
    let tasks = tasks?;
    let why = match node.state.as_str() {
        "ready" => None,
        _ => Some(reader.why(explain::Kind::Node, &node.name, 0).await),
    };
    let unknown = load.as_ref().err().cloned();
    let load = load.unwrap_or_default();
    let (shown, pages) = paged(query, &tasks, PAGE_SIZE);
    Ok(html! {
        p.summary { (badge(&node.state)) " for " (display::ago(node.state_since_ms)) }
        @if let Some(why) = why {
            @let reasons = or_missing(why.map(|it| explanation::reasons(&it)));
            (section("why", "Why it is not ready", reasons))
        }
        (section("load", "Granted and used", html! {
            (totals(&node, &tasks, &load))
            @if let Some(why) = unknown { p.muted { "Usage is not measured: " (why) "." } }
        }))
        (section("map", "Cores and devices", numa_map::render(&node, &tasks, &load)))
        (section("tasks", "Tasks", html! { (task_table(shown, &load)) (pages) }))
        (section("details", "Details", facts([
            ("Labels", display::labels(&node.labels)),
            ("Address", node.node_address.clone()),
            ("Version", node.version.clone()),
        ])))
    })
}

fn totals(node: &Node, tasks: &[Task], load: &LoadResponse) -> Markup {
    let is_measured = !load.cpus.is_empty();
    let has_runs = is_measured && (tasks.is_empty() || !load.runs.is_empty());
    let cpu = [
        load.runs.iter().map(|it| it.cpu_milli).sum(),
        load.cpus.iter().map(|it| u64::from(it.busy_milli)).sum(),
    ];
    let memory = [
        load.runs.iter().map(|it| it.memory_bytes).sum(),
        load.memory_bytes,
    ];
    let rows = [(Kind::Cpu, cpu), (Kind::Memory, memory)].map(|(kind, [by_tasks, by_all])| {
        let total = amount(&kind, &node.total);
        let meter =
            |class, part| html! { (share(&kind, part, total)) (bar(&[(class, part)], total)) };
        let unknown = html! { span.muted { "unknown" } };
        let cells = [
            text(resources::name(&kind)),
            meter("own", amount(&kind, &node.granted)),
            if has_runs {
                meter("used", by_tasks)
            } else {
                unknown.clone()
            },
            if is_measured {
                text(resources::number(&kind, by_all))
            } else {
                unknown
            },
        ];
        (format!("load-{kind}"), cells)
    });
    table(
        [
            "Resource",
            "Granted",
            "Used by tasks",
            "Used by the whole machine",
        ],
        rows,
        "",
    )
}

fn task_table(tasks: &[Task], load: &LoadResponse) -> Markup {
    let rows = tasks.iter().map(|task| {
        let used = load.runs.iter().find(|it| {
            it.run
                .as_ref()
                .is_some_and(|it| it.framework_id == task.framework_id && it.run == task.run)
        });
        let name = format!("{}/{}", task.framework, tasks::run_name(task));
        let href = match task.labels.get("job").filter(|_| task.framework == "batch") {
            Some(job) => link("job", [("name", &**job)]),
            None => crate::widgets::task_url(task),
        };
        let cells = [
            html! { a href=(href) { (task.framework) "/" (tasks::label(task)) } },
            badge(&tasks::phase(task)),
            text(&task.role),
            text(display::amounts(&task.resources)),
            html! {
                @if let Some(it) = used {
                    (MilliCpu(it.cpu_milli)) " cpu, " (Bytes(it.memory_bytes))
                }
            },
            text(display::ago(task.launched_ms)),
        ];
        (format!("task-{name}"), cells)
    });
    table(
        ["Task", "State", "Role", "Granted", "Used", "Time"],
        rows,
        "No task runs here.",
    )
}
