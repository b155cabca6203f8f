//! Derives flags, text and JSON from the table of role settings, by the type of each value.

use std::borrow::Cow;

use clap::builder::{BoolValueParser, TypedValueParser as _, ValueParser};
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use mete_cli::output::display;
use mete_cli::output::view::{Counts, to_json};
use mete_client::quota::sharing::parse;
use mete_client::quota::{RoleChange, amounts_of};
use mete_common::values::{self, QuotaEntry};
use mete_model::MilliCpu;
use mete_model::quota::settings::{AmountSetting, RoleSetting, SettingValue, ValueType, required};
use mete_proto::convert::read_scalar_settings;
use mete_proto::types::v1::{Amount, RoleQuota};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::Serialize;
use serde_json::{Map, Value};

use super::sharing::{self, SharingView};

/// One flag for each role setting.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SettingFlags(pub RoleChange);

impl Args for SettingFlags {
    fn augment_args(command: Command) -> Command {
        let mut settings = Vec::from_iter(required().copied());
        // The help lists the weight first.
        settings.sort_by_key(|it| it.value_type != ValueType::Weight);
        command.args(settings.iter().map(flag))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for SettingFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut flags = Self::default();
        flags.update_from_arg_matches(matches)?;
        Ok(flags)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for setting in required() {
            if let ValueType::Amounts(amounts) = setting.value_type {
                let entries = matches.get_many::<QuotaEntry>(setting.key);
                for entry in entries.into_iter().flatten() {
                    self.0.set(amounts, entry.clone());
                }
            } else if let Some(value) = matches.get_one::<SettingValue>(setting.key) {
                self.0.settings.set(setting, value.clone());
            }
        }
        Ok(())
    }
}

pub(super) fn value_name(value_type: ValueType) -> &'static str {
    match value_type {
        ValueType::Amounts(_) | ValueType::PerGpu => "KIND=AMOUNT",
        ValueType::Weight | ValueType::Integer | ValueType::Count => "NUMBER",
        ValueType::Time | ValueType::Delay => "TIME",
        ValueType::Switch => "YES",
        ValueType::Reclaim => "POLICY",
        ValueType::Band => "BAND",
        ValueType::Nodes => "NAMES",
        ValueType::Labels => "LABELS",
        ValueType::Conditions => "CONDITION",
        ValueType::Weights => "KIND=WEIGHT",
    }
}

fn flag(setting: &RoleSetting) -> Arg {
    let value_type = setting.value_type;
    let parser = if let ValueType::Amounts(_) = value_type {
        ValueParser::new(values::quota_entry)
    } else if value_type == ValueType::Switch {
        BoolValueParser::new().map(SettingValue::Switch).into()
    } else {
        ValueParser::new(move |text: &str| parse(value_type, text))
    };
    let arg = Arg::new(setting.key)
        .long(setting.key.replace('_', "-"))
        .help(setting.help)
        .value_name(value_name(value_type))
        .value_parser(parser)
        .action(ArgAction::Set);
    if let ValueType::Amounts(_) = setting.value_type {
        arg.action(ArgAction::Append).value_delimiter(',')
    } else if setting.value_type == ValueType::Switch {
        arg.num_args(0..=1).default_missing_value("true")
    } else {
        arg.allow_negative_numbers(setting.value_type == ValueType::Integer)
    }
}

/// A single value for display; empty if it is unset.
pub(super) fn value_text(values: &mete_model::quota::RolePatch, setting: &RoleSetting) -> String {
    match values.get(setting) {
        Some(SettingValue::Time(span)) => display::span(span.0),
        value => value.map(|it| items(&it).join(",")).unwrap_or_default(),
    }
}

/// A value as its flag takes it, but with rounded times. A list or table has an item for each entry.
pub(super) fn items(value: &SettingValue) -> Vec<String> {
    let text = match value {
        SettingValue::Weight(milli) => MilliCpu(u64::from(*milli)).to_string(),
        SettingValue::Integer(number) => number.to_string(),
        SettingValue::Count(number) => number.to_string(),
        SettingValue::Time(span) | SettingValue::Delay(span) => span.to_string(),
        SettingValue::Switch(is_on) => is_on.to_string(),
        SettingValue::Reclaim(policy) => policy.as_str().to_owned(),
        SettingValue::Band(band) => band.as_str().to_owned(),
        SettingValue::Nodes(names) => return names.iter().cloned().collect(),
        SettingValue::Labels(labels) => return labels.clone(),
        SettingValue::Conditions(all) => return all.iter().map(ToString::to_string).collect(),
        SettingValue::Weights(weights) => {
            let weights = weights
                .iter()
                .map(|(kind, it)| format!("{kind}={}", MilliCpu(*it)));
            return weights.collect();
        }
        SettingValue::PerGpu(kept) => {
            let kept = kept
                .iter()
                .map(|(kind, it)| (kind, super::export::amount(kind, *it)));
            return kept
                .map(|(kind, it)| format!("{kind}={}", it.trim_matches('"')))
                .collect();
        }
    };
    vec![text]
}

