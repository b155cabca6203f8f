//! `mete calendar`: lists and changes bookings and maintenance windows.

use clap::{Args, Subcommand};
use mete_cli::client::completions;
use mete_cli::command::Client;
use mete_cli::confirm::confirm_protected;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::{Table, View, view};
use mete_cli::people;
use mete_client::calendar::{self, Calendar, Draft, describe, summary};
use mete_model::Code;
use mete_model::calendar::{CalendarPatch, Entry, Running};

use super::quota::calendar::{CalendarEntryView, state};
use super::quota::change::Change;
use super::quota::plan::{self, QuotaPlanView};
use super::quota::warnings;

/// `calendar …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// List the bookings and maintenance windows that have not ended
    List,
    /// Give a role more resources for a time, or keep nodes for some users, groups or roles
    #[command(after_help = TIME_HELP, mut_arg("role", |it| it.required_unless_present_any(["users", "groups", "roles"])))]
    Book(Box<Booking>),
    /// Take nodes out of service for a time; jobs that end before it still start
    #[command(after_help = TIME_HELP, mut_arg("nodes", |it| it.required(true)))]
    Maintain(Box<Window>),
    /// Change an entry; a new start keeps its length, and none unsets a setting
    #[command(after_help = TIME_HELP)]
    Set(Box<Booking>),
    /// Remove an entry, even one that has begun
    Rm {
        /// Name of the entry
        #[arg(value_name = "NAME")]
        name: String,
    },
}

const TIME_HELP: &str = "\
A TIME is now, now+2h, 16:00, tomorrow, thursday, 'thu 9:00', 2027-01-07 or 2027-01-07T09:00. An end
without a time of day includes that day. With --dry-run, the effects are shown as by `quota plan`.";

/// The flags of every entry.
#[derive(Clone, Debug, Args)]
pub struct Window {
    /// Name of the entry
    #[arg(value_name = "NAME")]
    name: String,
    /// Whole nodes, such as gpu[01-04],n7; maintenance also takes all
    #[arg(long, value_name = "LIST", add = completions::nodes())]
    #[allow(rustdoc::broken_intra_doc_links, reason = "help text")]
    nodes: Option<String>,
    /// Keep the nodes for these users; in maintenance, for their jobs with --reservation NAME
    #[arg(long, value_name = "NAME,…")]
    users: Option<String>,
    /// Keep the nodes for the members of these Unix groups, whose jobs need --reservation NAME
    #[arg(long, value_name = "NAME,…")]
    groups: Option<String>,
    /// Keep the nodes for jobs of these roles, each charged to its own
    #[arg(long, value_name = "ROLE,…")]
    roles: Option<String>,
    /// When it begins [default: now]
    #[arg(long, value_name = "TIME")]
    start: Option<String>,
    /// When it ends, or never
    #[arg(long, value_name = "TIME")]
    end: Option<String>,
    /// How long it lasts
    #[arg(long, value_name = "DURATION", conflicts_with = "end")]
    duration: Option<String>,
    /// Begin again daily, weekly, on weekdays, on weekends, or on days such as mon,wed-fri
    #[arg(long, value_name = "DAYS")]
    repeat: Option<String>,
    /// When it stops repeating
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Time zone, such as Europe/Berlin [default: that of this machine]
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// If running jobs are in the way: refuse the entry (the default), keep them, or evict them for maintenance
    #[arg(long, value_name = "ACTION", value_parser = ["refuse", "keep", "evict"])]
    running: Option<String>,
    /// Text that is shown with it
    #[arg(long, value_name = "TEXT")]
    comment: Option<String>,
}

/// The flags of a booking.
#[derive(Clone, Debug, Args)]
pub struct Booking {
    /// Role that holds the booking
    #[arg(long, value_name = "ROLE", add = completions::roles())]
    role: Option<String>,
    /// Amounts to add to its guarantee, such as gpu=32,cpu=256
    #[arg(long, value_name = "KIND=AMOUNT,…")]
    guarantee: Option<String>,
    /// Role that gives up the capacity [default: it must fit beside all guarantees]
    #[arg(long, value_name = "ROLE", add = completions::roles())]
    from: Option<String>,
    #[command(flatten)]
    window: Window,
    /// Do not lend what the holder leaves idle
    #[arg(long, value_name = "YES", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    exclusive: Option<String>,
    /// Keep the nodes for jobs with --reservation NAME
    #[arg(long, value_name = "YES", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    by_name: Option<String>,
}

