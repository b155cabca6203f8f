//! `scontrol create`, `update` and `delete` for reservations. One with the flag `MAINT` is a
//! maintenance window, and any other a booking.

use std::collections::BTreeSet;

use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::{note, out};
use mete_cli::people;
use mete_client::calendar::{self, Calendar, Clock, Draft};
use mete_common::hostlist;
use mete_model::calendar::{Entry, NEVER, Zone};
use mete_model::{Code, RolePath, Span, Timestamp};

use super::keyword;
use crate::commands::refusal::{DENIED, RESERVATION};
use crate::commands::{query, usage};
use crate::values;

const KEYS: &str = "ReservationName StartTime EndTime Duration Nodes NodeCnt NodeCount CoreCnt CoreCount TRES Licenses \
    PartitionName Users Groups Accounts Flags Comment";

const FLAGS: &str = "MAINTENANCE IGNORE_JOBS MAGNETIC DAILY WEEKLY WEEKDAY WEEKEND SPEC_NODES ALL_NODES STATIC_ALLOC \
    NO_HOLD_JOBS_AFTER_END";

/// The keys that say whom a reservation is for.
const GUESTS: [&str; 3] = ["Users", "Groups", "Accounts"];

/// Each key with its sign, if it was written `+=` or `-=`, and its value.
struct Settings<'a>(Vec<(&'static str, &'a str, &'a str)>);

impl<'a> Settings<'a> {
    fn parse(words: &'a [String]) -> Outcome<Self> {
        let words = words
            .iter()
            .filter(|it| keyword(it, "reservations").is_err());
        let settings = words.map(|word| {
            let (key, value) = word
                .split_once('=')
                .ok_or_else(|| usage(format!("Unknown parameter {word}")))?;
            let (key, sign) = key.split_at(key.trim_end_matches(['+', '-']).len());
            let key = keyword(key, KEYS)?;
            if value.is_empty() && key != "Comment" && !GUESTS.contains(&key)
                || !sign.is_empty()
                    && !["Nodes", "Flags", "Duration"].contains(&key)
                    && !GUESTS.contains(&key)
            {
                return Err(usage(format!("Invalid value: {word}")));
            }
            Ok((key, sign, value))
        });
        settings.collect::<Outcome<_>>().map(Self)
    }

    /// The last value of a key that begins like this.
    fn get(&self, key: &str) -> Option<&'a str> {
        self.0
            .iter()
            .rfind(|it| it.0.starts_with(key))
            .map(|it| it.2)
    }

    /// A list after this key's changes.
    fn list(&self, key: &str, mut list: BTreeSet<String>) -> Outcome<BTreeSet<String>> {
        for (_, sign, value) in self.0.iter().filter(|it| it.0 == key) {
            let names = hostlist::expand(value).map_err(usage)?;
            if let Some(name) = names.iter().find(|it| it.starts_with(['-', '+'])) {
                return Err(usage(format!(
                    "{key}={name} is not supported; list them, or use {key}+= and {key}-="
                )));
            }
            list.retain(|it| !sign.is_empty() && !names.contains(it));
            list.extend(names.into_iter().filter(|_| *sign != "-"));
            // `-=` must not open a reservation to everybody else.
            if list.is_empty() && !value.is_empty() {
                return Err(usage(format!("{key} must not become empty")));
            }
        }
        Ok(list)
    }

    /// Each flag, and whether it is set or cleared.
    fn flags(&self) -> Outcome<Vec<(&'static str, bool)>> {
        let flags = self
            .0
            .iter()
            .filter(|it| it.0 == "Flags")
            .flat_map(|it| it.2.split(',').map(|flag| (it.1, flag)));
        flags
            .map(|(sign, flag)| {
                Ok((
                    keyword(flag.trim_start_matches(['+', '-']), FLAGS)?,
                    sign != "-" && !flag.starts_with('-'),
                ))
            })
            .collect()
    }

    /// The booked amounts in mete's syntax.
    fn amounts(&self) -> Result<Vec<String>, String> {
        let mut amounts = Vec::from_iter(self.get("Core").map(|it| format!("cpu={it}")));
        for license in self.get("Licenses").iter().flat_map(|it| it.split(',')) {
            let (name, count) = license.split_once(':').unwrap_or((license, "1"));
            amounts.push(format!("count/{name}={count}"));
        }
        for item in self.get("TRES").iter().flat_map(|it| it.split(',')) {
            amounts.push(match item.split_once('=') {
                Some(("mem", size)) => format!("mem={}", values::bytes(size)?),
                Some(("node", count)) => return Err(format!("use NodeCnt={count}")),
                Some(_) | None => item
                    .replace("gres/", "")
                    .replace("license/", "count/")
                    .replace(':', "/"),
            });
        }
        Ok(amounts)
    }

    /// Sets the start and the end. A new start alone keeps the duration.
    fn set_times(
        &self,
        draft: &mut Draft,
        old: Option<&Entry>,
        now: Timestamp,
    ) -> Result<(), String> {
        if old.is_some()
            && ["StartTime", "EndTime", "Duration"]
                .iter()
                .all(|it| self.get(it).is_none())
        {
            return Ok(());
        }
        let moment = |key| {
            self.get(key)
                .map(|it| values::moment(it).map(|ms| if ms == 0 { now } else { Timestamp(ms) }))
                .transpose()
        };
        let old = old.and_then(|it| it.schedule.next(now));
        let start = moment("StartTime")?
            .or(old.as_ref().map(|it| it.start))
            .ok_or("A start time must be given.")?;
        let mut length = old.map(|it| {
            if it.end == NEVER {
                u64::MAX
            } else {
                it.end.since(it.start).0
            }
        });
        for (_, sign, text) in self.0.iter().filter(|it| it.0 == "Duration") {
            length = match (*sign, values::time_limit(text)?) {
                ("+", ms) => length.map(|it| it.saturating_add(ms)),
                ("-", ms) => length.map(|it| it.saturating_sub(ms)),
                (_, 0) if !text.starts_with('0') => Some(u64::MAX),
                (_, ms) => Some(ms),
            };
        }
        let end = moment("EndTime")?
            .or(length.map(|it| start.after(Span(it))))
            .ok_or("An end time or duration must be given.")?;
        draft.set("start", &Zone::default().format(start))?;
        draft.set(
            "end",
            &if end == NEVER {
                "never".to_owned()
            } else {
                Zone::default().format(end)
            },
        )
    }
}

