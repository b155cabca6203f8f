//! The entities of `sacctmgr` that do not come from the policy: the types of resources, the
//! settings, and those of which mete has none.

use std::time::Instant;

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::globals::Globals;
use mete_cli::output::{display, out};
use serde_json::Value;

use super::Listing;
use crate::commands::query;
use crate::commands::syntax::{accounting_table, print, print_document, wants_document};
use crate::getopt::Parsed;
use crate::status::format::{Field, absent, field, number, text};
use crate::status::json::{TRES, document, object};
use crate::time;

/// Entities with no lines, and their default columns.
#[rustfmt::skip]
const EMPTY: [(&str, &str); 8] = [
    ("event", "Cluster,NodeName,TimeStart,TimeEnd,State,Reason,User"),
    ("federation", "Federation,Cluster,ID%2,Features,FedState"),
    ("problem", "Cluster,Account,User,Problem"),
    ("reservation", "Cluster,Name,TRES,TimeStart,TimeEnd,UnusedWall"),
    ("resource", "Name%10,Server,Type,Count,Allocated,ServerType"),
    ("runawayjob", "ID%12,Name%10,Partition,Cluster,State%10,TimeStart,TimeEnd"),
    ("transaction", "Time,Action,Actor,Where,Info"),
    ("wckey", "WCKey,Cluster,User"),
];

#[rustfmt::skip]
const FIELDS: &[Field<(u32, &str, &str)>] = &[
    field("", "", "ID%6", |it| number(it.0)),
    field("", "", "Type%8", |it| text(it.1)),
    field("", "", "Name%15", |it| text(it.2)),
    absent("", "% Allocated", "Allocated%11", ""),
    absent("", "", "Account%10 Action%20 Actor%10 Associations%10 Cluster%10 ClusterNodes%20 Count%6", ""),
    absent("", "", "CountAllowed%9 CountUsed%6 Description%20 Duration%13 End%19 Event%7 EventRaw%8", ""),
    absent("", "", "Features%20 Federation%10 FedState%12 Flags%20 Info%20 Manager%10 NodeName%-15", ""),
    absent("", "", "NodeNames%20 Partition%10 PercentAllowed%9 PercentUsed%6 Problem%40 Reason%30", ""),
    absent("", "", "Server%10 ServerType%10 Start%19 State%6 StateRaw%8 Time%19 TimeEnd%19 TimeStamp%19", ""),
    absent("", "", "TimeStart%19 TRES%30 UnusedWall%10 User%10 WCKey%10 Where%20 LastConsumed%12", ""),
];

pub(super) fn entities() -> impl Iterator<Item = &'static str> {
    ["tres", "configuration"]
        .into_iter()
        .chain(EMPTY.map(|it| it.0))
}

pub(super) fn is_always_empty(entity: &str) -> bool {
    EMPTY.iter().any(|it| it.0 == entity)
}

pub(super) fn report(options: &Parsed, listing: &Listing<'_>) -> Outcome<u8> {
    let (default, mut lines) = match EMPTY.iter().find(|it| it.0 == listing.entity) {
        Some((_, columns)) => (*columns, Vec::new()),
        None if listing.entity == "tres" => ("Type,Name,ID", TRES.to_vec()),
        None if wants_document(options) => {
            let body = object! { "slurmdbd_conf.TrackWCKey": false };
            return print_document(options, &document(body));
        }
        None => return print(&configuration(crate::status::RELEASE)),
    };
    lines.retain(|it| listing.wants(it.2));
    // Slurm has no document for the other entities either, and prints their tables.
    if wants_document(options) && matches!(listing.entity, "tres" | "wckey") {
        let items = Value::from_iter(lines.into_iter().map(|it| super::json::resource(it, 0)));
        let body = match listing.entity {
            "tres" => object! { "TRES": items },
            _ => object! { "wckeys": items },
        };
        return print_document(options, &document(body));
    }
    let table = accounting_table(options, FIELDS, listing.format.unwrap_or(default))?;
    print(&table.render(&lines, !options.has("noheader")))
}

/// The batch framework stands for the database daemon.
pub(super) async fn ping(globals: &Globals, options: &Parsed) -> Outcome<u8> {
    let (client, began) = (Client::new(globals)?, Instant::now());
    let answer = query::partitions(&client).await;
    let hosts = client.chosen.masters.join(",");
    if wants_document(options) {
        let ping = object! {
            "hostname": hosts, "responding": answer.is_ok(), "primary": true,
            "latency": u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX),
        };
        let document = document(object! { "pings": [ping] });
        print_document(options, &document)?;
    } else {
        let state = if answer.is_ok() { "UP" } else { "DOWN" };
        out(&format!("slurmdbd(primary) at {hosts} is {state}\n"))?;
    }
    answer.map(|_| 0)
}

fn configuration(release: &str) -> String {
    format!(
        "Configuration data as of {}\n\
         AccountingStorageType  = accounting_storage/slurmdbd\n\
         PrivateData            = none\n\
         SLURMDBD_VERSION       = {release}\n\
         TrackWCKey             = 0\n",
        time::timestamp(display::now().0)
    )
}
