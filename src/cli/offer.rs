//! `mete offer`: lists, shows and rescinds offers.

use clap::{Args, Subcommand};
use mete_cli::client::{admin, completions};
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::shared::ResourcesView;
use mete_cli::output::view::Time;
use mete_cli::output::{Listing, Table, View, display, view};
use mete_common::shell::quote;
use mete_model::{Bytes, Code, MilliCpu};
use mete_proto::admin::v1::object::Object as Content;
use mete_proto::admin::v1::{Filter, Kind, Object, OfferRow, RescindOffersRequest};
use mete_proto::types::v1::Resources;

use super::framework;
use super::support::{verdicts, watch};

/// Frameworks that hold offers longer than this on average are named in the footer.
const LONG_HOLD_MS: u64 = 1_000;

/// Maximum number of frameworks in the footer.
const MAX_SLOW_FRAMEWORKS: usize = 5;

/// `offer …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// List outstanding offers, and the frameworks that are slow to answer them
    List(OfferList),
    /// List ended offers and their outcomes, newest first
    ///
    /// The leader keeps the last 10,000 offers of its term.
    History(OfferHistory),
    /// Show an offer
    Show {
        /// Offer ID, such as o-3-17
        #[arg(value_name = "OFFER")]
        offer: String,
    },
    /// Withdraw open offers
    Rescind {
        /// Offer IDs, such as o-3-17
        #[arg(value_name = "OFFER", required = true)]
        offers: Vec<String>,
    },
}

/// `offer list`.
#[derive(Clone, Debug, Default, Args)]
pub struct OfferList {
    /// Only offers to this framework
    #[arg(long, value_name = "NAME", add = completions::frameworks())]
    pub framework: Option<String>,
    /// Only offers on this node
    #[arg(long, value_name = "NODE", add = completions::nodes())]
    pub node: Option<String>,
    /// Only unanswered offers
    #[arg(long)]
    pub open: bool,
}

/// `offer history`.
#[derive(Clone, Debug, Default, Args)]
pub struct OfferHistory {
    /// Only offers to this framework
    #[arg(long, value_name = "NAME", add = completions::frameworks())]
    pub framework: Option<String>,
    /// Only offers on this node
    #[arg(long, value_name = "NODE", add = completions::nodes())]
    pub node: Option<String>,
    /// Only offers with these outcomes
    #[arg(long = "state", value_name = "STATE", value_delimiter = ',',
        value_parser = ["accepted", "declined", "rescinded", "expired"])]
    pub states: Vec<String>,
    /// Maximum number of offers
    #[arg(long, value_name = "N", default_value_t = 100,
        value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub limit: u32,
}

/// Runs the subcommand.
///
/// # Errors
/// A call fails or is refused.
pub async fn run(client: &Client, command: Command) -> Outcome {
    match command {
        Command::List(flags) => list(client, flags).await,
        Command::History(flags) => history(client, flags).await,
        Command::Show { offer } => show(client, &offer).await,
        Command::Rescind { offers } => rescind(client, offers).await,
    }
}

async fn list(client: &Client, flags: OfferList) -> Outcome {
    let filter = Filter {
        framework: flags.framework.unwrap_or_default(),
        node: flags.node.unwrap_or_default(),
        states: flags.open.then(|| "open".to_owned()).into_iter().collect(),
        ..Filter::default()
    };
    let (_, frameworks) = client
        .cluster
        .list(Kind::Framework, Filter::default())
        .await?;
    let footer = slow_frameworks(&frameworks);
    watch::show(client, Kind::Offer, filter, |revision, objects| Listing {
        footer: footer.clone(),
        ..listing(revision, objects)
    })
    .await
}

