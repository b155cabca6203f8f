//! Reads which report `sreport` is asked for. Its words ignore case and may be abbreviated.

use std::ops::Range;

use jiff::ZonedDateTime;

use crate::getopt::Parsed;
use crate::time::past_moment;

pub(super) const HOUR_MS: u64 = 3_600_000;

/// The resources whose usage the masters record.
pub(super) const TRES: [&str; 4] = ["cpu", "mem", "billing", "gres/gpu"];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Report {
    Utilization,
    AccountsByUser,
    UsersByAccount,
    TopUsers,
}

/// How to print a time.
#[derive(Clone, Copy)]
pub(super) struct Unit {
    pub title: &'static str,
    /// `None` for only a percentage.
    pub seconds: Option<f64>,
    pub has_percent: bool,
}

pub(super) struct Request {
    pub report: Report,
    /// Whole hours, in milliseconds.
    pub period: Range<u64>,
    pub users: Option<Vec<String>>,
    pub clusters: Vec<String>,
    pub accounts: Option<Vec<String>>,
    pub format: Option<Vec<String>>,
    /// Indices of [`TRES`], ascending and not empty.
    pub tres: Vec<usize>,
    pub unit: Unit,
    pub top_count: usize,
    pub is_tree: bool,
    /// One line has all accounts of a user.
    pub is_grouped: bool,
    pub sorts_by_name: bool,
}

/// The first of the space-separated `names` that `word` abbreviates, or else nothing.
pub(super) fn expand(word: &str, names: &'static str) -> &'static str {
    let word = word.to_lowercase();
    let is_meant = |name: &&str| !word.is_empty() && name.starts_with(&word);
    names.split(' ').find(is_meant).unwrap_or_default()
}

fn report(kind: &str, name: &str) -> Result<Report, String> {
    const NAMES: &str =
        "utilization accountutilizationbyuser userutilizationbyaccount ua topusage topusers";
    match (expand(kind, "cluster user"), expand(name, NAMES)) {
        ("cluster", "utilization") => Ok(Report::Utilization),
        ("cluster", "accountutilizationbyuser") => Ok(Report::AccountsByUser),
        ("cluster", "userutilizationbyaccount" | "ua") => Ok(Report::UsersByAccount),
        ("user", "topusage" | "topusers") => Ok(Report::TopUsers),
        _ => Err(format!("the report '{kind} {name}' is not supported")),
    }
}

fn unit(word: &str) -> Result<Unit, String> {
    const NAMES: &str = "seconds minutes hours percent secper minper hourper";
    let (title, seconds, has_percent) = match expand(word, NAMES) {
        "seconds" => ("Seconds", Some(1.0), false),
        "minutes" => ("Minutes", Some(60.0), false),
        "hours" => ("Hours", Some(3_600.0), false),
        "percent" => ("Percentage of Total", None, true),
        "secper" => ("Seconds/Percentage of Total", Some(1.0), true),
        "minper" => ("Minutes/Percentage of Total", Some(60.0), true),
        "hourper" => ("Hours/Percentage of Total", Some(3_600.0), true),
        _ => return Err(format!("unknown time format {word}")),
    };
    Ok(Unit {
        title,
        seconds,
        has_percent,
    })
}

fn tres(list: &str) -> Result<Vec<usize>, String> {
    let list = list.to_lowercase();
    if let Some(name) = list
        .split(',')
        .find(|it| *it != "all" && !TRES.contains(it))
    {
        return Err(format!("the usage of '{name}' is not recorded"));
    }
    let is_listed = |at: &usize| list.split(',').any(|it| it == "all" || it == TRES[*at]);
    Ok((0..TRES.len()).filter(is_listed).collect())
}

/// Yesterday by default. Rounds to the nearest hour, so that `23:59:59` includes the day's last.
fn period(
    start: Option<&str>,
    end: Option<&str>,
    now: &ZonedDateTime,
) -> Result<Range<u64>, String> {
    let read = |text: &str, now: &ZonedDateTime| {
        past_moment(text, now).ok_or_else(|| format!("Invalid time specification: {text}"))
    };
    let round = |ms: u64| ms.saturating_add(HOUR_MS / 2) / HOUR_MS * HOUR_MS;
    let start = round(match start {
        Some(text) => read(text, now)?,
        None => read("today", &now.yesterday().map_err(|it| it.to_string())?)?,
    });
    let (end, now_ms) = (read(end.unwrap_or("today"), now)?, read("now", now)?);
    let end = if end < now_ms {
        round(end)
    } else {
        (now_ms / HOUR_MS + 1) * HOUR_MS
    };
    Ok(start..end.max(start.saturating_add(HOUR_MS)))
}

impl Request {
    pub(super) fn read(options: &Parsed) -> Result<Self, String> {
        let [kind, name, conditions @ ..] = options.operands.as_slice() else {
            return Err("expected a report, such as `cluster utilization`".to_owned());
        };
        let sort = options.get("sort").unwrap_or("time");
        let mut request = Self {
            report: report(kind, name)?,
            period: 0..0,
            users: None,
            clusters: Vec::new(),
            accounts: None,
            format: None,
            tres: tres(options.get("tres").unwrap_or("cpu"))?,
            unit: unit(options.get("time").unwrap_or("minutes"))?,
            top_count: 10,
            is_tree: false,
            is_grouped: false,
            sorts_by_name: match expand(sort, "name time") {
                "" => return Err(format!("unknown sort order {sort}")),
                order => order == "name",
            },
        };
        request.read_conditions(conditions)?;
        Ok(request)
    }

    fn read_conditions(&mut self, words: &[String]) -> Result<(), String> {
        const KEYS: &str = "start end users accounts clusters format topcount";
        let (mut start, mut end) = (None, None);
        let has_users = self.report != Report::Utilization;
        let is_top = self.report == Report::TopUsers;
        for word in words {
            let lower = word.to_lowercase();
            let (key, value) = match word.split_once('=') {
                Some((key, value)) => (expand(key, KEYS), value),
                None if ["tree", "group", "all_clusters"].contains(&&*lower) => (&*lower, ""),
                None if has_users => ("users", word.as_str()),
                None => ("clusters", word.as_str()),
            };
            let list = value.split(',').map(str::to_owned);
            match key {
                "start" => start = Some(value),
                "end" => end = Some(value),
                "format" => self.format.get_or_insert_default().extend(list),
                "users" if has_users => self.users.get_or_insert_default().extend(list),
                "accounts" if has_users => self.accounts.get_or_insert_default().extend(list),
                "tree" if has_users => self.is_tree = true,
                "group" if is_top => self.is_grouped = true,
                "topcount" if is_top => {
                    self.top_count = value
                        .parse()
                        .map_err(|_| format!("{word}: expected a number"))?;
                }
                "clusters" => self.clusters.extend(list),
                "all_clusters" => {}
                _ => return Err(format!("Unknown condition: {word}")),
            }
        }
        self.period = period(start, end, &ZonedDateTime::now())?;
        Ok(())
    }
}
