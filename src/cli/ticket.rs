//! `mete ticket`: lists, shows and cancels preemptions.

use clap::Subcommand;
use mete_model::Code;
use mete_model::quota::Cause;
use mete_proto::admin::v1::object::Object as Content;
use mete_proto::admin::v1::{CancelTicketRequest, Filter, Kind, Object, Ticket, TicketVictim};
use mete_proto::types::v1::Resources;
use serde_json::{Value, json};

use super::support::client::Client;
use super::support::watch;
use crate::client::admin;
use crate::error::{CliError, Outcome};
use crate::output::{Listing, Row, display, print_one};

/// Terminal phases.
const TERMINAL_PHASES: [&str; 3] = ["consumed", "cancelled", "expired"];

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
///
/// # Errors
/// A call fails or is refused.
pub async fn run(client: &Client, command: Command) -> Outcome {
    match command {
        Command::List { all } => list(client, all).await,
        Command::Show { ticket } => show(client, &ticket).await,
        Command::Cancel { ticket, reason } => cancel(client, ticket, reason).await,
    }
}

async fn list(client: &Client, all: bool) -> Outcome {
    let open = ["planned", "notified", "releasing", "earmarked"];
    let states = open.iter().map(|word| (*word).to_owned());
    let filter = Filter {
        states: if all { Vec::new() } else { states.collect() },
        ..Filter::default()
    };
    watch::show(client, Kind::Ticket, filter, listing).await
}

/// Tickets as a table.
pub fn listing(revision: u64, objects: Vec<Object>) -> Listing {
    let tickets = objects.into_iter().filter_map(of);
    Listing {
        kind: "TicketList",
        revision: Some(revision),
        columns: vec![
            "TICKET", "RULE", "PHASE", "FOR", "ROLE", "TASKS", "DEADLINE", "NODES", "OPENED",
        ],
        narrow: 7,
        rows: tickets.map(|ticket| row(&ticket)).collect(),
        footer: String::new(),
        warnings: Vec::new(),
        fields: None,
    }
}

fn of(object: Object) -> Option<Ticket> {
    if let Content::Ticket(ticket) = object.object? {
        Some(ticket)
    } else {
        None
    }
}

fn victims(ticket: &Ticket) -> impl Iterator<Item = &TicketVictim> {
    ticket.places.iter().flat_map(|place| &place.victims)
}

/// `ended/total` victims, not counting spared ones.
fn tally(ticket: &Ticket) -> String {
    let all = victims(ticket)
        .filter(|victim| victim.end != "spared")
        .count();
    let left = victims(ticket)
        .filter(|victim| victim.end == "running")
        .count();
    format!("{}/{all}", all - left)
}

/// The rule's name and code; only the code if a newer master has sent an unknown one.
fn rule(ticket: &Ticket) -> String {
    let cause = ticket.cause.parse();
    cause.map_or_else(|_| ticket.cause.clone(), Cause::label)
}

fn beneficiary(ticket: &Ticket) -> String {
    match (ticket.claim.as_str(), ticket.cause.as_str()) {
        ("", "DRAIN") => "a drained node".to_owned(),
        ("", _) => "a limit".to_owned(),
        (claim, _) => format!("{}/{claim}", ticket.framework),
    }
}

fn row(ticket: &Ticket) -> Row {
    let is_over = TERMINAL_PHASES.contains(&ticket.phase.as_str());
    let nodes = ticket.places.iter().map(|place| place.node.as_str());
    let nodes: Vec<&str> = nodes.collect();
    let deadline = if is_over {
        "-".to_owned()
    } else {
        until(ticket.deadline_ms)
    };
    Row::new(
        ticket.id.clone(),
        vec![
            ticket.id.clone(),
            rule(ticket),
            ticket.phase.clone(),
            beneficiary(ticket),
            ticket.role.clone(),
            tally(ticket),
            deadline,
            nodes.join(","),
            display::ago(ticket.opened_ms),
        ],
        facts(ticket),
    )
}

/// `in 12s`, or `now` when it has passed.
fn until(at_ms: u64) -> String {
    match at_ms.saturating_sub(display::now().0) {
        0 => "now".to_owned(),
        left => format!("in {}", display::span(left)),
    }
}