/// Names the frameworks that are slow to answer offers, which keeps resources from the others.
fn slow_frameworks(frameworks: &[Object]) -> String {
    let counts = frameworks.iter().filter_map(|object| {
        let Some(Content::Framework(framework)) = &object.object else {
            return None;
        };
        let counts = framework.offer_counts.as_ref()?;
        (counts.average_hold_ms > LONG_HOLD_MS).then_some((framework, counts))
    });
    let mut slow: Vec<_> = counts.collect();
    slow.sort_by_key(|(_, counts)| std::cmp::Reverse(counts.average_hold_ms));
    let Some((slowest, _)) = slow.first() else {
        return String::new();
    };
    let all: Vec<String> = slow
        .iter()
        .take(MAX_SLOW_FRAMEWORKS)
        .map(|(framework, counts)| {
            let hold = display::span(counts.average_hold_ms);
            format!("{} {hold} ({} offers)", framework.name, counts.made)
        })
        .collect();
    format!(
        "frameworks holding offers > {} on average:  {}   mete framework show {}",
        display::span(LONG_HOLD_MS),
        all.join(", "),
        quote(&slowest.name)
    )
}

async fn history(client: &Client, flags: OfferHistory) -> Outcome {
    let filter = Filter {
        framework: flags.framework.clone().unwrap_or_default(),
        node: flags.node.unwrap_or_default(),
        states: flags.states,
        ..Filter::default()
    };
    let limit = usize::try_from(flags.limit).unwrap_or(usize::MAX);
    let (revision, ended) = client.cluster.some(limit, Kind::EndedOffer, filter).await?;
    if ended.is_empty() {
        framework::require_exists(client, flags.framework.as_deref()).await?;
    }
    history_listing(revision, ended).print(&client.style)
}

view! {
    struct OfferView(offer: &OfferRow) as "Offer" | "OfferList" | "OfferHistory" {
        id: String,
        framework: String,
        framework_id: String,
        role: String,
        claim: Option<String>,
        node: String,
        agent_id: String,
        resources: ResourcesView,
        slots: u32,
        age_ms: u64,
        expires_in_ms: u64,
        state: String,
        ended: Time = Time(offer.ended_ms),
        reason: Option<String>,
        name: String = offer.id.clone(),
    }
}

fn of(object: Object) -> Option<OfferRow> {
    let Content::Offer(offer) = object.object? else {
        return None;
    };
    Some(offer)
}

fn resources(offer: &OfferRow) -> Resources {
    offer.resources.clone().unwrap_or_default()
}

/// Starts a table with the columns that open and ended offers share.
fn table<'a>(kind: &'static str, offers: &'a [OfferRow]) -> Table<'a, OfferRow> {
    Table::new(kind, offers, OfferView::new)
        .column("OFFER", |offer| &offer.id)
        .column("FRAMEWORK", |offer| &offer.framework)
        .column("ROLE", |offer| &offer.role)
        .column("NODE", |offer| &offer.node)
        .column("CPU", |offer| MilliCpu(resources(offer).cpu_milli))
}

/// Offers as a listing.
pub fn listing(revision: u64, objects: Vec<Object>) -> Listing {
    let offers: Vec<OfferRow> = objects.into_iter().filter_map(of).collect();
    table("OfferList", &offers)
        .column("MEMORY", |offer| Bytes(resources(offer).memory_bytes))
        .column("DEVICES", |offer| display::devices(&offer.resources))
        .column("AGE", |offer| display::span(offer.age_ms))
        .column("EXPIRES", |offer| display::span(offer.expires_in_ms))
        .wide()
        .column("CLAIM", |offer| &offer.claim)
        .column("SLOTS", |offer| offer.slots)
        .column("STATE", |offer| &offer.state)
        .column("CORES", |offer| resources(offer).cores)
        .finish(revision)
}

/// Ended offers as a listing.
pub(super) fn history_listing(revision: u64, ended: Vec<Object>) -> Listing {
    let offers: Vec<OfferRow> = ended.into_iter().filter_map(of).collect();
    table("OfferHistory", &offers)
        .column("ENDED", |offer| display::ago(offer.ended_ms))
        .column("HELD", |offer| display::span(offer.age_ms))
        .column("STATE", |offer| &offer.state)
        .column("REASON", |offer| &offer.reason)
        .wide()
        .column("CLAIM", |offer| &offer.claim)
        .column("SLOTS", |offer| offer.slots)
        .column("MEMORY", |offer| Bytes(resources(offer).memory_bytes))
        .column("DEVICES", |offer| display::devices(&offer.resources))
        .finish(revision)
}

