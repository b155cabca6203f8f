//! `scontrol update PartitionName=`: edits a partition's table in the site policy.

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::output::note;
use mete_cli::policy_edit;
use mete_client::policy::edit::parse_value;
use mete_model::policy::{Action, Edit, Key, Limits, Measure, Policy, Scope, ScopeKind, Value};
use mete_model::quota::Kind;

use super::keyword;
use crate::commands::{query, usage};
use crate::import::single::{amount, assign, memory, number, time};
use crate::status::rules::limit;

const KEYS: &str = "PartitionName State Default Nodes MaxTime DefaultTime MinNodes MaxNodes \
    MaxCPUsPerNode DefMemPerCPU DefMemPerNode MaxMemPerCPU MaxMemPerNode PriorityTier AllowGroups \
    AllowAccounts AllowQos DenyAccounts DenyQos ReqResv";

/// Whether the words are about a partition, and not a job's.
pub(super) fn is_named(words: &[String]) -> bool {
    let has = |known| {
        words
            .iter()
            .any(|it| keyword(it.split('=').next().unwrap_or(it), known).is_ok())
    };
    has("PartitionName") && !has("JobId JobName Name")
}

pub(super) async fn update(client: &Client, words: &[String]) -> Outcome<u8> {
    let (mut settings, mut scope) = (Vec::new(), Scope::new(ScopeKind::Partition, ""));
    for word in words {
        let (key, value) = word
            .split_once('=')
            .ok_or_else(|| usage(format!("{word} needs a value")))?;
        let (key, sign) = key.split_at(key.trim_end_matches(['+', '-']).len());
        match keyword(key, KEYS)? {
            "PartitionName" => value.clone_into(&mut scope.name),
            key => settings.push((key, sign, value)),
        }
    }
    let (policy, mut edits) = (query::policy(client).await?, Vec::new());
    if !policy.tables.contains_key(&scope) {
        return Err(usage("Invalid partition name specified").next(
            "mete policy add partition NAME",
            "add one to the site policy",
        ));
    }
    if settings.is_empty() {
        return Err(usage("No changes specified"));
    }
    for (key, sign, value) in settings {
        let invalid = |why: &str| usage(format!("Invalid {key} value: {why}"));
        let actions = actions(&policy, &scope, key, value).map_err(|it| invalid(&it))?;
        let actions = match (sign, actions.first()) {
            ("", _) => actions,
            ("+", Some(Action::Set(key, names @ Value::Names(_)))) => {
                vec![Action::Add(*key, names.clone())]
            }
            ("-", Some(Action::Set(key, names @ Value::Names(_)))) => {
                vec![Action::Remove(*key, names.clone())]
            }
            _ => return Err(invalid("only a list takes += and -=")),
        };
        let scope = if key == "Default" {
            Scope::CLUSTER
        } else {
            scope.clone()
        };
        edits.extend(actions.into_iter().map(|action| Edit {
            scope: scope.clone(),
            action,
        }));
    }
    let answer = policy_edit::send(client, &edits, client.globals.dry_run).await?;
    for warning in answer.warnings {
        note(&format!("scontrol: warning: {warning}"));
    }
    Ok(0)
}

fn actions(policy: &Policy, scope: &Scope, key: &str, text: &str) -> Result<Vec<Action>, String> {
    let list = |key: Key, text: &str| match text.to_uppercase().as_str() {
        "" if key == Key::Nodes => Ok(Action::Set(key, Value::Names([].into()))),
        "ALL" if matches!(key, Key::DenyRoles | Key::DenyQos) => Err("list the names".to_owned()),
        "" | "ALL" => Ok(Action::Unset(key)),
        _ => parse_value(key, text).map(|it| Action::Set(key, it)),
    };
    let roles = || {
        Vec::from_iter(
            text.split(',')
                .map(|it| policy.role_of_account(it).unwrap_or(it)),
        )
        .join(",")
    };
    let is_yes = || parse_value(Key::NeedsBooking, text).map(|it| it == Value::Flag(true));
    let default = policy
        .tables
        .get(&Scope::CLUSTER)
        .and_then(|it| it.name(Key::DefaultPartition));
    Ok(match key {
        "State" => {
            // Earlier imports wrote the state as caps of zero, and `sinfo` shows those as one.
            let is_zero = |it: &Measure| {
                policy
                    .tables
                    .get(scope)
                    .and_then(|rules| limit(rules, Key::Cap, it))
                    == Some(0)
            };
            let zeros: Limits = [Measure::Jobs, Measure::Queued]
                .into_iter()
                .filter(is_zero)
                .map(|it| (it, 0))
                .collect();
            let state = Some(text.to_lowercase()).filter(|it| it != "up");
            vec![
                assign(Key::State, state.map(Value::Name)),
                Action::Remove(Key::Cap, Value::Limits(zeros)),
            ]
        }
        "Default" if is_yes()? => vec![Action::Set(
            Key::DefaultPartition,
            Value::Name(scope.name.clone()),
        )],
        "Default" => Vec::from_iter(
            (default == Some(&scope.name)).then_some(Action::Unset(Key::DefaultPartition)),
        ),
        "Nodes" => vec![list(Key::Nodes, text)?, Action::Unset(Key::NodeLabels)],
        "MaxTime" => vec![time(Key::MaxTime, text)?],
        "DefaultTime" => vec![time(Key::DefaultTime, text)?],
        "MinNodes" => vec![amount(Key::MinJob, Measure::Nodes, text)?],
        "MaxNodes" => vec![amount(Key::MaxJob, Measure::Nodes, text)?],
        "MaxCPUsPerNode" => vec![amount(Key::MaxPerNode, Measure::Resource(Kind::Cpu), text)?],
        "MaxMemPerNode" => vec![amount(
            Key::MaxPerNode,
            Measure::Resource(Kind::Memory),
            text.trim_start_matches('0'),
        )?],
        "MaxMemPerCPU" => vec![memory(Key::MaxMemoryPerCpu, text)?],
        "DefMemPerCPU" => vec![
            memory(Key::DefaultMemoryPerCpu, text)?,
            Action::Unset(Key::DefaultMemory),
        ],
        "DefMemPerNode" => vec![
            memory(Key::DefaultMemory, text)?,
            Action::Unset(Key::DefaultMemoryPerCpu),
        ],
        "PriorityTier" => vec![number(Key::Tier, text)?],
        "AllowGroups" => vec![list(Key::AllowGroups, text)?],
        "AllowAccounts" => vec![list(Key::AllowRoles, &roles())?],
        "DenyAccounts" => vec![list(Key::DenyRoles, &roles())?],
        "AllowQos" => vec![list(Key::AllowQos, text)?],
        "DenyQos" => vec![list(Key::DenyQos, text)?],
        _ => vec![assign(
            Key::NeedsBooking,
            is_yes()?.then_some(Value::Flag(true)),
        )],
    })
}
