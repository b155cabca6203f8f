//! `mete ticket`: lists, shows and cancels preemptions.

use clap::Subcommand;
use mete_cli::client::admin;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::shared::ResourcesView;
use mete_cli::output::view::Time;
use mete_cli::output::{Listing, Table, View, display, view};
use mete_cli::tickets::{OPEN, beneficiary, of, phase, rule};
use mete_model::Code;
use mete_proto::admin::v1::{
    CancelTicketRequest, Filter, Kind, Object, Ticket, TicketPlace, TicketVictim,
};
use mete_proto::types::v1::Resources;

use super::support::watch;

/// `ticket …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// List preemptions in progress, with their beneficiary, rule and deadline
    List {
        /// Include tickets that have ended
        #[arg(long)]
        all: bool,
    },
    /// Show a ticket and the state of each victim
    Show {
        /// Ticket ID, such as t-17
        #[arg(value_name = "TICKET")]
        ticket: String,
    },
    /// Cancel a preemption; victims that are not yet stopping keep running
    Cancel {
        /// Ticket ID, such as t-17
        #[arg(value_name = "TICKET")]
        ticket: String,
        /// Reason to record in the ticket
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
}

/// Runs the subcommand.
pub async fn run(client: &Client, command: Command) -> Outcome {
    match command {
        Command::List { all } => list(client, all).await,
        Command::Show { ticket } => show(client, &ticket).await,
        Command::Cancel { ticket, reason } => cancel(client, ticket, reason).await,
    }
}

async fn list(client: &Client, all: bool) -> Outcome {
    let states = OPEN.iter().map(|word| (*word).to_owned());
    let filter = Filter {
        states: if all { Vec::new() } else { states.collect() },
        ..Filter::default()
    };
    watch::show(client, Kind::Ticket, filter, listing).await
}

view! {
    struct TicketView(ticket: &Ticket) as "Ticket" | "TicketList" {
        name: String = ticket.id.clone(),
        id: String,
        cause: String,
        phase: String,
        framework: Option<String>,
        claim: Option<String>,
        role: Option<String>,
        opened: Time = Time(ticket.opened_ms),
        deadline: Time = Time(ticket.deadline_ms),
        ended: Time = Time(ticket.ended_ms),
        places: Vec<TicketPlaceView> = ticket.places.iter().map(TicketPlaceView::new).collect(),
        reason: Option<String>,
        answers: Vec<String>,
        launched: u32,
    }
    struct TicketPlaceView(place: &TicketPlace) {
        node: String,
        slots: u32,
        need: ResourcesView,
        freed: ResourcesView,
        victims: Vec<TicketVictimView> = place.victims.iter().map(TicketVictimView::new).collect(),
    }
    struct TicketVictimView(victim: &TicketVictim) {
        framework: String,
        task: Option<String> = run_of(victim).map(display::run),
        pod: Option<String>,
        end: String,
        role: Option<String>,
    }
    struct TicketCancelledView as "TicketCancelled" { name: String, id: String, dry_run: bool }
}

/// Tickets as a listing.
pub fn listing(revision: u64, objects: Vec<Object>) -> Listing {
    let tickets: Vec<Ticket> = objects.into_iter().filter_map(of).collect();
    Table::new("TicketList", &tickets, TicketView::new)
        .column("TICKET", |ticket| &ticket.id)
        .column("RULE", rule)
        .column("PHASE", |ticket| &ticket.phase)
        .column("FOR", beneficiary)
        .column("ROLE", |ticket| &ticket.role)
        .column("TASKS", tally)
        .column("DEADLINE", deadline)
        .wide()
        .column("NODES", |ticket| {
            let nodes = ticket.places.iter().map(|place| place.node.as_str());
            nodes.collect::<Vec<_>>().join(",")
        })
        .column("OPENED", |ticket| display::ago(ticket.opened_ms))
        .finish(revision)
}

fn is_over(ticket: &Ticket) -> bool {
    matches!(ticket.phase.as_str(), "consumed" | "cancelled" | "expired")
}

fn run_of(victim: &TicketVictim) -> Option<&mete_proto::types::v1::Run> {
    victim.run.as_ref()?.run.as_ref()
}

/// `ended/total` victims, not counting spared ones.
fn tally(ticket: &Ticket) -> String {
    let victims = || ticket.places.iter().flat_map(|place| &place.victims);
    let all = victims().filter(|victim| victim.end != "spared").count();
    let left = victims().filter(|victim| victim.end == "running").count();
    format!("{}/{all}", all - left)
}

/// `in 12s`, or `now` when it has passed; empty if the ticket has ended.
fn deadline(ticket: &Ticket) -> String {
    match ticket.deadline_ms.saturating_sub(display::now().0) {
        _ if is_over(ticket) => String::new(),
        0 => "now".to_owned(),
        left if !mete_model::quota::is_deadline(mete_model::Span(left)) => "none".to_owned(),
        left => format!("in {}", display::span(left)),
    }
}

async fn show(client: &Client, name: &str) -> Outcome {
    let (revision, object) = client.cluster.get(Kind::Ticket, name).await?;
    let missing = || CliError::new(Code::NotFound, format!("no ticket '{name}'"));
    let ticket = of(object).ok_or_else(missing)?;
    TicketView::new(&ticket).print(&client.style, revision, &sheet(&ticket))
}

fn sheet(ticket: &Ticket) -> String {
    let launched = match ticket.launched {
        0 => String::new(),
        tasks => format!("{tasks} of the claim's tasks"),
    };
    let mut text = display::sheet(&[
        ("ticket", ticket.id.clone()),
        ("rule", rule(ticket)),
        ("phase", phase(ticket)),
        ("for", beneficiary(ticket)),
        ("role", ticket.role.clone()),
        ("opened", format!("{} ago", display::ago(ticket.opened_ms))),
        if is_over(ticket) {
            ("ended", format!("{} ago", display::ago(ticket.ended_ms)))
        } else {
            ("deadline", deadline(ticket))
        },
        ("launched", launched),
        ("reason", ticket.reason.clone()),
        ("answers", ticket.answers.join("; ")),
    ]);
    for place in &ticket.places {
        text += &format!("\n{}", place.node);
        if place.slots > 0 && !is_over(ticket) {
            let need = display::amounts(&place.need);
            text += &format!("  {need} for {} of the claim's tasks", place.slots);
        }
        if place.freed.clone().unwrap_or_default() != Resources::default() {
            text += &format!("  freed {}", display::amounts(&place.freed));
        }
        text += "\n";
        for victim in &place.victims {
            let run = run_of(victim).map(|it| display::run_or_pod(it, &victim.pod));
            text += &format!("  {}/{}", victim.framework, run.unwrap_or_default());
            if !victim.role.is_empty() {
                text += &format!("  role {}", victim.role);
            }
            text += &format!("  {}\n", victim.end);
        }
    }
    text
}

async fn cancel(client: &Client, ticket: String, reason: Option<String>) -> Outcome {
    let request = CancelTicketRequest {
        ticket,
        reason: reason.unwrap_or_default(),
        dry_run: client.globals.dry_run,
    };
    let call = |channel| async { admin(channel).cancel_ticket(request.clone()).await };
    let answer = client.cluster.call(call).await?;
    let id = &request.ticket;
    let word = client.word("cancelled", "would be cancelled");
    let text = format!(
        "ticket {id} {word}; victims that are not yet stopping keep running, but a job that still needs their room gets a new ticket and grace"
    );
    TicketCancelledView::new(id, id, request.dry_run).print(&client.style, answer.revision, &text)
}
