//! `mete policy`: shows and changes the site policy, and reports fair share between users. `export`
//! is here; submodules implement the other subcommands.

pub(crate) mod budgets;
mod changes;
pub(crate) mod edit;
pub(crate) mod history;
pub mod import;
pub(crate) mod plan;
pub(crate) mod queue;
pub(crate) mod shares;
pub(crate) mod show;
mod undone;
mod waiting;
mod warnings;

use std::path::PathBuf;

use clap::ValueHint::FilePath;
use clap::{Args, Subcommand};
use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::globals::Globals;
use mete_cli::jobs::own_user;
use mete_cli::output::{View, view};

use mete_client::policy::{fetch, render};

/// `policy …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Show the partitions and QOS, and the rules that apply to your jobs
    Show(show::PolicyShow),
    /// Show your recent usage, your rank in each role and your use of caps
    Shares(shares::PolicyShares),
    /// Show what is spent and left of the budgets that your jobs draw on
    Budgets(shares::PolicyShares),
    /// List waiting jobs with their places in their roles' queues, and why
    Queue(Users),
    /// Add a user to a role, or add a role with its account, a partition or a QOS
    Add(edit::Rules),
    /// Remove a user from one role or all, or remove a role, a partition or a QOS
    Remove(edit::Table),
    /// Change single rules, such as a limit or a partition's state
    Set(edit::Rules),
    /// Remove single rules
    Unset(edit::Keys),
    /// Check a policy file, and list what applying it would change
    #[command(after_help = PLAN_HELP)]
    Plan(FileArg),
    /// Replace the whole policy with a file's
    Apply(FileArg),
    /// Print the policy as a file for `plan` and `apply`
    Export,
    /// List policy changes and who made them, newest first
    History(history::PolicyHistory),
    /// Convert a Slurm site's configuration to a policy file
    Import(import::ImportArgs),
}

const PLAN_HELP: &str = "\
docs/policy.md describes the file format.
Exit code with --check: 0 if nothing would change, 10 if something would, 8 if it is impossible.";

/// `policy plan` and `policy apply`.
#[derive(Clone, Debug, Args)]
pub struct FileArg {
    /// The policy, in the format of `policy export`; it may also have a quota section
    #[arg(short = 'f', long, value_name = "FILE.toml", value_hint = FilePath)]
    pub file: PathBuf,
}

/// Selects users; by default the caller.
#[derive(Clone, Debug, Args)]
pub struct Users {
    /// Show all users
    #[arg(short = 'A', long)]
    pub all: bool,
    /// Show this user
    #[arg(long, value_name = "NAME", conflicts_with = "all", value_parser = crate::values::some_text)]
    pub user: Option<String>,
}

impl Users {
    /// `None` for all.
    async fn selected(self, client: &Client) -> Outcome<Option<String>> {
        match self.user {
            _ if self.all => Ok(None),
            Some(user) => Ok(Some(user)),
            None => own_user(client).await.map(Some),
        }
    }
}

/// Runs the subcommand.
///
/// # Errors
/// A file is invalid, or a call fails or is refused.
pub async fn run(globals: &Globals, command: Command) -> Outcome {
    let client = || Client::new(globals);
    match command {
        Command::Show(args) => show::show(&client()?, args).await,
        Command::Shares(args) => shares::shares(&client()?, args).await,
        Command::Budgets(args) => budgets::budgets(&client()?, args).await,
        Command::Queue(users) => queue::queue(&client()?, users).await,
        Command::Plan(args) => Box::pin(plan::plan(globals, &args.file)).await,
        Command::Apply(args) => Box::pin(plan::apply(globals, &args.file)).await,
        Command::Add(args) => edit::run(&client()?, args.edits(true)?).await,
        Command::Remove(args) => edit::run(&client()?, args.removal()?).await,
        Command::Set(args) => edit::run(&client()?, args.edits(false)?).await,
        Command::Unset(args) => edit::run(&client()?, args.edits()?).await,
        Command::Export => export(&client()?).await,
        Command::History(args) => history::history(&client()?, args).await,
        Command::Import(args) => import::run(args, globals),
    }
}

view! {
    struct PolicyExportView as "PolicyExport" { name: String, toml: String }
}

async fn export(client: &Client) -> Outcome {
    let (revision, policy) = fetch(&client.cluster).await?;
    let text = if policy.is_empty() {
        "# The cluster has no policy.\n".to_owned()
    } else {
        render(&policy)
    };
    // JSON has the revision beside the text.
    let file = format!(
        "revision = {revision}  # `apply` refuses this file after another change\n\n{text}"
    );
    PolicyExportView::new("policy", &text).print(&client.style, revision, &file)
}
