//! Prints a report of `sreport`: its title, and a row for each line and resource.

use mete_cli::error::Outcome;
use uzers::os::unix::UserExt as _;

use super::lines::{Line, Seconds};
use super::request::{Report, Request, TRES, Unit, expand};
use crate::commands::syntax::accounting_table;
use crate::getopt::Parsed;
use crate::status::cluster;
use crate::status::format::{Field, Value, field, text};
use crate::time::timestamp;

struct Row {
    account: String,
    user: String,
    tres: &'static str,
    used: f64,
    /// The whole cluster's.
    capacity: f64,
    unit: Unit,
}

impl Row {
    fn time(&self, seconds: f64) -> Value {
        let percent = 100.0 * seconds / self.capacity.max(1.0);
        text(match self.unit.seconds.map(|unit| seconds / unit) {
            Some(time) if self.unit.has_percent => format!("{time:.0}({percent:.2}%)"),
            Some(time) => format!("{time:.0}"),
            None => format!("{percent:.2}%"),
        })
    }

    fn proper_name(&self) -> Value {
        let user = uzers::get_user_by_name(&self.user);
        let gecos = user.as_ref().and_then(|it| it.gecos().to_str());
        text(gecos.and_then(|it| it.split(',').next()).unwrap_or(""))
    }
}

#[rustfmt::skip]
const UTILIZATION: &[Field<Row>] = &[
    field("", "", "Cluster%9", |_| text(cluster::name())),
    field("", "TRES Name", "TresName%14", |it| text(it.tres)),
    field("", "", "Allocated%8", |it| it.time(it.used)),
    field("", "", "Idle%8", |it| it.time(it.capacity - it.used)),
    field("", "", "Reported%8", |it| it.time(it.capacity)),
    field("", "", "Down%8", |it| it.time(0.0)),
    field("", "PLND Down", "PlannedDown%8 PLNDDown%8", |it| it.time(0.0)),
    field("", "Planned", "Planned%8 Reserved%8", |it| it.time(0.0)),
    field("", "Over Comm", "Overcommitted%9", |it| it.time(0.0)),
];

#[rustfmt::skip]
const USAGE: &[Field<Row>] = &[
    field("", "", "Cluster%9", |_| text(cluster::name())),
    field("", "TRES Name", "TresName%14", |it| text(it.tres)),
    field("", "Account", "Accounts%15", |it| text(&it.account)),
    field("", "", "Login%9", |it| text(&it.user)),
    field("", "Proper Name", "Proper%15", Row::proper_name),
    field("", "", "Used%8", |it| it.time(it.used)),
    field("", "", "Energy%8", |it| it.time(0.0)),
];

/// The fields of [`USAGE`] that are not times.
const USAGE_TEXTS: &str = "cluster tresname accounts login proper";

/// The columns, with those of times wide enough for `most` seconds.
fn columns(request: &Request, has_tres: bool, most: f64) -> String {
    let (default, texts) = match request.report {
        Report::Utilization => (
            "Cluster,TresName,Allocated,Down,PlannedDown,Idle,Planned,Reported",
            "cluster tresname",
        ),
        Report::AccountsByUser => (
            "Cluster,Account,Login,Proper,TresName,Used,Energy",
            USAGE_TEXTS,
        ),
        Report::UsersByAccount | Report::TopUsers => (
            "Cluster,Login,Proper,Account,TresName,Used,Energy",
            USAGE_TEXTS,
        ),
    };
    let left_out = if has_tres { "Energy" } else { "TresName" };
    let names: Vec<&str> = match &request.format {
        Some(names) => names.iter().map(String::as_str).collect(),
        None => default.split(',').filter(|it| *it != left_out).collect(),
    };
    let mut width = format!("{most:8.0}").len();
    if request.unit.has_percent && request.unit.seconds.is_some() {
        width += "(100.00%)".len();
    }
    let sized = names.into_iter().map(|name| match expand(name, texts) {
        "accounts" if request.is_tree => format!("{name}%-20"),
        "" if !name.is_empty() && !name.contains('%') => format!("{name}%{width}"),
        _ => name.to_owned(),
    });
    sized.collect::<Vec<_>>().join(",")
}

fn title(request: &Request, has_tres: bool) -> String {
    let (start, end) = (request.period.start, request.period.end);
    let period = format!("{} - {}", timestamp(start), timestamp(end - 1_000));
    let long = format!("{period} ({} secs)", (end - start) / 1_000);
    let title = match request.report {
        Report::Utilization => format!("Cluster Utilization {period}"),
        Report::AccountsByUser => format!("Cluster/Account/User Utilization {long}"),
        Report::UsersByAccount => format!("Cluster/User/Account Utilization {long}"),
        Report::TopUsers => format!("Top {} Users {long}", request.top_count),
    };
    let resource = match request.unit.seconds {
        None => "",
        Some(_) if has_tres => "TRES ",
        Some(_) => "CPU ",
    };
    let (rule, unit) = ("-".repeat(80), request.unit.title);
    format!("{rule}\n{title}\nUsage reported in {resource}{unit}\n{rule}\n")
}

pub(super) fn render(
    options: &Parsed,
    request: &Request,
    lines: &[Line],
    capacity: Seconds,
) -> Outcome<String> {
    let mut rows = Vec::new();
    for line in lines {
        rows.extend(request.tres.iter().map(|&at| Row {
            account: line.account.clone(),
            user: line.user.clone(),
            tres: TRES[at],
            used: line.used[at],
            capacity: capacity[at],
            unit: request.unit,
        }));
    }
    let most = |of: fn(&Row) -> f64| rows.iter().map(of).fold(0.0, f64::max);
    let (fields, most) = if request.report == Report::Utilization {
        (UTILIZATION, most(|it| it.capacity))
    } else {
        (USAGE, most(|it| it.used))
    };
    let has_tres = options.has("tres");
    let table = accounting_table(options, fields, &columns(request, has_tres, most))?;
    Ok(if options.has("noheader") {
        table.render(&rows, false)
    } else {
        title(request, has_tres) + &table.render(&rows, true)
    })
}
