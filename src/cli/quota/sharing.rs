//! Derives flags, text and JSON of the optional settings from the table of settings.

use std::borrow::Cow;

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_model::Code;
use mete_model::quota::Kind;
use mete_model::quota::settings::{RoleSetting, Scope, ValueType, optional};
use mete_model::quota::sharing::{Sharing, SharingPatch};
use mete_proto::admin::v1 as admin;
use mete_proto::convert::{At, Faults, read_sharing};
use mete_proto::types::v1::SharingSettings;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::settings::{items, json_key, object_schema, schema, value_json, value_name};

/// The text of each flag that is given for an optional setting, by its key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SharingFlags(Vec<(String, String)>);

fn is_list(value_type: ValueType) -> bool {
    matches!(
        value_type,
        ValueType::Nodes | ValueType::Labels | ValueType::Conditions
    )
}

fn is_table(value_type: ValueType) -> bool {
    matches!(value_type, ValueType::Weights | ValueType::PerGpu)
}

fn flags() -> impl Iterator<Item = Arg> {
    let flag = |key: &'static str, value_name: &'static str, help: String| {
        let arg = Arg::new(key).long(key.replace('_', "-")).help(help);
        arg.value_name(value_name).action(ArgAction::Append)
    };
    let own = optional()
        .filter(|it| it.scope != Scope::Any)
        .map(move |it| {
            let scope = if it.scope == Scope::Root {
                "Root only: "
            } else {
                ""
            };
            let arg = flag(
                it.key,
                value_name(it.value_type),
                format!("{scope}{}", it.help),
            );
            if is_list(it.value_type) || is_table(it.value_type) {
                arg
            } else {
                arg.action(ArgAction::Set)
            }
        });
    let defaults =
        "The reclaim, grace and max_band of roles in this subtree that do not set their own";
    let inherit = "Drop the role's own reclaim, grace or max_band, so that the defaults apply";
    let defaults = flag("defaults", "KEY=VALUE", defaults.to_owned());
    [defaults, flag("inherit", "KEY", inherit.to_owned())]
        .into_iter()
        .chain(own)
}

impl Args for SharingFlags {
    fn augment_args(command: Command) -> Command {
        command.args(flags())
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for SharingFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given = flags().filter_map(|flag| {
            let key = flag.get_id().to_string();
            let values = Vec::from_iter(matches.get_many::<String>(&key)?.cloned());
            Some((key, values.join(",")))
        });
        Ok(Self(given.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.extend(Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}

impl SharingFlags {
    pub(super) fn sets_nodes(&self) -> bool {
        let mut keys = self.0.iter().map(|it| it.0.as_str());
        keys.any(|it| matches!(it, "nodes" | "pool_nodes" | "pool"))
    }

    pub(super) fn add_to(&self, patch: &mut SharingPatch) -> Outcome {
        self.0.iter().try_for_each(|(key, text)| {
            mete_client::quota::sharing::set(patch, key, text).map_err(|bad| {
                CliError::new(Code::Usage, format!("--{}: {bad}", key.replace('_', "-")))
            })
        })
    }
}

/// Warns of new placement settings that do not suit the cluster's nodes.
pub(super) async fn warnings(client: &Client, set: &Sharing) -> Outcome<Vec<String>> {
    if set.topology.is_empty() && set.keep_per_gpu.is_empty() {
        return Ok(Vec::new());
    }
    let (_, rows) = client
        .cluster
        .list(admin::Kind::Node, admin::Filter::default())
        .await?;
    let nodes = Vec::from_iter(rows.into_iter().filter_map(mete_cli::nodes::of));
    let unknown = set
        .topology
        .iter()
        .filter(|label| nodes.iter().all(|it| !it.labels.contains_key(*label)));
    let unknown = unknown.map(|label| format!("no node has the label '{label}'"));
    let too_large = set.keep_per_gpu.iter().filter_map(|(kind, per_gpu)| {
        let node = nodes.iter().find(|node| {
            node.total.as_ref().is_some_and(|it| {
                let gpus = it
                    .devices
                    .iter()
                    .filter(|it| it.class.split('/').next() == Some("gpu"));
                let total = if *kind == Kind::Cpu {
                    it.cpu_milli
                } else {
                    it.memory_bytes
                };
                per_gpu.saturating_mul(gpus.count() as u64) >= total.max(1)
            })
        })?;
        Some(format!(
            "nodes such as {} keep all their {kind} for GPUs",
            node.name
        ))
    });
    Ok(unknown.chain(too_large).collect())
}

/// The settings in a response. They read as unset if only a later release understands them.
pub(super) fn read(message: Option<&SharingSettings>) -> Sharing {
    read_sharing(message, At::root("quota"), &mut Faults::default()).unwrap_or_default()
}

/// A setting as its flag takes it, but with rounded times; `None` if it is unset.
pub(super) fn text(sharing: &Sharing, setting: &RoleSetting) -> Option<String> {
    Some(items(&setting.value_in(sharing)?).join(","))
}

/// The name and text of each setting that is set.
pub(super) fn lines(sharing: &Sharing) -> Vec<(&'static str, String)> {
    let lines = optional().filter_map(|it| Some((it.key, text(sharing, it)?)));
    lines.collect()
}

/// The optional settings as a JSON object.
#[derive(Clone, Debug, Serialize)]
#[serde(transparent)]
pub struct SharingView(Map<String, Value>);

/// The keys that list which of a role's settings are not its own, and which are.
const ORIGINS: [&str; 2] = ["inherited", "explicit"];

impl SharingView {
    pub(super) fn new(sharing: &Sharing) -> Self {
        let settings = optional().map(|setting| {
            let unset = || match setting.value_type {
                it if is_list(it) => json!([]),
                it if is_table(it) => json!({}),
                it => (it == ValueType::Count).then_some(0).into(),
            };
            let value = setting.value_in(sharing).map_or_else(unset, value_json);
            (json_key(setting), value)
        });
        let origins = ORIGINS
            .into_iter()
            .zip([&sharing.inherited, &sharing.explicit]);
        let origins =
            origins.map(|(key, it)| (key.to_owned(), it.iter().map(|it| it.name()).collect()));
        Self(settings.chain(origins).collect())
    }
}

impl JsonSchema for SharingView {
    fn schema_name() -> Cow<'static, str> {
        "SharingView".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let settings = optional().map(|it| (json_key(it), it.value_type));
        let origins = ORIGINS.map(|key| (key.to_owned(), ValueType::Labels));
        let properties =
            settings
                .chain(origins)
                .map(|(key, value_type)| match value_type == ValueType::Count {
                    true => (key, generator.subschema_for::<u32>().to_value()),
                    false => (key, schema(value_type, generator)),
                });
        object_schema(properties.collect())
    }
}