/// Whether the words of an `update` are about a reservation.
pub(super) fn is_named(words: &[String]) -> bool {
    let has = |known| {
        words
            .iter()
            .filter_map(|it| it.split_once('='))
            .any(|it| keyword(it.0, known).is_ok())
    };
    has("ReservationName") && !has("JobId JobName")
}

/// `command` is `create`, `update` or `delete`.
pub(super) async fn run(client: &Client, command: &str, words: &[String]) -> Outcome<u8> {
    let words = match words {
        [kind, name] if command == "delete" && !name.contains('=') => &[format!("{kind}={name}")],
        words => words,
    };
    if !words.iter().any(|it| it.to_lowercase().starts_with("res")) {
        return Err(usage(format!("{command} supports only reservations"))
            .next("mete policy apply -f FILE", "change partitions"));
    }
    let (settings, calendar) = (
        Settings::parse(words)?,
        Calendar::fetch(&client.cluster).await?,
    );
    let owner = settings
        .get("Accounts")
        .or(settings.get("Users"))
        .or(settings.get("Groups"))
        .and_then(|it| it.split([',', '/']).next());
    let unused = (1..=u32::MAX)
        .map(|it| format!("{}_{it}", owner.unwrap_or("resv")))
        .find(|it| calendar.get(it).is_none());
    let name = settings
        .get("ReservationName")
        .map(str::to_owned)
        .or(unused)
        .unwrap_or_default();
    let change = async {
        let entry = match (command, calendar.get(&name)) {
            ("create", Some(_)) => {
                return Err(CliError::new(
                    Code::AlreadyExists,
                    "Duplicate reservation name",
                ));
            }
            ("update" | "delete", None) => return Err(CliError::new(Code::NotFound, RESERVATION)),
            ("delete", _) => None,
            _ => Some(Box::pin(build(client, &calendar, &name, &settings)).await?),
        };
        for warning in entry
            .iter()
            .flat_map(|it| people::unknown(&it.users, &it.groups))
        {
            note(&format!("scontrol: warning: {warning}"));
        }
        let patch = [(name.clone(), entry)].into();
        Ok(calendar::change(&client.cluster, &patch).await?)
    };
    let (failure, success) = match command {
        "create" => (
            "Error creating the reservation".to_owned(),
            format!("Reservation created: {name}\n"),
        ),
        "update" => (
            "Error updating the reservation".to_owned(),
            "Reservation updated.\n".to_owned(),
        ),
        _ => (
            format!("delete_reservation ReservationName={name}"),
            String::new(),
        ),
    };
    change.await.map_err(|mut error: CliError| {
        let known = [
            (Code::Denied, DENIED),
            (Code::Conflict, "Requested nodes are busy"),
        ];
        if let Some((_, text)) = known.into_iter().find(|it| error.is(it.0)) {
            error
                .facts
                .insert(0, std::mem::replace(&mut error.message, text.to_owned()));
        }
        error.message = format!("{failure}: {}", error.message);
        error
    })?;
    out(&success).map(|()| 0)
}

