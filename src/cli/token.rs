//! `mete token`: creates, lists and removes join tokens.

use clap::{Args, Subcommand};
use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::output::view::Time;
use mete_cli::output::{Table, View, display, note, view};
use mete_client::security::join::create_token;
use mete_client::security::rights::{KINDS, kind_word, token_options};
use mete_client::security::wire::change_access_request::Change;
use mete_client::security::wire::{MemberKind, Profile, Token};
use mete_model::Span;

use super::access::{ProfileView, change, fetch};
use crate::values;

/// `token …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Print a new token for `mete join`
    Create(Create),
    /// List the tokens that can still be used
    List,
    /// Remove a token; members that joined with it stay
    Rm {
        /// The token's ID, from `token list`
        #[arg(value_name = "ID")]
        id: String,
    },
}

/// `token create`.
#[derive(Clone, Debug, Args)]
pub struct Create {
    /// What joins with it
    #[arg(value_name = "KIND", value_parser = values::one_of(&KINDS))]
    kind: MemberKind,
    /// The only name that may join; required for a framework or a user
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// How long the token is valid
    #[arg(long, value_name = "SPAN", default_value = "24h", value_parser = values::some_time)]
    ttl: Span,
    /// How many may join with it
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = values::some)]
    uses: u32,
    /// For an agent: its machine is also a login host
    #[arg(long)]
    login: bool,
    /// For an agent: it may take the name of an unreachable node, as after a boot without a disk
    #[arg(long)]
    replace_unreachable: bool,
    /// For a framework: the roles that it may use, with those below them [default: all]
    #[arg(long = "role", value_name = "ROLE,…", value_delimiter = ',')]
    roles: Vec<String>,
    /// For a framework: the users that its tasks may run as; '*' is every non-system user
    #[arg(long, value_name = "USER,…", value_delimiter = ',')]
    run_as: Vec<String>,
    /// For a framework: allow root and privileged containers, on agents with --allow-privileged
    #[arg(long, conflicts_with = "run_as")]
    privileged: bool,
    /// For a user: the groups whose grants apply
    #[arg(long = "group", value_name = "GROUP,…", value_delimiter = ',')]
    groups: Vec<String>,
}

view! {
    struct TokenCreatedView as "TokenCreated" { name: String, token: String }

    struct TokenView(token: &Token) as "TokenList" {
        name: String = format!("{:.12}", token.id),
        profile: ProfileView = ProfileView::new(&profile(token)),
        uses: u32,
        replace_unreachable: bool,
        expires: Time = Time(token.expires_ms),
    }
}

fn profile(token: &Token) -> Profile {
    token.profile.clone().unwrap_or_default()
}

/// Runs the subcommand.
pub async fn run(client: &Client, command: Command) -> Outcome {
    match command {
        Command::Create(flags) => create(client, flags).await,
        Command::List => Table::new("TokenList", &fetch(client).await?.tokens, TokenView::new)
            .column("ID", |token| format!("{:.12}", token.id))
            .column("KIND", |token| kind_word(profile(token).kind()))
            .column("NAME", |token| profile(token).name)
            .column("USES", |token| token.uses)
            .column("EXPIRES", |token| {
                display::span(token.expires_ms.saturating_sub(display::now().0))
            })
            .column("OPTIONS", token_options)
            .finish(None)
            .print(&client.style),
        Command::Rm { id } => {
            let id = id
                .parse()
                .map_or(id, |whole: mete_client::security::JoinToken| whole.id());
            change(
                client,
                &format!("token {id:.12}"),
                "removed",
                Change::RemoveToken(id),
            )
            .await
        }
    }
}

async fn create(client: &Client, flags: Create) -> Outcome {
    let profile = Profile {
        kind: flags.kind.into(),
        name: flags.name.unwrap_or_default(),
        roles: flags.roles,
        run_as: flags.run_as,
        privileged: flags.privileged,
        login: flags.login,
        groups: flags.groups,
    };
    let token = create_token(
        &client.cluster,
        profile,
        flags.ttl.into(),
        flags.uses,
        flags.replace_unreachable,
    )
    .await?;
    let (id, text) = (format!("{:.12}", token.id()), token.to_string());
    // The secret is shown only once, so `-q` must print it instead of the id.
    let name = if client.style.format == mete_cli::output::Format::Name {
        &text
    } else {
        &id
    };
    TokenCreatedView::new(name, &text).print(&client.style, None, &text)?;
    let uses = display::count(flags.uses, "use");
    note(&format!(
        "token {id} is valid for {} and {uses}; on the joining machine: mete join TOKEN",
        flags.ttl
    ));
    Ok(())
}
