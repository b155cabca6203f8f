//! `mete access`: grants ranks, lists and revokes members, and shows or exports one's credentials.

mod rotate;

use std::path::{Path, PathBuf};

use clap::ValueHint::DirPath;
use clap::{ArgGroup, Args, Subcommand};
use mete_cli::command::Client;
use mete_cli::confirm::confirm;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::view::Time;
use mete_cli::output::{Table, View, display, note, view};
use mete_client::admin::access;
use mete_client::security::rights::{RANKS, kind_named, kind_word, options, rank_word};
use mete_client::security::wire::change_access_request::Change;
use mete_client::security::wire::{
    Bundle, ChangeAccessRequest, Grant, ListAccessRequest, ListAccessResponse, Member, Profile,
    Rank, Rights, WhoAmIRequest, WhoAmIResponse,
};
use mete_client::security::{Credentials, files, local};
use mete_model::Code;

use crate::values;

/// `access …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Show who the cluster takes you for, and your ranks
    Whoami,
    /// Give people a rank, in the whole cluster or in a role
    Grant(GrantFlags),
    /// Take a grant back; running tasks continue
    Revoke(GrantFlags),
    /// List the grants
    List,
    /// List the agents, login hosts, frameworks and users that joined with a token
    Members,
    /// Revoke a member's key and close its connections; running tasks continue
    Rm {
        /// The member, such as agent:n7
        #[arg(value_name = "KIND:NAME", value_parser = member)]
        member: Profile,
    },
    /// Replace the cluster's CA, as after removing a master; running tasks continue
    RotateCa,
    /// Write your certificate and key to a directory, for other gRPC clients
    Export {
        /// A new or empty directory, or that of an earlier export
        #[arg(value_name = "DIR", value_parser = values::directory, value_hint = DirPath)]
        directory: PathBuf,
    },
}

/// `access grant` and `access revoke`.
#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("people").required(true))]
pub struct GrantFlags {
    /// Each rank includes those before it; blocked overrides all
    #[arg(value_name = "RANK", value_parser = values::one_of(&RANKS))]
    rank: Rank,
    /// A Unix user
    #[arg(long, value_name = "NAME", group = "people")]
    user: Option<String>,
    /// The members of a Unix group
    #[arg(long, value_name = "NAME", group = "people")]
    group: Option<String>,
    /// Everyone whom the cluster can identify
    #[arg(long, group = "people")]
    everyone: bool,
    /// Only in this role and those below it; for the ranks user and operator
    #[arg(long, value_name = "ROLE", value_parser = values::some_text)]
    role: Option<String>,
}

impl GrantFlags {
    /// Not an error, because the name may exist on a login host or in a user token.
    fn unknown_name(&self) -> Option<String> {
        match (&self.user, &self.group) {
            (Some(name), _) if !local::has_user(name) => Some(format!("user '{name}'")),
            (_, Some(name)) if !local::has_group(name) => Some(format!("group '{name}'")),
            _ => None,
        }
    }

    fn read(self) -> (String, Grant) {
        let user = self.user.map(|name| format!("user:{name}"));
        let to = user.or(self.group.map(|name| format!("group:{name}")));
        let grant = Grant {
            to: to.unwrap_or_else(|| "everyone".to_owned()),
            rank: self.rank.into(),
            role: self.role.unwrap_or_default(),
        };
        (format!("{} for {}", rank(&grant), grant.to), grant)
    }
}

fn member(text: &str) -> Result<Profile, &'static str> {
    let read = text
        .split_once(':')
        .and_then(|(kind, name)| Some((kind_named(kind)?.into(), name.to_owned())));
    let (kind, name) =
        read.ok_or("expected KIND:NAME as `mete access members` lists it, such as agent:n7")?;
    Ok(Profile {
        kind,
        name,
        ..Profile::default()
    })
}

view! {
    struct AccessChangedView as "AccessChanged" { name: String, dry_run: bool }
    struct ExportedView as "CredentialsExported" { name: String, masters: Vec<String> }

    struct GrantView(grant: &Grant) as "GrantList" {
        name: String = grant.to.clone(),
        rank: &'static str = rank_word(grant.rank()),
        role: Option<String>,
    }

    struct ProfileView(profile: &Profile) {
        kind: &'static str = kind_word(profile.kind()),
        name: Option<String>,
        roles: Vec<String>,
        run_as: Vec<String>,
        privileged: bool,
        login: bool,
        groups: Vec<String>,
    }

    struct MemberView(member: &Member) as "MemberList" {
        name: String = name(&profile(member)),
        profile: ProfileView = ProfileView::new(&profile(member)),
        key: String,
        joined: Time = Time(member.joined_ms),
    }

    struct IdentityView(rights: &Rights) as "Identity" {
        name: String = rights.identity.clone(),
        run: Option<String>,
        grants: Vec<GrantView> = rights.grants.iter().map(GrantView::new).collect(),
        profile: Option<ProfileView> = rights.daemon.as_ref().map(ProfileView::new),
    }
}

fn profile(member: &Member) -> Profile {
    member.profile.clone().unwrap_or_default()
}