async fn build(
    client: &Client,
    calendar: &Calendar,
    name: &str,
    settings: &Settings<'_>,
) -> Outcome<Entry> {
    let (old, clock, flags) = (calendar.get(name), calendar.clock(), settings.flags()?);
    let flag = |name| flags.iter().rfind(|it| it.0 == name).map(|it| it.1);
    let is_maintenance = flag("MAINTENANCE").unwrap_or(old.is_some_and(Entry::is_maintenance));
    let mut entry = old.cloned().unwrap_or_default();
    let (amounts, count) = (settings.amounts().map_err(usage)?, settings.get("NodeC"));
    let is_all = settings
        .get("Nodes")
        .is_some_and(|it| it.eq_ignore_ascii_case("all"));
    if settings.get("Nodes").or(count).is_some()
        && settings.get("Core").or(settings.get("TRES")).is_some()
    {
        return Err(usage(
            "reserve either whole nodes, or CoreCnt and TRES anywhere",
        ));
    }
    if is_all && is_maintenance && settings.get("PartitionName").or(count).is_none() {
        entry.nodes.clear();
    } else if is_all
        || settings.get("Nodes").is_none()
            && (count.is_some() || amounts.is_empty() && settings.get("PartitionName").is_some())
    {
        entry.nodes = nodes_of(client, settings.get("PartitionName")).await?;
    } else if settings.get("Nodes").is_some() {
        let all = nodes_of(client, None).await?.into_iter();
        entry.nodes = settings.list(
            "Nodes",
            all.filter(|it| old.is_some_and(|old| old.covers(it)))
                .collect(),
        )?;
    } else if old.is_none() && amounts.is_empty() {
        return Err(usage(
            "CoreCnt, Nodes, NodeCnt, TRES or Licenses must be specified.",
        ));
    }
    entry.by_name = !is_maintenance
        && !entry.nodes.is_empty()
        && !flag("MAGNETIC").unwrap_or(old.is_some_and(|it| it.is_booking() && !it.by_name));
    Box::pin(set_guests(client, settings, &mut entry)).await?;
    if !is_maintenance {
        let needs_holder = !amounts.is_empty() || !entry.guarantee.is_empty();
        Box::pin(set_holder(client, settings, &mut entry, needs_holder)).await?;
    }
    entry.is_shared = !is_maintenance && entry.role.is_none();
    let mut changes = Vec::from_iter(old.is_none().then_some(("time_zone", "none")));
    let amounts = amounts.join(",");
    changes.extend((!amounts.is_empty()).then_some(("guarantee", &*amounts)));
    changes.extend(settings.get("Comment").map(|it| ("comment", it)));
    changes.extend(
        flag("IGNORE_JOBS").map(|is_set| ("running", if is_set { "keep" } else { "refuse" })),
    );
    for (name, days) in [
        ("DAILY", "daily"),
        ("WEEKLY", "weekly"),
        ("WEEKDAY", "weekdays"),
        ("WEEKEND", "weekends"),
    ] {
        changes.extend(flag(name).map(|is_set| ("repeat", if is_set { days } else { "none" })));
    }
    if flags.is_empty()
        && settings.get("StartTime").is_some()
        && entry
            .schedule
            .repeat
            .is_some_and(|it| it.days.is_power_of_two())
    {
        changes.push(("repeat", "weekly"));
    }
    let mut draft = Draft::from(entry);
    changes
        .into_iter()
        .try_for_each(|(key, text)| draft.set(key, text))
        .map_err(usage)?;
    settings
        .set_times(&mut draft, old, clock.now)
        .map_err(usage)?;
    let mut entry = draft.resolve(name, &clock).map_err(usage)?;
    if let Some(count) = count {
        entry.nodes = choose(
            client,
            calendar,
            &clock,
            &entry,
            values::count(count).map_err(usage)? as usize,
        )
        .await?;
    }
    Ok(entry)
}

