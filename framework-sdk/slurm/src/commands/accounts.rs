//! `sacctmgr` and `sshare`, as far as workflow tools use them: they list the accounts that a job
//! may name. A user's right to an account is checked at submission.

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::globals::Globals;
use mete_cli::jobs::own_user;
use mete_cli::output::out;

use super::syntax::{Syntax, accounting_table};
use super::{query, usage};
use crate::getopt::{Parsed, flag, value};
use crate::status::CLUSTER;
use crate::status::format::{Field, field, text};

const SACCTMGR: Syntax = Syntax {
    name: "sacctmgr",
    operands: "list account|association|user [USER] [format=Cluster,Account,User]",
    options: &[
        (flag("noheader", 'n'), "Leave out the header"),
        (flag("parsable", 'p'), "End each value with |"),
        (flag("parsable2", 'P'), "Separate values by |"),
        (
            flag("associations", 's'),
            "No effect: accounts are always listed",
        ),
    ],
    variables: &[],
};

const SSHARE: Syntax = Syntax {
    name: "sshare",
    operands: "",
    options: &[
        (flag("noheader", 'n'), "Leave out the header"),
        (flag("parsable", 'p'), "End each value with |"),
        (flag("parsable2", 'P'), "Separate values by |"),
        (value("format", 'o'), "Some of Cluster,Account,User"),
        (flag("Users", 'U'), "No effect: only your lines are listed"),
    ],
    variables: &[],
};

/// The fields of an account and a user.
const FIELDS: &[Field<(String, String)>] = &[
    field("", "", "Cluster%10", |_| text(CLUSTER)),
    field("", "", "Account%10", |it| text(&it.0)),
    field("", "", "User%10", |it| text(&it.1)),
];

pub(super) async fn sacctmgr(globals: &Globals, words: &[String]) -> Outcome<u8> {
    let Some(options) = SACCTMGR.parse(words)? else {
        return Ok(0);
    };
    let unsupported = |what: &str| {
        usage(format!(
            "'{what}' is not supported; use {}",
            SACCTMGR.operands
        ))
        .detail("`mete quota` manages accounts, which are roles")
    };
    let command = options
        .operands
        .get(..2)
        .unwrap_or(&options.operands)
        .join(" ");
    let mut format = match command.to_lowercase().trim_end_matches('s').split_once(' ') {
        Some(("list" | "show", "account")) => "Account",
        Some(("list" | "show", "user")) => "User,Account",
        Some(("list" | "show", "assoc" | "association")) => "Cluster,Account,User",
        _ => return Err(unsupported(&command)),
    };
    let (is_about_user, mut user) = (format.starts_with("User"), None);
    for word in options
        .operands
        .iter()
        .skip(2)
        .filter(|it| !["where", "withassoc"].contains(&&*it.to_lowercase()))
    {
        let (key, value) = word.split_once('=').unwrap_or(("name", word));
        match key.to_lowercase().as_str() {
            "format" => format = value,
            "user" => user = Some(value),
            "name" if is_about_user => user = Some(value),
            _ => return Err(unsupported(word)),
        }
    }
    list(globals, &options, format, user).await
}

pub(super) async fn sshare(globals: &Globals, words: &[String]) -> Outcome<u8> {
    let Some(options) = SSHARE.parse(words)? else {
        return Ok(0);
    };
    list(
        globals,
        &options,
        options.get("format").unwrap_or("Account%-20,User"),
        None,
    )
    .await
}

async fn list(
    globals: &Globals,
    options: &Parsed,
    format: &str,
    user: Option<&str>,
) -> Outcome<u8> {
    let table = accounting_table(options, FIELDS, format)?;
    let client = Client::new(globals)?;
    let user = match user {
        Some(user) => user.to_owned(),
        None => own_user(&client).await?,
    };
    let accounts = query::partitions(&client).await?.accounts.into_iter();
    let rows: Vec<_> = accounts.map(|it| (it.name, user.clone())).collect();
    out(&table.render(&rows, !options.has("noheader"))).map(|()| 0)
}
