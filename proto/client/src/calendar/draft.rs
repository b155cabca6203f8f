//! A calendar entry as flags and files spell it. Its times stay text until a clock is known, since a
//! scenario or a replay has its own.

use std::collections::BTreeMap;

use mete_common::{hostlist, values};
use mete_model::calendar::{
    CalendarPatch, Entry, NEVER, Repeat, Running, Schedule, time_of_day, weekday,
};
use mete_model::quota::{Amounts, Kind};
use mete_model::{RolePath, Span, Timestamp};

use super::times::{self, Clock, DAY_MS};

/// The keys that [`Draft::set`] takes.
pub const KEYS: [&str; 18] = [
    "role",
    "maintenance",
    "guarantee",
    "nodes",
    "from",
    "start",
    "end",
    "duration",
    "repeat",
    "until",
    "time_zone",
    "exclusive",
    "by_name",
    "users",
    "groups",
    "roles",
    "running",
    "comment",
];

/// Entries by name; `None` removes one.
pub type Drafts = BTreeMap<String, Option<Draft>>;

/// An entry whose schedule is not resolved yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Draft {
    entry: Entry,
    is_maintenance: bool,
    /// Must be stated, so that a forgotten key does not stop the whole cluster.
    has_all_nodes: bool,
    times: BTreeMap<String, String>,
}

impl From<Entry> for Draft {
    fn from(entry: Entry) -> Self {
        let Schedule {
            period,
            repeat,
            zone,
        } = &entry.schedule;
        let end = if period.end == NEVER {
            "never".to_owned()
        } else {
            zone.format(period.end)
        };
        let mut times = vec![("time_zone", zone.name.clone())];
        if let Some(repeat) = repeat {
            // The period may begin in the middle of a day.
            let is_on_time = |at: &Timestamp| zone.to_local(*at) % DAY_MS == repeat.time.0;
            let starts = entry
                .schedule
                .within(period.clone())
                .take(3)
                .map(|it| it.start);
            let first = std::iter::once(period.start)
                .chain(starts)
                .find(is_on_time)
                .filter(|_| period.start.0 > 0);
            times.push((
                "start",
                first.map_or_else(
                    || time_of_day(repeat.time),
                    |it| format!("{:.10} {}", zone.format(it), time_of_day(repeat.time)),
                ),
            ));
            times.push(match repeat.length {
                length if length <= Span::days(1) => {
                    ("end", time_of_day(Span(repeat.time.0 + length.0)))
                }
                length => ("duration", format!("{}s", length.0 / 1000)),
            });
            times.push(("repeat", repeat.days_text()));
            times.extend((period.end < NEVER).then_some(("until", end)));
        } else {
            times.extend([("start", zone.format(period.start)), ("end", end)]);
        }
        Self {
            is_maintenance: entry.is_maintenance(),
            has_all_nodes: entry.is_maintenance() && entry.nodes.is_empty(),
            times: times
                .into_iter()
                .map(|(key, text)| (key.to_owned(), text))
                .collect(),
            entry,
        }
    }
}

impl Draft {
    /// The text of a key of the schedule.
    #[must_use]
    pub fn time(&self, key: &str) -> Option<&str> {
        self.times.get(key).map(String::as_str)
    }

    /// Sets one of [`KEYS`]. Lists are comma-separated, and `none` unsets.
    ///
    /// # Errors
    /// The value is invalid. Times are checked by [`Draft::resolve`].
    pub fn set(&mut self, key: &str, text: &str) -> Result<(), String> {
        let (entry, value) = (
            &mut self.entry,
            Some(text.trim()).filter(|it| *it != "none"),
        );
        let switch = || text.parse::<bool>().map_err(|_| "expected true or false");
        let role = || {
            value
                .map(RolePath::new)
                .transpose()
                .map_err(|bad| bad.to_string())
        };
        let names = || value.into_iter().flat_map(hostlist::split_list);
        match key {
            "comment" => text.clone_into(&mut entry.comment),
            _ if value == Some("") => return Err("must not be empty".to_owned()),
            "start" if !entry.schedule.period.is_empty() => return self.move_start(text),
            "role" => entry.role = role()?,
            "from" => entry.from = role()?,
            "maintenance" => self.is_maintenance = switch()?,
            "exclusive" => entry.exclusive = switch()?,
            "by_name" => entry.by_name = switch()?,
            "guarantee" => entry.guarantee = value.map(amounts).transpose()?.unwrap_or_default(),
            "users" => entry.users = names().map(str::to_owned).collect(),
            "groups" => entry.groups = names().map(str::to_owned).collect(),
            "roles" => {
                let roles: Result<_, _> = names().map(RolePath::new).collect();
                entry.roles = roles.map_err(|bad| bad.to_string())?;
            }
            "nodes" => {
                self.has_all_nodes = text.eq_ignore_ascii_case("all");
                let list = value.filter(|_| !self.has_all_nodes).unwrap_or_default();
                entry.nodes = hostlist::expand(list)?.into_iter().collect();
            }
            "running" => {
                entry.running = Running::ALL
                    .into_iter()
                    .find(|it| it.as_str() == text)
                    .ok_or("expected refuse, keep or evict")?;
            }
            _ => {
                let is_end = |key: &str| matches!(key, "end" | "duration");
                self.times
                    .retain(|other, _| other != key && !(is_end(key) && is_end(other)));
                self.times
                    .extend(value.map(|it| (key.to_owned(), it.to_owned())));
            }
        }
        Ok(())
    }