/// Applies `Users`, `Groups` and `Accounts`. A former holder becomes one of the entry's roles.
async fn set_guests(client: &Client, settings: &Settings<'_>, entry: &mut Entry) -> Outcome {
    entry.users = settings.list("Users", entry.users.clone())?;
    entry.groups = settings.list("Groups", entry.groups.clone())?;
    entry.roles.extend(entry.role.take());
    if settings.get("Accounts").is_none() {
        return Ok(());
    }
    let (policy, names) = (
        query::policy(client).await?,
        query::partitions(client).await?,
    );
    let role_of = |account: &String| {
        let mapped = names
            .accounts
            .iter()
            .find(|it| it.name == *account)
            .map(|it| it.role.as_str());
        let role = policy
            .role_of_account(account)
            .or(mapped)
            .unwrap_or(account);
        RolePath::new(role).map_err(|_| usage("Invalid account specified"))
    };
    let accounts = entry
        .roles
        .iter()
        .map(|it| policy.account_of_role(it.as_str()).to_string());
    entry.roles = settings
        .list("Accounts", accounts.collect())?
        .iter()
        .map(role_of)
        .collect::<Outcome<_>>()?;
    Ok(())
}

/// A booking's only account holds it, unless it is shared already. One that needs a holder and has
/// no account takes its users' default role.
async fn set_holder(
    client: &Client,
    settings: &Settings<'_>,
    entry: &mut Entry,
    is_needed: bool,
) -> Outcome {
    if !entry.has_guests() {
        return Err(usage(
            "Either Users/Groups and/or Accounts must be specified.",
        ));
    }
    if entry.nodes.is_empty() && entry.names_people() {
        return Err(usage(
            "CoreCnt, TRES and Licenses belong to a whole account; give Accounts instead of Users",
        ));
    }
    if !entry.by_name
        && !entry.groups.is_empty()
        && settings.get("Flags").or(settings.get("Groups")).is_some()
    {
        return Err(usage("MAGNETIC does not work with Groups; list the Users"));
    }
    if is_needed && entry.roles.is_empty() {
        let (policy, names) = (
            query::policy(client).await?,
            query::partitions(client).await?,
        );
        let partition = settings.get("PartitionName").unwrap_or_default();
        entry.roles.extend(entry.users.iter().filter_map(|user| {
            let role = policy
                .default_role(user, partition)
                .map(|it| it.to_string());
            RolePath::new(&role.or_else(|| Some(names.partitions.first()?.role.clone()))?).ok()
        }));
    }
    if entry.roles.len() == 1 && (is_needed || !entry.is_shared) {
        entry.role = entry.roles.pop_first();
    }
    Ok(())
}

async fn nodes_of(client: &Client, partition: Option<&str>) -> Outcome<BTreeSet<String>> {
    let mut nodes = query::nodes(client, None, false).await?;
    if let Some(name) = partition {
        let group = query::partition_groups(client, &nodes, true)
            .await?
            .into_iter()
            .find(|it| it.partition == name);
        nodes = group
            .ok_or_else(|| usage("Invalid partition name specified"))?
            .nodes;
    }
    if nodes.is_empty() {
        return Err(usage("Requested node configuration is not available"));
    }
    Ok(nodes.iter().map(|it| it.name.clone()).collect())
}

/// `count` of the entry's nodes: first those that no other entry takes, that it had, and that are idle.
async fn choose(
    client: &Client,
    calendar: &Calendar,
    clock: &Clock,
    entry: &Entry,
    count: usize,
) -> Outcome<BTreeSet<String>> {
    let windows: Vec<_> = entry.schedule.within(clock.now..NEVER).take(366).collect();
    let overlaps = |other: &&Entry| {
        windows
            .iter()
            .any(|it| other.schedule.within(it.clone()).next().is_some())
    };
    let others: Vec<&Entry> = calendar
        .entries
        .iter()
        .filter(|it| it.name != entry.name)
        .filter(overlaps)
        .collect();
    let mut nodes = query::nodes(client, Some(&Vec::from_iter(entry.nodes.clone())), false).await?;
    nodes.sort_by_cached_key(|node| {
        let is_new = calendar
            .get(&entry.name)
            .is_none_or(|it| !it.covers(&node.name));
        (
            others.iter().any(|it| it.covers(&node.name)),
            is_new,
            node.state != "ready",
            node.granted.as_ref().map(|it| it.cpu_milli),
        )
    });
    let chosen = nodes
        .get(..count)
        .ok_or_else(|| usage("Requested node configuration is not available"))?;
    Ok(chosen.iter().map(|it| it.name.clone()).collect())
}
