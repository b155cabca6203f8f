//! Derives flags, text and JSON from the table of role settings, by the type of each value.

use std::borrow::Cow;
use std::str::FromStr as _;

use clap::builder::{BoolValueParser, TypedValueParser as _, ValueParser};
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, value_parser};
use mete_cli::output::display;
use mete_cli::output::view::{Counts, to_json};
use mete_client::quota::{RoleChange, amounts_of};
use mete_common::values::{self, QuotaEntry};
use mete_model::quota::settings::{
    AmountSetting, RoleSetting, SETTINGS, SettingValue, SettingsPatch, ValueType,
};
use mete_model::{MilliCpu, Span};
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
        let mut settings = SETTINGS.to_vec();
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
        for setting in SETTINGS {
            if let ValueType::Amounts(amounts) = setting.value_type {
                let entries = matches.get_many::<QuotaEntry>(setting.key);
                for entry in entries.into_iter().flatten() {
                    self.0.set(amounts, entry.clone());
                }
            } else if let Some(value) = matches.get_one::<SettingValue>(setting.key) {
                self.0.settings.set(setting, *value);
            }
        }
        Ok(())
    }
}

fn flag(setting: &RoleSetting) -> Arg {
    use SettingValue as V;
    let (value_name, parser): (&'static str, ValueParser) = match setting.value_type {
        ValueType::Amounts(_) => ("KIND=AMOUNT", ValueParser::new(values::quota_entry)),
        ValueType::Weight => ("NUMBER", values::weight.map(V::Weight).into()),
        ValueType::Integer => ("NUMBER", value_parser!(i32).map(V::Integer).into()),
        ValueType::Count => ("NUMBER", value_parser!(u32).map(V::Count).into()),
        ValueType::Time => ("TIME", Span::from_str.map(V::Time).into()),
        ValueType::Switch => ("YES", BoolValueParser::new().map(V::Switch).into()),
        ValueType::Reclaim => ("POLICY", values::reclaim_policy.map(V::Reclaim).into()),
        ValueType::Band => ("BAND", values::band.map(V::Band).into()),
        ValueType::Insist => ("YES", values::insist.map(V::Insist).into()),
    };
    let arg = Arg::new(setting.key)
        .long(setting.key.replace('_', "-"))
        .help(setting.help)
        .value_name(value_name)
        .value_parser(parser)
        .action(ArgAction::Set);
    if let ValueType::Amounts(_) = setting.value_type {
        arg.action(ArgAction::Append).value_delimiter(',')
    } else if matches!(setting.value_type, ValueType::Switch | ValueType::Insist) {
        arg.num_args(0..=1).default_missing_value("true")
    } else {
        arg.allow_negative_numbers(setting.value_type == ValueType::Integer)
    }
}

/// A single value for display; empty if it is unset.
pub(super) fn value_text(values: &SettingsPatch, setting: &RoleSetting) -> String {
    match values.get(setting) {
        None => String::new(),
        Some(SettingValue::Weight(milli)) => MilliCpu(u64::from(milli)).to_string(),
        Some(SettingValue::Integer(number)) => number.to_string(),
        Some(SettingValue::Count(number)) => number.to_string(),
        Some(SettingValue::Time(span)) => display::span(span.0),
        Some(SettingValue::Switch(is_on)) => is_on.to_string(),
        Some(SettingValue::Reclaim(policy)) => policy.as_str().to_owned(),
        Some(SettingValue::Band(band)) => band.as_str().to_owned(),
        Some(SettingValue::Insist(insist)) => insist_text(insist.own()),
    }
}

pub(super) fn insist_text(insist: Option<bool>) -> String {
    insist.map_or_else(|| "inherit".to_owned(), |it| it.to_string())
}

fn value_json(value: SettingValue) -> Value {
    match value {
        SettingValue::Weight(number) | SettingValue::Count(number) => number.into(),
        SettingValue::Integer(number) => number.into(),
        SettingValue::Time(span) => span.0.into(),
        SettingValue::Switch(is_on) => is_on.into(),
        SettingValue::Reclaim(policy) => policy.as_str().into(),
        SettingValue::Band(band) => band.as_str().into(),
        SettingValue::Insist(insist) => insist.own().into(),
    }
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
    let mut settings = SETTINGS.to_vec();
    settings.sort_by_key(|it| it.feature);
    settings.into_iter().map(|setting| {
        let unit = if setting.value_type == ValueType::Time {
            "_ms"
        } else if setting.value_type == ValueType::Weight {
            "_milli"
        } else {
            ""
        };
        (format!("{}{unit}", setting.key), setting)
    })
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
            let schema = match value_type {
                ValueType::Amounts(_) => generator.subschema_for::<Counts>(),
                ValueType::Weight | ValueType::Count => generator.subschema_for::<Option<u32>>(),
                ValueType::Integer => generator.subschema_for::<Option<i32>>(),
                ValueType::Time => generator.subschema_for::<Option<u64>>(),
                ValueType::Switch | ValueType::Insist => generator.subschema_for::<Option<bool>>(),
                ValueType::Reclaim | ValueType::Band => generator.subschema_for::<Option<String>>(),
            };
            properties.insert(key, schema.to_value());
        }
        let sharing = generator.subschema_for::<SharingView>();
        properties.insert("sharing".to_owned(), sharing.to_value());
        let required: Vec<String> = properties.keys().cloned().collect();
        json_schema!({ "type": "object", "properties": properties, "required": required })
    }
}