pub(super) fn value_json(value: SettingValue) -> Value {
    match value {
        SettingValue::Weight(number) | SettingValue::Count(number) => number.into(),
        SettingValue::Integer(number) => number.into(),
        SettingValue::Time(span) | SettingValue::Delay(span) => span.0.into(),
        SettingValue::Switch(is_on) => is_on.into(),
        SettingValue::Reclaim(policy) => policy.as_str().into(),
        SettingValue::Band(band) => band.as_str().into(),
        SettingValue::Nodes(_) | SettingValue::Labels(_) | SettingValue::Conditions(_) => {
            items(&value).into()
        }
        SettingValue::Weights(amounts) | SettingValue::PerGpu(amounts) => {
            let amounts = amounts.iter().map(|(kind, it)| (kind.to_string(), *it));
            to_json(&amounts.collect::<Counts>())
        }
    }
}

/// A setting's key in JSON, which names the unit.
pub(super) fn json_key(setting: &RoleSetting) -> String {
    let unit = if matches!(setting.value_type, ValueType::Time | ValueType::Delay) {
        "_ms"
    } else if matches!(setting.value_type, ValueType::Weight | ValueType::Weights) {
        "_milli"
    } else {
        ""
    };
    setting.key.replace("defaults.", "default_") + unit
}

pub(super) fn schema(value_type: ValueType, generator: &mut SchemaGenerator) -> Value {
    let schema = match value_type {
        ValueType::Amounts(_) | ValueType::Weights | ValueType::PerGpu => {
            generator.subschema_for::<Counts>()
        }
        ValueType::Weight | ValueType::Count => generator.subschema_for::<Option<u32>>(),
        ValueType::Integer => generator.subschema_for::<Option<i32>>(),
        ValueType::Time | ValueType::Delay => generator.subschema_for::<Option<u64>>(),
        ValueType::Switch => generator.subschema_for::<Option<bool>>(),
        ValueType::Reclaim | ValueType::Band => generator.subschema_for::<Option<String>>(),
        ValueType::Nodes | ValueType::Labels | ValueType::Conditions => {
            generator.subschema_for::<Vec<String>>()
        }
    };
    schema.to_value()
}

/// The schema of an object that has all these properties.
pub(super) fn object_schema(properties: Map<String, Value>) -> Schema {
    let required: Vec<String> = properties.keys().cloned().collect();
    json_schema!({ "type": "object", "properties": properties, "required": required })
}

/// The amounts by kind, without the kinds that are unset.
pub(super) fn set_amounts(amounts: &[Amount]) -> Counts {
    let amounts = amounts.iter();
    amounts
        .filter_map(|it| Some((&it.kind, it.amount?)))
        .collect()
}

/// The settings with their JSON keys, oldest feature first.
fn json_fields() -> impl Iterator<Item = (String, RoleSetting)> {
    let mut settings = Vec::from_iter(required().copied());
    settings.sort_by_key(|it| it.feature);
    settings.into_iter().map(|it| (json_key(&it), it))
}

fn percent_key(setting: AmountSetting) -> String {
    format!("{}_percent_milli", setting.name())
}

/// A role's settings as a JSON object.
#[derive(Clone, Debug, Serialize)]
#[serde(transparent)]
pub struct RoleQuotaView(pub(super) Map<String, Value>);

impl RoleQuotaView {
    pub(super) fn new(quota: &RoleQuota) -> Self {
        let scalars = read_scalar_settings(quota);
        let fields = json_fields().map(|(key, setting)| {
            if let ValueType::Amounts(amounts) = setting.value_type {
                return (key, to_json(&set_amounts(amounts_of(amounts, quota).0)));
            }
            (key, scalars.get(&setting).map_or(Value::Null, value_json))
        });
        let percentages = AmountSetting::ALL.map(|setting| {
            let percent = set_amounts(amounts_of(setting, quota).1);
            (percent_key(setting), to_json(&percent))
        });
        let sharing = SharingView::new(&sharing::read(quota.sharing.as_deref()));
        let sharing = [("sharing".to_owned(), to_json(&sharing))];
        Self(fields.chain(percentages).chain(sharing).collect())
    }
}

impl JsonSchema for RoleQuotaView {
    fn schema_name() -> Cow<'static, str> {
        "RoleQuotaView".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let fields = json_fields().map(|(key, setting)| (key, setting.value_type));
        let percentages = AmountSetting::ALL.map(|it| (percent_key(it), ValueType::Amounts(it)));
        let mut properties = Map::new();
        for (key, value_type) in fields.chain(percentages) {
            properties.insert(key, schema(value_type, generator));
        }
        let sharing = generator.subschema_for::<SharingView>();
        properties.insert("sharing".to_owned(), sharing.to_value());
        object_schema(properties)
    }
}