fn facts(ticket: &Ticket) -> Value {
    let places = ticket.places.iter().map(|place| {
        let victims = place.victims.iter().map(|victim| {
            let run = victim.run.as_ref().and_then(|run| run.run.as_ref());
            json!({
                "framework": victim.framework,
                "task": run.map(|run| format!("{}#{}", run.task, run.attempt)),
                "end": victim.end,
                "role": display::known(&victim.role),
            })
        });
        json!({
            "node": place.node,
            "slots": place.slots,
            "need": display::resources(&place.need),
            "freed": display::resources(&place.freed),
            "victims": victims.collect::<Vec<Value>>(),
        })
    });
    json!({
        "name": ticket.id,
        "id": ticket.id,
        "cause": ticket.cause,
        "phase": ticket.phase,
        "framework": display::known(&ticket.framework),
        "claim": display::known(&ticket.claim),
        "role": display::known(&ticket.role),
        "opened": display::time(ticket.opened_ms),
        "deadline": display::time(ticket.deadline_ms),
        "ended": display::time(ticket.ended_ms),
        "places": places.collect::<Vec<Value>>(),
        "reason": display::known(&ticket.reason),
        "answers": ticket.answers,
        "launched": ticket.launched,
    })
}

async fn show(client: &Client, name: &str) -> Outcome {
    let (revision, object) = client.cluster.get(Kind::Ticket, name).await?;
    let missing = || CliError::new(Code::NotFound, format!("no ticket '{name}'"));
    let ticket = of(object).ok_or_else(missing)?;
    let text = sheet(&ticket);
    print_one(
        &client.style,
        "Ticket",
        Some(revision),
        facts(&ticket),
        &text,
    )
}

fn phase(ticket: &Ticket) -> String {
    let meaning = match ticket.phase.as_str() {
        "planned" => "the victims' frameworks have not been notified yet",
        "notified" => "the victims may run until the deadline",
        "releasing" => "the victims are stopping",
        "earmarked" => "the resources are free and held for the claim",
        "consumed" if ticket.claim.is_empty() => "all victims have ended",
        "consumed" => "the claim has received the resources",
        "expired" => "the claim did not use the resources in time",
        _ => return ticket.phase.clone(),
    };
    format!("{}: {meaning}", ticket.phase)
}

fn sheet(ticket: &Ticket) -> String {
    let launched = match ticket.launched {
        0 => String::new(),
        tasks => format!("{tasks} of the claim's tasks"),
    };
    let is_over = TERMINAL_PHASES.contains(&ticket.phase.as_str());
    let mut text = display::sheet(&[
        ("ticket", ticket.id.clone()),
        ("rule", rule(ticket)),
        ("phase", phase(ticket)),
        ("for", beneficiary(ticket)),
        ("role", ticket.role.clone()),
        ("opened", format!("{} ago", display::ago(ticket.opened_ms))),
        if is_over {
            ("ended", format!("{} ago", display::ago(ticket.ended_ms)))
        } else {
            ("deadline", until(ticket.deadline_ms))
        },
        ("launched", launched),
        ("reason", ticket.reason.clone()),
        ("answers", ticket.answers.join("; ")),
    ]);
    for place in &ticket.places {
        text += &format!("\n{}", place.node);
        if place.slots > 0 && !is_over {
            let need = display::amounts(&place.need);
            text += &format!("  {need} for {} of the claim's tasks", place.slots);
        }
        if place
            .freed
            .as_ref()
            .is_some_and(|it| *it != Resources::default())
        {
            text += &format!("  freed {}", display::amounts(&place.freed));
        }
        text += "\n";
        for victim in &place.victims {
            let run = victim.run.as_ref().and_then(|run| run.run.as_ref());
            let run = run.map(|run| format!("{}#{}", run.task, run.attempt));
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
    let answer = client
        .cluster
        .call(|channel| {
            let request = request.clone();
            async move { admin(channel).cancel_ticket(request).await }
        })
        .await?;
    let word = if client.globals.dry_run {
        "would be cancelled"
    } else {
        "cancelled"
    };
    let item = json!({
        "name": request.ticket,
        "id": request.ticket,
        "dry_run": request.dry_run,
    });
    let text = format!(
        "ticket {} {word}; victims that are not yet stopping keep running",
        request.ticket
    );
    print_one(
        &client.style,
        "TicketCancelled",
        Some(answer.revision),
        item,
        &text,
    )
}