    /// Moves an existing entry. It keeps its length and, if only a time of day is given, its first date.
    fn move_start(&mut self, text: &str) -> Result<(), String> {
        let Schedule {
            period,
            repeat,
            zone,
        } = &self.entry.schedule;
        let length = repeat
            .map(|it| it.length)
            .or((period.end < NEVER).then(|| period.end.since(period.start)));
        let start = match crate::moment::time_of_day(text) {
            Some(_) if period.start.0 > 0 => format!("{:.10} {text}", zone.format(period.start)),
            Some(_) | None => text.to_owned(),
        };
        self.times.insert("start".to_owned(), start);
        length.map_or(Ok(()), |it| self.set("duration", &format!("{}ms", it.0)))
    }

    /// The entry that it describes at some time.
    ///
    /// # Errors
    /// The first fault.
    pub fn resolve(&self, name: &str, clock: &Clock) -> Result<Entry, String> {
        let is_shared = !self.is_maintenance && self.entry.has_guests();
        let fault = if self.is_maintenance == self.entry.role.is_some() && !is_shared {
            "give either a role, users, groups or roles, for a booking, or maintenance = true"
        } else if self.is_maintenance && self.entry.nodes.is_empty() && !self.has_all_nodes {
            "maintenance needs nodes: their names, or all"
        } else if self.has_all_nodes && !self.is_maintenance {
            "a booking must name its nodes; only maintenance takes all"
        } else {
            let entry = Entry {
                name: name.to_owned(),
                schedule: self.schedule(clock)?,
                is_shared,
                ..self.entry.clone()
            };
            return entry.validate().map(|()| entry);
        };
        Err(fault.to_owned())
    }

    /// Finds the faults that no clock would mend.
    pub(crate) fn check(&self, name: &str) -> Result<(), String> {
        let now = Timestamp(jiff::Timestamp::now().as_millisecond().unsigned_abs());
        let early = self.resolve(name, &Clock::utc(Timestamp(DAY_MS)));
        early
            .or_else(|_| self.resolve(name, &Clock::utc(now)))
            .map(drop)
    }

    fn schedule(&self, clock: &Clock) -> Result<Schedule, String> {
        let zone = self.time("time_zone").or(clock.zone.as_deref());
        let zone = times::zone(
            zone.ok_or("the local time zone has no name; give one, such as Europe/Berlin")?,
        )?;
        let start_text = self.time("start").unwrap_or("now");
        let start = times::moment(start_text, &zone, clock.now, None)
            .map_err(|it| format!("start: {it}"))?;
        let end_at = |key| match self.time(key) {
            None | Some("never") => Ok(NEVER),
            Some(text) => times::moment(text, &zone, clock.now, Some(start))
                .map_err(|it| format!("{key}: {it}")),
        };
        let duration = self
            .time("duration")
            .map(values::some_time)
            .transpose()
            .map_err(|it| format!("duration: {it}"))?;
        if duration.is_none() && self.time("end").is_none() {
            return Err("give an end or a duration; the end may be never".to_owned());
        }
        let end = duration.map_or_else(|| end_at("end"), |it| Ok(start.after(it)))?;
        let Some(days) = self.time("repeat") else {
            if self.time("until").is_some() {
                return Err("until needs repeat; a single window has an end".to_owned());
            }
            return Ok(Schedule {
                period: start..end,
                repeat: None,
                zone,
            });
        };
        let (local, bare_time) = (zone.to_local(start), crate::moment::time_of_day(start_text));
        let time = bare_time.unwrap_or(Span(local % DAY_MS));
        let days = crate::moment::days(days)
            .or_else(|| days.eq_ignore_ascii_case("weekly").then(|| weekday(local)));
        let days = days.ok_or(
            "repeat: expected daily, weekdays, weekends, weekly, or days such as mon,wed-fri",
        )?;
        let by_clock = self
            .time("end")
            .and_then(crate::moment::time_of_day)
            .map(|end| Span((end.0 + 2 * DAY_MS - time.0 - 1) % DAY_MS + 1));
        let length = duration
            .or(by_clock)
            .unwrap_or(Span(zone.to_local(end).saturating_sub(local)));
        let period = bare_time.map_or(start, |_| Timestamp(0))..end_at("until")?;
        Ok(Schedule {
            period,
            repeat: Some(Repeat { days, time, length }),
            zone,
        })
    }
}

fn amounts(text: &str) -> Result<Amounts, String> {
    let mut amounts = Amounts::new();
    for item in text.split(',') {
        let (kind, amount) = values::quota_amount(item.trim())?;
        if kind == Kind::Memory && amount.is_some_and(|it| it < 1 << 20) {
            return Err("mem needs a unit, such as 32GiB".to_owned());
        }
        if amounts.insert(kind.clone(), amount.unwrap_or(0)).is_some() {
            return Err(format!("{kind} is given twice"));
        }
    }
    Ok(amounts)
}

/// Resolves the entries of a file. One that has ended becomes a removal, so that the file still applies.
///
/// # Errors
/// The first fault, with its entry's name.
pub fn resolve_all(drafts: &Drafts, clock: &Clock) -> Result<CalendarPatch, String> {
    let entries = drafts.iter().map(|(name, draft)| {
        let entry = draft.as_ref().map(|it| it.resolve(name, clock)).transpose();
        let entry = entry.map_err(|fault| format!("calendar.{name}: {fault}"))?;
        Ok((
            name.clone(),
            entry.filter(|it| it.schedule.next(clock.now).is_some()),
        ))
    });
    entries.collect()
}
