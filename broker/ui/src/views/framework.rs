//! One framework: its state, its waiting claims and its tasks.

use maud::{Markup, html};
use mete_cli::command::Client;
use mete_cli::output::display;
use mete_cli::{explain, objects, tasks};
use mete_proto::admin::v1::object::Object as Content;
use mete_proto::admin::v1::{ClaimRow, Filter, Kind, Object, Task};

use super::explanation;
use crate::query::Query;
use crate::reader::{Loaded, Reader};
use crate::widgets::{
    badge, date, facts, link_task, link_to, link_why, or_missing, paged, search, section, table,
    text,
};

const PAGE_SIZE: usize = 100;
const MAX_CLAIMS: usize = 20;

pub(super) async fn render(reader: &Reader<'_>, query: &Query) -> Loaded<Markup> {
    let name = query.get("name").to_owned();
    let fetch = |client: Client| async move {
        let (_, object) = client.cluster.get(Kind::Framework, &name).await?;
        Ok((objects::framework_of(object).unwrap_or_default(), 0))
    };
    let it = reader.read(query.get("name"), fetch).await?;
    let filter = Filter {
        framework: it.id.clone(),
        ..Filter::default()
    };
    let (why, claims, tasks) = tokio::join!(
        reader.why(explain::Kind::Framework, &it.id, 0),
        reader.list(Kind::Claim, filter.clone(), waiting_claim, claim_name),
        reader.list(Kind::Task, filter, tasks::of, tasks::label)
    );
    let details = [
        ("principal", it.principal.clone()),
        ("roles", it.roles.join(", ")),
        ("suppressed", it.suppressed_roles.join(", ")),
        (
            "tasks",
            format!("{} live, {} waiting", it.tasks, it.waiting),
        ),
        ("granted", display::amounts(&it.granted)),
        ("labels", display::labels(&it.labels)),
        ("id", it.id.clone()),
    ];
    Ok(html! {
        div #summary.toolbar {
            p.summary { (badge(&it.state)) " since " (date(it.state_since_ms)) }
            (search(query, "task, pod, node, state", "name", html! {}))
        }
        div.columns {
            (section("details", "Details", facts(details)))
            (section("why", "State", or_missing(why.map(|it| explanation::reasons(&it)))))
        }
        (section("claims", "Waiting claims", or_missing(claims.map(|it| claim_table(query, &it)))))
        (section("tasks", "Tasks", or_missing(tasks.map(|it| task_table(query, &it)))))
    })
}

fn waiting_claim(object: Object) -> Option<ClaimRow> {
    let Content::Claim(row) = object.object? else {
        return None;
    };
    (!row.reason.is_empty()).then_some(row)
}

fn claim_name(row: &ClaimRow) -> String {
    let claim = row.status.as_ref().and_then(|it| it.claim.as_ref());
    format!("{}/{}", row.framework, claim.map_or("", |it| &it.id))
}

fn claim_table(query: &Query, claims: &[ClaimRow]) -> Markup {
    let claims: Vec<_> = claims
        .iter()
        .filter(|it| query.matches(|| format!("{} {}", claim_name(it), it.reason)))
        .collect();
    let rows = claims.iter().take(MAX_CLAIMS).map(|it| {
        let name = claim_name(it);
        (
            format!("claim-{name}"),
            [
                link_why("claim", &name),
                html! { code { (it.reason) } " " (it.reason_detail) },
            ],
        )
    });
    html! {
        (table(["Claim", "Reason"], rows, "None."))
        @if claims.len() > MAX_CLAIMS { p.muted { "These are " (MAX_CLAIMS) " of " (claims.len()) ". Search to see others." } }
    }
}

fn task_table(query: &Query, tasks: &[Task]) -> Markup {
    let words = |it: &Task| {
        format!(
            "{} {} {} {} {}",
            tasks::label(it),
            it.node,
            it.role,
            it.user,
            tasks::phase(it)
        )
    };
    let mut tasks: Vec<&Task> = tasks
        .iter()
        .filter(|it| query.matches(|| words(it)))
        .collect();
    tasks.sort_by_key(|it| it.ended_ms != 0);
    let (shown, pages) = paged(query, &tasks, PAGE_SIZE);
    let rows = shown.iter().map(|it| {
        let cells = [
            link_task(it),
            badge(&tasks::phase(it)),
            text(&it.role),
            link_to("node", &it.node),
            text(display::amounts(&it.resources)),
            text(display::elapsed(it.running_ms, it.ended_ms)),
        ];
        (format!("task-{}", tasks::run_name(it)), cells)
    });
    html! { (table(["Task", "State", "Role", "Node", "Granted", "Time"], rows, "None.")) (pages) }
}