fn name(profile: &Profile) -> String {
    format!("{}:{}", kind_word(profile.kind()), profile.name)
}

fn rank(grant: &Grant) -> String {
    match grant.role.as_str() {
        "" => rank_word(grant.rank()).to_owned(),
        role => format!("{} in role {role}", rank_word(grant.rank())),
    }
}

/// Runs the subcommand.
pub async fn run(client: &Client, command: Command) -> Outcome {
    match command {
        Command::Whoami => {
            let rights = who_am_i(client).await?.rights.unwrap_or_default();
            let ranks: Vec<String> = rights.grants.iter().map(rank).collect();
            let text = display::sheet(&[
                ("identity", rights.identity.clone()),
                ("task", rights.run.clone()),
                (
                    "ranks",
                    view::non_empty(&ranks.join(", ")).unwrap_or_else(|| "none".to_owned()),
                ),
                (
                    "options",
                    rights.daemon.as_ref().map(options).unwrap_or_default(),
                ),
            ]);
            IdentityView::new(&rights).print(&client.style, None, &text)
        }
        Command::Grant(flags) => {
            let unknown = flags.unknown_name();
            let (name, grant) = flags.read();
            change(client, &name, "granted", Change::Grant(grant)).await?;
            if let Some(unknown) = unknown {
                note(&format!(
                    "warning: this machine has no {unknown}; a grant applies only to the exact name"
                ));
            }
            Ok(())
        }
        Command::Revoke(flags) => {
            let (name, grant) = flags.read();
            change(client, &name, "revoked", Change::Revoke(grant)).await
        }
        Command::List => Table::new("GrantList", &fetch(client).await?.grants, GrantView::new)
            .column("TO", |grant| &grant.to)
            .column("RANK", |grant| rank_word(grant.rank()))
            .column("ROLE", |grant| &grant.role)
            .finish(None)
            .print(&client.style),
        Command::Members => {
            Table::new("MemberList", &fetch(client).await?.members, MemberView::new)
                .column("MEMBER", |member| name(&profile(member)))
                .column("AGE", |member| display::ago(member.joined_ms))
                .column("OPTIONS", |member| options(&profile(member)))
                .finish(None)
                .print(&client.style)
        }
        Command::Rm { member } => {
            let name = name(&member);
            confirm(
                client,
                &[format!("{name} will need a new token to connect again")],
            )?;
            change(client, &name, "removed", Change::RemoveMember(member)).await
        }
        Command::RotateCa => Box::pin(rotate::run(client)).await,
        Command::Export { directory } => export(client, &directory).await,
    }
}

async fn who_am_i(client: &Client) -> Outcome<WhoAmIResponse> {
    let call = |channel| async { access(channel).who_am_i(WhoAmIRequest {}).await };
    client.cluster.read(call).await
}

pub(super) async fn change(client: &Client, name: &str, verb: &str, change: Change) -> Outcome {
    let (change, dry_run) = (Some(change), client.globals.dry_run);
    let request = ChangeAccessRequest { change, dry_run };
    let call = |channel| async { access(channel).change_access(request.clone()).await };
    let revision = client.cluster.call(call).await?.revision;
    let text = format!("{}{verb}: {name}", client.word("", "would be "));
    AccessChangedView::new(name, dry_run).print(&client.style, revision, &text)
}

/// All pages as one.
pub(super) async fn fetch(client: &Client) -> Outcome<ListAccessResponse> {
    let (mut all, mut request) = (ListAccessResponse::default(), ListAccessRequest::default());
    loop {
        let call = |channel| async { access(channel).list_access(request.clone()).await };
        let page = client.cluster.read(call).await?;
        all.grants.extend(page.grants);
        all.tokens.extend(page.tokens);
        all.members.extend(page.members);
        if page.next_page_token.is_empty() {
            return Ok(all);
        }
        request.page_token = page.next_page_token;
    }
}

async fn export(client: &Client, directory: &Path) -> Outcome {
    const MARKER: &str = ".exported";
    let masters = who_am_i(client).await?.masters;
    let name = directory.display().to_string();
    let is_used = directory
        .read_dir()
        .is_ok_and(|mut entries| entries.next().is_some());
    if is_used && !directory.join(MARKER).exists() {
        let text = format!("{name} is not empty and not an earlier export; name a new directory");
        return Err(CliError::new(Code::AlreadyExists, text));
    }
    let writing = async {
        let own = Credentials::of_process().ok_or(std::io::ErrorKind::NotFound)?;
        files::write(
            directory,
            Bundle {
                issuer: String::new(),
                ..own.bundle().await?
            },
        )?;
        Credentials::in_directory(directory).learn_masters(&masters);
        std::fs::write(directory.join(MARKER), "")
    };
    writing
        .await
        .map_err(|error| CliError::file("export to", directory, &error))?;
    let master = masters.first().cloned().unwrap_or_default();
    let text = format!(
        "wrote ca.pem, cert.pem and key.pem to {name}; for example:\n  grpcurl -cacert {name}/ca.pem \
         -cert {name}/cert.pem -key {name}/key.pem -authority master.mete {master} list"
    );
    ExportedView::new(name, masters).print(&client.style, None, &text)
}
