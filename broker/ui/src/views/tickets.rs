//! The open preemption tickets, with the time that their victims have left.

use std::collections::BTreeMap;

use maud::{Markup, html};
use mete_cli::output::display;
use mete_cli::output::view::Time;
use mete_cli::tickets;
use mete_proto::admin::v1::{Filter, Kind, Ticket};

use crate::reader::{Loaded, Reader};
use crate::widgets::{bar, link_why, seconds, table, text};

const MAX_ROWS: usize = 100;

pub(super) async fn render(reader: &Reader<'_>) -> Loaded<Markup> {
    let filter = Filter {
        states: tickets::OPEN.map(str::to_owned).into(),
        ..Filter::default()
    };
    let tickets = reader
        .list(Kind::Ticket, filter, tickets::of, |it| it.id.clone())
        .await?;
    let rows = tickets.iter().take(MAX_ROWS).map(row);
    Ok(html! {
        @let headings = ["Ticket", "For", "Preempts", "Rule", "Deadline"];
        (table(headings, rows, "Nothing is being preempted."))
        @if tickets.len() > MAX_ROWS {
            p.muted { "See all " (tickets.len()) " with " code { "mete ticket list" } }
        }
    })
}

fn row(ticket: &Ticket) -> (String, [Markup; 5]) {
    let mut victims: BTreeMap<&str, usize> = BTreeMap::new();
    for victim in ticket
        .places
        .iter()
        .flat_map(|it| &it.victims)
        .filter(|it| it.end != "spared")
    {
        *victims.entry(&victim.role).or_default() += 1;
    }
    let victims = victims
        .iter()
        .map(|(role, tasks)| format!("{} of {role}", display::count(tasks, "task")));
    let beneficiary = tickets::beneficiary(ticket);
    let left = ticket.deadline_ms.saturating_sub(display::now().0);
    let cells = [
        text(&ticket.id),
        html! {
            @if ticket.claim.is_empty() { (beneficiary) }
            @else { (ticket.role) small { (link_why("claim", &beneficiary)) } }
        },
        html! { (victims.collect::<Vec<_>>().join(", ")) small { (tickets::phase(ticket)) } },
        text(tickets::rule(ticket)),
        html! {
            (countdown(ticket.deadline_ms))
            (bar(&[("borrowed", left)], ticket.deadline_ms.saturating_sub(ticket.opened_ms)))
        },
    ];
    (ticket.id.clone(), cells)
}

pub(super) fn countdown(deadline_ms: u64) -> Markup {
    let left = deadline_ms.saturating_sub(display::now().0);
    html! {
        time datetime=[Time(deadline_ms).text()] {
            @if left == 0 { "now" } @else { "in " (seconds(left)) }
        }
    }
}