async fn show(client: &Client, id: &str) -> Outcome {
    let (revision, object) = client.cluster.get(Kind::Offer, id).await?;
    let Some(Content::Offer(offer)) = object.object else {
        return Err(CliError::new(Code::NotFound, format!("no offer '{id}'")));
    };
    let disk = match resources(&offer).disk_bytes {
        0 => String::new(),
        bytes => Bytes(bytes).to_string(),
    };
    let [first, second] = if offer.ended_ms == 0 {
        [
            ("age", display::span(offer.age_ms)),
            ("expires in", display::span(offer.expires_in_ms)),
        ]
    } else {
        [
            ("held", display::span(offer.age_ms)),
            ("ended", format!("{} ago", display::ago(offer.ended_ms))),
        ]
    };
    let text = display::sheet(&[
        ("offer", offer.id.clone()),
        ("state", offer.state.clone()),
        ("reason", offer.reason.clone()),
        (
            "framework",
            format!("{} ({})", offer.framework, offer.framework_id),
        ),
        ("role", offer.role.clone()),
        ("claim", offer.claim.clone()),
        ("node", format!("{} ({})", offer.node, offer.agent_id)),
        ("holds", display::amounts(&offer.resources)),
        ("disk", disk),
        ("slots", offer.slots.to_string()),
        first,
        second,
    ]);
    OfferView::new(&offer).print(&client.style, revision, &text)
}

async fn rescind(client: &Client, offers: Vec<String>) -> Outcome {
    let request = RescindOffersRequest {
        offers: offers.clone(),
        dry_run: client.globals.dry_run,
    };
    let answer = client
        .cluster
        .call(|channel| {
            let request = request.clone();
            async move { admin(channel).rescind_offers(request).await }
        })
        .await?;
    let word = if client.globals.dry_run {
        "would be rescinded"
    } else {
        "rescinded"
    };
    verdicts::show(client, "RescindedOffers", &offers, &answer.offers, word, 0)
}

#[cfg(test)]
mod tests {
    use mete_cli::output::Style;
    use mete_proto::admin::v1::{Framework, OfferCounts};

    use super::*;

    #[test]
    fn row_shows_expiry() {
        let offer = OfferRow {
            id: "o-3-17".to_owned(),
            framework: "batch".to_owned(),
            role: "ml".to_owned(),
            node: "n07".to_owned(),
            age_ms: 400,
            expires_in_ms: 9_600,
            ..OfferRow::default()
        };
        let object = Object {
            revision: 1,
            object: Some(Content::Offer(offer)),
        };
        let text = listing(1, vec![object])
            .text(&Style::default())
            .expect("a table");
        assert_eq!(
            text,
            "OFFER   FRAMEWORK  ROLE  NODE  CPU  MEMORY  DEVICES  AGE   EXPIRES\n\
             o-3-17  batch      ml    n07   0    0       -        0.4s  9.6s\n"
        );
    }

    #[test]
    fn footer_lists_slowest_frameworks_first() {
        let framework = |name: &str, made, average_hold_ms| Object {
            revision: 1,
            object: Some(Content::Framework(Framework {
                name: name.to_owned(),
                offer_counts: Some(OfferCounts {
                    made,
                    average_hold_ms,
                    ..OfferCounts::default()
                }),
                ..Framework::default()
            })),
        };
        let quick = framework("batch", 900, 40);
        assert_eq!(slow_frameworks(std::slice::from_ref(&quick)), "");
        let all = [
            quick,
            framework("flink", 3, 1_500),
            framework("spark", 12, 3_200),
        ];
        assert_eq!(
            slow_frameworks(&all),
            "frameworks holding offers > 1s on average:  spark 3.2s (12 offers), flink 1.5s (3 \
             offers)   mete framework show spark"
        );
    }
}