/// The given flags, by their keys in a file.
type Settings = Vec<(&'static str, String)>;

macro_rules! given {
    ($flags:expr; $($key:ident)+) => {
        [$($flags.$key.clone().map(|it| (stringify!($key), it))),+].into_iter().flatten()
    };
}

impl Window {
    fn settings(&self) -> Settings {
        given!(self; nodes users groups roles start end duration repeat until time_zone running comment).collect()
    }
}

impl Booking {
    fn settings(&self) -> Settings {
        given!(self; role guarantee from exclusive by_name)
            .chain(self.window.settings())
            .collect()
    }
}

view! {
    struct CalendarChangedView as "CalendarChanged" {
        name: String,
        /// Null if it is removed.
        entry: Option<CalendarEntryView>,
        plan: Option<QuotaPlanView>,
        dry_run: bool,
    }
}

/// Runs the subcommand.
///
/// # Errors
/// A flag is invalid, or the leader refuses the change.
pub async fn run(client: &Client, command: Command) -> Outcome {
    let calendar = Calendar::fetch(&client.cluster).await?;
    let (name, settings, is_new) = match &command {
        Command::List => return list(client, &calendar),
        Command::Book(flags) => (&flags.window.name, Some(flags.settings()), true),
        Command::Maintain(flags) => (
            &flags.name,
            Some([flags.settings(), vec![("maintenance", true.to_string())]].concat()),
            true,
        ),
        Command::Set(flags) => (&flags.window.name, Some(flags.settings()), false),
        Command::Rm { name } => (name, None, false),
    };
    let mut draft = match (calendar.get(name), is_new) {
        (None, true) => Draft::default(),
        (Some(entry), false) => Draft::from(entry.clone()),
        (None, false) => {
            let error = CliError::new(
                Code::NotFound,
                format!("the calendar has no entry '{name}'"),
            );
            return Err(error.next("mete calendar list", "list those that have not ended"));
        }
        (Some(entry), true) => {
            let error = CliError::new(
                Code::AlreadyExists,
                format!("{} already exists", entry.title()),
            );
            return Err(error.next(format!("mete calendar set {name} …"), "change it"));
        }
    };
    if settings.as_ref().is_some_and(Vec::is_empty) {
        return Err(CliError::new(
            Code::Usage,
            "give a setting to change, such as --end",
        ));
    }
    for (key, text) in settings.iter().flatten() {
        draft
            .set(key, text)
            .map_err(|fault| CliError::flag(&format!("--{}", key.replace('_', "-")), fault))?;
    }
    change(client, &calendar, name, settings.map(|_| draft)).await
}

/// Puts or removes an entry.
async fn change(client: &Client, calendar: &Calendar, name: &str, draft: Option<Draft>) -> Outcome {
    let clock = calendar.clock();
    let entry = draft
        .as_ref()
        .map(|it| it.resolve(name, &clock))
        .transpose();
    let entry = entry.map_err(|fault| CliError::new(Code::Usage, fault))?;
    if let Some(ended) = entry
        .as_ref()
        .filter(|it| it.schedule.next(clock.now).is_none())
    {
        let error = CliError::new(
            Code::Usage,
            format!("no window of it is still to come: {}", ended.schedule),
        );
        return Err(match calendar.get(name) {
            Some(_) => error.next(format!("mete calendar rm {name}"), "end it now"),
            None => error,
        });
    }
    warnings::print(
        entry
            .iter()
            .flat_map(|it| {
                [
                    interrupted(calendar, it),
                    people::unknown(&it.users, &it.groups),
                ]
                .concat()
            })
            .collect(),
    );
    let (verb, done, shown) = match (calendar.get(name), &entry) {
        (old, None) => ("remove", "removed", old),
        (None, new) => ("add", "added", new.as_ref()),
        (Some(_), new) => ("change", "changed", new.as_ref()),
    };
    let shown = shown.map(describe).unwrap_or_default();
    let view = entry
        .as_ref()
        .map(|it| CalendarEntryView::new(it, clock.now));
    let mut view = CalendarChangedView::new(name, view, None, client.globals.dry_run);
    if view.dry_run {
        let change = Change {
            calendar: [(name.to_owned(), draft)].into(),
            ..Change::default()
        };
        let plan = plan::plan_change(client, change).await?;
        view.plan = Some(QuotaPlanView::new(&plan));
        return view.print(
            &client.style,
            plan.revision,
            &format!(
                "would {verb} {name}\n{}",
                plan::effects(client, &plan).await?
            ),
        );
    }
    confirm_protected(client, &[format!("{verb} {shown}")])?;
    let patch = CalendarPatch::from([(name.to_owned(), entry)]);
    let revision = calendar::change(&client.cluster, &patch).await?;
    view.print(&client.style, revision, &format!("{done} {shown}"))
}

/// A warning for each single booking that maintenance overrides.
fn interrupted(calendar: &Calendar, entry: &Entry) -> Vec<String> {
    let overrides = entry.is_maintenance() && entry.running != Running::Refuse;
    let bookings = calendar
        .entries
        .iter()
        .filter(|it| overrides && it.is_booking() && it.schedule.repeat.is_none());
    bookings
        .filter(|it| {
            entry
                .schedule
                .within(it.schedule.period.clone())
                .next()
                .is_some()
        })
        .filter(|it| !it.guarantee.is_empty() || it.nodes.iter().any(|node| entry.covers(node)))
        .map(|it| format!("it overlaps {}", describe(it)))
        .collect()
}

fn list(client: &Client, calendar: &Calendar) -> Outcome {
    let (mut entries, now) = (calendar.entries.clone(), calendar.now);
    entries.sort_by_key(|it| it.schedule.next(now).map(|it| it.start));
    Table::new("CalendarList", &entries, |it| {
        CalendarEntryView::new(it, now)
    })
    .column("NAME", |it| &it.name)
    .column("KIND", |it| it.kind())
    .column("STATE", |it| state(it, now))
    .column("WHAT", summary)
    .column("WHEN", |it| &it.schedule)
    .column("COMMENT", |it| &it.comment)
    .finish(calendar.revision)
    .print(&client.style)
}
