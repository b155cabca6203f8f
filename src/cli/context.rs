//! `mete context`: manages the named clusters in the user's configuration file.

use clap::Subcommand;
use mete_cli::client::completions;
use mete_cli::client::context::{ClientConfig, Context, config_path, flag_or_variable};
use mete_cli::error::{CliError, Outcome};
use mete_cli::globals::Globals;
use mete_cli::output::{Listing, Table, View, nearest, view};
use mete_model::Code;

/// `context …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// List contexts
    List,
    /// Set the current context
    Use {
        /// Context name
        #[arg(value_name = "NAME", add = completions::contexts())]
        name: String,
    },
    /// Create or change a context; give its masters with --master
    Set {
        /// Context name
        #[arg(value_name = "NAME", add = completions::contexts())]
        name: String,
        /// Require the context's name to confirm irreversible commands; =false turns this off
        #[arg(
            long, value_name = "BOOL", num_args = 0..=1, require_equals = true,
            default_missing_value = "true"
        )]
        protected: Option<bool>,
        /// Give jobs your whole environment by default, as a new context does; =false turns this off
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        export_all: Option<bool>,
    },
    /// Show a context
    Show {
        /// Context name; defaults to the current context
        #[arg(value_name = "NAME", add = completions::contexts())]
        name: Option<String>,
    },
    /// Remove a context
    Rm {
        /// Context name
        #[arg(value_name = "NAME", add = completions::contexts())]
        name: String,
    },
}

/// Runs the subcommand.
///
/// # Errors
/// `NO_CONTEXT` for an unknown one, `FILE` when the configuration cannot be written.
pub fn run(globals: &Globals, command: Command) -> Outcome {
    let path = config_path();
    let mut config = ClientConfig::load(&path)?;
    let style = globals.style();
    let (name, message) = match command {
        Command::List => return listing(&config, None).print(&style),
        Command::Show { name } => {
            let name = name.or_else(|| config.current.clone());
            let name = name.ok_or_else(|| missing(&config, "(current)"))?;
            find(&config, &name)?;
            return listing(&config, Some(&name)).print(&style);
        }
        Command::Use { name } => {
            find(&config, &name)?;
            config.current = Some(name.clone());
            let message = format!("'{name}' is the current context");
            (name, message)
        }
        Command::Set {
            name,
            protected,
            export_all,
        } => {
            let message = set(&mut config, globals, name.clone(), protected, export_all)?;
            (name, message)
        }
        Command::Rm { name } => {
            find(&config, &name)?;
            config.contexts.remove(&name);
            if config.current.as_ref() == Some(&name) {
                config.current = None;
            }
            let message = format!("removed context '{name}'");
            (name, message)
        }
    };
    let text = if globals.dry_run {
        format!("dry run, nothing was written: {message}")
    } else {
        config.save(&path)?;
        message
    };
    match config.contexts.get(&name) {
        Some(context) => ContextView::new(context, &name, &config).print(&style, None, &text),
        None => ContextRemovedView::new(name, globals.dry_run).print(&style, None, &text),
    }
}

view! {
    struct ContextView(context: &Context, name: &str, config: &ClientConfig)
    as "Context" | "ContextList"
    {
        name: String = name.to_owned(),
        current: bool = config.current.as_deref() == Some(name),
        masters: Vec<String>,
        protected: bool,
        export_all: Option<bool> = context.export_all,
    }
    struct ContextRemovedView as "ContextRemoved" { name: String, dry_run: bool }
}

fn set(
    config: &mut ClientConfig,
    globals: &Globals,
    name: String,
    protected: Option<bool>,
    export_all: Option<bool>,
) -> Outcome<String> {
    let mut context = config
        .contexts
        .get(&name)
        .cloned()
        .unwrap_or_else(|| Context::new(Vec::new()));
    context.export_all = export_all.or(context.export_all);
    let has_switch = protected.or(export_all).is_some();
    context.protected = protected.unwrap_or(context.protected);
    // When only a switch changes, METE_MASTER must not overwrite the context's masters.
    let keeps_masters = has_switch && !context.masters.is_empty();
    let is_given = !(keeps_masters && is_variable(&globals.masters));
    if is_given && !globals.masters.is_empty() {
        context.masters.clone_from(&globals.masters);
    }
    if context.masters.is_empty() || (globals.masters.is_empty() && !has_switch) {
        return Err(
            CliError::new(Code::Usage, format!("no master was given for '{name}'")).next(
                format!("mete context set {name} --master 127.0.0.1:7443"),
                "give its address",
            ),
        );
    }
    let word = if context.protected { ", protected" } else { "" };
    let message = format!("context '{name}' uses {}{word}", context.masters.join(", "));
    config.contexts.insert(name.clone(), context);
    if config.current.is_none() {
        config.current = Some(name);
        return Ok(format!("{message}; it is now the current context"));
    }
    Ok(message)
}

fn is_variable(masters: &[String]) -> bool {
    let by = flag_or_variable("--master", "METE_MASTER", &masters.join(","));
    by.starts_with("environment")
}

fn find<'a>(config: &'a ClientConfig, name: &str) -> Outcome<&'a Context> {
    config
        .contexts
        .get(name)
        .ok_or_else(|| missing(config, name))
}

fn missing(config: &ClientConfig, name: &str) -> CliError {
    let known: Vec<&str> = config.contexts.keys().map(String::as_str).collect();
    let near =
        nearest(name, &known).map_or_else(String::new, |near| format!("; did you mean '{near}'?"));
    let have = if known.is_empty() {
        "none".to_owned()
    } else {
        known.join(", ")
    };
    CliError::new(Code::NotFound, format!("no context '{name}'{near}"))
        .detail(format!("known: {have}"))
        .next("mete context set NAME --master HOST:PORT", "create one")
}

fn listing(config: &ClientConfig, only: Option<&str>) -> Listing {
    let contexts = config.contexts.iter();
    let contexts: Vec<ContextView> = contexts
        .filter(|(name, _)| only.is_none_or(|only| only == *name))
        .map(|(name, context)| ContextView::new(context, name, config))
        .collect();
    Table::new("ContextList", &contexts, ContextView::clone)
        .column("NAME", |it| &it.name)
        .column("CURRENT", |it| if it.current { "*" } else { "" })
        .column("MASTERS", |it| it.masters.join(","))
        .column("PROTECTED", |it| if it.protected { "yes" } else { "" })
        .column("ENVIRONMENT", |it| {
            if it.export_all == Some(true) {
                "all"
            } else {
                "basic"
            }
        })
        .finish(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_context_becomes_current() {
        let mut config = ClientConfig::default();
        let globals = Globals {
            masters: vec!["m1:7443".to_owned()],
            ..Globals::default()
        };
        set(&mut config, &globals, "prod".to_owned(), Some(true), None).expect("set");
        set(&mut config, &globals, "dev".to_owned(), None, None).expect("set");
        assert_eq!(config.current.as_deref(), Some("prod"));
        assert_eq!(config.contexts.len(), 2);
        set(&mut config, &globals, "prod".to_owned(), None, None).expect("other masters");
        assert!(config.contexts["prod"].protected, "it stays protected");
    }

    #[test]
    fn unknown_context_suggests_nearest() {
        let mut config = ClientConfig::default();
        config
            .contexts
            .insert("prod".to_owned(), Context::default());
        let error = find(&config, "prdo").expect_err("unknown");
        assert!(
            error.message.contains("did you mean 'prod'"),
            "{}",
            error.message
        );
        assert_eq!(error.exit, 3);
    }
}
